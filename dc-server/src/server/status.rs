//! The `Status` service: reports about this server and its peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::meta::Meta;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::status_server::Status as Service;
use causeway_proto::status::{
    ExportsReply, ExportsRequest, FilesReply, FilesRequest, LeaderReply, LeaderRequest, PeersReply,
    PeersRequest, RaftConfigurationReply, RaftConfigurationRequest, RaftServer, Reader,
    ReplicationReply, ReplicationRequest, StatsReply, StatsRequest,
};
use causeway_util::clock::{micros, millis};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tonic::{Request, Response, Status};

use super::contested::Contested;
use crate::access::exports::readers::merged;
use crate::consensus::past::Past;
use crate::consensus::{Consensus, Leadership, Standing};
use crate::leader::agreement::Agreement;
use crate::replicate::keys::ReplicatedPrefixes;
use crate::restore::startup::StartupSnapshot;
use crate::store::Store;

/// Timeout for another server's list of readers, which is omitted then.
const READERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The `Status` service.
pub struct StatusService {
    consensus: Arc<Consensus>,
    store: Arc<Store>,
    datacenter: String,
    agreement: Arc<Agreement>,
    copies: ReplicatedPrefixes,
    startup: Arc<StartupSnapshot>,
    past: Arc<Past>,
    contested: Contested,
}

impl StatusService {
    /// Reports about these parts.
    pub(crate) fn new(
        consensus: Arc<Consensus>,
        store: Arc<Store>,
        datacenter: String,
        agreement: Arc<Agreement>,
        copies: ReplicatedPrefixes,
        startup: Arc<StartupSnapshot>,
        past: Arc<Past>,
    ) -> Self {
        Self {
            consensus,
            store,
            datacenter,
            agreement,
            copies,
            startup,
            past,
            contested: Contested::default(),
        }
    }

    /// Datacenters that read a service from any server. `by`: the caller, which the other servers
    /// authorise as well.
    async fn readers(&self, service: &str, by: &Meta) -> Vec<Reader> {
        let membership = self.consensus.membership();
        let others = membership
            .nodes()
            .filter(|(id, _)| **id != self.consensus.id());
        let requests = others
            .filter_map(|(id, peer)| self.consensus.network().channel(*id, Some(peer)))
            .map(|channel| async move {
                let request = ExportsRequest {
                    readers_of: service.to_owned(),
                    alone: true,
                    with_pending: false,
                };
                let reply = tokio::time::timeout(
                    READERS_TIMEOUT,
                    StatusClient::new(channel).exports(by.request(request)),
                )
                .await;
                reply
                    .ok()
                    .and_then(Result::ok)
                    .map(|reply| reply.into_inner().readers)
                    .unwrap_or_default()
            });
        let theirs = futures::future::join_all(requests).await;
        merged(
            self.agreement
                .exports
                .readers(service)
                .into_iter()
                .chain(theirs.into_iter().flatten()),
        )
    }
}

/// The servers of the Raft configuration.
pub(crate) fn servers(consensus: &Consensus) -> RaftConfigurationReply {
    let membership = consensus.membership();
    let leader = consensus.live_leader();
    let voters: Vec<u64> = membership.voter_ids().collect();
    let servers = membership.nodes().map(|(id, peer)| RaftServer {
        id: peer.uuid.clone(),
        node: peer.node.clone(),
        address: peer.address.clone(),
        leader: Some(*id) == leader,
        voter: voters.contains(id),
        last_index: consensus.last_index_of(*id).unwrap_or(0),
    });
    RaftConfigurationReply {
        servers: servers.collect(),
        index: membership.log_id().as_ref().map_or(0, |id| id.index),
        raft_ids: membership.nodes().map(|(id, _)| *id).collect(),
        own_id: consensus.id(),
        feature_level: consensus.feature_level(),
        ..RaftConfigurationReply::default()
    }
}

