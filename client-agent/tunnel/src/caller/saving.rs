//! Keeps the names whose addresses programs may have learnt, and their exports, across a restart.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and uses the disk"
)]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use causeway_util::files::SavedContent;
use tokio::time::Instant;

use super::exports_file::{ExportsByDatacenter, ExportsFile};
use super::local_services::SharedPorts;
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
    fn shared_ports_file(&self) -> Option<PathBuf> {
        Some(
            self.parts
                .names_file
                .as_ref()?
                .with_file_name("shared-ports"),
        )
    }

    /// Restores what the last run has learnt about local services, and returns it.
    pub(super) async fn restore_shared_ports(&self) -> SavedContent<SharedPorts> {
        let path = self.shared_ports_file();
        let read = move || path.map(|path| SharedPorts::read(&path));
        let read = tokio::task::spawn_blocking(read).await;
        let ports = read.ok().flatten().unwrap_or_default();
        self.state.lock().shared_ports = ports.clone();
        SavedContent::new(ports)
    }

    /// Looks at the ports of local services, and saves the result if it has changed.
    pub(super) async fn update_shared_ports(&self, saved: &mut SavedContent<SharedPorts>) {
        let mut ports = self.state.lock().shared_ports.clone();
        ports.observe(&(self.parts.local_ports)());
        self.state.lock().shared_ports = ports.clone();

        let now = Instant::now().into_std();
        let Some(path) = self
            .shared_ports_file()
            .filter(|_| saved.is_due(now, &ports))
        else {
            return;
        };
        let write = move || (ports.write(&path), path, ports);
        // Fails only when the runtime shuts down.
        let Ok((written, path, ports)) = tokio::task::spawn_blocking(write).await else {
            return;
        };
        if let Err(error) = written.as_ref()
            && !saved.is_failing()
        {
            tracing::warn!(file = %path.display(), %error, "cannot save the ports of local services; retrying");
        }
        saved.record(now, ports, written.is_ok());
    }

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
