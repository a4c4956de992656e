//! Lets the agent of a machine that has joined with a join token get back into its datacenter.
//!
//! While gossip shows no server, or the catalog does not take its state, the agent asks the servers for
//! their settings, as `federation join` does. It needs only its machine key for that, which no rotation
//! changes. It then takes their CA and their gossip key, and joins them. A healthy agent asks nothing.

pub mod calls;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::{in_force, succession};
use causeway_config::options::table as t;
use causeway_config::plan::Plan;
use causeway_config::plan::sources::Sources;
use causeway_gossip::runtime::join;
use causeway_gossip::{Gossip, Key};
use causeway_http::call::backend::OwnFinding;
use causeway_proto::findings::Kind;
use causeway_proto::machines;
use causeway_proto::member::{Member, tag};
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::{backoff, base64, files, shell};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use self::calls::{Applicant, CALL_TIMEOUT, Cause, Failure, Grant};
use crate::reload::Reloader;

/// The file in the configuration directory with the secret by which the servers recognise the machine.
pub const KEY_FILE: &str = "machine-key";
/// The file in the data directory with the RPC addresses of the servers that were last alive, one a line.
const SERVERS_FILE: &str = "known-servers";
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause between attempts while the machine is shut out.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The longest pause while the servers accept it, so that its trouble has another cause.
const MAX_PAUSE_AS_MEMBER: Duration = Duration::from_secs(600);
/// The number of servers whose failures a finding quotes.
const MAX_QUOTED: usize = 5;

