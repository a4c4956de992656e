//! Faults of a simulated datacenter: how each is injected and ended, and whether the datacenter has
//! recovered.

use std::time::Duration;

use causeway_gossip::retry_join::{JoinSchedule, MAX_RETRY_DELAY};
use causeway_testkit::raft_model::Image;
use rand::RngExt;

use super::{Datacenter, DatacenterEvent, HOST_COUNT, SERVER_COUNT, Server, index_of};

impl Datacenter {
    /// Blocks messages from the first machines to the second ones.
    pub(crate) fn cut(&mut self, from: &[usize], to: &[usize], time: Duration) {
        for (from, to) in from
            .iter()
            .flat_map(|from| to.iter().map(move |to| (*from, *to)))
            .filter(|(a, b)| a != b)
        {
            *self.cut.entry((from, to)).or_default() += 1;
            self.push(time, DatacenterEvent::Heal(from, to));
        }
    }

    /// Makes the check of the service fail, as the next registrations say.
    pub(crate) fn fail_service(&mut self, time: Duration) {
        self.failing_until = self.failing_until.max(self.now + time);
    }

    pub(crate) fn storm(&mut self, time: Duration) {
        self.storms += 1;
        self.push(time, DatacenterEvent::EndStorm);
    }

    pub(crate) fn pause(&mut self, at: usize, time: Duration) {
        self.next.set(None);
        let host = &mut self.hosts[at];
        host.paused = host.paused.max(self.now + time);
    }

    /// Sets the offset of a machine's wall clock.
    pub(crate) fn set_clock(&mut self, at: usize, clock_offset: i64) {
        self.hosts[at].clock_offset = clock_offset;
    }

    /// Kills a machine and restarts it later. Its disk keeps a part of the unsynced writes.
    pub(crate) fn kill(&mut self, at: usize, time: Duration) {
        if !self.hosts[at].up {
            return;
        }
        self.hosts[at].up = false;
        self.push(time, DatacenterEvent::Start(at));
    }

    /// Loses a machine and gives its slot and address to another one later. Servers are lost only
    /// while the others can do without them.
    pub(crate) fn replace(&mut self, at: usize, time: Duration) {
        if !self.hosts[at].up || (at < SERVER_COUNT && !self.can_lose_a_server()) {
            return;
        }
        let raft = self.hosts[at].identity.raft + HOST_COUNT;
        let name = self.name_of(raft);
        let host = &mut self.hosts[at];
        (host.identity.name, host.identity.raft, host.server) = (name, raft, None);
        self.kill(at, time);
    }

    pub(super) fn start(&mut self, at: usize) {
        if self.hosts[at].up {
            return;
        }
        let identity = self.hosts[at].identity.clone();
        let clock_offset = self.hosts[at].clock_offset;
        let gossip = self.gossip(at, &identity, clock_offset);
        let random = self.rng.random();
        let disk = self.hosts[at]
            .server
            .take()
            .map_or_else(Image::default, |server| server.raft.crash(random));
        let server = (at < SERVER_COUNT).then(|| self.server(&identity, disk));
        let host = &mut self.hosts[at];
        (
            host.gossip,
            host.members_changed,
            host.server,
            host.up,
            host.paused,
        ) = (gossip, true, server, true, self.now);
        host.joins = JoinSchedule::new(MAX_RETRY_DELAY, 0);
        host.incarnation += 1;
        let incarnation = host.incarnation;
        self.event(format_args!("{} starts", identity.name));
        self.push(Duration::ZERO, DatacenterEvent::Join { at, incarnation });
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        let now = self.now;
        self.next.set(None);
        self.queue.retain(|_, what| {
            !matches!(
                what,
                DatacenterEvent::Heal(..) | DatacenterEvent::EndStorm | DatacenterEvent::Start(_)
            )
        });
        self.cut.clear();
        self.storms = 0;
        for at in 0..HOST_COUNT {
            self.hosts[at].paused = self.hosts[at].paused.min(now);
            self.start(at);
        }
        self.healed = Some(self.request_count + 1);
    }

    /// Why the datacenter has not recovered yet.
    pub(crate) fn unrecovered(&self) -> Option<String> {
        let name = &self.name;
        if !self.served {
            return Some(format!("{name} takes no writes"));
        }

        // The cheap check first, since this runs repeatedly.
        if let Some(at) = self
            .hosts
            .iter()
            .position(|host| host.gossip.active() != HOST_COUNT - 1)
        {
            return Some(format!(
                "at {name}-{at} {} of {HOST_COUNT} members answer",
                self.hosts[at].gossip.active() + 1
            ));
        }

        for (at, host) in self.hosts.iter().enumerate() {
            let members = host.gossip.members();
            let alive = members.iter().filter(|member| member.is_alive()).count();
            if alive != HOST_COUNT {
                return Some(format!(
                    "at {name}-{at} {alive} of {HOST_COUNT} members are alive"
                ));
            }
        }

        if let Some(reason) = self.missing_members() {
            return Some(reason);
        }
        let servers: Vec<&Server> = self
            .hosts
            .iter()
            .filter_map(|host| host.server.as_ref())
            .collect();
        let entries = |server: &Server| server.store.state().kv_list("").0;
        let first = entries(servers[0]);
        if let Some(at) = (1..SERVER_COUNT).find(|at| entries(servers[*at]) != first) {
            return Some(format!("servers 0 and {at} of {name} have different keys"));
        }
        let lost = self
            .written
            .iter()
            .find(|key| index_of(&servers[0].store.state(), key) == 0);
        lost.map(|key| format!("{name} has lost {key}, which was acknowledged"))
    }
}
