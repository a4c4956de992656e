//! RPC methods and listeners, called with certificates of each role and of other datacenters.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use causeway_certs::Role;
use causeway_certs::authority::Authority;
use causeway_certs::certificates::{Kind as For, Subject};
use causeway_certs::material::{Files, Material};
use causeway_proto::access::needs::{Need, TABLE};
use causeway_proto::channel::{Channel, Request};
use causeway_proto::meta::{FILTERED, Meta};
use causeway_proto::method::{self, Kind};
use causeway_proto::rejection::Reason;
use causeway_proto::status::ExportsRequest;
use causeway_rpc::dial::Dialer;
use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, causeway, wait};
use http_body_util::{BodyExt, Full};
use prost::Message;
use serde_json::json;
use tonic::body::Body;

use super::KEY;
use crate::acl::bootstrap;
use crate::tls_reload::TlsClient;

/// Makes a gRPC call as a client of the servers. Returns status, reason, message, and whether the
/// response was filtered.
async fn call(
    channel: &Channel,
    path: &str,
    token: Option<&str>,
) -> (tonic::Code, Reason, String, bool) {
    call_with(channel, path, token, &[]).await
}

/// As [`call`], with a message of less than 256 bytes.
pub(super) async fn call_with(
    channel: &Channel,
    path: &str,
    token: Option<&str>,
    body: &[u8],
) -> (tonic::Code, Reason, String, bool) {
    let message = Bytes::from([&[0, 0, 0, 0, u8::try_from(body.len()).unwrap()], body].concat());
    let request = || {
        let mut request = Request::new(Body::new(Full::new(message.clone())));
        *request.method_mut() = ::http::Method::POST;
        *request.uri_mut() = path.parse().unwrap();
        request
            .headers_mut()
            .insert("content-type", "application/grpc".parse().unwrap());
        request
            .headers_mut()
            .insert("te", "trailers".parse().unwrap());
        Meta {
            token: token.map(str::to_owned),
            ..Meta::default()
        }
        .write(request.headers_mut());
        request
    };
    let began = Instant::now();
    let response = loop {
        match channel.call(request()).await {
            Ok(response) => break response,
            // A channel gives up connecting after one second.
            Err(broken) if !broken.sent && began.elapsed() < TEST_TIMEOUT => {}
            Err(broken) => {
                return (
                    tonic::Code::Unavailable,
                    Reason::Unreachable,
                    broken.to_string(),
                    false,
                );
            }
        }
    };
    let filtered = response.headers().contains_key(FILTERED);
    let (parts, mut body) = response.into_parts();
    let mut status = tonic::Status::from_header_map(&parts.headers);

    // A view is endless; its first event suffices.
    while status.is_none()
        && let Some(Ok(frame)) = body.frame().await
    {
        if let Some(trailers) = frame.trailers_ref() {
            status = tonic::Status::from_header_map(trailers);
        } else if path.ends_with("Views/Subscribe") {
            break;
        }
    }
    let status = status.unwrap_or_else(|| tonic::Status::ok(""));
    (
        status.code(),
        Reason::from_status(&status),
        status.message().to_owned(),
        filtered,
    )
}

