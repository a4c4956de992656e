//! Tests of the endpoints about other datacenters and the service mesh.

use super::*;

/// A datacenter without a gateway has no history of links, so a blocking query waits for a gateway.
/// Its retries are bounded by the real clock, which the paused clock of this test does not advance:
/// so `wait` is short.
#[tokio::test(start_paused = true)]
async fn a_blocking_query_for_links_waits_for_a_gateway() {
    let servers = Servers::new();
    let (mut context, registry) = context(&servers);
    let members = Arc::new(FakeMembers::new());
    let requests = Arc::new(AtomicUsize::new(0));
    context.members = members.clone();
    let count = requests.clone();
    context.channel = Channel::from_fn(move |_| {
        count.fetch_add(1, Ordering::SeqCst);
        async { Ok(Reason::NoPath.status("No path to datacenter").into_http()) }
    });
    let agent = Agent {
        router: Api::new(context),
        servers,
        registry,
    };
    let comes = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(
            requests.load(Ordering::SeqCst),
            1,
            "the question is held, and not asked again and again"
        );
        members.becomes_a_gateway();
    };
    let (answer, ()) = tokio::join!(
        agent.request("GET", "/v1/changes?kind=link&index=1&wait=2s", ""),
        comes
    );
    assert_eq!(
        (
            answer.code,
            answer.json()["Changes"].as_array().map(Vec::len)
        ),
        (StatusCode::OK, Some(0))
    );
    assert!(
        requests.load(Ordering::SeqCst) > 1,
        "the gateway is asked once it is there"
    );
}

/// Consul's text, by which its clients go on without a mesh.
#[tokio::test]
async fn a_mesh_that_is_switched_off_is_told_to_whoever_asks() {
    let servers = Servers::new();
    let (mut context, registry) = context(&servers);
    Arc::get_mut(&mut context.info).unwrap().mesh_is_off = true;
    let agent = Agent {
        router: Api::new(context),
        servers,
        registry,
    };
    let text = "Connect must be enabled in order to use this endpoint";
    agent
        .answers(&[
            ("GET", "/v1/connect/ca/roots", "", 500, text),
            ("GET", "/v1/agent/connect/ca/roots", "", 500, text),
            ("GET", "/v1/discovery-chain/web", "", 500, text),
            ("GET", "/v1/connect/intentions", "", 200, "[]"),
        ])
        .await;
}

/// Consul's UI and clients read the mesh whether there is one or not.
#[tokio::test]
async fn an_empty_mesh_is_read_and_not_changed() {
    let agent = Agent::new();
    let roots = agent
        .request("GET", "/v1/agent/connect/ca/roots", "")
        .await
        .json();
    assert_eq!(
        (
            roots["Roots"].as_array().unwrap().len(),
            &roots["Roots"][0]["ID"]
        ),
        (1, &roots["ActiveRootID"])
    );
    for path in [
        "catalog/connect/web",
        "health/connect/web",
        "connect/intentions",
    ] {
        let answer = agent.request("GET", &format!("/v1/{path}"), "").await;
        assert_eq!(
            (
                answer.code.as_u16(),
                answer.text(),
                answer.header("x-consul-index")
            ),
            (200, "[]", "1"),
            "{path}"
        );
    }
    let chain = agent
        .request("GET", "/v1/discovery-chain/web", "")
        .await
        .json();
    assert_eq!(chain["Chain"]["StartNode"], "resolver:web.default.dc1");
    for (path, code, text) in [
        ("match?by=source&name=web", 200, r#"{"web":null}"#),
        (
            "match?by=source",
            500,
            "required query parameter 'name' not set",
        ),
        (
            "check?source=web&destination=db",
            200,
            r#"{"Allowed":true}"#,
        ),
        (
            "hello",
            400,
            "Bad request: failed intention lookup: index error: UUID must be 36 characters",
        ),
        (
            "11111111-2222-3333-4444-555555555555",
            404,
            "Intention not found",
        ),
    ] {
        let answer = agent
            .request("GET", &format!("/v1/connect/intentions/{path}"), "")
            .await;
        assert_eq!(
            (answer.code.as_u16(), answer.text()),
            (code, text),
            "{path}"
        );
    }
    let refused = agent.request("POST", "/v1/connect/intentions", "{}").await;
    assert_eq!(
        (refused.code.as_u16(), refused.text()),
        (500, "Causeway has no service mesh: nothing was changed")
    );
}

/// Localities are stored as registered, and shown where they were registered.
#[tokio::test]
async fn places_of_nodes_and_services() {
    let agent = Agent::new();
    let body = r#"{"Node":"n","Address":"192.0.2.1","Locality":{"Region":"eu","Zone":""},
        "Service":{"Service":"web","Locality":{"Region":"us","Zone":"us-1"}}}"#;
    assert_eq!(
        agent
            .request("PUT", "/v1/catalog/register", body)
            .await
            .code,
        StatusCode::OK
    );
    let request = agent.servers.registered.lock().unwrap().pop().unwrap();
    let node = request.node.unwrap();
    let service = request.service.unwrap();
    let rendering = Rendering {
        datacenter: "dc1",
        translate: false,
        virtual_address: None,
    };
    let there = json!({ "Region": "us", "Zone": "us-1" });
    let shown = serde_json::to_value(NodeJson(&node, rendering)).unwrap();
    assert_eq!(shown["Locality"], json!({ "Region": "eu" }));
    let shown = serde_json::to_value(ServiceNodeJson(&node, &service, rendering)).unwrap();
    assert_eq!(shown["ServiceLocality"], there);
    let show = |service| {
        serde_json::to_value(ServiceJson {
            service,
            rendering,
            tags_null: false,
        })
        .unwrap()
    };
    assert_eq!(show(&service)["Locality"], there);
    assert!(show(&ext_service()).get("Locality").is_none());
}

