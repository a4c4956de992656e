//! The calls of a machine to its servers, by `federation join` and by its agent.
//! [`causeway_proto::machines`] explains the proofs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_certs::in_force;
use causeway_certs::material::Material;
use causeway_proto::acl::machines_client::MachinesClient;
use causeway_proto::acl::{GreetReply, GreetRequest, JoinReply, JoinRequest};
use causeway_proto::join_token::Token;
use causeway_proto::machines::{self, SECRET_BYTES};
use causeway_proto::rejection::Reason;
use causeway_rpc::dial::{Dialer, Timeouts};
use causeway_util::clock::unix_ms;
use causeway_util::time;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;
use tonic::{Code, Status};

/// The time for one call to one server.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(5),
    ping: Duration::from_secs(5),
};
const MAX_RESPONSE_BYTES: usize = 4 << 20;
const MAX_SERVERS: usize = 64;

/// What a server has given a machine.
pub struct Grant {
    pub server: SocketAddr,
    /// The CAs that it trusts, as PEM.
    pub authorities: String,
    /// The key by which it knows the machine.
    pub machine_key: Vec<u8>,
    /// The settings of the datacenter.
    pub reply: JoinReply,
}

/// The reason why a server has granted nothing, with the least conclusive first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// A later attempt may succeed.
    Transient,
    /// It knows none of the machine's secrets. Every server asks the leader, so one that is down would not
    /// know more.
    Unproven,
    /// A verified server has refused.
    Refused,
}

/// The failure of one server.
#[derive(Debug)]
pub struct Failure {
    pub server: String,
    /// What follows from it.
    pub cause: Cause,
    /// The text, which may come from that address.
    pub reason: String,
}

type Attempt<T> = Result<T, (Cause, String)>;

