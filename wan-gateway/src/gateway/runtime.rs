//! Starts and stops a gateway.
#![allow(
    clippy::disallowed_methods,
    reason = "starts and stops the gateway's tasks"
)]

mod acceptor;
mod control_task;
mod directory_service;
mod effects;
mod packet_forwarding;
mod roster;
mod sibling_service;
mod sibling_watcher;
mod start;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use causeway_certs::authority::{Authority, CurrentAuthority};
use causeway_certs::material::Material;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::federation::v1::directory_server::DirectoryServer;
use causeway_proto::federation::v1::{GatewayRecord, GatewayState, GatewayStatus};
use causeway_proto::member::Members;
use causeway_proto::meta::Meta;
use causeway_proto::method::{self, EXAMINE, Kind, LIST_DATACENTERS, RENEW};
use causeway_proto::rejection;
use causeway_proto::verdict::Finding;
use causeway_rpc::bundle::{SUBSCRIBE, Scope, bundled};
use causeway_rpc::dial::Dialer;
use causeway_util::tasks::Tasks;
use futures::future::BoxFuture;
use quinn::{Endpoint, VarInt};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::directory_service::{DirectoryService, Examiner, MAX_EXAMINATIONS};
use self::packet_forwarding::PacketForwarding;
use self::sibling_service::SiblingService;
use self::sibling_watcher::SiblingWatcher;
use super::control::event_loop::Command;
use super::{Dependencies, Extras, StartError};
use crate::calls::routes::Routes;
use crate::calls::siblings::client::Routed;
use crate::calls::siblings::{self, is_from_sibling};
use crate::calls::tunnel::connections::Tunnel;
use crate::calls::views::multiplexer::ViewMultiplexer;
use crate::calls::{credentials, forward};
use crate::config::Config;
use crate::diagnostics::doctor::UnknownDatacenter;
use crate::diagnostics::history::History;
use crate::diagnostics::public_address::PublicAddresses;
use crate::directory::Anomalies;
use crate::federation::join::service::JoinService;
use crate::federation::join::{CreateError, CreatedToken, Purpose, Secret};
use crate::federation::membership::persistence::RemovedDatacenters;
use crate::federation::membership::{GatewayError, Readmission, RemoveError};
use crate::federation::renewal::Renewal;
use crate::federation::signed_record::RECORD_LIFETIME;
use crate::transport::CloseCode;
use crate::transport::dialler::Dialler;
use crate::transport::traffic::Urgency;

/// Time for calls in flight to finish when the gateway stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(600);
/// Time to send the last packets.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// A running gateway.
///
/// The node owns it. After [`Gateway::start`] it dials and accepts by itself, and
/// [`Gateway::channel`] takes calls, which fail until their datacenter is known. The owner ends it
/// with [`Gateway::stop`] or [`Gateway::leave`]. Dropping it cancels all its tasks at once, and calls
/// in flight fail.
#[derive(Debug)]
pub struct Gateway {
    config: Arc<Config>,
    routes: Arc<ArcSwap<Routes>>,
    statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    history: watch::Receiver<History>,
    anomalies: Arc<ArcSwap<Anomalies>>,
    endpoint: Endpoint,
    local_addr: SocketAddr,
    advertised: Arc<ArcSwap<Vec<String>>>,
    public_addresses: Arc<PublicAddresses>,
    commands: mpsc::Sender<Command>,
    tasks: Tasks,
    stop: CancellationToken,
    join: Option<Arc<JoinService>>,
    removals: Arc<RemovedDatacenters>,
    authority: Option<CurrentAuthority>,
    renewal: Renewal,
    stored_roster: roster::StoredRoster,
    dialler: Dialler,
    material: Arc<Material>,
    views: ViewMultiplexer,
    tunnel: Tunnel,
    listeners: Listeners,
}

/// What accepts connections at the gateway's address.
#[derive(Debug)]
struct Listeners {
    /// Closes the TCP port.
    tcp: CancellationToken,
    packet_forwarding: PacketForwarding,
}

impl Gateway {
    /// Opens the sockets and starts to dial and accept. `stop` ends everything at once;
    /// [`Gateway::stop`] shuts down gracefully.
    pub async fn start(
        config: Config,
        dependencies: Dependencies,
        stop: CancellationToken,
    ) -> Result<Self, StartError> {
        Self::start_issuing(config, dependencies, None, stop).await
    }

