//! Joins other nodes: resolves addresses, retries.
#![allow(
    clippy::disallowed_methods,
    reason = "resolves names, reads the clock and draws jitter"
)]

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use causeway_util::backoff;
use futures::StreamExt;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{Command, Gossip, Link, discover, keyring, tcp};
use crate::JoinError;
use crate::envelope::OpenError;
use crate::retry_join::{JoinSchedule, MAX_RETRY_DELAY, MIN_RETRY_DELAY};

/// Number of addresses tried concurrently.
const MAX_CONCURRENT: usize = 8;
/// Maximum number of addresses of one name.
const MAX_ADDRS: usize = 64;
/// Timeout of a name lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of an attempt to join by `retry_join`.
const JOIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// Result of a round of joins.
#[derive(Debug, Default)]
pub(super) struct JoinOutcome {
    /// Number of other nodes that answered.
    pub(super) others: usize,
    /// Number of addresses that turned out to be this node.
    pub(super) ourselves: usize,
    /// The addresses that answered, each with the one that its node advertises.
    answers: Vec<(SocketAddr, SocketAddr)>,
    /// Failed addresses with their reasons.
    pub(super) failures: Vec<(String, String)>,
    /// Whether a node has another gossip key.
    has_other_key: bool,
}

/// Why an address to join leads to no IP address.
#[derive(Debug, thiserror::Error)]
enum ResolveError {
    #[error("not an address; write host, host:port, ip, ip:port or [ipv6]:port")]
    Syntax,
    #[error("lookup {0}: i/o timeout")]
    Timeout(String),
    #[error("lookup {host}: no such host ({source})")]
    Lookup {
        host: String,
        source: std::io::Error,
    },
    #[error("lookup {0}: no such host")]
    NoAddress(String),
}

/// Splits an address as users write it: `host`, `host:port`, `ip`, `[v6]`, `[v6]:port`.
fn split(addr: &str, default_port: u16) -> Option<(String, u16)> {
    let addr = addr.trim();
    if let Ok(ip) = addr.parse::<IpAddr>() {
        return Some((ip.to_string(), default_port));
    }
    if let Some(rest) = addr.strip_prefix('[') {
        let (ip, rest) = rest.split_once(']')?;
        let port = match rest.strip_prefix(':') {
            Some(port) => port.parse().ok()?,
            None if rest.is_empty() => default_port,
            None => return None,
        };
        return Some((ip.to_owned(), port));
    }
    match addr.split_once(':') {
        Some((host, port)) if !host.is_empty() => Some((host.to_owned(), port.parse().ok()?)),
        None if !addr.is_empty() => Some((addr.to_owned(), default_port)),
        _ => None,
    }
}

async fn resolve(addr: &str, default_port: u16) -> Result<Vec<SocketAddr>, ResolveError> {
    let (host, port) = split(addr, default_port).ok_or(ResolveError::Syntax)?;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let found = timeout(
        RESOLVE_TIMEOUT,
        tokio::net::lookup_host((host.as_str(), port)),
    )
    .await;
    let found = found
        .map_err(|_| ResolveError::Timeout(host.clone()))?
        .map_err(|source| ResolveError::Lookup {
            host: host.clone(),
            source,
        })?;
    let mut addrs: Vec<SocketAddr> = found.take(MAX_ADDRS).collect();
    addrs.sort_unstable();
    addrs.dedup();
    if addrs.is_empty() {
        Err(ResolveError::NoAddress(host.clone()))
    } else {
        Ok(addrs)
    }
}

/// Whether this node has neither left nor lost its name. Otherwise it must not offer its state, since
/// others would list it again.
async fn takes_part(link: &Link) -> bool {
    let (tx, rx) = oneshot::channel();
    link.send(Command::Claim(tx)).await;
    rx.await.is_ok()
}

