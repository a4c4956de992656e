//! Provides the services with the replicated log, the leader's duties and the other datacenters.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::command;
use causeway_proto::config::{ApplyReply, ApplyRequest};
use causeway_proto::coordinate::{Datacenter, NodeCoordinate};
use causeway_proto::meta::Meta;
use causeway_proto::operator::{HealthReply, RemovePeerRequest};
use causeway_proto::query::queries_client::QueriesClient;
use causeway_proto::query::{ExecuteRemoteRequest, ExecuteReply};
use causeway_proto::rejection::{NO_LEADER, Reason};
use parking_lot::Mutex;
use tonic::Status;

use crate::consensus::{Consensus, Leadership};
use crate::gateways::Gateways;
use crate::gateways::client::client;
use crate::gateways::distance::{by_distance, datacenter_coordinates};
use crate::leader::autopilot::monitor::Pilot;
use crate::leader::coordinates::PendingCoordinates;
use crate::leader::{Renewal, Timers};
use crate::replicate::config::replicator as config;
use crate::rpc::{self, Contact};
use crate::store::Store;

/// Reported age if the staleness is unknown: Consul's longest duration, which its clients can
/// represent.
const UNKNOWN_AGE: Duration = Duration::from_nanos(i64::MAX as u64);

/// Implements [`rpc::Log`] for a server.
pub(super) struct Node {
    pub(super) consensus: Arc<Consensus>,
    pub(super) store: Arc<Store>,
    pub(super) timers: Arc<Timers>,
    pub(super) gateways: Gateways,
    pub(super) datacenter: String,
    pub(super) pilot: Arc<Pilot>,
    /// Coordinates of nodes, for the leader to write.
    pub(super) coordinates: Arc<PendingCoordinates>,
    /// The other datacenters as a gateway last listed them. They still exist while no gateway
    /// responds.
    pub(super) last_listed: Mutex<Option<Vec<String>>>,
}

impl rpc::Log for Node {
    async fn propose(&self, mut command: command::Command) -> Result<command::Outcome, Status> {
        if let Some(call) = &mut command.call {
            call.elapsed_ms = self.consensus.elapsed_ms();
        }
        self.consensus.propose(&command).await
    }

    fn contact(&self) -> Contact {
        let leadership = self.consensus.leadership();
        Contact {
            is_leader: matches!(leadership, Leadership::Here(_)),
            known_leader: self.consensus.live_leader().is_some(),
            last_contact: self.consensus.age(leadership).min(UNKNOWN_AGE),
        }
    }

    fn term(&self) -> u64 {
        self.consensus.term()
    }

    fn lock_delay(&self, key: &str) -> bool {
        self.timers.is_delayed(key)
    }

    async fn current(&self) -> Result<(), Status> {
        self.consensus
            .make_current(false)
            .await
            .map_err(|_| Reason::NoLeader.status(NO_LEADER))
    }

    async fn renew_session(&self, id: &str) -> Result<(), Status> {
        // A renewal is not in the log, which would prove leadership. A deposed leader must not
        // confirm a session that its successor ends. A new leader starts all TTLs again, after this
        // lease has expired.
        self.current().await?;
        match self.timers.renew(id) {
            // A session without a TTL needs no timer.
            Renewal::Lives | Renewal::Untimed => Ok(()),
            Renewal::Ending => Err(Reason::Refused.status(format!(
                "the time of session '{id}' is over and it is being ended"
            ))),
        }
    }

    async fn datacenters(&self) -> Option<Vec<String>> {
        let listed = self.others().await;
        let mut last = self.last_listed.lock();
        if listed.is_some() {
            *last = listed;
        }
        Some(
            std::iter::once(&self.datacenter)
                .chain(last.as_ref()?)
                .cloned()
                .collect(),
        )
    }

    async fn others(&self) -> Option<Vec<String>> {
        Some(by_distance(
            self.gateways.directory().await?,
            &self.datacenter,
        ))
    }

    async fn datacenter_coordinates(&self) -> Vec<Datacenter> {
        let known = self.gateways.directory().await.unwrap_or_default();
        let members = self.gateways.members.borrow().clone();
        let own = members
            .iter()
            .filter(|m| m.is_server() && m.is_alive())
            .map(|m| m.name.clone())
            .collect();
        datacenter_coordinates(&self.datacenter, own, &known)
    }

    fn note_coordinate(&self, update: NodeCoordinate) {
        self.coordinates.add_update(update);
    }

    async fn execute_remote(
        &self,
        meta: &Meta,
        request: ExecuteRemoteRequest,
        within: Duration,
    ) -> Result<ExecuteReply, Status> {
        let reply = self
            .gateways
            .call(
                meta,
                within,
                request,
                client!(QueriesClient::execute_remote),
            )
            .await;
        reply.map(tonic::Response::into_inner)
    }

    fn leader_channel(&self) -> Option<Channel> {
        Some(
            self.consensus
                .network()
                .channel_at(self.consensus.leader_address()?),
        )
    }

    fn server_channels(&self) -> Vec<Channel> {
        let members = self.gateways.members.borrow().clone();
        members
            .iter()
            .filter(|member| member.is_server() && member.is_alive())
            .filter_map(|member| member.rpc_addr())
            .map(|address| self.consensus.network().channel_at(address))
            .collect()
    }

    fn health(&self) -> HealthReply {
        self.pilot.health()
    }

    async fn raise_feature_level(&self, level: u32) -> Result<(), Status> {
        self.consensus.raise_feature_level(level).await
    }

    async fn remove_peer(&self, request: &RemovePeerRequest) -> Result<(), Status> {
        self.pilot.remove(request).await
    }

    async fn transfer_leader(&self, id: &str) -> Result<(), Status> {
        self.pilot.transfer(id).await
    }

    async fn apply_config(
        &self,
        meta: &Meta,
        request: ApplyRequest,
        within: Duration,
    ) -> Result<ApplyReply, Status> {
        config::forward(&self.gateways, meta, request, within).await
    }
}
