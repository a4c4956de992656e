//! Relayed links between datacenters without a direct one.
//!
//! A gateway asks a neighbour for a byte stream to the target ([`RelayRequest`]). The neighbour
//! opens one to its own next hop, and so on, until a gateway of the target accepts it. Both ends
//! run TLS and the framing of TCP links inside the stream, so relays can neither read nor alter the
//! data. The result is used like any other link.
//!
//! Loops are impossible: the request lists all datacenters passed, none of which may be the next
//! hop, and [`MAX_PASSED`] limits their number.

pub mod explain;
#[cfg(test)]
mod middle_tests;
pub(crate) mod outages;
pub(crate) mod pace;
pub mod selection;
pub(crate) mod streams;

use std::collections::BTreeSet;

use bytes::Bytes;
use causeway_proto::frame;
use causeway_proto::frame::FrameError;
use causeway_proto::name;
use causeway_proto::rejection::Reason;
use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::Status;

/// Takes the place of a method in a request for a relayed link. Gateways that do not know it refuse
/// the call.
pub(crate) const PATH: &str = "/causeway.relay/Open";
/// Datacenters on the path before the target, the requesting one included.
pub const MAX_PASSED: usize = 6;

const TO: HeaderName = HeaderName::from_static("causeway-relay-to");
const PASSED: HeaderName = HeaderName::from_static("causeway-relay-passed");

/// Request for a relayed stream, sent to the next hop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RelayRequest {
    /// Datacenter at the end of the path.
    pub target: String,
    /// Datacenters passed: the requesting one first, the sender last.
    pub passed: Vec<String>,
}

/// Why a relayed stream was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The request is invalid.
    #[error("cannot decode the request for a relayed link")]
    Malformed,
    /// The last datacenter passed is not the sender.
    #[error("the request for a relayed link names another datacenter than its sender")]
    Forged,
    /// The path contains this datacenter already.
    #[error("relay loop: {0} already relays this link")]
    Loop(String),
    /// The path is too long.
    #[error("relay limit: the link already passes {MAX_PASSED} datacenters")]
    TooFar,
    /// Relaying is switched off here.
    #[error("{0} does not relay links (gateway.relay)")]
    Closed(String),
    /// A datacenter on the path was removed.
    #[error("{0} is not in the federation of the relaying datacenter")]
    Removed(String),
    /// There is no path, or only one that leads back.
    #[error("{own} has no path to {target}")]
    NoPath {
        /// Refusing datacenter.
        own: String,
        /// Requested datacenter.
        target: String,
    },
    /// A limit is reached.
    #[error("{0}")]
    Full(String),
}

impl Refusal {
    pub(crate) fn status(&self) -> Status {
        let reason = match self {
            Self::Malformed => Reason::Invalid,
            Self::Forged | Self::Loop(_) | Self::TooFar | Self::Closed(_) | Self::Removed(_) => {
                Reason::Refused
            }
            Self::NoPath { .. } => Reason::NoPath,
            Self::Full(_) => Reason::Overloaded,
        };
        reason.status(self.to_string())
    }
}

/// How to handle a relayed stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RelayDecision {
    /// This datacenter is its target.
    Ours,
    /// Forward it with this request.
    Onward(RelayRequest),
}

impl RelayRequest {
    /// Encodes the request as the first frame of the stream.
    pub(crate) fn head(&self) -> Result<Bytes, FrameError> {
        frame::request_head(PATH, &self.headers()?)
    }

    /// Encodes the request as headers.
    fn headers(&self) -> Result<HeaderMap, FrameError> {
        let value = |text: &str| HeaderValue::from_str(text).map_err(|_| FrameError::Head);
        let mut headers = HeaderMap::new();
        headers.insert(TO, value(&self.target)?);
        headers.insert(PASSED, value(&self.passed.join(","))?);
        Ok(headers)
    }

