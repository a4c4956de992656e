//! Settles the address that this node advertises, and announces a new one to the datacenter.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

mod probe;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::registry::Registry;
use causeway_agent::sync::AntiEntropy;
use causeway_config::plan::advertise::reach::Reach;
use causeway_config::plan::advertise::records::{MACHINE_FILE, PROOFS_FILE, proofs_text};
use causeway_config::plan::advertise::{self, Basis, Hints};
use causeway_config::plan::{GatewayPlan, Plan, literal_addresses};
use causeway_gateway::Gateway;
use causeway_gossip::Gossip;
use causeway_gossip::runtime::join;
use causeway_proto::findings::trouble::Outcome;
use causeway_proto::member::{Member, MemberStatus};
use causeway_util::files;
use futures::future::join_all;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::{agent, datadir};

/// Interval at which the host's addresses are checked.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A start waits this long for DNS. Gossip shows the members' addresses later.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of configured addresses, of servers and of clients whose routes are looked up.
const MAX_WITNESSES: usize = 7;

/// Completes the detection with the host names in the configuration, and logs a choice among several
/// addresses. Returns the hints for [`follow`]; `None`: the address is configured.
pub async fn settle(plan: &mut Plan) -> Option<Hints> {
    let Some(detection) = &plan.detection else {
        let listen = plan.bind;
        let advertised = plan.advertise;
        let is_elsewhere =
            !listen.is_unspecified() && !advertised.is_loopback() && listen != advertised;
        if is_elsewhere && advertise::is_own(advertised) {
            tracing::warn!(%listen, %advertised, "this node does not listen at the address that it advertises: remove bind_addr, or correct advertise_addr");
        }
        return None;
    };
    let has_choice = !detection.choice.others.is_empty();
    let resolved = if has_choice {
        let lookups = detection.sources.host_names().map(|name| async move {
            let found = timeout(LOOKUP_TIMEOUT, join::find(std::slice::from_ref(name))).await;
            let mut found = found.unwrap_or_default();
            // A name with addresses of both families must not move a datacenter to IPv6.
            if found.iter().any(IpAddr::is_ipv4) {
                found.retain(IpAddr::is_ipv4);
            }
            (name.clone(), found)
        });
        BTreeMap::from_iter(join_all(lookups).await)
    } else {
        BTreeMap::new()
    };
    let mut hints = detection.sources.hints(&resolved);
    hints.members.truncate(MAX_WITNESSES);
    let host = hints.read_host(&[]);
    let choice = advertise::choose(&hints, &host).unwrap_or_else(|| detection.choice.clone());

    let address = choice.ip;
    let others = choice.others.join(", ");
    let without_past = Hints {
        inherited: None,
        proofs: Vec::new(),
        previous: None,
        ..hints.clone()
    };
    match (choice.basis, advertise::choose(&without_past, &host)) {
        _ if choice.is_awaited => {
            tracing::warn!(%address, others, "this host does not have its address yet, and waits for it; to choose another one, set advertise_addr");
        }
        (Basis::Guess, _) => {
            tracing::warn!(%address, others, "this host has several addresses, and nothing shows yet which one its datacenter reaches; to choose, set advertise_addr");
        }
        (Basis::Inherited, Some(better))
            if better.ip != address && better.basis >= Basis::Route =>
        {
            tracing::warn!(%address, better = %better.ip, "this node keeps the address that an earlier release chose, although it reaches its datacenter from another one; to change it, set advertise_addr");
        }
        (basis, _) if has_choice => {
            tracing::info!(%address, why = basis.reason(), others, "chose the address to advertise; advertise_addr overrides it");
        }
        _ => {}
    }
    hints.begin(&choice, &host);
    plan.advertise_at(choice);
    hints.is_ipv4_only = plan.bind.is_ipv4();
    Some(hints)
}

/// Drops the proofs of a node whose address is configured, so that it does not return to an address
/// from which an operator has moved it.
pub fn forget_if_configured(plan: &Plan) {
    if plan.detection.is_none()
        && let Some(directory) = &plan.data_dir
        && let Err(error) = std::fs::remove_file(directory.join(PROOFS_FILE))
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot delete the addresses that this node had before");
    }
}

/// Keeps the addresses that a gateway announces equal to [`GatewayPlan::advertised`], while reloads and
/// moves of the node change one of its inputs each.
pub struct Announcer {
    gateway: Arc<Gateway>,
    plan: Mutex<GatewayPlan>,
}

impl Announcer {
    pub fn new(plan: &Plan, gateway: Option<Arc<Gateway>>) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            gateway: gateway?,
            plan: Mutex::new(plan.gateway.clone()?),
        }))
    }

    /// Takes up `gateway.advertise` after a reload.
    pub async fn configure(&self, addresses: &[String]) {
        let mut plan = self.plan.lock().await;
        plan.configured_addresses = addresses.to_vec();
        self.gateway.move_to(plan.advertised()).await;
    }

    async fn set_default(&self, ip: IpAddr) {
        let mut plan = self.plan.lock().await;
        let before = std::mem::replace(&mut plan.default_ip, ip);
        if before == ip {
            return;
        }
        if literal_addresses(&plan.configured_addresses).contains(&before) {
            tracing::warn!(%before, now = %ip, "gateway.advertise names the address that this node has left; if that is for good, change the key and reload");
        }
        self.gateway.move_to(plan.advertised()).await;
    }
}

