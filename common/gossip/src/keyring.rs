//! The gossip keyring and its changes. A new key is installed on all members, then used by all,
//! then the old one is removed, so that two members always share a key. [`super::runtime`] sends
//! the operations and writes the file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use causeway_proto::keyring::{AuthorityChange, Step};

use super::fingerprint::Fingerprint;
use super::key::{Key, KeyError};

/// Maximum number of keys of a node.
pub const MAX_KEYS: usize = 32;

/// The keys of a node. The first one encrypts, all decrypt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ring(Vec<Key>);

/// An operation on the keyring of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyringOperation {
    /// List the keys.
    List,
    /// Add a key for decryption.
    Install(Key),
    /// Encrypt with this key from now on.
    Use(Key),
    /// Remove a key.
    Remove(Key),
    /// Remove a key, also from settings files.
    Retire(Key),
    /// A step of the change to another CA, signed by the old one. Does not concern the keys.
    Authority(Arc<AuthorityChange>),
    /// Report whether a token that ends is in use. Does not concern the keys.
    Ending(Arc<[Fingerprint]>),
}

/// Reason of a failed keyring operation, in Consul's wording where it exists.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The key is not in the keyring.
    #[error("Requested key is not in the keyring")]
    NotThere,
    /// The key is the one that encrypts.
    #[error("Removing the primary key is not allowed")]
    Primary,
    /// Gossip is not encrypted.
    #[error("Keyring is empty (encryption not enabled)")]
    Empty,
    /// As [`Self::Empty`], for a change.
    #[error("No keyring to modify (encryption not enabled)")]
    NoRing,
    /// The keyring is full.
    #[error("the keyring is full ({MAX_KEYS} keys): remove an unused one")]
    Full,
    /// The keyring file could not be written, so the change would be lost at the next start.
    #[error("cannot write the keyring file: see the log of this node; its keyring is unchanged")]
    File,
    /// Keys would be sent unencrypted.
    #[error(
        "keys are sent encrypted only: set encrypt_verify_incoming and encrypt_verify_outgoing to \
         true"
    )]
    InClear,
    /// The relay does not know the member.
    #[error("cannot relay: the member is unknown to the relaying node")]
    Stranger,
    /// The member did not answer the relay.
    #[error("the member did not answer the relaying node either")]
    Silent,
    /// A settings file or the file of CAs could not be changed.
    #[error("cannot change a settings file: see the log of this node")]
    Settings,
    /// The member's certificate is not renewed yet.
    #[error("its certificate is not renewed yet; if that lasts, the log of this node says why")]
    Pending,
    /// The change is not signed by a trusted CA.
    #[error("the change of the CA is not signed by one that this node trusts")]
    Unsigned,
    /// The member uses a token that ends, and got no replacement.
    #[error(
        "it uses a token of the servers, which ends: give it a token of its own in its settings, \
         and run `causeway reload` there"
    )]
    Shared,
    /// The member's gateway signs with the old CA.
    #[error(
        "its gateway has the key of the old CA: put the new key into the file that \
         gateway.ca_key_file names, and run `causeway reload` there; or restart it without that \
         file"
    )]
    OldKey,
    /// An operator has to do this on the member.
    #[error("{0}")]
    ByHand(Box<str>),
}

/// Code of [`KeyringError::ByHand`]. Its text follows.
pub(super) const BY_HAND: u8 = u8::MAX;

const CODES: [KeyringError; 14] = [
    KeyringError::NotThere,
    KeyringError::Primary,
    KeyringError::Empty,
    KeyringError::NoRing,
    KeyringError::Full,
    KeyringError::File,
    KeyringError::InClear,
    KeyringError::Stranger,
    KeyringError::Silent,
    KeyringError::Settings,
    KeyringError::Pending,
    KeyringError::Unsigned,
    KeyringError::Shared,
    KeyringError::OldKey,
];

impl KeyringError {
    /// Whether a retry is pointless before an operator has acted. While certificates are renewed,
    /// this applies only to those that are made by hand.
    fn needs_operator(&self, operation: &KeyringOperation) -> bool {
        match self {
            Self::ByHand(_) => true,
            Self::Shared => {
                !matches!(operation, KeyringOperation::Authority(change) if change.step() == Step::Renew)
            }
            _ => false,
        }
    }

    /// Code on the wire.
    pub fn code(&self) -> u8 {
        match self {
            Self::ByHand(_) => BY_HAND,
            _ => CODES
                .iter()
                .position(|r| r == self)
                .and_then(|n| u8::try_from(n).ok())
                .unwrap_or_default(),
        }
    }