    /// Decodes a request.
    pub fn read(headers: &HeaderMap) -> Result<Self, Refusal> {
        let text = |name: &HeaderName| {
            headers
                .get(name)
                .and_then(|v| v.to_str().ok())
                .ok_or(Refusal::Malformed)
        };
        let datacenter = |text: &str| match name::datacenter(text) {
            Ok(name) if name == text => Ok(name),
            _ => Err(Refusal::Malformed),
        };
        let passed = text(&PASSED)?;
        if passed.split(',').count() > MAX_PASSED {
            return Err(Refusal::TooFar);
        }
        let passed: Vec<String> = passed
            .split(',')
            .map(datacenter)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            target: datacenter(text(&TO)?)?,
            passed,
        })
    }

    /// Refuses a path with a datacenter that was removed.
    pub(crate) fn check_members(&self, removed: &BTreeSet<String>) -> Result<(), Refusal> {
        let mut path = self.passed.iter().chain([&self.target]);
        match path.find(|datacenter| removed.contains(*datacenter)) {
            Some(datacenter) => Err(Refusal::Removed(datacenter.clone())),
            None => Ok(()),
        }
    }

    /// Decides on a request that reached a gateway of `own` over a link from `from`. `carries`:
    /// whether the gateway relays links.
    pub fn decide(self, own: &str, from: &str, carries: bool) -> Result<RelayDecision, Refusal> {
        if self.passed.last().is_none_or(|last| last != from) {
            return Err(Refusal::Forged);
        }
        if let Some(twice) = self
            .passed
            .iter()
            .find(|datacenter| *datacenter == own || **datacenter == self.target)
        {
            return Err(Refusal::Loop(twice.clone()));
        }
        if self.target == own {
            return Ok(RelayDecision::Ours);
        }
        if !carries {
            return Err(Refusal::Closed(own.to_owned()));
        }
        let mut onward = self;
        onward.passed.push(own.to_owned());
        if onward.passed.len() > MAX_PASSED {
            return Err(Refusal::TooFar);
        }
        Ok(RelayDecision::Onward(onward))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn relay_request(target: &str, passed: &[&str]) -> RelayRequest {
        RelayRequest {
            target: target.into(),
            passed: passed.iter().map(|s| (*s).to_owned()).collect(),
        }
    }

    fn headers(to: &str, passed: &str) -> HeaderMap {
        [
            (TO, HeaderValue::from_str(to).unwrap()),
            (PASSED, HeaderValue::from_str(passed).unwrap()),
        ]
        .into_iter()
        .collect()
    }

    #[test]
    fn read_as_written_and_nothing_else() {
        assert_eq!(
            RelayRequest::read(&headers("c", "a,b")),
            Ok(relay_request("c", &["a", "b"]))
        );
        for (to, passed) in [
            ("c", ""),
            ("", "a"),
            ("c", "a,,b"),
            ("C", "a"),
            ("c", "a b"),
            ("c/", "a"),
        ] {
            assert_eq!(
                RelayRequest::read(&headers(to, passed)),
                Err(Refusal::Malformed),
                "{to:?} {passed:?}"
            );
        }
        assert_eq!(
            RelayRequest::read(&headers("z", "a,b,c,d,e,f,g")),
            Err(Refusal::TooFar)
        );
        assert_eq!(
            RelayRequest::read(&HeaderMap::new()),
            Err(Refusal::Malformed)
        );
    }

    #[test]
    fn handed_on_once_by_each_datacenter() {
        assert_eq!(
            relay_request("c", &["a"]).decide("c", "a", false),
            Ok(RelayDecision::Ours)
        );
        assert_eq!(
            relay_request("c", &["a"]).decide("b", "a", true),
            Ok(RelayDecision::Onward(relay_request("c", &["a", "b"])))
        );
        assert_eq!(
            relay_request("c", &["a"]).decide("b", "a", false),
            Err(Refusal::Closed("b".into()))
        );
        assert_eq!(
            relay_request("d", &["a", "b", "c"]).decide("b", "c", true),
            Err(Refusal::Loop("b".into()))
        );
        assert_eq!(
            relay_request("a", &["a", "c"]).decide("b", "c", true),
            Err(Refusal::Loop("a".into()))
        );
        assert_eq!(
            relay_request("c", &["a"]).decide("b", "x", true),
            Err(Refusal::Forged)
        );
        assert_eq!(
            relay_request("z", &["a", "b", "c", "d", "e", "f"]).decide("g", "f", true),
            Err(Refusal::TooFar)
        );
        assert_eq!(
            relay_request("g", &["a", "b", "c", "d", "e", "f"]).decide("g", "f", true),
            Ok(RelayDecision::Ours)
        );
    }
}
