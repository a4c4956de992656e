//! Founds a cluster, and gives up one that this server founded only because it had lost its disk.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use causeway_proto::member::MemberStatus;
use causeway_proto::status::RaftConfigurationReply;
use causeway_util::clock::unix_ms;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::timeout;

use super::{COALESCE_DELAY, Leader};
use crate::consensus::Fault;
use crate::feature;
use crate::leader::peers::Candidate;
use crate::leader::peers::admission::{self, Founder};
use crate::leader::peers::bootstrap::{self, Awaited, Bootstrap, Probe};
use crate::leader::peers::membership::configuration;

impl Leader {
    /// Bootstraps a cluster, if that is this server's task.
    pub(super) async fn begin(&self) {
        if let Some(tried) = &self.tried_joining {
            tried.cancelled().await;
        }
        let only_joins = self.past.only_joins();
        if only_joins && !self.consensus.is_initialized().await {
            tracing::warn!(
                "this server waits for the leader of its earlier cluster to add it; if that \
                 cluster is gone for good, stop this server and delete the directory \"raft\" in \
                 its data_dir"
            );
        }
        let own = Candidate {
            id: self.consensus.id(),
            peer: self.own.clone(),
            status: MemberStatus::Alive,
            expect: self.expect,
            feature_level: feature::KNOWN,
        };
        let mut members = self.members.clone();
        let mut outdated = false;
        while !self.consensus.is_initialized().await {
            members.mark_unchanged();
            let mut servers = self.servers();
            servers.retain(|server| server.id != own.id);
            let mut probes = self.probe(&servers).await;
            servers.push(own.clone());
            if only_joins {
                probes.insert(own.id, Probe::OnlyJoins);
            } else if self.startup.is_pending() {
                probes.insert(own.id, Probe::HasSnapshot);
            }
            let newer = probes.values().find_map(|probe| match probe {
                Probe::Newer(level) => Some(*level),
                _ => None,
            });
            if let Some(level) = newer
                && !outdated
            {
                outdated = true;
                tracing::error!(
                    level,
                    knows = feature::KNOWN,
                    "this server is too old to join: the datacenter runs a later release; upgrade it"
                );
            }

            let decision = bootstrap::decide(own.id, &servers, &probes);
            self.report(match &decision {
                Bootstrap::Wait(awaited) => Some(awaited),
                Bootstrap::Join | Bootstrap::Begin(_) => None,
            });
            if let Bootstrap::Begin(voters) = decision {
                let names: Vec<_> = voters.values().map(|p| p.node.as_str()).collect();
                tracing::info!(servers = %names.join(","), "bootstrapping the cluster");
                match self.consensus.initialize(voters).await {
                    Ok(()) => return,
                    Err(error) => tracing::warn!(
                        error = error.to_string(),
                        "cannot bootstrap the cluster; retrying"
                    ),
                }
            }
            let _ = timeout(Duration::from_secs(1), members.changed()).await;
            tokio::time::sleep(COALESCE_DELAY).await;
        }
        self.report(None);
    }

    /// Tells the verdict what the first election waits for, and the log whenever that changes.
    fn report(&self, awaited: Option<&Awaited>) {
        let before = std::mem::replace(&mut *self.pilot.awaited.lock(), awaited.cloned());
        if let Some(Awaited { reason, advice }) = awaited
            && before.as_ref() != awaited
        {
            tracing::info!(reason, advice, "this server belongs to no cluster yet");
        }
    }

    /// Asks the other servers whether they belong to a cluster.
    async fn probe(&self, servers: &[Candidate]) -> HashMap<u64, Probe> {
        let probes = servers
            .iter()
            .filter(|s| s.status == MemberStatus::Alive)
            .map(|s| async {
                let reply = self.configuration_at(s).await?;
                let probe = match reply.feature_level {
                    level if level > feature::KNOWN => Probe::Newer(level),
                    _ if !reply.servers.is_empty() => Probe::Initialised,
                    _ if reply.only_joins => Probe::OnlyJoins,
                    _ if reply.has_snapshot => Probe::HasSnapshot,
                    _ => Probe::Fresh,
                };
                Some((s.id, probe))
            });
        futures::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Records the address of every server that is ever in this server's configuration.
    pub(super) async fn remember_servers(&self) {
        let mut changes = self.consensus.leadership_changes();
        loop {
            let membership = changes.borrow_watched().membership_config.clone();
            let addresses = membership.nodes().map(|(_, peer)| peer.address.clone());
            if let Err(error) = self.past.record(addresses.collect()).await {
                tracing::warn!(%error, "cannot save the addresses of the servers");
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Stops this server for good if another one's answer proves that it has lost its data.
    pub(super) async fn yield_to(&self, witness: &Candidate, theirs: &RaftConfigurationReply) {
        let now_ms = unix_ms(SystemTime::now());
        let age = self.past.began_ms().map(|at| now_ms.abs_diff(at));
        let founder = Founder {
            address: &self.own.address,
            age: age.map(Duration::from_millis),
            is_restored: self.store.state().restored_at() > 0,
        };
        if !admission::has_lost_its_data(&founder, &configuration(&self.consensus), theirs) {
            return;
        }
        if let Err(error) = self.past.abandon().await {
            tracing::error!(%error, "cannot mark the data of this server as abandoned");
        }
        self.consensus.fail(Fault::LostItsData {
            witness: witness.peer.node.clone(),
        });
        std::future::pending().await
    }
}
