//! Records of join tokens: hash of the secret, datacenter, expiry, and the issued certificates.
//!
//! The datacenter's servers store one entry for each token ([`crate::federation::shared_state`]).
//! So any gateway of the datacenter can redeem it, and compare-and-swap prevents a second use.
//! Others with write access to the store could add entries, so each is sealed with a key derived
//! from the authority's; an entry with a broken seal is ignored.

use prost::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use super::Secret;
use super::token::Purpose;
use super::wire::Refusal;
use crate::federation::shared_state::ROOT;

/// Unused tokens.
pub const MAX_OPEN: usize = 256;
/// All tokens; the oldest used or expired ones are evicted first.
pub(crate) const MAX_STORED_TOKENS: usize = 512;
/// Time for which used and expired tokens are kept, in seconds, so that the answer is `expired` or
/// `used` and not `unknown`.
const RETENTION_SECS: u64 = 30 * 24 * 3600;
/// Delay before the ACL tokens of an unused join token are deleted, in seconds, as they were
/// created a moment after it.
const CLEANUP_DELAY_SECS: u64 = 15;
/// Purpose of the key for the seals.
pub(crate) const PURPOSE: &str = "join tokens";

/// First bytes of the secret of a token that adds a gateway.
const GATEWAY_SECRET_PREFIX: &[u8; 8] = b"gateway\0";

/// The record of one token.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TokenRecord {
    /// SHA-256 of the secret.
    #[prost(bytes = "vec", tag = "1")]
    hash: Vec<u8>,
    #[prost(string, tag = "2")]
    datacenter: String,
    /// Expiry, in Unix seconds.
    #[prost(uint64, tag = "3")]
    expires: u64,
    /// When it was used, in Unix seconds; 0: unused.
    #[prost(uint64, tag = "4")]
    used: u64,
    /// SHA-256 of the certified public keys.
    #[prost(bytes = "vec", tag = "5")]
    keys: Vec<u8>,
    /// The response that was sent.
    #[prost(bytes = "vec", tag = "6")]
    answer: Vec<u8>,
    /// HMAC of all other fields.
    #[prost(bytes = "vec", tag = "7")]
    seal: Vec<u8>,
    /// ACL tokens for the new datacenter, encrypted with a key derived from the secret.
    #[prost(bytes = "vec", tag = "8")]
    tokens: Vec<u8>,
    /// The same ACL tokens, encrypted for gateways with the authority's key, which delete them if
    /// the join token expires unused.
    #[prost(bytes = "vec", tag = "9")]
    unused: Vec<u8>,
}

/// How to handle the ACL tokens of a join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AclTokenCleanup {
    /// There are none, or they are in use.
    None,
    /// Wait until this time, in Unix seconds.
    Later(u64),
    /// The token expired unused. Store this record without its ACL tokens first, as the clock of
    /// another gateway may be slow.
    Withdraw(Box<TokenRecord>),
    /// Delete these ACL tokens, and store this record.
    End(Vec<Secret>, Box<TokenRecord>),
}

/// Decision about a join request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinDecision {
    /// Issue certificates, record them with [`TokenRecord::used`], store that, and only then
    /// respond.
    Issue,
    /// The response was lost: send it again.
    Again(Vec<u8>),
    /// Refuse, with a description.
    Refuse(Refusal, String),
}

/// The secret of a new token, which says whether the token only adds a gateway. The sealed hash of
/// the secret protects that. A field of the record would not do: gateways of release 0.2.0 drop
/// fields that they do not know, and would find the seal broken.
pub(crate) fn secret(purpose: Purpose, mut random: [u8; 32]) -> [u8; 32] {
    if purpose == Purpose::Gateway {
        random[..GATEWAY_SECRET_PREFIX.len()].copy_from_slice(GATEWAY_SECRET_PREFIX);
    }
    random
}

/// Whether the token with this secret only adds a gateway.
pub(crate) fn is_for_gateway(secret: &[u8]) -> bool {
    secret.starts_with(GATEWAY_SECRET_PREFIX)
}

/// Hash by which a secret is stored.
pub fn hash(secret: &[u8]) -> [u8; 32] {
    causeway_certs::tls_config::join::fingerprint(secret)
}

/// Prefix of all entries.
pub(crate) fn prefix() -> String {
    format!("{ROOT}tokens/")
}

