//! gRPC services that read and change the store. The router has decided that this server answers
//! the call.

mod accept;
mod acl;
pub mod blocking;
mod catalog;
mod catch_up;
pub(crate) mod config;
mod coordinate;
mod drain;
pub(crate) mod events;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub(crate) mod health;
pub(crate) mod keyring;
mod kv;
mod locks;
mod machines;
mod moving;
mod operator;
mod promotion;
pub mod publishers;
mod query;
mod reserved;
mod selection;
mod session;
mod snapshot;
mod subscribe;
#[cfg(test)]
mod tests;
mod txn;
#[doc(hidden)]
pub mod view;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::acl::acl_server::AclServer;
use causeway_proto::acl::machines_server::MachinesServer;
use causeway_proto::catalog::catalog_server::CatalogServer;
use causeway_proto::channel::{Channel, MAX_MESSAGE_BYTES};
use causeway_proto::command::{self, Outcome};
use causeway_proto::config::config_server::ConfigServer;
use causeway_proto::config::{ApplyReply as ConfigReply, ApplyRequest as ConfigRequest};
use causeway_proto::coordinate::coordinates_server::CoordinatesServer;
use causeway_proto::coordinate::{Datacenter, NodeCoordinate};
use causeway_proto::health::health_server::HealthServer;
use causeway_proto::kv::kv_server::KvServer;
use causeway_proto::meta::{IdempotencyKey, Meta, ResponseMeta, grpc_timeout};
use causeway_proto::name::FEDERATION_PREFIX;
use causeway_proto::operator::operator_server::OperatorServer;
use causeway_proto::operator::{Autopilot, HealthReply, RemovePeerRequest};
use causeway_proto::query::queries_server::QueriesServer;
use causeway_proto::query::{ExecuteRemoteRequest, ExecuteReply};
use causeway_proto::rejection::{NO_LEADER, Reason, UNREACHABLE};
use causeway_proto::services::Services;
use causeway_proto::session::sessions_server::SessionsServer;
use causeway_proto::snapshot::snapshots_server::SnapshotsServer;
use causeway_proto::txn::txn_server::TxnServer;
use causeway_util::clock::millis;
use http::HeaderMap;
pub use publishers::ViewPublishers;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::access::RightsChanged;
use crate::access::acl::{Acls, Credential};
use crate::access::exports::Sharing;
use crate::access::exports::enforcer::Exports;
use crate::access::machines::SecretsSource;
use crate::moving::Mover;
use crate::primary::Primary;
use crate::replicate::keys::ReplicatedPrefixes;
use crate::restore::upload::Upload;
use crate::store::{self, KeyedWrite, State, Store, Topic};

/// Contact of a server with its leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Contact {
    /// Whether this server is the leader.
    pub is_leader: bool,
    pub known_leader: bool,
    /// Staleness of this server's data: zero on the leader, [`Duration::MAX`] if unknown.
    pub last_contact: Duration,
}

