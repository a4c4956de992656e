//! Corrects a frozen view of the agent's own datacenter with what the agent sees for itself.
//!
//! Without a leader, no failure reaches the catalog. The agent still runs its own checks, and gossip
//! still finds dead machines.

use std::borrow::Borrow;
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use causeway_proto::catalog::{Check, ServiceHealth};
use causeway_proto::member::{MemberStatus, Members};
use futures::stream::BoxStream;

/// The check with which the leader reports the result of gossip.
const MEMBER_CHECK: &str = "serfHealth";
const CRITICAL: &str = "critical";

/// The sources of an agent's own knowledge.
pub trait Observer: Send + Sync {
    /// The name of the agent's node.
    fn node(&self) -> &str;
    /// The checks of that node and of one of its services; `None`: the agent has no such service.
    fn checks(&self, service_id: &str) -> Option<Vec<Check>>;
    /// The members of the datacenter.
    fn members(&self) -> Members;
    /// Yields whenever the checks or the members may have changed.
    fn changes(&self) -> BoxStream<'static, ()>;
}

/// The names of the members that have failed or left.
fn gone(members: &Members) -> HashSet<&str> {
    members
        .iter()
        .filter(|member| matches!(member.status, MemberStatus::Failed | MemberStatus::Left))
        .map(|member| member.name.as_str())
        .collect()
}

/// An instance with the checks that a leader would record; `None`: the agent knows no better.
fn corrected(
    observer: &dyn Observer,
    gone: &HashSet<&str>,
    instance: &ServiceHealth,
) -> Option<ServiceHealth> {
    let node = instance.node.as_ref()?.name.as_str();
    let is_of_member = |check: &&Check| check.id == MEMBER_CHECK;
    let checks = if node == observer.node() {
        let own = observer.checks(&instance.service.as_ref()?.id)?;
        // The catalog's copy has the indexes and times.
        let as_recorded = |check: Check| {
            let same = instance
                .checks
                .iter()
                .find(|old| old.id == check.id && old.status == check.status);
            same.cloned().unwrap_or(check)
        };
        instance
            .checks
            .iter()
            .filter(is_of_member)
            .cloned()
            .chain(own.into_iter().map(as_recorded))
            .collect()
    } else if gone.contains(node) {
        let mut checks = instance.checks.clone();
        let check = checks.iter_mut().find(|check| check.id == MEMBER_CHECK)?;
        CRITICAL.clone_into(&mut check.status);
        "Agent not live or unreachable".clone_into(&mut check.output);
        checks
    } else {
        return None;
    };
    Some(ServiceHealth {
        checks,
        ..instance.clone()
    })
}

/// Corrects the instances of a service, and returns a fingerprint of the changes; 0: there are none.
///
/// An agent that reaches no server, or has lost most members, may be on the side that is cut off.
/// Its gossip then never takes the last healthy instance away.
pub(super) fn correct<E: Borrow<ServiceHealth> + From<ServiceHealth>>(
    observer: &dyn Observer,
    instances: &mut [E],
    reaches_server: bool,
) -> u64 {
    let members = observer.members();
    let without = |gone: &HashSet<&str>| -> Vec<Option<ServiceHealth>> {
        let correct = |old: &E| corrected(observer, gone, old.borrow());
        instances.iter().map(correct).collect()
    };
    let mut changes = without(&gone(&members));
    let count = |status| {
        members
            .iter()
            .filter(|member| member.status == status)
            .count()
    };
    let may_be_cut_off =
        !reaches_server || count(MemberStatus::Failed) > count(MemberStatus::Alive);
    let has_healthy = changes.iter().zip(&*instances).any(|(new, old)| {
        let checks = &new.as_ref().unwrap_or(old.borrow()).checks;
        checks.iter().all(|check| check.status != CRITICAL)
    });
    if may_be_cut_off && !has_healthy {
        changes = without(&HashSet::new());
    }

    let mut fingerprint = 0_u64;
    for (new, old) in changes.into_iter().zip(instances) {
        if let Some(new) = new {
            let change = health_hash(&new).wrapping_sub(health_hash((*old).borrow()));
            fingerprint = fingerprint.wrapping_add(change);
            // Otherwise, only the order of its checks would differ, which no index tells a watcher.
            if change != 0 {
                *old = new.into();
            }
        }
    }
    fingerprint
}

/// Hashes the states of an instance's checks, in any order.
fn health_hash(instance: &ServiceHealth) -> u64 {
    let node = instance.node.as_ref().map(|node| &node.name);
    instance.checks.iter().fold(0, |sum, check| {
        let mut hasher = DefaultHasher::new();
        (node, &check.id, &check.status).hash(&mut hasher);
        sum.wrapping_add(hasher.finish())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use causeway_proto::member::Member;

    use super::*;
    use crate::resolver::Matcher;
    use crate::views::ServiceView;
    use crate::views::fake::{check, instance};

    /// The agent of `own`, whose check has this status, and for which `dead` has failed. It sees
    /// this many live members.
    struct Agent(&'static str, usize);

    impl Observer for Agent {
        fn node(&self) -> &str {
            "own"
        }

        fn checks(&self, _: &str) -> Option<Vec<Check>> {
            Some(vec![check(self.0)])
        }

        fn changes(&self) -> BoxStream<'static, ()> {
            Box::pin(futures::stream::empty())
        }

        fn members(&self) -> Members {
            let member = |name: &str, status| Member {
                name: name.into(),
                addr: "127.0.0.1:1".parse().unwrap(),
                tags: Default::default(),
                status,
            };
            let mut all = vec![member("alive", MemberStatus::Alive); self.1];
            all.extend(["dead", "server"].map(|name| member(name, MemberStatus::Failed)));
            Arc::new(all)
        }
    }

    #[test]
    fn own_checks_and_gossip_correct_a_frozen_view() {
        let on = |node| {
            let mut one = instance(node, "10.0.0.1", "web", "web", 80);
            one.checks.push(Check {
                id: MEMBER_CHECK.into(),
                ..check("passing")
            });
            Arc::new(one)
        };
        let frozen = ServiceView {
            instances: vec![on("own"), on("dead")],
        };
        let mut recorded = Arc::unwrap_or_clone(on("own"));
        recorded.checks.insert(0, check("passing"));
        let mut unchanged = [recorded.clone()];
        assert_eq!(correct(&Agent("passing", 2), &mut unchanged, true), 0);
        assert_eq!(unchanged, [recorded]);

        for (status, reaches_server, alive, expected) in [
            ("passing", true, 2, "own"),
            ("passing", false, 2, "own"),
            ("critical", true, 2, ""),
            ("critical", true, 1, "dead"),
            ("critical", false, 2, "dead"),
        ] {
            let mut view = frozen.clone();
            let mut apply = || correct(&Agent(status, alive), &mut view.instances, reaches_server);
            assert_eq!([apply() == 0, apply() == 0], [false, true]);
            let healthy: String = Matcher::default()
                .select("dc1", &view)
                .map(|one| one.instance.node.clone().unwrap().name)
                .collect();
            assert_eq!(healthy, expected, "{status}, {reaches_server}");
        }
    }
}