/// The host in an address to join; `None`: it is a program or malformed.
pub fn host_of(addr: &str) -> Option<String> {
    Some(split(addr, 0).filter(|_| !addr.starts_with("exec="))?.0)
}

/// The IP addresses to which entries of `retry_join` lead now. It skips those that fail.
pub async fn find(entries: &[String]) -> Vec<IpAddr> {
    let (addrs, _) = discover::addresses(entries).await;
    let found = futures::future::join_all(addrs.iter().map(|addr| resolve(addr, 0))).await;
    let found = found.into_iter().flatten().flatten();
    found.map(|addr| addr.ip()).collect()
}

impl Gossip {
    /// Whether an older node has this one's name, so that this one has left gossip.
    pub fn has_lost_its_name(&self) -> bool {
        let conflicts = &self.link().counters.name_conflict;
        conflicts.load(std::sync::atomic::Ordering::Relaxed) > 0
    }

    /// Whether this node has neither left nor lost its name to another one.
    pub async fn takes_part(&self) -> bool {
        takes_part(self.link()).await
    }
}

/// Tries all addresses, and for a name all that it resolves to, until the deadline.
pub(super) async fn join(link: &Link, addrs: &[String], deadline: Duration) -> JoinOutcome {
    let until = Instant::now() + deadline;
    let rounds = futures::stream::iter(addrs.iter().cloned()).map(|addr| async move {
        let mut joined = JoinOutcome::default();
        let targets = match timeout_at(until, resolve(&addr, link.port)).await {
            Ok(Ok(targets)) => targets,
            Ok(Err(reason)) => {
                joined.failures.push((addr, reason.to_string()));
                return joined;
            }
            Err(_) => {
                joined
                    .failures
                    .push((addr, "the time for joining was over".to_owned()));
                return joined;
            }
        };
        for to in targets {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                joined
                    .failures
                    .push((to.ip().to_string(), format!("dial tcp {to}: i/o timeout")));
                continue;
            }
            match timeout(left, tcp::exchange(link, to, left)).await {
                Ok(Ok(node)) => {
                    let count = if node.is_own {
                        &mut joined.ourselves
                    } else {
                        &mut joined.others
                    };
                    *count += 1;
                    joined.answers.push((to, node.addr));
                }
                Ok(Err(error)) => {
                    joined.has_other_key |=
                        matches!(error, tcp::ExchangeError::Open(OpenError::Key));
                    joined
                        .failures
                        .push((to.ip().to_string(), error.to_string()));
                }
                Err(_) => joined
                    .failures
                    .push((to.ip().to_string(), format!("dial tcp {to}: i/o timeout"))),
            }
        }
        joined
    });

    let all: Vec<JoinOutcome> = rounds.buffered(MAX_CONCURRENT).collect().await;
    all.into_iter()
        .fold(JoinOutcome::default(), |mut sum, one| {
            sum.others += one.others;
            sum.has_other_key |= one.has_other_key;
            sum.ourselves += one.ourselves;
            sum.answers.extend(one.answers);
            sum.failures.extend(one.failures);
            sum
        })
}

/// After a restart, contacts the saved members until one has answered. Each must still have its
/// name and address. `tried` is cancelled after the first attempt.
pub(super) async fn rejoin(
    link: &Link,
    peers: Vec<(SocketAddr, String)>,
    tried: CancellationToken,
) {
    let search = async {
        for failures in 1..=20 {
            let answered = futures::stream::iter(peers.clone())
                .map(|(addr, name)| async move {
                    tcp::who_is(link, &name, addr).await.is_some()
                        && tcp::exchange(link, addr, tcp::CONNECTION_TIMEOUT)
                            .await
                            .is_ok()
                })
                .buffer_unordered(MAX_CONCURRENT)
                .filter(|ok| std::future::ready(*ok))
                .take(3)
                .count()
                .await;
            tried.cancel();
            if answered > 0 {
                tracing::info!("rejoined the saved members");
                return;
            }
            tokio::time::sleep(backoff::delay(
                MIN_RETRY_DELAY,
                MAX_RETRY_DELAY,
                failures,
                rand::random(),
            ))
            .await;
        }
        tracing::warn!("cannot rejoin: no saved member answered");
    };
    link.stop.run_until_cancelled(search).await;
}

