//! Waits for the other end's answer to the first frame of a stream.
#![allow(clippy::disallowed_methods, reason = "times the answer")]

use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use crate::carrier::flow_task::{ACCEPT_TIMEOUT, OPEN_TIMEOUT};
use crate::carrier::outcome::Outcome;
use crate::carrier::stream::{StreamError, TunnelStream};
use crate::frame::{Frame, Position};

/// Delay between attempts while no flow gets through.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The further round trips that the other side gets for its answer. They cover a lost packet.
const SPARE_ROUND_TRIPS: u32 = 3;

/// The other end's position, or its refusal. The outer error comes from the path to it. `note` gets the
/// frames that precede the answer. `None`: the stream has not reached the other datacenter by the deadline.
///
/// A gateway ends a stream whose link is silent. Until it does, the line may only be busy, so the time for
/// the answer begins when the stream has arrived.
pub(super) async fn first_answer(
    stream: &mut TunnelStream,
    deadline: Instant,
    mut note: impl FnMut(Frame),
) -> Option<Result<Result<Position, Outcome>, StreamError>> {
    let sent = Instant::now();
    let arrival = timeout_at(deadline, stream.incoming.response()).await;
    if let Err(error) = arrival.ok()? {
        return Some(Err(error));
    }

    let patience = OPEN_TIMEOUT.min(ACCEPT_TIMEOUT + SPARE_ROUND_TRIPS * sent.elapsed());
    let answer = async {
        loop {
            match stream.incoming.next().await? {
                frame @ (Frame::Receipt(_) | Frame::Holder(_) | Frame::Uptime(_)) => note(frame),
                Frame::Accept(at) => return Ok(Ok(at)),
                Frame::Refuse(refusal, text) => return Ok(Err(Outcome::Refused(refusal, text))),
                _ => return Err(StreamError::Broken("an answer out of turn".to_owned())),
            }
        }
    };
    let answer = timeout(patience, answer).await;
    Some(answer.unwrap_or_else(|_| Err(silence(patience))))
}

/// The error of a stream that has had no answer for this time.
pub(super) fn silence(time: Duration) -> StreamError {
    StreamError::Broken(format!("no answer within {} s", time.as_secs()))
}
