//! Servers of a simulated datacenter: how they bootstrap a cluster, and how its leader keeps Raft's
//! membership and the catalog in line with gossip. The decisions are the product's code.
//!
//! The leader's loops that gather the facts and carry the decisions out are models.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::{Node, Service};
use causeway_proto::command::Command;
use causeway_proto::member::Member;
use causeway_server::consensus::types::Peer;
use causeway_server::feature;
use causeway_server::leader::autopilot::{
    HealthHistory, LeaderState, ObservedServer, Report, stabilization,
};
use causeway_server::leader::peers::bootstrap::{self, Bootstrap, Probe};
use causeway_server::leader::peers::{self, Candidate, Change, Configuration, Rules, Tracker};
use causeway_server::leader::reconcile::{self, CatalogNode, SERF_HEALTH};
use causeway_server::store::State;
use causeway_server::store::autopilot::defaults;
use causeway_testkit::raft_model::{LEASE_DURATION, Members};
use rand::RngExt;

use super::{Datacenter, DatacenterEvent, HOST_COUNT, SERVER_COUNT, Server};

/// What a leader remembers of the servers during its term.
pub(super) struct LeaderTerm {
    term: u64,
    since: Instant,
    tracker: Tracker,
    health: HealthHistory,
}

/// The catalog's entry for a machine.
fn known(state: &State, name: &str) -> Option<CatalogNode> {
    let row = state.node(name)?;
    let serf = row
        .checks()
        .find(|check| check.id == SERF_HEALTH && check.service_id.is_empty());
    let server = row.services().find(|service| service.id == "consul");
    Some(CatalogNode {
        node: Node::clone(row.node()),
        serf: serf.map(|check| check.status.clone()),
        server: server.map(|service| Service::clone(service)),
    })
}

impl Datacenter {
    /// Name of the machine with this Raft ID.
    pub(super) fn name_of(&self, id: usize) -> String {
        match (id % HOST_COUNT, id / HOST_COUNT) {
            (at, 0) => format!("{}-{at}", self.name),
            (at, replacement) => format!("{}-{at}-{replacement}", self.name),
        }
    }

    fn peer(&self, id: usize) -> Peer {
        let node = self.name_of(id);
        let ip = self.address(id % HOST_COUNT).ip();
        Peer {
            uuid: node.clone(),
            node,
            address: SocketAddr::new(ip, 8300).to_string(),
        }
    }

    /// The server with this ID, if it can be called from `at`.
    fn answering(&self, at: usize, id: usize) -> Option<&Server> {
        let there = id % HOST_COUNT;
        let answers = at == there || (self.passes(at, there) && self.passes(there, at));
        self.hosts[there]
            .server
            .as_ref()
            .filter(|server| answers && server.raft.id() == id)
    }

    /// Periodic check of a server, twice a second.
    pub(super) fn check_membership(&mut self, at: usize) {
        if !self.runs(at) {
            return;
        }
        let members = self.hosts[at].gossip.members();
        let servers = peers::servers(&members, &self.name);
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        if server.raft.members().voters.is_empty() {
            self.try_bootstrap(at, &servers);
        } else if server.raft.is_ready() {
            self.reconcile_voters(at, &servers);
            self.reconcile_catalog(at, &members);
        } else {
            server.leader_term = None;
        }
        self.drive_raft(at);
    }

    /// A server without a cluster asks the others for one, and may bootstrap it.
    fn try_bootstrap(&mut self, at: usize, servers: &[Candidate]) {
        let probe = |server: &Candidate| {
            let there = self.answering(at, usize::try_from(server.id).ok()?)?;
            let is_fresh = there.raft.members().voters.is_empty();
            Some((
                server.id,
                if is_fresh {
                    Probe::Fresh
                } else {
                    Probe::Initialised
                },
            ))
        };
        let probes: HashMap<u64, Probe> = servers.iter().filter_map(probe).collect();
        let own = self.hosts[at].identity.raft as u64;
        let incarnation = self.hosts[at].incarnation;
        if let Bootstrap::Begin(voters) = bootstrap::decide(own, servers, &probes) {
            let voters = voters
                .into_keys()
                .filter_map(|id| usize::try_from(id).ok())
                .collect();
            // The cluster may change between the responses and the decision.
            let later = if self.rng.random_bool(0.9) {
                self.random_delay(100, 10_000)
            } else {
                self.random_delay(100, 1_000_000)
            };
            self.push(
                later,
                DatacenterEvent::StartCluster {
                    at,
                    incarnation,
                    voters,
                },
            );
        }
    }