    /// The reverse of [`Self::code`], for those without a text.
    pub fn from_code(code: u8) -> Option<Self> {
        CODES.get(usize::from(code)).cloned()
    }
}

/// Why the text of a keyring is invalid.
#[derive(Debug, thiserror::Error)]
pub enum KeyringFormatError {
    /// No JSON list of strings.
    #[error("it is not a JSON list of keys")]
    NoList,
    /// One of the strings is not a key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The list is empty.
    #[error("there is no key in it")]
    Empty,
}

impl Ring {
    /// A ring of these keys. The first one encrypts.
    pub fn new(keys: Vec<Key>) -> Self {
        Self(keys)
    }

    /// Proves over these bytes that this node has a gossip key; empty without keys.
    pub fn proof(&self, message: &[u8]) -> Vec<u8> {
        self.0
            .first()
            .map_or_else(Vec::new, |key| key.sign(message))
    }

    /// Verifies such a proof with any of the keys. Without keys, no proof is needed.
    pub fn proves(&self, message: &[u8], proof: &[u8]) -> bool {
        self.0.is_empty() || self.0.iter().any(|key| key.signed(message, proof))
    }

    /// The keys. The first one encrypts.
    pub fn keys(&self) -> &[Key] {
        &self.0
    }

    /// The keys after an operation.
    pub fn after(&self, operation: &KeyringOperation) -> Result<Self, KeyringError> {
        if self.0.is_empty() {
            return Err(if *operation == KeyringOperation::List {
                KeyringError::Empty
            } else {
                KeyringError::NoRing
            });
        }
        let mut keys = self.0.clone();
        match operation {
            KeyringOperation::List
            | KeyringOperation::Authority(_)
            | KeyringOperation::Ending(_) => {}
            KeyringOperation::Install(key) if keys.contains(key) => {}
            KeyringOperation::Install(_) if keys.len() >= MAX_KEYS => {
                return Err(KeyringError::Full);
            }
            KeyringOperation::Install(key) => keys.push(key.clone()),
            KeyringOperation::Use(key) => {
                let at = keys
                    .iter()
                    .position(|k| k == key)
                    .ok_or(KeyringError::NotThere)?;
                let key = keys.remove(at);
                keys.insert(0, key);
            }
            KeyringOperation::Remove(key) | KeyringOperation::Retire(key)
                if keys.first() == Some(key) =>
            {
                return Err(KeyringError::Primary);
            }
            KeyringOperation::Remove(key) | KeyringOperation::Retire(key) => {
                keys.retain(|k| k != key)
            }
        }
        Ok(Self(keys))
    }

    /// The text of the keyring file, in Consul's format.
    pub fn render(&self) -> String {
        let keys: Vec<String> = self
            .0
            .iter()
            .map(|key| format!("  \"{}\"", key.base64()))
            .collect();
        format!("[\n{}\n]", keys.join(",\n"))
    }

    /// Parses a keyring file, Consul's or ours.
    pub fn parse(text: &str) -> Result<Self, KeyringFormatError> {
        // Strings of base64 contain no escapes, so this needs no JSON parser.
        let list = text
            .trim()
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .ok_or(KeyringFormatError::NoList)?;
        if list.trim().is_empty() {
            return Err(KeyringFormatError::Empty);
        }
        let text = |item: &'_ str| {
            item.trim()
                .strip_prefix('"')?
                .strip_suffix('"')
                .map(str::to_owned)
        };
        let texts = list
            .split(',')
            .map(text)
            .collect::<Option<Vec<String>>>()
            .ok_or(KeyringFormatError::NoList)?;
        Ok(Self(
            texts
                .iter()
                .map(|text| Key::parse(text))
                .collect::<Result<_, _>>()?,
        ))
    }
}

/// Result of a keyring operation on all members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of members asked.
    pub nodes: u32,
    /// Number of members that have each key, by the key in base64.
    pub keys: BTreeMap<String, u32>,
    /// Number of members that encrypt with each key.
    pub primary: BTreeMap<String, u32>,
    /// Refusals, and reasons of missing answers, by member.
    pub messages: BTreeMap<String, String>,
    /// Summary; `None`: all members succeeded.
    pub error: Option<String>,
    /// Whether a retry is pointless before an operator has followed the messages.
    pub by_hand: bool,
}