async fn call<T>(
    limit: Duration,
    refusal: Cause,
    request: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Attempt<T> {
    let status = match timeout(limit, request).await {
        Ok(Ok(reply)) => return Ok(reply.into_inner()),
        Ok(Err(status)) => status,
        Err(_) => Reason::Deadline.status("no response in time"),
    };
    let text = status.message().to_owned();
    Err(match Reason::from_status(&status) {
        _ if status.code() == Code::Unimplemented => (
            Cause::Unproven,
            causeway_proto::previous_release::too_old("the server or its leader"),
        ),
        Reason::Denied | Reason::Refused | Reason::Invalid | Reason::TooLarge => (refusal, text),
        _ => (Cause::Transient, text),
    })
}

fn unusable(error: impl ToString) -> (Cause, String) {
    (Cause::Refused, error.to_string())
}

/// A machine that asks for its settings.
pub struct Applicant<'a> {
    pub datacenter: &'a str,
    /// The domain of the federation.
    pub domain: &'a str,
    pub node: &'a str,
    /// The machine key that it has, if any.
    pub held: &'a [u8],
    /// The content of its CA file.
    pub trusted: &'a str,
    /// A join token, and the key to take if the servers do not know the held one. All attempts must have
    /// the same key, so that a late one changes nothing.
    pub token: Option<(&'a Token, [u8; SECRET_BYTES])>,
}

impl Applicant<'_> {
    /// Greets all servers at once, so that a dead one delays nothing, and joins at the first that proves
    /// to know a secret.
    pub async fn join(
        &self,
        servers: &[SocketAddr],
        greeting_timeout: Duration,
    ) -> Result<Grant, Vec<Failure>> {
        let nonce: [u8; SECRET_BYTES] = rand::random();
        let greet = |server: SocketAddr| async move {
            (server, self.greet(server, &nonce, greeting_timeout).await)
        };
        let servers = servers.iter().copied().take(MAX_SERVERS);
        let mut greetings = FuturesUnordered::from_iter(servers.map(greet));
        let mut failures = Vec::new();
        while let Some((server, greeting)) = greetings.next().await {
            let attempt = async { self.join_at(server, &nonce, greeting?).await };
            let (cause, reason) = match attempt.await {
                Ok(grant) => return Ok(grant),
                Err(failure) => failure,
            };
            failures.push(Failure {
                server: server.to_string(),
                cause,
                reason,
            });
            if cause == Cause::Refused {
                break;
            }
        }
        failures.sort_by(|a, b| a.server.cmp(&b.server));
        Err(failures)
    }

    async fn join_at(
        &self,
        server: SocketAddr,
        nonce: &[u8],
        greeting: GreetReply,
    ) -> Attempt<Grant> {
        let authorities = greeting.authorities;
        let proves =
            |proof: &[u8], stored: &[u8]| proof == machines::proof(stored, nonce, &authorities);
        let held = self.held;
        let proven = self.token.filter(|(token, _)| {
            proves(&greeting.token_proof, &machines::token_hash(&token.secret))
        });
        let mut request = JoinRequest {
            node: self.node.to_owned(),
            token_secret: proven
                .map(|(token, _)| token.secret.clone())
                .unwrap_or_default(),
            machine_key: held.into(),
            new_machine_key: Vec::new(),
        };
        let mut verifier = authorities.as_str();
        let is_known = held.len() == SECRET_BYTES
            && proves(
                &greeting.machine_proof,
                machines::acl_secret(held).as_bytes(),
            );
        let machine_key = match proven {
            _ if is_known => held.to_vec(),
            None => return Err((Cause::Unproven, self.why_unknown())),
            Some((token, new)) => {
                request.new_machine_key = new.into();
                // Many machines have a token for a pattern, and could forge its proof even after a
                // revocation. So that proof alone neither moves a machine that has joined to another CA,
                // nor gets its key.
                if machines::is_pattern(&token.node) && (held.is_empty() || self.trusted.is_empty())
                {
                    request.machine_key.clear();
                } else if machines::is_pattern(&token.node) {
                    verifier = self.trusted;
                }
                new.into()
            }
        };
        if !in_force::secrets(verifier).any(|block| in_force::contains(&authorities, block)) {
            let text = "the servers know neither this machine's key nor its CA. If it was away for \
                        long, delete the file machine-key, and repeat the command";
            return Err((Cause::Unproven, text.to_owned()));
        }
        let reply = self.request(server, verifier, request).await?;
        Ok(Grant {
            server,
            authorities,
            machine_key,
            reply,
        })
    }

    /// Tells a server that the files of a grant are written. It refuses if another machine has taken the
    /// name meanwhile.
    pub async fn confirm(&self, server: SocketAddr, grant: &Grant) -> Result<(), Failure> {
        let request = JoinRequest {
            node: self.node.to_owned(),
            token_secret: self
                .token
                .map(|(token, _)| token.secret.clone())
                .unwrap_or_default(),
            machine_key: grant.machine_key.clone(),
            new_machine_key: Vec::new(),
        };
        let result = self.request(server, &grant.authorities, request).await;
        result.map(drop).map_err(|(cause, reason)| Failure {
            server: server.to_string(),
            cause,
            reason,
        })
    }

    fn why_unknown(&self) -> String {
        let Some((Token { expires, .. }, _)) = self.token else {
            return "it does not know this machine's key".to_owned();
        };
        let cause = match *expires <= unix_ms(SystemTime::now()) / 1000 {
            true => format!(
                "it expired at {}",
                time::format(expires.saturating_mul(1_000_000_000))
            ),
            false => format!(
                "it was used or revoked, or this is no server of {}",
                self.datacenter
            ),
        };
        format!(
            "the join token is unknown there: {cause}. Create another one with `causeway \
             federation token create -node {}`",
            self.node
        )
    }

    fn dialer(&self, material: Option<Arc<Material>>) -> Dialer {
        Dialer::with_timeouts(material, self.datacenter, self.domain, TIMEOUTS)
    }

    async fn greet(
        &self,
        server: SocketAddr,
        nonce: &[u8],
        limit: Duration,
    ) -> Attempt<GreetReply> {
        let channel = self
            .dialer(None)
            .greeting_channel(server)
            .map_err(unusable)?;
        let request = GreetRequest {
            token_id: self
                .token
                .map(|(token, _)| machines::token_id(&token.secret))
                .unwrap_or_default(),
            node: self.node.to_owned(),
            nonce: nonce.into(),
        };
        let mut client = MachinesClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        call(limit, Cause::Unproven, client.greet(request)).await
    }

    async fn request(
        &self,
        server: SocketAddr,
        authorities: &str,
        request: JoinRequest,
    ) -> Attempt<JoinReply> {
        let material = Material::trusting(authorities, self.domain).map_err(unusable)?;
        let channel = self.dialer(Some(material)).signing_channel(server);
        let mut client =
            MachinesClient::new(channel.ok_or_else(|| unusable("TLS is not available"))?);
        call(CALL_TIMEOUT, Cause::Refused, client.join(request)).await
    }
}
