//! Flows that name the node where they must end.

use causeway_proto::peer::Peer;

use super::*;

#[tokio::test]
async fn a_gateway_passes_a_flow_to_a_named_node_on_without_a_view_of_the_service() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let db = instance("db-1", "127.0.0.1", "db", "db", i32::from(port));
    let stop = CancellationToken::new();
    let servers = Servers::default();
    servers.exported.store(true, Ordering::SeqCst);
    let start = |node: &str, fake: &Fake| {
        let service = db.service.clone();
        let parts = TunnelServerParts {
            node: node.to_owned(),
            views: Views::start(
                fake.channel(),
                "dc2".to_owned(),
                views::Limits::default(),
                stop.clone(),
            ),
            servers: Channel::new(StatusServer::new(servers.clone())),
            members: members(),
            registered: Arc::new(move |_| Some((service.clone()?, Vec::new()))),
            files: FileBudget::new(1000),
        };
        TunnelServer::start(parts, stop.clone())
    };

    // The fake serves requests without a datacenter as dc1.
    let (denied, readable) = (Fake::new(), Fake::new());
    denied.refuse("dc1", Some(Reason::Denied));
    readable.put("dc1", db.clone());
    let (gateway, agent) = (start("gw-2", &denied), start("db-1", &readable));
    let channel = gateway.channel();
    let from_agent = Channel::from_fn(move |mut request: Request| {
        let channel = channel.clone();
        request.extensions_mut().insert(Peer {
            addr: Some((Ipv4Addr::LOCALHOST, 40_000).into()),
            ..Peer::in_process()
        });
        async move { channel.call(request).await }
    });
    agent.register_with_gateways(
        Arc::new(|| Some(vec!["db".to_owned()])),
        Arc::new(move || vec![("gw-2".to_owned(), from_agent.clone())]),
    );

    let channel = gateways(gateway.channel(), Arc::new(watch::Sender::new(0)))().remove(0);
    let target = Target {
        service: "db".to_owned(),
        node: "db-1".to_owned(),
        port: u32::from(port),
        ..Target::default()
    };
    let first = Frame::Open(FlowId([4; 16]), target, Position::default());
    // On a busy machine the agent may register later than the first flow waits for it.
    let deadline = Instant::now() + TEST_TIMEOUT;
    let mut stream = loop {
        let mut stream = TunnelStream::open(&channel, "dc2", "db", &first);
        match stream.incoming.next().await {
            Ok(Frame::Holder(node)) if node == "db-1" => break stream,
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
        sleep(ACCEPT_RETRY_DELAY).await;
    };
    let answer = stream.incoming.next().await;
    assert!(matches!(answer, Ok(Frame::Accept(_))), "{answer:?}");
    listener.accept().await.unwrap();
    stop.cancel();
}
