//! Copies bytes between a stream and the body of a request or response.

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use causeway_proto::frame::{self, Item};
use causeway_proto::rejection::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::body::Body;

use crate::calls::stream::{Incoming, Outgoing, StreamError};

/// Bytes collected before they are forwarded, since QUIC delivers one packet at a time.
const MAX_BATCH_BYTES: usize = 64 << 10;

/// Why a flow ends whose link is given up.
pub(super) const SILENT: &str = "the link does not answer";

/// Turns a stream into a body, which breaks off once `abandoned` completes. `hold`: see [`gather`].
pub(super) fn body<H: Future<Output = ()> + Send + 'static>(
    incoming: Incoming,
    abandoned: BoxFuture<'static, ()>,
    hold: fn() -> H,
) -> Body {
    let stream = futures::stream::unfold(Some((incoming, abandoned)), move |state| async move {
        let (mut incoming, mut abandoned) = state?;
        let gathered = tokio::select! {
            biased;
            gathered = gather(&mut incoming, hold) => gathered.map_err(|error| error.to_string()),
            () = &mut abandoned => Err(SILENT.to_owned()),
        };
        match gathered {
            Ok(Some(data)) => Some((Ok(Frame::data(data)), Some((incoming, abandoned)))),
            Ok(None) => None,
            Err(reason) => Some((Err(Reason::Unreachable.status(reason)), None)),
        }
    });
    Body::new(StreamBody::new(stream))
}

/// Keeps a value for as long as a body exists.
pub(super) fn holding(body: Body, value: impl Send + 'static) -> Body {
    Body::new(body.map_frame(move |frame| {
        let _held = &value;
        frame
    }))
}

/// Pieces that are forwarded as one. A single one is not copied.
struct Batch {
    first: Bytes,
    all: BytesMut,
    /// Bytes that are expected.
    capacity: usize,
}

impl Batch {
    fn new(first: Bytes, expected: usize) -> Self {
        Self {
            capacity: first.len() + expected.min(MAX_BATCH_BYTES),
            first,
            all: BytesMut::new(),
        }
    }

    fn has_room(&self) -> bool {
        self.first.len() + self.all.len() < MAX_BATCH_BYTES
    }

    fn push(&mut self, more: &[u8]) {
        if self.all.is_empty() {
            self.all
                .reserve(self.capacity.max(self.first.len() + more.len()));
            self.all.extend_from_slice(&std::mem::take(&mut self.first));
        }
        self.all.extend_from_slice(more);
    }

    fn into_bytes(self) -> Bytes {
        if self.all.is_empty() {
            self.first
        } else {
            self.all.freeze()
        }
    }
}

/// Reads a frame, or what arrives of it before `hold` completes, and what is available beyond it;
/// `None`: the end.
///
/// Streams take turns packet by packet, and forwarding a packet costs almost as much as forwarding
/// a frame. The last byte that a program wrote ends a frame, so it never waits.
async fn gather<H: Future<Output = ()>>(
    incoming: &mut Incoming,
    hold: fn() -> H,
) -> Result<Option<Bytes>, StreamError> {
    let mut batch = match incoming.next().await {
        Ok(Some(Item::Data(data))) => Batch::new(data, incoming.missing()),
        Ok(_) => return Ok(None),
        Err(error) => return Err(error),
    };

    // An error or end found here is dropped. The next read reports the end, which the ends of a
    // flow treat as a broken stream.
    if incoming.missing() > 0 {
        let mut timer = pin!(hold());
        while batch.has_room() && incoming.missing() > 0 {
            tokio::select! {
                biased;
                next = incoming.next() => match next {
                    Ok(Some(Item::Data(more))) => batch.push(&more),
                    _ => break,
                },
                () = &mut timer => break,
            }
        }
    }

    while batch.has_room()
        && let Some(Ok(Some(Item::Data(more)))) = incoming.next().now_or_never()
    {
        batch.push(&more);
    }
    Ok(Some(batch.into_bytes()))
}

/// Writes a body to a stream, all available data as one frame. On an error the stream is dropped,
/// which resets it at the peer.
pub(super) async fn write(mut body: Body, mut out: Outgoing) {
    let mut next = body.frame().await;
    while let Some(frame) = next {
        let Ok(frame) = frame else { return };
        let mut batch = Batch::new(frame.into_data().unwrap_or_default(), 0);
        // The end or an error, found while collecting.
        let mut last = None;
        while batch.has_room() && last.is_none() {
            match body.frame().now_or_never() {
                Some(Some(Ok(more))) => batch.push(&more.into_data().unwrap_or_default()),
                Some(end) => last = Some(end),
                None => break,
            }
        }
        if out
            .write(&mut frame::data(batch.into_bytes()))
            .await
            .is_err()
        {
            return;
        }
        next = match last {
            Some(last) => last,
            None => body.frame().await,
        };
    }
    out.finish();
}
