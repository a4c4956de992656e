//! Serializes messages as Consul's JSON, without building JSON values. `null` and `[]` are used as
//! in Consul 1.8.7.
//!
//! These renderers borrow their data, since they write the largest and most frequent responses.
//! Clients read the same JSON with the owned types of [`crate::documents`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_proto::catalog::{
    Check, CheckDefinition, Locality, Node, Service, ServiceAddress, ServiceHealth, ServiceNode,
    ServicePort,
};
use causeway_proto::kv::Entry;
use causeway_proto::member::{Member, MemberStatus, tag};
use causeway_proto::session::Session;
use causeway_util::duration;
use causeway_util::time::TimeText;
use serde::ser::{Serialize, SerializeMap, SerializeStruct, Serializer};

use crate::wan_address::{node_address, service_address};

/// How nodes and services are shown: their datacenter, and which addresses.
#[derive(Debug, Clone, Copy)]
pub struct Rendering<'a> {
    /// The name of the datacenter that the nodes and services are in.
    pub datacenter: &'a str,
    /// Whether `wan` addresses replace the local ones.
    pub translate: bool,
    /// Virtual address of the requested service on this machine, shown as the tagged address
    /// `virtual`.
    pub virtual_address: Option<Ipv4Addr>,
}

/// Tagged addresses of a service, with its virtual address if it has one.
fn tagged_addresses<'a>(
    service: &'a Service,
    rendering: Rendering<'_>,
) -> Cow<'a, Map<ServiceAddress>> {
    let Some(address) = rendering.virtual_address else {
        return Cow::Borrowed(&service.tagged_addresses);
    };
    let mut all = service.tagged_addresses.clone();
    all.insert(
        "virtual".to_owned(),
        ServiceAddress {
            address: address.to_string(),
            port: service.port,
        },
    );
    Cow::Owned(all)
}

/// A value of the running configuration, for `DebugConfig` in `agent/self`. Secrets must already be
/// replaced by `hidden`.
#[derive(Debug, Clone, PartialEq)]
pub enum Setting {
    /// `null`.
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A string.
    Text(String),
    /// A list.
    List(Vec<Setting>),
    /// An object, with its keys in order.
    Map(Vec<(String, Setting)>),
}

type Map<V> = BTreeMap<String, V>;

/// As in Consul, an empty map is `null`.
fn nullable<V>(map: &Map<V>) -> Option<&Map<V>> {
    (!map.is_empty()).then_some(map)
}

/// Serializes an iterator as a list.
pub struct Seq<I>(pub I);

impl<I> Serialize for Seq<I>
where
    I: Iterator + Clone,
    I::Item: Serialize,
{
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_seq(self.0.clone())
    }
}

/// Serializes an iterator of pairs as an object.
pub struct Object<I>(pub I);

impl<I, K, V> Serialize for Object<I>
where
    I: Iterator<Item = (K, V)> + Clone,
    K: Serialize,
    V: Serialize,
{
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_map(self.0.clone())
    }
}

/// Serialized as `{}`.
struct Empty;

impl Serialize for Empty {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_map(Some(0))?.end()
    }
}

/// The proxy settings that Consul shows for a service without a proxy.
struct NoProxy;

impl Serialize for NoProxy {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let mut map = s.serialize_map(Some(2))?;
        map.serialize_entry("MeshGateway", &Empty)?;
        map.serialize_entry("Expose", &Empty)?;
        map.end()
    }
}

/// Adds a time in Unix milliseconds. Unknown times (0) are left out.
pub fn time<S: SerializeStruct>(out: &mut S, name: &'static str, ms: u64) -> Result<(), S::Error> {
    if ms == 0 {
        Ok(())
    } else {
        out.serialize_field(
            name,
            TimeText::from_unix_nanos(ms.saturating_mul(1_000_000)).as_str(),
        )
    }
}

/// A node in the catalog.
pub struct NodeJson<'a>(pub &'a Node, pub Rendering<'a>);

