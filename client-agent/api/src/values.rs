//! Refuses values that have the right type, but could not take effect.
//!
//! Only new input passes here: requests and configuration files. Earlier releases and Consul have
//! stored such values, and their agents still send them to the servers, so nothing behind the HTTP
//! API refuses them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use causeway_proto::catalog::{self, ServiceAddress};
use causeway_proto::config::Entry;
use causeway_proto::drain::STAY_LOCAL_KEY;
use causeway_proto::findings::ROLE_KEY;
use causeway_proto::selector::PEERS_KEY;
use causeway_util::redact;
use serde_json::Value;

use crate::decode::Fields;
use crate::definition::ServiceDefinition;
use crate::definition::fields::DefinitionFields;

/// The keys in a service's metadata that Causeway interprets.
const SERVICE_META_KEYS: [&str; 3] = [STAY_LOCAL_KEY, ROLE_KEY, PEERS_KEY];

/// The ID of the check that the servers keep for each member.
const MEMBER_CHECK: &str = "serfHealth";

/// A value that could not take effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("{field} is {port}; it must be from 0 to 65535")]
    Port { field: String, port: i32 },
    #[error("{field} is {address:?}, {problem}")]
    Address {
        field: String,
        address: String,
        problem: &'static str,
    },
    #[error(
        "Meta has the key {key:?}, which would have no effect; the keys that begin with \
         \"causeway-\" are {}", known.join(", ")
    )]
    MetaKey {
        key: String,
        known: &'static [&'static str],
    },
    #[error("Meta: {STAY_LOCAL_KEY} is {0:?}; it must be \"true\" or \"false\"")]
    StayLocal(String),
    #[error("two checks have the ID {0:?}, so one would replace the other; give each its own")]
    RepeatedCheck(String),
    #[error(
        "a check has the ID {MEMBER_CHECK:?}, so it would hide that its machine is dead; give it another"
    )]
    ReservedCheck,
    #[error("a check has both {0} and {1}, but would run only {0}; define one check for each")]
    SeveralKinds(&'static str, &'static str),
}

/// Validates a service for an agent.
pub fn service(service: &ServiceDefinition) -> Result<(), ValueError> {
    location(&service.address, service.port, &service.tagged_addresses)?;
    service_meta(&service.meta)?;
    // A written ID may also repeat a generated one.
    let mut complete = service.clone();
    complete.complete();
    for check in &complete.checks {
        check_id(&check.id)?;
    }
    distinct_checks(&complete.checks, |check| &check.id)
}

/// Validates the ID of a check for an agent.
pub fn check_id(id: &str) -> Result<(), ValueError> {
    if id == MEMBER_CHECK {
        return Err(ValueError::ReservedCheck);
    }
    Ok(())
}

/// Validates a service for the catalog.
pub fn catalog_service(service: &catalog::Service) -> Result<(), ValueError> {
    location(&service.address, service.port, &service.tagged_addresses)?;
    service_meta(&service.meta)
}

/// Validates a node for the catalog.
pub fn catalog_node(node: &catalog::Node) -> Result<(), ValueError> {
    address("Address", &node.address)?;
    for (name, text) in &node.tagged_addresses {
        if is_served(name) {
            address(&format!("TaggedAddresses.{name}"), text)?;
        }
    }
    Ok(())
}

/// Validates a registration with the catalog.
pub fn registration(request: &catalog::RegisterRequest) -> Result<(), ValueError> {
    if !request.skip_node_update
        && let Some(node) = &request.node
    {
        catalog_node(node)?;
    }
    if let Some(service) = &request.service {
        catalog_service(service)?;
    }
    distinct_checks(&request.checks, |check| &check.id)
}

