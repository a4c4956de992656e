//! Text format of join tokens: `causeway1.` and base64url of the message with a checksum, so that
//! copying errors are found before anything is dialled.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;

/// Prefix of this version's tokens.
const PREFIX: &str = "causeway1.";
/// Length of the checksum, in bytes.
const CHECKSUM_BYTES: usize = 8;
/// Longest accepted text.
const MAX_TEXT_BYTES: usize = 8192;
/// Most addresses in a token.
pub const MAX_ADDRESSES: usize = 16;

/// Purpose of a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum Purpose {
    /// Admit a new datacenter.
    Datacenter = 0,
    /// Add a gateway to an existing datacenter.
    Gateway = 1,
    /// Renew certificates for machines of an existing datacenter.
    Renewal = 2,
    /// Add a machine with a client agent ([`crate::machines`]).
    Machine = 3,
}

/// Content of a join token.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct Token {
    /// Gateways to ask, or servers for a machine, as `host:port`.
    #[prost(string, repeated, tag = "1")]
    pub addresses: Vec<String>,
    /// SHA-256 of the authority's certificate. A machine's token outlives the authority, and has none.
    #[prost(bytes = "vec", tag = "2")]
    pub pin: Vec<u8>,
    /// Secret of 32 bytes.
    #[prost(bytes = "vec", tag = "3")]
    pub secret: Vec<u8>,
    /// Datacenter that may use the token.
    #[prost(string, tag = "4")]
    pub datacenter: String,
    /// Datacenter that issued it.
    #[prost(string, tag = "5")]
    pub issuer: String,
    /// Domain of the federation.
    #[prost(string, tag = "6")]
    pub domain: String,
    /// Expiry, in Unix seconds. For display only: the issuer's own record decides.
    #[prost(uint64, tag = "7")]
    pub expires: u64,
    /// What `join` does with it. See [`Purpose`].
    #[prost(enumeration = "Purpose", tag = "8")]
    pub purpose: i32,
    /// For a machine: its name, or a pattern with one `*`.
    #[prost(string, tag = "9")]
    pub node: String,
}

impl std::fmt::Debug for Token {
    /// Hides the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token")
            .field("datacenter", &self.datacenter)
            .finish_non_exhaustive()
    }
}

/// Why a text is not a valid token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// It does not begin like a token.
    #[error(
        "this is no join token: one begins with \"causeway1.\" (`causeway federation token \
         create` prints it)"
    )]
    NoToken,
    /// There is no text, as after a failed lookup of a secret.
    #[error("it is empty: put the token there that `causeway federation token create` prints")]
    Empty,
    /// It has a token, but also other text.
    #[error(
        "it has more than the token, such as quotation marks or JSON: keep only the word that \
         begins with \"causeway1.\""
    )]
    Wrapped,
    /// It is damaged.
    #[error("the token is incomplete or altered: copy all of it, in one line, and retry")]
    Altered,
    /// Its [`Purpose`] is unknown to this release.
    #[error(
        "the token needs a later release of Causeway than this one: install the release of the \
         gateway that created it, and retry"
    )]
    Later,
}

fn checksum_of(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let mut out = [0; CHECKSUM_BYTES];
    out.iter_mut()
        .zip(digest.as_ref())
        .for_each(|(to, from)| *to = *from);
    out
}

impl Token {
    /// Creates a token; the secret is 32 random bytes.
    pub fn new(secret: [u8; 32], pin: [u8; 32], addresses: Vec<String>) -> Self {
        Self {
            addresses,
            pin: pin.to_vec(),
            secret: secret.to_vec(),
            ..Self::default()
        }
    }

    pub fn secret(&self) -> &[u8] {
        &self.secret
    }

    /// The authority's fingerprint.
    pub fn pin(&self) -> Result<[u8; 32], TokenError> {
        <[u8; 32]>::try_from(self.pin.as_slice()).map_err(|_| TokenError::Altered)
    }