impl Serialize for NodeJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Self(node, rendering) = self;
        let mut out = s.serialize_struct("Node", 8)?;
        out.serialize_field("ID", &node.id)?;
        out.serialize_field("Node", &node.name)?;
        out.serialize_field("Address", node_address(node, rendering.translate))?;
        out.serialize_field("Datacenter", rendering.datacenter)?;
        out.serialize_field("TaggedAddresses", &nullable(&node.tagged_addresses))?;
        out.serialize_field("Meta", &nullable(&node.meta))?;
        locality(&mut out, "Locality", node.locality.as_deref())?;
        out.serialize_field("CreateIndex", &node.create_index)?;
        out.serialize_field("ModifyIndex", &node.modify_index)?;
        time(&mut out, "ModifyTime", node.modify_time_ms)?;
        out.end()
    }
}

struct AddressJson<'a>(&'a ServiceAddress);

impl Serialize for AddressJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let mut out = s.serialize_struct("ServiceAddress", 2)?;
        out.serialize_field("Address", &self.0.address)?;
        out.serialize_field("Port", &self.0.port)?;
        out.end()
    }
}

struct AddressesJson<'a>(&'a Map<ServiceAddress>);

impl Serialize for AddressesJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_map(
            self.0
                .iter()
                .map(|(name, address)| (name, AddressJson(address))),
        )
    }
}

struct PortsJson<'a>(&'a [ServicePort]);

impl Serialize for PortsJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        #[derive(serde::Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Port<'a> {
            name: &'a str,
            port: i32,
            default: bool,
        }
        s.collect_seq(self.0.iter().map(|port| Port {
            name: &port.name,
            port: port.port,
            default: port.default,
        }))
    }
}

/// Adds region and zone if they are known.
fn locality<S: SerializeStruct>(
    out: &mut S,
    name: &'static str,
    place: Option<&Locality>,
) -> Result<(), S::Error> {
    #[derive(serde::Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Json<'a> {
        #[serde(skip_serializing_if = "str::is_empty")]
        region: &'a str,
        #[serde(skip_serializing_if = "str::is_empty")]
        zone: &'a str,
    }
    match place {
        Some(Locality { region, zone }) => out.serialize_field(name, &Json { region, zone }),
        None => Ok(()),
    }
}

struct WeightsJson(i32, i32);

fn weights(service: &Service) -> WeightsJson {
    service
        .weights
        .as_ref()
        .map_or(WeightsJson(1, 1), |w| WeightsJson(w.passing, w.warning))
}

impl Serialize for WeightsJson {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let mut out = s.serialize_struct("Weights", 2)?;
        out.serialize_field("Passing", &self.0)?;
        out.serialize_field("Warning", &self.1)?;
        out.end()
    }
}

/// An instance in the catalog.
pub struct ServiceJson<'a> {
    /// The instance.
    pub service: &'a Service,
    /// How its addresses are shown.
    pub rendering: Rendering<'a>,
    /// Whether an empty list of tags is `null`, as it is in transactions.
    pub tags_null: bool,
}

/// Tags; if there are none, `null` or `[]`.
struct Tags<'a>(&'a [String], bool);

impl Serialize for Tags<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        if self.1 && self.0.is_empty() {
            s.serialize_none()
        } else {
            self.0.serialize(s)
        }
    }
}