/// A linked datacenter is a peer in the terms of Consul's cluster peering.
#[tokio::test]
async fn a_peer_is_a_datacenter() {
    let agent = Agent::new();
    agent
        .request("GET", "/v1/health/service/web?peer=dc2", "")
        .await;
    let datacenter = agent
        .servers
        .seen
        .lock()
        .unwrap()
        .last()
        .and_then(|meta| meta.datacenter.clone());
    assert_eq!(datacenter.as_deref(), Some("dc2"));
    // An unknown peer exports nothing; an unknown datacenter is an error.
    for (path, text) in [
        ("health/service/web", "[]"),
        ("catalog/nodes", "[]"),
        ("catalog/services", "{}"),
    ] {
        let empty = agent
            .request("GET", &format!("/v1/{path}?peer=dc2"), "")
            .await;
        assert_eq!(
            (
                empty.code.as_u16(),
                empty.text(),
                empty.header("x-consul-index")
            ),
            (200, text, "1"),
            "{path}"
        );
        assert_eq!(
            agent
                .request("GET", &format!("/v1/{path}?dc=dc2"), "")
                .await
                .code
                .as_u16(),
            500,
            "{path}"
        );
    }
    // A blocking query retries until the peer is linked.
    let requests = || agent.servers.seen.lock().unwrap().len();
    let enough = requests() + 3;
    let several = async {
        while requests() < enough {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        early = agent.request("GET", "/v1/health/service/web?peer=dc2&index=1&wait=300s", "") => panic!("{}", early.text()),
        done = tokio::time::timeout(TEST_TIMEOUT, several) => done.unwrap(),
    }
    // A datacenter without gateways has no peers.
    assert_eq!(agent.request("GET", "/v1/peerings", "").await.text(), "[]");
    assert_eq!(
        agent
            .request("GET", "/v1/peering/dc2", "")
            .await
            .code
            .as_u16(),
        404
    );
}

/// The peer's gateway may be restarting. Clients that took an empty list for a change would drop
/// all its instances.
#[tokio::test]
async fn a_peer_that_answered_once_is_not_taken_for_unknown() {
    let agent = Agent::new();
    let read_peer = async |query: &str| {
        agent
            .request(
                "GET",
                &format!("/v1/health/service/web?peer=dc2{query}"),
                "",
            )
            .await
    };
    assert_eq!(
        read_peer("&index=57").await.code.as_u16(),
        500,
        "whoever asks has seen it"
    );
    assert_eq!(read_peer("").await.text(), "[]");
    agent.servers.linked.store(true, Ordering::SeqCst);
    assert_eq!(read_peer("").await.code, StatusCode::OK);
    agent.servers.linked.store(false, Ordering::SeqCst);
    assert_eq!(read_peer("").await.code.as_u16(), 500);
    assert_eq!(read_peer("&index=1").await.code.as_u16(), 500);
}

#[tokio::test]
async fn services_that_are_read_across_datacenters_are_told() {
    let agent = Agent::new();
    let readers = agent.request("GET", "/v1/internal/readers/web", "").await;
    assert_eq!(
        readers.text(),
        r#"[{"Datacenter":"dc2","Follows":true,"AgoMs":7}]"#
    );
    assert_eq!(
        agent
            .request("GET", "/v1/internal/readers/db", "")
            .await
            .text(),
        "[]"
    );
    assert_eq!(
        agent
            .request("GET", "/v1/internal/readers/", "")
            .await
            .code
            .as_u16(),
        400
    );
    assert_eq!(
        agent
            .request("GET", "/v1/internal/elsewhere", "")
            .await
            .text(),
        "[]"
    );
}
