//! Corrects a frozen view of the agent's own datacenter with what the agent sees for itself.
//!
//! Without a leader, no failure reaches the catalog. The agent still runs its own checks, and gossip
//! still finds dead machines.

use std::collections::HashSet;
use std::sync::Arc;

use causeway_proto::catalog::{Check, ServiceHealth};
use causeway_proto::member::{MemberStatus, Members};

use super::view::ServiceView;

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
}

/// The names of the members that have failed or left.
pub(super) fn gone(members: &Members) -> HashSet<&str> {
    members
        .iter()
        .filter(|member| matches!(member.status, MemberStatus::Failed | MemberStatus::Left))
        .map(|member| member.name.as_str())
        .collect()
}

/// An instance with the checks that a leader would record; `None`: the agent knows no better.
pub(super) fn corrected(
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

/// Corrects a whole view. An agent that reaches no server may be the one that is cut off, so its
/// gossip never takes the last healthy instance away.
pub(super) fn corrected_view(
    observer: &dyn Observer,
    view: &ServiceView,
    reaches_server: bool,
) -> ServiceView {
    let without = |gone: &HashSet<&str>| {
        let correct = |old: &Arc<ServiceHealth>| {
            corrected(observer, gone, old).map_or_else(|| old.clone(), Arc::new)
        };
        ServiceView {
            instances: view.instances.iter().map(correct).collect(),
        }
    };
    let view = without(&gone(&observer.members()));
    let is_healthy =
        |one: &Arc<ServiceHealth>| one.checks.iter().all(|check| check.status != CRITICAL);
    if reaches_server || view.instances.iter().any(is_healthy) {
        view
    } else {
        without(&HashSet::new())
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::member::Member;

    use super::*;
    use crate::resolver::Matcher;
    use crate::views::fake::{check, instance};

    /// The agent of `own`, whose check has this status, and for which `dead` has failed.
    struct Agent(&'static str);

    impl Observer for Agent {
        fn node(&self) -> &str {
            "own"
        }

        fn checks(&self, _: &str) -> Option<Vec<Check>> {
            Some(vec![check(self.0)])
        }

        fn members(&self) -> Members {
            Arc::new(vec![Member {
                name: "dead".into(),
                addr: "127.0.0.1:1".parse().unwrap(),
                tags: Default::default(),
                status: MemberStatus::Failed,
            }])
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
        for (status, reaches_server, expected) in [
            ("passing", true, "own"),
            ("passing", false, "own"),
            ("critical", true, ""),
            ("critical", false, "dead"),
        ] {
            let view = corrected_view(&Agent(status), &frozen, reaches_server);
            let healthy: String = Matcher::default()
                .select("dc1", &view)
                .map(|one| one.instance.node.clone().unwrap().name)
                .collect();
            assert_eq!(healthy, expected, "{status}, {reaches_server}");
        }
    }
}
