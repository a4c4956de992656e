//! Limits for each client address and each other datacenter, so that a flood from one leaves enough
//! for the others. Servers and gateways of this datacenter are exempt: their certificates prove
//! them, and each calls for many clients.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::peer::Peer;
use causeway_proto::rejection::{Reason, limit_reached};
use causeway_util::quota::{QuotaGuard, Quotas, RequestBytes};
use causeway_util::response_budget::ResponseBudget;
use tonic::Status;

use super::decide::Caller;

/// Divisor: one address or datacenter gets this part of all call slots of a class.
const SENDER_SHARE: usize = 4;
/// Request bytes in flight for one address: 64 values of the largest size.
const MAX_SENDER_REQUEST_BYTES: usize = 32 << 20;
/// Request bytes in flight for all addresses together.
const MAX_TOTAL_REQUEST_BYTES: usize = 512 << 20;
/// Usage for each address and datacenter.
#[derive(Debug)]
pub(super) struct ClientLimits {
    calls: Arc<Quotas<(IpAddr, CallClass)>>,
    foreign_calls: Arc<Quotas<(String, CallClass)>>,
    requests: RequestBytes<IpAddr>,
    foreign: RequestBytes<String>,
    answers: ResponseBudget<IpAddr>,
    foreign_answers: ResponseBudget<String>,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            calls: Arc::default(),
            foreign_calls: Arc::default(),
            requests: RequestBytes::new(MAX_SENDER_REQUEST_BYTES, MAX_TOTAL_REQUEST_BYTES),
            foreign: RequestBytes::default(),
            answers: ResponseBudget::default(),
            foreign_answers: ResponseBudget::default(),
        }
    }
}

/// Sender to which a call, its request bytes and its response bytes are counted.
#[derive(Debug)]
pub(super) enum Sender {
    /// Exempt: a server or gateway of this datacenter, or this process.
    Own,
    /// An agent, or a client without a certificate.
    Address(IpAddr, Option<QuotaGuard<IpAddr>>),
    /// Another datacenter.
    Datacenter(String, Option<QuotaGuard<String>>),
}

/// Class of calls that share one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct CallClass {
    /// A blocking query or a stream.
    pub(super) long: bool,
    /// Addressed to another datacenter.
    pub(super) remote: bool,
}

/// A sender's slot among the calls in flight.
#[derive(Debug)]
pub(super) enum CallSlot {
    /// Exempt.
    Own,
    Address {
        _held: QuotaGuard<(IpAddr, CallClass)>,
    },
    Datacenter {
        _held: QuotaGuard<(String, CallClass)>,
    },
}

/// Client address to which a call is counted; `None`: exempt.
pub(super) fn client_address(peer: Option<&Peer>, caller: Caller) -> Option<IpAddr> {
    if caller == Caller::Other {
        Some(peer?.addr?.ip().to_canonical())
    } else {
        None
    }
}

/// Counts a refusal of another datacenter, and makes the error for it.
pub(super) fn refused(datacenter: &str, limit: &'static str) -> Status {
    metrics::counter!("causeway_server_refused_total", "datacenter" => datacenter.to_owned(), "limit" => limit)
        .increment(1);
    limit_reached(datacenter, limit, "server")
}

fn overloaded(what: &str) -> Status {
    Reason::Overloaded.status(format!(
        "this client address has {what}; wait for responses, or use another server"
    ))
}

impl ClientLimits {
    /// Takes a call slot. `max_calls`: slots for all senders in this class.
    pub(super) fn enter(
        &self,
        from: &Sender,
        class: CallClass,
        max_calls: usize,
    ) -> Result<CallSlot, Status> {
        let what = "too many calls in flight on this server";
        let part = (max_calls / SENDER_SHARE).max(1);
        match from {
            Sender::Own => Ok(CallSlot::Own),
            Sender::Address(from, _) => {
                let reservation = self.calls.try_reserve((*from, class), 1, part, usize::MAX);
                reservation
                    .map(|_held| CallSlot::Address { _held })
                    .ok_or_else(|| overloaded(what))
            }
            Sender::Datacenter(from, _) => {
                let reservation =
                    self.foreign_calls
                        .try_reserve((from.clone(), class), 1, part, usize::MAX);
                let limit = if class.long { "waits" } else { "calls" };
                reservation
                    .map(|_held| CallSlot::Datacenter { _held })
                    .ok_or_else(|| refused(from, limit))
            }
        }
    }

