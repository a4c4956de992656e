//! The start of a gateway, step by step.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the disk, opens sockets, starts the gateway's tasks"
)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use causeway_certs::authority::CurrentAuthority;
use causeway_certs::material::Material;
use causeway_proto::channel::Channel;
use causeway_proto::federation::v1::{GatewayStatus, NameClaim};
use causeway_proto::member::Members;
use causeway_proto::verdict::Finding;
use causeway_util::tasks::Tasks;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quinn::{Endpoint, ServerConfig};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::acceptor::Acceptor;
use super::control_task::{self, SystemClock};
use super::effects::EffectRunner;
use super::packet_forwarding::PacketForwarding;
use super::{Gateway, Listeners, remote_channel, roster};
use crate::calls::routes::Routes;
use crate::calls::tunnel::connections::{Parts as TunnelParts, Tunnel};
use crate::calls::views::multiplexer::{Bounds, ViewMultiplexer};
use crate::config::Config;
use crate::diagnostics::doctor::probes::Doctor;
use crate::diagnostics::history::{History, recorder as history};
use crate::directory::catalog_summary::follower as catalog;
use crate::directory::{Anomalies, persistence as disk};
use crate::federation::identity::{self, Names};
use crate::federation::join::service::{JoinService, JoinServiceParts};
use crate::federation::membership::persistence::RemovedDatacenters;
use crate::federation::membership::{Membership, persistence as removals};
use crate::federation::renewal::Renewal;
use crate::federation::shared_state::SharedState;
use crate::gateway::control::event_loop::{Command, Context, ControlLoop, InitialState};
use crate::gateway::{Dependencies, Extras, StartError};
use crate::link::connection::handle::LinkEvent;
use crate::link::peer_limits::SlowedAddresses;
use crate::transport::dialler::{Dialler, TcpContext};
use crate::transport::happy_eyeballs::Guard;
use crate::transport::happy_eyeballs::race::Connector;
use crate::transport::qlog::writer::Qlog;
use crate::transport::quic;
use crate::transport::quic::lan::forwarder::Lan;
use crate::transport::quic::socket::io::Socket;
use crate::transport::sockets;
use crate::transport::tls::Tls;

/// Capacity of the queue of events for the control loop.
const EVENT_QUEUE_CAPACITY: usize = 4096;
/// Capacity of the queue of commands.
const COMMAND_QUEUE_CAPACITY: usize = 4;
/// Attempts to find a port that is free for both UDP and TCP.
const MAX_BIND_ATTEMPTS: usize = 8;

