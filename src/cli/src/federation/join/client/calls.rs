//! The calls of a machine to its servers. [`causeway_proto::machines`] explains the proofs.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use causeway_certs::in_force;
use causeway_certs::material::Material;
use causeway_proto::acl::machines_client::MachinesClient;
use causeway_proto::acl::{GreetReply, GreetRequest, JoinReply, JoinRequest};
use causeway_proto::join_token::Token;
use causeway_proto::machines::{self, SECRET_BYTES};
use causeway_proto::rejection::Reason;
use causeway_rpc::dial::{Dialer, Timeouts};
use causeway_util::clock::unix_ms;
use causeway_util::{backoff, time};
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::args::printable::printable;
use crate::federation::FederationError;

/// How long the servers may be unreachable or without a leader.
const PATIENCE: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(5),
    ping: Duration::from_secs(5),
};
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// What the servers have given a machine.
pub(super) struct Grant {
    pub(super) authorities: String,
    pub(super) machine_key: Vec<u8>,
    pub(super) reply: JoinReply,
}

enum Failure {
    /// A later attempt may succeed.
    Transient(String),
    /// This address will not help, but another one may.
    Unproven(String),
    /// A verified server has refused.
    Refused(String),
}

fn failure(status: &Status, otherwise: fn(String) -> Failure) -> Failure {
    let text = status.message().to_owned();
    match Reason::from_status(status) {
        _ if status.code() == Code::Unimplemented => Failure::Unproven(
            "the server or its leader runs a release before 0.6.0: upgrade all servers".to_owned(),
        ),
        Reason::Denied | Reason::Refused | Reason::Invalid | Reason::TooLarge => otherwise(text),
        _ => Failure::Transient(text),
    }
}

pub(super) struct Servers<'a> {
    token: &'a Token,
    node: &'a str,
    /// Each is `host:port`.
    pub(super) addresses: Vec<String>,
    runtime: Runtime,
}

