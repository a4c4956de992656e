//! Reports by gossip that an outcome of this agent has been wrong for some time.
//!
//! A healthy agent sends nothing. Neither does any agent while no server is current, which the verdict knows anyway. In a
//! large pool, agents wait for different times, and stay silent once enough others have reported the same.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use causeway_certs::succession;
use causeway_config::options::table as t;
use causeway_gossip::Gossip;
use causeway_http::call::backend::Notice;
use causeway_proto::findings::trouble::{Failing, MAX_REPORTERS, Outcome};
use causeway_proto::member::{Member, tag};
use causeway_tunnel::Outlook;

use crate::agent::Agent;
use crate::datadir::state::SetAside;
use crate::notices::is_current_server;
use crate::shared::Shared;
use crate::telemetry;

const REVIEW_INTERVAL: Duration = Duration::from_secs(3);
/// The reviews in a row that must find the same outcome. Elections and restarts pass sooner.
const REVIEWS_BEFORE_REPORT: usize = 5;
/// If all agents of a pool have the same trouble, about this many become due in each interval.
const AGENTS_PER_REVIEW: usize = 64;
/// The decisions of the resolver and the definitions are looked at in one of this many reviews.
const REVIEWS_PER_OUTLOOK: usize = 3;
const MAX_VIEW_AGE: Duration = Duration::from_secs(10);
/// A disk is nearly full if it has less than this, and less than a twentieth of its size.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Decides when to report, without I/O.
#[derive(Default)]
struct Patience {
    outcome: Option<Outcome>,
    reviews: usize,
    needed: usize,
    /// A random number, which sets this agent's turn.
    lot: usize,
}

impl Patience {
    /// `reporters`: the number of members that report this outcome already.
    fn is_due(&mut self, outcome: Option<Outcome>, members: usize, reporters: usize) -> bool {
        let is_same = std::mem::replace(&mut self.outcome, outcome) == outcome;
        self.reviews = if is_same && reporters < MAX_REPORTERS {
            self.reviews + 1
        } else {
            0
        };
        self.needed = REVIEWS_BEFORE_REPORT + self.lot % (1 + members / AGENTS_PER_REVIEW);
        outcome.is_some() && self.reviews >= self.needed
    }
}

/// Reports the datacenters to which connections fail, since the tag for trouble holds only one outcome.
#[derive(Default)]
struct FailingDatacenters {
    patience: Patience,
    shown: String,
}

impl FailingDatacenters {
    fn review(&mut self, gossip: &Gossip, outlook: &Outlook, reported: Option<&(Outcome, String)>) {
        let blocked = outlook.avoided.iter().chain(&outlook.stranded);
        let others =
            blocked.filter(|target| reported.is_none_or(|(_, shown)| *shown != target.to_reason()));
        let names = Failing::from_iter(others.map(|target| target.datacenter.clone())).tag();
        if names.is_empty() && !self.shown.is_empty() {
            self.shown.clear();
            gossip.remove_tag(tag::FAILING);
        }

        let members = gossip.members().borrow().clone();
        let says_so = |member: &&Member| member.is_alive() && member.tag(tag::FAILING) == names;
        let news = (names != self.shown).then_some(Outcome::Avoiding);
        let reporters = members.iter().filter(says_so).count();
        if self.patience.is_due(news, members.len(), reporters) {
            gossip.set_tag(tag::FAILING, &names);
            self.shown = names;
        }
    }
}

/// What an operator should know about this node's secrets.
pub(super) fn of_secrets(shared: &Shared) -> Vec<(Outcome, String)> {
    let materials = shared.materials.rpc.iter().chain(&shared.materials.gateway);
    let several = materials
        .map(|material| material.authorities())
        .find(|all| all.len() > 1);
    let mut found = Vec::new();
    if let Some(all) = several {
        let names = Vec::from_iter(all.iter().take(4).map(|one| succession::name(one)));
        found.push((Outcome::SecondCa, names.join("; ")));
    }
    if let Some(files) = shared.secret_files.outdated() {
        found.push((Outcome::Retired, files));
    }
    found
}

