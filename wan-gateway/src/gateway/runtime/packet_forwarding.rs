//! Keeps a connection for forwarded packets to each gateway of our datacenter that shares an
//! address with this one.
#![allow(
    clippy::disallowed_methods,
    reason = "dials the other gateways, and waits between dials"
)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use causeway_proto::member::{Member, Members};
use causeway_util::backoff;
use quinn::Connection;
use quinn::crypto::rustls::QuicClientConfig;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use crate::transport::dialler::TcpContext;
use crate::transport::quic;
use crate::transport::quic::lan::forwarder::Lan;
use crate::transport::server_id::ServerId;
use crate::transport::tls::Tls;

/// Timeout for a dial, and for the name that the dialling gateway sends first.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Shortest and longest delay between failed dials.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Longest node name, in bytes.
const MAX_NAME_BYTES: usize = 256;

/// Why no connection to a sibling was made.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Tls(#[from] quinn::crypto::rustls::NoInitialCipherSuite),
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Write(#[from] quinn::WriteError),
    #[error(transparent)]
    Finish(#[from] quinn::ClosedStream),
}

/// The connections over which gateways that share an address forward packets to each other.
#[derive(Clone, Debug)]
pub(super) struct PacketForwarding {
    pub(super) own: Arc<str>,
    pub(super) datacenter: Arc<str>,
    /// Addresses for other datacenters to dial.
    pub(super) advertised: Arc<ArcSwap<Vec<String>>>,
    pub(super) endpoint: quinn::Endpoint,
    pub(super) tls: Tls,
    pub(super) context: TcpContext,
    pub(super) lan: Lan,
    pub(super) members: watch::Receiver<Members>,
}

impl PacketForwarding {
    /// LAN address for links of this gateway, if it is alive and shares an address with us.
    pub(super) fn address(&self, id: ServerId) -> Option<SocketAddr> {
        self.members.borrow().iter().find_map(|m| {
            self.lan_address_if_shared(m)
                .filter(|_| ServerId::of(&m.name) == id)
        })
    }

    /// Whether another gateway shares an address with us.
    pub(super) fn any(&self) -> bool {
        self.members
            .borrow()
            .iter()
            .any(|m| self.lan_address_if_shared(m).is_some())
    }

    fn lan_address_if_shared(&self, member: &Member) -> Option<SocketAddr> {
        let shares = member
            .gateway_wan()
            .any(|address| self.advertised.load().iter().any(|ours| ours == address));
        member
            .gateway_links()
            .filter(|_| shares && member.is_alive() && member.name != *self.own)
    }

    /// Dials the gateways with greater names until stopped; the others dial us.
    pub(super) async fn run(mut self) {
        let mut connections: BTreeMap<String, (SocketAddr, DropGuard)> = BTreeMap::new();
        loop {
            let members = Arc::clone(&self.members.borrow_and_update());
            let desired = members.iter().filter(|m| *m.name > *self.own);
            let desired: BTreeMap<&str, SocketAddr> = desired
                .filter_map(|m| Some((m.name.as_str(), self.lan_address_if_shared(m)?)))
                .collect();

            connections.retain(|name, (addr, _)| desired.get(name.as_str()) == Some(addr));
            for (name, addr) in desired {
                connections.entry(name.to_owned()).or_insert_with(|| {
                    let stop = self.context.stop.child_token();
                    let this = self.clone();
                    let name = name.to_owned();
                    let until = stop.clone();
                    self.context.tasks.spawn(async move {
                        until.run_until_cancelled(this.maintain(&name, addr)).await
                    });
                    (addr, stop.drop_guard())
                });
            }

            tokio::select! {
                () = self.context.stop.cancelled() => return,
                changed = self.members.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn maintain(&self, name: &str, addr: SocketAddr) {
        let mut failures = 0;
        loop {
            match tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.dial(addr))).await {
                Ok(Ok(conn)) => {
                    tracing::info!(gateway = name, %addr, "forwarding packets for a gateway behind the same address");
                    failures = 0;
                    self.lan.run(ServerId::of(name), &conn).await;
                }
                Ok(Err(error)) => {
                    tracing::debug!(gateway = name, %addr, error = error.to_string(), "cannot open a tunnel to a gateway behind the same address")
                }
                Err(_) => {
                    tracing::debug!(gateway = name, %addr, "opening a tunnel to a gateway behind the same address timed out")
                }
            }

            failures += 1;
            tokio::time::sleep(backoff::delay(
                MIN_RETRY_DELAY,
                MAX_RETRY_DELAY,
                failures,
                rand::random(),
            ))
            .await;
        }
    }

    async fn dial(&self, addr: SocketAddr) -> Result<Connection, ConnectError> {
        let crypto = QuicClientConfig::try_from(self.tls.lan_client(&self.datacenter))?;
        let mut client = quinn::ClientConfig::new(Arc::new(crypto));
        client.transport_config(quic::endpoint::connection(&self.context.settings, None));

        let name = format!(
            "gateway.{}.{}",
            self.datacenter, self.context.settings.domain
        );
        let connecting = self.endpoint.connect_with(client, addr, &name)?;
        let conn = connecting.await?;

        let mut stream = conn.open_uni().await?;
        stream.write_all(self.own.as_bytes()).await?;
        stream.finish()?;
        Ok(conn)
    }

    /// Accepts a connection for forwarded packets. The dialling gateway must be of our datacenter,
    /// and sends its name first.
    pub(super) async fn accepted(&self, conn: Connection) {
        let chain = crate::transport::connection::chain(&conn);
        if self
            .tls
            .datacenter_of(&self.tls.identities(&chain))
            .as_deref()
            != Some(&*self.datacenter)
        {
            metrics::counter!("causeway_gateway_handshakes_refused_total").increment(1);
            return;
        }

        let name = async {
            conn.accept_uni()
                .await
                .ok()?
                .read_to_end(MAX_NAME_BYTES)
                .await
                .ok()
        };
        let Ok(Some(name)) = tokio::time::timeout(CONNECT_TIMEOUT, name).await else {
            return;
        };
        let Ok(name) = String::from_utf8(name) else {
            return;
        };
        if causeway_proto::name::node(&name).is_ok() {
            self.lan.run(ServerId::of(&name), &conn).await;
        }
    }
}