/// The replicated log as the handlers use it.
pub trait Log: Send + Sync + 'static {
    /// Writes a command to the log and returns once it is applied to this server's store. Sets the
    /// elapsed time of a command with an idempotency key.
    fn propose(
        &self,
        command: command::Command,
    ) -> impl Future<Output = Result<Outcome, Status>> + Send;
    /// Current contact with the leader.
    fn contact(&self) -> Contact;
    /// Raft's current term, for display.
    fn term(&self) -> u64 {
        0
    }
    /// Whether the key has a lock delay, and cannot be locked yet.
    fn lock_delay(&self, key: &str) -> bool;
    /// Completes once this leader's store has every write acknowledged before the call.
    fn current(&self) -> impl Future<Output = Result<(), Status>> + Send {
        async { Ok(()) }
    }
    /// Renews a session's TTL; only on the leader.
    fn renew_session(&self, id: &str) -> impl Future<Output = Result<(), Status>> + Send;
    /// All datacenters by distance, this one first. `None`: there are gateways, but none has
    /// responded since this server started.
    fn datacenters(&self) -> impl Future<Output = Option<Vec<String>>> + Send;
    /// The other datacenters by distance, reachable ones first; `None`: there are gateways, but
    /// none responds.
    fn others(&self) -> impl Future<Output = Option<Vec<String>>> + Send;
    /// Network coordinates of the datacenters and their servers.
    fn datacenter_coordinates(&self) -> impl Future<Output = Vec<Datacenter>> + Send {
        async { Vec::new() }
    }
    /// Queues a node's coordinate for the leader's next batch.
    fn note_coordinate(&self, _update: NodeCoordinate) {}
    /// Executes a prepared query in the datacenter that `meta` names.
    fn execute_remote(
        &self,
        meta: &Meta,
        request: ExecuteRemoteRequest,
        within: Duration,
    ) -> impl Future<Output = Result<ExecuteReply, Status>> + Send;
    /// A channel to the leader, if it is in contact with a quorum.
    fn leader_channel(&self) -> Option<Channel> {
        None
    }
    /// Channels to the servers that gossip reports as alive.
    fn server_channels(&self) -> Vec<Channel> {
        Vec::new()
    }
    /// Health of the servers; only on the leader.
    fn health(&self) -> HealthReply {
        HealthReply::default()
    }
    /// Returns once the datacenter has this feature level; only on the leader.
    fn raise_feature_level(&self, level: u32) -> impl Future<Output = Result<(), Status>> + Send {
        async move { self.propose(crate::feature::raise(level)).await.map(drop) }
    }
    /// Removes a server from the Raft configuration.
    fn remove_peer(
        &self,
        _request: &RemovePeerRequest,
    ) -> impl Future<Output = Result<(), Status>> + Send {
        async { Err(Reason::NoLeader.status(NO_LEADER)) }
    }
    /// Transfers leadership to the server with this UUID, or to any if it is empty.
    fn transfer_leader(&self, _id: &str) -> impl Future<Output = Result<(), Status>> + Send {
        async { Err(Reason::NoLeader.status(NO_LEADER)) }
    }
    /// Writes a config entry in the datacenter that `meta` names.
    fn apply_config(
        &self,
        _meta: &Meta,
        _request: ConfigRequest,
        _within: Duration,
    ) -> impl Future<Output = Result<ConfigReply, Status>> + Send {
        async { Err(Reason::Unreachable.status(UNREACHABLE)) }
    }
}

/// Limits on writes and views.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Longest value of a key, bytes (Consul's `kv_max_value_size`).
    pub max_value: usize,
    /// Shortest TTL of a session, milliseconds (Consul's `session_ttl_min`).
    pub session_ttl_min_ms: u64,
    /// Whether sessions must depend on a TTL and on no check.
    pub session_ttl_only: bool,
    /// Upper bound on the subjects that have views.
    pub max_topics: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_value: 512 << 10,
            session_ttl_min_ms: 10_000,
            session_ttl_only: false,
            max_topics: 65_536,
        }
    }
}

/// A source of random bits.
pub type Random = Arc<dyn Fn() -> u128 + Send + Sync>;

/// State shared by all handlers.
///
/// The server creates it, sets the optional parts, and passes it to [`services`]. A handler assumes
/// that the router has authorised its call and has made the store as current as the call asks. It
/// validates against one state, so the store checks again whatever a concurrent write could change.
pub struct Handlers<L> {
    pub store: Arc<Store>,
    pub log: Arc<L>,
    /// Own datacenter.
    pub datacenter: String,
    /// Limits on writes and views.
    pub limits: Limits,
    /// Generates UUIDs and jitter; see [`publishers::random`].
    pub random: Random,
    /// Publishers of views. The creator of the handlers must stop them with
    /// [`ViewPublishers::stop`].
    pub publishers: Arc<ViewPublishers>,
    /// Autopilot configuration until the leader has written one.
    pub autopilot: Autopilot,
    /// Access control; `None`: it is off.
    pub acls: Option<Acls>,
    /// The role of the primary datacenter; `None`: these handlers are not part of a federation.
    pub primary: Option<Arc<Primary>>,
    /// What joining machines need from this process.
    pub(crate) agent_secrets: SecretsSource,
    /// The move from Consul.
    pub(crate) mover: Arc<Mover>,
    /// The snapshot that an agent is sending.
    pub(crate) upload: Arc<Upload>,
    /// The state of drains that is not in the log.
    drains: drain::Drains,
    /// The acquisitions of locks that wait for their turn.
    pub(crate) acquisitions: locks::Queues,
    /// Held while a config entry is written, so that a checked condition still holds.
    pub(crate) config_write: tokio::sync::Mutex<()>,
    /// Recent changes of the failover rules.
    pub(crate) resolver_changes: parking_lot::Mutex<config::changes::ResolverChanges>,
    /// Keys replicated from other datacenters, which cannot be written here.
    pub copies: ReplicatedPrefixes,
    /// What is exported to other datacenters.
    pub exports: Exports,
    /// Ends blocking queries and views, so that clients move to another server.
    pub stop: CancellationToken,
}

impl<L> std::fmt::Debug for Handlers<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handlers")
            .field("datacenter", &self.datacenter)
            .finish_non_exhaustive()
    }
}

