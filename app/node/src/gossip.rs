//! Configures and starts LAN gossip.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use causeway_config::version;
use causeway_gossip::{Event, Gossip, RetryJoin};
use causeway_proto::member::{Members, listeners_tag, tag};
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

use super::datadir::history;
use super::error::StartError;
use super::shared::Shared;

/// The longest time for which an empty server waits for its first attempts to join.
const FIRST_JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// What gossip tells the server of this process.
#[derive(Default)]
pub(super) struct ToServer {
    pub(super) members: watch::Sender<Members>,
    /// Is cancelled once `members` has the results of the first attempts to join.
    pub(super) tried_joining: CancellationToken,
}

/// Joins the datacenter. The returned receiver has all events since the start.
pub(super) async fn start(
    shared: &Shared,
    config: causeway_gossip::Config,
    server: Option<ToServer>,
) -> Result<(Gossip, broadcast::Receiver<Arc<Event>>), StartError> {
    let gossip = Gossip::start(config, shared.stop.clone()).await?;
    let events = gossip.events();
    if !gossip.is_encrypted() {
        tracing::warn!("gossip is not encrypted: set \"encrypt\" to a key from `causeway keygen`");
    }

    let tried = CancellationToken::new();
    if let Some(to) = server {
        shared.spawn(inform_server(gossip.clone(), tried.clone(), to));
    }

    let plan = &shared.plan;
    if let Some(directory) = plan.data_dir.clone() {
        shared.spawn(bind_identity(gossip.members(), directory));
    }
    if let Some(replacement) = plan.cloud_join_replacement() {
        let mut members = gossip.members();
        shared.spawn(async move {
            let mut delay = Duration::from_secs(5);
            while tokio::time::timeout(
                delay,
                members.wait_for(|all| all.iter().filter(|member| member.is_alive()).count() > 1),
            )
            .await
            .is_err()
            {
                tracing::error!(
                    replacement,
                    "this agent cannot join its datacenter, because Causeway has no cloud auto-join"
                );
                delay = causeway_gossip::retry_join::MAX_RETRY_DELAY;
            }
        });
    }
    if plan.join.is_empty() {
        tried.cancel();
    } else {
        let retry = RetryJoin {
            tried,
            addrs: plan.join.clone(),
            interval: plan.settings.duration(&t::RETRY_INTERVAL),
            max: u32::try_from(plan.settings.integer(&t::RETRY_MAX)).unwrap_or(0),
        };
        let gossip = gossip.clone();
        let stop = shared.stop.clone();
        shared.tasks.spawn(async move {
            if let Err(error) = retry.run(&gossip, &stop).await {
                tracing::error!(%error, "cannot join the datacenter");
            }
        });
    }
    Ok((gossip, events))
}

/// Binds the data directory to this node's name, once another member knows that name.
async fn bind_identity(mut members: watch::Receiver<Members>, directory: PathBuf) {
    if members.wait_for(|all| all.len() > 1).await.is_err() {
        return;
    }
    let unmark = move || history::unmark_alone(&directory);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(unmark).await {
        tracing::warn!(%error, "cannot delete the file \"alone\" of the data directory, so another name would not stop a start");
    }
}

async fn inform_server(gossip: Gossip, tried_retry_join: CancellationToken, to: ToServer) {
    let mut members = gossip.members();
    let both = futures::future::join(tried_retry_join.cancelled(), gossip.tried_rejoin());
    let mut attempts = std::pin::pin!(tokio::time::timeout(FIRST_JOIN_TIMEOUT, both));
    let mut has_tried = false;
    loop {
        let now = members.borrow_and_update().clone();
        to.members.send_replace(now);
        if has_tried {
            to.tried_joining.cancel();
        }
        tokio::select! {
            _ = &mut attempts, if !has_tried => has_tried = true,
            changed = members.changed() => if changed.is_err() { return },
        }
    }
}

