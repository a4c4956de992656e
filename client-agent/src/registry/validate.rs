//! Validates registrations, with the texts of Consul 1.8.7.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use causeway_api::definition::{CheckDefinition, CheckKind, ScriptCheck, ServiceDefinition};
use causeway_api::service_ports;

/// Maximum number of metadata pairs of a service.
const MAX_META_PAIRS: usize = 64;
/// Maximum length of a metadata key in bytes.
const MAX_META_KEY_BYTES: usize = 128;
/// Maximum length of a metadata value in bytes.
const MAX_META_VALUE_BYTES: usize = 512;

/// Why a service definition is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// It has no name.
    #[error("Missing service name")]
    NoName,
    /// Its address is the unspecified one.
    #[error("Invalid service address")]
    Address,
    /// Its metadata is invalid.
    #[error("Invalid Service Meta: {0}")]
    Meta(#[from] MetaError),
    /// Its ports are invalid, for this reason.
    #[error("{0}")]
    Ports(String),
    /// One of its checks is invalid.
    #[error(transparent)]
    Check(#[from] CheckError),
    /// The weight of a passing instance is below 1.
    #[error("Invalid Weights: Passing must be greater than 0")]
    PassingWeight,
    /// The weight of an instance with a warning is negative.
    #[error("Invalid Weights: Warning must be greater or equal than 0")]
    WarningWeight,
    /// A weight does not fit into an SRV record.
    #[error("Invalid Weights: DNS Weight must be between 0 and 65535")]
    WeightRange,
}

/// Why the metadata of a node or service is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// It has too many pairs.
    #[error("Node metadata cannot contain more than {MAX_META_PAIRS} key/value pairs")]
    TooManyPairs,
    /// One pair is invalid.
    #[error("Couldn't load metadata pair ('{key}', '{value}'): {reason}")]
    Pair {
        /// Its key.
        key: String,
        /// Its value.
        value: String,
        /// What is wrong with it.
        reason: PairError,
    },
}

/// Why a pair of metadata is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PairError {
    /// The key is empty.
    #[error("Key cannot be blank")]
    BlankKey,
    /// The key has other characters than letters, digits, `-` and `_`.
    #[error("Key contains invalid characters")]
    KeyCharacters,
    /// The key is too long.
    #[error("Key is too long (limit: {MAX_META_KEY_BYTES} characters)")]
    LongKey,
    /// The key has the prefix that Consul reserves.
    #[error("Key prefix 'consul-' is reserved for internal use")]
    ReservedKey,
    /// The value is too long.
    #[error("Value is too long (limit: {MAX_META_VALUE_BYTES} characters)")]
    LongValue,
}

/// Why a check definition is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// It has both an interval and a TTL.
    #[error("Invalid check: Interval and TTL cannot both be specified")]
    IntervalAndTtl,
    /// The agent would run it, but it has no interval.
    #[error("Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks")]
    NoInterval,
    /// It is an alias with a TTL.
    #[error("Invalid check: TTL must be not be set for Alias checks")]
    AliasWithTtl,
    /// It is a TTL check without a TTL.
    #[error("Invalid check: TTL must be > 0 for TTL checks")]
    NoTtl,
    /// It is a script without a program.
    #[error("Invalid check: Script arguments must name a program")]
    NoProgram,
    /// It would become critical before it warns.
    #[error("Invalid check: FailuresBeforeWarning can't be higher than FailuresBeforeCritical")]
    Thresholds,
}

/// Validates a service definition and its checks.
pub fn service(definition: &ServiceDefinition) -> Result<(), ServiceError> {
    if definition.name.is_empty() {
        return Err(ServiceError::NoName);
    }
    if definition
        .address
        .parse::<IpAddr>()
        .is_ok_and(|ip| ip.is_unspecified())
    {
        return Err(ServiceError::Address);
    }
    meta(&definition.meta)?;
    service_ports::default_port(definition.port, &definition.ports)
        .map_err(|error| ServiceError::Ports(error.to_string()))?;
    for check_type in definition.checks.iter().filter(|c| !c.is_empty()) {
        check(check_type)?;
    }

    if let Some(weights) = definition.weights {
        let reason = if weights.passing < 1 {
            ServiceError::PassingWeight
        } else if weights.warning < 0 {
            ServiceError::WarningWeight
        } else if weights.passing > 65535 || weights.warning > 65535 {
            ServiceError::WeightRange
        } else {
            return Ok(());
        };
        return Err(reason);
    }
    Ok(())
}

/// Validates the metadata of a node or service. The texts are Consul's.
///
/// # Errors
/// The first invalid pair with the reason, or too many pairs.
pub fn meta(pairs: &BTreeMap<String, String>) -> Result<(), MetaError> {
    if pairs.len() > MAX_META_PAIRS {
        return Err(MetaError::TooManyPairs);
    }
    for (key, value) in pairs {
        let reason = if key.is_empty() {
            PairError::BlankKey
        } else if !key
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        {
            PairError::KeyCharacters
        } else if key.len() > MAX_META_KEY_BYTES {
            PairError::LongKey
        } else if key.starts_with("consul-") {
            PairError::ReservedKey
        } else if value.len() > MAX_META_VALUE_BYTES {
            PairError::LongValue
        } else {
            continue;
        };
        return Err(MetaError::Pair {
            key: key.clone(),
            value: value.clone(),
            reason,
        });
    }
    Ok(())
}

