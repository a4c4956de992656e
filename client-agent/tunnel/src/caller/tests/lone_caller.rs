//! A calling agent whose gateways the test plays.

use causeway_agent::views::fake::check;
use causeway_api::config_entry::config_entry;
use causeway_proto::catalog::Check;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::sync::DropGuard;

use super::*;
use crate::carrier::stream::{Incoming, outgoing};

/// An agent of dc1 that listens for the services of dc2.
pub(super) struct Caller {
    pub(super) tunnel: Tunnel,
    /// The TCP port of all instances, which is also the UDP port of `mail`.
    pub(super) port: u16,
    /// Keeps other tests from being given that port.
    _reserved: TcpListener,
    _stop: DropGuard,
}

impl Caller {
    /// `db` and `mail` have one instance each, with the tags `a` to `d`.
    pub(super) async fn start(resolver: Resolver, files: usize, gateways: Gateways) -> Self {
        let reserved = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = reserved.local_addr().unwrap().port();
        let (stop, servers, fake) = (CancellationToken::new(), Servers::default(), Fake::new());
        servers.exported.store(true, Ordering::SeqCst);
        servers
            .further_port
            .store(u32::from(port), Ordering::SeqCst);
        servers.udp_port.store(u32::from(port), Ordering::SeqCst);
        for name in ["db", "mail"] {
            let mut one = instance("db-1", "127.0.0.1", name, name, i32::from(port));
            one.service.as_mut().unwrap().tags = ["a", "b", "c", "d"].map(str::to_owned).into();
            one.checks.push(member_check());
            fake.put("dc2", one);
        }

        let parts = TunnelParts {
            views: Views::start(
                fake.channel(),
                "dc1".to_owned(),
                views::Limits::default(),
                stop.clone(),
            ),
            channel: Channel::new(StatusServer::new(servers)),
            gateways,
            node: "app-1".to_owned(),
            routed: Vec::new(),
            listeners: Vec::new(),
            names_file: None,
            resolver,
            files: FileBudget::new(files),
            members: tokio::sync::watch::channel(Arc::default()).1,
            local_ports: Arc::new(LocalPorts::new),
        };
        let tunnel = Tunnel::start(parts, stop.clone());
        // As without the firewall rule, where each name has listeners of its own.
        tunnel.0.redirect_rule_detected.set(()).unwrap();
        Self {
            tunnel,
            port,
            _reserved: reserved,
            _stop: stop.drop_guard(),
        }
    }

    pub(super) async fn look_up(&self, host: &Host) -> Addressing {
        let deadline = std::time::Instant::now() + TEST_TIMEOUT;
        self.tunnel.decide(host, &demand(self.port), deadline).await
    }

    /// Looks a name up, and returns the accept loop at its address.
    pub(super) async fn listen(&self, host: &Host) -> Arc<AcceptLoop> {
        let address = address::of(host);
        assert_eq!(self.look_up(host).await, Addressing::Virtual(address));
        let at = SocketAddrV4::new(address, self.port);
        self.tunnel.0.accepting_at(at).unwrap()
    }

    pub(super) fn names(&self) -> Vec<Host> {
        self.tunnel
            .list()
            .into_iter()
            .map(|status| status.host)
            .collect()
    }

    pub(super) async fn until_closed(&self, host: &Host) {
        let at = (address::of(host), self.port);
        until(&self.tunnel, async || TcpListener::bind(at).await.is_ok()).await;
    }
}

/// The check by which the catalog shows that a node has an agent.
pub(super) fn member_check() -> Check {
    Check {
        id: "serfHealth".to_owned(),
        ..check("passing")
    }
}

/// Replaces the rules with one `service-resolver` entry.
pub(super) fn define(resolver: &Resolver, mut entry: Value) {
    entry["Kind"] = "service-resolver".into();
    resolver.define(&[config_entry(&entry).unwrap()]);
}

/// A gateway that hands its streams to the test.
pub(super) fn recording_gateway() -> (Gateways, mpsc::Receiver<TunnelStream>) {
    let (streams, opened) = mpsc::channel(16);
    let channel = Channel::from_fn(move |request: Request| {
        let (out, body) = outgoing();
        let incoming = Incoming::from_body(request.into_body());
        assert!(streams.try_send(TunnelStream { out, incoming }).is_ok());
        async move { Ok(http::Response::new(body)) }
    });
    (Arc::new(move || vec![channel.clone()]), opened)
}

/// The next flow that arrives at the gateway, with its target.
pub(super) async fn next_flow(opened: &mut mpsc::Receiver<TunnelStream>) -> (TunnelStream, Target) {
    let mut stream = timeout(TEST_TIMEOUT, opened.recv()).await.unwrap().unwrap();
    match stream.incoming.next().await {
        Ok(Frame::Open(_, target, _)) => (stream, target),
        other => panic!("{other:?}"),
    }
}
