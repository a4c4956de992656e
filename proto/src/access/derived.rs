//! Tokens derived for one datacenter, which replace the secret there.
//!
//! Another organisation may operate a datacenter of the federation. The credential that it sees
//! must be useless elsewhere: HMAC-SHA256 (RFC 2104) over the name of the datacenter, keyed with
//! the secret. The holder of a derived token can compute neither the secret nor tokens for other
//! datacenters. It can test guesses, so secrets must be random.

use std::fmt;

use ring::hmac;

/// Domain separation from other values derived from a token.
const PURPOSE: &[u8] = b"causeway token for datacenter ";
const PREPARED_QUERY_PURPOSE: &[u8] = b"causeway token for prepared queries of datacenter ";
/// Text prefix. No secret has it: those are UUIDs, or chosen by an operator.
const PREFIX: &str = "derived:";

/// A token derived for one datacenter, with the token's permissions there. `Debug` hides it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DerivedToken([u8; 32]);

impl fmt::Debug for DerivedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

impl DerivedToken {
    /// Derives it; the datacenter's name is case-insensitive.
    pub fn new(secret: &str, datacenter: &str) -> Self {
        Self::derive(secret.as_bytes(), PURPOSE, datacenter)
    }

    fn derive(key: &[u8], purpose: &[u8], datacenter: &str) -> Self {
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
        mac.update(purpose);
        mac.update(datacenter.to_ascii_lowercase().as_bytes());
        let mut out = [0; 32];
        out.copy_from_slice(mac.sign().as_ref());
        Self(out)
    }

    /// Derives the credential with which the datacenter `to` executes replicated prepared queries
    /// in the datacenter of this token. It is valid for nothing else, and the holder of this token
    /// can verify it.
    pub fn for_prepared_queries_of(&self, to: &str) -> Self {
        Self::derive(&self.0, PREPARED_QUERY_PURPOSE, to)
    }

    /// Encodes it for messages and snapshots.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Decodes [`Self::as_bytes`]; `None`: wrong length.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Text form, sent in place of a token ([`crate::meta::TOKEN`]).
    pub fn to_text(&self) -> String {
        let mut text = String::with_capacity(PREFIX.len() + 64);
        text.push_str(PREFIX);
        for byte in self.0 {
            text.extend(
                [byte >> 4, byte & 15]
                    .map(|digit| char::from_digit(digit.into(), 16).unwrap_or('0')),
            );
        }
        text
    }

    /// Parses the text form; `None`: it is something else, such as a secret.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix(PREFIX)?.as_bytes();
        let digit = |b: u8| {
            char::from(b)
                .to_digit(16)
                .and_then(|d| u8::try_from(d).ok())
        };
        let (pairs, []) = digits.as_chunks::<2>() else {
            return None;
        };
        let mut out = [0; 32];
        if pairs.len() != out.len() {
            return None;
        }
        for (byte, [high, low]) in out.iter_mut().zip(pairs) {
            *byte = digit(*high)? << 4 | digit(*low)?;
        }
        Some(Self(out))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SECRET: &str = "9f2b7c1e-0000-4000-8000-000000000001";

    #[test]
    fn a_derived_token_is_of_one_secret_and_one_datacenter() {
        let one = DerivedToken::new(SECRET, "dc1");
        assert_eq!(one, DerivedToken::new(SECRET, "DC1"));
        for other in [
            DerivedToken::new(SECRET, "dc2"),
            DerivedToken::new(SECRET, "dc1 "),
            DerivedToken::new("9f2b7c1e-0000-4000-8000-000000000002", "dc1"),
            // A derived token is no key for tokens of other datacenters.
            DerivedToken::new(&one.to_text(), "dc1"),
        ] {
            assert_ne!(one, other);
        }
        assert_eq!(format!("{one:?}"), "(hidden)");
        // The credential for prepared queries depends on the borrower, and is not a derived token.
        assert_eq!(
            one.for_prepared_queries_of("dc2"),
            one.for_prepared_queries_of("DC2")
        );
        assert_eq!(
            BTreeSet::from([
                one,
                one.for_prepared_queries_of("dc1"),
                one.for_prepared_queries_of("dc2"),
                one.for_prepared_queries_of("dc2")
                    .for_prepared_queries_of("dc2")
            ])
            .len(),
            4
        );
    }

    /// Test vectors computed with OpenSSL: other releases and implementations must derive the same.
    #[test]
    fn the_derivation_is_fixed() {
        let text = DerivedToken::new(SECRET, "dc1").to_text();
        assert_eq!(
            text,
            "derived:7734b9b5b41b7abe76f86388f52d319bc66d9019147308f5e7082b81c1b4eebf"
        );
    }

    #[test]
    fn texts_are_read_back_and_secrets_are_none() {
        let one = DerivedToken::new(SECRET, "dc1");
        assert_eq!(DerivedToken::parse(&one.to_text()), Some(one));
        assert_eq!(DerivedToken::from_bytes(one.as_bytes()), Some(one));
        let text = one.to_text();
        let short = "derived:00";
        for none in [
            SECRET,
            "",
            "derived:",
            short,
            &text[1..],
            &format!("{text}00"),
            &text.replace(':', ":x"),
        ] {
            assert_eq!(DerivedToken::parse(none), None, "{none}");
        }
        assert_eq!(DerivedToken::from_bytes(&[0; 31]), None);
    }
}
