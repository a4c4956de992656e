//! Connects sockets to instances, so that a service on this machine does not mistake a caller of
//! another datacenter for a local one.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use causeway_rpc::dial::{connect_from, socket_from};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::carrier::datagrams::ServiceSocket;

/// Addresses for documentation, which no machine has.
const UNASSIGNED_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 253);
const UNASSIGNED_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 0xfffd);
/// Timeout of a connection within this machine, which usually takes microseconds.
const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval of attempts from the caller's address. TCP would repeat its SYN only after a second.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(30);
/// Time for which an address is taken to be forwarded, without another attempt.
const FORWARDED_TTL: Duration = Duration::from_secs(60);

/// The unspecified address of the same family, with any port.
fn any_address(to: SocketAddr) -> SocketAddr {
    match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Whether an address belongs to this machine. Nothing is sent to it.
pub(super) fn is_local(to: SocketAddr) -> bool {
    let can_bind = |ip: IpAddr| std::net::UdpSocket::bind((ip, 0)).is_ok();
    let is_of_interface = || {
        let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
        interfaces
            .filter_map(|interface| interface.address)
            .any(|address| match to.ip() {
                IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|own| own.ip() == ip),
                IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|own| own.ip() == ip),
            })
    };
    // Only local addresses can be bound, unless the machine allows it for all (`ip_nonlocal_bind`).
    // Then the list of interfaces tells, which is slower.
    let unassigned = if to.is_ipv4() {
        IpAddr::from(UNASSIGNED_V4)
    } else {
        IpAddr::from(UNASSIGNED_V6)
    };
    to.ip().is_loopback() || (can_bind(to.ip()) && (!can_bind(unassigned) || is_of_interface()))
}

/// Whether the service can see the virtual address of the caller's node, where it can connect back.
fn can_show_caller(to: SocketAddr) -> bool {
    cfg!(target_os = "linux") && to.is_ipv4() && is_local(to)
}

/// Makes one attempt to connect. `None`: the port has neither accepted nor refused by the deadline.
async fn connect_by(
    deadline: Instant,
    source: Option<IpAddr>,
    to: SocketAddr,
) -> io::Result<Option<TcpStream>> {
    let socket = socket_from(source, to)?;
    let duplicate = SockRef::from(&socket).try_clone()?;
    if let Ok(connected) = timeout_at(deadline, socket.connect(to)).await {
        return connected.map(Some);
    }
    // On a busy machine, the deadline can pass before this process learns of the handshake. The
    // service has that connection already, and must not get a second one for the same caller.
    if duplicate.peer_addr().is_err() {
        return Ok(None);
    }
    TcpStream::from_std(duplicate.into()).map(Some)
}

/// Repeats an attempt to connect until the port accepts or refuses. `None`: it did neither in time.
async fn keep_trying<S, F>(time: Duration, connect: impl Fn(Instant) -> F) -> io::Result<Option<S>>
where
    F: Future<Output = io::Result<Option<S>>>,
{
    let end = Instant::now() + time;
    while Instant::now() < end {
        let next = Instant::now() + ATTEMPT_INTERVAL;
        match connect(next).await {
            Ok(Some(socket)) => return Ok(Some(socket)),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Err(error),
            Ok(None) | Err(_) => sleep_until(next).await,
        }
    }
    Ok(None)
}

/// Opens connections to instances.
#[derive(Default)]
pub(super) struct Sockets {
    /// Ports of this machine that a firewall rule forwards, as Docker's do, with the time until
    /// which that is assumed. Linux sends nothing with a loopback source to another interface.
    forwarded: Mutex<HashMap<SocketAddr, Instant>>,
}

impl Sockets {
    fn is_forwarded(&self, to: SocketAddr) -> bool {
        self.forwarded
            .lock()
            .get(&to)
            .is_some_and(|until| Instant::now() < *until)
    }

    /// `caller`: the virtual address of the caller's node. A silent port is tried until the
    /// connector's timeout drops the future.
    pub(super) async fn connect_tcp(
        &self,
        to: SocketAddr,
        caller: Ipv4Addr,
    ) -> io::Result<TcpStream> {
        if !can_show_caller(to) || self.is_forwarded(to) {
            return TcpStream::connect(to).await;
        }
        // Without the caller's address, a service on loopback would see a local client.
        if to.ip().is_loopback() {
            return connect_from(Some(caller.into()), to).await;
        }

        let as_caller = |deadline| connect_by(deadline, Some(caller.into()), to);
        let as_machine = |deadline| connect_by(deadline, None, to);
        self.connect_or_detect(to, as_caller, as_machine).await
    }