/// The machine key in a directory; empty: there is none, or it is damaged.
pub fn read_key(directory: &Path) -> io::Result<Vec<u8>> {
    match in_force::read(directory.join(KEY_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        text => Ok(base64::decode(text?.trim()).unwrap_or_default()),
    }
}

/// The configuration directory of a machine that has joined.
pub(crate) struct Joined(PathBuf);

impl Joined {
    pub(crate) fn of(plan: &Plan, sources: &Sources) -> Option<Self> {
        if plan.server || plan.gateway.is_some() {
            return None;
        }
        for path in &sources.paths {
            let directory = if path.is_dir() {
                path.clone()
            } else {
                path.with_file_name("")
            };
            if directory.join(KEY_FILE).exists() {
                return Some(Self(directory));
            }
        }
        None
    }

    /// Keeps the machine in its datacenter, or reports why it cannot.
    pub(crate) async fn keep(self, reloader: Arc<Reloader>, gossip: Gossip, finding: OwnFinding) {
        let mut keeper = Keeper {
            directory: self.0,
            reloader,
            gossip,
            finding,
            key: None,
            key_error: None,
            servers: BTreeSet::new(),
        };
        keeper.load_servers().await;
        keeper.follow_key().await;
        if keeper.key.is_none() {
            let file = keeper.directory.join(KEY_FILE);
            let error = keeper.key_error.as_deref();
            tracing::error!(file = %file.display(), error, "cannot read this machine's key, so it could not catch up with a rotation; join again with a new join token");
        }
        // The fault must outlast a review, or a whole fleet would ask after each election.
        let mut since = Instant::now();
        let mut attempts = 0;
        let mut jitter = 0.0;
        let mut was_away = true;
        loop {
            sleep(REVIEW_INTERVAL).await;
            if keeper.follow_key().await {
                attempts = 0;
            }
            let sees_server = keeper.remember_servers().await;
            // A machine that has missed only the end of a rotation works, but still accepts the old secret.
            was_away = !sees_server || was_away && !keeper.has_only_current_secrets().await;
            if !was_away && keeper.reloader.agent.sync.obstacle().is_none() {
                keeper.report(None);
                attempts = 0;
                since = Instant::now() + REVIEW_INTERVAL;
                continue;
            }
            let longest = if sees_server && keeper.finding.load().is_none() {
                MAX_PAUSE_AS_MEMBER
            } else {
                MAX_PAUSE
            };
            let pause = backoff::delay(REVIEW_INTERVAL / 2, longest, attempts.max(1), jitter);
            if keeper.gossip.has_lost_its_name() {
                keeper.report(Some(keeper.fault(
                    "another running machine has its name",
                    "Stop one of the two. If this one is a copy, empty its directories, and join under another name",
                )));
            } else if Instant::now() >= since + pause && keeper.gossip.takes_part().await {
                let outcome = Box::pin(keeper.catch_up()).await;
                keeper.report(outcome.err());
                attempts = attempts.saturating_add(1);
                since = Instant::now();
                jitter = rand::random();
            }
        }
    }
}

struct Keeper {
    directory: PathBuf,
    reloader: Arc<Reloader>,
    gossip: Gossip,
    finding: OwnFinding,
    /// The machine key as it was last read.
    key: Option<Vec<u8>>,
    /// The reason why the last attempt to read it failed.
    key_error: Option<String>,
    /// The content of [`SERVERS_FILE`].
    servers: BTreeSet<SocketAddr>,
}

impl Keeper {
    fn plan(&self) -> &Plan {
        &self.reloader.shared.plan
    }

    fn servers_file(&self) -> Option<PathBuf> {
        Some(self.plan().data_dir.as_ref()?.join(SERVERS_FILE))
    }

    async fn load_servers(&mut self) {
        let file = self.servers_file();
        let read = |file: PathBuf| files::read_lines(&file, |line| line.parse().ok());
        let servers = spawn_blocking(move || file.map(read)).await;
        self.servers = BTreeSet::from_iter(servers.ok().flatten().unwrap_or_default());
    }

    fn live_servers(&self) -> BTreeSet<SocketAddr> {
        let members = self.gossip.members().borrow().clone();
        let alive = members.iter().filter(|member| member.is_alive());
        alive.filter_map(Member::rpc_addr).collect()
    }

    /// Saves the live servers if one of them is new, so that an outage does not shorten the list.
    /// Returns whether any is alive.
    async fn remember_servers(&mut self) -> bool {
        let live = self.live_servers();
        let sees_server = !live.is_empty();
        if !live.is_subset(&self.servers)
            && let Some(file) = self.servers_file()
        {
            let text = String::from_iter(live.iter().map(|server| format!("{server}\n")));
            self.servers = live;
            let write = move || files::replace(&file, text, files::PUBLIC);
            if let Ok(Err(error)) = spawn_blocking(write).await {
                tracing::warn!(%error, "cannot save the servers' addresses; after a restart this machine needs retry_join");
            }
        }
        sees_server
    }

    /// Whether this node has one CA, and no gossip key that a server lacks.
    async fn has_only_current_secrets(&self) -> bool {
        let members = self.gossip.members().borrow().clone();
        let server = members
            .iter()
            .find(|member| member.is_server() && member.is_alive());
        let rpc = self.reloader.shared.materials.rpc.as_ref();
        match server {
            Some(server) => {
                self.gossip.retire_keys_unknown_to(server.addr).await
                    && rpc.is_none_or(|material| material.authorities().len() < 2)
            }
            None => false,
        }
    }

    /// Takes up the files of another `federation join`, and returns whether there was one.
    async fn follow_key(&mut self) -> bool {
        let directory = self.directory.clone();
        let key = match spawn_blocking(move || read_key(&directory)).await {
            Ok(Ok(key)) => key,
            Ok(Err(error)) => {
                self.key_error = Some(error.to_string());
                return false;
            }
            Err(_) => return false,
        };
        self.key_error = None;
        if key.is_empty() || self.key.as_ref() == Some(&key) {
            return false;
        }
        self.gossip.set_tag(tag::MACHINE, &machines::mark(&key));
        if self.key.replace(key).is_some() {
            // The command writes the ACL token just after the key.
            sleep(REVIEW_INTERVAL).await;
            if let Err(error) = self.reloader.reload_secrets().await {
                tracing::error!(%error, "this machine has joined again, but cannot reload its configuration");
            }
        }
        true
    }

    fn report(&self, finding: Option<Finding>) {
        let before = self.finding.swap(finding.clone().map(Arc::new));
        match finding {
            Some(new) if before.is_none_or(|old| old.advice != new.advice) => {
                tracing::error!(
                    problem = new.summary,
                    why = new.detail,
                    to_do = new.advice,
                    "this machine cannot get back into its datacenter; retrying"
                );
            }
            _ => {}
        }
    }

    /// The finding on a fault of this machine.
    fn fault(&self, reason: impl ToString, advice: impl Into<String>) -> Finding {
        let node = &self.plan().node_name;
        let datacenter = &self.plan().datacenter;
        let summary = format!("{node} is shut out of {datacenter}");
        Finding::new(Kind::Agent, Severity::Failure, node, summary)
            .because(reason.to_string())
            .costs(
                "Its services are missing from the catalog, and its programs get old answers or none",
                advice.into(),
            )
    }

    fn explain(&self, failures: &[Failure]) -> Finding {
        let cause = failures.iter().map(|failure| failure.cause).max();
        let decisive = failures
            .iter()
            .filter(|failure| Some(failure.cause) == cause);
        let lines = decisive.map(|failure| format!("{}: {:.200}", failure.server, failure.reason));
        let reasons = Vec::from_iter(lines.take(MAX_QUOTED)).join("; ");
        if cause.is_none_or(|cause| cause == Cause::Transient) {
            let mut finding = Finding::no_leader(&self.plan().datacenter).because(reasons);
            finding.advice += ". If all servers have new addresses, add one to that key here, and restart this agent";
            return finding;
        }
        let advice = format!(
            "It was locked out, or was not running when its join token was revoked. Or another machine \
             has taken its name, it was away for over a week, or it joined after a snapshot that was \
             restored. To let it in, run `causeway federation token create -readmit -node {}` with its \
             services on a server, and `causeway federation join -out {} -join-token-file FILE` here",
            shell::word(&self.plan().node_name),
            shell::word(&self.directory.to_string_lossy())
        );
        self.fault(reasons, advice)
    }

    #[expect(
        clippy::result_large_err,
        reason = "it runs rarely, and waits for the network"
    )]
    async fn catch_up(&self) -> Result<(), Finding> {
        let plan = self.plan();
        let Some(held) = self.key.as_deref() else {
            let file = self.directory.join(KEY_FILE);
            let mut reason = format!("the agent cannot read a key from {}", file.display());
            if let Some(error) = &self.key_error {
                reason = format!("{reason}: {error}");
            }
            return Err(self.fault(
                reason,
                "Let the agent's user read that file, or join again with a new join token",
            ));
        };
        let configured = u16::try_from(plan.settings.integer(&t::PORTS_SERVER)).unwrap_or_default();
        let port = self.servers.first().map_or(configured, SocketAddr::port);
        let named = join::find(&plan.join).await.into_iter();
        let mut servers = self.servers.clone();
        servers.extend(named.map(|ip| SocketAddr::new(ip, port)));

        let applicant = Applicant {
            datacenter: &plan.datacenter,
            domain: &plan.domain,
            node: &plan.node_name,
            held,
            trusted: "",
            token: None,
        };
        let grant = applicant.join(&Vec::from_iter(servers), CALL_TIMEOUT).await;
        let Grant {
            authorities, reply, ..
        } = grant.map_err(|failures| self.explain(&failures))?;

        let unsaved = |error: &dyn std::fmt::Display| {
            self.fault(
                format!("it cannot take the current secrets: {error}"),
                "Its log has the cause, such as a full disk. The agent goes on by itself afterwards",
            )
        };
        let mut has_changed = self
            .trust(authorities)
            .await
            .map_err(|error| unsaved(&error))?;
        // A member that hears a server gets each key by gossip, in the order that a rotation needs.
        if self.live_servers().is_empty() {
            if let Ok(key) = Key::parse(&reply.gossip_key) {
                has_changed |= self
                    .gossip
                    .adopt_key(key)
                    .await
                    .map_err(|error| unsaved(&error))?;
            }
            let joined = self.gossip.join(&reply.servers, CALL_TIMEOUT).await;
            joined.map_err(|error| {
                self.fault(
                    Vec::from_iter(error.to_string().split_whitespace()).join(" "),
                    "The servers accept its key, but gossip fails. Open their \"ports.serf_lan\" to \
                     this machine, and check that no other machine has its name",
                )
            })?;
        }
        if has_changed {
            tracing::info!("caught up with a rotation that this machine had missed");
            self.reloader.agent.sync.compare_now();
        }
        Ok(())
    }

    /// Trusts the CAs of the servers in place of those in the file that `federation join` wrote, as that
    /// command would. Returns whether they differ.
    async fn trust(&self, authorities: String) -> io::Result<bool> {
        let shared = self.reloader.shared.clone();
        let file = self
            .directory
            .join(format!("{}-agent-ca.pem", shared.plan.domain));
        let change = move || {
            let own = match in_force::read_pem(&file) {
                // The operator has taken over the CA file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                own => own?,
            };
            let pairs = successions(&own, &authorities);
            if pairs.is_empty() {
                return Ok(false);
            }
            shared.secret_files.replace(&pairs)?;
            for material in shared.materials.rpc.iter().chain(&shared.materials.https) {
                material.reload().map_err(io::Error::other)?;
            }
            Ok(true)
        };
        spawn_blocking(change).await?
    }
}