    /// Bootstraps a cluster as decided.
    pub(super) fn start_cluster(&mut self, at: usize, incarnation: u64, voters: BTreeSet<usize>) {
        let now = self.now;
        if !self.hosts[at].up || self.hosts[at].incarnation != incarnation {
            return;
        }
        if let Some(server) = self.hosts[at]
            .server
            .as_mut()
            .filter(|server| server.raft.members().voters.is_empty())
        {
            server.raft.bootstrap(now, voters);
            self.event(format_args!("server {at} begins a cluster"));
            self.drive_raft(at);
        }
    }

    /// The leader adjusts Raft's membership to the existing servers.
    fn reconcile_voters(&mut self, at: usize, servers: &[Candidate]) {
        let now = self.start + self.now;
        let config = defaults();
        let unix_ms = self.wall_ms(at);
        let raises = self.rng.random_bool(0.05);
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        let term = server.raft.term();
        let own = server.raft.id();
        let last = server.raft.last();
        let before = server
            .leader_term
            .take()
            .filter(|leader_term| leader_term.term == term);
        let mut leader_term = before.unwrap_or_else(|| LeaderTerm {
            term,
            since: now,
            tracker: Tracker::default(),
            health: HealthHistory::default(),
        });
        let Some(server) = &self.hosts[at].server else {
            return;
        };
        let members = server.raft.members();
        let all: Vec<usize> = members.voters.union(&members.learners).copied().collect();
        let seen = all.iter().map(|id| {
            let gossip = servers.iter().find(|server| server.id == *id as u64);
            let report = self.answering(at, *id).map(|server| Report {
                is_current: true,
                last_contact: if *id == own {
                    Duration::ZERO
                } else {
                    self.contact(id % HOST_COUNT)
                },
                term: server.raft.term(),
                last: server.raft.last(),
            });
            ObservedServer {
                id: *id as u64,
                peer: self.peer(*id),
                status: gossip.map(|server| server.status),
                version: String::new(),
                feature_level: gossip.map_or(0, |server| server.feature_level),
                voter: members.voters.contains(id),
                report,
            }
        });
        let leader = LeaderState {
            id: own as u64,
            term,
            last,
            lease: LEASE_DURATION,
            unix_ms,
        };
        leader_term
            .health
            .record_health(now, leader, &config, &seen.collect::<Vec<_>>());
        let configuration = Configuration {
            voters: members.voters.iter().map(|id| *id as u64).collect(),
            is_joint: false,
            peers: all.iter().map(|id| (*id as u64, self.peer(*id))).collect(),
            matched: server
                .raft
                .matched()
                .map(|(id, index)| (id as u64, index))
                .collect(),
            last,
        };
        let rules = Rules {
            cleanup: config.cleanup_dead_servers,
            max_trailing: config.max_trailing_logs,
            stable: leader_term
                .health
                .stable(now, stabilization(&config, now - leader_term.since)),
            feature_level: server.store.state().feature_level(),
            ..Rules::default()
        };
        let change = leader_term
            .tracker
            .next(now, own as u64, servers, &configuration, &rules);
        let mut next = members.clone();
        if let Some(server) = &mut self.hosts[at].server {
            server.leader_term = Some(leader_term);
        }

        if let Some(change) = change {
            self.detail(format_args!(
                "server {at} changes who is in the cluster: {change:?}"
            ));
            let id = |id: u64| usize::try_from(id).expect("identities are small here");
            match change {
                Change::AddLearner(new, _) => next.learners.extend([id(new)]),
                Change::Promote(learner) => {
                    next.learners.remove(&id(learner));
                    next.voters.insert(id(learner));
                }
                Change::Remove(gone) => {
                    next.learners.remove(&id(gone));
                    next.voters.remove(&id(gone));
                }
                Change::Finish => panic!("{}: the model has no joint configurations", self.name),
                Change::Update(server_id, peer) => {
                    panic!(
                        "{}: server {server_id} has not moved to {peer:?}",
                        self.name
                    )
                }
            }
            let now = self.now;
            if let Some(server) = &mut self.hosts[at].server {
                server.raft.change(now, next);
            }
        }

        // The raise comes late, so that other writes meet it.
        if raises {
            self.raise(at, feature::KNOWN);
        }
    }

