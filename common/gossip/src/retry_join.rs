//! Schedule of joins by `retry_join`: the addresses that a node contacts, and the delays between
//! its attempts.
//!
//! Until another node has answered, a node contacts all addresses. Afterwards it goes on with those
//! that belong to no live member. Otherwise nodes that reach only each other at first would stay a
//! pool of their own, since members contact only nodes that they have heard of.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use causeway_proto::member::Member;
use causeway_util::backoff;

/// Delay after the first attempt. It doubles with each further one.
pub const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Longest delay between attempts in a small pool, unless `retry_interval` is longer.
pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Up to twice this number of live members, a pool is small. Each doubling adds as much to the
/// longest delay, so that ten thousand members do not flood an address that is no longer in use.
/// Pools that are apart find each other by the delays of the smaller one.
const SMALL_POOL_MEMBERS: usize = 32;

/// See the module.
#[derive(Debug, Clone)]
pub struct JoinSchedule {
    interval: Duration,
    max: u32,
    has_joined: bool,
    /// Number of attempts since the start or the first join.
    attempts: u32,
    /// Advertised addresses of the nodes that answered, by the address contacted. They differ
    /// behind NAT or a load balancer.
    advertised: BTreeMap<SocketAddr, SocketAddr>,
}

impl JoinSchedule {
    /// `interval`: longest delay until the first join; `max`: number of attempts until then, 0:
    /// unlimited.
    pub fn new(interval: Duration, max: u32) -> Self {
        Self {
            interval,
            max,
            has_joined: false,
            attempts: 0,
            advertised: BTreeMap::new(),
        }
    }

    /// The addresses to contact, of all that `retry_join` resolves to now: those that belong to no
    /// live member. `members` includes this node.
    pub fn targets(&mut self, all: &[SocketAddr], members: &[Member]) -> Vec<SocketAddr> {
        self.advertised.retain(|addr, _| all.contains(addr));
        let is_member = |addr: &SocketAddr| {
            let addr = self.advertised.get(addr).unwrap_or(addr);
            members
                .iter()
                .any(|member| member.is_alive() && member.addr == *addr)
        };
        let mut targets: Vec<SocketAddr> = all
            .iter()
            .copied()
            .filter(|addr| !is_member(addr))
            .collect();
        targets.sort_unstable();
        targets.dedup();
        targets
    }

    /// Records that the node at an address answered, and the address that it advertises.
    pub fn answered(&mut self, addr: SocketAddr, advertised: SocketAddr) {
        if addr == advertised {
            self.advertised.remove(&addr);
        } else {
            self.advertised.insert(addr, advertised);
        }
    }

    /// Records an attempt, and returns the delay before the next one. `None`: no node was joined in
    /// the permitted number of attempts. `jitter`: from 0 to 1.
    pub fn next_delay(
        &mut self,
        has_joined: bool,
        members: &[Member],
        jitter: f64,
    ) -> Option<Duration> {
        if has_joined && !self.has_joined {
            self.has_joined = true;
            self.attempts = 0;
        }
        self.attempts = self.attempts.saturating_add(1);
        if !self.has_joined && self.max != 0 && self.attempts >= self.max {
            return None;
        }
        let mut first = MIN_RETRY_DELAY;
        let mut longest = self.interval;
        if self.has_joined {
            // Many nodes may have started at once.
            let alive = members.iter().filter(|member| member.is_alive()).count();
            let pools = u32::try_from(alive / SMALL_POOL_MEMBERS)
                .unwrap_or(u32::MAX)
                .max(1);
            longest = longest
                .max(MAX_RETRY_DELAY)
                .saturating_mul(1 + pools.ilog2());
            first = first.saturating_mul(pools).min(longest);
        }
        Some(backoff::delay(first, longest, self.attempts, jitter))
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::member::MemberStatus;

    use super::*;

    fn addr(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 8301).into()
    }

    fn member(last: u8, status: MemberStatus) -> Member {
        Member {
            name: format!("n{last}"),
            addr: addr(last),
            tags: BTreeMap::new(),
            status,
        }
    }

    fn schedule(max: u32) -> JoinSchedule {
        JoinSchedule::new(Duration::from_secs(10), max)
    }

    #[test]
    fn addresses_without_a_live_member_are_contacted() {
        let members = [
            member(1, MemberStatus::Alive),
            member(2, MemberStatus::Alive),
            member(3, MemberStatus::Failed),
            member(4, MemberStatus::Left),
        ];
        let all = [5, 4, 3, 2, 1, 5].map(addr);
        assert_eq!(schedule(0).targets(&all, &members), [3, 4, 5].map(addr));
        assert!(schedule(0).targets(&all[3..5], &members).is_empty());
    }

    #[test]
    fn members_are_known_by_other_addresses_too() {
        let own = member(1, MemberStatus::Alive);
        let far = member(2, MemberStatus::Alive);
        let mut schedule = schedule(0);
        // A load balancer, and another address of this node.
        let all = [8, 9].map(addr);
        schedule.answered(addr(8), addr(2));
        schedule.answered(addr(9), addr(1));
        assert!(
            schedule
                .targets(&all, &[own.clone(), far.clone()])
                .is_empty()
        );
        assert_eq!(
            schedule.targets(&all, std::slice::from_ref(&own)),
            [addr(8)]
        );
        // Now a node of its own is there.
        schedule.answered(addr(8), addr(8));
        assert_eq!(
            schedule.targets(&all, &[own.clone(), far.clone()]),
            [addr(8)]
        );
        // What a name no longer resolves to is forgotten.
        schedule.targets(&[], &[]);
        assert_eq!(schedule.targets(&all, &[own, far]), all);
    }

    #[test]
    fn attempts_are_limited_until_the_first_join() {
        let mut schedule = schedule(3);
        let mut delay = |has_joined| schedule.next_delay(has_joined, &[], 1.0);
        let ms = |ms| Some(Duration::from_millis(ms));
        assert_eq!([delay(false), delay(false)], [ms(250), ms(500)]);
        assert_eq!(
            [delay(true), delay(false), delay(false), delay(false)],
            [ms(250), ms(500), ms(1000), ms(2000)]
        );
        let mut lonely = self::schedule(3);
        assert_eq!(
            [false; 3].map(|joined| lonely.next_delay(joined, &[], 1.0)),
            [ms(250), ms(500), None]
        );
    }

    #[test]
    fn pauses_grow_up_to_a_limit_that_depends_on_the_pool() {
        let longest = |interval: u64, alive: usize, has_joined: bool| {
            let mut schedule = JoinSchedule::new(Duration::from_secs(interval), 0);
            let members = vec![member(1, MemberStatus::Alive); alive];
            (0..100)
                .map(|_| schedule.next_delay(has_joined, &members, 1.0).unwrap())
                .max()
                .unwrap()
                .as_secs()
        };
        assert_eq!(
            [
                longest(10, 1, false),
                longest(10, 1, true),
                longest(10, 63, true)
            ],
            [10, 30, 30]
        );
        assert_eq!(
            [
                longest(10, 64, true),
                longest(10, 10_000, true),
                longest(60, 1, true)
            ],
            [60, 270, 60]
        );
    }
}
