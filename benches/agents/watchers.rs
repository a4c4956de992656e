//! The rows with real agents. Every figure includes the idle cost of the time that it took, unless
//! its name says "added".

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::Duration;

use causeway_testkit::harness::{Node, NodeKind, StopOnDrop, wait};
use hickory_proto::rr::RecordType;
use serde_json::json;

use crate::subject::{Cost, Subject, TIMEOUT, in_parallel};
use crate::{Report, setting};

type Row = fn(&Subject, Report<'_>);

pub const ROWS: &[(&str, Row)] = &[
    ("change", change),
    ("restart", restart),
    ("node", node),
    ("resolvers", resolvers),
    ("names", names),
];

/// Time for queries to reach the servers, and for views to fill.
const SETTLE: Duration = Duration::from_secs(2);

/// Loops on a blocking query at each agent. `work` returns the index that all must reach; `wake` ends
/// the queries afterwards. Returns the cost, and the number of responses.
fn watched(
    subject: &Subject,
    agents: &[&Node],
    path: &str,
    work: impl FnOnce() -> u64,
    wake: impl FnOnce(),
) -> (Cost, u64) {
    let (stop, responses) = (&AtomicBool::new(false), &AtomicU64::new(0));
    let seen: Vec<_> = agents.iter().map(|_| AtomicU64::new(0)).collect();
    let reach = |index| {
        wait("the watchers", TIMEOUT, || {
            let all = seen.iter().all(|seen| seen.load(Relaxed) >= index);
            all.then_some(())
                .ok_or(format!("{seen:?} are below {index}"))
        });
    };
    std::thread::scope(|scope| {
        let stopper = StopOnDrop(stop);
        for (agent, seen) in agents.iter().zip(&seen) {
            scope.spawn(move || {
                while !stop.load(Relaxed) {
                    let path = format!("{path}&wait=60s&index={}", seen.load(Relaxed));
                    let answer = wait(&path, TIMEOUT, || agent.get(&path).ok());
                    responses.fetch_add(1, Relaxed);
                    seen.store(answer.index(), Relaxed);
                }
            });
        }
        reach(1);
        sleep(SETTLE);
        responses.store(0, Relaxed);
        let result = (subject.cost(|| reach(work())), responses.load(Relaxed));
        drop(stopper);
        wake();
        result
    })
}

/// The cost of `work` while the agents of a datacenter watch a service.
fn watch_service(subject: &Subject, dc: &str, service: &str, work: impl FnOnce()) -> Cost {
    let path = format!("/v1/health/service/{service}?passing&dc=dc1");
    let work = || {
        work();
        subject.index(service)
    };
    let wake = || {
        [false, true]
            .into_iter()
            .for_each(|up| subject.register(service, 0, up))
    };
    watched(
        subject,
        &subject.nodes(dc, NodeKind::Agent),
        &path,
        work,
        wake,
    )
    .0
}

fn change(subject: &Subject, report: Report<'_>) {
    let count = setting("INSTANCES", 5000);
    in_parallel(count, |n| subject.register("big", n, true));
    let name = format!("one of {count} instances changes");
    let near = watch_service(subject, "dc1", "big", || subject.register("big", 1, false));
    report(&format!("{name}: at the server"), "kB", near.kb);
    report(&format!("{name}: server CPU"), "ms", near.cpu_ms);
    let far = watch_service(subject, "dc2", "big", || subject.register("big", 2, false));
    report(&format!("{name}: over the link"), "kB", far.link_kb);
}

fn restart(subject: &Subject, report: Report<'_>) {
    in_parallel(500, |n| subject.register("rolling", n, true));
    let cost = watch_service(subject, "dc1", "rolling", || {
        subject.rolling_restart("rolling")
    });
    report("rolling restart: at the server", "MB", cost.kb / 1e3);
    report("rolling restart: server CPU", "s", cost.cpu_ms / 1e3);
}

fn node(subject: &Subject, report: Report<'_>) {
    subject.register("other", 0, true);
    subject.register("quiet", 0, true);
    let work = || {
        subject.register("other", 0, false);
        sleep(SETTLE / 2);
        0
    };
    let agents = subject.nodes("dc1", NodeKind::Agent).repeat(10);
    let wake = || subject.register("quiet", 0, false);
    let (_, responses) = watched(
        subject,
        &agents,
        "/v1/health/node/quiet-0?dc=dc1",
        work,
        wake,
    );
    report(
        "another node changes: of 100 queries",
        "return",
        responses as f64,
    );
}

fn resolvers(subject: &Subject, report: Report<'_>) {
    // Consul's agents follow these entries only for proxies.
    if subject.kind() == "consul" {
        return;
    }
    let write = |n: usize, to: &str| {
        let failover = json!({"*": {"Datacenters": [to]}});
        let entry =
            json!({"Kind": "service-resolver", "Name": format!("rule-{n}"), "Failover": failover});
        subject.put("/v1/config", &entry);
    };
    in_parallel(1000, |n| write(n, "dc2"));
    sleep(SETTLE);
    let cost = subject.cost(|| {
        write(0, "dc3");
        sleep(SETTLE / 2);
    });
    report(
        "one of 1000 resolvers changes: at the server",
        "kB",
        cost.kb,
    );
    in_parallel(1000, |n| {
        let path = format!("/v1/config/service-resolver/rule-{n}");
        subject.federation.nodes[0].request("DELETE", &path, crate::subject::ROOT, "")
    });
}

fn names(subject: &Subject, report: Report<'_>) {
    in_parallel(900, |n| {
        subject.register(&format!("name{}", n / 3), n % 3, true)
    });
    let idle_with = |dc: &str, names: usize| {
        for agent in &subject.nodes(dc, NodeKind::Agent)[..5] {
            in_parallel(names, |n| {
                wait("a name", TIMEOUT, || {
                    let reply =
                        agent.dig(&format!("name{n}.service.dc1.consul."), RecordType::SRV)?;
                    reply
                        .answers
                        .first()
                        .map(|_| ())
                        .ok_or("no answer".to_owned())
                });
            });
        }
        sleep(SETTLE / 2);
        subject.idle()
    };
    for names in [0, 300] {
        let idle = idle_with("dc1", names);
        let name = format!("{} idle names", 5 * names);
        report(
            &format!("{name}: server CPU"),
            "% of a core",
            idle.cpu_ms / 10.0,
        );
        report(&format!("{name}: at the server"), "kB/s", idle.kb);
        report(
            &format!("{name}: CPU added by a new token"),
            "ms",
            subject.token_cpu_ms(&idle),
        );
    }
    for names in [1, 300] {
        let idle = idle_with("dc2", names);
        report(
            &format!("{names} idle remote names: over the link"),
            "kB/s",
            idle.link_kb,
        );
    }
}