/// Key of the entry for a secret. It contains half of the hash; the entry contains all of it.
pub(crate) fn key_of(secret: &[u8]) -> String {
    let name: String = hash(secret)
        .iter()
        .take(16)
        .map(|b| format!("{b:02x}"))
        .collect();
    prefix() + &name
}

/// Refuses a secret without a valid entry.
pub(crate) fn unknown() -> JoinDecision {
    JoinDecision::Refuse(
        Refusal::Unknown,
        "unknown token: it was altered, or created by another federation; create a new one with \
         `causeway federation token create`"
            .to_owned(),
    )
}

fn encrypted(secret: &[u8], tokens: &[Secret]) -> Vec<u8> {
    let lines: Vec<&str> = tokens.iter().map(|token| token.0.as_str()).collect();
    let mut bytes = lines.join("\n").into_bytes();
    let done = cipher(secret)
        .map(|cipher| cipher.seal_in_place_append_tag(nonce(), Aad::empty(), &mut bytes));
    if !tokens.is_empty() && matches!(done, Some(Ok(()))) {
        bytes
    } else {
        Vec::new()
    }
}

fn decrypted(secret: &[u8], tokens: &[u8]) -> Vec<String> {
    let mut bytes = tokens.to_vec();
    let opened = cipher(secret).and_then(|cipher| {
        Some(
            cipher
                .open_in_place(nonce(), Aad::empty(), &mut bytes)
                .ok()?
                .to_vec(),
        )
    });
    let text = opened
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Cipher for a single message, so that the constant nonce is safe.
fn cipher(secret: &[u8]) -> Option<LessSafeKey> {
    let key = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret),
        b"tokens of a new datacenter",
    );
    UnboundKey::new(&CHACHA20_POLY1305, key.as_ref())
        .ok()
        .map(LessSafeKey::new)
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

impl TokenRecord {
    /// Adds ACL tokens for the datacenter that redeems the token. `key`: that of the seals.
    #[must_use]
    pub fn with_tokens(self, secret: &[u8], key: &hmac::Key, tokens: &[Secret]) -> Self {
        let unused = encrypted(self.gateways_secret(key).as_ref(), tokens);
        Self {
            tokens: encrypted(secret, tokens),
            unused,
            ..self
        }
    }

    /// Decrypts these ACL tokens.
    pub fn tokens(&self, secret: &[u8]) -> Vec<String> {
        decrypted(secret, &self.tokens)
    }

    /// Takes the place of the secret, which gateways do not keep.
    fn gateways_secret(&self, key: &hmac::Key) -> hmac::Tag {
        hmac::sign(key, &[b"tokens for ", self.hash.as_slice()].concat())
    }

    /// How to handle these ACL tokens now.
    pub(crate) fn acl_token_cleanup(&self, now: u64, key: &hmac::Key) -> AclTokenCleanup {
        let due = self.expires.saturating_add(CLEANUP_DELAY_SECS);
        if self.unused.is_empty() {
            AclTokenCleanup::None
        } else if now < due {
            AclTokenCleanup::Later(due)
        } else if !self.tokens.is_empty() {
            AclTokenCleanup::Withdraw(Box::new(Self {
                tokens: Vec::new(),
                ..self.clone()
            }))
        } else {
            let tokens = decrypted(self.gateways_secret(key).as_ref(), &self.unused)
                .into_iter()
                .map(Secret);
            AclTokenCleanup::End(
                tokens.collect(),
                Box::new(Self {
                    unused: Vec::new(),
                    ..self.clone()
                }),
            )
        }
    }

    /// Creates the record of a new token.
    pub fn new(secret: &[u8], datacenter: &str, expires: u64) -> Self {
        Self {
            hash: hash(secret).to_vec(),
            datacenter: datacenter.to_owned(),
            expires,
            ..Self::default()
        }
    }

    fn unsealed(&self) -> Vec<u8> {
        Self {
            seal: Vec::new(),
            ..self.clone()
        }
        .encode_to_vec()
    }

    /// Encodes the record with its seal.
    pub fn seal(&self, key: &hmac::Key) -> Vec<u8> {
        let seal = hmac::sign(key, &self.unsealed()).as_ref().to_vec();
        Self {
            seal,
            ..self.clone()
        }
        .encode_to_vec()
    }