/// What an operator should know about this node's definitions and saved state.
pub(super) async fn of_definitions(shared: &Shared, agent: &Agent) -> Vec<(Outcome, String)> {
    let data_dir = shared.plan.data_dir.clone();
    let found = tokio::task::spawn_blocking(move || data_dir.as_deref().map(SetAside::find));
    let set_aside = found.await.ok().flatten().unwrap_or_default();
    let faults = agent.registry.faults();
    let has_mistakes = shared.has_mistakes.load(Ordering::Relaxed);
    let all = [
        (Outcome::Withheld, faults.is_withheld),
        (
            Outcome::Damaged,
            faults.is_held || set_aside.has_registration,
        ),
        (Outcome::LostCheck, faults.has_lost_check),
        (Outcome::Mistake, has_mistakes && !faults.is_withheld),
        (Outcome::Unusable, faults.has_unusable),
        (Outcome::SetAside, set_aside.has_other),
    ];
    let found = all.into_iter().filter(|(_, is_found)| *is_found);
    found.map(|(outcome, _)| (outcome, String::new())).collect()
}

/// The place of a trouble among the others. One that can last for months must hide no other.
fn rank((outcome, reason): &(Outcome, String), own: &str) -> u8 {
    match outcome {
        Outcome::Retired | Outcome::SetAside => 3,
        Outcome::Mistake | Outcome::Unusable => 2,
        Outcome::SecondCa | Outcome::Port | Outcome::LostCheck | Outcome::Unreached => 1,
        Outcome::Stale if reason != own => 1,
        _ => 0,
    }
}

pub(super) fn start(shared: &Arc<Shared>, agent: Arc<Agent>, notice: Notice, gossip: Gossip) {
    let own = shared.plan.datacenter.clone();
    let data_dir = shared.plan.data_dir.clone();
    // The verdict asks servers and gateways about their certificates.
    let is_asked = shared.plan.server || shared.plan.gateway.is_some();
    let mut patience = Patience {
        lot: rand::random::<u16>().into(),
        ..Patience::default()
    };
    let mut failing = FailingDatacenters::default();
    failing.patience.lot = patience.lot;
    // The verdict asks servers about their files and secrets.
    let client = if shared.plan.server {
        None
    } else {
        Some(shared.clone())
    };
    let translates = shared.plan.settings.bool(&t::TRANSLATE_WAN_ADDRS);
    shared.spawn(async move {
        let mut outlook = Outlook::default();
        let mut moved = telemetry::moved_names();
        let mut definitions = Vec::new();
        let mut reported: Option<(Outcome, String)> = None;
        for review in 0..usize::MAX {
            tokio::time::sleep(REVIEW_INTERVAL).await;
            let expires = !is_asked && notice.load().is_some();
            let is_full = is_nearly_full(data_dir.clone()).await;
            if review % REVIEWS_PER_OUTLOOK == 0 {
                outlook = agent.tunnel.outlook(translates).await;
                if let Some(shared) = &client {
                    definitions = of_definitions(shared, &agent).await;
                }
                let names = outlook.moved.iter();
                moved.set(
                    std::time::Instant::now(),
                    names.map(|name| ["lookups", name.local, &name.datacenter, &name.service]),
                );
            }
            let invalid_place = client
                .as_ref()
                .and_then(|shared| shared.failed_reload.lock().clone());
            let mut found = troubles(&agent, &outlook, &own, invalid_place, expires, is_full);
            found.extend(client.iter().flat_map(|shared| of_secrets(shared)));
            found.extend(definitions.iter().cloned());
            found.extend(crate::address::trouble(&gossip, &agent.registry, is_asked));
            let ports = outlook.taken_ports.union(&outlook.taken_udp_ports);
            found.extend(ports.map(|port| (Outcome::Port, port.to_string())));
            found.sort_by_key(|trouble| rank(trouble, &own));
            // The words of an error vary, and each change would go to all members.
            let holds = |old: &(Outcome, String)| {
                found
                    .iter()
                    .any(|new| new == old || (new.0 == old.0 && !new.0.depends_on_reason()))
            };
            if reported.take_if(|old| !holds(old)).is_some() {
                gossip.remove_tag(tag::TROUBLE);
            }
            let shown = reported.as_ref().map(|(outcome, _)| *outcome);
            // Only a comparison with the catalog shows that a refusal has ended.
            let is_about_to_report = patience.outcome == Some(Outcome::Unsynced)
                && patience.reviews + 2 == patience.needed;
            if is_about_to_report
                || (shown == Some(Outcome::Unsynced) && review % REVIEWS_BEFORE_REPORT == 0)
            {
                agent.sync.compare_now();
            }

            let members = gossip.members().borrow().clone();
            let is_news = |new: &(Outcome, String)| {
                shown != Some(new.0) || (new.0 == Outcome::Stale && reported.as_ref() != Some(new))
            };
            let worst = found
                .into_iter()
                .next()
                .filter(|new| is_news(new) && members.iter().any(is_current_server));
            let outcome = worst.as_ref().map(|(outcome, _)| *outcome);
            let reporters = worst.as_ref().map_or(0, |(own, reason)| {
                members
                    .iter()
                    .filter_map(Outcome::of)
                    .filter(|theirs| {
                        theirs.0 == *own && (*own != Outcome::Stale || theirs.1 == reason)
                    })
                    .count()
            });
            if patience.is_due(outcome, members.len(), reporters)
                && let Some((outcome, reason)) = worst
            {
                gossip.set_tag(tag::TROUBLE, &outcome.tag(&reason));
                reported = Some((outcome, reason));
            }
            failing.review(&gossip, &outlook, reported.as_ref());
        }
    });
}

