#![allow(clippy::disallowed_methods, reason = "part of the gateway's one task")]
//! Finds datacenters of an older release, which receive ACL tokens themselves, and warns of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ControlLoop;
use crate::calls::credentials::{self, recipients};

/// Time for a starting datacenter to report on its servers.
const SETTLED: Duration = Duration::from_secs(10);

/// A warning to operators about a datacenter.
#[derive(Debug, Clone)]
pub(super) struct Warning {
    text: String,
    since: Instant,
    logged: bool,
}

impl ControlLoop {
    /// Recomputes which datacenters receive ACL tokens themselves.
    pub(super) fn review_releases(&mut self, now: Instant) {
        let removed = self.parts.removed.load();
        let known = self.directory.takes_derived();
        let derives: BTreeSet<&str> = known.iter().filter(|(_, derives)| **derives).map(|(dc, _)| *dc).collect();
        let news = self.parts.releases.take(&derives) | self.parts.releases.forget(&removed);
        let named = self.parts.config.send_tokens_to.as_ref();
        let found = recipients(&self.parts.releases, &known, named);
        if **self.parts.secrets.load() != found.secrets {
            tracing::info!(datacenters = ?found.secrets, "sending ACL tokens to datacenters that run an older release");
            self.parts.secrets.store(Arc::new(found.secrets));
        }
        let mut warnings = BTreeMap::new();
        for (dc, text) in found.warnings {
            let warning = match self.warnings.remove(&dc).filter(|before| before.text == text) {
                Some(before) => before,
                None => Warning { text, since: now, logged: false },
            };
            warnings.insert(dc, warning);
        }
        self.warnings = warnings;
        if news {
            self.releases_file.outdated();
        }
        let Some(dir) = self.parts.config.data_dir.clone() else { return };
        if self.releases_file.is_due(now) {
            let (releases, path) = (self.parts.releases.clone(), dir.clone());
            self.releases_file.write(
                move || credentials::store::save(&dir, &releases),
                move |error| {
                    tracing::warn!(path = %path.display(), %error, "cannot save which datacenters run an older release; retrying");
                },
            );
        }
    }

    /// Warnings about a datacenter; logged once, after it has had time to report on its servers.
    pub(super) fn warnings_of(&mut self, now: Instant, datacenter: &str) -> Vec<String> {
        let settled = |warning: &&mut Warning| now.saturating_duration_since(warning.since) >= SETTLED;
        let Some(warning) = self.warnings.get_mut(datacenter).filter(settled) else { return Vec::new() };
        if !std::mem::replace(&mut warning.logged, true) {
            tracing::warn!(datacenter, warning = %warning.text, "a datacenter takes no derived ACL tokens");
        }
        vec![warning.text.clone()]
    }
}
