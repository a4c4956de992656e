//! Members of a datacenter, as known from LAN gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MemberStatus {
    /// Answers probes (a suspected member still counts as alive).
    Alive,
    Leaving,
    /// Left gracefully, or was removed by force.
    Left,
    /// Stopped answering.
    Failed,
}

impl MemberStatus {
    /// Name, as `causeway members` prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        }
    }

    /// Serf's number, as in `/v1/agent/members`.
    pub fn code(self) -> u8 {
        match self {
            Self::Alive => 1,
            Self::Leaving => 2,
            Self::Left => 3,
            Self::Failed => 4,
        }
    }
}

/// Names of member tags. Consul's own names where it has one.
pub mod tag {
    /// `consul` for a server, `node` for a client agent.
    pub const ROLE: &str = "role";
    pub const DC: &str = "dc";
    /// Node UUID.
    pub const ID: &str = "id";
    /// RPC port of a server, on the member's address.
    pub const PORT: &str = "port";
    /// Version of the executable.
    pub const BUILD: &str = "build";
    /// `1`: access control is on.
    pub const ACLS: &str = "acls";
    /// "1" on a server with `bootstrap`.
    pub const BOOTSTRAP: &str = "bootstrap";
    /// `bootstrap_expect` of a server, if set.
    pub const EXPECT: &str = "expect";
    /// LAN RPC port of a gateway, on the member's address. Only gateways have this tag.
    pub const GATEWAY: &str = "gw";
    /// Comma-separated addresses that other datacenters dial to reach the gateway.
    pub const GATEWAY_WAN: &str = "gw_wan";
    /// Port on the member's address, or address and port, at which a gateway accepts links: for the
    /// other gateways of its datacenter.
    pub const GATEWAY_LINKS: &str = "gw_links";
    /// `1`: the LAN RPC of the server or gateway uses TLS.
    pub const TLS: &str = "tls";
    /// Comma-separated sockets on which the process listens: `address:port`, or a port alone for
    /// all addresses of its machine. Connections of other datacenters never lead there. Releases up
    /// to 0.2.0 do not have this tag.
    pub const LISTENERS: &str = "listeners";
    /// Raft ID of a server, decimal.
    pub const RAFT: &str = "raft_id";
    /// Highest feature level that a server supports; absent: 1.
    pub const FEATURE_LEVEL: &str = "feature_level";
    /// Index at which a server last restored a snapshot; absent: not since its start. Registrations
    /// newer than the snapshot are lost, so agents then run anti-entropy.
    pub const RESTORED: &str = "restored";
    /// Set by a server whose data has not been current for some seconds. Agents then prefer others.
    pub const BEHIND: &str = "behind";
    /// Set by an agent that was away, until the catalog no longer has the old results of its checks.
    pub const UNCHECKED: &str = "unchecked";
    /// Set by an agent that knows an [outcome](crate::findings::trouble::Outcome) to be wrong.
    pub const TROUBLE: &str = "trouble";
    /// Set by an agent whose connections [fail](crate::findings::trouble::Failing) for several names.
    pub const FAILING: &str = "failing";
    /// The [mark](crate::machines::mark) of a joined machine, whose agent catches up with rotations by itself.
    pub const MACHINE: &str = "machine";
    /// The serial number of the last lock-out that a server or gateway enforces; absent: none.
    pub const LOCK_OUT: &str = "lock_out";
}

/// Whether a value of [`tag::BUILD`] names a release before `0.wanted`.
pub fn is_build_before(build: &str, wanted: u32) -> bool {
    let release = build.split_once(":causeway-0.");
    let minor = release.and_then(|(_, rest)| rest.split('.').next()?.parse::<u32>().ok());
    minor.is_some_and(|minor| minor < wanted)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Node name, unique in the datacenter.
    pub name: String,
    /// Gossip address.
    pub addr: SocketAddr,
    /// Tags; see [`tag`].
    pub tags: BTreeMap<String, String>,
    pub status: MemberStatus,
}

impl Member {
    /// Value of a tag, or empty.
    pub fn tag(&self, name: &str) -> &str {
        self.tags.get(name).map_or("", String::as_str)
    }

    /// UUID of the node, or empty.
    pub fn id(&self) -> &str {
        self.tag(tag::ID)
    }

