//! Finds datacenters of an older release, which receive ACL tokens themselves, and warns of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::context::Context;
use super::effect::File;
use super::saving::SavedFile;
use crate::calls::credentials::{Releases, recipients};
use crate::directory::Directory;

/// Delay before a warning is shown, so that a starting datacenter has time to report on its
/// servers.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// A warning to operators about a datacenter.
#[derive(Debug, Clone)]
struct Warning {
    text: String,
    since: Instant,
    logged: bool,
}

/// The known releases of other datacenters, and the warnings about them.
pub(super) struct ReleaseTracker {
    context: Arc<Context>,
    releases: Releases,
    /// The file of `releases`. It is written at the first start too, or a restart would take later
    /// datacenters for earlier ones.
    file: SavedFile,
    warnings: BTreeMap<String, Warning>,
}

impl ReleaseTracker {
    pub(super) fn new(context: Arc<Context>, releases: Releases) -> Self {
        Self {
            context,
            releases,
            file: SavedFile::new(true),
            warnings: BTreeMap::new(),
        }
    }

    /// Recomputes which datacenters receive ACL tokens themselves.
    pub(super) fn review(&mut self, now: Instant, directory: &Directory) {
        let removed = self.context.removed.load();
        let known = directory.takes_derived();
        let upgraded: BTreeSet<&str> = known
            .iter()
            .filter(|(_, derives)| **derives)
            .map(|(dc, _)| *dc)
            .collect();
        let changed = self.releases.take(&upgraded) | self.releases.forget(&removed);

        let configured = self.context.config.send_tokens_to.as_ref();
        let found = recipients(&self.releases, &known, configured);
        if **self.context.secrets.load() != found.secrets {
            tracing::info!(datacenters = %Vec::from_iter(found.secrets.iter().map(String::as_str)).join(","), "sending ACL tokens to datacenters that run an older release");
            self.context.secrets.store(Arc::new(found.secrets));
        }

        let mut warnings = BTreeMap::new();
        for (datacenter, text) in found.warnings {
            let warning = match self
                .warnings
                .remove(&datacenter)
                .filter(|previous| previous.text == text)
            {
                Some(previous) => previous,
                None => Warning {
                    text,
                    since: now,
                    logged: false,
                },
            };
            warnings.insert(datacenter, warning);
        }
        self.warnings = warnings;

        if changed {
            self.file.mark_outdated();
        }
        if self.file.is_due(now) {
            self.context
                .emit(self.file.write(File::Releases(self.releases.clone())));
        }
    }

    /// The warnings about a datacenter that are older than [`WARNING_DELAY`]. Each is logged once.
    pub(super) fn warnings_of(&mut self, now: Instant, datacenter: &str) -> Vec<String> {
        let is_due =
            |warning: &&mut Warning| now.saturating_duration_since(warning.since) >= WARNING_DELAY;
        let Some(warning) = self.warnings.get_mut(datacenter).filter(is_due) else {
            return Vec::new();
        };
        if !std::mem::replace(&mut warning.logged, true) {
            tracing::warn!(datacenter, warning = %warning.text, "a datacenter takes no derived ACL tokens");
        }
        vec![warning.text.clone()]
    }
}
