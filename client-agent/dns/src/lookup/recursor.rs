//! Forwards queries for other zones to upstream resolvers, which are tried in order.

mod client;

pub use client::{Connections, forward};
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::config::{Config, Recursor, RecursorStrategy};

/// Maximum number of records that a recursor's response adds to a chain (as in Consul).
pub const MAX_CHAIN_RECORDS: usize = 5;

/// DNSSEC flags of a query (RFC 3225; RFC 4035, section 3.2; RFC 6840, section 5.7). They are
/// forwarded unchanged: the agent's own zone is not signed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dnssec {
    /// DNSSEC OK (DO): the client requests signatures.
    pub ok: bool,
    /// Checking disabled (CD): the client validates the response itself.
    pub checking_disabled: bool,
    /// Authentic data (AD): the client asks whether the response was validated.
    pub authentic_data: bool,
}

/// Recursors in the order in which to ask them.
pub fn order(config: &Config, rng: &mut impl RngExt) -> Vec<Recursor> {
    let mut recursors = config.recursors.clone();
    if config.recursor_strategy == RecursorStrategy::Random {
        recursors.shuffle(rng);
    }
    recursors
}

/// The query to a recursor, with an ID of its own.
pub fn question(id: u16, query: &Query, payload: Option<u16>, dnssec: Dnssec) -> Message {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.metadata.checking_disabled = dnssec.checking_disabled;
    message.metadata.authentic_data = dnssec.authentic_data;
    message.add_query(query.clone());
    if let Some(payload) = payload {
        let mut edns = Edns::new();
        edns.set_max_payload(payload).set_dnssec_ok(dnssec.ok);
        message.set_edns(edns);
    }
    message
}

/// Handling of an upstream resolver's response.
#[derive(Debug, Clone, PartialEq)]
pub enum RecursorReply {
    /// Use this response.
    Take(Box<Message>),
    /// The response is truncated: repeat the query over TCP.
    Tcp,
    /// Ask the next recursor.
    Next,
    /// Not a response to this query: keep waiting.
    Ignore,
}

/// Classifies a message from the recursor's address.
pub fn classify(bytes: &[u8], request: &Message, tcp: bool) -> RecursorReply {
    let Ok(message) = Message::from_vec(bytes) else {
        return RecursorReply::Ignore;
    };
    if message.metadata.id != request.metadata.id
        || message.metadata.message_type != MessageType::Response
    {
        return RecursorReply::Ignore;
    }
    // Error responses may lack the question.
    let code = message.metadata.response_code;
    let bare = message.queries.is_empty() && code != ResponseCode::NoError;
    if !bare && message.queries != request.queries {
        return RecursorReply::Ignore;
    }
    match code {
        ResponseCode::ServFail | ResponseCode::Refused => RecursorReply::Next,
        _ if message.metadata.truncation && !tcp => RecursorReply::Tcp,
        _ => RecursorReply::Take(Box::new(message)),
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    #[test]
    fn responses_of_recursors_are_classified() {
        let query = Query::query(Name::from_ascii("example.com.").unwrap(), RecordType::A);
        let request = question(7, &query, Some(1232), Dnssec::default());
        let mut answer = request.clone();
        answer.metadata.message_type = MessageType::Response;
        let verdict = |m: &Message, tcp| classify(&m.to_vec().unwrap(), &request, tcp);
        assert!(matches!(verdict(&answer, false), RecursorReply::Take(_)));
        let with = |change: &dyn Fn(&mut Message)| {
            let mut m = answer.clone();
            change(&mut m);
            m
        };
        assert_eq!(
            verdict(&with(&|m| m.metadata.truncation = true), false),
            RecursorReply::Tcp
        );
        assert!(matches!(
            verdict(&with(&|m| m.metadata.truncation = true), true),
            RecursorReply::Take(_)
        ));
        assert_eq!(
            verdict(
                &with(&|m| m.metadata.response_code = ResponseCode::ServFail),
                false
            ),
            RecursorReply::Next
        );
        assert_eq!(
            verdict(
                &with(&|m| m.metadata.response_code = ResponseCode::Refused),
                false
            ),
            RecursorReply::Next
        );
        assert_eq!(
            verdict(&with(&|m| m.metadata.id = 8), false),
            RecursorReply::Ignore
        );
        assert_eq!(
            verdict(&with(&|m| m.queries.clear()), false),
            RecursorReply::Ignore
        );
        assert_eq!(verdict(&request.clone(), false), RecursorReply::Ignore);
        assert_eq!(classify(b"junk", &request, false), RecursorReply::Ignore);
    }
}
