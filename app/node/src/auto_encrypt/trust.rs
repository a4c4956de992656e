//! Keeps servers and gateways current on the authority of agents' certificates, and on its lock-outs.
//!
//! Each of them announces the last lock-out that it enforces in a gossip tag. That tells a gateway without
//! a server that it is behind, and tells `federation lock-out` when all of them are done.
//!
//! Only servers have the authority, and send it with each certificate. So such a gateway requests one,
//! which it does not use:
//!
//! * when a server announces a lock-out that it lacks;
//! * when the first agent with such a certificate connects, and after it has rejected one;
//! * at half of a certificate's lifetime, to learn in time that an authority ends;
//! * with each new gossip key, which is the only sign of a lock-out by servers of release 0.7.0.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_agent::servers::Servers;
use causeway_certs::agents::AgentRoots;
use causeway_certs::material::Material;
use causeway_certs::requests::KeyRequest;
use causeway_certs::{succession, verify};
use causeway_gossip::Gossip;
use causeway_proto::member::{Member, tag};
use causeway_proto::signing::SignRequest;
use causeway_rpc::dial::Dialer;
use causeway_util::backoff;
use causeway_util::clock::sleep_by_wall;
use tokio::time::sleep;

use super::{INITIAL_RETRY_DELAY, MAX_RETRY_DELAY, RequestError, jittered, sign};
use crate::shared::Shared;

/// Interval at which a gateway looks for a new gossip key.
const KEY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Lets agents with certificates of the servers connect to this node, unless they are locked out.
pub(crate) fn accept_agents(shared: &Shared, servers: &Servers, gossip: &Gossip) {
    let is_server = shared.plan.server;
    let material = match (&shared.materials.gateway, &shared.materials.rpc) {
        (Some(gateway), _) => gateway,
        (None, Some(rpc)) if is_server => rpc,
        _ => return,
    };
    shared.spawn(announce(material.clone(), gossip.clone()));
    if !is_server {
        let follower = Follower {
            material: material.clone(),
            servers: servers.clone(),
            gossip: gossip.clone(),
            dialer: shared.dialer.clone(),
            node: shared.plan.node_name.clone(),
        };
        shared.spawn(follower.run());
    }
}

async fn announce(material: Arc<Material>, gossip: Gossip) {
    let mut roots = material.trusted_agents();
    loop {
        match enforced(&material) {
            0 => gossip.remove_tag(tag::LOCK_OUT),
            serial => gossip.set_tag(tag::LOCK_OUT, &serial.to_string()),
        }
        if roots.changed().await.is_err() {
            return;
        }
    }
}

/// The last lock-out that this node enforces.
fn enforced(material: &Material) -> u64 {
    let roots = material.trusted_agents().borrow().clone();
    roots.map_or(0, |roots| roots.last_lock_out())
}

/// The last lock-out that one of these members announces as a live server.
fn announced<'a>(members: impl IntoIterator<Item = &'a Member>) -> u64 {
    let members = members.into_iter();
    let servers = members.filter(|member| member.is_server() && member.is_alive());
    let serials = servers.filter_map(|member| member.tag(tag::LOCK_OUT).parse().ok());
    serials.max().unwrap_or(0)
}

/// Gets the authority for a gateway that runs no server.
struct Follower {
    material: Arc<Material>,
    servers: Servers,
    gossip: Gossip,
    dialer: Dialer,
    node: String,
}

impl Follower {
    async fn run(self) {
        let mut key = self.gossip.primary_key();
        tokio::select! {
            () = self.lock_out() => {}
            () = self.material.unknown_client() => {}
        }
        loop {
            let lifetime = self.fetch_until_current().await;
            let rotation = async {
                while self.gossip.primary_key() == key {
                    sleep(KEY_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = self.lock_out() => {}
                () = self.refusal() => {}
                () = rotation => {}
                () = sleep_by_wall((lifetime / 2).max(MAX_RETRY_DELAY)) => {}
            }
            key = self.gossip.primary_key();
        }
    }

    /// Completes when a server announces a lock-out that this gateway lacks.
    async fn lock_out(&self) {
        let own = enforced(&self.material);
        let mut members = self.gossip.members();
        let is_over = members
            .wait_for(|all| announced(all.iter()) > own)
            .await
            .is_err();
        if is_over {
            std::future::pending().await
        }
    }

    /// Completes when this gateway has rejected a certificate.
    async fn refusal(&self) {
        // Any caller with an unknown certificate causes a request.
        sleep(jittered(MAX_RETRY_DELAY)).await;
        let roots = self.material.trusted_agents().borrow().clone();
        while roots.as_ref().is_some_and(|roots| !roots.has_refused()) {
            self.material.unknown_client().await;
        }
    }

    async fn fetch_until_current(&self) -> Duration {
        let mut failures = 0_u32;
        let mut last_error = String::new();
        loop {
            let reason = match self.fetch().await {
                Ok(lifetime) => return lifetime,
                Err(error) => error.to_string(),
            };
            // Logged once for each reason.
            if reason != last_error && failures > 0 {
                tracing::warn!(error = %reason, "cannot verify certificates of agents (auto_encrypt.tls); retrying");
                last_error = reason;
            }
            failures = failures.saturating_add(1);
            let lot = rand::random();
            sleep(backoff::delay(
                INITIAL_RETRY_DELAY,
                MAX_RETRY_DELAY,
                failures,
                lot,
            ))
            .await;
        }
    }

    /// Gets the authority and puts it into use. Returns the lifetime of its certificates.
    async fn fetch(&self) -> Result<Duration, RequestError> {
        let members = self.gossip.members().borrow().clone();
        // A server that lags would take a lock-out back, so those that announce the last one come first.
        let mut servers = Vec::from_iter(self.servers.addresses());
        servers.sort_by_key(|address| {
            Reverse(announced(
                members
                    .iter()
                    .filter(|member| member.rpc_addr() == Some(*address)),
            ))
        });
        let csr = KeyRequest::new(None)?.csr;
        let request = SignRequest {
            node: self.node.clone(),
            proof: self.gossip.proof(&csr),
            csr,
            ..SignRequest::default()
        };
        let reply = sign(servers, &self.dialer, None, &request).await?;
        let roots = AgentRoots::from_pem(&reply.authority)?;
        let is_behind = roots.last_lock_out() < announced(members.iter());
        if !is_behind || roots.last_lock_out() >= enforced(&self.material) {
            self.material.trust_agents(Arc::new(roots));
        }
        if is_behind {
            return Err(RequestError::Behind);
        }
        let lifetime = succession::certificate(reply.certificate.as_bytes())
            .and_then(|certificate| verify::validity(&certificate))
            .and_then(|validity| validity.end.duration_since(SystemTime::now()).ok());
        Ok(lifetime.unwrap_or_default())
    }
}
