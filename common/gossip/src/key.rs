//! Gossip keys: parsing, encryption, signatures.

use std::fmt;

use base64::Engine as _;
use ring::aead::{AES_128_GCM, AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hmac;

/// Prefix of signed bytes, so that a signature is not valid for any other purpose.
const PROOF: &[u8] = b"causeway: this key of gossip is known\0";

/// A gossip key (option `encrypt`). Never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    bytes: Vec<u8>,
}

/// Why a text is not a gossip key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// Not base64.
    #[error("the gossip key is not base64; make one with `causeway keygen`")]
    Base64,
    /// A valid length for AES-GCM that our cryptographic library does not support.
    #[error(
        "the gossip key is 24 bytes long (AES-192), which is not supported; make one of 32 bytes \
         with `causeway keygen`"
    )]
    Aes192,
    /// Any other length.
    #[error(
        "the gossip key is {0} bytes long; it must be 16 or 32 bytes in base64; make one with \
         `causeway keygen`"
    )]
    Length(usize),
}

impl Key {
    /// Parses the option's value: base64 of 16 or 32 bytes.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let bytes = causeway_util::base64::decode(text.trim()).map_err(|_| KeyError::Base64)?;
        Self::new(&bytes)
    }

    /// Creates a key from 16 or 32 bytes.
    pub fn new(bytes: &[u8]) -> Result<Self, KeyError> {
        match bytes.len() {
            16 | 32 => Ok(Self {
                bytes: bytes.to_vec(),
            }),
            24 => Err(KeyError::Aes192),
            other => Err(KeyError::Length(other)),
        }
    }

    /// The raw key.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Signs these bytes, which proves knowledge of the key.
    pub(super) fn sign(&self, message: &[u8]) -> Vec<u8> {
        hmac::sign(&self.hmac(), &[PROOF, message].concat())
            .as_ref()
            .to_vec()
    }

    /// Verifies such a signature.
    pub(super) fn signed(&self, message: &[u8], proof: &[u8]) -> bool {
        hmac::verify(&self.hmac(), &[PROOF, message].concat(), proof).is_ok()
    }

    fn hmac(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.bytes)
    }

    /// Base64, as operators write it. A secret.
    pub fn base64(&self) -> String {
        base64::engine::general_purpose::STANDARD.encode(&self.bytes)
    }

    pub(super) fn cipher(&self) -> Option<LessSafeKey> {
        let algorithm = if self.bytes.len() == 16 {
            &AES_128_GCM
        } else {
            &AES_256_GCM
        };
        Some(LessSafeKey::new(
            UnboundKey::new(algorithm, &self.bytes).ok()?,
        ))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}