pub(super) fn material(federation: &Federation, dir: &Path, file_prefix: &str) -> Files {
    Files {
        ca: vec![federation.dir.0.join("certs/consul-agent-ca.pem")],
        cert: Some(dir.join(format!("{file_prefix}-consul-0.pem"))),
        key: Some(dir.join(format!("{file_prefix}-consul-0-key.pem"))),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_denies_all_alike_and_a_certificate_is_good_for_its_own_alone() {
    // Certificates of two datacenters, of which one runs.
    let mut federation = Federation::prepare("gates-rpc", 2, 1);
    federation.configure(
        |_| json!({ "acl": { "enabled": true, "default_policy": "deny", "token_ttl": "1s" } }),
    );
    federation.nodes.retain(|node| node.dc == "dc1");
    for node in &mut federation.nodes {
        node.start();
    }
    let federation = &federation;
    let server = federation.node("dc1-server-1");
    let root = bootstrap(server);
    server
        .request("PUT", &format!("/v1/kv/{KEY}"), &root, "v")
        .ok()
        .unwrap();
    let at = SocketAddr::from(([127, 0, 0, 1], server.rpc));
    let certs = federation.dir.0.join("certs");
    let channel = |file_prefix: &str| {
        let own = Material::load(material(federation, &certs, file_prefix), "consul").unwrap();
        Dialer::new(Some(own), "dc1", "consul").channel(at, Role::Server)
    };

    // Skips methods that need no token: they reveal only the caller's own data, or are restricted
    // by certificate.
    let agent = channel("dc1-client");
    let gateway = channel("dc1-gateway");
    let made_up = "9f2b7c1e-0000-4000-8000-00000000000a";
    for (path, need) in TABLE {
        let kind = method::find(path).unwrap().kind;
        if matches!(kind, Kind::Servers) {
            // Raft methods, with an agent's and with a gateway's certificate.
            for (caller, channel) in [("an agent", &agent), ("a gateway", &gateway)] {
                for token in [None, Some(root.as_str())] {
                    let (code, reason, text, _) = call(channel, path, token).await;
                    assert_eq!(
                        (code, reason),
                        (tonic::Code::PermissionDenied, Reason::Denied),
                        "{path} by {caller}: {text}"
                    );
                }
            }
            continue;
        }
        // An empty request of `Readers` needs no permission; see below.
        if matches!(kind, Kind::Gateways) || matches!(need, Need::Open | Need::Readers) {
            continue;
        }
        for token in [None, Some(made_up)] {
            let (code, reason, text, _) = call(&agent, path, token).await;
            let denied = reason == Reason::Denied;
            match token {
                Some(_) => assert!(denied && text == "ACL not found", "{path}: {code} {text}"),
                // Anonymous reads get a filtered response; invalid requests are refused as such.
                None => {
                    let read = matches!(kind, Kind::Read | Kind::Stream | Kind::Local);
                    let refused = matches!(reason, Reason::Refused | Reason::Invalid);
                    assert!(denied || refused || read, "{path} by nobody: {code} {text}");
                    assert!(
                        code != tonic::Code::Ok || read || *need == Need::Txn,
                        "{path} by nobody was done"
                    );
                }
            }
        }
    }

    // The readers of a service are visible to those who may read it.
    let readers = ExportsRequest {
        readers_of: "web".into(),
        with_pending: false,
        alone: true,
    }
    .encode_to_vec();
    for (token, code) in [
        (None, tonic::Code::PermissionDenied),
        (Some(made_up), tonic::Code::PermissionDenied),
        (Some(root.as_str()), tonic::Code::Ok),
    ] {
        let (found, _, text, _) = call_with(
            &agent,
            "/causeway.status.v1.Status/Exports",
            token,
            &readers,
        )
        .await;
        assert_eq!(found, code, "{token:?}: {text}");
    }

    // Control: a server's own certificate is accepted.
    let (_, reason, text, _) =
        call(&channel("dc1-server"), "/causeway.raft.v1.Raft/Vote", None).await;
    assert_ne!(reason, Reason::Denied, "{text}");
    let (code, _, text, _) = call(
        &agent,
        "/causeway.catalog.v1.Catalog/ListNodes",
        Some(&root),
    )
    .await;
    assert_eq!(code, tonic::Code::Ok, "{text}");
    let (code, _, _, filtered) = call(&agent, "/causeway.catalog.v1.Catalog/ListNodes", None).await;
    assert!(
        code == tonic::Code::Ok && filtered,
        "who shows none sees less, and is told so"
    );

    // An expired certificate and one of another CA are refused during the handshake.
    let (ca, key) = (
        certs.join("consul-agent-ca.pem"),
        certs.join("consul-agent-ca-key.pem"),
    );
    let own = Authority::from_pem(&fs::read(&ca).unwrap(), &fs::read(key).unwrap()).unwrap();
    let stranger = Authority::create(9, &[], SystemTime::now()).unwrap();
    let hour = Duration::from_secs(3600);
    let subject = Subject {
        kind: For::Server,
        datacenter: "dc1".into(),
        domain: "consul".into(),
        node: None,
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
    };

    // Valid for one day until 23 hours ago. The CA itself is valid from two days before its
    // creation.
    let cases = [
        (
            "good",
            own.issue(&subject, 9, SystemTime::now()).unwrap(),
            true,
        ),
        (
            "over",
            own.issue(&subject, 1, SystemTime::now() - 47 * hour)
                .unwrap(),
            false,
        ),
        (
            "another CA's",
            stranger.issue(&subject, 9, SystemTime::now()).unwrap(),
            false,
        ),
    ];
    for (what, issued, enters) in cases {
        let cert = federation.dir.0.join("tried.pem");
        let key = federation.dir.0.join("tried-key.pem");
        fs::write(&cert, &issued.cert_pem).unwrap();
        fs::write(&key, &issued.key_pem).unwrap();
        let client = TlsClient::showing(&ca, &cert, &key);
        assert_eq!(client.enters(server.rpc).is_ok(), enters, "{what}");
    }
}

/// Certificates of another datacenter are accepted by gateways for links only, and by no internal
/// port.
#[test]
fn listeners_refuse_certificates_of_other_datacenters() {
    let mut federation = Federation::prepare("gates-foreign", 2, 1);
    let https = |node: &Node| json!({"serf_lan": node.serf, "http": node.http, "dns": node.dns, "https": node.wan});
    federation.configure(|node| {
        if node.role == NodeKind::Agent {
            json!({ "ports": https(node) })
        } else {
            json!({})
        }
    });
    federation.nodes.retain(|node| node.dc == "dc1");
    federation.nodes.iter_mut().for_each(Node::start);
    let certs = federation.dir.0.join("certs");
    for dc in ["dc1", "dc2"] {
        let made = Command::new(causeway())
            .args(["tls", "cert", "create", "-cli", "-dc", dc])
            .current_dir(&certs)
            .output()
            .unwrap();
        assert!(
            made.status.success(),
            "{}",
            String::from_utf8_lossy(&made.stderr)
        );
    }

    let ca = certs.join("consul-agent-ca.pem");
    let server = federation.node("dc1-server-1");
    let gateway = federation.node("dc1-gateway");
    let agent = federation.agent("dc1");
    for kind in ["server", "gateway", "client", "cli"] {
        for (dc, enters) in [("dc1", true), ("dc2", false)] {
            let file = |end: &str| certs.join(format!("{dc}-{kind}-consul-0{end}.pem"));
            let cert = file("");
            let key = file("-key");
            let client = TlsClient::showing(&ca, &cert, &key);
            if enters {
                // The ports open one after the other while the processes start.
                for port in [server.rpc, gateway.lan] {
                    wait(
                        &format!("{port} to take the {kind} of {dc}"),
                        TEST_TIMEOUT,
                        || client.enters(port),
                    );
                }
                wait(
                    &format!("HTTPS to take the {kind} of {dc}"),
                    TEST_TIMEOUT,
                    || client.call(agent.wan).map(drop),
                );
            } else {
                let entered = [
                    client.enters(server.rpc),
                    client.enters(gateway.lan),
                    client.call(agent.wan).map(drop),
                ];
                assert!(
                    entered.iter().all(Result::is_err),
                    "{kind} of {dc}: {entered:?}"
                );
            }
        }
    }
}