/// Converts the plan to the configuration of gossip.
pub fn config(plan: &Plan, node_id: &str) -> Result<causeway_gossip::Config, ConfigError> {
    let s = &plan.settings;
    let mut config = causeway_gossip::Config::new(
        plan.node_name.clone(),
        plan.gossip_bind,
        SocketAddr::new(plan.advertise, plan.gossip_bind.port()),
    );

    for key in &plan.gossip_keys {
        config
            .keys
            .push(causeway_gossip::Key::new(key).map_err(|e| s.error(&t::ENCRYPT, e))?);
    }
    if !s.bool(&t::DISABLE_KEYRING_FILE) {
        config.keyring = plan
            .data_dir
            .as_ref()
            .map(|dir| dir.join("serf/local.keyring"));
    }

    config.allowed = s.networks(&t::SERF_LAN_ALLOWED_CIDRS)?;
    config.tags = tags(plan, node_id);
    config.timing = plan.gossip.clone();
    config.snapshot = plan
        .data_dir
        .as_ref()
        .map(|dir| dir.join(history::MEMBERS_FILE));
    config.rejoin_after_leave = s.bool(&t::REJOIN_AFTER_LEAVE);
    config.encrypt_verify_incoming = s.bool(&t::ENCRYPT_VERIFY_INCOMING);
    config.encrypt_verify_outgoing = s.bool(&t::ENCRYPT_VERIFY_OUTGOING);
    Ok(config)
}

/// Size of all names and values of tags up to which they have room for the addresses of listeners.
/// Gossip carries 512 bytes, and a server adds tags while it runs.
const MAX_TAG_BYTES: usize = 360;

fn tags(plan: &Plan, node_id: &str) -> BTreeMap<String, String> {
    let mut tags = BTreeMap::new();
    let mut put = |name: &str, value: String| tags.insert(name.to_owned(), value);

    put(
        tag::ROLE,
        if plan.server { "consul" } else { "node" }.to_owned(),
    );
    put(tag::DC, plan.datacenter.clone());
    put(tag::ID, node_id.to_owned());
    // Consul's tools compare versions, so the compatible Consul version comes first; Causeway's
    // replaces Consul's revision.
    if plan.settings.bool(&t::ACL_ENABLED) {
        put(tag::ACLS, "1".to_owned());
    }
    put(
        tag::BUILD,
        format!("{}:causeway-{}", version::CONSUL, version::CAUSEWAY),
    );
    put("vsn", "2".to_owned());

    if plan.server {
        put(tag::PORT, plan.rpc_port.to_string());
        if plan.bootstrap_expect > 0 {
            put(tag::EXPECT, plan.bootstrap_expect.to_string());
        }
        if plan.bootstrap {
            put(tag::BOOTSTRAP, "1".to_owned());
        }
    }

    if let Some(gateway) = &plan.gateway {
        put(tag::GATEWAY, gateway.lan_port.to_string());
        if let Some(listen) = gateway.listen.filter(|listen| listen.port() != 0) {
            let port = listen.port().to_string();
            put(
                tag::GATEWAY_LINKS,
                if listen.ip().is_unspecified() {
                    port
                } else {
                    listen.to_string()
                },
            );
        }
        let listen_address = gateway
            .listen
            .filter(|l| !l.ip().is_unspecified() && l.port() != 0)
            .map(|l| l.to_string());
        let advertised = gateway.advertised();
        if !advertised.is_empty() {
            put(tag::GATEWAY_WAN, advertised.join(","));
        } else if let Some(address) = listen_address {
            put(tag::GATEWAY_WAN, address);
        }
    }
    if plan.tls.is_some() {
        put(tag::TLS, "1".to_owned());
    }

    let used: usize = tags
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    let sockets: Vec<SocketAddr> = plan
        .sockets()
        .iter()
        .map(|listener| listener.addr)
        .collect();
    tags.insert(
        tag::LISTENERS.to_owned(),
        listeners_tag(&sockets, MAX_TAG_BYTES.saturating_sub(used)),
    );
    tags
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The effect of each key is tested in `common/gossip/src/simulation/keys.rs`.
    #[test]
    fn keys_of_gossip_lan_reach_gossip() {
        let text = r#"{"data_dir": "/d", "bind_addr": "127.0.0.1", "reconnect_timeout": "9h", "gossip_lan": {
            "probe_interval": "2s", "probe_timeout": "300ms", "gossip_interval": "70ms", "gossip_nodes": 5, "suspicion_mult": 6,
            "retransmit_mult": 7}}"#;
        let mut settings = causeway_config::options::Settings::default();
        settings.read_text("t", text, false).unwrap();
        let timing = config(&causeway_config::plan::plan(&settings).unwrap(), "id")
            .unwrap()
            .timing;
        let ms = Duration::from_millis;
        assert_eq!(
            (
                timing.probe_interval,
                timing.probe_timeout,
                timing.gossip_interval,
                timing.reconnect_timeout
            ),
            (ms(2000), ms(300), ms(70), ms(9 * 3_600_000))
        );
        assert_eq!(
            (
                timing.gossip_nodes,
                timing.suspicion_mult,
                timing.retransmit_mult
            ),
            (5, 6, 7)
        );
    }
}