impl Serialize for ServiceJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let service = self.service;
        let (address, port) = service_address(service, self.rendering.translate);

        let mut out = s.serialize_struct("Service", 14)?;
        if !service.kind.is_empty() {
            out.serialize_field("Kind", &service.kind)?;
        }
        out.serialize_field("ID", &service.id)?;
        out.serialize_field("Service", &service.name)?;
        out.serialize_field("Tags", &Tags(&service.tags, self.tags_null))?;
        out.serialize_field("Address", address)?;
        let tagged = tagged_addresses(service, self.rendering);
        if !tagged.is_empty() {
            out.serialize_field("TaggedAddresses", &AddressesJson(&tagged))?;
        }

        out.serialize_field("Meta", &nullable(&service.meta))?;
        out.serialize_field("Port", &port)?;
        if !service.ports.is_empty() {
            out.serialize_field("Ports", &PortsJson(&service.ports))?;
        }
        if !service.socket_path.is_empty() {
            out.serialize_field("SocketPath", &service.socket_path)?;
        }
        locality(&mut out, "Locality", service.locality.as_deref())?;

        out.serialize_field("Weights", &weights(service))?;
        out.serialize_field("EnableTagOverride", &service.enable_tag_override)?;
        out.serialize_field("Proxy", &NoProxy)?;
        out.serialize_field("Connect", &Empty)?;
        out.serialize_field("CreateIndex", &service.create_index)?;
        out.serialize_field("ModifyIndex", &service.modify_index)?;
        time(&mut out, "ModifyTime", service.modify_time_ms)?;
        out.end()
    }
}

/// An entry of `catalog/service`.
pub struct ServiceNodeJson<'a>(pub &'a Node, pub &'a Service, pub Rendering<'a>);

impl<'a> ServiceNodeJson<'a> {
    /// `None`: the message lacks the node or the service.
    pub fn new(entry: &'a ServiceNode, rendering: Rendering<'a>) -> Option<Self> {
        Some(Self(
            entry.node.as_ref()?,
            entry.service.as_ref()?,
            rendering,
        ))
    }
}

impl Serialize for ServiceNodeJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Self(node, service, rendering) = self;
        let (address, port) = service_address(service, rendering.translate);

        let mut out = s.serialize_struct("ServiceNode", 19)?;
        out.serialize_field("ID", &node.id)?;
        out.serialize_field("Node", &node.name)?;
        out.serialize_field("Address", node_address(node, rendering.translate))?;
        out.serialize_field("Datacenter", rendering.datacenter)?;
        out.serialize_field("TaggedAddresses", &nullable(&node.tagged_addresses))?;
        out.serialize_field("NodeMeta", &nullable(&node.meta))?;

        out.serialize_field("ServiceKind", &service.kind)?;
        out.serialize_field("ServiceID", &service.id)?;
        out.serialize_field("ServiceName", &service.name)?;
        out.serialize_field("ServiceTags", &service.tags)?;
        out.serialize_field("ServiceAddress", address)?;
        let tagged = tagged_addresses(service, *rendering);
        if !tagged.is_empty() {
            out.serialize_field("ServiceTaggedAddresses", &AddressesJson(&tagged))?;
        }

        out.serialize_field("ServiceWeights", &weights(service))?;
        out.serialize_field("ServiceMeta", &service.meta)?;
        out.serialize_field("ServicePort", &port)?;
        if !service.ports.is_empty() {
            out.serialize_field("ServicePorts", &PortsJson(&service.ports))?;
        }
        if !service.socket_path.is_empty() {
            out.serialize_field("ServiceSocketPath", &service.socket_path)?;
        }
        locality(&mut out, "ServiceLocality", service.locality.as_deref())?;

        out.serialize_field("ServiceEnableTagOverride", &service.enable_tag_override)?;
        out.serialize_field("ServiceProxy", &NoProxy)?;
        out.serialize_field("ServiceConnect", &Empty)?;
        out.serialize_field("CreateIndex", &service.create_index)?;
        out.serialize_field("ModifyIndex", &service.modify_index)?;
        time(&mut out, "ModifyTime", service.modify_time_ms)?;
        out.end()
    }
}

/// A check in the catalog.
pub struct CheckJson<'a> {
    /// The check.
    pub check: &'a Check,
    /// Whether an empty list of tags is `null`, as it is in transactions.
    pub tags_null: bool,
}

impl<'a> CheckJson<'a> {
    /// A check as it is shown outside transactions.
    pub fn new(check: &'a Check) -> Self {
        Self {
            check,
            tags_null: false,
        }
    }
}