    /// Address of gossip, on which servers and gateways listen, too.
    pub fn ip(&self) -> IpAddr {
        self.addr.ip()
    }

    /// Whether it is a server of the datacenter.
    pub fn is_server(&self) -> bool {
        self.tag(tag::ROLE) == "consul"
    }

    pub fn is_alive(&self) -> bool {
        self.status == MemberStatus::Alive
    }

    /// Whether it is a client that is away, and that no rotation waits for. It has either said that it goes,
    /// or it will catch up by itself.
    pub fn may_miss_rotation(&self) -> bool {
        let is_excused = match self.status {
            MemberStatus::Alive => false,
            MemberStatus::Leaving | MemberStatus::Left => true,
            MemberStatus::Failed => self.tags.contains_key(tag::MACHINE),
        };
        is_excused && !self.is_server() && self.gateway_addr().is_none()
    }

    /// Its release, if that is too old to work together with this one.
    pub fn unsupported_release(&self) -> Option<&str> {
        let (_, release) = self.tag(tag::BUILD).split_once(":causeway-")?;
        is_build_before(self.tag(tag::BUILD), 7).then_some(release)
    }

    /// RPC address of a server.
    pub fn rpc_addr(&self) -> Option<SocketAddr> {
        if !self.is_server() {
            return None;
        }
        Some(SocketAddr::new(
            self.ip(),
            self.tag(tag::PORT).parse().ok()?,
        ))
    }

    /// LAN RPC address of a gateway.
    pub fn gateway_addr(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(
            self.ip(),
            self.tag(tag::GATEWAY).parse().ok()?,
        ))
    }

    /// Address at which a gateway accepts links from other gateways of its datacenter; `None`: it
    /// accepts none, or runs an older release.
    pub fn gateway_links(&self) -> Option<SocketAddr> {
        let at = self.tag(tag::GATEWAY_LINKS);
        at.parse()
            .ok()
            .or_else(|| Some(SocketAddr::new(self.ip(), at.parse().ok()?)))
    }

    /// Sockets on which the member listens. An unspecified address stands for all addresses of its
    /// machine. Of a member of an earlier release only those of gossip, RPC and links are known.
    pub fn listeners(&self) -> impl Iterator<Item = SocketAddr> {
        let parse = |text: &str| -> Option<SocketAddr> {
            text.parse().ok().or_else(|| {
                Some(SocketAddr::new(
                    Ipv4Addr::UNSPECIFIED.into(),
                    text.parse().ok()?,
                ))
            })
        };
        let advertised = [
            Some(self.addr),
            self.rpc_addr(),
            self.gateway_addr(),
            self.gateway_links(),
        ];
        self.tag(tag::LISTENERS)
            .split(',')
            .filter_map(parse)
            .chain(advertised.into_iter().flatten())
    }

    /// Addresses that other datacenters dial to reach a gateway; empty: it only dials out.
    pub fn gateway_wan(&self) -> impl Iterator<Item = &str> {
        self.tag(tag::GATEWAY_WAN)
            .split(',')
            .filter(|address| !address.is_empty())
    }
}

/// The value of [`tag::LISTENERS`] for these sockets. If their addresses take more than `max_bytes`
/// bytes, it names only the ports.
pub fn listeners_tag(sockets: &[SocketAddr], max_bytes: usize) -> String {
    let join = |has_addresses: bool| {
        let text = |at: &SocketAddr| match has_addresses && !at.ip().is_unspecified() {
            true => at.to_string(),
            false => at.port().to_string(),
        };
        Vec::from_iter(sockets.iter().map(text).collect::<BTreeSet<_>>()).join(",")
    };
    Some(join(true))
        .filter(|text| text.len() <= max_bytes)
        .unwrap_or_else(|| join(false))
}

/// All members, sorted by name; immutable, and replaced on each change.
pub type Members = Arc<Vec<Member>>;

/// The live members, each with its address. Loopback is left out, since it leads every caller to its
/// own machine.
pub fn lan_addresses(members: &[Member]) -> impl Iterator<Item = (std::net::IpAddr, &Member)> {
    let live = members.iter().filter(|member| member.is_alive());
    live.map(|member| (member.addr.ip().to_canonical(), member))
        .filter(|(address, _)| !address.is_loopback())
}