    /// Encodes the token as text.
    pub fn render(&self) -> String {
        let mut bytes = self.encode_to_vec();
        bytes.extend(checksum_of(&bytes));
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Decodes a token; surrounding spaces are ignored.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let body = text.strip_prefix(PREFIX).ok_or_else(|| match text {
            "" => TokenError::Empty,
            _ if text.contains(PREFIX) => TokenError::Wrapped,
            _ => TokenError::NoToken,
        })?;
        if text.len() > MAX_TEXT_BYTES {
            return Err(TokenError::Altered);
        }

        let bytes = URL_SAFE_NO_PAD
            .decode(body)
            .map_err(|_| TokenError::Altered)?;
        let (message, checksum) = bytes
            .len()
            .checked_sub(CHECKSUM_BYTES)
            .map(|at| bytes.split_at(at))
            .ok_or(TokenError::Altered)?;
        if checksum != checksum_of(message) {
            return Err(TokenError::Altered);
        }

        let token = Self::decode(message).map_err(|_| TokenError::Altered)?;
        // A later release may change the other fields as well, so check this first.
        if Purpose::try_from(token.purpose).is_err() {
            return Err(TokenError::Later);
        }

        let is_complete = token.secret.len() == 32
            && (token.pin.len() == 32 || token.purpose() == Purpose::Machine)
            && (1..=MAX_ADDRESSES).contains(&token.addresses.len())
            && crate::name::own_datacenter(&token.datacenter)
                .is_ok_and(|name| name == token.datacenter)
            && crate::name::datacenter(&token.issuer).is_ok()
            && crate::name::is_dns(&token.domain);
        if is_complete {
            Ok(token)
        } else {
            Err(TokenError::Altered)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token {
            datacenter: "dc3".into(),
            issuer: "dc1".into(),
            domain: "consul".into(),
            expires: 1_700_000_000,
            purpose: Purpose::Gateway.into(),
            ..Token::new(
                [7; 32],
                [9; 32],
                vec!["gw.example:443".into(), "192.0.2.1:443".into()],
            )
        }
    }

    #[test]
    fn a_rendered_token_parses_to_itself() {
        let text = token().render();
        assert_eq!(Token::parse(&format!(" {text}\n")), Ok(token()));
    }

    #[test]
    fn every_altered_byte_is_found() {
        let text = token().render();
        for i in 0..text.len() {
            for other in ["A", "b", "-", "=", " "] {
                let mut bad = text.clone();
                bad.replace_range(i..=i, other);
                // A trailing space is trimmed, and then a byte is missing.
                assert!(bad == text || Token::parse(&bad).is_err(), "{i} {other}");
            }
            assert!(Token::parse(&text[..i]).is_err(), "cut at {i}");
            assert!(
                Token::parse(&format!("{}{}", &text[..i], &text[i + 1..])).is_err(),
                "without {i}"
            );
        }
        assert_eq!(Token::parse("hello"), Err(TokenError::NoToken));
        assert_eq!(Token::parse(" \n"), Err(TokenError::Empty));
        for wrapped in [format!("{text:?}"), format!(r#"{{"Token": {text:?}}}"#)] {
            assert_eq!(Token::parse(&wrapped), Err(TokenError::Wrapped));
        }
    }

    #[test]
    fn a_message_that_lacks_something_is_refused() {
        for bad in [
            Token {
                addresses: vec![],
                ..token()
            },
            Token {
                addresses: vec!["a:1".into(); 17],
                ..token()
            },
            Token {
                pin: vec![1],
                ..token()
            },
            Token {
                secret: vec![],
                ..token()
            },
            Token {
                datacenter: "A.b".into(),
                ..token()
            },
            Token {
                domain: String::new(),
                ..token()
            },
        ] {
            assert_eq!(
                Token::parse(&bad.render()),
                Err(TokenError::Altered),
                "{}",
                bad.datacenter
            );
        }
        let later = Token {
            purpose: 99,
            ..token()
        }
        .render();
        assert_eq!(Token::parse(&later), Err(TokenError::Later));
        assert_eq!(
            Token::parse(&later[..later.len() - 1]),
            Err(TokenError::Altered)
        );
    }
}
