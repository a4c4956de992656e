//! `auto_encrypt.tls`: obtains the agent's certificate from the servers, stores it in the data
//! directory and renews it.
//!
//! Gossip provides the servers' addresses, and `ca_file` the authorities to verify them. Requests
//! use separate connections, on which clients without a certificate can reach only the signing
//! service ([`causeway_certs::agents`]). All users of the certificate read it at each handshake, so
//! renewal interrupts nothing.

mod trust;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_agent::servers::Servers;
use causeway_agent::sync::AntiEntropy;
use causeway_certs::authority::IssueError;
use causeway_certs::material::{LoadError, Material, save_or_keep};
use causeway_certs::requests::KeyRequest;
use causeway_config::plan::CertificateRequest;
use causeway_gossip::Gossip;
use causeway_proto::meta::Meta;
use causeway_proto::peer::Role;
use causeway_proto::rejection::Reason;
use causeway_proto::signing::signing_client::SigningClient;
use causeway_proto::signing::{SignReply, SignRequest};
use causeway_proto::status::LeaderRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_rpc::dial::Dialer;
use causeway_util::backoff;
use causeway_util::clock::sleep_by_wall;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub(super) use self::trust::accept_agents;
use super::agent::Agent;
use super::certificates::issued;
use super::shared::Shared;

