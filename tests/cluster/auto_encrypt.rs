//! `auto_encrypt`: an agent that has only the CA in `ca_file` gets a certificate from the servers,
//! stores and renews it, and requests another one after the servers have lost their state. The
//! certificate allows nothing else and cannot be used as a server's.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use causeway_certs::material::{Files, Material};
use causeway_certs::requests::KeyRequest;
use causeway_certs::{Identity, Role, tls_config};
use causeway_proto::channel::Channel;
use causeway_proto::kv::GetRequest;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::raft::VoteRequest;
use causeway_proto::raft::raft_client::RaftClient;
use causeway_proto::rejection::Reason;
use causeway_proto::signing::SignRequest;
use causeway_proto::signing::signing_client::SigningClient;
use causeway_proto::status::LeaderRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_rpc::dial::Dialer;
use causeway_rpc::serve::{Limits, Tls, serve};
use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, causeway, wait, wait_for_log,
};
use hickory_proto::rr::RecordType;
use serde_json::json;

fn prepare(name: &str, lifetime: &str) -> Federation {
    let federation = Federation::prepare(name, 1, 2);
    federation.configure(|node| match node.role {
        NodeKind::Agent => json!({
            "cert_file": "", "key_file": "",
            "auto_encrypt": {"tls": true, "dns_san": ["web.example.net"], "ip_san": ["10.9.8.7"]},
            "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc, "https": node.wan},
            "services": [{"name": "web", "port": 80}],
        }),
        _ => json!({"auto_encrypt": {"allow_tls": true, "certificate_ttl": lifetime}}),
    });
    federation
}

fn ca(federation: &Federation) -> Files {
    Files {
        ca: vec![federation.dir.0.join("certs/consul-agent-ca.pem")],
        cert: None,
        key: None,
    }
}

fn issued(federation: &Federation) -> Arc<Material> {
    let file = stored_certificate(federation.agent("dc1"));
    let files = Files {
        cert: Some(file.clone().into()),
        key: Some(file.into()),
        ..ca(federation)
    };
    Material::for_agent(files, "consul").unwrap()
}

fn stored_certificate(agent: &Node) -> Box<Path> {
    agent.dir.join("data/auto-encrypt.pem").into()
}

fn rpc(node: &Node) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], node.rpc))
}

async fn leader(channel: &Channel) -> Result<String, tonic::Status> {
    StatusClient::new(channel.clone())
        .leader(LeaderRequest {})
        .await
        .map(|reply| reply.into_inner().address)
}

/// Repeats a call until it is refused as expected: a channel may first report that connecting took
/// longer than a second.
async fn refusal<T>(
    call: impl AsyncFn() -> Result<T, tonic::Status>,
    is_wanted: impl Fn(&tonic::Status) -> bool,
) -> tonic::Status {
    let began = Instant::now();
    loop {
        let Err(refused) = call().await else {
            panic!("it was not refused")
        };
        if is_wanted(&refused) || began.elapsed() > TEST_TIMEOUT {
            return refused;
        }
    }
}

