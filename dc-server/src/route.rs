//! Routes calls to this server, to the leader or to another datacenter.
//!
//! The router stands in front of a server's gRPC services, so that no service has forwarding code
//! of its own. It chooses the destination of a call from its path, its headers and its sender. The
//! body is forwarded as the bytes that arrived, and is decoded here only to authorise the call, to
//! estimate the size of its response or to choose among gateways.
//!
//! [`decide`] is sans-I/O: it maps a call and this server's state to a [`decide::Route`].
//! [`router`] drives it, and owns the clock, the limits and the retries. Nothing is remembered
//! between calls except what counts towards the limits.
//!
//! # States of a call
//!
//! ```text
//! admitting --> routing --> answering here, or forwarding to the leader --> done
//!                ^ | |                      |
//!                | | |                      | no effect, or outcome unknown
//!                | | | no leader            v
//!                | | +-----------------> holding --> done, if the hold timeout has passed
//!                +-|------------------------+
//!                  +--> forwarding through a gateway, or refused --> done
//! ```
//!
//! * **Admitting.** The router identifies the sender, takes the call's slots and receives its whole
//!   body, so that the call can be sent more than once.
//! * **Routing.** [`decide::decide`] runs before every attempt, since the leader may have changed.
//! * **Answering here.** The call is authorised by `exports` if it comes from another datacenter,
//!   and by its token if ACLs are enabled. A read then waits for its [`decide::Proof`] of
//!   leadership.
//! * **Forwarding.** The call goes on with its hop count increased, and with the time that remains
//!   as its timeout. A stream is forwarded without a timeout.
//! * **Holding.** The call waits for a change of leadership, or for a short time.
//!
//! Calls among servers, such as Raft's, are only checked for their sender. They take no slots and
//! are never forwarded.
//!
//! # Invariants
//!
//! * A read that is not `stale` is answered only by a leader that has proven its leadership. A
//!   blocking query proves it again before it responds.
//! * Every write has an idempotency key before its first attempt, and keeps it in all retries. The
//!   store therefore applies it at most once (see `store/dedup.rs`).
//! * A call from another datacenter is never forwarded to a third one, and a call that has made
//!   more than `MAX_HOPS` hops is refused.
//! * A call keeps its slots until its response has been sent or dropped. Short calls, long calls
//!   (blocking queries and streams) and the calls to each remote datacenter have separate slots, so
//!   an unresponsive datacenter cannot use up those of local calls.
//!
//! # Timeouts
//!
//! * The **deadline** limits the time until the response begins: see [`decide::deadline`].
//! * The **hold timeout** ([`Limits::hold`], 7 s by default) is long enough for an election. It
//!   counts from the arrival of the call, and never ends after the deadline.
//! * The **body timeout** (10 s) keeps a sender that stalls from occupying a slot for the long
//!   deadline of a blocking query.
//!
//! # Failures
//!
//! | What happens | What the router does |
//! |---|---|
//! | A limit is reached. | It refuses the call at once; nothing is queued for a slot. |
//! | The leader is unknown, down or draining. | It holds the call; at last it returns `NoLeader`. |
//! | The leader is deposed during a blocking query. | It holds the call, as above. |
//! | The outcome of a write is unknown. | It retries the write with the same key. |
//! | No retry settles that outcome. | It reports that the write may have happened. |
//! | A gateway is down, draining or has no path. | It tries the next gateway. |
//! | This server is draining. | It returns `Draining`, and the client uses another server. |

mod bundles;
mod catch_up;
mod client_limits;
pub mod decide;
mod large;
mod remote_limits;
pub mod router;

pub(crate) use large::has_many_instances;
pub(crate) use router::WriteOutcome;
pub use router::{Limits, Router};
