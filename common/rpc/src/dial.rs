//! Client connections to processes of the own datacenter.

pub mod http1;
mod one_task;
mod pool;
pub mod target;

use std::collections::HashMap;
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::material::{LoadError, Material};
use causeway_certs::tls_config;
use causeway_proto::channel::Channel;
use causeway_proto::peer::{Identity, Role};
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;

/// Timeout for a connect attempt, TLS included.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// An idle connection is pinged after this time.
pub const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A connection that receives no byte for this long after a ping is closed, and its calls fail.
pub const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeouts of connections and calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// For a connect attempt, TLS included.
    pub connect: Duration,
    /// For the response to a ping.
    pub ping: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: CONNECT_TIMEOUT,
            ping: PING_TIMEOUT,
        }
    }
}

/// Makes channels: gRPC channels over TCP, with TLS where there is material, each verified to be
/// `role.datacenter.domain`.
#[derive(Debug, Clone)]
pub struct Dialer(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    tls: Option<Arc<Material>>,
    datacenter: String,
    domain: String,
    timeouts: Timeouts,
    /// Runtime that runs the connections; `None`: the caller's, since the dialer was created
    /// outside of any.
    runtime: Option<Handle>,
    channels: Mutex<HashMap<(SocketAddr, Role), Channel>>,
}

impl Dialer {
    /// A dialer for one datacenter; `tls: None`: without encryption. Its connections run on the
    /// current runtime.
    pub fn new(tls: Option<Arc<Material>>, datacenter: &str, domain: &str) -> Self {
        Self::with_timeouts(tls, datacenter, domain, Timeouts::default())
    }

    /// As [`Dialer::new`], with other timeouts, such as for tests on busy machines.
    pub fn with_timeouts(
        tls: Option<Arc<Material>>,
        datacenter: &str,
        domain: &str,
        timeouts: Timeouts,
    ) -> Self {
        Self(Arc::new(Inner {
            tls,
            datacenter: datacenter.to_owned(),
            domain: domain.to_owned(),
            timeouts,
            runtime: Handle::try_current().ok(),
            channels: Mutex::default(),
        }))
    }

    /// Returns the channel to this address. It connects on the first call, reconnects after a
    /// failure, and shares a connection among all users of the address and role. Above a thousand
    /// calls in flight it opens more connections, at 32,000 it fails with
    /// [`causeway_proto::rejection::Reason::Overloaded`]. A connect attempt times out after 1 s,
    /// for all calls that wait for it; a connection that is silent for 3 s ([`PING_INTERVAL`] and
    /// [`PING_TIMEOUT`]) is closed.
    ///
    /// A call with `grpc-timeout` fails with [`causeway_proto::rejection::Reason::Deadline`] if no
    /// response starts within it. A connection lives until its last channel and last response are
    /// dropped.
    pub fn channel(&self, addr: SocketAddr, role: Role) -> Channel {
        let mut channels = self.0.channels.lock();
        channels
            .entry((addr, role))
            .or_insert_with(|| self.new_channel(addr, role))
            .clone()
    }

    /// As [`Dialer::channel`], on connections that are not shared: for calls that would delay
    /// others.
    pub fn dedicated_channel(&self, addr: SocketAddr, role: Role) -> Channel {
        self.new_channel(addr, role)
    }

    /// As [`Dialer::dedicated_channel`], from this address of the host instead of the route's source.
    pub fn dedicated_channel_from(
        &self,
        source: Option<IpAddr>,
        addr: SocketAddr,
        role: Role,
    ) -> Channel {
        self.new_channel_with(source, addr, role, true, tls_config::rpc_client)
    }

    /// Drops the channels to all other addresses.
    pub fn retain(&self, addrs: &[SocketAddr]) {
        self.0
            .channels
            .lock()
            .retain(|(addr, _), _| addrs.contains(addr));
    }

    /// A channel to a server's signing service for agents ([`causeway_certs::agents`]), on its own
    /// connection; `None` without TLS.
    pub fn signing_channel(&self, addr: SocketAddr) -> Option<Channel> {
        self.0.tls.is_some().then(|| {
            self.new_channel_with(None, addr, Role::Server, false, tls_config::signing_client)
        })
    }

    /// A channel to the same service that does not verify the server, so it must carry no secret.
    pub fn greeting_channel(&self, addr: SocketAddr) -> Result<Channel, LoadError> {
        let tls = Tls {
            connector: tls_config::greeting_client()?.into(),
            name: addr.ip().into(),
            material: None,
            presents_certificate: false,
        };
        Ok(pool::channel(Target {
            source: None,
            addr,
            name: format!("server.{}.{}", self.0.datacenter, self.0.domain),
            tls: Some(tls),
            timeouts: self.0.timeouts,
            runtime: self.0.runtime.clone(),
        }))
    }

    fn new_channel(&self, addr: SocketAddr, role: Role) -> Channel {
        self.new_channel_with(None, addr, role, true, tls_config::rpc_client)
    }