/// Joins other nodes as [`JoinSchedule`] says. Resolves names anew for each attempt.
#[derive(Debug, Clone)]
pub struct RetryJoin {
    /// Addresses as for [`Gossip::join`], or `exec=` and a command that prints some.
    pub addrs: Vec<String>,
    /// Longest delay between attempts until the first join (default 30 s). The first delays are
    /// shorter: 250 ms, 500 ms, 1 s and so on.
    pub interval: Duration,
    /// Maximum number of attempts until the first join; 0: unlimited.
    pub max: u32,
    /// Is cancelled after the first attempt, when gossip lists the members that it has found.
    pub tried: CancellationToken,
}

/// `key_file` is the keyring file, if it would override a corrected configuration.
fn warn_of_other_key(key_file: Option<&Path>) {
    let also = key_file.map(|path| {
        format!(
            "this node ignores `encrypt` while it has a keyring file, so once that key is current, \
             stop the agent, delete {}, and start it again",
            path.display()
        )
    });
    tracing::warn!(
        also,
        "the members have another gossip key, so this node's files may be from before a rotation. \
         A machine that joined with a join token catches up by itself. A new server needs a \
         fresh `causeway export-config` of a running one. On any other machine, follow \
         \"A client missed a rotation\" in docs/troubleshooting.md"
    );
}

/// All attempts failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("no node could be joined in {attempts} attempts; check retry_join: {last}")]
pub struct RetryJoinError {
    pub attempts: u32,
    /// Error of the last attempt.
    pub last: JoinError,
}

impl RetryJoin {
    /// Runs until another node has answered, `stop` is cancelled, or the attempts are used up.
    /// Addresses of this node itself do not count, unless there are no others. Once it has joined,
    /// a task of gossip goes on with the addresses of no live member.
    pub async fn run(
        self,
        gossip: &Gossip,
        stop: &CancellationToken,
    ) -> Result<(), RetryJoinError> {
        let link = &gossip.0.link;
        let mut schedule = JoinSchedule::new(self.interval, self.max);
        loop {
            let attempt = async {
                let (addrs, failures) = discover::addresses(&self.addrs).await;
                let mut joined = join(link, &addrs, JOIN_ATTEMPT_TIMEOUT).await;
                joined.failures.extend(failures);
                joined
            };
            let Some(joined) = stop.run_until_cancelled(Box::pin(attempt)).await else {
                return Ok(());
            };
            self.tried.cancel();
            // This node may have found its datacenter in another way, or have been found.
            let members = link.members.borrow().clone();
            let alive = || members.iter().filter(|member| member.is_alive());
            let is_member = alive().count() > 1 && alive().any(|member| member.is_server());
            let has_joined = joined.others > 0 || joined.failures.is_empty() || is_member;
            if has_joined {
                keyring::keep_accepted(link).await;
            } else if joined.has_other_key {
                warn_of_other_key(keyring::discard_refused(link).await);
            }
            let delay = joined.next_delay(&mut schedule, has_joined, link);
            let last = JoinError {
                failures: joined.failures,
            };
            let Some(delay) = delay else {
                return Err(RetryJoinError {
                    attempts: self.max,
                    last,
                });
            };
            if has_joined {
                tracing::info!(answered = joined.others, "joined");
                let link = Arc::clone(link);
                gossip.0.tracker.spawn(async move {
                    link.stop
                        .run_until_cancelled(join_the_rest(&link, &self.addrs, schedule, delay))
                        .await;
                });
                return Ok(());
            }

            // The error has a line for each address.
            let error = Vec::from_iter(last.to_string().split_whitespace()).join(" ");
            tracing::warn!(%error, retry_in_ms = delay.as_millis() as u64, "join failed");
            if stop
                .run_until_cancelled(tokio::time::sleep(delay))
                .await
                .is_none()
            {
                return Ok(());
            }
        }
    }
}