/// Validates the `Meta` of a config entry. `known`: the keys that Causeway interprets there.
pub fn config_entry(entry: &Entry, known: &'static [&'static str]) -> Result<(), ValueError> {
    // The whole of another kind has no effect, which its notice says.
    if entry.resolver.is_none() {
        return Ok(());
    }
    let stored: Value = serde_json::from_str(&entry.other).unwrap_or_default();
    let keys = stored["Meta"].as_object().into_iter().flatten();
    meta_keys(keys.map(|(key, _)| key), known)
}

/// Validates the addresses and ports of a service.
pub fn location(
    own: &str,
    own_port: i32,
    tagged: &BTreeMap<String, ServiceAddress>,
) -> Result<(), ValueError> {
    address("Address", own)?;
    // Vault registers the port -1 with the path of a socket.
    if !is_socket(own) {
        port("Port", own_port)?;
    }
    for (name, at) in tagged.iter().filter(|(name, _)| is_served(name)) {
        address(&format!("TaggedAddresses.{name}.Address"), &at.address)?;
        port(&format!("TaggedAddresses.{name}.Port"), at.port)?;
    }
    Ok(())
}

/// Validates the metadata of a service.
pub fn service_meta(meta: &BTreeMap<String, String>) -> Result<(), ValueError> {
    meta_keys(meta.keys(), &SERVICE_META_KEYS)?;
    match meta.get(STAY_LOCAL_KEY).map(String::as_str) {
        None | Some("" | "true" | "false") => Ok(()),
        Some(other) => Err(ValueError::StayLocal(other.to_owned())),
    }
}

/// Refuses a check with the fields of several kinds. Clients send the unused ones empty.
pub fn one_kind(check: &impl DefinitionFields) -> Result<(), ValueError> {
    // The decoders report fields of a wrong type.
    let has = |name| check.text(name).is_ok_and(|text| !text.is_empty());
    let lists = |name| check.texts(name).is_ok_and(|list| !list.is_empty());
    // The order is that in which a kind is selected.
    let kinds = [
        (
            "Args",
            lists("Args") || lists("ScriptArgs") || has("Script"),
        ),
        ("HTTP", has("HTTP")),
        ("TCP", has("TCP")),
        ("UDP", has("UDP")),
        ("GRPC", has("GRPC")),
        ("H2PING", has("H2PING")),
        ("OSService", has("OSService")),
        ("an alias", has("AliasNode") || has("AliasService")),
    ];
    let mut given = kinds.into_iter().filter(|(_, is_given)| *is_given);
    match (given.next(), given.next()) {
        (Some((first, _)), Some((second, _))) => Err(ValueError::SeveralKinds(first, second)),
        _ => Ok(()),
    }
}

/// The reason why the result of [`unused_options`] has no effect.
pub const OTHER_KIND: &str = "only another kind of check has such an option";

/// The options of a check that its kind does not have. They get a warning instead of a refusal,
/// because clients such as Nomad pass them on, and the check still does what its kind says.
pub fn unused_options(check: &impl DefinitionFields) -> Vec<&'static str> {
    // The decoders report fields of a wrong type.
    let has = |name: &str| check.text(name).is_ok_and(|text| !text.is_empty());
    let lists = |name: &str| check.texts(name).is_ok_and(|list| !list.is_empty());
    let is_on = |name: &str| check.flag(name).is_ok_and(|is_on| is_on);
    let has_header = |_: &str| check.header().is_ok_and(|header| !header.is_empty());
    let runs_program = lists("Args") || lists("ScriptArgs") || has("Script");
    let can_use_tls = ["HTTP", "TCP", "GRPC", "H2PING"].into_iter().any(has);

    let mut unused = Vec::new();
    let mut option = |name, is_given: &dyn Fn(&str) -> bool, applies: bool| {
        if is_given(name) && !applies {
            unused.push(name);
        }
    };
    option("Method", &has, has("HTTP"));
    option("Header", &has_header, has("HTTP"));
    option("Body", &has, has("HTTP"));
    option("DisableRedirects", &is_on, has("HTTP"));
    option("TCPUseTLS", &is_on, has("TCP"));
    option("GRPCUseTLS", &is_on, has("GRPC"));
    option("H2PingUseTLS", &is_on, has("H2PING"));
    option("TLSSkipVerify", &is_on, can_use_tls);
    option("TLSServerName", &has, can_use_tls);
    option("DockerContainerID", &has, runs_program);
    option("Shell", &has, has("DockerContainerID"));
    unused
}

