//! Validation of names of datacenters and nodes, and reserved names of keys.

/// Reason of a rejected name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Empty.
    #[error("{what} must not be empty")]
    Empty {
        /// Kind of name.
        what: &'static str,
    },
    /// A character that is not allowed.
    #[error("{what} {name:?} is not allowed: {rule}")]
    Character {
        /// Kind of name.
        what: &'static str,
        /// The name.
        name: String,
        /// What is allowed.
        rule: &'static str,
    },
    /// A reserved word.
    #[error(
        "datacenter {name:?} is not allowed: the word asks for the nearest datacenter; choose \
         another name"
    )]
    Reserved {
        /// The name.
        name: String,
    },
    /// Too long.
    #[error("{what} is {len} bytes long; {max} are allowed")]
    Long {
        /// Kind of name.
        what: &'static str,
        /// Its length in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
}

/// Prefix of the keys by which gateways address the federation's state. Users can neither see nor
/// write them.
pub const FEDERATION_PREFIX: &str = "causeway/federation/";

/// The file in a server's data directory from which an empty datacenter starts.
pub const STARTUP_SNAPSHOT_FILE: &str = "restore.state";
/// Prefix of the keys in which `causeway import` records what it wrote. Lists of a shorter prefix
/// leave them out.
pub const IMPORT_PREFIX: &str = "causeway/import/";

/// Whether a key, or every key with this prefix, belongs to the federation's state.
pub fn is_reserved_key(key: &str) -> bool {
    key.starts_with(FEDERATION_PREFIX)
}

/// A user named a key of the federation's state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the key {0:?} is reserved: gateways keep the federation's state below {FEDERATION_PREFIX}; \
     use another prefix"
)]
pub struct ReservedKey(pub String);

/// Stands for the nearest datacenter that can answer; reserved.
pub const ANY: &str = "any";

/// Validates the name of the own datacenter: like [`datacenter`], but not [`ANY`].
pub fn own_datacenter(name: &str) -> Result<String, NameError> {
    match datacenter(name)? {
        name if name == ANY => Err(NameError::Reserved { name }),
        name => Ok(name),
    }
}

/// Validates a datacenter's name: letters, digits, `-` and `_`, up to 64 bytes. Returns it in lower
/// case, as Consul does.
pub fn datacenter(name: &str) -> Result<String, NameError> {
    check("datacenter", name, 64, "only a-z, 0-9, - and _", |c| {
        c.is_ascii_alphanumeric() || c == '-' || c == '_'
    })?;
    Ok(name.to_ascii_lowercase())
}

/// Validates a node's name: up to 128 bytes without control characters and `/`, with spaces only
/// between words. Names that are no DNS labels are allowed, as in Consul, but DNS cannot find them.
pub fn node(name: &str) -> Result<(), NameError> {
    let what = "node name";
    let rule = "no space but between words, no control characters and no /";
    check(what, name, 128, rule, |c| {
        (c == ' ' || !c.is_whitespace()) && !c.is_control() && c != '/'
    })?;
    if name.trim() == name {
        Ok(())
    } else {
        Err(NameError::Character {
            what,
            name: name.to_owned(),
            rule,
        })
    }
}

/// Whether a name consists of DNS labels (letters, digits, `-`, `_`), separated by dots.
pub fn is_dns(name: &str) -> bool {
    !name.is_empty()
        && name.split('.').all(|label| {
            (1..=63).contains(&label.len())
                && label
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        })
}

fn check(
    what: &'static str,
    name: &str,
    max: usize,
    rule: &'static str,
    allowed: impl Fn(char) -> bool,
) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty { what });
    }
    if name.len() > max {
        return Err(NameError::Long {
            what,
            len: name.len(),
            max,
        });
    }
    if !name.chars().all(allowed) {
        return Err(NameError::Character {
            what,
            name: name.to_owned(),
            rule,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datacenters() {
        assert_eq!(datacenter("DC-1_a").as_deref(), Ok("dc-1_a"));
        for bad in ["", "dc.1", "dc 1", "dc/1", "dé"] {
            assert!(datacenter(bad).is_err(), "{bad:?}");
        }
        assert!(datacenter(&"a".repeat(65)).is_err());
        assert_eq!(own_datacenter("DC2").as_deref(), Ok("dc2"));
        assert!(datacenter("any").is_ok() && own_datacenter("Any").is_err());
    }

    #[test]
    fn dns_names() {
        assert!(is_dns("web") && is_dns("a.b-c"));
        assert!(!is_dns("") && !is_dns("a..b") && !is_dns("a b") && !is_dns(&"a".repeat(64)));
    }
}