    /// Raises the datacenter's feature level. Returns whether it is reached.
    fn raise(&mut self, at: usize, level: u32) -> bool {
        if self
            .store(at)
            .is_some_and(|store| store.state().feature_level() >= level)
        {
            return true;
        }
        let now = self.now;
        let Some(server) = &mut self.hosts[at].server else {
            return false;
        };
        let raise = Rc::new(feature::raise(level));
        server.raft.propose(now, raise).is_some()
    }

    /// Writes a command as a leader does, after raising the feature level if needed. Returns its
    /// term and index.
    pub(super) fn write(&mut self, at: usize, command: Command) -> Option<(u64, u64)> {
        if !self.raise(at, feature::needed(&command)) {
            return None;
        }
        let now = self.now;
        self.hosts[at]
            .server
            .as_mut()?
            .raft
            .propose(now, Rc::new(command))
    }

    /// The leader updates the catalog from gossip.
    fn reconcile_catalog(&mut self, at: usize, members: &[Member]) {
        let Some(store) = self.store(at) else { return };
        let state = store.state();
        let own = &self.hosts[at].identity.name;
        let commands_for = |member: &Member| {
            reconcile::member(member, members, known(&state, &member.name).as_ref(), own)
        };
        let commands: Vec<Command> = members.iter().flat_map(commands_for).collect();
        for command in commands {
            self.write(at, command);
        }
    }

    /// Whether the cluster can do without any one of its servers.
    pub(super) fn can_lose_a_server(&self) -> bool {
        let servers = &self.hosts[..SERVER_COUNT];
        let all: BTreeSet<usize> = servers.iter().map(|host| host.identity.raft).collect();
        let leads = |server: &Server| {
            server.raft.is_ready() && server.raft.is_agreed() && server.raft.members().voters == all
        };
        servers.iter().all(|host| host.up)
            && servers
                .iter()
                .filter_map(|host| host.server.as_ref())
                .any(leads)
    }

    /// What Raft's membership or the catalog lacks of the existing machines.
    pub(super) fn missing_members(&self) -> Option<String> {
        let name = &self.name;
        let expected: BTreeSet<usize> = self.hosts[..SERVER_COUNT]
            .iter()
            .map(|host| host.identity.raft)
            .collect();
        for (at, server) in self
            .hosts
            .iter()
            .enumerate()
            .filter_map(|(at, host)| Some((at, host.server.as_ref()?)))
        {
            let Members { voters, learners } = server.raft.members();
            if *voters != expected || !learners.is_empty() {
                return Some(format!(
                    "for server {at} of {name} {voters:?} vote, not {expected:?}, and {learners:?} learn"
                ));
            }
            let state = server.store.state();
            let is_there = |host: &&super::Host| {
                known(&state, &host.identity.name)
                    .and_then(|known| known.serf)
                    .as_deref()
                    == Some("passing")
            };
            if let Some(host) = self.hosts.iter().find(|host| !is_there(host)) {
                return Some(format!(
                    "the catalog at server {at} of {name} does not have {}",
                    host.identity.name
                ));
            }
        }
        None
    }
}
