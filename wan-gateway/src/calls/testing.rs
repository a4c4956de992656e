//! Links over pipes, and tables of routes, for unit tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use causeway_util::tasks::Tasks;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::routes::{Routes, Sources, build};
use crate::directory::NameStatus;
use crate::link::connection::handle::Link;
use crate::transport::connection::{Tcp, TcpPeer, Transport};
use crate::transport::{Congestion, Settings, TransportKind};

/// A connection over a pipe, and the other end of that. `kind`: what it passes for.
pub(super) async fn pipe(kind: TransportKind) -> (Transport, Tcp) {
    let settings = Settings {
        domain: String::new(),
        transports: crate::transport::Transports::default(),
        congestion: Congestion::default(),
        stream_window: 2 << 20,
        receive_window: 16 << 20,
    };

    let tasks = Tasks::new();
    let stop = CancellationToken::new();
    let (near, far) = tokio::io::duplex(1 << 10);
    let peer = |dialler| TcpPeer {
        remote: SocketAddr::from(([127, 0, 0, 1], 1)),
        kind,
        via: None,
        dialler,
        handshake_time: None,
        chain: Vec::new(),
    };
    let near = Tcp::start(near, peer(true), &settings, &tasks, &stop)
        .await
        .unwrap();
    let far = Tcp::start(far, peer(false), &settings, &tasks, &stop)
        .await
        .unwrap();
    (Transport::Tcp(Box::new(near)), far)
}

#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
pub(super) async fn link(id: u64, kind: TransportKind) -> (Arc<Link>, Tcp) {
    let (near, far) = pipe(kind).await;
    (
        Arc::new(Link::new(
            std::time::Instant::now(),
            id,
            "dc2".into(),
            near,
            mpsc::channel(1).0,
        )),
        far,
    )
}

/// The routes of dc1. `promising` names the datacenters that are being dialled.
pub(super) fn table(up: &[Arc<Link>], promising: &BTreeMap<String, bool>) -> Routes {
    let from = Sources {
        own: "dc1",
        known: &promising
            .keys()
            .map(|dc| (dc.as_str(), NameStatus::Yes))
            .collect(),
        up,
        suspected: &BTreeSet::new(),
        redialled: &BTreeMap::new(),
        promising,
        link_requests: &mpsc::channel(1).0,
        direct: Vec::new(),
        net: Arc::default(),
        calls: 1,
    };
    build(from, &mut BTreeMap::new())
}
