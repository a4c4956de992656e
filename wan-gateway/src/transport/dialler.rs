//! Dials links and connections for flows, with the certificate of this gateway.

use std::sync::Arc;

use causeway_util::tasks::Tasks;
use tokio_util::sync::CancellationToken;

use super::Settings;
use super::connection::{Tcp, TcpPeer, Transport};
use super::fault::DialError;
use super::happy_eyeballs::race::{ClientTls, Connection, Connector, DialTarget, Route};
use super::tls::Tls;

/// Dependencies of TCP transports.
#[derive(Clone, Debug)]
pub(crate) struct TcpContext {
    pub(crate) settings: Arc<Settings>,
    pub(crate) tasks: Tasks,
    pub(crate) stop: CancellationToken,
}

/// Dials gateways.
#[derive(Clone, Debug)]
pub(crate) struct Dialler {
    pub(crate) connector: Arc<Connector>,
    pub(crate) tls: Tls,
    pub(crate) context: TcpContext,
}

/// A dialled connection.
#[derive(Debug)]
pub(crate) struct DialledTransport {
    pub(crate) transport: Transport,
    /// The way that it took. A simulated connection has none.
    pub(crate) route: Option<Route>,
    /// How it won the race, for operators.
    pub(crate) reason: String,
}

impl Dialler {
    /// Dials a link.
    pub(crate) async fn dial(&self, target: &DialTarget) -> Result<DialledTransport, DialError> {
        let expect = target.expect.as_deref();
        let tls = ClientTls {
            quic: self.tls.client(expect),
            tcp: self.tls.tcp_client(expect, target.gateway.as_deref()),
        };
        self.dial_with(target, &tls).await
    }

    /// Dials a connection for flows.
    pub(crate) async fn dial_flows(&self, target: &DialTarget) -> Result<Transport, DialError> {
        let config = self
            .tls
            .flows_client(target.expect.as_deref(), target.gateway.as_deref());
        let tls = ClientTls {
            quic: Arc::clone(&config),
            tcp: config,
        };
        Ok(self.dial_with(target, &tls).await?.transport)
    }

    async fn dial_with(
        &self,
        target: &DialTarget,
        tls: &ClientTls,
    ) -> Result<DialledTransport, DialError> {
        let won = self.connector.connect(target, tls).await;
        let won = won.map_err(|failures| failures.summary())?;
        let transport = match won.connection {
            Connection::Quic(connection) => Transport::Quic(connection),
            Connection::Tls(stream) => {
                let peer = TcpPeer {
                    remote: won.route.via,
                    kind: won.route.transport(),
                    via: None,
                    dialler: true,
                    handshake_time: None,
                    chain: stream
                        .get_ref()
                        .1
                        .peer_certificates()
                        .unwrap_or_default()
                        .to_vec(),
                };
                let TcpContext {
                    settings,
                    tasks,
                    stop,
                } = &self.context;
                let tcp = Tcp::start(stream, peer, settings, tasks, stop).await;
                Transport::Tcp(Box::new(tcp.map_err(DialError::other)?))
            }
        };
        Ok(DialledTransport {
            transport,
            route: Some(won.route),
            reason: won.reason,
        })
    }
}