impl Gateway {
    pub(super) async fn open(
        config: Config,
        dependencies: Dependencies,
        extras: Extras,
        stop: CancellationToken,
    ) -> Result<Self, StartError> {
        let Extras {
            authority,
            shared_state,
            services,
        } = extras;
        let authority: Option<CurrentAuthority> =
            authority.map(|authority| Arc::new(ArcSwap::new(authority)));
        causeway_proto::name::own_datacenter(&config.datacenter)?;
        causeway_proto::name::node(&config.node_name)?;

        let Dependencies {
            material,
            servers,
            members,
        } = dependencies;
        let tls = Tls::new(material.clone(), &config.domain, authority.clone());
        let saved = SavedState::load(config.data_dir.clone()).await;
        let settings = Arc::new(config.transport());
        let server = if config.listen.is_some() && config.transports.quic {
            let server = quic::endpoint::server(&settings, &tls);
            Some(server.map_err(|e| StartError::Tls(e.to_string()))?)
        } else {
            None
        };
        let mut sockets =
            Sockets::open(&config.node_name, config.listen, server, &saved.reset_key)?;
        if !config.transports.tcp {
            sockets.listener = None;
        }

        let membership = load_membership(config.data_dir.clone()).await?;
        let removals = RemovedDatacenters::new(
            &config.datacenter,
            membership,
            config.data_dir.clone(),
            Arc::new(tls.clone()),
            authority.clone(),
        );

        let (statuses_sender, statuses) = watch::channel(Arc::new(Vec::new()));
        let (commands, commands_receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let common = Common {
            advertised: Arc::new(ArcSwap::from_pointee(config.advertised(sockets.local_addr))),
            config: Arc::new(config),
            endpoint: sockets.endpoint.clone(),
            local_addr: sockets.local_addr,
            routes: Arc::new(ArcSwap::from_pointee(Routes::default())),
            removals: Arc::new(removals),
            slowed: Arc::default(),
            context: TcpContext {
                settings,
                tasks: Tasks::new(),
                stop: stop.child_token(),
            },
            material,
            authority,
            servers,
            members,
            tls,
            statuses,
            commands,
        };

        let join = common.join_service(shared_state.clone());
        let dialler = common.dialler();
        let tunnel = common.tunnel(services, &sockets.udp, &dialler);
        let (events_sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let listeners = common.accept(
            sockets,
            &dialler.connector.qlog,
            join.clone(),
            &tunnel,
            &events_sender,
        );

        let history = common.follow_statuses(saved.history);
        let stored_roster =
            roster::StoredRoster::new(shared_state.clone().unwrap_or_else(SharedState::memory));
        let roster = roster::keep(
            history.clone(),
            stored_roster.clone(),
            common.sender_for(Command::Roster),
        );
        let stopped = common.context.stop.clone();
        common
            .context
            .tasks
            .spawn(stopped.run_until_cancelled_owned(roster));
        let (claims, own_claims) = watch::channel(Vec::new());
        if let Some(shared_state) = shared_state {
            common.follow_shared_state(&shared_state, own_claims);
        }

        let anomalies = Arc::new(ArcSwap::from_pointee(Anomalies::default()));
        let context = Context {
            config: Arc::clone(&common.config),
            advertised: Arc::clone(&common.advertised),
            pki: Arc::new(common.tls.clone()),
            clock: Arc::new(SystemClock),
            rng: Mutex::new(rand::make_rng()),
            effects: Mutex::default(),
            members: common.members.clone(),
            routes: Arc::clone(&common.routes),
            statuses: statuses_sender,
            anomalies: Arc::clone(&anomalies),
            events: events_sender,
            slowed: Arc::clone(&common.slowed),
            removed: common.removals.removed(),
            removals: Arc::clone(&common.removals),
            log_limiter: Mutex::default(),
            process: rand::random::<u64>().max(1),
            first_linked_at: Mutex::default(),
        };

        let initial = InitialState {
            records: saved.records,
            names: saved.names,
            claims,
        };
        let runner = EffectRunner {
            context: Arc::new(context),
            dialler: dialler.clone(),
            servers: common.servers.clone(),
            tunnel: tunnel.clone(),
        };
        let control = ControlLoop::new(Arc::clone(&runner.context), initial);
        common.context.tasks.spawn(control_task::run(
            control,
            runner,
            events,
            commands_receiver,
        ));

        // The authority may have been replaced while this gateway was stopped.
        let removals = Arc::clone(&common.removals);
        common
            .context
            .tasks
            .spawn_blocking(move || removals.renew_signatures());

        Ok(Self {
            views: common.views(),
            renewal: common.renewal(),
            stored_roster,
            history,
            anomalies,
            join,
            dialler,
            tunnel,
            listeners,
            config: common.config,
            routes: common.routes,
            statuses: common.statuses,
            endpoint: common.endpoint,
            local_addr: common.local_addr,
            advertised: common.advertised,
            public_addresses: Arc::default(),
            commands: common.commands,
            tasks: common.context.tasks,
            stop: common.context.stop,
            removals: common.removals,
            authority: common.authority,
            material: common.material,
        })
    }
}

impl Gateway {
    /// Checks the certificate, the proxy and the ways to the configured peers of a gateway that
    /// need not run. Opens no port, makes no link and reads no data directory.
    pub fn examine_peers(
        config: Config,
        material: Arc<Material>,
    ) -> BoxFuture<'static, Result<Vec<Finding>, StartError>> {
        Box::pin(async move {
            let stop = CancellationToken::new();
            let _stops = stop.clone().drop_guard();
            let settings = Arc::new(config.transport());
            let connector = Connector::new(
                Ok(Sockets::open(&config.node_name, None, None, &rand::random())?.endpoint),
                Arc::clone(&settings),
                config.egress.clone(),
                Qlog::new(&config.node_name, None),
                Guard::new(&[], None, &config.peers),
            );
            let dialler = Dialler {
                connector: Arc::new(connector),
                tls: Tls::new(Arc::clone(&material), &config.domain, None),
                context: TcpContext {
                    settings,
                    tasks: Tasks::new(),
                    stop,
                },
            };

            let doctor = Doctor {
                config: Arc::new(config),
                dialler,
                material,
                statuses: watch::channel(Arc::default()).1,
                anomalies: Arc::default(),
                removed: Arc::default(),
                peer_addresses: BTreeMap::new(),
            };
            // It fails only for a datacenter that is asked for by name.
            Ok(doctor.examine(None, Vec::new).await.unwrap_or_default())
        })
    }
}

/// State that earlier runs saved.
struct SavedState {
    records: disk::SavedRecords,
    names: Names,
    history: History,
    /// Key for QUIC stateless resets, by which other gateways notice a restart at once.
    reset_key: [u8; 32],
}

impl SavedState {
    fn none() -> Self {
        Self {
            records: disk::SavedRecords::default(),
            names: Names::default(),
            history: History::default(),
            reset_key: rand::random(),
        }
    }

