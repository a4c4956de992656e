//! Keeps the names whose addresses programs may have learnt, and their exports, across a restart.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and uses the disk"
)]

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;

use super::exports_file::{ExportsByDatacenter, ExportsFile};
use super::name::Name;
use super::{Datacenter, Inner, Tunnel, names_file};
use crate::address;

impl Tunnel {
    /// Saves the names that programs have learnt since the last call.
    pub async fn save(&self) {
        self.0.save().await;
    }
}

impl Inner {
    /// Restores the names from the last run, and returns them.
    pub(super) async fn restore(self: &Arc<Self>) -> Vec<names_file::Salted> {
        let Some(path) = self.parts.names_file.clone() else {
            return Vec::new();
        };
        let hosts = tokio::task::spawn_blocking(move || names_file::read(&path))
            .await
            .unwrap_or_default();
        if hosts.is_empty() {
            return hosts;
        }
        self.detect_redirect_rule().await;
        let mut state = self.state.lock();
        for (host, salt) in &hosts {
            let new = || Datacenter::new(Instant::now());
            state
                .datacenters
                .entry(host.datacenter.clone())
                .or_insert_with(new);
            let remote = state
                .hosts
                .entry(host.clone())
                .or_insert_with(|| Name::new(host, Instant::now()));
            remote.life.restore();
            // A lookup may have been given an address already.
            if remote.life.decided().is_none() {
                (remote.salt, remote.address) = (*salt, address::salted(host, *salt));
            }
            let address = remote.address;
            state.claims.restore(address, host);
        }
        hosts
    }

    /// Applies the saved exports until their datacenters answer.
    pub(super) async fn restore_exports(&self) -> Option<ExportsFile> {
        let path = self
            .parts
            .names_file
            .as_ref()?
            .with_file_name("remote-exports");
        let (file, saved) = ExportsFile::open(path).await;
        let mut state = self.state.lock();
        for (name, exports) in saved {
            let has_names = state.hosts.keys().any(|host| host.datacenter == name);
            let known = state
                .datacenters
                .entry(name)
                .or_insert_with(|| Datacenter::new(Instant::now()));
            known.exports.get_or_insert(exports);
            known.was_asked |= has_names;
        }
        self.publish(&state);
        Some(file)
    }

    /// The exports of the datacenters for which programs may have virtual addresses, or would get them.
    pub(super) fn exports_in_use(&self) -> ExportsByDatacenter {
        let state = self.state.lock();
        let advertised = state
            .hosts
            .iter()
            .filter(|(_, remote)| remote.life.is_advertised());
        let names: BTreeSet<&String> = advertised.map(|(host, _)| &host.datacenter).collect();
        let known = state
            .datacenters
            .iter()
            .filter_map(|(name, known)| Some((name.clone(), known.exports.clone()?)));
        known
            .filter(|(name, exports)| !exports.is_empty() || names.contains(name))
            .collect()
    }

    /// Writes the file of names if they changed, and again after a failure.
    pub(super) async fn save(&self) {
        let Some(path) = self.parts.names_file.clone() else {
            return;
        };
        // Held during the write, so that the newest names are written last.
        let mut saved = self.saved.lock().await;
        let used = self.advertised_hosts();
        let Some(saved) = saved
            .as_mut()
            .filter(|saved| saved.is_due(Instant::now().into_std(), &used))
        else {
            return;
        };
        let write = move || {
            let written = names_file::write(&path, &used);
            (path, used, written)
        };
        // Fails only when the runtime shuts down.
        let Ok((path, used, written)) = tokio::task::spawn_blocking(write).await else {
            return;
        };
        if let Err(error) = &written
            && !saved.is_failing()
        {
            tracing::warn!(
                file = %path.display(), %error,
                "cannot save the names that programs use in other datacenters; retrying"
            );
        }
        saved.record(Instant::now().into_std(), used, written.is_ok());
    }

    /// Names whose virtual addresses programs may have learnt.
    fn advertised_hosts(&self) -> Vec<names_file::Salted> {
        self.state
            .lock()
            .hosts
            .iter()
            .filter(|(_, remote)| remote.life.is_advertised())
            .map(|(host, remote)| (host.clone(), remote.salt))
            .collect()
    }
}
