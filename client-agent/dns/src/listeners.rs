//! Starts DNS: binds its listeners and owns their tasks.
#![allow(
    clippy::disallowed_methods,
    reason = "opens sockets, reads clocks, draws seeds and owns the tasks"
)]

mod bind;
mod streams;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use arc_swap::ArcSwap;
use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::views::Views;
use causeway_certs::material::{LoadError, Material};
use causeway_tunnel::Tunnel;
use causeway_util::tasks::Tasks;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::streams::{Transport, accept};
use super::config::{Config, Encrypted};
use super::encrypted::connections::{HTTPS_ALPN, TLS_ALPN, accept_quic, acceptor, listen_quic};
use super::lookup::answer::{DomainError, Setup};
use super::lookup::recursor::Connections;
use super::response_limit::ResponseLimiter;
use super::server::metrics::DnsMetrics;
use super::server::shared::{Clock, Shared};
use super::server::tcp::connections::ConnectionLimit;
use super::server::udp::work;

/// Maximum number of queries that wait for a view or an upstream resolver. Further ones are
/// answered with SERVFAIL.
const MAX_WAITING: usize = 1024;
/// Maximum number of UDP sockets for an address.
const MAX_SOCKETS: usize = 16;

/// An invalid configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A domain is not a DNS name.
    #[error(transparent)]
    Domain(#[from] DomainError),
    /// The certificate authorities for encrypted recursors cannot be loaded.
    #[error("cannot verify recursors over TLS or HTTPS: {0}")]
    Authorities(#[from] LoadError),
}

/// Why DNS cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Encrypted listeners are configured without a certificate.
    #[error(
        "DNS over TLS, HTTPS and QUIC needs a certificate: set cert_file and key_file, or \
         tls.dns.cert_file and tls.dns.key_file"
    )]
    NoCertificate,
    /// An address cannot be listened on.
    #[error(
        "DNS cannot listen on {addr} ({transport}): {source}; {}",
        causeway_util::listen::advice(source, key, "addresses.dns")
    )]
    Listen {
        addr: SocketAddr,
        /// UDP or TCP.
        transport: &'static str,
        /// Option that sets the port.
        key: &'static str,
        source: io::Error,
    },
}

/// Sources of data for DNS, and the certificate of its encrypted listeners.
#[derive(Debug, Clone)]
pub struct Sources {
    /// Views of the catalog.
    pub views: Views,
    /// Applies the rules to service names; `None`: no rules and no failover.
    pub resolver: Option<Resolver>,
    /// The tunnel to services of other datacenters; `None`: off.
    pub tunnel: Option<Tunnel>,
    /// The certificate of encrypted listeners.
    pub material: Option<Arc<Material>>,
}

impl From<Views> for Sources {
    fn from(views: Views) -> Self {
        Self {
            views,
            resolver: None,
            tunnel: None,
            material: None,
        }
    }
}

/// The running DNS interface.
///
/// Its sockets are bound when [`Dns::start`] returns, and are served until the token given to it is
/// cancelled. [`Dns::reload`] replaces the configuration as a whole, or not at all. A node that
/// reloads several components calls [`Dns::check`] first.
#[derive(Debug)]
pub struct Dns {
    shared: Arc<Shared>,
    addrs: Vec<SocketAddr>,
    encrypted: Encrypted,
    tasks: Tasks,
    stop: CancellationToken,
}

