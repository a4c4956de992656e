//! A datacenter that joins a running federation. Its operator gets a join token, which it presents
//! to the gateway of the first datacenter until it has its certificates. An attacker with a copy of
//! the token tries as well.
//!
//! This is a model of the command `federation join`, without TLS.

use std::time::Duration;

use causeway_gateway::federation::join::Refusal;

use crate::datacenter::Datacenter;
use crate::joining::{Request, Requester};

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A datacenter that has not joined yet.
pub(crate) struct Newcomer {
    pub(crate) number: usize,
    datacenter: String,
    token: u64,
    next_attempt: Duration,
}

impl Newcomer {
    /// A datacenter that starts to join at this time.
    pub(crate) fn new(number: usize, next_attempt: Duration) -> Self {
        Self {
            number,
            datacenter: format!("dc{number}"),
            token: 1,
            next_attempt,
        }
    }

    /// Advances the simulation. `first`: the datacenter with the CA key; `is_reachable`: whether
    /// its gateway can be reached; `thief_is_faster`: whether the attacker is faster. Returns
    /// whether the datacenter has its certificates.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        first: &mut Datacenter,
        is_reachable: bool,
        thief_is_faster: bool,
    ) -> bool {
        for (request, answer) in first.answers() {
            // A lost response can be requested again with the same keys.
            if !is_reachable || request.requester == Requester::Thief || request.token != self.token
            {
                continue;
            }
            match answer {
                Ok(_) => return true,
                // The attacker was faster, or the gateway's clock jumped: the operator creates
                // another token.
                Err(Refusal::Used | Refusal::Expired) => self.token += 1,
                Err(refusal) => panic!(
                    "{} shows a good join token, and is refused: {refusal:?}",
                    self.datacenter
                ),
            }
        }

        if now >= self.next_attempt {
            self.next_attempt = now + RETRY_INTERVAL;
            if !first.has_offered(self.token) {
                first.offer(self.token, &self.datacenter);
            } else if is_reachable {
                for requester in [Requester::Thief, Requester::Newcomer]
                    .into_iter()
                    .skip(usize::from(!thief_is_faster))
                {
                    first.request_join(Request {
                        token: self.token,
                        datacenter: self.datacenter.clone(),
                        requester,
                    });
                }
            }
        }
        false
    }
}