/// Statistics of Raft, named as in `consul info`.
pub(crate) fn stats(consensus: &Consensus) -> BTreeMap<String, String> {
    let configuration = servers(consensus);
    // In Consul's format.
    let each = configuration.servers.iter().map(|server| {
        let suffrage = if server.voter { "Voter" } else { "Nonvoter" };
        format!(
            "{{Suffrage:{suffrage} ID:{} Address:{}}}",
            server.id, server.address
        )
    });
    let configuration_text = format!("[{}]", each.collect::<Vec<_>>().join(" "));
    let leadership = consensus.live_leadership();
    let last_contact = match leadership {
        Leadership::Here(_) => "0".to_owned(),
        _ => match consensus.last_contact(leadership) {
            Duration::MAX => "never".to_owned(),
            contact => format!("{:?}", Duration::from_millis(millis(contact))),
        },
    };

    let metrics = consensus.metrics();
    let metrics = metrics.borrow_watched();
    let index = |id: &Option<crate::consensus::types::LogId>| {
        id.as_ref().map_or(0, |id| id.index).to_string()
    };
    let state = match metrics.state {
        // Consul's leader steps down when it loses its quorum, and then stands for election.
        ServerState::Leader if leadership == Leadership::Unknown => "Candidate",
        ServerState::Leader => "Leader",
        ServerState::Follower => "Follower",
        ServerState::Candidate => "Candidate",
        ServerState::Learner => "Nonvoter",
        ServerState::Shutdown => "Shutdown",
    };

    [
        ("state", state.to_owned()),
        ("term", metrics.current_term.to_string()),
        (
            "last_log_index",
            metrics.last_log_index.unwrap_or(0).to_string(),
        ),
        ("commit_index", index(&metrics.local_committed)),
        ("applied_index", index(&metrics.last_applied)),
        ("last_contact", last_contact),
        ("last_snapshot_index", index(&metrics.snapshot)),
        (
            "last_snapshot_term",
            metrics
                .snapshot
                .as_ref()
                .map_or(0, |id| id.leader_id.term)
                .to_string(),
        ),
        ("latest_configuration", configuration_text),
        (
            "latest_configuration_index",
            configuration.index.to_string(),
        ),
        (
            "num_peers",
            metrics
                .membership_config
                .voter_ids()
                .count()
                .saturating_sub(1)
                .to_string(),
        ),
    ]
    .into_iter()
    .map(|(name, value)| (name.to_owned(), value))
    .collect()
}

#[tonic::async_trait]
impl Service for StatusService {
    async fn leader(&self, _: Request<LeaderRequest>) -> Result<Response<LeaderReply>, Status> {
        let address = self
            .consensus
            .leader_address()
            .map(|a| a.to_string())
            .unwrap_or_default();
        Ok(Response::new(LeaderReply { address }))
    }

    async fn exports(
        &self,
        request: Request<ExportsRequest>,
    ) -> Result<Response<ExportsReply>, Status> {
        let Meta { from, token, .. } = Meta::read(request.metadata().as_ref());
        let by = Meta {
            from: from.clone(),
            token,
            ..Meta::default()
        };
        let ExportsRequest {
            readers_of,
            alone,
            with_pending,
        } = request.into_inner();
        let in_force = self.agreement.exports.in_force();
        let mut reply = in_force.to_reply(&self.datacenter, from.as_deref());
        if with_pending && from.is_none() {
            reply.pending = self.agreement.pending().await;
        }
        reply.contested =
            self.contested
                .addresses(&self.store.state(), &self.datacenter, &reply.rules);
        if !readers_of.is_empty() {
            reply.readers = if alone {
                self.agreement.exports.readers(&readers_of)
            } else {
                self.readers(&readers_of, &by).await
            };
            // With configured exports, another datacenter only learns about itself.
            if let Some(from) = from
                && !reply.open
            {
                let is_listed = |datacenter: &str| {
                    from.split(',')
                        .any(|listed| listed.trim().eq_ignore_ascii_case(datacenter))
                };
                reply.readers.retain(|reader| is_listed(&reader.datacenter));
            }
        }
        Ok(Response::new(reply))
    }

    async fn files(&self, request: Request<FilesRequest>) -> Result<Response<FilesReply>, Status> {
        Ok(Response::new(
            self.agreement.own_files(request.into_inner()),
        ))
    }

    async fn replication(
        &self,
        _: Request<ReplicationRequest>,
    ) -> Result<Response<ReplicationReply>, Status> {
        Ok(Response::new(self.copies.status(&self.datacenter)))
    }

    async fn peers(&self, _: Request<PeersRequest>) -> Result<Response<PeersReply>, Status> {
        let servers = servers(&self.consensus).servers;
        Ok(Response::new(PeersReply {
            addresses: servers
                .into_iter()
                .filter(|s| s.voter)
                .map(|s| s.address)
                .collect(),
        }))
    }

    async fn raft_configuration(
        &self,
        _: Request<RaftConfigurationRequest>,
    ) -> Result<Response<RaftConfigurationReply>, Status> {
        Ok(Response::new(RaftConfigurationReply {
            has_snapshot: self.startup.is_pending(),
            known_addresses: self.past.addresses(),
            only_joins: self.past.only_joins(),
            began_ms: self.past.began_ms().unwrap_or(0),
            ..servers(&self.consensus)
        }))
    }

    async fn stats(&self, _: Request<StatsRequest>) -> Result<Response<StatsReply>, Status> {
        let raft = stats(&self.consensus).into_iter().collect();
        let state = self.store.state();
        let store = [
            ("index".to_owned(), state.index().to_string()),
            (
                "watched_topics".to_owned(),
                self.store.watched().to_string(),
            ),
        ];
        let last_contact = self.consensus.last_contact(self.consensus.leadership());
        Ok(Response::new(StatsReply {
            is_behind: self.consensus.standing() != Standing::Current,
            raft,
            store: store.into_iter().collect(),
            last_contact_us: micros(last_contact),
        }))
    }
}
