//! Network between test datacenters: the workspace's WAN emulator and an HTTP proxy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use causeway_testkit::wan::{Direction, Wan};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// HTTP CONNECT proxy with an optional password (`Basic` credentials in base64). It connects every
/// client to one target and counts the tunnels.
pub struct ConnectProxy {
    pub addr: SocketAddr,
    pub opened: Arc<AtomicU64>,
    /// Tunnels closed by the idle timeout.
    pub ended: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

/// Delay and idle timeout of a proxy.
#[derive(Clone, Copy, Default)]
pub struct ProxyBehaviour {
    /// Delay before it answers CONNECT.
    pub slow: Duration,
    /// Closes a tunnel after this time without traffic in either direction.
    pub idle: Option<Duration>,
}

/// Copies bytes both ways until one side closes or the tunnel is idle for too long. Returns whether
/// the idle timeout ended it.
async fn copy_both_ways(client: TcpStream, server: TcpStream, idle: Option<Duration>) -> bool {
    async fn one_way(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, passed: Arc<Notify>) {
        let mut bytes = vec![0; 16 << 10];
        while let Ok(n @ 1..) = from.read(&mut bytes).await {
            passed.notify_one();
            if to.write_all(&bytes[..n]).await.is_err() {
                return;
            }
        }
    }

    let passed = Arc::new(Notify::new());
    let ((client_in, client_out), (server_in, server_out)) =
        (client.into_split(), server.into_split());
    let still = async {
        let Some(idle) = idle else {
            return std::future::pending().await;
        };
        while tokio::time::timeout(idle, passed.notified()).await.is_ok() {}
    };

    tokio::select! {
        () = one_way(client_in, server_out, Arc::clone(&passed)) => false,
        () = one_way(server_in, client_out, Arc::clone(&passed)) => false,
        () = still => true,
    }
}

impl ConnectProxy {
    pub async fn start(password: Option<&'static str>, target: SocketAddr) -> Self {
        Self::with(password, target, ProxyBehaviour::default()).await
    }

    pub async fn with(
        password: Option<&'static str>,
        target: SocketAddr,
        behaviour: ProxyBehaviour,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let opened = Arc::new(AtomicU64::new(0));
        let ended = Arc::new(AtomicU64::new(0));
        let addr = listener.local_addr().unwrap();
        let count = Arc::clone(&opened);
        let over = Arc::clone(&ended);
        let task = tokio::spawn(async move {
            loop {
                let Ok((mut client, _)) = listener.accept().await else {
                    continue;
                };
                let count = Arc::clone(&count);
                let over = Arc::clone(&over);
                tokio::spawn(async move {
                    let mut head = Vec::new();
                    while !head.ends_with(b"\r\n\r\n") {
                        let Ok(byte) = client.read_u8().await else {
                            return;
                        };
                        head.push(byte);
                    }
                    let head = String::from_utf8(head).unwrap();
                    let allowed = password.is_none_or(|p| {
                        head.contains(&format!("Proxy-Authorization: Basic {p}\r\n"))
                    });
                    if !allowed {
                        let _ = client
                            .write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
                            .await;
                        return;
                    }
                    tokio::time::sleep(behaviour.slow).await;
                    let Ok(server) = TcpStream::connect(target).await else {
                        let _ = client.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n").await;
                        return;
                    };
                    count.fetch_add(1, Ordering::SeqCst);
                    let _ = client
                        .write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")
                        .await;
                    if copy_both_ways(client, server, behaviour.idle).await {
                        over.fetch_add(1, Ordering::SeqCst);
                    }
                });
            }
        });
        Self {
            addr,
            opened,
            ended,
            task,
        }
    }
}

impl Drop for ConnectProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}
