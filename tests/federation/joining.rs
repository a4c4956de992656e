//! Join tokens of the first datacenter: the records that its servers store, and the gateway's
//! responses.
//!
//! The records and the decision are the product's code. The handler around them and the
//! certificates are models.

use causeway_gateway::federation::join::token_record::{JoinDecision, TokenRecord};
use causeway_gateway::federation::join::{DEFAULT_LIFETIME, Refusal};
use ring::hmac;

/// Sender of a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    /// The datacenter that the token is for.
    Newcomer,
    Thief,
}

/// A request to join with a token.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) token: u64,
    pub(crate) datacenter: String,
    pub(crate) requester: Requester,
}

/// How to handle a request.
pub(crate) enum Step {
    /// Store this record of the token, then respond.
    Keep {
        record: Vec<u8>,
        answer: Vec<u8>,
    },
    Answer(Vec<u8>),
    Refuse(Refusal),
}

/// Key of a token's record.
pub(crate) fn place(token: u64) -> String {
    format!("join/{token}")
}

fn secret(token: u64) -> String {
    format!("secret of join token {token}")
}

fn seal() -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, b"authority")
}

/// Record of a new token; `unix`: seconds by the clock of the gateway that creates it.
pub(crate) fn record(token: u64, datacenter: &str, unix: u64) -> Vec<u8> {
    TokenRecord::new(
        secret(token).as_bytes(),
        datacenter,
        unix + DEFAULT_LIFETIME.as_secs(),
    )
    .seal(&seal())
}

impl Request {
    /// Handles the request as a gateway that has read this record; `number`: of the certificate, if
    /// it issues one.
    pub(crate) fn decide(&self, record: &[u8], unix: u64, number: u64) -> Step {
        let record = TokenRecord::open(record, &seal()).expect("gateways read what they keep");
        let keys = format!("keys of {:?}", self.requester).into_bytes();
        match record.decide(unix, secret(self.token).as_bytes(), &self.datacenter, &keys) {
            JoinDecision::Issue => {
                let answer = format!("certificate {number} for {:?}", self.requester).into_bytes();
                Step::Keep {
                    record: record.used(unix, &keys, answer.clone()).seal(&seal()),
                    answer,
                }
            }
            JoinDecision::Again(answer) => Step::Answer(answer),
            JoinDecision::Refuse(refusal, _) => Step::Refuse(refusal),
        }
    }
}