impl<L: Log> Handlers<L> {
    /// Handlers with random numbers and default limits. `stop` ends blocking queries, views and
    /// their tasks.
    pub fn new(
        store: Arc<Store>,
        log: Arc<L>,
        datacenter: String,
        stop: CancellationToken,
    ) -> Self {
        let publishers = Arc::new(ViewPublishers::new(Arc::clone(&store), stop.clone()));
        Self {
            store,
            log,
            datacenter,
            limits: Limits::default(),
            random: publishers::random(),
            publishers,
            autopilot: store::autopilot::defaults(),
            acls: None,
            primary: None,
            agent_secrets: Arc::default(),
            mover: Arc::default(),
            upload: Arc::default(),
            drains: drain::Drains::default(),
            acquisitions: locks::Queues::default(),
            config_write: tokio::sync::Mutex::default(),
            resolver_changes: parking_lot::Mutex::default(),
            copies: ReplicatedPrefixes::new(Vec::new()),
            exports: Exports::new(Sharing::default()),
            stop,
        }
    }

    /// Refuses to write a replicated key. `tree`: the write affects all keys with this prefix.
    fn may_write(&self, key: &str, tree: bool) -> Result<(), Status> {
        let Some(prefix) = self.copies.find(key, tree) else {
            return Ok(());
        };
        Err(Reason::Refused.status(format!(
            "{key:?} is copied from {} (kv_replication): write {:?} there, with -datacenter {}. To own these keys here, remove the block from the servers' configuration and reload",
            prefix.from, prefix.source, prefix.from
        )))
    }

    fn answer(&self, index: u64) -> ResponseMeta {
        let Contact {
            known_leader,
            last_contact,
            ..
        } = self.log.contact();
        ResponseMeta {
            index,
            known_leader,
            last_contact,
            filtered: false,
            token_version: None,
        }
    }

    /// A token from another datacenter arrives in a form that is valid only here. The primary would
    /// answer a forwarded write with "ACL not found".
    fn check_token_reaches_primary(&self, meta: &Meta, primary: &str) -> Result<(), Status> {
        if self.acls.is_some() && matches!(Credential::of(meta), Credential::Derived(_)) {
            return Err(Reason::Refused.status(format!(
                "this is written in the primary datacenter {primary}: send the request there; {} \
                 cannot forward your token",
                self.datacenter
            )));
        }
        Ok(())
    }

    /// Reads, as a blocking query if the request's headers ask for one.
    async fn read<Q, T>(
        &self,
        request: &Request<Q>,
        topics: &[Topic],
        read: impl Fn(&State) -> (T, u64),
    ) -> Result<Response<T>, Status> {
        self.read_beside(request, topics, &|_| None, read).await
    }

    /// Reads a part of what the topics cover. Changes of the rest do not end a blocking query.
    async fn read_part<Q, T: prost::Message>(
        &self,
        request: &Request<Q>,
        topics: &[Topic],
        read: impl Fn(&State) -> (T, u64),
    ) -> Result<Response<T>, Status> {
        let known_index = Meta::read(request.metadata().as_ref()).min_index;
        if known_index == 0 || request.extensions().get::<RightsChanged>().is_some() {
            return self.read(request, topics, read).await;
        }
        let unchanged = blocking::Unchanged::new(known_index);
        let read = |state: &State| {
            let (result, index) = read(state);
            let index = unchanged.index_of(&result, index, state);
            (result, index)
        };
        let response = self.read(request, topics, read).await?;
        let index = unchanged.true_index(ResponseMeta::from_response(&response).index);
        Ok(self.answer(index).response(response.into_inner()))
    }

    /// Reads data that may not exist yet; see [`blocking::WakeTopic`].
    async fn read_beside<Q, T>(
        &self,
        request: &Request<Q>,
        topics: &[Topic],
        beside: blocking::WakeTopic<'_>,
        read: impl Fn(&State) -> (T, u64),
    ) -> Result<Response<T>, Status> {
        let headers = request.metadata().as_ref();
        let meta = Meta::read(headers);
        // A fraction from 53 random bits; only blocking queries need one.
        let jitter = if meta.min_index > 0 {
            ((self.random)() >> 75) as u64 as f64 / (1_u64 << 53) as f64
        } else {
            0.0
        };
        let tables;
        let mut topics = topics;
        if request.extensions().get::<RightsChanged>().is_some() {
            tables = Vec::from_iter(topics.iter().map(Topic::of_index));
            topics = &tables;
        }
        let (value, index) = blocking::block(
            &self.store,
            &meta,
            topics,
            beside,
            read,
            time_left(headers),
            jitter,
            &self.stop,
        )
        .await;
        Ok(self.answer(index).response(value))
    }