/// Waits until another node's catalog has the agent's service.
fn registered(federation: &Federation) {
    wait("the agent's service in the catalog", TEST_TIMEOUT, || {
        let found = federation
            .node("dc1-server-1")
            .get("/v1/catalog/service/web")
            .json()?;
        if found.as_array().is_some_and(|all| all.len() == 1) {
            Ok(())
        } else {
            Err(found.to_string())
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_is_given_a_certificate_and_nobody_anything_else() {
    let mut federation = prepare("auto-encrypt", "60s");
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    registered(&federation);
    let agent = federation.agent("dc1");

    // The agent makes no calls before it has a certificate; they would fail without a reason.
    let log = agent.log();
    let refused = log
        .lines()
        .find(|line| line.contains(" WARN ") && line.contains("may reject our certificate"));
    assert_eq!(refused, None);
    assert_eq!(
        agent.lookup("web.service.consul.", RecordType::SRV).ports(),
        [80]
    );
    assert_eq!(agent.put("/v1/kv/a", "b").code, 200);

    let file = stored_certificate(agent);
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert!(
        !agent.log().contains("PRIVATE KEY")
            && !federation
                .node("dc1-server-1")
                .log()
                .contains("PRIVATE KEY")
    );

    // The certificate's identity, and the additional names under which the agent serves HTTPS.
    let own = issued(&federation);
    let identity_for = |role| Identity {
        role,
        datacenter: "dc1".into(),
        domain: "consul".into(),
    };
    assert_eq!(own.identities(), [identity_for(Role::Agent)]);
    let trusting = Material::load(
        Files {
            ca: vec![file.to_path_buf()],
            cert: None,
            key: None,
        },
        "consul",
    )
    .unwrap();
    for (name, known) in [
        ("web.example.net", true),
        ("10.9.8.7", true),
        ("client.dc1.consul", true),
        ("server.dc1.consul", false),
    ] {
        let tcp = tokio::net::TcpStream::connect(("127.0.0.1", agent.wan))
            .await
            .unwrap();
        let connector = tokio_rustls::TlsConnector::from(tls_config::https_client(&trusting, None));
        let shaken = connector.connect(name.try_into().unwrap(), tcp).await;
        assert_eq!(shaken.is_ok(), known, "{name}: {:?}", shaken.err());
    }

    // Calls without a certificate are refused.
    let server = rpc(federation.node("dc1-server-1"));
    let nameless = Dialer::new(
        Some(Material::load(ca(&federation), "consul").unwrap()),
        "dc1",
        "consul",
    );
    let refused = leader(&nameless.channel(server, Role::Server))
        .await
        .unwrap_err();
    assert_eq!(
        Reason::from_status(&refused),
        Reason::Unreachable,
        "{refused:?}"
    );

    // So are they on the signing endpoint, unless the caller has the gossip key.
    let signing = nameless.signing_channel(server).unwrap();
    let csr = KeyRequest::new(None).unwrap().csr;
    let sign = async || {
        let request = SignRequest {
            csr: csr.clone(),
            ..SignRequest::default()
        };
        SigningClient::new(signing.clone()).sign(request).await
    };
    let status = refusal(sign, |status| Reason::from_status(status) == Reason::Denied).await;
    assert_eq!(Reason::from_status(&status), Reason::Denied, "{status:?}");

    for refused in [
        KvClient::new(signing.clone())
            .get(GetRequest { key: "a".into() })
            .await
            .unwrap_err(),
        leader(&signing).await.unwrap_err(),
        RaftClient::new(signing.clone())
            .vote(VoteRequest::default())
            .await
            .unwrap_err(),
    ] {
        assert_eq!(refused.code(), tonic::Code::Unimplemented, "{refused:?}");
    }

    // The certificate is an agent's: it cannot call as a server, and clients do not accept it as
    // one.
    let agents = Dialer::new(Some(own.clone()), "dc1", "consul");
    let channel = agents.channel(server, Role::Server);
    let vote = async || {
        RaftClient::new(channel.clone())
            .vote(VoteRequest::default())
            .await
    };
    let vote = refusal(vote, |status| Reason::from_status(status) == Reason::Denied).await;
    assert_eq!(Reason::from_status(&vote), Reason::Denied, "{vote:?}");
    assert!(leader(&channel).await.is_ok());

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let stands_in = Channel::closed(tonic::Status::ok("not reached"));
    let standing = tokio::spawn(serve(
        listener,
        Some(Tls::new(own.clone(), false)),
        stands_in,
        Limits::default(),
        std::future::pending(),
    ));
    for dialer in [&nameless, &agents] {
        let channel = dialer.channel(at, Role::Server);
        let refused = refusal(
            async || leader(&channel).await,
            |status| status.message().contains("UnknownIssuer"),
        )
        .await;
        assert!(refused.message().contains("UnknownIssuer"), "{refused:?}");
    }

    standing.abort();
    let dir = causeway_testkit::harness::Dir::new("auto-encrypt-server");
    let mut config = federation.node("dc1-server-2").config();
    config["data_dir"] = json!(dir.0);
    config["cert_file"] = json!(file);
    config["key_file"] = json!(file);
    fs::write(dir.0.join("config.json"), config.to_string()).unwrap();
    let out = Command::new(causeway())
        .arg("agent")
        .arg("-config-file")
        .arg(dir.0.join("config.json"))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(
        !out.status.success() && text.contains("is not signed by a CA"),
        "{text}"
    );

    // It is renewed before it expires, without a failed request.
    let before = fs::read(&file).unwrap();
    let mut answer_count = 0;
    wait("another certificate", TEST_TIMEOUT, || {
        let answer = agent.get("/v1/kv/a?raw&consistent");
        assert_eq!(
            (answer.code, answer.text().as_str()),
            (200, "b"),
            "after {answer_count} answers"
        );
        answer_count += 1;
        if fs::read(&file).unwrap() == before {
            Err(format!("{answer_count} answers"))
        } else {
            Ok(())
        }
    });
    println!("{answer_count} answers until the certificate was renewed");

    // After a restart it uses the stored certificate.
    let agent = federation.node_mut("dc1-agent");
    agent.terminate();
    agent.start();
    federation.settle();
    registered(&federation);
}

/// All servers lost their state, with the CA. The agent notices and requests a new certificate.
#[test]
fn servers_with_another_authority_are_asked_again() {
    let mut federation = prepare("auto-encrypt-lost", "72h");
    for node in &mut federation.nodes {
        node.start();
    }
    federation.settle();
    let before = fs::read(stored_certificate(federation.agent("dc1"))).unwrap();
    for node in federation
        .nodes
        .iter_mut()
        .filter(|n| n.role == NodeKind::Server)
    {
        node.kill();
        fs::remove_dir_all(node.dir.join("data/raft")).unwrap();
    }
    for node in federation
        .nodes
        .iter_mut()
        .filter(|n| n.role == NodeKind::Server)
    {
        node.start();
    }
    wait(
        "the service, by servers that know nothing",
        TEST_TIMEOUT,
        || {
            let found = federation
                .node("dc1-server-1")
                .get("/v1/catalog/service/web")
                .json()?;
            if found.as_array().is_some_and(|all| all.len() == 1) {
                Ok(())
            } else {
                Err(found.to_string())
            }
        },
    );
    assert_ne!(
        fs::read(stored_certificate(federation.agent("dc1"))).unwrap(),
        before
    );
}

/// If the servers do not issue certificates, the agent's log says what to configure.
#[test]
fn servers_that_make_none_are_named() {
    let mut federation = prepare("auto-encrypt-none", "72h");
    federation.configure(|node| {
        if node.role == NodeKind::Server {
            json!({"auto_encrypt": {}})
        } else {
            json!({})
        }
    });
    for node in &mut federation.nodes {
        node.start();
    }
    let agent = federation.agent("dc1");
    wait_for_log("set auto_encrypt.allow_tls on the servers", || agent.log());
    assert!(!stored_certificate(agent).exists());
}