/// Reviews the node's address as its host and its datacenter change, and announces a new one.
pub async fn follow(
    plan: Plan,
    mut hints: Hints,
    node_id: String,
    gossip: Gossip,
    sync: Arc<AntiEntropy>,
    announcer: Option<Arc<Announcer>>,
) {
    let mut plan = Box::new(plan);
    let mut reach = Reach::default();
    loop {
        // Two nodes that follow each other's guess in step would swap their networks for ever.
        sleep(ADDRESS_POLL_INTERVAL.mul_f64(rand::random_range(0.8..1.2))).await;
        let members = gossip.members().borrow().clone();
        set_witnesses(&mut hints, &members, &plan.node_name);
        if let Some(due) = reach.due(Instant::now()) {
            let finding = probe::run(&due, &members, gossip.unreached_address()).await;
            reach.note(Instant::now(), finding);
        }
        let before = plan.advertise;
        let visitors = gossip.take_visitors().await;
        let reviewed = tokio::task::spawn_blocking(move || {
            review(&mut plan, &mut hints, &mut reach, &visitors);
            (plan, hints, reach)
        });
        // The task fails when the runtime shuts down.
        let Ok(reviewed) = reviewed.await else { return };
        (plan, hints, reach) = reviewed;

        if let (Some(announcer), Some(gateway)) = (&announcer, &plan.gateway) {
            announcer.set_default(gateway.default_ip).await;
        }
        if plan.advertise != before {
            let why = plan
                .detection
                .as_ref()
                .map(|detection| detection.choice.basis.reason());
            tracing::warn!(%before, now = %plan.advertise, why, "advertise address changed");
            gossip.move_to(plan.advertise).await;
            let node = agent::node(&plan, &node_id);
            sync.set_address(node.address, node.tagged_addresses);
        }
    }
}

/// Selects the members whose routes count. A failed server does, because the cause may be the loss of this
/// host's route.
fn set_witnesses(hints: &mut Hints, members: &[Member], own: &str) {
    hints.servers.clear();
    hints.clients.clear();
    for member in members.iter().filter(|member| member.name != own) {
        if member.is_server() {
            if member.status != MemberStatus::Left && hints.servers.len() < MAX_WITNESSES {
                hints.servers.push(member.ip());
            }
        } else if member.is_alive() && hints.clients.len() < MAX_WITNESSES {
            hints.clients.push(member.ip());
        }
    }
}

/// Reads the host, chooses anew, and saves what the next start must know. It blocks.
fn review(plan: &mut Plan, hints: &mut Hints, reach: &mut Reach, visitors: &[IpAddr]) {
    let Some(detection) = &plan.detection else {
        return;
    };
    let before = detection.choice.clone();
    let proofs = hints.proofs.clone();
    let host = hints.read_host(visitors);
    reach.watch(Instant::now(), &before, hints, &host);
    if hints.unreached.is_none()
        && let Some(address) = reach.unreached()
    {
        tracing::warn!(%address, "the members answer this host, but not at this address, which its routes to them bypass");
    }
    hints.unreached = reach.unreached();
    let choice = hints.review(&before, visitors, &host);
    if hints.proofs != proofs {
        save(plan, PROOFS_FILE, proofs_text(&hints.proofs));
        tracing::info!(address = %before.ip, "the datacenter has reached this address, so the node keeps it");
    }
    if choice.is_awaited && !before.is_awaited {
        tracing::warn!(address = %choice.ip, "this host has lost its address, and waits for it; to choose another one, set advertise_addr");
    }
    if choice.ip != before.ip || choice.basis != before.basis {
        let text = datadir::machine_record(choice.ip, Some(choice.basis));
        save(plan, MACHINE_FILE, text);
    }
    plan.advertise_at(choice);
}

/// Writes a file of the data directory, if the node has one. It blocks.
fn save(plan: &Plan, name: &str, text: String) {
    if let Some(directory) = &plan.data_dir
        && let Err(error) = files::replace(&directory.join(name), text, files::PUBLIC)
    {
        tracing::warn!(%error, "cannot save the address for the next start");
    }
}

/// The report on an address that members cannot reach. A client behind a NAT that only looks up names
/// needs none. `serves`: whether the node is a server or a gateway.
pub fn trouble(gossip: &Gossip, registry: &Registry, serves: bool) -> Option<(Outcome, String)> {
    let address = gossip.unreached_address()?.to_string();
    let local = registry.snapshot();
    let is_published = local
        .services
        .values()
        .any(|entry| entry.service.address.is_empty() || entry.service.address == address);
    if !serves && !is_published {
        return None;
    }
    Some((Outcome::Unreached, address))
}
