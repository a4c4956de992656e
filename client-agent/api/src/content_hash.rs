//! Hash of a service, for blocking queries on it. Equal to that of Consul's agents, so that
//! replacing an agent does not end such queries.
//!
//! The algorithm is github.com/mitchellh/hashstructure over Go's `api.AgentService` of Consul 2:
//! FNV-1 of each value, combined in order for lists, and by XOR for fields and maps.

use std::collections::BTreeMap;

use causeway_proto::catalog::Service;

/// FNV-1 with 64 bits.
fn fnv(bytes: impl IntoIterator<Item = u8>) -> u64 {
    let step = |hash: u64, byte| hash.wrapping_mul(0x0100_0000_01b3) ^ u64::from(byte);
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, step)
}

fn text(text: &str) -> u64 {
    fnv(text.bytes())
}

fn number(number: i64) -> u64 {
    fnv(number.to_le_bytes())
}

fn flag(on: bool) -> u64 {
    fnv([u8::from(on)])
}

fn ordered(first: u64, second: u64) -> u64 {
    fnv(first.to_le_bytes().into_iter().chain(second.to_le_bytes()))
}

fn list(items: impl Iterator<Item = u64>) -> u64 {
    items.fold(0, ordered)
}

fn map<V>(entries: &BTreeMap<String, V>, hash_value: impl Fn(&V) -> u64) -> u64 {
    entries.iter().fold(0, |hash, (key, value)| {
        hash ^ ordered(text(key), hash_value(value))
    })
}

fn object(name: &str, fields: &[(&str, u64)]) -> u64 {
    fields.iter().fold(text(name), |hash, (field, value)| {
        hash ^ ordered(text(field), *value)
    })
}

/// The hash of a service of this agent.
pub fn content_hash(service: &Service) -> String {
    // Absent objects hash as the number 0.
    let nothing = number(0);
    let none = text("");
    let port = |port: i32| number(port.into());

    let ports = service.ports.iter().map(|named| {
        object(
            "ServicePort",
            &[
                ("Name", text(&named.name)),
                ("Port", port(named.port)),
                ("Default", flag(named.default)),
            ],
        )
    });
    let tagged = map(&service.tagged_addresses, |address| {
        object(
            "ServiceAddress",
            &[
                ("Address", text(&address.address)),
                ("Port", port(address.port)),
            ],
        )
    });
    let (passing, warning) = service
        .weights
        .as_ref()
        .map_or((1, 1), |weights| (weights.passing, weights.warning));
    let weights = object(
        "AgentWeights",
        &[
            ("Passing", number(passing.into())),
            ("Warning", number(warning.into())),
        ],
    );

    let hash = object(
        "AgentService",
        &[
            ("Kind", text(&service.kind)),
            ("ID", text(&service.id)),
            ("Service", text(&service.name)),
            ("Tags", list(service.tags.iter().map(|tag| text(tag)))),
            ("Meta", map(&service.meta, |value| text(value))),
            ("Port", port(service.port)),
            ("Ports", list(ports)),
            ("Address", text(&service.address)),
            ("SocketPath", text(&service.socket_path)),
            ("TaggedAddresses", tagged),
            ("Weights", weights),
            ("EnableTagOverride", flag(service.enable_tag_override)),
            ("CreateIndex", nothing),
            ("ModifyIndex", nothing),
            ("ContentHash", none),
            ("Proxy", nothing),
            ("Connect", nothing),
            ("PeerName", none),
            ("AI", nothing),
        ],
    );
    format!("{hash:x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_consuls() {
        let tags = vec!["bar".into(), "baz".into()];
        let service = Service {
            id: "foo".into(),
            name: "foo".into(),
            tags,
            port: 8000,
            ..Service::default()
        };
        // From the tests of Consul's Go library.
        assert_eq!(content_hash(&service), "1d5d568c14309fa8");
        let other = Service {
            port: 8001,
            ..service.clone()
        };
        assert_ne!(content_hash(&other), content_hash(&service));
    }
}