/// Explains why a member gave no reply.
#[derive(Debug, thiserror::Error)]
pub enum NoReply {
    /// The exchange with the member failed.
    #[error(transparent)]
    Exchange(Box<dyn std::error::Error + Send + Sync>),
    /// The member at this address did not answer in time.
    #[error("dial tcp {0}: i/o timeout")]
    Timeout(SocketAddr),
    /// The whole operation timed out before the member had answered.
    #[error("the time for asking all members was over")]
    OutOfTime,
}

/// Reply of one member, or why there is none.
pub type MemberReply = Result<Result<Ring, KeyringError>, NoReply>;

impl Report {
    /// Summarises the replies. As in Consul, failures take precedence over missing answers.
    pub fn of(operation: &KeyringOperation, replies: Vec<(String, MemberReply)>) -> Self {
        let mut report = Self {
            nodes: u32::try_from(replies.len()).unwrap_or(u32::MAX),
            ..Self::default()
        };
        let mut failed = 0;
        let mut silent = 0;
        let mut by_hand = 0;
        for (name, reply) in replies {
            match reply {
                Ok(Ok(ring)) if *operation == KeyringOperation::List => {
                    for (at, key) in ring.keys().iter().enumerate() {
                        *report.keys.entry(key.base64()).or_default() += 1;
                        if at == 0 {
                            *report.primary.entry(key.base64()).or_default() += 1;
                        }
                    }
                }
                Ok(Ok(_)) => {}
                Ok(Err(reason)) => {
                    failed += 1;
                    by_hand += u32::from(reason.needs_operator(operation));
                    report.messages.insert(name, reason.to_string());
                }
                Err(reason) => {
                    silent += 1;
                    report.messages.insert(name, format!("no answer: {reason}"));
                }
            }
        }

        let nodes = report.nodes;
        report.by_hand = by_hand > 0 && (by_hand, 0) == (failed, silent);
        report.error = match (failed, silent) {
            (0, 0) => None,
            (0, _) => Some(format!("{}/{nodes} nodes reported success", nodes - silent)),
            _ => Some(format!("{failed}/{nodes} nodes reported failure")),
        };
        report
    }