impl Dns {
    /// Binds all addresses over UDP and TCP, and answers queries until `stop`. Must be called
    /// inside the runtime.
    pub fn start(
        config: Config,
        sources: impl Into<Sources>,
        stop: CancellationToken,
    ) -> Result<Self, StartError> {
        let Sources {
            views,
            resolver,
            tunnel,
            material,
        } = sources.into();
        let listen = config.listen.clone();
        let mut encrypted = config.encrypted.clone();
        let setup = setup(config, tunnel, resolver.as_ref())?;
        let clock = Clock {
            now: Instant::now,
            unix: SystemTime::now,
            random: rand::random,
        };
        let shared = Arc::new(Shared {
            views,
            resolver,
            setup: ArcSwap::from_pointee(setup),
            waiting: Arc::new(Semaphore::new(MAX_WAITING)),
            clock,
            metrics: DnsMetrics::default(),
            limiter: ResponseLimiter::new(rand::random()),
            began: Instant::now(),
        });

        let tasks = Tasks::new();
        let limit = Arc::new(ConnectionLimit::default());
        let workers = std::thread::available_parallelism()
            .map_or(1, usize::from)
            .min(MAX_SOCKETS);
        let mut addrs = Vec::new();
        let mut sockets = Vec::new();
        let mut streams = Vec::new();

        for addr in listen {
            let (tcp, udp) = bind::both(addr, workers)?;
            addrs.extend(tcp.local_addr());
            streams.push((tcp, Transport::Clear));
            sockets.extend(udp);
        }

        let mut endpoints = Vec::new();
        if !encrypted.is_off() {
            let material = material.ok_or(StartError::NoCertificate)?;
            let tls = Transport::Tls(acceptor(&material, TLS_ALPN));
            let https = Transport::Https(acceptor(&material, HTTPS_ALPN));
            for (addrs, transport, key) in [
                (&mut encrypted.tls, tls, "ports.dns_tls"),
                (&mut encrypted.https, https, "ports.dns_https"),
            ] {
                for addr in addrs {
                    let failed = bind::failed(*addr, "TCP", key);
                    let tcp = bind::tcp(*addr).map_err(&failed)?;
                    *addr = tcp.local_addr().map_err(&failed)?;
                    streams.push((tcp, transport.clone()));
                }
            }
            for addr in &mut encrypted.quic {
                let failed = bind::failed(*addr, "UDP", "ports.dns_quic");
                let socket = bind::udp(*addr, false).map_err(&failed)?;
                *addr = socket.local_addr().map_err(&failed)?;
                endpoints.push(listen_quic(socket, &material).map_err(&failed)?);
            }
        }

        for (tcp, transport) in streams {
            tasks.spawn(accept(
                tcp,
                transport,
                shared.clone(),
                limit.clone(),
                tasks.clone(),
                stop.clone(),
            ));
        }
        for endpoint in endpoints {
            tasks.spawn(accept_quic(
                endpoint,
                shared.clone(),
                limit.clone(),
                tasks.clone(),
                stop.clone(),
            ));
        }
        for socket in sockets {
            tasks.spawn(work(
                Arc::new(socket),
                shared.clone(),
                tasks.clone(),
                stop.clone(),
            ));
        }
        tasks.close();
        Ok(Self {
            shared,
            addrs,
            encrypted,
            tasks,
            stop,
        })
    }

    /// Addresses of unencrypted DNS.
    pub fn local_addrs(&self) -> &[SocketAddr] {
        &self.addrs
    }

    /// Addresses of DNS over TLS, HTTPS and QUIC.
    pub fn encrypted(&self) -> &Encrypted {
        &self.encrypted
    }

    /// Limits the number of waiting queries.
    #[cfg(test)]
    pub(super) fn limit_waiting(&self, room: usize) {
        self.shared.waiting.forget_permits(MAX_WAITING - room);
    }

    /// Validates a configuration for [`Dns::reload`].
    pub fn check(&self, config: &Config) -> Result<(), ConfigError> {
        setup(config.clone(), None, None).map(drop)
    }

    /// Applies a new configuration, except for its listeners.
    pub fn reload(&self, config: Config) -> Result<(), ConfigError> {
        let tunnel = self.shared.setup.load().tunnel.clone();
        self.shared.setup.store(Arc::new(setup(
            config,
            tunnel,
            self.shared.resolver.as_ref(),
        )?));
        Ok(())
    }

    /// Resolves when every task has ended after the stop token.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
        self.tasks.wait().await;
    }
}

/// Validates a configuration and loads its files.
fn setup(
    config: Config,
    tunnel: Option<Tunnel>,
    resolver: Option<&Resolver>,
) -> Result<Setup, ConfigError> {
    let connections = Connections::new(&config.recursors, config.recursor_ca_file.as_ref())?;
    let mut setup = Setup::new(config)?;
    setup.connections = Arc::new(connections);
    setup.tunnel = tunnel;
    if let Some(resolver) = resolver {
        resolver.set_dns_only_passing(setup.config.only_passing);
    }
    Ok(setup)
}
