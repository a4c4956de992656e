//! Reads `listeners`: the services of other datacenters that an agent offers to whole networks.

use std::net::SocketAddrV4;

use causeway_proto::name;
use causeway_util::network::{self, Network};

use super::address::expand;
use super::reader::{Reader, for_each_object};
use crate::options::{ConfigError, Settings, table as t};

/// Maximum number of blocks. Each DNS query of another machine is compared with them.
const MAX_LISTENERS: usize = 256;

/// One block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    pub datacenter: String,
    /// The service, in lower case.
    pub service: String,
    /// The labels before the service, as in a DNS name.
    pub tag: Option<String>,
    /// The address to listen on.
    pub address: SocketAddrV4,
    /// The networks that may connect.
    pub allow_from: Vec<Network>,
}

/// The blocks of `listeners`. `own` is this datacenter.
pub(super) fn listeners(s: &Settings, own: &str) -> Result<Vec<Listener>, ConfigError> {
    let mut listeners: Vec<Listener> = Vec::new();
    for (value, origin) in s.raw(&t::LISTENERS) {
        for_each_object(value, origin, t::LISTENERS.key, &mut |object| {
            let reader = Reader::new(origin, t::LISTENERS.key, object);
            let listener = block(s, &reader, own)?;
            if listeners
                .iter()
                .any(|other| other.address == listener.address)
            {
                return Err(reader.error(
                    "address",
                    format!(
                        "is {}, which another block has; give each its own port",
                        listener.address
                    ),
                ));
            }
            if listeners.len() == MAX_LISTENERS {
                return Err(s.error(
                    &t::LISTENERS,
                    format!("has more than {MAX_LISTENERS} blocks"),
                ));
            }
            listeners.push(listener);
            Ok(())
        })?;
    }
    Ok(listeners)
}

fn block(s: &Settings, reader: &Reader<'_>, own: &str) -> Result<Listener, ConfigError> {
    reader.reject_unknown_keys(&["service", "address", "allow_from"])?;

    let text = reader.string("service")?.to_lowercase();
    let malformed = || {
        reader.error(
            "service",
            format!(
                "is {text:?}; write a name with its datacenter and without the domain, such as \
                 \"db.service.dc2\""
            ),
        )
    };
    let (labels, datacenter) = text.rsplit_once(".service.").ok_or_else(malformed)?;
    let datacenter = name::own_datacenter(datacenter).map_err(|_| malformed())?;
    if labels.split('.').any(str::is_empty) {
        return Err(malformed());
    }
    if datacenter == own {
        return Err(reader.error(
            "service",
            "is in this datacenter, where clients connect to its instances directly",
        ));
    }
    let (tag, service) = labels
        .rsplit_once('.')
        .map_or((None, labels), |(tag, service)| (Some(tag), service));

    let text = expand(s, &t::LISTENERS, &reader.string("address")?)?;
    let is_usable = |address: &SocketAddrV4| address.port() > 0 && !address.ip().is_unspecified();
    let address = text.parse().ok().filter(is_usable).ok_or_else(|| {
        reader.error(
            "address",
            format!(
                "is {text:?}; write the IPv4 address that DNS is to give out, and a port, such as \
                 \"172.17.0.1:5432\""
            ),
        )
    })?;

    let parse = |text: &String| {
        let network = network::parse(text).filter(|network| network.addr().is_ipv4());
        network.ok_or_else(|| {
            reader.error(
                "allow_from",
                format!("holds {text:?}; write IPv4 networks as 172.17.0.0/16"),
            )
        })
    };
    let allow_from: Vec<Network> = reader
        .list("allow_from")?
        .iter()
        .map(parse)
        .collect::<Result<_, _>>()?;
    if allow_from.is_empty() {
        return Err(reader.error(
            "allow_from",
            "is missing: name the networks that may connect without a certificate or a token",
        ));
    }

    Ok(Listener {
        datacenter,
        service: service.to_owned(),
        tag: tag.map(str::to_owned),
        address,
        allow_from,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(blocks: &Value) -> Result<Vec<Listener>, ConfigError> {
        let mut settings = Settings::default();
        settings.read_text("x.json", &json!({ "listeners": blocks }).to_string(), false)?;
        listeners(&settings, "dc1")
    }

    #[test]
    fn a_block_is_read_or_refused_by_its_key() {
        let good = json!({ "service": "V2.subset.db.service.DC2", "address": "172.17.0.1:5432", "allow_from": ["172.17.0.0/16"] });
        let listener = read(&good).unwrap().remove(0);
        assert_eq!(
            (
                listener.tag.as_deref(),
                &*listener.service,
                &*listener.datacenter
            ),
            (Some("v2.subset"), "db", "dc2")
        );

        for (key, value) in [
            ("service", json!("db")),
            ("service", json!(".service.dc2")),
            ("service", json!("db.service.dc2.consul")),
            ("service", json!("db.service.any")),
            ("service", json!("db.service.dc1")),
            ("address", json!("0.0.0.0:5432")),
            ("address", json!("172.17.0.1")),
            ("address", json!("172.17.0.1:0")),
            ("allow_from", json!([])),
            ("allow_from", json!(["172.17.0.2"])),
            ("allow_from", json!(["fd00::/8"])),
            ("allow", json!(["172.17.0.0/16"])),
        ] {
            let mut bad = good.clone();
            bad[key] = value;
            let refusal = read(&bad).unwrap_err().to_string();
            assert!(refusal.contains(key), "{bad}: {refusal}");
        }
        assert!(
            read(&json!([good, good]))
                .unwrap_err()
                .to_string()
                .contains("another block")
        );
    }
}