/// The CAs of a file that must give way to `current`, each with that text. The servers trust two during a
/// rotation, so a CA may be among its own successors.
fn successions(own: &str, current: &str) -> Vec<(String, String)> {
    let is_ca = |block: &&str| succession::certificate(block.as_bytes()).is_some();
    let lacks_one = in_force::secrets(current)
        .filter(is_ca)
        .any(|block| !in_force::contains(own, block));
    let (kept, retired): (Vec<_>, Vec<_>) = in_force::secrets(own)
        .filter(is_ca)
        .partition(|block| in_force::contains(current, block));
    let replaced = if retired.is_empty() && lacks_one {
        // No CA is retired, so the first one brings those that are missing.
        kept.into_iter().take(1).collect()
    } else {
        retired
    };
    replaced
        .into_iter()
        .map(|old| (old.to_owned(), current.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use causeway_certs::authority::Authority;
    use causeway_certs::in_force::Ledger;

    use super::*;

    #[test]
    fn a_huge_key_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = std::fs::File::create(dir.path().join(KEY_FILE)).unwrap();
        file.set_len(600 << 20).unwrap();
        let error = read_key(dir.path()).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than the limit of 128 MiB");
    }

    #[test]
    fn a_machine_ends_with_the_cas_of_the_servers_whichever_steps_it_has_missed() {
        let all = [(); 3].map(|()| Authority::create(30, &[], SystemTime::now()).unwrap());
        let text =
            |numbers: &[usize]| String::from_iter(numbers.iter().map(|n| all[*n].cert_pem()));
        let states: [&[usize]; 5] = [&[0], &[0, 1], &[1], &[1, 2], &[2]];
        for (at, own) in states.into_iter().enumerate() {
            for current in &states[at..] {
                let (own, current) = (text(own), text(current));
                let mut ledger = Ledger::default();
                for (old, new) in successions(&own, &current) {
                    ledger.record(&old, &new);
                }
                let after = ledger.apply(&own).unwrap_or(own);
                let [after, current] = [after, current].map(|text| {
                    BTreeSet::from_iter(in_force::secrets(&text).map(in_force::fingerprint))
                });
                assert_eq!(after, current, "from state {at}");
            }
        }
    }
}
