//! The rows with stand-in agents. Each has its own token, and 50 of 500 services. All follow one of
//! them, and up to 1,000 also follow a service of 500 instances.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

use causeway_certs::material::{Files, Material};
use causeway_certs::tls_config;
use causeway_proto::peer::Identity;
use causeway_testkit::harness::{NodeKind, wait};
use causeway_testkit::usage;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::stand_in::{self, Agent, Shared};
use crate::subject::{ROOT, Subject, TIMEOUT, in_parallel};
use crate::{Report, setting};

const NAMES: usize = 50;
const SERVICES: usize = 500;

/// Returns the seconds until every agent meets the condition.
fn until(agents: &[Arc<Agent>], what: &str, condition: impl Fn(&Agent) -> bool) -> f64 {
    let began = Instant::now();
    for agent in agents {
        while !condition(agent) {
            assert!(began.elapsed() < TIMEOUT, "waited too long for {what}");
            sleep(Duration::from_millis(2));
        }
    }
    began.elapsed().as_secs_f64()
}

/// The number of connections that this process and the servers can have.
fn max_connections(servers: usize) -> usize {
    let limit = usage::raise_file_limit();
    let files = limit.map_or(65_536, |files| files.min(65_536)) as usize;
    (files / 4 - 50) * servers.min(3)
}

fn shared(subject: &Subject) -> Arc<Shared> {
    let certs = subject.federation.dir.0.join("certs");
    let files = Files {
        ca: vec![certs.join("consul-agent-ca.pem")],
        cert: Some(certs.join("dc1-client-consul-0.pem")),
        key: Some(certs.join("dc1-client-consul-0-key.pem")),
    };
    let server = Identity::parse(stand_in::SERVER_NAME, "consul").unwrap();
    Arc::new(Shared {
        tls: tls_config::rpc_client(&Material::load(files, "consul").unwrap(), &server).into(),
        ports: subject
            .nodes("dc1", NodeKind::Server)
            .iter()
            .map(|server| server.rpc)
            .collect(),
        has_slow_readers: false.into(),
        longest_silence_ms: 0.into(),
        longest_subscription_ms: 0.into(),
    })
}

/// Raft's term, and the position of a server that does not lead, or of the only one.
fn raft(subject: &Subject) -> (f64, usize) {
    let stats = wait("the state of Raft", TIMEOUT, || {
        subject.federation.nodes[0]
            .request("GET", "/v1/agent/self", ROOT, "")
            .json()
    });
    let raft = &stats["Stats"]["raft"];
    let has_others = subject.nodes("dc1", NodeKind::Server).len() > 1;
    let term = raft["term"].as_str().unwrap().parse().unwrap();
    (term, usize::from(has_others && raft["state"] == "Leader"))
}

pub fn rows(runtime: &Runtime, size: usize, report: Report<'_>) {
    let servers = setting("SERVERS", 1);
    let connections = size.min(max_connections(servers));
    report("connections", "", connections as f64);
    let mut subject = Subject::start(runtime, None, &[servers], 1);
    in_parallel(3 * SERVICES, |n| {
        subject.register(&format!("s{}", n / 3), n % 3, true)
    });
    in_parallel(500, |n| subject.register("rolling", n, true));
    let agents = in_parallel(size, |n| {
        let name = |k| format!("s{}", 1 + (n * 7 + k) % (SERVICES - 1));
        let mut names: Vec<_> = (0..NAMES).map(name).collect();
        names[0] = "s0".to_owned();
        if n.is_multiple_of(size.div_ceil(1000)) {
            names[1] = "rolling".to_owned();
        }
        Arc::new(Agent::new(subject.create_token(), names))
    });
    let memory = |subject: &Subject, field| {
        let servers = subject.nodes("dc1", NodeKind::Server).into_iter();
        servers
            .map(|server| usage::status_kb(server.pid(), field) / 1e3)
            .fold(0.0, f64::max)
    };
    let (term, _) = raft(&subject);

    let shared = shared(&subject);
    let mut tasks = JoinSet::new();
    for n in 0..connections {
        let own = agents
            .iter()
            .skip(n)
            .step_by(connections)
            .cloned()
            .collect();
        tasks.spawn_on(stand_in::run(shared.clone(), n, own), runtime.handle());
    }
    report(
        "until all have their views",
        "s",
        until(&agents, "the views", Agent::is_ready),
    );
    sleep(Duration::from_secs(1));
    let idle = subject.idle();
    report(
        "idle: CPU of the servers",
        "% of a core",
        idle.cpu_ms / 10.0,
    );
    report("idle: at the servers", "kB/s", idle.kb);
    report("idle: memory of a server", "MB", memory(&subject, "VmRSS"));
    report(
        "CPU added by a new token",
        "ms",
        subject.token_cpu_ms(&idle),
    );

    let reach = |view: usize, service: &str| {
        let index = subject.index(service);
        until(&agents, "a change", |agent| {
            agent.names[view] != service || agent.indexes[view].load(Relaxed) >= index
        })
    };
    for round in 0..5 {
        let began = Instant::now();
        subject.register("s0", 0, round % 2 == 1);
        reach(0, "s0");
        report(
            "from a write until all have it",
            "ms",
            began.elapsed().as_secs_f64() * 1e3,
        );
        sleep(Duration::from_millis(300));
    }

    let cost = subject.cost(|| {
        subject.rolling_restart("rolling");
        reach(1, "rolling");
    });
    report("rolling restart: time", "s", cost.seconds);
    report("rolling restart: at the servers", "MB", cost.kb / 1e3);
    report(
        "rolling restart: CPU of the servers",
        "s",
        cost.cpu_ms / 1e3,
    );

    // The service that all follow changes as fast as one client can write, and a tenth stop reading.
    shared.longest_silence_ms.store(0, Relaxed);
    shared.has_slow_readers.store(true, Relaxed);
    let (began, mut slowest, mut writes) = (Instant::now(), Duration::ZERO, 0);
    while began.elapsed() < Duration::from_secs(5) {
        let write = Instant::now();
        subject.register("s0", writes % 3, writes % 2 == 1);
        (slowest, writes) = (slowest.max(write.elapsed()), writes + 1);
    }
    let silence = shared.longest_silence_ms.load(Relaxed);
    shared.has_slow_readers.store(false, Relaxed);
    report("storm: writes", "", writes as f64);
    report("storm: slowest write", "ms", slowest.as_secs_f64() * 1e3);
    report(
        "storm: longest time between heartbeats",
        "ms",
        silence as f64,
    );
    report("storm: then until all are current", "s", reach(0, "s0"));
    report(
        "storm: peak memory of a server",
        "MB",
        memory(&subject, "VmHWM"),
    );

    let (_, victim) = raft(&subject);
    shared.longest_subscription_ms.store(0, Relaxed);
    let began = Instant::now();
    subject.federation.nodes[victim].kill();
    subject.federation.nodes[victim].start_quietly();
    // Only a stream that works can bring this change.
    subject.register("s0", 3, true);
    let index = subject.index("s0");
    until(&agents, "the reconnection", |agent| {
        agent.indexes[0].load(Relaxed) >= index && agent.is_ready()
    });
    report(
        "server killed: until all have their views",
        "s",
        began.elapsed().as_secs_f64(),
    );
    let longest = shared.longest_subscription_ms.load(Relaxed);
    report("server killed: slowest subscription", "ms", longest as f64);
    report(
        "server killed: peak memory of a server",
        "MB",
        memory(&subject, "VmHWM"),
    );
    if servers > 1 {
        report("elections in the whole run", "", raft(&subject).0 - term);
    }
    runtime.block_on(tasks.shutdown());
}