    /// Starts a gateway at which new datacenters can join: with an authority it creates join tokens
    /// ([`Gateway::create_token`]) and signs the keys of those that redeem one.
    pub async fn start_issuing(
        config: Config,
        dependencies: Dependencies,
        authority: Option<Arc<Authority>>,
        stop: CancellationToken,
    ) -> Result<Self, StartError> {
        Self::start_with(
            config,
            dependencies,
            Extras {
                authority,
                ..Extras::default()
            },
            stop,
        )
        .await
    }

    /// Starts a gateway that shares state with the other gateways of its datacenter.
    ///
    /// Boxed, so that the future is compiled with this crate and not with each program that starts
    /// a gateway.
    pub fn start_with(
        config: Config,
        dependencies: Dependencies,
        extras: Extras,
        stop: CancellationToken,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let gateway = Self::open(config, dependencies, extras, stop).await?;
            if let Some(join) = &gateway.join {
                gateway
                    .tasks
                    .spawn(Arc::clone(join).expire_unused(gateway.stop.clone()));
            }
            let own = gateway.config.datacenter.clone();
            let watch =
                Arc::clone(&gateway.public_addresses).watch(own, Arc::clone(&gateway.advertised));
            gateway
                .tasks
                .spawn(gateway.stop.clone().run_until_cancelled_owned(watch));
            Ok(gateway)
        })
    }

    /// Starts to use the links and the records of the other gateways among these members, each of
    /// which serves [`Gateway::channel`] at its `gateway.lan_port`.
    pub fn use_siblings(&self, members: watch::Receiver<Members>) {
        let watcher = SiblingWatcher {
            config: Arc::clone(&self.config),
            dialer: Dialer::new(
                Some(Arc::clone(&self.material)),
                &self.config.datacenter,
                &self.config.domain,
            ),
            commands: self.commands.clone(),
            context: self.dialler.context.clone(),
        };
        self.tasks.spawn(watcher.run(members));
    }

    /// The channel for this datacenter's servers and other gateways: takes calls with the header
    /// `causeway-dc` for other datacenters, and those of `Directory`.
    pub fn channel(&self) -> Channel {
        let removed = self.removals.removed();
        let remote = remote_channel(Arc::clone(&self.routes), Arc::clone(&self.config), removed);
        let views = self.views.clone();
        let tunnel = self.tunnel.clone();
        let config = Arc::clone(&self.config);
        let directory = DirectoryServer::new(DirectoryService {
            statuses: self.statuses.clone(),
            history: self.history.clone(),
            gateway: config.node_name.clone(),
            public_addresses: Arc::clone(&self.public_addresses),
            renewal: self.renewal.clone(),
            stored_roster: self.stored_roster.clone(),
            tunnel: tunnel.clone(),
            examiner: self.examiner(),
            examinations: Arc::new(Semaphore::new(MAX_EXAMINATIONS)),
        });
        let sibling_service = Arc::new(SiblingService {
            config: Arc::clone(&config),
            routes: Arc::clone(&self.routes),
            history: self.history.clone(),
            commands: self.commands.clone(),
            context: self.dialler.context.clone(),
        });

        Channel::from_fn(move |request: Request| {
            let sibling_service = Arc::clone(&sibling_service);
            let remote = remote.clone();
            let views = views.clone();
            let tunnel = tunnel.clone();
            let config = Arc::clone(&config);
            let mut directory = directory.clone();
            async move {
                if request.uri().path() == causeway_proto::tunnel::OPEN {
                    return Ok(tunnel.call(request).await);
                }
                if matches!(
                    request.uri().path(),
                    causeway_proto::tunnel::ATTACH
                        | causeway_proto::tunnel::TAKE
                        | causeway_proto::tunnel::EXPORTS
                ) {
                    return tunnel.end_here(request).await;
                }

                if SiblingService::serves(request.uri().path()) {
                    return Ok(Box::pin(sibling_service.call(request)).await);
                }

                // A sibling shares its view itself. If it joined one here that we follow through
                // it, each would wait for the other.
                let is_view =
                    method::find(request.uri().path()).is_some_and(|m| m.kind == Kind::Stream);
                if is_view && !is_from_sibling(request.headers(), &config.datacenter) {
                    return Ok(Box::pin(views.call(request)).await);
                }

                if is_for_directory(&request, &config.datacenter) {
                    return match tower::Service::call(&mut directory, request).await {
                        Ok(response) => Ok(response),
                        Err(never) => match never {},
                    };
                }
                remote.call(request).await
            }
        })
    }

    /// All known datacenters, our own first; updated after changes and once a second.
    pub fn statuses(&self) -> watch::Receiver<Arc<Vec<GatewayStatus>>> {
        self.statuses.clone()
    }

    /// Whether another datacenter of this name is in the federation, linked or not. One that has
    /// signed no record since its readmission has no valid certificate, so its name is free.
    pub fn is_federated_with(&self, datacenter: &str) -> bool {
        let readmitted_at = self.readmitted_at(datacenter);
        let holds_name = |status: &GatewayStatus, record: &GatewayRecord| {
            let signed_at = record.until.saturating_sub(RECORD_LIFETIME.as_secs());
            record.datacenter.eq_ignore_ascii_case(datacenter)
                && (status.state() == GatewayState::Linked
                    || readmitted_at.is_none_or(|at| signed_at > at))
        };
        let is_member =
            |status: &GatewayStatus| !status.local && status.state() != GatewayState::Left;
        let statuses = self.statuses.borrow();
        statuses.iter().any(|status| {
            is_member(status)
                && status
                    .record
                    .as_ref()
                    .is_some_and(|record| holds_name(status, record))
        }) && !self
            .removals
            .removed()
            .load()
            .contains(&datacenter.to_ascii_lowercase())
    }

    /// Whether there is or was a datacenter of this name, as far as this gateway remembers: from
    /// gossip, a redeemed token or a removal.
    pub async fn remembers(&self, datacenter: &str) -> bool {
        let datacenter = datacenter.to_ascii_lowercase();
        let named = |status: &GatewayStatus| {
            status
                .record
                .as_ref()
                .is_some_and(|record| record.datacenter == datacenter)
        };
        if self.statuses.borrow().iter().any(named) || self.removals.remembers(&datacenter) {
            return true;
        }
        match &self.join {
            Some(join) => join.has_certified(&datacenter).await,
            None => false,
        }
    }

    /// Earliest issue time of certificates that are accepted from a readmitted datacenter, in Unix
    /// seconds; `None`: no limit.
    pub fn readmitted_at(&self, datacenter: &str) -> Option<u64> {
        self.material.readmitted(&datacenter.to_ascii_lowercase())
    }

    /// Whether this gateway issues certificates with the authority of this certificate (DER).
    pub fn signs_with(&self, authority: &[u8]) -> bool {
        self.authority
            .as_ref()
            .is_some_and(|own| own.load().der() == authority)
    }

    /// Replaces the authority that issues certificates, and signs removals of datacenters anew.
    /// Without effect where the gateway started without an authority.
    pub fn set_authority(&self, new: Arc<Authority>) {
        let Some(authority) = &self.authority else {
            return;
        };
        if authority.load().der() != new.der() {
            tracing::info!("the gateway has another CA");
        }
        authority.store(new);

        let removals = Arc::clone(&self.removals);
        self.tasks
            .spawn_blocking(move || removals.renew_signatures());
    }

    /// Creates a token with which machines of a datacenter get certificates. `addresses`: addresses
    /// to dial; empty: the advertised ones. `tokens`: ACL tokens that the datacenter receives with
    /// its certificates.
    pub fn create_token(
        &self,
        datacenter: String,
        purpose: Purpose,
        lifetime: Duration,
        addresses: Vec<String>,
        tokens: Vec<Secret>,
    ) -> impl Future<Output = Result<CreatedToken, CreateError>> + Send + 'static {
        let join = self.join.clone();
        async move {
            let Some(join) = join else {
                return Err(CreateError::NoAuthority);
            };
            join.create(&datacenter, purpose, lifetime, addresses, &tokens)
                .await
        }
    }

    /// Removes a datacenter from the federation: its certificates are refused, its links closed,
    /// and calls are routed neither to it nor through it. Holds for every gateway of every
    /// datacenter, and therefore needs the authority's key. Saved on disk.
    pub async fn remove(&self, datacenter: String) -> Result<(), RemoveError> {
        if !self.removals.can_sign() {
            return Err(RemoveError::NoKey(datacenter));
        }
        self.set_removed(datacenter, None).await.map(drop)
    }

    /// As [`Gateway::remove`], for this gateway only, which must not have the authority's key.
    pub async fn remove_locally(&self, datacenter: String) -> Result<(), RemoveError> {
        if self.removals.can_sign() {
            return Err(RemoveError::NotLocal(datacenter));
        }
        self.set_removed(datacenter, None).await.map(drop)
    }

    /// Takes the removal of a datacenter back: everywhere if this gateway has the authority's key
    /// (`true`), else for this gateway (`false`).
    pub async fn readmit(
        &self,
        datacenter: String,
        readmission: Readmission,
    ) -> Result<bool, RemoveError> {
        self.set_removed(datacenter, Some(readmission)).await
    }

    async fn set_removed(
        &self,
        datacenter: String,
        readmission: Option<Readmission>,
    ) -> Result<bool, RemoveError> {
        let datacenter = causeway_proto::name::own_datacenter(&datacenter)?;
        if datacenter == self.config.datacenter {
            return Err(RemoveError::Own(datacenter));
        }

        let mut known = self
            .statuses
            .borrow()
            .iter()
            .filter_map(|s| s.record.as_ref())
            .any(|s| s.datacenter == datacenter);
        known |= self.history.borrow().lost().contains_key(&datacenter);
        // A datacenter that redeemed a token holds a certificate, whether or not it has linked.
        if let (false, None, Some(join)) = (known, readmission, &self.join) {
            known = join.has_certified(&datacenter).await;
        }

        let removals = Arc::clone(&self.removals);
        let set =
            tokio::task::spawn_blocking(move || removals.set(&datacenter, readmission, known))
                .await;
        set.unwrap_or_else(|dead| Err(RemoveError::Disk(dead.to_string())))
    }

    /// Removes the record of another gateway of our datacenter, which is gone, at every gateway of
    /// every datacenter.
    pub async fn remove_gateway(&self, name: String) -> Result<(), GatewayError> {
        let (done, wait) = tokio::sync::oneshot::channel();
        self.commands
            .send(Command::RemoveGateway { name, done })
            .await
            .map_err(|_| GatewayError::Stopping)?;
        wait.await.unwrap_or(Err(GatewayError::Stopping))
    }

    /// Checks the requirements of links to all known datacenters, or to one, from this end and,
    /// over existing links, from the other. Changes nothing.
    pub fn doctor(
        &self,
        datacenter: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<Finding>, UnknownDatacenter>> {
        Box::pin(async move { self.examiner().examine(datacenter).await })
    }

    fn examiner(&self) -> Examiner {
        Examiner {
            config: Arc::clone(&self.config),
            dialler: self.dialler.clone(),
            material: Arc::clone(&self.material),
            statuses: self.statuses.clone(),
            history: self.history.clone(),
            anomalies: Arc::clone(&self.anomalies),
            removals: Arc::clone(&self.removals),
            commands: self.commands.clone(),
        }
    }

    /// Changes the directory for qlog traces of QUIC connections, one file each; `None`: no traces.
    /// Existing links are replaced, so that they are traced too; calls in flight finish on the old
    /// ones.
    pub fn set_qlog(&self, dir: Option<PathBuf>) {
        self.dialler.connector.qlog.set(dir);
    }

    /// Changes the way out for later dials, which try again what a proxy has refused.
    pub fn set_egress(&self, egress: crate::transport::Egress) {
        self.dialler.connector.set_egress(egress);
    }

    /// Announces new addresses (`host:port`) for other datacenters to dial. Existing links stay.
    pub async fn move_to(&self, addresses: Vec<String>) {
        if **self.advertised.load() != addresses {
            self.advertised.store(Arc::new(addresses));
            // Fails when the gateway stops.
            let _ = self.commands.send(Command::AddressesChanged).await;
        }
        self.public_addresses.check_now();
    }

    /// The addresses (`host:port`) that this gateway announces now. A change is followed by an
    /// update of [`Gateway::statuses`].
    pub fn advertised(&self) -> Vec<String> {
        self.advertised.load().to_vec()
    }

    pub fn node_name(&self) -> &str {
        &self.config.node_name
    }

    /// Address of the UDP socket; TCP has the same.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Where other gateways share this one's address: closes the TCP port, so that the health
    /// checks of a load balancer fail, and returns `true`. Links go on, and so does forwarding for
    /// the others, until this gateway is stopped.
    pub fn fail_health_checks(&self) -> bool {
        let is_shared = self.config.listen.is_some() && self.listeners.packet_forwarding.any();
        if is_shared {
            self.listeners.tcp.cancel();
        }
        is_shared
    }

    /// Announces that this gateway leaves for good (if it is the last one, that the datacenter
    /// leaves), and stops.
    pub async fn leave(&self) {
        self.end(true).await;
    }

    /// Stops within about two seconds: asks the other datacenters for no new calls and flows, lets
    /// those in flight finish for a moment, closes the links.
    pub async fn stop(&self) {
        self.end(false).await;
    }

    async fn end(&self, leave: bool) {
        let (done, wait) = tokio::sync::oneshot::channel();
        if self
            .commands
            .send(Command::Drain { leave, done })
            .await
            .is_ok()
        {
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, wait).await;
        }
        // After the links, since a peer would dial another connection for flows beside an open link.
        self.tunnel.drain().await;

        self.stop.cancel();
        self.endpoint
            .close(VarInt::from_u32(CloseCode::Stopping as u32), b"");
        self.tasks.close();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, async {
            self.tasks.wait().await;
            self.endpoint.wait_idle().await;
        })
        .await;
    }
}

