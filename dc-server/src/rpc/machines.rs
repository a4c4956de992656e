//! Service `Machines`, and the leader's upkeep of joined machines. [`crate::access::machines`] decides.
//!
//! A call may need several commands, so none is written with the call's idempotency key. A repeated
//! call does no harm: at worst it leaves a join token whose secret nobody has.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::agents;
use causeway_proto::access::DefaultPolicy;
use causeway_proto::acl::machines_server::Machines;
use causeway_proto::acl::{
    CreateTokenReply, CreateTokenRequest, GreetReply, GreetRequest, JoinReply, JoinRequest,
    ListTokensReply, ListTokensRequest, MachineToken, RevokeTokensReply, RevokeTokensRequest,
};
use causeway_proto::command::{self, command::Command};
use causeway_proto::join_token::{MAX_ADDRESSES, Purpose, Token};
use causeway_proto::machines as proofs;
use causeway_proto::member::{Member, MemberStatus, Members};
use causeway_proto::name::is_dns;
use causeway_proto::rejection::{Reason, acl_disabled};
use causeway_proto::signing::{Authority, SetAuthority};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::{Handlers, Log, Service};
use crate::access::acl::resolver::now_ms;
use crate::access::machines::{self, AgentSecrets, revocation};
use crate::access::signing::signer;
use crate::store::State;

const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The address of a server with its port, which may have been left out.
fn with_port(address: &str, port: u16) -> Result<String, Status> {
    if let Ok(ip) = address.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, port).to_string());
    }
    match address.rsplit_once(':') {
        None if is_dns(address) => Ok(format!("{address}:{port}")),
        Some((host, port))
            if is_dns(host) && port.parse::<u16>().is_ok()
                || address.parse::<SocketAddr>().is_ok() =>
        {
            Ok(address.to_owned())
        }
        _ => Err(Reason::Invalid.status(format!(
            "{address:?} is no address of a server: write it as host or host:port"
        ))),
    }
}

fn still_starting() -> Status {
    Reason::NoLeader.status("this server is still starting")
}

fn servers(members: &[Member]) -> impl Iterator<Item = &Member> {
    members
        .iter()
        .filter(|member| member.is_server() && member.status != MemberStatus::Left)
}

impl<L: Log> Handlers<L> {
    fn members(&self) -> Members {
        let members = self
            .primary
            .as_ref()
            .map(|primary| &primary.parts.gateways.members);
        members
            .map(|members| members.borrow().clone())
            .unwrap_or_default()
    }

    /// Fails unless machines can join this datacenter.
    fn agent_secrets(&self) -> Result<AgentSecrets, Status> {
        match self.agent_secrets.get() {
            Some(read) if self.acls.is_some() => read().ok_or_else(still_starting),
            _ => Err(Reason::Refused.status(
                "a join token for machines needs acl.enabled and auto_encrypt.allow_tls on all \
                 servers",
            )),
        }
    }

    fn random_secret(&self) -> Vec<u8> {
        [(self.random)(), (self.random)()]
            .map(u128::to_be_bytes)
            .concat()
    }

    /// Writes the commands that follow from the current state. No other write of ACLs or join tokens
    /// comes between, so none of them can bring a deleted token back or outlive a revocation.
    async fn write_alone<T>(
        &self,
        decide: impl Fn(&State) -> Result<(Vec<Command>, T), Status>,
    ) -> Result<T, Status> {
        // A deposed leader must not accept a token that its successor has revoked.
        self.log.current().await?;
        let (commands, result) = decide(&self.store.state())?;
        if commands.is_empty() {
            return Ok(result);
        }
        let _turn = self.store.restore_turn.write().await;
        self.log.current().await?;
        let (commands, result) = decide(&self.store.state())?;
        for command in commands {
            let command = command::Command {
                call: None,
                command: Some(command),
            };
            let outcome = self.log.propose(command).await?;
            if !outcome.error.is_empty() {
                return Err(Reason::Refused.status(outcome.error));
            }
        }
        Ok(result)
    }

    /// Replaces the CA of agents, whose key is in the servers' data and in snapshots. The old one stays
    /// trusted for the lifetime of a certificate, in which every agent renews its own.
    fn retire_agents_ca(
        &self,
        state: &State,
        reply: &mut RevokeTokensReply,
    ) -> Result<Option<Command>, Status> {
        let (Some(old), Some(read)) = (state.authority(), self.agent_secrets.get()) else {
            return Ok(None);
        };
        let now = now_ms().div_ceil(1000);
        reply.agents_ca_expires =
            now + read().ok_or_else(still_starting)?.certificate_ttl.as_secs();
        let retired = agents::retire(&old.certificate, now, reply.agents_ca_expires);
        let set = signer::successor(Some(old), &retired)
            .map_err(|error| Reason::Internal.status(error.to_string()))?;
        Ok(Some(Command::Authority(set)))
    }

    /// Ends the certificates that the servers have issued to a node so far.
    fn end_certificates(
        &self,
        state: &State,
        node: &str,
        reply: &mut RevokeTokensReply,
    ) -> Result<Option<Command>, Status> {
        let (Some(old), Some(read)) = (state.authority(), self.agent_secrets.get()) else {
            return Ok(None);
        };
        let now = now_ms() / 1000;
        let end = now + read().ok_or_else(still_starting)?.certificate_ttl.as_secs();
        let certificate = agents::lock_out(&old.certificate, node, now, end);
        reply.last_lock_out = agents::last_lock_out(&certificate);
        Ok(Some(Command::Authority(SetAuthority {
            authority: Some(Authority {
                certificate,
                key: old.key.clone(),
                index: 0,
            }),
            replaces: old.index,
        })))
    }