fn check_head<S: SerializeStruct>(out: &mut S, check: &Check) -> Result<(), S::Error> {
    out.serialize_field("Node", &check.node)?;
    out.serialize_field("CheckID", &check.id)?;
    out.serialize_field("Name", &check.name)?;
    out.serialize_field("Status", &check.status)?;
    out.serialize_field("Notes", &check.notes)?;
    out.serialize_field("Output", &check.output)?;
    out.serialize_field("ServiceID", &check.service_id)?;
    out.serialize_field("ServiceName", &check.service_name)
}

impl Serialize for CheckJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let check = self.check;
        let mut out = s.serialize_struct("Check", 13)?;
        check_head(&mut out, check)?;
        out.serialize_field("ServiceTags", &Tags(&check.service_tags, self.tags_null))?;
        out.serialize_field("Type", &check.r#type)?;
        match &check.definition {
            Some(definition) => out.serialize_field("Definition", &DefinitionJson(definition))?,
            None => out.serialize_field("Definition", &Empty)?,
        }
        out.serialize_field("CreateIndex", &check.create_index)?;
        out.serialize_field("ModifyIndex", &check.modify_index)?;
        time(&mut out, "ModifyTime", check.modify_time_ms)?;
        time(&mut out, "StatusTime", check.status_time_ms)?;
        out.end()
    }
}

/// Definition of a check, without empty fields.
struct DefinitionJson<'a>(&'a CheckDefinition);

impl Serialize for DefinitionJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let d = self.0;
        let mut out = s.serialize_map(None)?;

        for (name, millis) in [
            ("Interval", d.interval_ms),
            ("Timeout", d.timeout_ms),
            (
                "DeregisterCriticalServiceAfter",
                d.deregister_critical_service_after_ms,
            ),
        ] {
            if millis > 0 {
                out.serialize_entry(name, &duration::format(Duration::from_millis(millis)))?;
            }
        }

        let texts = [
            ("HTTP", &d.http),
            ("Method", &d.method),
            ("Body", &d.body),
            ("TCP", &d.tcp),
            ("UDP", &d.udp),
            ("GRPC", &d.grpc),
            ("OSService", &d.os_service),
            ("TLSServerName", &d.tls_server_name),
            ("SessionName", &d.session_name),
        ];
        for (name, text) in texts {
            if !text.is_empty() {
                out.serialize_entry(name, text)?;
            }
        }

        let flags = [
            ("TLSSkipVerify", d.tls_skip_verify),
            ("TCPUseTLS", d.tcp_use_tls),
            ("GRPCUseTLS", d.grpc_use_tls),
        ];
        for (name, _) in flags.into_iter().filter(|(_, on)| *on) {
            out.serialize_entry(name, &true)?;
        }

        if !d.header.is_empty() {
            out.serialize_entry(
                "Header",
                &Object(d.header.iter().map(|(name, list)| (name, &list.values))),
            )?;
        }
        out.end()
    }
}

/// An entry of `health/service`: an instance with its node and checks.
pub struct ServiceHealthJson<'a> {
    node: &'a Node,
    service: &'a Service,
    checks: &'a [Check],
    rendering: Rendering<'a>,
}

impl<'a> ServiceHealthJson<'a> {
    /// `None`: the message lacks the node or the service.
    pub fn new(entry: &'a ServiceHealth, rendering: Rendering<'a>) -> Option<Self> {
        Some(Self {
            node: entry.node.as_ref()?,
            service: entry.service.as_ref()?,
            checks: &entry.checks,
            rendering,
        })
    }
}

impl Serialize for ServiceHealthJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let mut out = s.serialize_struct("ServiceHealth", 3)?;
        out.serialize_field("Node", &NodeJson(self.node, self.rendering))?;
        out.serialize_field(
            "Service",
            &ServiceJson {
                service: self.service,
                rendering: self.rendering,
                tags_null: false,
            },
        )?;
        out.serialize_field("Checks", &Seq(self.checks.iter().map(CheckJson::new)))?;
        out.end()
    }
}

/// A service of this agent, with its content hash if requested.
pub struct AgentServiceJson<'a> {
    /// The service.
    pub service: &'a Service,
    /// Its content hash; `None` leaves the field out.
    pub hash: Option<&'a str>,
    /// The datacenter; an empty name leaves the field out.
    pub datacenter: &'a str,
}