    /// Reads the data directory; `None`: nothing was saved.
    async fn load(dir: Option<PathBuf>) -> Self {
        let Some(dir) = dir else { return Self::none() };
        let read = tokio::task::spawn_blocking(move || {
            let reset_key = disk::reset_key(&dir).unwrap_or_else(|error| {
                tracing::warn!(path = %dir.display(), %error, "cannot save the reset key; other datacenters notice a restart a second later");
                rand::random()
            });
            Self {
                records: disk::load(&dir),
                names: identity::persistence::load(&dir),
                history: history::load(&dir),
                reset_key,
            }
        });
        // If the thread panicked, start as if nothing had been saved.
        read.await.unwrap_or_else(|_| Self::none())
    }
}

/// Loads the list of removed datacenters. A gateway does not start without it: it would readmit
/// them.
async fn load_membership(dir: Option<PathBuf>) -> Result<Membership, StartError> {
    let Some(dir) = dir else {
        return Ok(Membership::default());
    };
    let path = removals::file(&dir);
    let read = tokio::task::spawn_blocking(move || removals::load(&dir)).await;
    read.unwrap_or_else(|dead| Err(std::io::Error::other(dead)))
        .map_err(|source| StartError::Removed { path, source })
}

/// Sockets for links.
struct Sockets {
    endpoint: Endpoint,
    lan: Lan,
    udp: Arc<Socket>,
    local_addr: SocketAddr,
    /// Configuration for accepting QUIC connections; `None`: this gateway only dials.
    server: Option<ServerConfig>,
    /// Accepts TCP connections; `None`: this gateway only dials.
    listener: Option<TcpListener>,
}

impl Sockets {
    /// Opens the UDP socket and, where connections are accepted, a TCP socket with the same port.
    fn open(
        own: &str,
        listen: Option<SocketAddr>,
        server: Option<ServerConfig>,
        reset_key: &[u8; 32],
    ) -> Result<Self, StartError> {
        let open_udp = || -> std::io::Result<_> {
            let (endpoint, lan, udp) =
                quic::endpoint::endpoint(own, listen, server.clone(), reset_key)?;
            let addr = endpoint.local_addr()?;
            Ok((endpoint, lan, udp, addr))
        };
        let failed = |source| StartError::Bind {
            addr: listen,
            source,
        };
        let (mut endpoint, mut lan, mut udp, mut local_addr) = open_udp().map_err(failed)?;

        let mut listener = None;
        if let Some(listen) = listen {
            // With port 0, the port that UDP got may be taken for TCP.
            for left in (0..MAX_BIND_ATTEMPTS).rev() {
                match sockets::listen(local_addr) {
                    Ok(open) => {
                        listener = Some(open);
                        break;
                    }
                    Err(_) if listen.port() == 0 && left > 0 => {
                        (endpoint, lan, udp, local_addr) = open_udp().map_err(failed)?
                    }
                    Err(source) => {
                        return Err(StartError::BindTcp {
                            addr: listen,
                            source,
                        });
                    }
                }
            }
        }

        Ok(Self {
            endpoint,
            lan,
            udp,
            local_addr,
            server,
            listener,
        })
    }
}

/// Dependencies that several parts of a gateway share.
struct Common {
    config: Arc<Config>,
    /// Addresses for other datacenters to dial.
    advertised: Arc<ArcSwap<Vec<String>>>,
    material: Arc<Material>,
    authority: Option<CurrentAuthority>,
    tls: Tls,
    servers: Channel,
    members: watch::Receiver<Members>,
    endpoint: Endpoint,
    local_addr: SocketAddr,
    routes: Arc<ArcSwap<Routes>>,
    statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    removals: Arc<RemovedDatacenters>,
    /// Client addresses slowed down for having too many links.
    slowed: Arc<SlowedAddresses>,
    commands: mpsc::Sender<Command>,
    context: TcpContext,
}

impl Common {
    /// Renews certificates of other datacenters' gateways with the authority's key.
    fn renewal(&self) -> Renewal {
        Renewal {
            authority: self.authority.clone(),
            material: Arc::clone(&self.material),
            removed: self.removals.removed(),
        }
    }

