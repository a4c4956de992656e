//! Findings from the health checks in the catalog: on nodes, services, roles, quorums and the sync
//! with Kubernetes.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::catalog::Check;
use causeway_proto::findings::{Kind, MAINTENANCE, ROLE_KEY, STANDBY, mark_maintenance};
use causeway_proto::health::ServiceHealthRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::meta::Meta;
use causeway_proto::selector::PEERS_KEY;
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::shell;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::QUESTION_TIMEOUT;
use crate::gateways::client::client;
use crate::primary::Parts;
use crate::store::SERF_CHECK;
use crate::store::{Instance, State};

/// Findings on checks that a report lists. One more stands for the rest.
const MAX_FINDINGS: usize = 200;
/// Roles whose holders one report looks for. Further ones count as ordinary services.
const MAX_ROLES: usize = 64;
/// Datacenters that are asked for the holder of one role.
const MAX_ROLE_DATACENTERS: usize = 16;
const CRITICAL: &str = "critical";
const SEE_CHECKS: &str = "Look for the cause in the output of its health checks";

fn instances<'a>(state: &'a State, service: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
    let row = state.service(service);
    row.into_iter()
        .flat_map(|row| row.instances().values())
        .map(|it| &**it)
}

fn is_up(state: &State, service: &str) -> bool {
    instances(state, service).any(|it| it.checks.iter().all(|check| check.status != CRITICAL))
}

/// Also returns the checks that are not passing.
pub(super) async fn findings(parts: &Parts, state: &State) -> (Vec<Finding>, Vec<Check>) {
    let own = &parts.datacenter;
    let mut checks = Vec::new();
    for row in state.inventory("").0 {
        let failing = row.checks().filter(|it| it.status != "passing");
        checks.extend(failing.map(|it| Check {
            definition: None,
            ..Check::clone(it)
        }));
    }
    mark_maintenance(&mut checks);

    // The check that has been failing for longest, of each node and of each service.
    let mut nodes: BTreeMap<&str, &Check> = BTreeMap::new();
    let mut services: BTreeMap<&str, &Check> = BTreeMap::new();
    let mut unplanned = Vec::from_iter(checks.iter().filter(|it| it.status != MAINTENANCE));
    unplanned.sort_by_key(|it| it.status_time_ms);
    for check in unplanned {
        match check.service_name.as_str() {
            "" => nodes.entry(&check.node).or_insert(check),
            service => services.entry(service).or_insert(check),
        };
    }
    let mut findings = Vec::new();
    let mut hosted = BTreeSet::new();
    for (node, check) in nodes {
        // A failing node is one finding, apart from the services that it takes down.
        for service in state.node(node).into_iter().flat_map(|row| row.services()) {
            if hosted.insert(&service.name) && !is_up(state, &service.name) {
                services.entry(&service.name).or_insert(check);
            }
        }
        let is_dead = state.node(node).is_some_and(|row| {
            row.checks()
                .any(|it| it.id == SERF_CHECK && it.status == CRITICAL)
        });
        let advice = match is_dead {
            true => format!(
                "Start its agent. If the machine is gone for good, retire it with `causeway force-leave -prune {}` in {own}",
                shell::word(node)
            ),
            false => SEE_CHECKS.to_owned(),
        };
        let finding = Finding::new(
            Kind::Node,
            Severity::Warning,
            node,
            format!("the node {node} is failing in {own}"),
        )
        .since(check.status_time_ms)
        .costs(
            "Lookups avoid its instances while one of its checks is critical",
            advice,
        );
        findings.push(Finding {
            node: node.to_owned(),
            ..finding
        });
    }

    let mut roles = Vec::new();
    for (service, check) in services {
        let among = instances(state, service).find_map(|it| it.service.meta.get(ROLE_KEY));
        match among.filter(|_| roles.len() < MAX_ROLES) {
            Some(among) => roles.push(role(parts, state, service, among)),
            None => findings.push(Finding {
                service: service.to_owned(),
                ..of_service(own, service, is_up(state, service), check).since(check.status_time_ms)
            }),
        }
    }
    let roles = join_all(roles).await;
    for check in checks.iter_mut().filter(|it| it.status == CRITICAL) {
        if roles
            .iter()
            .any(|it| it.service == check.service_name && it.severity() == Severity::Note)
        {
            STANDBY.clone_into(&mut check.status);
        }
    }
    findings.extend(roles);
    findings.extend(unwatched_quorums(own, state));

    // Failing applications must not push Causeway's own faults out of the list.
    findings.sort_by_key(|it| (it.is_application(), it.severity().rank()));
    let rest = findings.split_off(findings.len().min(MAX_FINDINGS));
    findings.extend(rest.first().map(|worst| {
        let summary = format!(
            "{} more services and nodes are affected in {own}",
            rest.len()
        );
        Finding::new(
            worst
                .kind()
                .filter(|it| !it.is_application())
                .unwrap_or(Kind::Service),
            worst.severity(),
            own,
            summary,
        )
        .costs("They have fewer healthy instances, or none", SEE_CHECKS)
    }));
    (findings, checks)
}

