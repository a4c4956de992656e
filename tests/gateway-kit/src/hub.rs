//! A federation that is too large for a full mesh: a hub with several gateways, and spokes that
//! only dial out.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_gateway::link::GATEWAYS_PER_DATACENTER;
use causeway_proto::member::{Member, MemberStatus, tag};
use causeway_rpc::serve;
use tokio::net::TcpListener;

use crate::support::{Federation, TestDatacenter, all_linked, until};
use crate::wan::Wan;

/// The names of the spokes.
pub const SPOKES: [&str; 21] = [
    "s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8", "s9", "s10", "s11", "s12", "s13", "s14",
    "s15", "s16", "s17", "s18", "s19", "s20",
];

/// The datacenter `hub`, whose gateways are `g0`, `g1` and so on, and its spokes.
pub struct Hub {
    pub gateways: Vec<TestDatacenter>,
    /// The network in front of each gateway.
    pub wans: Vec<Wan>,
    pub spokes: Vec<TestDatacenter>,
    _federation: Federation,
}

/// Opens the port on which a gateway serves its siblings, and describes it as LAN gossip does.
async fn as_member(gateway: &TestDatacenter) -> Member {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let tls = serve::Tls::new(Arc::clone(&gateway.plan.material), true);
    let (limits, stop) = (serve::Limits::default(), std::future::pending());
    gateway.spawn(serve::serve(
        listener,
        Some(tls),
        gateway.channel(),
        limits,
        stop,
    ));

    let config = &gateway.plan.config;
    let tags = [
        (tag::GATEWAY, addr.port().to_string()),
        (tag::GATEWAY_WAN, config.advertise.join(",")),
    ];
    Member {
        name: config.node_name.clone(),
        addr,
        tags: tags.map(|(name, value)| (name.to_owned(), value)).into(),
        status: MemberStatus::Alive,
    }
}

/// The gateways of the hub to which a spoke has an established link.
pub fn gateways_of(spoke: &TestDatacenter) -> BTreeSet<String> {
    let statuses = spoke.gateway().statuses().borrow().clone();
    let links = statuses.iter().flat_map(|status| &status.links);
    let direct = links.filter(|link| link.state == "up" && link.via.is_empty());
    direct.map(|link| link.gateway.clone()).collect()
}

impl Hub {
    /// Starts the federation with this round-trip time between a spoke and the hub, and waits until
    /// only the links of an idle federation are left.
    pub async fn start(gateway_count: usize, rtt: Duration) -> Self {
        let federation = Federation::new(&[&["hub"][..], &SPOKES].concat());
        let (mut gateways, mut wans, mut members) = (Vec::new(), Vec::new(), Vec::new());
        for n in 0..gateway_count {
            let ip = [127, 0, 0, 1].into();
            let listen = SocketAddr::new(ip, crate::support::free_port(ip));
            let wan = Wan::to(listen).await;
            wan.delay(rtt / 2, Duration::ZERO);
            let plan = federation.datacenter("hub").with(|config| {
                config.node_name = format!("g{n}");
                config.listen = Some(listen);
                config.advertise = vec![wan.addr.to_string()];
            });
            let gateway = plan.start().await;
            members.push(as_member(&gateway).await);
            gateways.push(gateway);
            wans.push(wan);
        }
        for gateway in &gateways {
            gateway.members.send_replace(Arc::new(members.clone()));
            gateway.use_siblings();
        }

        let peers: Vec<SocketAddr> = wans.iter().map(|wan| wan.addr).collect();
        let mut spokes = Vec::new();
        for name in SPOKES {
            let plan = federation.datacenter(name).outbound_only().dials(&peers);
            spokes.push(plan.start().await);
        }
        let expected = gateway_count.min(GATEWAYS_PER_DATACENTER);
        for spoke in &spokes {
            all_linked(spoke, SPOKES.len()).await;
            let statuses = spoke.gateway().statuses();
            let links = || statuses.borrow().iter().flat_map(|s| &s.links).count();
            until("only the standing links", || {
                links() == expected && gateways_of(spoke).len() == expected
            })
            .await;
        }
        Self {
            gateways,
            wans,
            spokes,
            _federation: federation,
        }
    }

    /// The positions of two spokes that have no gateway of the hub in common.
    pub fn spokes_apart(&self) -> Option<(usize, usize)> {
        let chosen: Vec<BTreeSet<String>> = self.spokes.iter().map(gateways_of).collect();
        let mut pairs = (0..chosen.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
        pairs.find(|(a, b)| chosen[*a].is_disjoint(&chosen[*b]))
    }

    /// Kills a gateway of the hub. LAN gossip does not report that.
    pub async fn kill(&mut self, gateway: &str) {
        let mut names = self.gateways.iter().map(|g| &g.plan.config.node_name);
        let at = names.position(|name| name == gateway).unwrap();
        self.gateways.remove(at).kill().await;
    }
}