    /// Issues certificates to joining datacenters with the authority's key.
    fn join_service(&self, shared_state: Option<SharedState>) -> Option<Arc<JoinService>> {
        let parts = JoinServiceParts {
            authority: self.authority.clone()?,
            material: Arc::clone(&self.material),
            config: Arc::clone(&self.config),
            advertised: Arc::clone(&self.advertised),
            statuses: self.statuses.clone(),
            members: self.members.clone(),
            removed: self.removals.removed(),
            servers: self.servers.clone(),
            shared_state: shared_state.unwrap_or_else(SharedState::memory),
        };
        Some(Arc::new(JoinService::open(parts)))
    }

    fn tunnel(&self, services: Option<Channel>, udp: &Arc<Socket>, dialler: &Dialler) -> Tunnel {
        Tunnel::new(TunnelParts {
            config: Arc::clone(&self.config),
            dialler: dialler.clone(),
            udp: Arc::clone(udp),
            routes: Arc::clone(&self.routes),
            removed: self.removals.removed(),
            slowed: Arc::clone(&self.slowed),
            services,
            tasks: self.context.tasks.clone(),
            stop: self.context.stop.clone(),
        })
    }

    fn dialler(&self) -> Dialler {
        let listen = self.config.listen.map(|_| self.local_addr);
        let connector = Connector::new(
            Ok(self.endpoint.clone()),
            Arc::clone(&self.context.settings),
            self.config.egress.clone(),
            Qlog::new(&self.config.node_name, self.config.qlog_dir.clone()),
            Guard::new(&self.advertised.load(), listen, &self.config.peers),
        );
        Dialler {
            connector: Arc::new(connector),
            tls: self.tls.clone(),
            context: self.context.clone(),
        }
    }

    /// Shares views of other datacenters among subscribers.
    fn views(&self) -> ViewMultiplexer {
        let limits = &self.config.limits;
        let bounds = Bounds {
            topics: limits.views,
            subscribers: limits.view_subscribers,
            bytes: limits.view_bytes,
        };
        let removed = self.removals.removed();
        let remote = remote_channel(Arc::clone(&self.routes), Arc::clone(&self.config), removed);
        let servers = self.config.access.is_some().then(|| self.servers.clone());
        ViewMultiplexer::new(
            remote,
            servers,
            bounds,
            self.context.tasks.clone(),
            self.context.stop.clone(),
        )
    }

