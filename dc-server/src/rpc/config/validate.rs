//! Validates config entries. Pure.

use causeway_proto::config::Entry;
use causeway_proto::{kinds, name};
use causeway_util::duration;

/// Upper bound on the datacenters in an entry.
const MAX_DATACENTERS: usize = 64;
/// Longest name of an entry, bytes.
const MAX_NAME_BYTES: usize = 256;

/// Why an entry is refused, with Consul's texts where it has them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// An unknown kind.
    #[error("invalid config entry kind: {0}")]
    Kind(String),
    /// The name is missing.
    #[error("Name is required")]
    NoName,
    /// The name is too long.
    #[error("Name is longer than 256 bytes")]
    LongName,
    /// A failover without a target.
    #[error("Bad Failover[\"*\"] one of Datacenters or Nearest is required")]
    Nowhere,
    /// An invalid name of a datacenter.
    #[error("Bad Failover[\"*\"].Datacenters: {0}")]
    Datacenter(name::NameError),
    /// Too many datacenters.
    #[error("Bad Failover[\"*\"].Datacenters: {0} of them; 64 are allowed")]
    Many(usize),
    /// Not a duration, or a negative one.
    #[error(
        "Bad {field}: {text:?} is not a duration of 0s or more; write it as \"10s\", \"500ms\" or \"1h30m\""
    )]
    Duration {
        /// The field.
        field: &'static str,
        /// Its value.
        text: String,
    },
}

/// Validates an entry.
pub fn check(entry: &Entry) -> Result<(), ConfigError> {
    check_kind(&entry.kind)?;
    match entry.name.len() {
        0 => return Err(ConfigError::NoName),
        n if n > MAX_NAME_BYTES => return Err(ConfigError::LongName),
        _ => {}
    }

    let Some(resolver) = &entry.resolver else {
        return Ok(());
    };
    for (field, text) in [
        ("Hysteresis", &resolver.hysteresis),
        ("ConnectTimeout", &resolver.connect_timeout),
    ] {
        if !text.is_empty() && duration::parse(text).is_err() {
            return Err(ConfigError::Duration {
                field,
                text: text.clone(),
            });
        }
    }

    let Some(failover) = &resolver.failover else {
        return Ok(());
    };
    if failover.datacenters.is_empty() && !failover.nearest {
        return Err(ConfigError::Nowhere);
    }
    if failover.datacenters.len() > MAX_DATACENTERS {
        return Err(ConfigError::Many(failover.datacenters.len()));
    }
    for dc in &failover.datacenters {
        name::own_datacenter(dc).map_err(ConfigError::Datacenter)?;
    }
    Ok(())
}

/// Refuses an unknown kind.
pub(super) fn check_kind(kind: &str) -> Result<(), ConfigError> {
    if kinds::is_known(kind) {
        Ok(())
    } else {
        Err(ConfigError::Kind(kind.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::config::{Failover, ServiceResolver};

    use super::*;

    fn entry(name: &str, dcs: &[&str], nearest: bool) -> Entry {
        let datacenters = dcs.iter().map(|dc| (*dc).to_owned()).collect();
        let resolver = ServiceResolver {
            failover: Some(Failover {
                datacenters,
                nearest,
            }),
            ..ServiceResolver::default()
        };
        Entry {
            kind: kinds::SERVICE_RESOLVER.into(),
            name: name.into(),
            resolver: Some(resolver),
            create_index: 1,
            modify_index: 1,
            ..Entry::default()
        }
    }

    #[test]
    fn checked() {
        let with = |f: &dyn Fn(&mut Entry)| {
            let mut entry = entry("web", &["dc2"], false);
            f(&mut entry);
            check(&entry).err().map(|e| e.to_string())
        };
        assert_eq!(with(&|_| {}), None);
        assert_eq!(with(&|e| e.name = "*".into()), None);
        assert_eq!(with(&|e| e.resolver = None), None);
        assert_eq!(
            with(&|e| e.resolver.as_mut().unwrap().hysteresis = "1m".into()),
            None
        );
        let refused = |f: &dyn Fn(&mut Entry)| with(f).expect("refused");
        assert_eq!(
            refused(&|e| e.kind = "nope".into()),
            "invalid config entry kind: nope"
        );
        assert_eq!(with(&|e| e.kind = "proxy-defaults".into()), None);
        assert_eq!(refused(&|e| e.name.clear()), "Name is required");
        assert!(
            refused(&|e| e.resolver.as_mut().unwrap().hysteresis = "soon".into())
                .contains("\"soon\"")
        );
        assert!(
            refused(&|e| e.resolver.as_mut().unwrap().hysteresis = "-1s".into())
                .contains("Hysteresis")
        );
        assert!(refused(&|e| *e = entry("web", &[], false)).contains("Datacenters or Nearest"));
        assert!(refused(&|e| *e = entry("web", &["any"], false)).contains("\"any\""));
        assert!(refused(&|e| *e = entry("web", &["d/c"], false)).contains("d/c"));
    }
}
