//! Waits for the other end's answer to the first frame of a stream.

use std::time::Duration;

use tokio::time::timeout;

use crate::carrier::outcome::Outcome;
use crate::carrier::stream::{StreamError, TunnelStream};
use crate::frame::{Frame, Position};

/// Delay between attempts while no flow gets through.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The other end's position, or its refusal. The outer error comes from the path to it. `note` gets the
/// frames that precede the answer.
pub(super) async fn first_answer(
    stream: &mut TunnelStream,
    patience: Duration,
    mut note: impl FnMut(Frame),
) -> Result<Result<Position, Outcome>, StreamError> {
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
    let silence = || StreamError::Broken(format!("no answer within {} s", patience.as_secs()));
    let answer = timeout(patience, answer).await;
    answer.unwrap_or_else(|_| Err(silence()))
}