/// Validates the kind of a check and its times.
pub fn check(definition: &CheckDefinition) -> Result<(), CheckError> {
    let runs = !matches!(
        definition.kind,
        CheckKind::Ttl | CheckKind::Alias { .. } | CheckKind::Maintenance
    );
    let alias = matches!(definition.kind, CheckKind::Alias { .. });
    let reason = if definition.interval > Duration::ZERO && definition.ttl > Duration::ZERO {
        CheckError::IntervalAndTtl
    } else if runs && definition.interval.is_zero() {
        CheckError::NoInterval
    } else if alias && !definition.ttl.is_zero() {
        CheckError::AliasWithTtl
    } else if matches!(definition.kind, CheckKind::Ttl) && definition.ttl.is_zero() {
        CheckError::NoTtl
    } else if matches!(&definition.kind, CheckKind::Script(ScriptCheck::Args(args)) if args.is_empty())
    {
        CheckError::NoProgram
    } else if definition.failures_before_warning > definition.failures_before_critical {
        CheckError::Thresholds
    } else {
        return Ok(());
    };
    Err(reason)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use causeway_api::definition::{HttpCheck, Weights};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn web() -> ServiceDefinition {
        ServiceDefinition {
            name: "web".into(),
            ..ServiceDefinition::default()
        }
    }

    /// Texts recorded from Consul 1.8.7.
    #[test]
    fn services() {
        let with_meta = |key: &str, value: &str| ServiceDefinition {
            meta: BTreeMap::from([(key.to_owned(), value.to_owned())]),
            ..web()
        };
        let weights = |passing, warning| ServiceDefinition {
            weights: Some(Weights { passing, warning }),
            ..web()
        };
        let table = [
            (ServiceDefinition::default(), "Missing service name"),
            (
                ServiceDefinition {
                    address: "0.0.0.0".into(),
                    ..web()
                },
                "Invalid service address",
            ),
            (
                ServiceDefinition {
                    address: "::".into(),
                    ..web()
                },
                "Invalid service address",
            ),
            (
                with_meta("a b", "x"),
                "Invalid Service Meta: Couldn't load metadata pair ('a b', 'x'): Key contains invalid characters",
            ),
            (
                with_meta("", "x"),
                "Invalid Service Meta: Couldn't load metadata pair ('', 'x'): Key cannot be blank",
            ),
            (
                with_meta("consul-foo", "x"),
                "Invalid Service Meta: Couldn't load metadata pair ('consul-foo', 'x'): Key prefix 'consul-' is reserved for internal use",
            ),
            (
                weights(0, 1),
                "Invalid Weights: Passing must be greater than 0",
            ),
            (
                weights(1, -1),
                "Invalid Weights: Warning must be greater or equal than 0",
            ),
            (
                weights(70000, 1),
                "Invalid Weights: DNS Weight must be between 0 and 65535",
            ),
            (
                ServiceDefinition {
                    meta: (0..65).map(|i| (format!("k{i}"), String::new())).collect(),
                    ..web()
                },
                "Invalid Service Meta: Node metadata cannot contain more than 64 key/value pairs",
            ),
        ];

        for (definition, text) in table {
            assert_eq!(service(&definition).unwrap_err().to_string(), text);
        }
        assert_eq!(service(&web()), Ok(()));
        assert!(
            service(&with_meta(&"k".repeat(129), ""))
                .unwrap_err()
                .to_string()
                .ends_with("Key is too long (limit: 128 characters)")
        );

        assert!(
            service(&with_meta("k", &"v".repeat(513)))
                .unwrap_err()
                .to_string()
                .ends_with("Value is too long (limit: 512 characters)")
        );
        assert_eq!(
            service(&with_meta(&"k".repeat(128), &"v".repeat(512))),
            Ok(())
        );
    }

    #[test]
    fn checks() {
        let ttl = || CheckDefinition {
            ttl: SECOND,
            ..CheckDefinition::default()
        };
        let http = || CheckDefinition {
            kind: CheckKind::Http(HttpCheck::default()),
            ..CheckDefinition::default()
        };
        let alias = || CheckDefinition {
            kind: CheckKind::Alias {
                node: String::new(),
                service: "a".into(),
            },
            ..CheckDefinition::default()
        };
        let table = [
            (
                CheckDefinition {
                    interval: SECOND,
                    ..ttl()
                },
                "Interval and TTL cannot both be specified",
            ),
            (
                http(),
                "Interval must be > 0 for Script, HTTP, or TCP checks",
            ),
            (
                CheckDefinition {
                    ttl: SECOND,
                    ..alias()
                },
                "TTL must be not be set for Alias checks",
            ),
            (
                CheckDefinition {
                    name: "x".into(),
                    ..CheckDefinition::default()
                },
                "TTL must be > 0 for TTL checks",
            ),
        ];
        for (definition, text) in table {
            assert_eq!(
                check(&definition).unwrap_err().to_string(),
                format!("Invalid check: {text}")
            );
        }
        assert_eq!(check(&ttl()), Ok(()));
        assert_eq!(check(&alias()), Ok(()));
        assert_eq!(
            check(&CheckDefinition {
                interval: SECOND,
                ..http()
            }),
            Ok(())
        );
    }

    /// An empty check in a service definition is ignored.
    #[test]
    fn an_empty_check_is_no_check() {
        assert_eq!(
            service(&ServiceDefinition {
                checks: vec![CheckDefinition::default()],
                ..web()
            }),
            Ok(())
        );
    }
}
