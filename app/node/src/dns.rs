//! Settings of DNS.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use causeway_config::options::{ConfigError, table as t, value};
use causeway_config::plan;
use causeway_config::plan::Plan;
use causeway_dns::zones::{StaticZones, ZoneError};

/// Resolves a host and port.
pub type LookUp = fn(&str, u16) -> std::io::Result<Vec<SocketAddr>>;

/// Uses the system's resolver, which has its own timeouts.
fn look_up(host: &str, port: u16) -> std::io::Result<Vec<SocketAddr>> {
    Ok((host, port).to_socket_addrs()?.collect())
}

/// Explains why a configured recursor cannot be used.
#[derive(Debug, thiserror::Error)]
enum UnusableRecursor {
    #[error(transparent)]
    Syntax(causeway_dns::config::RecursorError),
    #[error("its address cannot be found: {0}")]
    LookUp(#[source] std::io::Error),
    #[error("it has no address")]
    NoAddress,
}

/// Parses a recursor: as [`causeway_dns::Recursor`] is written, or a host name with an optional
/// port.
fn recursor(text: &str, look_up: LookUp) -> Result<causeway_dns::Recursor, UnusableRecursor> {
    let error = match text.parse::<causeway_dns::Recursor>() {
        Ok(recursor) => return Ok(recursor),
        Err(error) => error,
    };
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().ok()),
        None => (text, Some(53)),
    };
    let Some(port) = port.filter(|_| causeway_proto::name::is_dns(host.trim_end_matches('.')))
    else {
        return Err(UnusableRecursor::Syntax(error));
    };
    let found = look_up(host, port).map_err(UnusableRecursor::LookUp)?;
    found
        .first()
        .copied()
        .map(causeway_dns::Recursor::from)
        .ok_or(UnusableRecursor::NoAddress)
}

/// Loads the files of `dns_config.zones`. Also returns the errors of the files that cannot be used.
pub(crate) fn load_zones(plan: &Plan) -> Result<(StaticZones, Vec<ConfigError>), ConfigError> {
    let domains: Vec<&str> = [plan.domain.as_str()]
        .into_iter()
        .chain(plan.alt_domain.as_deref())
        .collect();
    let mut zones = StaticZones::default();
    let mut broken = Vec::new();
    for zone in plan.zone_files()? {
        let Err(error) = zones.load(&zone.name, &zone.file, &domains) else {
            continue;
        };
        let located =
            ConfigError::new(&zone.origin, format!("key {:?}: {error}", t::DNS_ZONES.key));
        match error {
            ZoneError::Read { .. } | ZoneError::TooLarge(_) | ZoneError::Invalid { .. } => {
                broken.push(located)
            }
            ZoneError::InvalidName(_) | ZoneError::Duplicate(_) | ZoneError::Overlap { .. } => {
                return Err(located);
            }
        }
    }
    Ok((zones, broken))
}

/// Reads the settings of DNS for a start or a reload, on a blocking thread, since zone files are
/// read and names of recursors resolved. Also returns the errors of zone files.
pub async fn resolved(
    plan: &Plan,
) -> Result<(causeway_dns::Config, Vec<ConfigError>), ConfigError> {
    let plan = plan.clone();
    let read = tokio::task::spawn_blocking(move || {
        let (zones, broken) = load_zones(&plan)?;
        Ok((
            causeway_dns::Config {
                zones: Arc::new(zones),
                ..config(&plan, look_up)?
            },
            broken,
        ))
    })
    .await;
    read.unwrap_or_else(|e| Err(ConfigError::new("configuration", e.to_string())))
}

