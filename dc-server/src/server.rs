//! A server: assembles, starts and stops its parts.

mod contested;
mod in_process;
mod node;
mod rollback;
mod settings;
pub mod status;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::agents::AgentRoots;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::event::events_server::EventsServer;
use causeway_proto::in_process::InProcess;
use causeway_proto::keyring::keyrings_server::KeyringsServer;
use causeway_proto::member::Members;
use causeway_proto::peer::Role;
use causeway_proto::raft::raft_server::RaftServer;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::status_server::StatusServer;
use causeway_proto::status::{RaftConfigurationRequest, StatsReply};
use causeway_proto::verdict::verdicts_server::VerdictsServer;
use futures::Stream;
use futures::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::in_process::InProcessCalls;
use self::node::Node;
use self::settings::Agent;
pub use self::settings::{Dependencies, ServerConfig};
use self::status::StatusService;
use crate::access::exports::enforcer::Exports;
use crate::access::exports::in_force::Sources;
use crate::access::machines::{ReadSecrets, SecretsSource, entrance};
use crate::access::signing::{self, ProofCheck};
use crate::consensus::network::{Addresses, Channels, MAX_MESSAGE};
use crate::consensus::past::Past;
use crate::consensus::types::{Peer, raft_id};
use crate::consensus::{Consensus, Fault, Leadership, OpenError, Settings};
use crate::continuity::Environment;
use crate::gateways::Gateways;
use crate::leader::agreement::Agreement;
use crate::leader::autopilot::monitor::Pilot;
use crate::leader::coordinates::PendingCoordinates;
use crate::leader::{Duties, Leader, Timers};
use crate::moving::Mover;
use crate::primary::{self, Primary};
use crate::replicate::keys::ReplicatedPrefixes;
use crate::restore::startup::{StartupSnapshot, StartupSnapshotError};
use crate::route::Router;
use crate::rpc::events::Events;
use crate::rpc::keyring::Keyring;
use crate::rpc::{self, Handlers};
use crate::store::Store;
use crate::verdict::Inspector;

/// Why a server could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node ID is invalid.
    #[error("node id {0:?} is not a UUID; correct node_id or the node-id file in data_dir")]
    Identity(String),
    /// Its data could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The snapshot in its data directory cannot be used.
    #[error(transparent)]
    Snapshot(#[from] StartupSnapshotError),
}

#[derive(Debug, Clone)]
pub struct ServerStatus {
    pub is_leader: bool,
    /// The leader's RPC address.
    pub leader: Option<SocketAddr>,
    /// The response of `Status/Stats`.
    pub stats: StatsReply,
}