    /// All members failed for the same reason, without being asked.
    pub fn refused(names: Vec<String>, reason: &str) -> Self {
        let nodes = u32::try_from(names.len()).unwrap_or(u32::MAX);
        let messages = names
            .into_iter()
            .map(|name| (name, reason.to_owned()))
            .collect();
        Self {
            nodes,
            messages,
            error: Some(format!("{nodes}/{nodes} nodes reported failure")),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key::new(&[byte; 16]).unwrap()
    }

    fn ring(bytes: &[u8]) -> Ring {
        Ring::new(bytes.iter().map(|b| key(*b)).collect())
    }

    #[test]
    fn keys_come_are_used_and_go() {
        let operations: [(&[u8], KeyringOperation, Result<Ring, KeyringError>); 11] = [
            (&[1], KeyringOperation::List, Ok(ring(&[1]))),
            (&[1], KeyringOperation::Install(key(2)), Ok(ring(&[1, 2]))),
            (
                &[1, 2],
                KeyringOperation::Install(key(2)),
                Ok(ring(&[1, 2])),
            ),
            (
                &[1],
                KeyringOperation::Use(key(2)),
                Err(KeyringError::NotThere),
            ),
            (
                &[1, 3, 2],
                KeyringOperation::Use(key(2)),
                Ok(ring(&[2, 1, 3])),
            ),
            (&[1, 2], KeyringOperation::Use(key(1)), Ok(ring(&[1, 2]))),
            (
                &[1, 2],
                KeyringOperation::Remove(key(1)),
                Err(KeyringError::Primary),
            ),
            (&[1, 2], KeyringOperation::Remove(key(2)), Ok(ring(&[1]))),
            (&[1, 2], KeyringOperation::Remove(key(3)), Ok(ring(&[1, 2]))),
            (&[], KeyringOperation::List, Err(KeyringError::Empty)),
            (
                &[],
                KeyringOperation::Install(key(1)),
                Err(KeyringError::NoRing),
            ),
        ];
        for (before, operation, after) in operations {
            assert_eq!(
                ring(before).after(&operation),
                after,
                "{before:?} {operation:?}"
            );
        }
        let full = ring(&(0..MAX_KEYS as u8).collect::<Vec<_>>());
        assert_eq!(
            full.after(&KeyringOperation::Install(key(200))),
            Err(KeyringError::Full)
        );
    }

    #[test]
    fn the_file_is_consuls() {
        let consul = "[\n  \"YCEL63F62U9atRZnC1IcS6NgtPZ/OObEUD2oYPhGDsM=\",\n  \
                      \"AQEBAQEBAQEBAQEBAQEBAQ==\"\n]";
        let ring = Ring::parse(consul).unwrap();
        assert_eq!((ring.render().as_str(), ring.keys().len()), (consul, 2));
        assert_eq!(ring.keys()[1], key(1));
        for (text, reason) in [
            ("", "it is not a JSON list of keys"),
            ("{\"a\": 1}", "it is not a JSON list of keys"),
            ("[1]", "it is not a JSON list of keys"),
            (
                "[\"AQEBAQEBAQEBAQEBAQEBAQ==\",]",
                "it is not a JSON list of keys",
            ),
            ("[ ]", "there is no key in it"),
            (
                "[\"AQEB\"]",
                "the gossip key is 3 bytes long; it must be 16 or 32 bytes in base64; make one \
                 with `causeway keygen`",
            ),
        ] {
            assert_eq!(Ring::parse(text).unwrap_err().to_string(), reason, "{text}");
        }
        assert!(!format!("{ring:?}").contains("YCEL"));
    }

    #[test]
    fn reports_count_as_consuls() {
        let from_member = |name: &str, reply: MemberReply| (name.to_owned(), reply);
        let both = vec![
            from_member("a", Ok(Ok(ring(&[1, 2])))),
            from_member("b", Ok(Ok(ring(&[2])))),
        ];
        let report = Report::of(&KeyringOperation::List, both);
        assert_eq!((report.nodes, &report.error), (2, &None));
        assert_eq!(report.keys.into_values().collect::<Vec<_>>(), [1, 2]);
        assert_eq!(report.primary.into_values().collect::<Vec<_>>(), [1, 1]);

        let some = vec![
            from_member("a", Ok(Err(KeyringError::Primary))),
            from_member("b", Err(NoReply::Exchange("late".into()))),
            from_member("c", Ok(Ok(ring(&[1])))),
        ];
        let report = Report::of(&KeyringOperation::Remove(key(1)), some);
        assert_eq!(report.error.as_deref(), Some("1/3 nodes reported failure"));
        assert_eq!(
            report.messages["a"],
            "Removing the primary key is not allowed"
        );
        assert_eq!(report.messages["b"], "no answer: late");
        assert!(report.keys.is_empty());

        let late = vec![
            from_member("a", Ok(Ok(ring(&[1])))),
            from_member("b", Err(NoReply::Exchange("late".into()))),
        ];
        assert_eq!(
            Report::of(&KeyringOperation::List, late).error.as_deref(),
            Some("1/2 nodes reported success")
        );
        // A pending member needs only a retry.
        let by_hand = || {
            from_member(
                "a",
                Ok(Err(KeyringError::ByHand("make a certificate".into()))),
            )
        };
        let report = Report::of(&KeyringOperation::List, vec![by_hand()]);
        assert_eq!(
            (report.by_hand, report.messages["a"].as_str()),
            (true, "make a certificate")
        );

        let ends = KeyringOperation::Ending([[1; 32]].into());
        let in_the_way = || {
            vec![
                from_member("a", Ok(Err(KeyringError::Shared))),
                from_member("b", Ok(Err(KeyringError::Shared))),
            ]
        };
        assert!(Report::of(&ends, in_the_way()).by_hand);
        // Shared files are found at the first step, and reported at once.
        for (step, by_hand) in [
            (Step::Trust, true),
            (Step::Renew, false),
            (Step::Retire, true),
        ] {
            let change = AuthorityChange {
                step: step.into(),
                ..AuthorityChange::default()
            };
            let replies = vec![
                from_member("a", Ok(Ok(ring(&[1])))),
                from_member("b", Ok(Err(KeyringError::Shared))),
            ];
            assert_eq!(
                Report::of(&KeyringOperation::Authority(change.into()), replies).by_hand,
                by_hand,
                "{step:?}"
            );
        }

        for other in [
            Ok(Err(KeyringError::Pending)),
            Err(NoReply::Exchange("late".into())),
        ] {
            assert!(
                !Report::of(
                    &KeyringOperation::List,
                    vec![by_hand(), from_member("b", other)]
                )
                .by_hand
            );
        }
        let report = Report::refused(vec!["a".into(), "b".into()], "no");
        assert_eq!(
            (report.error.as_deref(), report.messages.len()),
            (Some("2/2 nodes reported failure"), 2)
        );
    }

    #[test]
    fn codes_go_both_ways() {
        assert!(
            CODES
                .iter()
                .all(|reason| KeyringError::from_code(reason.code()).as_ref() == Some(reason))
        );
        assert_eq!(KeyringError::from_code(200), None);
    }
}
