//! Parses a JWT in compact form (RFC 7515), as far as needed to find its key. Pure.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::json;
use super::key::{Alg, Key};

/// Longest accepted token, bytes. Groups of large directories take tens of kilobytes.
pub const MAX_TOKEN_BYTES: usize = 64 * 1024;

/// Why a token is malformed, or its signature invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JwsError {
    #[error("missing jwt")]
    Missing,
    #[error("error parsing token: it has {0} bytes; {MAX_TOKEN_BYTES} at most are taken")]
    TooLong(usize),
    #[error("error parsing token: compact JWS format must have three parts")]
    Parts,
    #[error(
        "error parsing token: its {0} is no base64url, or no JSON object that names everything once"
    )]
    Unreadable(&'static str),
    #[error(
        "error parsing token: its header says `crit` or `b64`, which nobody here knows how to honour"
    )]
    Critical,
    #[error("the token is signed with {0:?}, which this auth method does not take")]
    Alg(String),
    #[error("no known key successfully validated the token signature")]
    NoKey,
}

/// A parsed token. Nothing in it can be trusted before [`Jws::signed_by`] succeeds.
#[derive(Debug)]
pub struct Jws<'a> {
    /// Encoded header and payload, which the signature covers.
    signed: &'a str,
    /// Algorithm according to the header.
    alg: String,
    /// Key ID according to the header.
    kid: Option<String>,
    payload: Vec<u8>,
    signature: Vec<u8>,
}

impl<'a> Jws<'a> {
    /// Parses a token.
    pub fn parse(token: &'a str) -> Result<Self, JwsError> {
        if token.is_empty() {
            return Err(JwsError::Missing);
        }
        if token.len() > MAX_TOKEN_BYTES {
            return Err(JwsError::TooLong(token.len()));
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(JwsError::Parts)?;
        let (header, payload) = signed.split_once('.').ok_or(JwsError::Parts)?;
        if payload.contains('.') {
            return Err(JwsError::Parts);
        }
        // Strict decoding: otherwise one token would have several valid encodings.
        let decode = |part: &str, what| {
            URL_SAFE_NO_PAD
                .decode(part)
                .map_err(|_| JwsError::Unreadable(what))
        };
        let header =
            json::object(&decode(header, "header")?).ok_or(JwsError::Unreadable("header"))?;
        if header.contains_key("crit") || header.contains_key("b64") {
            return Err(JwsError::Critical);
        }
        // Keys in the header (`jwk`, `jku`, `x5c`) are chosen by the sender, and are ignored.
        let alg = header
            .get("alg")
            .and_then(Value::as_str)
            .ok_or(JwsError::Unreadable("header"))?
            .to_owned();
        let kid = header.get("kid").and_then(Value::as_str).map(str::to_owned);
        Ok(Self {
            signed,
            alg,
            kid,
            payload: decode(payload, "payload")?,
            signature: decode(signature, "signature")?,
        })
    }

    /// Returns the payload if one of these keys signed it with an allowed algorithm.
    pub fn signed_by(&self, allowed: &[Alg], keys: &[Key]) -> Result<&[u8], JwsError> {
        let alg = Alg::parse(&self.alg).filter(|alg| allowed.contains(alg));
        let alg = alg.ok_or_else(|| JwsError::Alg(self.alg.chars().take(32).collect()))?;
        let signed = |key: &&Key| {
            key.is_meant(self.kid.as_deref())
                && key.verifies(alg, self.signed.as_bytes(), &self.signature)
        };
        keys.iter()
            .find(signed)
            .map(|_| self.payload.as_slice())
            .ok_or(JwsError::NoKey)
    }
}
