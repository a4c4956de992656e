//! Joins a datacenter to the federation: a token created at a gateway is exchanged for the
//! certificates of a new datacenter.
//!
//! The token ([`token`]) holds addresses, the authority's fingerprint, the datacenter's name and a
//! one-time secret. The new datacenter generates its keys and has them signed by a gateway, over
//! QUIC, TCP or an HTTP proxy, whichever answers first. It needs no certificate for that, since
//! [`causeway_certs::tls_config::join::JOIN_ALPN`] serves nothing else. Token records
//! ([`token_record`]) are stored by the servers of the issuing datacenter, so that any gateway
//! there with the authority's key can redeem one. Neither a restart, a lost response nor
//! simultaneous requests can admit two datacenters with one token. Expiry is checked by the issuing
//! gateway's clock.

mod attempt_limit;
pub(crate) mod service;
#[cfg(test)]
mod simulation;
pub mod token_record;
mod wire;

use std::time::Duration;

pub use causeway_proto::join_token::{self as token, Purpose, Token};
pub use service::redeem::{Keys, redeem, redeem_through};
pub use wire::{Kind, Refusal};

use crate::config::Access;

/// Default lifetime of a token.
pub const DEFAULT_LIFETIME: Duration = Duration::from_secs(15 * 60);
/// Longest lifetime of a token.
pub const MAX_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Validity of the certificates, in days.
pub const CERTIFICATE_DAYS: u32 = 365;

/// A new join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedToken {
    /// The token as text, to be given to the new datacenter. A secret.
    pub text: Secret,
    /// Datacenter that may use it.
    pub datacenter: String,
    /// Expiry, in Unix seconds by this gateway's clock.
    pub expires: u64,
    /// Addresses that the new datacenter will dial.
    pub addresses: Vec<String>,
}

/// Text that is hidden in logs.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("hidden")
    }
}

/// Why no token was created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// This gateway does not have the authority's key.
    #[error(
        "this gateway cannot sign certificates: set \"gateway.ca_key_file\" to the key of the CA \
         in \"ca_file\", and restart it"
    )]
    NoAuthority,
    /// There is no address to dial.
    #[error(
        "this gateway does not listen (\"gateway.listen\" is \"none\"), so a new datacenter \
         cannot reach it: create the token at a gateway that listens, or name its public address \
         with -address host:port"
    )]
    NoAddress,
    /// An address is invalid.
    #[error("{0:?} is not a gateway address: write host:port or wss://host/path")]
    Address(String),
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] causeway_proto::name::NameError),
    /// It is the name of this datacenter.
    #[error(
        "{0} is this gateway's own datacenter: name the one that is to join. For another gateway \
         of {0}, add -gateway; for new certificates of its machines, -renew"
    )]
    Own(String),
    /// The datacenter was removed.
    #[error(
        "{0} was removed from the federation: take that back first with `causeway federation \
         remove -undo {0}`"
    )]
    Removed(String),
    /// The lifetime is out of range.
    #[error("a token is valid for one second to seven days")]
    Lifetime,
    /// Too many tokens are unused.
    #[error(
        "{} join tokens are unused already: wait until some expire",
        self::token_record::MAX_OPEN
    )]
    Full,
    /// The servers could not store the token.
    #[error("the servers of this datacenter could not store the token ({0}); none was created")]
    Servers(String),
}

/// Why joining failed. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The text is no valid token.
    #[error(transparent)]
    Token(#[from] token::TokenError),
    /// The gateway refused the request.
    #[error("{text}")]
    Refused {
        /// Reason.
        refusal: Refusal,
        /// Description.
        text: String,
    },
    /// No gateway answered.
    #[error(
        "no gateway answered: {reasons}. The token stays valid: repeat the command before it \
         expires.{advice}"
    )]
    Unreachable {
        /// The error of each dial.
        reasons: String,
        /// Further sentences, which say what to do.
        advice: String,
    },
    /// The response is invalid.
    #[error("invalid response of the gateway: {0}")]
    Answer(String),
    /// The keys could not be generated.
    #[error(transparent)]
    Keys(#[from] causeway_certs::authority::IssueError),
}

/// Certificates and settings that a token was exchanged for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinGrant {
    /// Certificates in PEM format, in the order of [`Kind::ALL`]. With a token for a gateway, that
    /// of servers is empty.
    pub certificates: Vec<String>,
    /// Certificate for [`Keys::command_line`] in PEM format; `None`: the token is for a gateway, or
    /// an earlier release answered.
    pub cli_certificate: Option<String>,
    /// Trusted authorities in PEM format.
    pub authorities: String,
    /// Addresses of gateways in other datacenters to dial.
    pub peers: Vec<String>,
    /// Transport that worked: `quic`, `tcp`, `proxy` or `websocket`.
    pub path: &'static str,
    /// Whether the request went through the HTTP proxy.
    pub used_proxy: bool,
    /// The gateway's clock minus ours, in milliseconds, as exact as the duration of the request;
    /// `None`: unknown.
    pub clock_skew_ms: Option<i64>,
    /// Access control of the federation; `None`: it is off.
    pub access: Option<Access>,
    /// ACL tokens created for this datacenter, as passed to [`crate::Gateway::create_token`].
    pub tokens: Vec<Secret>,
}

/// Clock difference from which to warn; certificates tolerate
/// [`causeway_certs::verify::CLOCK_SKEW_TOLERANCE`].
pub const SKEW_WARNING_THRESHOLD: Duration = Duration::from_secs(300);

impl JoinGrant {
    /// A warning if the clocks differ by more than [`SKEW_WARNING_THRESHOLD`]; `ours`: our time in
    /// Unix milliseconds.
    pub fn clock_warning(&self, ours: u64) -> Option<String> {
        let skew = self
            .clock_skew_ms
            .filter(|ms| Duration::from_millis(ms.unsigned_abs()) > SKEW_WARNING_THRESHOLD)?;
        let at = |ms: u64| {
            causeway_certs::verify::format_time(rustls_pki_types::UnixTime::since_unix_epoch(
                Duration::from_millis(ms),
            ))
        };
        let theirs = ours.saturating_add_signed(skew);
        let tolerated_minutes = causeway_certs::verify::CLOCK_SKEW_TOLERANCE.as_secs() / 60;
        Some(format!(
            "the clocks differ by {} min: this machine's says {}, that of the gateway {}. Set \
             them (NTP): certificates allow for {tolerated_minutes} min",
            skew.unsigned_abs() / 60_000,
            at(ours),
            at(theirs)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_that_differ_are_both_named() {
        let grant_with = |skew| JoinGrant {
            used_proxy: false,
            certificates: Vec::new(),
            cli_certificate: None,
            authorities: String::new(),
            peers: Vec::new(),
            path: "quic",
            clock_skew_ms: Some(skew),
            access: None,
            tokens: Vec::new(),
        };
        let now = 1_700_000_000_000;
        assert_eq!(
            (
                grant_with(299_000).clock_warning(now),
                grant_with(-299_000).clock_warning(now)
            ),
            (None, None)
        );
        let text = grant_with(-7_200_000).clock_warning(now).unwrap();
        assert!(
            text.contains("22:13:20") && text.contains("20:13:20") && text.contains("120 min"),
            "{text}"
        );
    }
}