    fn new_channel_with(
        &self,
        source: Option<IpAddr>,
        addr: SocketAddr,
        role: Role,
        presents_certificate: bool,
        config: impl Fn(&Arc<Material>, &Identity) -> Arc<rustls::ClientConfig>,
    ) -> Channel {
        let expect = Identity {
            role,
            datacenter: self.0.datacenter.clone(),
            domain: self.0.domain.clone(),
        };
        let name = expect.dns_name();
        let tls = match &self.0.tls {
            None => None,
            Some(material) => match ServerName::try_from(name.clone()) {
                Ok(name) => {
                    let connector = config(material, &expect).into();
                    Some(Tls {
                        connector,
                        name,
                        material: Some(material.clone()),
                        presents_certificate,
                    })
                }
                Err(_) => {
                    let text = format!(
                        "{name:?} is not a DNS name, so no certificate can prove it: look at \
                         datacenter and domain"
                    );
                    return Channel::closed(
                        causeway_proto::rejection::Reason::Internal.status(text),
                    );
                }
            },
        };
        pool::channel(Target {
            source,
            addr,
            name,
            tls,
            timeouts: self.0.timeouts,
            runtime: self.0.runtime.clone(),
        })
    }
}

/// Address and identity of a server to dial.
struct Target {
    /// The address to dial from; `None`: the source of the route.
    source: Option<IpAddr>,
    addr: SocketAddr,
    /// `server.dc1.consul`, for error messages.
    name: String,
    tls: Option<Tls>,
    timeouts: Timeouts,
    runtime: Option<Handle>,
}

/// TLS of a dialled connection.
struct Tls {
    connector: TlsConnector,
    name: ServerName<'static>,
    /// Reports a later revocation of the peer's certificate; `None`: that is not verified.
    material: Option<Arc<Material>>,
    /// Whether to present our certificate; `false` for the signing service.
    presents_certificate: bool,
}

/// Start of the link to rustls' manual, which is cut off its errors: it does not help operators.
const RUSTLS_MANUAL_LINK: &str = ": https://docs.rs/rustls/";

/// Opens a connection from an address of this host. Without one of the right family, the route decides.
pub async fn connect_from(source: Option<IpAddr>, to: SocketAddr) -> std::io::Result<TcpStream> {
    socket_from(source, to)?.connect(to).await
}

/// The socket of [`connect_from`], before it connects.
pub fn socket_from(source: Option<IpAddr>, to: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = match to {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(source) = source.filter(|it| it.is_ipv4() == to.is_ipv4()) {
        // A port that `bind` chooses is lost to every program of the machine until its TIME_WAIT ends.
        // With this option `connect` chooses it, and shares it between different addresses. The
        // connection also works in a sandbox that lacks the option.
        #[cfg(target_os = "linux")]
        let _ = nix::sys::socket::setsockopt(
            &socket,
            nix::sys::socket::sockopt::IpBindAddressNoPort,
            &true,
        );
        socket.bind(SocketAddr::new(source, 0))?;
    }
    Ok(socket)
}

impl Target {
    /// Error message: the failed operation, the peer, the causes, and a hint.
    fn error_message(&self, operation: &str, error: &(dyn Error + 'static), hint: &str) -> String {
        let how = if self.tls.is_some() {
            "TLS"
        } else {
            "clear text"
        };
        let mut text = format!("{operation} {} ({}, {how}) failed", self.addr, self.name);

        let mut last = String::new();
        let mut next = Some(error);
        while let Some(e) = next {
            let mut part = e.to_string();
            if let Some(at) = part.find(RUSTLS_MANUAL_LINK) {
                part.truncate(at);
            }
            // Libraries often repeat the text of the cause.
            if !part.is_empty() && !last.contains(&part) {
                text.push_str(": ");
                text.push_str(&part);
                last = part;
            }
            next = e.source();
        }

        if !hint.is_empty() {
            text.push_str(": ");
            text.push_str(hint);
        }
        text
    }

    /// Hint for connections that failed before a response.
    fn no_response_hint(&self) -> &'static str {
        if self.tls.is_some() {
            "no response on this connection; the peer may reject our certificate"
        } else {
            "no response on this connection; the peer may require TLS (ca_file, cert_file, \
             key_file)"
        }
    }
}

/// Hint for a failed TLS handshake.
fn handshake_hint(e: &std::io::Error) -> &'static str {
    use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
    match e.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(_)) => {
            "the peer does not speak TLS; it runs without certificates"
        }
        // Every server of ours speaks RPC; signing is a protocol of its own.
        Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol)) => {
            "the server issues no certificates to agents; set auto_encrypt.allow_tls on the servers"
        }
        Some(_) => "",
        None if matches!(e.kind(), UnexpectedEof | ConnectionReset) => {
            "the peer may not speak TLS; it may run without certificates"
        }
        None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_connection_from_a_chosen_address_shares_its_port() {
        use nix::sys::socket::{getsockopt, sockopt::IpBindAddressNoPort};

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let source = IpAddr::from([127, 0, 0, 2]);
        let to = listener.local_addr().unwrap();
        let stream = connect_from(Some(source), to).await.unwrap();
        assert_eq!(stream.local_addr().unwrap().ip(), source);
        assert!(getsockopt(&stream, IpBindAddressNoPort).unwrap());
    }

    #[test]
    fn a_text_names_the_address_and_the_cause() {
        let target = Target {
            source: None,
            addr: "10.0.0.1:8300".parse().unwrap(),
            name: "server.dc1.consul".to_owned(),
            tls: None,
            timeouts: Timeouts::default(),
            runtime: None,
        };
        let text = target.error_message(
            "connecting to",
            &std::io::Error::other("refused"),
            "start it",
        );
        assert_eq!(
            text,
            "connecting to 10.0.0.1:8300 (server.dc1.consul, clear text) failed: refused: start it"
        );
        let broken = std::io::Error::other(format!(
            "closed without close_notify{RUSTLS_MANUAL_LINK}latest/rustls/manual/index.html"
        ));
        assert!(
            target
                .error_message("a call to", &broken, "")
                .ends_with("failed: closed without close_notify")
        );
    }
}