    /// Decodes a record; `None`: not sealed by a gateway with the authority's key. The seal is
    /// compared in constant time.
    pub fn open(bytes: &[u8], key: &hmac::Key) -> Option<Self> {
        let entry = Self::decode(bytes).ok()?;
        hmac::verify(key, &entry.unsealed(), &entry.seal).ok()?;
        Some(entry)
    }

    /// Whether it is unused and valid.
    pub fn is_open(&self, now: u64) -> bool {
        self.used == 0 && now < self.expires
    }

    /// Whether it may be deleted.
    pub fn is_old(&self, now: u64) -> bool {
        now >= self.expires.max(self.used).saturating_add(RETENTION_SECS)
    }

    /// When it was used or expires.
    pub(crate) fn end(&self) -> u64 {
        if self.used > 0 {
            self.used
        } else {
            self.expires
        }
    }

    /// Whether it was exchanged for certificates of this datacenter.
    pub fn was_used_by(&self, datacenter: &str) -> bool {
        self.used > 0 && self.datacenter == datacenter
    }

    /// Decides on a request, without changing anything. `keys`: hash of its public keys.
    pub fn decide(&self, now: u64, secret: &[u8], datacenter: &str, keys: &[u8]) -> JoinDecision {
        let refuse = |reason, text: String| JoinDecision::Refuse(reason, text);
        if self.hash != hash(secret) {
            return unknown();
        }
        if self.datacenter != datacenter {
            return refuse(
                Refusal::OtherName,
                format!(
                    "the token is for datacenter {}, but this datacenter is {datacenter}: use \
                     that name, or create a token with `causeway federation token create \
                     --datacenter {datacenter}`",
                    self.datacenter
                ),
            );
        }

        let expired = now >= self.expires;
        if self.used > 0 {
            if !expired && self.keys == keys {
                return JoinDecision::Again(self.answer.clone());
            }
            return refuse(
                Refusal::Used,
                format!(
                    "the token was used {} ago, and each is valid once: create a new one (if you \
                     did not use it, remove the datacenter with `causeway federation remove \
                     {datacenter}`)",
                    age(now.saturating_sub(self.used))
                ),
            );
        }

        if expired {
            return refuse(
                Refusal::Expired,
                format!(
                    "the token expired {} ago by the gateway's clock: create a new one",
                    age(now - self.expires)
                ),
            );
        }
        JoinDecision::Issue
    }

    /// The record after use with these keys.
    #[must_use]
    pub fn used(&self, now: u64, keys: &[u8], answer: Vec<u8>) -> Self {
        // 0 means unused, even if the clock stands at the epoch.
        Self {
            used: now.max(1),
            keys: keys.to_vec(),
            answer,
            unused: Vec::new(),
            ..self.clone()
        }
    }
}