/// The checks in the body of a request that has been decoded as a service.
pub fn checks_in(service: &Value) -> Vec<&Value> {
    let Ok(fields) = Fields::of(service, true) else {
        return Vec::new();
    };
    let listed = fields.list("Checks").unwrap_or_default();
    fields.get("Check").into_iter().chain(listed).collect()
}

/// Applies [`one_kind`] to the body of a request that has been decoded as a check.
pub fn check_body(check: &Value) -> Result<(), ValueError> {
    Fields::of(check, true).map_or(Ok(()), |fields| one_kind(&fields))
}

/// Applies [`one_kind`] to the checks in the body of a request that has been decoded as a service.
pub fn service_body(service: &Value) -> Result<(), ValueError> {
    checks_in(service).into_iter().try_for_each(check_body)
}

/// Whether lookups return the tagged address of this name. Frameworks keep URLs under other names.
fn is_served(name: &str) -> bool {
    let network = name.trim_end_matches("_ipv4").trim_end_matches("_ipv6");
    matches!(network, "lan" | "wan")
}

fn is_socket(address: &str) -> bool {
    address.starts_with(['/', '@']) || address.starts_with("unix:")
}

fn port(field: &str, port: i32) -> Result<(), ValueError> {
    u16::try_from(port).map(drop).map_err(|_| ValueError::Port {
        field: field.to_owned(),
        port,
    })
}

/// Refuses only what is certainly a slip. Tools also register paths of sockets, IPv6 addresses in
/// brackets or with a zone, and host names that DNS would not allow.
fn address(field: &str, text: &str) -> Result<(), ValueError> {
    if is_socket(text) || text.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let has_port = text.parse::<SocketAddr>().is_ok()
        || text
            .split_once(':')
            .is_some_and(|(_, port)| is_number(port));
    let is_numeric = |b: u8| b.is_ascii_digit() || b"./, ".contains(&b);
    let problem = if text.contains("://") {
        "which is a URL; write only its host"
    } else if has_port {
        "which has a port; write only the host, and put the port into Port"
    } else if text.contains('.') && text.bytes().all(is_numeric) {
        "which is neither an IP address nor a host name"
    } else {
        return Ok(());
    };
    Err(ValueError::Address {
        field: field.to_owned(),
        address: redact::text(text),
        problem,
    })
}

fn meta_keys<'a>(
    keys: impl Iterator<Item = &'a String>,
    known: &'static [&'static str],
) -> Result<(), ValueError> {
    let is_misspelt = |key: &&String| {
        let plain = key.to_ascii_lowercase().replace('_', "-");
        key.starts_with("causeway-") || known.contains(&plain.as_str())
    };
    let mut unknown = keys.filter(|key| !known.contains(&key.as_str()));
    match unknown.find(is_misspelt) {
        Some(key) => Err(ValueError::MetaKey {
            key: key.clone(),
            known,
        }),
        None => Ok(()),
    }
}

