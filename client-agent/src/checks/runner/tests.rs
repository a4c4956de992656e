use causeway_proto::catalog::Check;
use causeway_proto::catalog::catalog_server::CatalogServer;
use causeway_proto::health::health_server::{Health, HealthServer};
use causeway_proto::health::{
    ChecksInStateRequest, ChecksReply, ServiceChecksRequest, ServiceHealthReply,
    ServiceHealthRequest,
};
use causeway_proto::services::Services;
use tokio::net::TcpListener;
use tokio::time::sleep;
use tonic::{Request, Response};

use super::*;
use crate::TEST_TIMEOUT;
use crate::registry::{ChangeError, CheckTls, Policy, ScriptCheck, ServiceDefinition, Source};
use crate::views::fake::{Fake, instance};

const SECOND: Duration = Duration::from_secs(1);

struct Bench {
    registry: Registry,
    checks: Checks,
    stop: CancellationToken,
}

fn bench(settings: Settings) -> Bench {
    let policy = Policy {
        enable_script_checks: true,
        ..Policy::default()
    };
    let registry = Registry::open(None, "n1", policy).unwrap();
    let stop = CancellationToken::new();
    let checks = Checks::start(registry.clone(), settings, stop.clone()).unwrap();
    Bench {
        registry,
        checks,
        stop,
    }
}

impl Bench {
    async fn until(&self, id: &str, status: Status) -> String {
        let start = std::time::Instant::now();
        loop {
            if let Some(check) = self
                .registry
                .snapshot()
                .checks
                .get(id)
                .filter(|c| c.status == status)
            {
                return check.check.output.clone();
            }
            assert!(
                start.elapsed() < TEST_TIMEOUT,
                "{id} never was {status}: {:?}",
                self.registry.snapshot().checks.get(id)
            );
            sleep(Duration::from_millis(2)).await;
        }
    }
}

fn every_second(id: &str, kind: CheckKind) -> CheckDefinition {
    CheckDefinition {
        id: id.into(),
        name: id.into(),
        interval: SECOND,
        kind,
        ..CheckDefinition::default()
    }
}

#[tokio::test]
async fn a_tcp_check_follows_its_server() {
    let bench = bench(Settings::new("n1"));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    bench
        .registry
        .add_check(
            every_second(
                "t",
                CheckKind::Tcp {
                    address: addr.to_string(),
                    tls: CheckTls::default(),
                },
            ),
            Source::Api,
        )
        .await
        .unwrap();
    assert_eq!(
        bench.until("t", Status::Passing).await,
        format!("TCP connect {addr}: Success")
    );
    drop(listener);
    assert_eq!(
        bench.until("t", Status::Critical).await,
        format!("dial tcp {addr}: connect: connection refused")
    );
    bench.stop.cancel();
    bench.checks.stopped().await;
}

#[tokio::test]
async fn a_check_is_run_at_once_on_request() {
    let bench = bench(Settings::new("n1"));
    let script = every_second(
        "script",
        CheckKind::Script(ScriptCheck::Shell("echo hm; exit 1".into())),
    );
    let ttl_check = CheckDefinition {
        interval: Duration::ZERO,
        ttl: SECOND,
        ..every_second("told", CheckKind::Ttl)
    };
    for check in [
        CheckDefinition {
            interval: 3600 * SECOND,
            ..script
        },
        ttl_check,
    ] {
        bench.registry.add_check(check, Source::Api).await.unwrap();
    }
    assert_eq!(
        bench.registry.run_check("script").await,
        Ok((Status::Warning, "hm\n".into()))
    );
    assert_eq!(bench.until("script", Status::Warning).await, "hm\n");
    assert_eq!(
        bench.registry.run_check("told").await,
        Err(ChangeError::NotRun("told".into()))
    );
    assert_eq!(
        bench.registry.run_check("x").await,
        Err(ChangeError::NoCheck("x".into()))
    );
    bench.stop.cancel();
    bench.checks.stopped().await;
}