fn of_service(own: &str, service: &str, is_up: bool, check: &Check) -> Finding {
    let severity = if is_up {
        Severity::Warning
    } else {
        Severity::Failure
    };
    let quorum = service
        .strip_prefix("quorum-")
        .and_then(|rest| rest.strip_suffix("-health"));
    let (name, summary, impact, advice) = match (quorum, service, is_up) {
        (Some(quorum), _, false) => (
            Kind::Quorum,
            format!("the quorum {quorum} has no leader in {own}"),
            "Programs there can neither take nor keep a lock",
            "Start its members, and restore the links between their datacenters",
        ),
        (Some(quorum), _, true) => (
            Kind::Quorum,
            format!("the certificates of the quorum {quorum} expire soon in {own}"),
            "The quorum stops when they expire",
            "Follow \"Renew the certificates\" in docs/quorum.md",
        ),
        (None, "causeway-sync", _) => (
            Kind::Kubernetes,
            format!("Services of Kubernetes are stale or missing in {own}"),
            "Lookups may return pods that are gone, and miss new ones",
            SEE_CHECKS,
        ),
        (None, _, false) => (
            Kind::Service,
            format!("{service} is down in {own}"),
            "It has no healthy instance there",
            SEE_CHECKS,
        ),
        (None, _, true) => (
            Kind::Service,
            format!("{service} is degraded in {own}"),
            "Some of its instances fail or warn",
            SEE_CHECKS,
        ),
    };
    let finding = Finding::new(name, severity, service, summary).costs(impact, advice);
    match check.service_name.is_empty() {
        true => finding.because("its node is failing"),
        false => finding,
    }
}

/// Looks for the holder of a role as a program would, with the DNS token.
async fn role(parts: &Parts, state: &State, service: &str, among: &str) -> Finding {
    let own = parts.datacenter.as_str();
    let finding = |severity, summary: String| Finding {
        service: service.to_owned(),
        ..Finding::new(Kind::Role, severity, service, summary)
    };
    let held = |holder: &str| {
        finding(
            Severity::Note,
            format!("{service} is held in {holder}, and its other instances stand by"),
        )
    };
    if is_up(state, service) {
        return held(own);
    }

    let mut answers = FuturesUnordered::new();
    for name in among.split(',').take(MAX_ROLE_DATACENTERS) {
        let name = name.trim().to_lowercase();
        if name != own {
            answers.push(async move { (is_up_in(parts, &name, service).await, name) });
        }
    }
    let mut silent = Vec::new();
    while let Some((answer, name)) = answers.next().await {
        match answer {
            Some(true) => return held(&name),
            Some(false) => {}
            None => silent.push(name),
        }
    }
    let impact = "Programs there find no healthy instance of it";
    if silent.is_empty() {
        return finding(
            Severity::Failure,
            format!("no instance holds the role {service}"),
        )
        .costs(impact, SEE_CHECKS);
    }
    silent.sort();
    finding(
        Severity::Unknown,
        format!("the holder of {service} is not known in {own}"),
    )
    .because(format!("no instance can be read in {}", silent.join(", ")))
    .costs(
        impact,
        "Check the links, the exports, and that the servers' DNS token may read the service and \
         its nodes",
    )
}

/// `None`: that datacenter does not answer, or shows no instance.
async fn is_up_in(parts: &Parts, datacenter: &str, service: &str) -> Option<bool> {
    let token = parts
        .acls
        .as_ref()
        .and_then(|acls| acls.settings().tokens.dns());
    let meta = Meta {
        datacenter: Some(datacenter.to_owned()),
        token: token.map(|token| token.to_string()),
        is_background: true,
        hops: 1,
        ..Meta::default()
    };
    let request = ServiceHealthRequest {
        service: service.to_owned(),
        ..ServiceHealthRequest::default()
    };
    let call = parts.gateways.call(
        &meta,
        QUESTION_TIMEOUT,
        request,
        client!(HealthClient::service_health),
    );
    let instances = Box::pin(call).await.ok()?.into_inner().instances;
    instances
        .iter()
        .map(|it| it.checks.iter().all(|check| check.status != CRITICAL))
        .max()
}

/// Finds members of quorums whose files were generated without a check of their leader.
fn unwatched_quorums(own: &str, state: &State) -> Vec<Finding> {
    let names = state.service_names().0.values();
    let findings = names.filter_map(|service| {
        let quorum = service.strip_prefix("quorum-")?.strip_suffix("-peer")?;
        let is_unwatched = instances(state, service)
            .any(|it| it.service.meta.contains_key(PEERS_KEY))
            && instances(state, &format!("quorum-{quorum}-health"))
                .next()
                .is_none();
        let summary = format!("the quorum {quorum} is not checked in {own}");
        is_unwatched.then(|| Finding {
            service: service.to_string(),
            ..Finding::new(Kind::Quorum, Severity::Unknown, service, summary).costs(
                "The loss of its leader and the expiry of its certificates go unnoticed",
                "Add the check that \"Operate it\" in docs/quorum.md describes",
            )
        })
    });
    findings.collect()
}