impl JoinOutcome {
    /// Records this attempt, and returns the delay before the next one; `None`: give up.
    fn next_delay(
        &self,
        schedule: &mut JoinSchedule,
        has_joined: bool,
        link: &Link,
    ) -> Option<Duration> {
        for (addr, advertised) in &self.answers {
            schedule.answered(*addr, *advertised);
        }
        schedule.next_delay(has_joined, &link.members.borrow(), rand::random())
    }
}

/// The pause between two runs of an `exec=` program doubles between these.
const MIN_DISCOVERY_PAUSE: Duration = Duration::from_secs(15);
const MAX_DISCOVERY_PAUSE: Duration = Duration::from_secs(3600);

/// After the first join, contacts the addresses that belong to no live member, until this node
/// leaves gossip.
pub(super) async fn join_the_rest(
    link: &Link,
    addrs: &[String],
    mut schedule: JoinSchedule,
    mut delay: Duration,
) {
    let (mut found, mut pause, mut due) =
        (Vec::new(), MIN_DISCOVERY_PAUSE, tokio::time::Instant::now());
    loop {
        tokio::time::sleep(delay).await;
        if !takes_part(link).await {
            return;
        }

        // Each run of a program may call a cloud's API, so it becomes rare while servers are in sight.
        let is_live_server =
            |member: &causeway_proto::member::Member| member.is_alive() && member.is_server();
        let members = link.members.borrow().clone();
        let is_lost = members.len() == 1
            || !members.iter().any(is_live_server)
            || members.iter().any(|it| {
                it.is_server() && it.status == causeway_proto::member::MemberStatus::Failed
            });
        if is_lost || tokio::time::Instant::now() >= due {
            let failures;
            (found, failures) = Box::pin(discover::addresses(addrs)).await;
            for (program, error) in failures {
                tracing::warn!(program, error, "a program of retry_join failed");
            }
            due = tokio::time::Instant::now() + pause;
            pause = (pause * 2).min(MAX_DISCOVERY_PAUSE);
        }
        let mut all = Vec::new();
        for addr in &found {
            match resolve(addr, link.port).await {
                Ok(found) => all.extend(found),
                Err(reason) => {
                    tracing::debug!(%addr, why = %reason, "cannot resolve an address of retry_join")
                }
            }
        }

        let targets = schedule.targets(&all, &link.members.borrow());
        let targets: Vec<String> = targets.iter().map(SocketAddr::to_string).collect();
        let joined = join(link, &targets, JOIN_ATTEMPT_TIMEOUT).await;
        for (addr, reason) in &joined.failures {
            tracing::debug!(%addr, why = %reason, "an address of retry_join does not answer");
        }
        if joined.others > 0 {
            tracing::info!(answered = joined.others, "joined further nodes");
        }
        let Some(next) = joined.next_delay(&mut schedule, true, link) else {
            return;
        };
        delay = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_as_users_write_them() {
        for (addr, host, port) in [
            ("10.0.0.1", "10.0.0.1", 8301),
            ("10.0.0.1:99", "10.0.0.1", 99),
            ("::1", "::1", 8301),
            ("[::1]", "::1", 8301),
            ("[fe80::1]:77", "fe80::1", 77),
            ("node.example", "node.example", 8301),
            (" node.example:5 ", "node.example", 5),
        ] {
            assert_eq!(split(addr, 8301), Some((host.to_owned(), port)), "{addr}");
        }
        for bad in ["", ":5", "a:b", "[::1", "[::1]5", "a:70000", "a:1:2"] {
            assert_eq!(split(bad, 8301), None, "{bad}");
        }
    }
}