/// Timeout for a request to one server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the certificate is tested.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(20);
/// Delay after the first failed attempt; it doubles with each further one.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum delay between attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Reason why a request for a certificate failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("no server is known")]
    NoServer,
    /// The error of the last server that was tried.
    #[error("{0}")]
    Refused(String),
    #[error("{0}: no answer within {seconds} s", seconds = REQUEST_TIMEOUT.as_secs())]
    Timeout(SocketAddr),
    #[error("the servers that have answered do not know the last lock-out yet")]
    Behind,
    #[error(transparent)]
    Key(#[from] IssueError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Keeps this agent's certificate valid until the node stops, if the servers issue it.
pub(super) fn start(shared: &Shared, agent: &Agent, servers: &Servers, gossip: &Gossip) {
    let plan = &shared.plan;
    let materials = &shared.materials;
    let (Some(request), Some(rpc)) = (&plan.certificate_request, &materials.rpc) else {
        return;
    };

    // A listener without a certificate of its own uses the issued one.
    let https = match &plan.https_tls {
        Some(listener) if listener.files.cert.is_none() => materials.https.as_ref(),
        _ => None,
    };
    let dns = match &plan.encrypted_dns {
        Some(listener) if listener.files.cert.is_none() => materials.dns.as_ref(),
        _ => None,
    };
    let renewer = CertificateRenewer {
        request: request.clone(),
        node: plan.node_name.clone(),
        datacenter: plan.datacenter.clone(),
        token: agent.node.token.get().map(str::to_owned),
        materials: std::iter::once(rpc)
            .chain(https)
            .chain(dns)
            .cloned()
            .collect(),
        dialer: shared.dialer.clone(),
        servers: servers.clone(),
        gossip: gossip.clone(),
        sync: agent.sync.clone(),
    };
    shared.tasks.spawn(renewer.run(shared.stop.clone()));
}

/// Obtains and renews this agent's certificate.
struct CertificateRenewer {
    request: CertificateRequest,
    node: String,
    datacenter: String,
    token: Option<String>,
    /// Materials that use the certificate, RPC first.
    materials: Vec<Arc<Material>>,
    dialer: Dialer,
    servers: Servers,
    gossip: Gossip,
    sync: Arc<AntiEntropy>,
}

impl CertificateRenewer {
    /// Runs until `stop`.
    async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.renew_forever()).await;
    }

    async fn renew_forever(&self) {
        let mut members = self.gossip.members();
        let mut failures = 0_u32;
        let mut refused = false;
        let mut last_error = String::new();

        loop {
            // The next change of members may add the first server.
            members.mark_unchanged();
            if self.servers.addresses().is_empty() {
                let _ = timeout(CERTIFICATE_POLL_INTERVAL, members.changed()).await;
                tokio::time::sleep(jittered(INITIAL_RETRY_DELAY / 5)).await;
                continue;
            }

            let left = self.time_until_renewal();
            if !left.is_zero() && !refused {
                sleep_by_wall(left.min(jittered(CERTIFICATE_POLL_INTERVAL))).await;
                refused = self.is_refused().await;
                continue;
            }

            match self.request_certificate().await {
                Ok(()) => {
                    failures = 0;
                    refused = false;
                    last_error.clear();
                }
                Err(error) => {
                    let reason = error.to_string();
                    // Logs each error once, and not the first failure.
                    if reason != last_error && failures > 0 {
                        tracing::warn!(error = %reason, "cannot get a certificate from the servers (auto_encrypt.tls); retrying");
                        last_error = reason;
                    }
                    failures = failures.saturating_add(1);
                    tokio::time::sleep(backoff::delay(
                        INITIAL_RETRY_DELAY,
                        MAX_RETRY_DELAY,
                        failures,
                        rand::random(),
                    ))
                    .await;
                }
            }
        }
    }

    /// Time until the certificate must be renewed; zero without one.
    fn time_until_renewal(&self) -> Duration {
        let Some(rpc) = self.materials.first().filter(|m| m.has_certificate()) else {
            return Duration::ZERO;
        };
        rpc.until_renewal(SystemTime::now())
    }

    /// Whether all servers refuse the certificate: their authority may have been replaced after a
    /// loss of all data.
    async fn is_refused(&self) -> bool {
        let mut status = StatusClient::new(self.servers.channel());
        let response = timeout(REQUEST_TIMEOUT, status.leader(LeaderRequest {})).await;
        matches!(response, Ok(Err(status)) if Reason::from_status(&status) == Reason::Unreachable)
    }

    /// Requests a certificate from the servers, and puts it into use.
    async fn request_certificate(&self) -> Result<(), RequestError> {
        let request = KeyRequest::new(None)?;
        let sign_request = SignRequest {
            node: self.node.clone(),
            proof: self.gossip.proof(&request.csr),
            csr: request.csr,
            dns_names: self.request.names.clone(),
            ips: self.request.ips.clone(),
        };
        let reply = sign(
            self.servers.addresses(),
            &self.dialer,
            self.token.as_deref(),
            &sign_request,
        )
        .await?;
        self.install(reply, &request.key_pem).await
    }

    /// Stores the certificate and puts it into use.
    async fn install(&self, reply: SignReply, key: &str) -> Result<(), RequestError> {
        let text = format!("{}{}{key}", reply.certificate, reply.authority);
        let file = self.request.file.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || save_or_keep(&file, text)).await? {
            tracing::warn!(
                file = %self.request.file.display(),
                %error,
                "cannot save the certificate; using it from memory, and asking for another after a restart"
            );
        }
        for material in &self.materials {
            let staged = material.stage(issued(material.files(), &self.request))?;
            staged.require(Role::Agent, &self.datacenter)?;
            material.commit(staged);
        }
        tracing::info!(file = %self.request.file.display(), "received a certificate from the servers");
        // Repeats registrations that were refused without the certificate.
        self.sync.compare_now();
        Ok(())
    }
}

/// Requests a certificate from these servers, one after the other.
async fn sign(
    servers: impl IntoIterator<Item = SocketAddr>,
    dialer: &Dialer,
    token: Option<&str>,
    sign_request: &SignRequest,
) -> Result<SignReply, RequestError> {
    let mut reason = RequestError::NoServer;
    for addr in servers {
        let Some(channel) = dialer.signing_channel(addr) else {
            continue;
        };
        let mut client = SigningClient::new(channel);
        let meta = Meta {
            token: token.map(str::to_owned),
            ..Meta::default()
        };
        match timeout(
            REQUEST_TIMEOUT,
            client.sign(meta.request(sign_request.clone())),
        )
        .await
        {
            Ok(Ok(reply)) => return Ok(reply.into_inner()),
            Ok(Err(status)) => reason = RequestError::Refused(status.message().to_owned()),
            Err(_) => reason = RequestError::Timeout(addr),
        }
    }
    Err(reason)
}

/// Jitter, so that agents that start together spread their requests.
fn jittered(time: Duration) -> Duration {
    time.mul_f64(rand::random_range(0.75..1.0))
}