fn age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_700_000_000;

    fn key(secret: &[u8]) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, secret)
    }

    fn refusal(verdict: &JoinDecision) -> Option<Refusal> {
        if let JoinDecision::Refuse(reason, _) = verdict {
            Some(*reason)
        } else {
            None
        }
    }

    #[test]
    fn a_token_serves_once_and_its_answer_may_be_asked_again() {
        let entry = TokenRecord::new(b"secret", "dc3", NOW + 900);
        assert_eq!(
            entry.decide(NOW, b"secret", "dc3", b"k1"),
            JoinDecision::Issue
        );
        assert!(entry.is_open(NOW) && !entry.is_open(NOW + 900));
        let used = TokenRecord::open(
            &entry.used(NOW, b"k1", b"answer".to_vec()).seal(&key(b"k")),
            &key(b"k"),
        )
        .unwrap();
        assert_eq!(
            used.decide(NOW + 1, b"secret", "dc3", b"k1"),
            JoinDecision::Again(b"answer".to_vec())
        );
        assert_eq!(
            refusal(&used.decide(NOW + 1, b"secret", "dc3", b"k2")),
            Some(Refusal::Used)
        );
        assert_eq!(
            refusal(&used.decide(NOW + 900, b"secret", "dc3", b"k1")),
            Some(Refusal::Used)
        );
        assert!(
            !used.is_open(NOW)
                && !used.is_old(NOW + 900)
                && used.is_old(NOW + 900 + RETENTION_SECS)
        );
    }

    #[test]
    fn redeeming_a_token_yields_its_acl_tokens() {
        let tokens = ["9f2b7c1e-0000", "5e0b7a52-0001"].map(|text| Secret(text.to_owned()));
        let entry = TokenRecord::new(b"secret", "dc3", NOW + 900).with_tokens(
            b"secret",
            &key(b"k"),
            &tokens,
        );
        let stored = TokenRecord::open(
            &entry.used(NOW, b"k1", Vec::new()).seal(&key(b"k")),
            &key(b"k"),
        )
        .unwrap();
        assert_eq!(stored.tokens(b"secret"), tokens.map(|token| token.0));
        assert!(stored.tokens(b"other").is_empty());
        assert!(!stored.encode_to_vec().windows(8).any(|w| w == b"9f2b7c1e"));
        let without =
            TokenRecord::new(b"secret", "dc3", NOW).with_tokens(b"secret", &key(b"k"), &[]);
        assert!(
            without.tokens(b"secret").is_empty()
                && without.acl_token_cleanup(NOW, &key(b"k")) == AclTokenCleanup::None
        );
    }

    #[test]
    fn acl_tokens_of_an_unused_join_token_are_deleted() {
        let due = NOW + 900 + CLEANUP_DELAY_SECS;
        let key = key(b"k");
        let tokens = ["9f2b7c1e-0000", "5e0b7a52-0001"].map(|text| Secret(text.to_owned()));
        let entry =
            TokenRecord::new(b"secret", "dc3", NOW + 900).with_tokens(b"secret", &key, &tokens);
        assert!(!entry.encode_to_vec().windows(8).any(|w| w == b"9f2b7c1e"));
        assert_eq!(
            entry.acl_token_cleanup(NOW, &key),
            AclTokenCleanup::Later(due)
        );
        assert_eq!(
            entry
                .used(NOW, b"k1", Vec::new())
                .acl_token_cleanup(due, &key),
            AclTokenCleanup::None
        );
        // First no gateway with a slow clock may hand out what is about to be deleted.
        let AclTokenCleanup::Withdraw(entry) = entry.acl_token_cleanup(due, &key) else {
            panic!("{entry:?}")
        };
        assert!(
            entry.decide(NOW, b"secret", "dc3", b"k1") == JoinDecision::Issue
                && entry.tokens(b"secret").is_empty()
        );
        let AclTokenCleanup::End(ended, entry) = entry.acl_token_cleanup(due, &key) else {
            panic!("{entry:?}")
        };
        assert_eq!(
            (ended, entry.acl_token_cleanup(due, &key)),
            (tokens.to_vec(), AclTokenCleanup::None)
        );
    }

    #[test]
    fn refusals_differ() {
        let entry = TokenRecord::new(b"secret", "dc3", NOW + 900);
        let refused = |now, secret: &[u8], dc| refusal(&entry.decide(now, secret, dc, b"k"));
        assert_eq!(refused(NOW, b"secreT", "dc3"), Some(Refusal::Unknown));
        assert_eq!(refused(NOW, b"", "dc3"), Some(Refusal::Unknown));
        assert_eq!(refused(NOW, b"secret", "dc4"), Some(Refusal::OtherName));
        assert_eq!(refused(NOW + 900, b"secret", "dc3"), Some(Refusal::Expired));
        assert_eq!(refused(NOW + 899, b"secret", "dc3"), None);
    }

    #[test]
    fn an_entry_that_was_touched_is_none_and_none_holds_a_secret() {
        let entry = TokenRecord::new(b"secret", "dc3", NOW + 900);
        let bytes = entry.seal(&key(b"k"));
        assert_eq!(
            TokenRecord::open(&bytes, &key(b"k")).map(|e| e.expires),
            Some(NOW + 900)
        );
        assert_eq!(TokenRecord::open(&bytes, &key(b"other")), None);
        let later = TokenRecord {
            expires: NOW + 9000,
            ..TokenRecord::decode(bytes.as_slice()).unwrap()
        };
        assert_eq!(TokenRecord::open(&later.encode_to_vec(), &key(b"k")), None);
        assert_eq!(TokenRecord::open(&entry.encode_to_vec(), &key(b"k")), None);
        assert!(!bytes.windows(6).any(|w| w == b"secret") && !key_of(b"secret").contains("secret"));
        assert_ne!(key_of(b"secret"), key_of(b"other"));
    }
}