/// A check that is sent twice loses nothing.
fn distinct_checks<C: PartialEq>(checks: &[C], id_of: fn(&C) -> &str) -> Result<(), ValueError> {
    let mut seen = BTreeMap::new();
    for check in checks {
        let id = id_of(check);
        if !id.is_empty() && seen.insert(id, check).is_some_and(|other| other != check) {
            return Err(ValueError::RepeatedCheck(id.to_owned()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::decode;

    fn verdict(mut body: Value) -> Result<(), String> {
        body["Name"] = json!("web");
        let decoded = decode::service(&body).unwrap();
        let checked = service(&decoded).and_then(|()| service_body(&body));
        checked.map_err(|error| error.to_string())
    }

    #[test]
    fn the_values_of_ordinary_tools_are_accepted() {
        for address in [
            "",
            "10.1.0.11",
            "::1",
            "2001:db8::80",
            "[2001:db8::1]",
            "fe80::1%eth0",
            "db.example.com.",
            "10.1.0.11.nip.io",
            "compose_web_1",
            "123456789012",
            "/run/web.sock",
            "unix:///run/web.sock",
            "@web:1",
        ] {
            assert_eq!(verdict(json!({"Address": address})), Ok(()), "{address}");
        }
        for body in [
            json!({"Port": 65535}),
            json!({"Address": "/run/vault.sock", "Port": -1}),
            json!({"ID": "", "Id": "a", "Tags": [], "tags": ["x"]}),
            json!({"Check": {"CheckID": "a", "TTL": "9s"}, "Checks": [{"CheckID": "a", "TTL": "9s"}]}),
            json!({"TaggedAddresses": {"grpc": {"Address": "grpc://10.0.0.1:9000", "Port": 9000}}}),
            json!({"Meta": {"causeway-stay-local": "false", "causeway_version": "1", "causeway": ""}}),
            json!({"Check": {"HTTP": "http://a/", "TCP": "", "Args": [], "GRPC": null, "Interval": "9s"}}),
            json!({"Check": {"AliasNode": "a", "AliasService": "b"}}),
            json!({"Check": {}, "Checks": [{}, {"TTL": "9s"}, {"TTL": "9s"}]}),
        ] {
            assert_eq!(verdict(body.clone()), Ok(()), "{body}");
        }
    }

    #[test]
    fn slips_are_refused_by_name() {
        let ttl = |id: &str| json!({"CheckID": id, "TTL": "9s"});
        let other = |id: &str| json!({"CheckID": id, "TTL": "5s"});
        for (body, expected) in [
            (json!({"Port": 65616}), "Port is 65616"),
            (json!({"Port": -1}), "Port is -1"),
            (json!({"Check": ttl("serfHealth")}), "its machine is dead"),
            (json!({"Address": "10.1.0.11:80"}), "which has a port"),
            (json!({"Address": "db:5432"}), "which has a port"),
            (json!({"Address": "[::1]:80"}), "which has a port"),
            (json!({"Address": "http://10.1.0.11"}), "which is a URL"),
            (json!({"Address": "10.1.0.300"}), "neither an IP address"),
            (json!({"Address": "10.1.0.1/24"}), "neither an IP address"),
            (
                json!({"TaggedAddresses": {"wan": {"Address": "a:1"}}}),
                "TaggedAddresses.wan.Address is",
            ),
            (
                json!({"TaggedAddresses": {"lan_ipv4": {"Port": 70000}}}),
                "TaggedAddresses.lan_ipv4.Port is",
            ),
            (json!({"Meta": {"causeway-staylocal": "true"}}), "staylocal"),
            (json!({"Meta": {"Causeway_Peers": "a"}}), "Causeway_Peers"),
            (json!({"Meta": {"causeway-stay-local": "yes"}}), "\"yes\""),
            (
                json!({"Check": ttl("a"), "Checks": [other("a")]}),
                "ID \"a\"",
            ),
            (
                json!({"Checks": [ttl(""), other("service:web:1")]}),
                "ID \"service:web:1\"",
            ),
            (
                json!({"Checks": [{"http": "http://a/", "tcp": "a:1", "Interval": "9s"}]}),
                "both HTTP and TCP",
            ),
        ] {
            let error = verdict(body).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let error = verdict(json!({"Address": "postgres://me:hunter2@db/"})).unwrap_err();
        assert!(!error.contains("hunter2"), "{error}");
    }
}