    /// Writes a command; refusals of the store have Consul's texts. With an idempotency key it is
    /// applied once, so a handler may propose only one command.
    async fn write(
        &self,
        call: Option<KeyedWrite>,
        command: command::command::Command,
    ) -> Result<Outcome, Status> {
        self.check_not_awaiting_restore(&command)?;
        let command = match (command, &self.acls) {
            (command::command::Command::Acl(change), Some(acls)) => {
                command::command::Command::Acl(acls.with_term(change)?)
            }
            (command, _) => command,
        };
        let may_change_facts = match &command {
            command::command::Command::Acl(_) => true,
            command::command::Command::Kv(request) => request.key.starts_with(FEDERATION_PREFIX),
            _ => false,
        };
        let _turn = if may_change_facts {
            let restored = self.store.state().restored_at();
            let turn = self.store.restore_turn.read().await;
            // The command was made for the earlier state. The router repeats its call.
            if self.store.state().restored_at() != restored {
                return Err(Reason::Draining.status("a snapshot was just restored; retry"));
            }
            Some(turn)
        } else {
            None
        };
        let call = call.map(|call| command::Call {
            id: call.id.to_be_bytes().to_vec(),
            age_ms: millis(call.age),
            elapsed_ms: 0,
            asked: call
                .digest
                .map(|digest| digest.0.to_vec())
                .unwrap_or_default(),
        });
        let outcome = self
            .log
            .propose(command::Command {
                call,
                command: Some(command),
            })
            .await?;
        match outcome.error.as_str() {
            "" => Ok(outcome),
            _ if outcome.unknown => Err(Reason::OutcomeUnknown.status(outcome.error)),
            _ => Err(Reason::Refused.status(outcome.error)),
        }
    }

    /// Whether this write was already applied or refused, so that the handler must not validate it
    /// against the current state.
    fn is_retry(&self, call: Option<KeyedWrite>) -> bool {
        call.is_some_and(|call| {
            let digest = call.digest.as_ref().map_or(&[][..], |digest| &digest.0);
            self.store.state().knows_write(call.id, digest)
        })
    }
}

/// The refusal of a write that another datacenter has handed to this one, which follows `primary`.
fn not_the_primary(own: &str, primary: &str) -> Status {
    Reason::Refused.status(format!(
        "datacenter {own} was asked as the primary, but follows {primary:?}. During a promotion, ask again in a moment. Otherwise repair what `causeway federation primary` reports, or set the same primary_datacenter on all servers"
    ))
}

/// A write's idempotency key and digest.
fn call_id<Q>(request: &Request<Q>) -> Option<KeyedWrite> {
    let IdempotencyKey { id, age } = IdempotencyKey::from_headers(request.metadata().as_ref())?;
    Some(KeyedWrite {
        id,
        age,
        digest: request.extensions().get().copied(),
    })
}

/// Time left for a response by the call's `grpc-timeout`, minus a tenth (at most half a second) for
/// its transmission.
fn time_left(headers: &HeaderMap) -> Option<Duration> {
    let timeout = grpc_timeout(headers)?;
    Some(timeout.saturating_sub((timeout / 10).min(Duration::from_millis(500))))
}

/// Implements the generated service traits.
struct Service<L>(Arc<Handlers<L>>);

impl<L> Clone for Service<L> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<L> std::ops::Deref for Service<L> {
    type Target = Handlers<L>;

    fn deref(&self) -> &Handlers<L> {
        &self.0
    }
}

/// The services Acl, Catalog, Config, Coordinates, Health, Kv, Machines, Operator, Queries, Sessions,
/// Snapshots, Txn and Views.
pub fn services<L: Log>(handlers: Arc<Handlers<L>>) -> Services {
    let service = Service(handlers);
    macro_rules! limited {
        ($server:ident) => {
            $server::new(service.clone())
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .max_encoding_message_size(MAX_MESSAGE_BYTES)
        };
    }
    Services::default()
        .with(limited!(AclServer))
        .with(limited!(CatalogServer))
        .with(limited!(ConfigServer))
        .with(limited!(CoordinatesServer))
        .with(limited!(HealthServer))
        .with(limited!(KvServer))
        .with(limited!(MachinesServer))
        .with(limited!(OperatorServer))
        .with(limited!(QueriesServer))
        .with(limited!(SessionsServer))
        .with(limited!(SnapshotsServer))
        .with(limited!(TxnServer))
        .with(subscribe::Views(service.0))
}