    /// Counts a request as it arrives. `size`: bytes received so far.
    pub(super) fn grow(&self, from: &mut Sender, size: usize) -> Result<(), Status> {
        let what = "too many request bytes in flight on this server";
        let fits = match from {
            Sender::Own => true,
            Sender::Address(from, reservation) => self.requests.grow(from, size, reservation),
            Sender::Datacenter(from, reservation) => self.foreign.grow(from, size, reservation),
        };
        match from {
            _ if fits => Ok(()),
            Sender::Datacenter(from, _) => Err(refused(from, "request_bytes")),
            _ => Err(overloaded(what)),
        }
    }

    /// Reserves a response's bytes for its receiver until they are read: a slow reader gets no
    /// further responses.
    pub(super) fn reserve_response(&self, to: &Sender, answer: Bytes) -> Result<Bytes, Status> {
        match to {
            Sender::Own => Ok(answer),
            Sender::Address(to, _) => self.answers.reserve(*to, answer).ok_or_else(|| {
                let text = "too many unread response bytes: read the pending responses, then retry";
                Reason::Overloaded.status(text)
            }),
            Sender::Datacenter(to, _) => {
                let reserved = self.foreign_answers.reserve(to.clone(), answer);
                reserved.ok_or_else(|| refused(to, "answer_bytes"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_its_part_of_calls_and_bytes() {
        let limits = ClientLimits::default();
        let class = CallClass {
            long: false,
            remote: false,
        };
        let a = IpAddr::from([10, 0, 0, 1]);
        let b = IpAddr::from([10, 0, 0, 2]);
        let sender_at = |from| Sender::Address(from, None);
        let datacenter = |name: &str| Sender::Datacenter(name.to_owned(), None);
        for (one, other) in [
            (sender_at(a), sender_at(b)),
            (datacenter("dc3"), datacenter("dc2")),
        ] {
            let reservation: Vec<_> = (0..2)
                .map(|_| limits.enter(&one, class, 8).unwrap())
                .collect();
            assert_eq!(
                limits
                    .enter(&one, class, 8)
                    .map_err(|s| Reason::from_status(&s))
                    .err(),
                Some(Reason::Overloaded)
            );
            assert!(
                limits
                    .enter(
                        &one,
                        CallClass {
                            long: true,
                            ..class
                        },
                        8
                    )
                    .is_ok()
            );
            assert!(
                limits.enter(&other, class, 8).is_ok()
                    && limits.enter(&Sender::Own, class, 1).is_ok()
            );
            drop(reservation);
            assert!(limits.enter(&one, class, 8).is_ok());
        }

        let mut one = sender_at(a);
        let mut two = sender_at(a);
        for size in [
            MAX_SENDER_REQUEST_BYTES / 4,
            MAX_SENDER_REQUEST_BYTES / 2,
            MAX_SENDER_REQUEST_BYTES / 2,
        ] {
            limits.grow(&mut one, size).unwrap();
        }
        assert!(
            limits
                .grow(&mut two, MAX_SENDER_REQUEST_BYTES / 2 + 1)
                .is_err()
                && limits.grow(&mut two, MAX_SENDER_REQUEST_BYTES / 2).is_ok()
        );
        assert!(
            limits
                .grow(&mut one, MAX_SENDER_REQUEST_BYTES / 2 + 1)
                .is_err()
        );
        assert!(
            limits
                .grow(&mut sender_at(b), MAX_SENDER_REQUEST_BYTES)
                .is_ok()
        );
        drop(two);
        assert!(limits.grow(&mut one, MAX_SENDER_REQUEST_BYTES).is_ok());
    }

    #[test]
    fn a_datacenter_that_takes_no_answers_gets_no_more_and_others_do() {
        let foreign_answers = ResponseBudget::new(1 << 20, 8 << 20);
        let limits = ClientLimits {
            foreign_answers,
            ..ClientLimits::default()
        };
        let [two, three] = ["dc2", "dc3"].map(|dc| Sender::Datacenter(dc.to_owned(), None));
        let much = Bytes::from(vec![7; 900 << 10]);
        let first = limits.reserve_response(&two, much.clone()).unwrap();
        let refusal = limits.reserve_response(&two, much.clone()).unwrap_err();
        assert_eq!(Reason::from_status(&refusal), Reason::Overloaded);
        assert!(
            refusal
                .message()
                .starts_with("dc2 has reached the limit \"answer_bytes\""),
            "{refusal}"
        );
        assert!(
            limits.reserve_response(&three, much.clone()).is_ok()
                && limits.reserve_response(&Sender::Own, much.clone()).is_ok()
        );
        drop(first);
        assert!(limits.reserve_response(&two, much).is_ok());
    }
}