impl Serialize for AgentServiceJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let service = self.service;

        let mut out = s.serialize_struct("AgentService", 12)?;
        if !service.kind.is_empty() {
            out.serialize_field("Kind", &service.kind)?;
        }
        out.serialize_field("ID", &service.id)?;
        out.serialize_field("Service", &service.name)?;
        out.serialize_field("Tags", &service.tags)?;
        out.serialize_field("Meta", &service.meta)?;
        out.serialize_field("Port", &service.port)?;
        if !service.ports.is_empty() {
            out.serialize_field("Ports", &PortsJson(&service.ports))?;
        }

        out.serialize_field("Address", &service.address)?;
        if !service.socket_path.is_empty() {
            out.serialize_field("SocketPath", &service.socket_path)?;
        }
        if !service.tagged_addresses.is_empty() {
            out.serialize_field("TaggedAddresses", &AddressesJson(&service.tagged_addresses))?;
        }
        locality(&mut out, "Locality", service.locality.as_deref())?;

        out.serialize_field("Weights", &weights(service))?;
        out.serialize_field("EnableTagOverride", &service.enable_tag_override)?;

        // Clients expect it for every proxy or gateway.
        if ["-proxy", "-gateway"]
            .iter()
            .any(|of_mesh| service.kind.ends_with(of_mesh))
        {
            out.serialize_field("Proxy", &NoProxy)?;
        }
        if let Some(hash) = self.hash {
            out.serialize_field("ContentHash", hash)?;
        }
        if !self.datacenter.is_empty() {
            out.serialize_field("Datacenter", self.datacenter)?;
        }
        out.end()
    }
}

/// A check in `agent/health`: without type, and with an empty definition.
pub struct AgentHealthCheckJson<'a>(pub &'a Check);

struct NoDefinition;

impl Serialize for NoDefinition {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let mut out = s.serialize_struct("Definition", 9)?;
        out.serialize_field("Interval", "0s")?;
        out.serialize_field("Timeout", "0s")?;
        out.serialize_field("DeregisterCriticalServiceAfter", "0s")?;
        out.serialize_field("HTTP", "")?;
        out.serialize_field("Header", &())?;
        out.serialize_field("Method", "")?;
        out.serialize_field("Body", "")?;
        out.serialize_field("TLSSkipVerify", &false)?;
        out.serialize_field("TCP", "")?;
        out.end()
    }
}

impl Serialize for AgentHealthCheckJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let mut out = s.serialize_struct("Check", 13)?;
        check_head(&mut out, self.0)?;
        out.serialize_field("ServiceTags", &Tags(&self.0.service_tags, true))?;
        out.serialize_field("Type", "")?;
        out.serialize_field("Definition", &NoDefinition)?;
        out.serialize_field("CreateIndex", &0)?;
        out.serialize_field("ModifyIndex", &0)?;
        out.end()
    }
}

/// A key with its value. An empty value is `null`.
pub struct EntryJson<'a>(pub &'a Entry);

impl Serialize for EntryJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let entry = self.0;
        let mut out = s.serialize_struct("Entry", 7)?;
        out.serialize_field("LockIndex", &entry.lock_index)?;
        out.serialize_field("Key", &entry.key)?;
        out.serialize_field("Flags", &entry.flags)?;
        out.serialize_field(
            "Value",
            &(!entry.value.is_empty()).then(|| STANDARD.encode(&entry.value)),
        )?;
        if !entry.session.is_empty() {
            out.serialize_field("Session", &entry.session)?;
        }
        out.serialize_field("CreateIndex", &entry.create_index)?;
        out.serialize_field("ModifyIndex", &entry.modify_index)?;
        time(&mut out, "ModifyTime", entry.modify_time_ms)?;
        out.end()
    }
}

/// A session. Consul returns the TTL as it was written. Here that holds for whole seconds, which
/// all clients write.
pub struct SessionJson<'a>(pub &'a Session);

