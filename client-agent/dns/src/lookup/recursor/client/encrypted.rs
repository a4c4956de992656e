//! Connections to upstream resolvers over TLS and HTTPS: one for each resolver, on which
//! hickory-net multiplexes queries.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::material::{Files, LoadError, Material};
use causeway_certs::tls_config::dns_client;
use futures::StreamExt;
use hickory_net::NetError;
use hickory_net::h2::HttpsClientStream;
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tls::tls_exchange;
use hickory_net::xfer::{DnsExchange, DnsHandle};
use hickory_proto::op::{DnsRequest, DnsRequestOptions, Message};
use tokio::sync::Mutex;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::config::{Recursor, Transport};

/// Maximum number of queries in flight to a recursor.
const MAX_IN_FLIGHT: usize = 1024;

type Exchange = DnsExchange<TokioRuntimeProvider>;

/// Connections to encrypted recursors.
#[derive(Default)]
pub struct Connections {
    all: HashMap<Recursor, Connection>,
    /// Owns the tasks of the connections, which end with it.
    provider: TokioRuntimeProvider,
}

struct Connection {
    tls: Arc<ClientConfig>,
    /// The current connection with its number; `None`: there is none.
    current: Mutex<(u64, Option<Exchange>)>,
}

impl std::fmt::Debug for Connections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.all.keys()).finish()
    }
}

impl Connections {
    /// Loads the certificate authorities for recursors (`None`: those of the operating system), if
    /// any recursor is encrypted.
    pub fn new(recursors: &[Recursor], ca_file: Option<&PathBuf>) -> Result<Self, LoadError> {
        if !recursors.iter().any(Recursor::is_encrypted) {
            return Ok(Self::default());
        }
        let material = match ca_file {
            Some(path) => Material::load(
                Files {
                    ca: vec![path.clone()],
                    cert: None,
                    key: None,
                },
                "",
            )?,
            None => Material::system()?,
        };
        let connection = |recursor: &Recursor| {
            let (name, protocol) = match &recursor.transport {
                Transport::Clear => return None,
                Transport::Tls { name } => (name, &b"dot"[..]),
                Transport::Https { name, .. } => (name, &b"h2"[..]),
            };
            let name = ServerName::try_from(name.clone()).ok()?;
            Some(Connection {
                tls: dns_client(&material, name, protocol),
                current: Mutex::default(),
            })
        };
        let all = recursors
            .iter()
            .filter_map(|recursor| Some((recursor.clone(), connection(recursor)?)))
            .collect();
        Ok(Self {
            all,
            provider: TokioRuntimeProvider::default(),
        })
    }

    /// Asks an encrypted recursor. If a connection broke while it was idle, a new one is opened.
    pub(super) async fn forward(
        &self,
        recursor: &Recursor,
        query: &Message,
        timeout: Duration,
    ) -> Result<Message, NetError> {
        let connection = self
            .all
            .get(recursor)
            .ok_or(NetError::Message("no certificates were read for it"))?;
        loop {
            let (number, exchange, new) = connection
                .exchange(recursor, timeout, self.provider.clone())
                .await?;
            let request = DnsRequest::new(query.clone(), DnsRequestOptions::default());
            let error = match exchange.send(request).next().await {
                Some(Ok(answer)) => return Ok(answer.into_message()),
                Some(Err(error)) => error,
                None => NetError::Message("the connection ended"),
            };
            connection.discard(number).await;
            if new {
                return Err(error);
            }
        }
    }
}

impl Connection {
    /// The connection, its number, and whether it was opened for this query.
    async fn exchange(
        &self,
        recursor: &Recursor,
        timeout: Duration,
        provider: TokioRuntimeProvider,
    ) -> Result<(u64, Exchange, bool), NetError> {
        let mut current = self.current.lock().await;
        if let (number, Some(exchange)) = &*current {
            return Ok((*number, exchange.clone(), false));
        }
        let exchange = match &recursor.transport {
            Transport::Https { name, path } => {
                let mut builder = HttpsClientStream::builder(self.tls.clone(), provider);
                builder.request_timeout(timeout);
                builder
                    .exchange(recursor.addr, name.as_str().into(), path.as_str().into())
                    .await?
            }
            Transport::Tls { name } => {
                let name = ServerName::try_from(name.clone())
                    .map_err(|_| NetError::Message("no name of a certificate"))?;
                tls_exchange(
                    recursor.addr,
                    name,
                    (*self.tls).clone(),
                    timeout,
                    Some(MAX_IN_FLIGHT),
                    provider,
                )
                .await?
            }
            Transport::Clear => return Err(NetError::Message("it is not encrypted")),
        };
        *current = (current.0 + 1, Some(exchange.clone()));
        Ok((current.0, exchange, true))
    }

    async fn discard(&self, number: u64) {
        let mut current = self.current.lock().await;
        if current.0 == number {
            current.1 = None;
        }
    }
}