    /// Starts to accept connections, where there are sockets for that.
    fn accept(
        &self,
        sockets: Sockets,
        qlog: &Qlog,
        join: Option<Arc<JoinService>>,
        tunnel: &Tunnel,
        events: &mpsc::Sender<LinkEvent>,
    ) -> Listeners {
        let packet_forwarding = PacketForwarding {
            own: self.config.node_name.as_str().into(),
            datacenter: self.config.datacenter.as_str().into(),
            advertised: Arc::clone(&self.advertised),
            endpoint: self.endpoint.clone(),
            tls: self.tls.clone(),
            context: self.context.clone(),
            lan: sockets.lan,
            members: self.members.clone(),
        };
        let acceptor = Acceptor {
            packet_forwarding: packet_forwarding.clone(),
            slowed: Arc::clone(&self.slowed),
            tls: self.tls.clone(),
            context: self.context.clone(),
            qlog: qlog.clone(),
            handshakes: self.config.limits.handshakes,
            events: events.clone(),
            join,
            tunnel: tunnel.clone(),
        };

        let listeners = Listeners {
            tcp: self.context.stop.child_token(),
            packet_forwarding: packet_forwarding.clone(),
        };
        if let Some(listener) = sockets.listener {
            self.context
                .tasks
                .spawn(acceptor.clone().tcp(listener, listeners.tcp.clone()));
        }
        if let Some(server) = sockets.server {
            self.context.tasks.spawn(packet_forwarding.run());
            self.context
                .tasks
                .spawn(acceptor.quic(sockets.endpoint, server));
        }
        listeners
    }

    /// Returns a function that sends a value to the control loop as this command; its result is
    /// `false` once the loop has ended.
    fn sender_for<T: Send + 'static>(
        &self,
        command: fn(T) -> Command,
    ) -> impl Fn(T) -> BoxFuture<'static, bool> + use<T> {
        let commands = self.commands.clone();
        move |value: T| -> BoxFuture<'static, bool> {
            let commands = commands.clone();
            Box::pin(async move { commands.send(command(value)).await.is_ok() })
        }
    }

    /// Continues the saved history of the datacenters, and announces our catalog to the others.
    fn follow_statuses(&self, saved: History) -> watch::Receiver<History> {
        let (sender, history) = watch::channel(saved);
        let TcpContext { tasks, stop, .. } = &self.context;
        let notify = self.sender_for(Command::Catalog);
        tasks.spawn(catalog::follow(
            self.servers.clone(),
            self.statuses.clone(),
            notify,
            stop.clone(),
        ));
        tasks.spawn(history::follow(self.statuses.clone(), sender, stop.clone()));
        if let Some(dir) = self.config.data_dir.clone() {
            tasks.spawn(history::save(history.clone(), dir, stop.clone()));
        }
        history
    }

    /// Exchanges identity, disputed names and removed datacenters with the other gateways of our
    /// datacenter, through its servers.
    fn follow_shared_state(
        &self,
        shared_state: &SharedState,
        own_claims: watch::Receiver<Vec<NameClaim>>,
    ) {
        let TcpContext { tasks, stop, .. } = &self.context;
        tasks.spawn(identity::persistence::follow(
            shared_state.clone(),
            self.sender_for(Command::Identity),
            stop.clone(),
        ));
        let gateway = self.config.node_name.clone();
        let notify = self.sender_for(Command::Claims);
        tasks.spawn(identity::persistence::share(
            shared_state.clone(),
            gateway,
            own_claims,
            notify,
            stop.clone(),
        ));
        tasks.spawn(removals::share(
            Arc::clone(&self.removals),
            shared_state.clone(),
            stop.clone(),
        ));
    }
}