impl<'a> Servers<'a> {
    /// `named`: the addresses to use instead of the token's, separated by commas.
    pub(super) fn new(
        token: &'a Token,
        named: Option<&str>,
        node: &'a str,
    ) -> Result<Self, FederationError> {
        let port = token
            .addresses
            .first()
            .and_then(|first| first.rsplit_once(':'))
            .map_or("8300", |(_, port)| port);
        let with_port = |address: &str| match address.parse() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
            _ if address.contains(':') => address.to_owned(),
            _ => format!("{address}:{port}"),
        };
        let addresses = named.map_or_else(
            || token.addresses.clone(),
            |named| named.split(',').map(str::trim).map(with_port).collect(),
        );
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| FederationError::Usage(format!("cannot start: {error}")))?;
        Ok(Self {
            token,
            node,
            addresses,
            runtime,
        })
    }

    /// Joins with the machine key that it holds if the servers know that, and otherwise with a new one.
    /// `trusted`: the content of its CA file.
    pub(super) fn join(&self, held: &[u8], trusted: &str) -> Result<Grant, FederationError> {
        // All attempts have the same key, so that a late one changes nothing.
        let new: [u8; SECRET_BYTES] = rand::random();
        self.retry(async |server| {
            let nonce: [u8; SECRET_BYTES] = rand::random();
            let greeting = self.greet(server, &nonce).await?;
            let authorities = greeting.authorities;
            let proves = |proof: &[u8], stored: &[u8]| {
                proof == machines::proof(stored, &nonce, &authorities)
            };
            let mut request = JoinRequest {
                node: self.node.to_owned(),
                ..JoinRequest::default()
            };
            if proves(
                &greeting.token_proof,
                &machines::token_hash(&self.token.secret),
            ) {
                request.token_secret.clone_from(&self.token.secret);
            }
            let machine_key = if held.len() == SECRET_BYTES
                && proves(
                    &greeting.machine_proof,
                    machines::acl_secret(held).as_bytes(),
                ) {
                request.machine_key = held.into();
                held
            } else if request.token_secret.is_empty() {
                return Err(Failure::Unproven(self.why_unknown()));
            } else {
                request.new_machine_key = new.into();
                &new
            };
            // Many machines have a token for a pattern, and could forge its proof even after a revocation. So
            // that proof alone does not move a machine that has joined to another CA.
            let is_pinned = !held.is_empty()
                && held != machine_key
                && !trusted.is_empty()
                && machines::is_pattern(&self.token.node);
            if is_pinned
                && !in_force::secrets(trusted).any(|block| in_force::contains(&authorities, block))
            {
                return Err(Failure::Unproven(
                    "the servers know neither this machine's key nor its CA. If it was away for \
                     long, delete the file machine-key, and repeat the command"
                        .to_owned(),
                ));
            }
            let reply = self
                .call(
                    server,
                    if is_pinned { trusted } else { &authorities },
                    request,
                )
                .await?;
            Ok(Grant {
                authorities,
                machine_key: machine_key.into(),
                reply,
            })
        })
    }

    /// Tells the servers that the files are written, which uses up a token for one name. Fails only if
    /// they refuse, because another machine has taken the name meanwhile.
    pub(super) fn confirm(&self, grant: &Grant) -> Result<(), FederationError> {
        let request = JoinRequest {
            node: self.node.to_owned(),
            token_secret: self.token.secret.clone(),
            machine_key: grant.machine_key.clone(),
            new_machine_key: Vec::new(),
        };
        let result = self.retry(async |server| {
            match self.call(server, &grant.authorities, request.clone()).await {
                Err(Failure::Refused(text)) => {
                    Ok(Err(FederationError::Usage(printable(&text).to_string())))
                }
                other => other.map(|_| Ok(())),
            }
        });
        result.unwrap_or_else(|error| {
            eprintln!(
                "Warning: the join token stays valid until this machine's agent has started: \
                 {error}"
            );
            Ok(())
        })
    }

    fn why_unknown(&self) -> String {
        let Token {
            expires,
            datacenter,
            ..
        } = self.token;
        let cause = match *expires <= unix_ms(SystemTime::now()) / 1000 {
            true => format!(
                "it expired at {}",
                time::format(expires.saturating_mul(1_000_000_000))
            ),
            false => format!("it was used or revoked, or this is no server of {datacenter}"),
        };
        format!(
            "the join token is unknown there: {cause}. Create another one with `causeway \
             federation token create -node {}`",
            self.node
        )
    }

    fn dialer(&self, material: Option<std::sync::Arc<Material>>) -> Dialer {
        Dialer::with_timeouts(
            material,
            &self.token.datacenter,
            &self.token.domain,
            TIMEOUTS,
        )
    }

    async fn greet(&self, server: SocketAddr, nonce: &[u8]) -> Result<GreetReply, Failure> {
        let channel = self
            .dialer(None)
            .greeting_channel(server)
            .map_err(|error| Failure::Refused(error.to_string()))?;
        let request = GreetRequest {
            token_id: machines::token_id(&self.token.secret),
            node: self.node.to_owned(),
            nonce: nonce.into(),
        };
        let reply = MachinesClient::new(channel)
            .max_decoding_message_size(MAX_RESPONSE_BYTES)
            .greet(request)
            .await;
        Ok(reply
            .map_err(|status| failure(&status, Failure::Unproven))?
            .into_inner())
    }

    async fn call(
        &self,
        server: SocketAddr,
        authorities: &str,
        request: JoinRequest,
    ) -> Result<JoinReply, Failure> {
        let material = Material::trusting(authorities, &self.token.domain)
            .map_err(|error| Failure::Refused(error.to_string()))?;
        let channel = self
            .dialer(Some(material))
            .signing_channel(server)
            .ok_or_else(|| Failure::Refused("TLS is not available".to_owned()))?;
        let reply = MachinesClient::new(channel).join(request).await;
        Ok(reply
            .map_err(|status| failure(&status, Failure::Refused))?
            .into_inner())
    }

    /// Tries one server after the other, in rounds, for as long as that may help.
    fn retry<T>(
        &self,
        attempt: impl AsyncFn(SocketAddr) -> Result<T, Failure>,
    ) -> Result<T, FederationError> {
        let silence = || {
            Failure::Transient(format!(
                "no response within {} s",
                ATTEMPT_TIMEOUT.as_secs()
            ))
        };
        let (end, mut round) = (Instant::now() + PATIENCE, 0);
        self.runtime.block_on(Box::pin(async {
            loop {
                let mut failures = BTreeMap::new();
                for address in &self.addresses {
                    let found = timeout(ATTEMPT_TIMEOUT, tokio::net::lookup_host(address))
                        .await
                        .unwrap_or_else(|elapsed| Err(elapsed.into()));
                    let found = found.map(Vec::from_iter).unwrap_or_else(|error| {
                        failures.insert(address.clone(), Failure::Transient(error.to_string()));
                        Vec::new()
                    });
                    for server in found {
                        match timeout(ATTEMPT_TIMEOUT, attempt(server))
                            .await
                            .unwrap_or_else(|_| Err(silence()))
                        {
                            Ok(done) => return Ok(done),
                            Err(Failure::Refused(text)) => {
                                return Err(FederationError::Usage(printable(&text).to_string()));
                            }
                            Err(other) => failures.insert(server.to_string(), other),
                        };
                    }
                }
                let line = |(
                    address,
                    Failure::Transient(text) | Failure::Unproven(text) | Failure::Refused(text),
                ): (&String, &Failure)| {
                    format!("\n  {address}: {}", printable(text))
                };
                let report = String::from_iter(failures.iter().map(line));
                // Every server asks the leader, so one that is down would not know more.
                if failures
                    .values()
                    .any(|failure| matches!(failure, Failure::Unproven(_)))
                {
                    return Err(FederationError::Usage(format!(
                        "no server has accepted this machine:{report}"
                    )));
                }
                if Instant::now() >= end {
                    return Err(FederationError::Usage(format!(
                        "no server has answered. Check that this machine reaches them, or name \
                         others with -servers:{report}"
                    )));
                }
                if round == 0 {
                    eprintln!(
                        "No server has answered yet; trying for up to {} s:{report}",
                        PATIENCE.as_secs()
                    );
                }
                round += 1;
                tokio::time::sleep(backoff::delay(
                    Duration::from_millis(250),
                    Duration::from_secs(5),
                    round,
                    rand::random(),
                ))
                .await;
            }
        }))
    }
}