/// The wrong outcomes with their reasons, the most urgent first.
fn troubles(
    agent: &Agent,
    outlook: &Outlook,
    own: &str,
    invalid_place: Option<String>,
    expires: bool,
    is_full: bool,
) -> Vec<(Outcome, String)> {
    let mut old = agent.views.ages();
    old.retain(|(_, age)| *age > MAX_VIEW_AGE);
    // A datacenter that was lost long ago must not hide anything else.
    old.sort_by_key(|(_, age)| *age);

    let mut all = Vec::new();
    if let Some(reason) = agent.sync.obstacle() {
        all.push((Outcome::Unsynced, reason));
    }
    let mut stale_elsewhere = Vec::new();
    for (datacenter, _) in old {
        if datacenter == own {
            all.push((Outcome::Stale, datacenter));
        } else {
            stale_elsewhere.push((Outcome::Stale, datacenter));
        }
    }
    for target in &outlook.stranded {
        all.push((Outcome::Stranded, target.to_reason()));
    }
    if let Some(place) = invalid_place {
        all.push((Outcome::Configuration, place));
    }
    if expires {
        all.push((Outcome::Certificate, String::new()));
    }
    if is_full {
        all.push((Outcome::Disk, String::new()));
    }
    if let Some(limit) = causeway_agent::limits::recent() {
        all.push((Outcome::Limit, limit.to_owned()));
    }
    for target in &outlook.avoided {
        all.push((Outcome::Avoiding, target.to_reason()));
    }
    all.extend(stale_elsewhere);
    all
}

async fn is_nearly_full(directory: Option<PathBuf>) -> bool {
    let disk = tokio::task::spawn_blocking(|| rustix::fs::statvfs(directory?).ok());
    disk.await.ok().flatten().is_some_and(|disk| {
        disk.f_bavail.saturating_mul(20) < disk.f_blocks
            && disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES
    })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn few_of_ten_thousand_agents_report_a_common_fault_and_one_alone_always_does() {
        let mut rng = StdRng::seed_from_u64(1);
        for (affected, expected) in [(1, 1..2), (10_000, MAX_REPORTERS..200)] {
            let agent = |_| Patience {
                lot: rng.random::<u16>().into(),
                ..Patience::default()
            };
            let mut silent = Vec::from_iter((0..affected).map(agent));
            // Gossip takes one review to spread a report.
            let mut known = 0;
            for _ in 0..200 {
                let sent = affected - silent.len();
                silent.retain_mut(|it| !it.is_due(Some(Outcome::Unsynced), 10_000, known));
                known = sent;
            }
            assert!(expected.contains(&known), "{known} of {affected}");
        }
    }
}