impl Serialize for SessionJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let session = self.0;
        let ttl = match session.ttl_ms {
            0 => String::new(),
            ms if ms % 1000 == 0 => format!("{}s", ms / 1000),
            ms => duration::format(Duration::from_millis(ms)),
        };
        let mut out = s.serialize_struct("Session", 10)?;
        out.serialize_field("ID", &session.id)?;
        out.serialize_field("Name", &session.name)?;
        out.serialize_field("Node", &session.node)?;
        out.serialize_field(
            "LockDelay",
            &session.lock_delay_ms.saturating_mul(1_000_000),
        )?;
        out.serialize_field("Behavior", &session.behavior)?;
        out.serialize_field("TTL", &ttl)?;
        out.serialize_field("NodeChecks", &session.node_checks)?;
        out.serialize_field(
            "ServiceChecks",
            &nonempty(&session.service_checks).map(ServiceChecks),
        )?;
        out.serialize_field("CreateIndex", &session.create_index)?;
        out.serialize_field("ModifyIndex", &session.modify_index)?;
        out.end()
    }
}

/// Serialized as `[{"ID":"x","Namespace":""}]`.
struct ServiceChecks<'a>(&'a [String]);

fn nonempty(names: &[String]) -> Option<&[String]> {
    (!names.is_empty()).then_some(names)
}

impl Serialize for ServiceChecks<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_seq(
            self.0
                .iter()
                .map(|id| BTreeMap::from([("ID", id.as_str()), ("Namespace", "")])),
        )
    }
}

/// A member with Serf's fields. In the WAN pool, its name is `node.dc`.
pub struct MemberJson<'a> {
    /// The name of the node.
    pub name: &'a str,
    /// The IP address for gossip.
    pub addr: &'a str,
    /// The port for gossip.
    pub port: u16,
    /// The tags; see [`member_tags`].
    pub tags: Map<&'a str>,
    /// The status in gossip.
    pub status: MemberStatus,
}

impl Serialize for MemberJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let mut out = s.serialize_struct("Member", 11)?;
        out.serialize_field("Name", self.name)?;
        out.serialize_field("Addr", self.addr)?;
        out.serialize_field("Port", &self.port)?;
        out.serialize_field("Tags", &self.tags)?;
        out.serialize_field("Status", &self.status.code())?;
        for (name, version) in [
            ("ProtocolMin", 1u8),
            ("ProtocolMax", 5),
            ("ProtocolCur", 2),
            ("DelegateMin", 2),
            ("DelegateMax", 5),
            ("DelegateCur", 4),
        ] {
            out.serialize_field(name, &version)?;
        }
        out.end()
    }
}

/// Tags of a member for Consul's clients: those in gossip, and defaults for others that Consul
/// always sets.
pub fn member_tags(member: &Member) -> Map<&str> {
    let mut tags: Map<&str> = member
        .tags
        .iter()
        .map(|(k, v)| (k.clone(), v.as_str()))
        .collect();
    for (name, value) in [
        ("acls", "0"),
        ("segment", ""),
        ("vsn", "2"),
        ("vsn_min", "2"),
        ("vsn_max", "3"),
    ] {
        tags.entry(name.to_owned()).or_insert(value);
    }
    if member.tag(tag::ROLE) == "consul" {
        tags.entry("raft_vsn".to_owned()).or_insert("3");
        // Consul's federation states. Tools check for this tag before they request one.
        tags.entry("ft_fs".to_owned()).or_insert("1");
        tags.remove(tag::RAFT);
        for internal in [tag::RESTORED, tag::BEHIND, tag::UNCHECKED] {
            tags.remove(internal);
        }
    }
    tags
}

impl Serialize for Setting {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => s.serialize_none(),
            Self::Bool(v) => s.serialize_bool(*v),
            Self::Int(v) => s.serialize_i64(*v),
            Self::Text(v) => s.serialize_str(v),
            Self::List(v) => s.collect_seq(v),
            Self::Map(v) => s.collect_map(v.iter().map(|(k, v)| (k, v))),
        }
    }
}