/// Reads the settings of DNS, without the zones. `look_up` resolves the names of recursors.
pub fn config(plan: &Plan, look_up: LookUp) -> Result<causeway_dns::Config, ConfigError> {
    let s = &plan.settings;
    let seconds = |def: &'static causeway_config::options::Def| -> Result<u32, ConfigError> {
        Ok(u32::try_from(s.integer_in(def, 0..=i64::from(i32::MAX))?).unwrap_or(0))
    };

    let mut service_ttl = BTreeMap::new();
    for (name, text) in s.map(&t::DNS_SERVICE_TTL) {
        let ttl = value::duration(&text)
            .map_err(|e| s.error(&t::DNS_SERVICE_TTL, format!("of {name:?}: {e}")))?;
        service_ttl.insert(name, ttl);
    }

    let mut recursors = Vec::new();
    for (def, list) in [
        (&t::RECURSORS, s.list(&t::RECURSORS)),
        (
            &t::RECURSOR,
            s.optional_string(&t::RECURSOR).into_iter().collect(),
        ),
    ] {
        // Empty strings are ignored, as in Consul.
        for text in list.into_iter().filter(|text| !text.is_empty()) {
            let text = plan::expand(s, def, &text)?;
            recursors.push(
                recursor(&text, look_up)
                    .map_err(|e| s.error(def, format!("holds {text:?}; {e}")))?,
            );
        }
    }
    let strategy = match s.string(&t::DNS_RECURSOR_STRATEGY).as_str() {
        "sequential" => causeway_dns::RecursorStrategy::Sequential,
        "random" => causeway_dns::RecursorStrategy::Random,
        other => {
            return Err(s.error(
                &t::DNS_RECURSOR_STRATEGY,
                format!("is {other:?}; it must be sequential or random"),
            ));
        }
    };

    let size = |def: &'static causeway_config::options::Def| -> Result<usize, ConfigError> {
        Ok(usize::try_from(s.integer_in(def, 0..=100_000)?).unwrap_or(0))
    };
    let count = |def: &'static causeway_config::options::Def| -> Result<usize, ConfigError> {
        Ok(usize::try_from(s.integer_in(def, 1..=100_000)?).unwrap_or(1))
    };
    let trusted = match s.is_set(&t::DNS_UDP_TRUSTED) {
        true => s.networks(&t::DNS_UDP_TRUSTED)?,
        false => causeway_dns::response_limit::Limits::default().trusted,
    };
    let whole = |def: &'static causeway_config::options::Def, range| -> Result<u32, ConfigError> {
        Ok(u32::try_from(s.integer_in(def, range)?).unwrap_or(u32::MAX))
    };
    let encrypted = plan.encrypted_dns.clone();
    let allow_from = s.networks(&t::DNS_ENCRYPTED_ALLOW_FROM)?;
    let max_size = whole(
        &t::DNS_UDP_MAX_SIZE,
        512..=i64::from(causeway_dns::message::reply::MAX_UDP),
    )?;

    Ok(causeway_dns::Config {
        datacenter: plan.datacenter.clone(),
        domain: plan.domain.clone(),
        alt_domain: plan.alt_domain.clone().unwrap_or_default(),
        node_name: plan.node_name.clone(),
        listen: plan.dns.clone(),
        node_ttl: s.duration(&t::DNS_NODE_TTL),
        service_ttl,
        only_passing: s.bool(&t::DNS_ONLY_PASSING),
        udp_answer_limit: size(&t::DNS_UDP_ANSWER_LIMIT)?,
        a_record_limit: size(&t::DNS_A_RECORD_LIMIT)?,
        enable_truncate: s.bool(&t::DNS_ENABLE_TRUNCATE),
        query_timeout: causeway_dns::Config::default().query_timeout,
        zones: Arc::default(),
        recursors,
        recursor_ca_file: s
            .optional_string(&t::DNS_RECURSOR_CA_FILE)
            .map(PathBuf::from),
        recursor_timeout: s.duration(&t::DNS_RECURSOR_TIMEOUT),
        recursor_strategy: strategy,
        soa: causeway_dns::Soa {
            refresh: seconds(&t::DNS_SOA_REFRESH)?,
            retry: seconds(&t::DNS_SOA_RETRY)?,
            expire: seconds(&t::DNS_SOA_EXPIRE)?,
            min_ttl: seconds(&t::DNS_SOA_MIN_TTL)?,
        },
        disable_compression: s.bool(&t::DNS_DISABLE_COMPRESSION),
        enable_additional_node_meta_txt: s.bool(&t::DNS_ENABLE_ADDITIONAL_NODE_META_TXT),
        allow_stale: s.bool(&t::DNS_ALLOW_STALE),
        max_stale: s.duration(&t::DNS_MAX_STALE),
        translate_wan_addrs: s.bool(&t::TRANSLATE_WAN_ADDRS),
        tcp: causeway_dns::config::TcpLimits {
            connections: count(&t::DNS_TCP_MAX_CONNECTIONS)?,
            per_client: count(&t::DNS_TCP_MAX_CONNECTIONS_PER_CLIENT)?,
            per_trusted_client: match s.is_set(&t::DNS_TCP_MAX_CONNECTIONS_PER_CLIENT) {
                true => count(&t::DNS_TCP_MAX_CONNECTIONS_PER_CLIENT)?,
                false => usize::MAX,
            },
            idle: s
                .duration(&t::DNS_TCP_IDLE_TIMEOUT)
                .max(Duration::from_secs(1)),
        },
        udp: causeway_dns::response_limit::Limits {
            max_size: u16::try_from(max_size).unwrap_or(u16::MAX),
            amplification: whole(&t::DNS_UDP_AMPLIFICATION_LIMIT, 0..=100_000)?,
            rate: whole(&t::DNS_UDP_RATE_LIMIT, 0..=100_000_000)?,
            trusted,
        },
        encrypted: encrypted.map_or_else(Default::default, |on| causeway_dns::Encrypted {
            tls: on.tls,
            https: on.https,
            quic: on.quic,
            allow_from,
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recursors_are_addresses_or_names() {
        let known = |host: &str, port: u16| match host {
            "resolver.example" => Ok(vec![
                SocketAddr::from(([192, 0, 2, 1], port)),
                SocketAddr::from(([192, 0, 2, 2], port)),
            ]),
            _ => Err(std::io::Error::other("no such host")),
        };
        for (text, expected) in [
            ("192.0.2.9", "192.0.2.9:53"),
            ("192.0.2.9:8600", "192.0.2.9:8600"),
            ("::1", "[::1]:53"),
            ("[::1]:8600", "[::1]:8600"),
            ("resolver.example", "192.0.2.1:53"),
            ("resolver.example:8600", "192.0.2.1:8600"),
        ] {
            assert_eq!(
                recursor(text, known).unwrap(),
                causeway_dns::Recursor::from(expected.parse::<SocketAddr>().unwrap()),
                "{text}"
            );
        }
        assert_eq!(
            recursor("nowhere.example", known).unwrap_err().to_string(),
            "its address cannot be found: no such host"
        );
        for text in ["resolver.example:dns", "http://a", "a b"] {
            assert!(
                recursor(text, known)
                    .unwrap_err()
                    .to_string()
                    .starts_with("write an IP address"),
                "{text}"
            );
        }
    }
}