#[tokio::test]
async fn a_check_that_is_redefined_during_a_requested_run_is_run_again() {
    let bench = bench(Settings::new("n1"));
    let file = tempfile::NamedTempFile::new().unwrap();
    let hourly = |text: &str| {
        let script = every_second("script", CheckKind::Script(ScriptCheck::Shell(text.into())));
        CheckDefinition {
            interval: 3600 * SECOND,
            ..script
        }
    };
    let hang = hourly(&format!("echo runs > {}; sleep 600", file.path().display()));
    bench.registry.add_check(hang, Source::Api).await.unwrap();

    let redefine = async {
        let start = std::time::Instant::now();
        while std::fs::read_to_string(file.path()).unwrap().is_empty() {
            assert!(start.elapsed() < TEST_TIMEOUT, "the script never ran");
            sleep(Duration::from_millis(2)).await;
        }
        bench
            .registry
            .add_check(hourly("echo hm; exit 1"), Source::Api)
            .await
            .unwrap();
    };
    let (result, ()) = tokio::join!(bench.registry.run_check("script"), redefine);
    assert_eq!(result, Ok((Status::Warning, "hm\n".into())));
    bench.stop.cancel();
    bench.checks.stopped().await;
}

#[tokio::test]
async fn scripts_run_and_end_with_the_agent() {
    let bench = bench(Settings::new("n1"));
    let script = |line: &str| CheckKind::Script(ScriptCheck::Shell(line.into()));
    bench
        .registry
        .add_check(every_second("warn", script("echo hm; exit 1")), Source::Api)
        .await
        .unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let hang = script(&format!("echo $$ > {}; sleep 600", file.path().display()));
    bench
        .registry
        .add_check(every_second("hang", hang), Source::Api)
        .await
        .unwrap();
    assert_eq!(bench.until("warn", Status::Warning).await, "hm\n");

    let start = std::time::Instant::now();
    let pid = loop {
        let text = std::fs::read_to_string(file.path()).unwrap();
        if text.ends_with('\n') {
            break text.trim().to_owned();
        }
        assert!(start.elapsed() < TEST_TIMEOUT);
        sleep(Duration::from_millis(2)).await;
    };

    bench.stop.cancel();
    let stopping = std::time::Instant::now();
    tokio::time::timeout(TEST_TIMEOUT, bench.checks.stopped())
        .await
        .expect("the script holds up the stop");
    while std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|s| !s.contains(") Z")) {
        assert!(stopping.elapsed() < TEST_TIMEOUT, "the script lives on");
        sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn ttl_checks_expire_again_and_again() {
    let bench = bench(Settings::new("n1"));
    let ttl = CheckDefinition {
        id: "t".into(),
        name: "t".into(),
        ttl: 10 * SECOND,
        ..CheckDefinition::default()
    };
    bench.registry.add_check(ttl, Source::Api).await.unwrap();
    for round in 0..3 {
        for _ in 0..5 {
            bench
                .registry
                .update_ttl("t", Status::Passing, "ok")
                .unwrap();
            sleep(9 * SECOND).await;
            assert_eq!(
                bench.registry.snapshot().checks["t"].status,
                Status::Passing,
                "round {round}"
            );
        }
        sleep(Duration::from_millis(1100)).await;
        assert_eq!(
            bench.registry.snapshot().checks["t"].status,
            Status::Critical,
            "round {round}"
        );
        sleep(7 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_that_stays_critical_goes() {
    let bench = bench(Settings::new("n1"));
    let ttl = CheckDefinition {
        ttl: 5 * SECOND,
        deregister_critical_service_after: 10 * SECOND,
        ..CheckDefinition::default()
    };
    let web = ServiceDefinition {
        name: "web".into(),
        checks: vec![ttl],
        ..ServiceDefinition::default()
    };
    bench
        .registry
        .add_service(web, Source::Api, false)
        .await
        .unwrap();
    sleep(55 * SECOND).await;
    assert_eq!(bench.registry.snapshot().services.len(), 1);
    sleep(40 * SECOND).await;
    assert_eq!(bench.registry.snapshot().services.len(), 0);
    assert_eq!(bench.registry.snapshot().checks.len(), 0);
}

#[tokio::test]
async fn an_alias_follows_at_once() {
    let bench = bench(Settings::new("n1"));
    let ttl = CheckDefinition {
        ttl: 600 * SECOND,
        ..CheckDefinition::default()
    };
    let web = ServiceDefinition {
        name: "web".into(),
        checks: vec![ttl],
        ..ServiceDefinition::default()
    };
    let alias = CheckDefinition {
        name: "alias".into(),
        kind: CheckKind::Alias {
            node: String::new(),
            service: "web".into(),
        },
        ..CheckDefinition::default()
    };
    bench.registry.add_check(alias, Source::Api).await.unwrap();
    bench.until("alias", Status::Critical).await;
    bench
        .registry
        .add_service(web, Source::Api, false)
        .await
        .unwrap();
    bench
        .registry
        .update_ttl("service:web", Status::Passing, "")
        .unwrap();
    assert_eq!(
        bench.until("alias", Status::Passing).await,
        "All checks passing."
    );
    bench
        .registry
        .update_ttl("service:web", Status::Warning, "slow")
        .unwrap();
    let output = bench.until("alias", Status::Warning).await;
    assert_eq!(
        output,
        "Aliased check \"Service 'web' check\" failing: slow"
    );
}

/// Nodes with a single check of their own, and none of their services. Only the token `own`
/// reads the node `private`, and only the default token reads the others.
struct PassingNodes;

type Answer<T> = Result<Response<T>, tonic::Status>;

#[tonic::async_trait]
impl Health for PassingNodes {
    async fn node_checks(&self, request: Request<NodeChecksRequest>) -> Answer<ChecksReply> {
        let token = Meta::read(request.metadata().as_ref()).token;
        let reader = (request.get_ref().node == "private").then_some("own");
        if token.as_deref() != reader {
            return Err(tonic::Status::permission_denied("Permission denied"));
        }
        let check = Check {
            id: "serfHealth".into(),
            status: "passing".into(),
            ..Check::default()
        };
        Ok(Response::new(ChecksReply {
            checks: vec![check],
        }))
    }

    async fn service_health(&self, _: Request<ServiceHealthRequest>) -> Answer<ServiceHealthReply> {
        Err(tonic::Status::unimplemented("test"))
    }

    async fn service_checks(&self, _: Request<ServiceChecksRequest>) -> Answer<ChecksReply> {
        Err(tonic::Status::unimplemented("test"))
    }

    async fn checks_in_state(&self, _: Request<ChecksInStateRequest>) -> Answer<ChecksReply> {
        Err(tonic::Status::unimplemented("test"))
    }
}

#[tokio::test]
async fn an_alias_reads_with_its_own_token_and_then_with_the_default_one() {
    let bench = bench(Settings {
        channel: Some(Channel::new(HealthServer::new(PassingNodes))),
        ..Settings::new("n1")
    });
    for node in ["private", "public"] {
        let alias = CheckDefinition {
            name: node.into(),
            kind: CheckKind::Alias {
                node: node.into(),
                service: String::new(),
            },
            token: "own".into(),
            ..CheckDefinition::default()
        };
        bench.registry.add_check(alias, Source::Api).await.unwrap();
        bench.until(node, Status::Passing).await;
    }
}

#[tokio::test]
async fn an_alias_of_a_service_that_left_another_node_is_critical() {
    let fake = Fake::new();
    fake.put("dc1", instance("n2", "10.0.0.2", "web", "web", 80));
    let services = Services::default()
        .with(CatalogServer::new(fake.clone()))
        .with(HealthServer::new(PassingNodes));
    let context = Context {
        tls: TlsInUse(Arc::new(ArcSwap::from_pointee(Tls::new(&[]).unwrap()))),
        channel: Some(Channel::new(services)),
        docker: PathBuf::new(),
        output_max_size: 0,
    };
    let of_web = async || remote_alias("n2", "web", None, &context).await;
    assert_eq!(
        of_web().await,
        Outcome::new(Status::Passing, "All checks passing.")
    );
    fake.remove("dc1", "n2", "web");
    assert_eq!(
        of_web().await,
        Outcome::critical("Service web could not be found on node n2")
    );
}