/// A running server, which owns the tasks of its parts.
///
/// After [`Self::start`], the node serves [`Self::channel`] and watches [`Self::broken`]. It ends
/// the server with [`Self::stop`]. A server that leaves its datacenter for good is given
/// [`Self::leave`] and [`Self::drained`] before that.
pub struct Server {
    node: Arc<Node>,
    uuid: String,
    channel: Channel,
    in_process: Arc<InProcessCalls>,
    draining: watch::Sender<bool>,
    router: Arc<Router>,
    inspector: Arc<Inspector>,
    agreement: Arc<Agreement>,
    copies: ReplicatedPrefixes,
    /// Datacenter, domain and validity of the certificates that it issues to agents.
    signs: Option<(String, String, Duration)>,
    agent_secrets: SecretsSource,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Server {
    /// Opens the data and starts all parts. Returns before there is a leader.
    ///
    /// Boxed, so that it is compiled with this crate and not again with each program that uses it.
    pub fn start(
        config: ServerConfig,
        dependencies: Dependencies,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        let Dependencies {
            members,
            tried_joining,
            dialer,
            local_gateway,
            events,
            keyring,
            large_reads,
        } = dependencies;
        let to_servers = dialer.clone();
        let to_gateways = dialer;
        let channels: Channels = Arc::new(move |address| to_servers.channel(address, Role::Server));
        let gateways = Gateways {
            members: members.clone(),
            dial: Arc::new(move |address| to_gateways.channel(address, Role::Gateway)),
            local: local_gateway,
        };
        Box::pin(Self::start_with(
            config,
            members,
            channels,
            gateways,
            Agent {
                tried_joining,
                events,
                keyring,
                large_reads,
            },
        ))
    }

    /// Starts a server with the given channels.
    pub(crate) async fn start_with(
        config: ServerConfig,
        members: watch::Receiver<Members>,
        channels: Channels,
        gateways: Gateways,
        agent: Agent,
    ) -> Result<Self, StartError> {
        let uuid = config.node_uuid.clone();
        raft_id(&config.node_uuid).ok_or_else(|| StartError::Identity(config.node_uuid.clone()))?;
        let startup = Arc::new(StartupSnapshot::open(&config.data_dir, &config.datacenter).await?);
        let store = Arc::new(Store::of(&config.datacenter));
        let timers = Arc::new(Timers::default());
        let addresses = Addresses::default();
        let settings = Settings {
            uuid: config.node_uuid.clone(),
            dir: config.data_dir.join("raft"),
            multiplier: config.raft_multiplier,
            snapshot_threshold: config.snapshot_threshold,
            snapshot_interval: config.snapshot_interval,
            trailing_logs: config.trailing_logs,
            log: config.log.clone(),
        };

        let hook = {
            let timers = timers.clone();
            Arc::new(move |events| timers.apply_events(events))
        };
        let past = Arc::new(Past::open(&settings.dir).await?);
        let consensus = Arc::new(
            Consensus::open(settings, store.clone(), channels, addresses.clone(), hook).await?,
        );
        consensus.set_awaits_restore(startup.is_pending());
        let parts = primary::Parts::new(
            store.clone(),
            config.primary_datacenter,
            config.replicate_prepared_queries,
            config.acl,
            gateways,
        );
        let (acls, gateways) = (parts.acls.clone(), parts.gateways.clone());
        let primary = Arc::new(Primary::new(parts, Environment::default()));
        let pilot = Arc::new(Pilot::new(
            consensus.clone(),
            members.clone(),
            config.datacenter.clone(),
        ));
        let coordinates = Arc::new(PendingCoordinates::default());
        let node = Arc::new(Node {
            pilot: pilot.clone(),
            consensus: consensus.clone(),
            store: store.clone(),
            timers: timers.clone(),
            gateways: gateways.clone(),
            datacenter: config.datacenter.clone(),
            coordinates: coordinates.clone(),
            last_listed: Default::default(),
        });

        let stop = CancellationToken::new();
        let mut handlers = Handlers::new(
            store.clone(),
            node.clone(),
            config.datacenter.clone(),
            stop.child_token(),
        );
        handlers.limits = config.write_limits;
        handlers.acls = acls.clone();
        handlers.autopilot = config.autopilot.clone();
        handlers.primary = Some(primary.clone());
        let mover = Arc::new(Mover::new(config.consul, members.clone()));
        handlers.mover = mover.clone();

        let exports = Exports::of_server(config.sharing, store.clone());
        if rollback::renew_mark(&config.data_dir.join("raft")).await {
            exports.update(Sources::doubt_stored);
        }
        let agreement = Arc::new(Agreement {
            consensus: consensus.clone(),
            store: store.clone(),
            members: members.clone(),
            datacenter: config.datacenter.clone(),
            exports: exports.clone(),
            expects_others: config.bootstrap_expect > 1,
            wake_leader: Notify::new(),
        });
        let copies = ReplicatedPrefixes::new(config.replicate);
        handlers.copies = copies.clone();
        handlers.exports = exports.clone();
        let raft = RaftServer::new(consensus.service())
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        let requests = metrics::counter!("consul_rpc_request");
        let upload = handlers.upload.clone();
        let handlers = Arc::new(handlers);
        let inspector = Arc::new(Inspector::new(
            &config.node_name,
            &config.data_dir,
            consensus.clone(),
            pilot.clone(),
            primary.clone(),
            copies.clone(),
            agreement.clone(),
        ));
        let services = rpc::services(handlers.clone())
            .with(raft)
            .with(VerdictsServer::from_arc(inspector.clone()))
            .with(EventsServer::new(Events(agent.events)))
            .with(KeyringsServer::new(Keyring {
                agent: agent.keyring,
                members: members.clone(),
                store: store.clone(),
                age: {
                    let consensus = consensus.clone();
                    Box::new(move || consensus.age(consensus.leadership()))
                },
            }))
            .with(StatusServer::new(StatusService::new(
                consensus.clone(),
                store.clone(),
                config.datacenter.clone(),
                agreement.clone(),
                copies.clone(),
                startup.clone(),
                past.clone(),
            )));

        let draining = watch::Sender::new(false);
        let router = Router::new(
            consensus.clone(),
            Channel::new(tower::ServiceExt::<Request>::map_request(
                services,
                move |request: Request| {
                    requests.increment(1);
                    request
                },
            )),
            gateways.clone(),
            config.datacenter.clone(),
            config.tls,
            config.limits.clone(),
            draining.subscribe(),
            exports.clone(),
            primary.continuity.clone(),
            acls,
            agent.large_reads,
        );

        let router = Arc::new(router);
        let in_process = Arc::new(InProcessCalls::new(
            node.clone(),
            handlers.clone(),
            router.clone(),
        ));
        let signs = config
            .sign_agents
            .map(|lifetime| (config.datacenter.clone(), config.domain.clone(), lifetime));
        let leader = Leader {
            replicator: primary.key_replicator(copies.clone()),
            consensus,
            store,
            timers,
            members,
            addresses,
            datacenter: config.datacenter,
            own: Peer {
                node: config.node_name,
                uuid: config.node_uuid,
                address: config.rpc_addr.to_string(),
            },
            tried_joining: agent.tried_joining,
            past,
            expect: config.bootstrap_expect,
            primary,
            config_entries: config.config_entries,
            session_ttl_only: config.write_limits.session_ttl_only,
            reconnect_timeout: config.reconnect_timeout,
            pilot,
            agreement: agreement.clone(),
            autopilot: config.autopilot,
            coordinates,
            coordinate_period: config.coordinate_period,
            signs: signs.is_some(),
            mover,
            duties: Duties::default(),
            startup,
            upload,
        };

        let mut tasks = JoinSet::new();
        tasks.spawn(leader.run(stop.child_token()));
        let agent_secrets = handlers.agent_secrets.clone();
        tasks.spawn(handlers.clone().keep_machines());
        tasks.spawn(handlers.keep_drains());
        let channel = router.clone().channel();
        Ok(Self {
            node,
            uuid,
            channel,
            router,
            inspector,
            in_process,
            draining,
            agreement,
            copies,
            signs,
            agent_secrets,
            stop,
            tasks,
        })
    }

    /// The channel to this server: routing and services.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// In-process calls, without encoding.
    pub fn in_process(&self) -> Arc<dyn InProcess> {
        self.in_process.clone()
    }

    /// The channel for callers without a certificate, if the server issues those. Agents that prove to
    /// know a gossip key get one there, and machines join. It serves nothing else.
    pub fn signing(&self, proven: ProofCheck, secrets: ReadSecrets) -> Option<Channel> {
        let (datacenter, domain, lifetime) = self.signs.as_ref()?;
        self.agent_secrets.get_or_init(|| secrets);
        let signer = signing::signer::channel(
            self.node.store.clone(),
            datacenter,
            domain,
            *lifetime,
            proven,
        );
        Some(entrance::channel(self.channel(), signer))
    }

    /// Trust anchors for agents' certificates, also for those that another server of this
    /// datacenter issued.
    pub fn agents(&self) -> impl Stream<Item = Arc<AgentRoots>> + Send + use<> {
        signing::signer::agents(self.node.store.clone())
    }

    /// The source of the health verdict. It is complete while [`Inspector::run`] runs.
    pub fn inspector(&self) -> Arc<Inspector> {
        self.inspector.clone()
    }

    /// The servers' agreement on the exports and imports, to which a reload gives new files.
    pub fn agreement(&self) -> Arc<Agreement> {
        self.agreement.clone()
    }

    /// The replicated prefixes, which can be changed.
    pub fn copies(&self) -> ReplicatedPrefixes {
        self.copies.clone()
    }

    /// The index of each restore of a saved state, as it happens. Agents must then register their
    /// services again.
    pub fn restores(&self) -> impl Stream<Item = u64> + Send + use<> {
        futures::stream::unfold((self.node.store.clone(), 0), |(store, last)| async move {
            let restored = store.restored(last).await;
            Some((restored, (store, restored)))
        })
    }

    /// Tells whether this server has not been current for some seconds, for gossip.
    pub fn stays_behind(&self) -> watch::Receiver<bool> {
        self.node.consensus.stays_behind()
    }

    /// The failed servers that autopilot has replaced, which gossip is to mark as left.
    pub fn replaced_servers(&self) -> watch::Receiver<Vec<String>> {
        self.node.pilot.replaced.subscribe()
    }

    /// Completes with the reason when this server cannot continue and must be restarted.
    pub async fn broken(&self) -> Fault {
        self.node.consensus.broken().await
    }

    pub fn raft_id(&self) -> u64 {
        self.node.consensus.id()
    }

    pub fn status(&self) -> ServerStatus {
        let consensus = &self.node.consensus;
        let raft = self::status::stats(consensus).into_iter().collect();
        let store = [(
            "index".to_owned(),
            self.node.store.state().index().to_string(),
        )]
        .into_iter()
        .collect();
        ServerStatus {
            is_leader: matches!(consensus.live_leadership(), Leadership::Here(_)),
            leader: consensus.leader_address(),
            stats: StatsReply {
                raft,
                store,
                ..StatsReply::default()
            },
        }
    }

    /// Leaves the Raft configuration for good. Call it after gossip has announced the departure,
    /// and before [`Server::stop`]. Transfers leadership, and waits up to 5 s until the other
    /// servers have removed this one: of two servers, one that merely stopped would leave the other
    /// without a quorum.
    pub async fn leave(&self) {
        let _ = self.draining.send_replace(true);
        let consensus = &self.node.consensus;
        consensus.step_down(Duration::from_secs(1)).await;
        let out = async {
            // A removed server may not learn of its removal, so it asks.
            while self.is_voter_elsewhere().await {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        if tokio::time::timeout(Duration::from_secs(5), out)
            .await
            .is_err()
        {
            tracing::warn!(
                "removing this server from the Raft configuration timed out; the other servers do it when they see that it left"
            );
        }
    }

    /// Waits for the calls in flight, at most this long (`performance.leave_drain_time`). Call it
    /// after [`Server::leave`], from which on new calls are refused as draining.
    pub async fn drained(&self, within: Duration) {
        let _ = tokio::time::timeout(within, self.router.idle()).await;
    }

    /// Whether the other servers still list this one. Also true if they do not respond.
    async fn is_voter_elsewhere(&self) -> bool {
        let consensus = &self.node.consensus;
        let own = consensus.id();
        let membership = consensus.membership();
        if membership.get_node(&own).is_none() || membership.nodes().count() < 2 {
            return false;
        }
        for (id, peer) in membership.nodes().filter(|(id, _)| **id != own) {
            let Some(channel) = consensus.network().channel(*id, Some(peer)) else {
                continue;
            };
            let mut client = StatusClient::new(channel);
            let requested = tokio::time::timeout(
                Duration::from_secs(1),
                client.raft_configuration(RaftConfigurationRequest {}),
            )
            .await;
            if let Ok(Ok(reply)) = requested {
                let servers = reply.into_inner().servers;
                if servers.iter().any(|s| s.leader) && !servers.iter().any(|s| s.id == self.uuid) {
                    return false;
                }
            }
        }
        true
    }

    /// Transfers leadership, ends all tasks and syncs the log. Takes at most 3 s.
    pub async fn stop(mut self) {
        let _ = self.draining.send_replace(true);
        self.node.consensus.step_down(Duration::from_secs(1)).await;
        self.halt().await;
    }

    /// Stops at once, without transferring leadership.
    async fn halt(&mut self) {
        self.stop.cancel();
        let ended = async {
            while self.tasks.join_next().await.is_some() {}
            self.node.consensus.stop().await;
        };
        if tokio::time::timeout(Duration::from_secs(2), ended)
            .await
            .is_err()
        {
            tracing::warn!("stopping the server timed out after 2 s");
            self.tasks.abort_all();
        }
    }

    /// Stops as in a crash, as far as that is possible within a process.
    #[cfg(test)]
    pub(crate) async fn kill(mut self) {
        self.halt().await;
    }

    #[cfg(test)]
    pub(crate) fn consensus(&self) -> &Arc<Consensus> {
        &self.node.consensus
    }

    #[cfg(test)]
    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.node.store
    }
}