    /// Runs [`machines::upkeep`] while this server leads.
    pub(crate) async fn keep_machines(self: Arc<Self>) {
        let upkeep = async {
            while self.acls.is_some() {
                sleep(UPKEEP_INTERVAL).await;
                let write = self.write_alone(|state| Ok((machines::upkeep(state, now_ms()), ())));
                if self.log.contact().is_leader
                    && !machines::upkeep(&self.store.state(), now_ms()).is_empty()
                    && let Ok(Err(status)) = timeout(WRITE_TIMEOUT, write).await
                {
                    tracing::warn!(
                        error = status.message(),
                        "cannot update the tokens of joined machines; retrying"
                    );
                }
            }
        };
        self.stop.run_until_cancelled(upkeep).await;
    }
}

#[tonic::async_trait]
impl<L: Log> Machines for Service<L> {
    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenReply>, Status> {
        let CreateTokenRequest {
            node,
            services,
            lifetime_ms,
            addresses,
            readmit,
        } = request.into_inner();
        let domain = self.agent_secrets()?.domain;
        let known = Vec::from_iter(servers(&self.members()).filter_map(Member::rpc_addr));
        let port = known
            .first()
            .map(SocketAddr::port)
            .ok_or_else(still_starting)?;
        let addresses = match addresses.len() {
            0 => known
                .iter()
                .take(MAX_ADDRESSES)
                .map(SocketAddr::to_string)
                .collect(),
            1..=MAX_ADDRESSES => addresses
                .iter()
                .map(|address| with_port(address, port))
                .collect::<Result<_, _>>()?,
            _ => {
                return Err(Reason::Invalid.status(format!(
                    "a join token has at most {MAX_ADDRESSES} addresses"
                )));
            }
        };

        let secret = self.random_secret();
        let created_ms = now_ms();
        let mut record = MachineToken {
            id: proofs::token_id(&secret),
            hash: proofs::token_hash(&secret).into(),
            node: node.clone(),
            services,
            created_ms,
            expires_ms: created_ms.saturating_add(lifetime_ms),
            readmitted: false,
        };
        let decide = |state: &State| {
            let creation = machines::create(state, &record)?;
            let mut commands = revocation::admit(state, &node, readmit)?;
            commands.push(creation);
            Ok((commands, ()))
        };
        self.write_alone(decide).await?;
        record.hash.clear();
        let token = Token {
            addresses,
            pin: Vec::new(),
            secret,
            datacenter: self.datacenter.clone(),
            issuer: self.datacenter.clone(),
            domain,
            expires: record.expires_ms / 1000,
            purpose: Purpose::Machine.into(),
            node,
        };
        Ok(Response::new(CreateTokenReply {
            record: Some(record),
            token: token.render(),
        }))
    }

    async fn list_tokens(
        &self,
        _: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensReply>, Status> {
        let state = self.store.state();
        let now_ms = now_ms();
        let valid = machines::records(&state).filter(|record| now_ms < record.expires_ms);
        let mut records = Vec::from_iter(valid.map(|record| MachineToken {
            hash: Vec::new(),
            ..record
        }));
        records.sort_by_key(|record| record.created_ms);
        Ok(self
            .answer(state.index())
            .response(ListTokensReply { records }))
    }

    async fn revoke_tokens(
        &self,
        request: Request<RevokeTokensRequest>,
    ) -> Result<Response<RevokeTokensReply>, Status> {
        let request = request.into_inner();
        let decide = |state: &State| {
            let (mut commands, mut reply) =
                revocation::decide(state, &self.members(), &request, now_ms())?;
            if request.all {
                commands.extend(self.retire_agents_ca(state, &mut reply)?);
            } else if !request.lock_out.is_empty() {
                commands.extend(self.end_certificates(state, &request.lock_out, &mut reply)?);
            }
            Ok((commands, reply))
        };
        self.write_alone(decide).await.map(Response::new)
    }

    async fn greet(&self, request: Request<GreetRequest>) -> Result<Response<GreetReply>, Status> {
        let GreetRequest {
            token_id,
            node,
            nonce,
        } = request.into_inner();
        let authorities = self.agent_secrets()?.authorities;
        let state = self.store.state();
        let proof = |stored: Option<Vec<u8>>| {
            proofs::proof(
                &stored.unwrap_or_else(|| self.random_secret()),
                &nonce,
                &authorities,
            )
        };
        let token_proof =
            proof(machines::record(&state, &token_id, now_ms()).map(|record| record.hash));
        let machine_proof =
            proof(machines::token_of(&state, &node).map(|token| token.secret_id.clone().into()));
        Ok(self.answer(1).response(GreetReply {
            authorities,
            token_proof,
            machine_proof,
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let request = request.into_inner();
        let gossip_key = self.agent_secrets()?.gossip_key;
        let default_allow = self
            .acls
            .as_ref()
            .ok_or_else(acl_disabled)?
            .settings()
            .default
            == DefaultPolicy::Allow;
        let members = self.members();
        let decide = |state: &State| {
            let mut admission = machines::join(state, &members, &request, now_ms())?;
            Ok((std::mem::take(&mut admission.commands), admission))
        };
        let admission = self.write_alone(decide).await?;
        tracing::info!(
            node = request.node,
            "gave a joining machine its configuration"
        );

        let mut servers = Vec::from_iter(servers(&members).map(|member| member.addr.to_string()));
        servers.sort();
        let services = admission
            .token
            .service_identities
            .into_iter()
            .map(|identity| identity.service_name)
            .collect();
        Ok(Response::new(JoinReply {
            gossip_key,
            servers,
            default_allow,
            services,
            added_services: admission.added_services,
        }))
    }
}
