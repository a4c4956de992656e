//! Body of a response: whole, or streamed line by line.

use std::any::Any;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::reply::EndSignal;

/// Body of a response.
pub struct ResponseBody(Kind);

enum Kind {
    /// `None`: it was sent.
    Whole(Option<Bytes>),
    Lines(Box<Lines>),
}

/// Ends when the sender ends, the client disconnects or loses its rights, or the agent stops.
struct Lines {
    from: mpsc::Receiver<Bytes>,
    /// Completes when the client may no longer read the lines.
    until: Option<EndSignal>,
    stop: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Marks the connection as busy while the lines go on.
    _busy: Option<Box<dyn Any + Send + Sync>>,
}

impl std::fmt::Debug for ResponseBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self.0 {
            Kind::Whole(_) => "Whole",
            Kind::Lines(_) => "Lines",
        })
    }
}

impl ResponseBody {
    pub(crate) fn whole(bytes: impl Into<Bytes>) -> Self {
        Self(Kind::Whole(
            Some(bytes.into()).filter(|bytes: &Bytes| !bytes.is_empty()),
        ))
    }

    pub(crate) fn lines(from: mpsc::Receiver<Bytes>, until: Option<EndSignal>) -> Self {
        Self(Kind::Lines(Box::new(Lines {
            from,
            until,
            stop: None,
            _busy: None,
        })))
    }

    /// Replaces the bytes of a whole body; `None`: `map` refuses them.
    pub(crate) fn map_whole(self, map: impl FnOnce(Bytes) -> Option<Bytes>) -> Option<Self> {
        Some(match self.0 {
            Kind::Whole(bytes) => Self::whole(map(bytes.unwrap_or_default())?),
            lines => Self(lines),
        })
    }

    /// Ties a streamed body to its connection: `busy` lives as long as the body, which ends with
    /// `stop`.
    pub(crate) fn on_connection(
        self,
        busy: impl Any + Send + Sync,
        stop: &CancellationToken,
    ) -> Self {
        match self.0 {
            Kind::Whole(_) => self,
            Kind::Lines(mut lines) => {
                lines.stop = Some(Box::pin(stop.clone().cancelled_owned()));
                lines._busy = Some(Box::new(busy));
                Self(Kind::Lines(lines))
            }
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        match &mut self.0 {
            Kind::Whole(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Kind::Lines(lines) => {
                let over = lines
                    .until
                    .as_mut()
                    .is_some_and(|until| until.0.as_mut().poll(cx).is_ready());
                if over
                    || lines
                        .stop
                        .as_mut()
                        .is_some_and(|stop| stop.as_mut().poll(cx).is_ready())
                {
                    // Neither may be polled again after it completed.
                    (lines.until, lines.stop) = (None, None);
                    lines.from.close();
                    while lines.from.try_recv().is_ok() {}
                    return Poll::Ready(None);
                }
                lines
                    .from
                    .poll_recv(cx)
                    .map(|line| line.map(|line| Ok(Frame::data(line))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Kind::Whole(bytes) => bytes.is_none(),
            Kind::Lines(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Kind::Whole(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Kind::Lines(_) => SizeHint::default(),
        }
    }
}
