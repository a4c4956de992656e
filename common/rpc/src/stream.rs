//! One type for TCP, TLS and UNIX streams, so that hyper and h2 are compiled once for all of them.

pub(crate) mod batch;
pub(crate) mod read_ahead;
pub(crate) mod silence;

use tokio::io::{AsyncRead, AsyncWrite};

/// A connected byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// A type-erased [`Stream`].
pub type AnyStream = Box<dyn Stream>;