    /// Connects from the caller's address, unless the port turns out to be forwarded.
    ///
    /// A service whose backlog is full does not answer either. So a port counts as forwarded only
    /// if it ignores the caller's address both before and after it has accepted the machine's.
    async fn connect_or_detect<S, F, G>(
        &self,
        to: SocketAddr,
        as_caller: impl Fn(Instant) -> F,
        as_machine: impl Fn(Instant) -> G,
    ) -> io::Result<S>
    where
        F: Future<Output = io::Result<Option<S>>>,
        G: Future<Output = io::Result<Option<S>>>,
    {
        let socket = loop {
            if let Some(socket) = keep_trying(LOCAL_CONNECT_TIMEOUT, &as_caller).await? {
                return Ok(socket);
            }
            if let Some(socket) = as_machine(Instant::now() + LOCAL_CONNECT_TIMEOUT).await? {
                break socket;
            }
        };
        if let Some(socket) = keep_trying(LOCAL_CONNECT_TIMEOUT, &as_caller).await? {
            return Ok(socket);
        }

        let now = Instant::now();
        let mut forwarded = self.forwarded.lock();
        forwarded.retain(|_, until| now < *until);
        forwarded.insert(to, now + FORWARDED_TTL);
        Ok(socket)
    }

    /// As [`Sockets::connect_tcp`]. Nothing shows whether a UDP port is forwarded.
    pub(super) async fn connect_udp(
        &self,
        to: SocketAddr,
        caller: Ipv4Addr,
    ) -> io::Result<ServiceSocket> {
        let shows_caller = can_show_caller(to);
        let source = if shows_caller {
            (caller, 0).into()
        } else {
            any_address(to)
        };
        let socket = UdpSocket::bind(source).await?;
        if !shows_caller {
            socket.connect(to).await?;
        }
        Ok(ServiceSocket {
            socket,
            instance: to,
            is_connected: !shows_caller,
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    const PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5432);

    /// Connects to a simulated port that drops SYNs from the caller's address and from the
    /// machine's for these times. Returns the source that it sees, and whether it was marked.
    async fn connect(caller_ms: u64, machine_ms: u64) -> (&'static str, bool) {
        let start = Instant::now();
        let attempt = |source, silent_ms, deadline| async move {
            if start.elapsed() < Duration::from_millis(silent_ms) {
                sleep_until(deadline).await;
                return Ok(None);
            }
            Ok(Some(source))
        };
        let sockets = Sockets::default();
        let connected = sockets.connect_or_detect(
            PORT,
            |deadline| attempt("caller", caller_ms, deadline),
            |deadline| attempt("machine", machine_ms, deadline),
        );
        let source = timeout(Duration::from_secs(2), connected).await.unwrap();
        (source.unwrap(), sockets.is_forwarded(PORT))
    }

    #[tokio::test(start_paused = true)]
    async fn a_port_with_a_full_backlog_is_not_taken_for_a_forwarded_one() {
        for full_ms in (0..=1700).step_by(10) {
            assert_eq!(
                connect(full_ms, full_ms).await,
                ("caller", false),
                "full for {full_ms} ms"
            );
        }
    }

    #[tokio::test]
    async fn a_connection_that_the_service_has_is_kept_after_the_deadline() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let passed = Instant::now();
        sleep_until(passed).await;

        let attempt = connect_by(passed, None, to).await.unwrap();
        let mut socket = attempt.expect("the service has got an empty connection");
        socket.write_all(b"x").await.unwrap();
        let (mut service, _) = listener.accept().await.unwrap();
        assert_eq!(service.read_u8().await.unwrap(), b'x');
    }

    #[tokio::test(start_paused = true)]
    async fn a_port_that_answers_only_the_machine_is_forwarded() {
        assert_eq!(connect(u64::MAX, 0).await, ("machine", true));
        assert_eq!(connect(u64::MAX, 700).await, ("machine", true));
    }
}