/// Whether the gateway itself answers this call of our servers.
fn is_for_directory(request: &Request, own: &str) -> bool {
    match request.uri().path() {
        EXAMINE => true,
        RENEW | LIST_DATACENTERS => Meta::read(request.headers())
            .datacenter
            .is_none_or(|datacenter| datacenter == own),
        _ => false,
    }
}

/// The channel for all calls to other datacenters, one stream each. All ACL tokens sent to them
/// pass here, where they are derived, unless a sibling takes the call and derives its token.
fn remote_channel(
    routes: Arc<ArcSwap<Routes>>,
    config: Arc<Config>,
    removed: Arc<ArcSwap<BTreeSet<String>>>,
) -> Channel {
    let over_links = (Arc::clone(&routes), Arc::clone(&config));
    let over_links = Channel::from_fn(move |request| {
        let (routes, config) = over_links.clone();
        async move {
            let limit = config.limits.request_bytes;
            Ok(Box::pin(forward::call(&routes, &config.datacenter, limit, request)).await)
        }
    });
    let views = Arc::new(bundled(over_links, Scope::Remote));

    Channel::from_fn(move |request: Request| {
        let views = Arc::clone(&views);
        let removed = removed.load();
        let is_removed = !removed.is_empty()
            && Meta::read(request.headers())
                .datacenter
                .is_some_and(|dc| removed.contains(&dc.to_ascii_lowercase()));
        let routes = Arc::clone(&routes);
        let config = Arc::clone(&config);
        async move {
            if is_removed {
                return Ok(rejection::removed().into_http());
            }

            let limit = config.limits.request_bytes;
            let urgency = Urgency::of(request.headers());
            let siblings_for = |datacenter: &str| {
                let table = routes.load();
                let siblings = table.siblings(datacenter).to_vec();
                if !siblings.is_empty() {
                    // A link of our own saves a hop, and outlives the sibling.
                    table.request_link(datacenter, urgency);
                }
                siblings
            };
            let routed = Box::pin(siblings::client::call(
                siblings_for,
                &config.datacenter,
                limit,
                request,
            ));
            let mut request = match routed.await {
                Routed::Answered(response) => return Ok(response),
                Routed::Unsent(request) => request,
            };

            credentials::derive(request.headers_mut());
            if request.uri().path() == SUBSCRIBE {
                return views.call(request).await;
            }
            Ok(Box::pin(forward::call(&routes, &config.datacenter, limit, request)).await)
        }
    })
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.stop.cancel();
        self.endpoint
            .close(VarInt::from_u32(CloseCode::Stopping as u32), b"");
    }
}
