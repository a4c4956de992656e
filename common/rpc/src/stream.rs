//! One type for TCP, TLS and UNIX streams, so that hyper and h2 are compiled once for all of them.

mod batch;
mod read_ahead;
mod silence;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use self::batch::{Batched, Sender, batched};
use self::read_ahead::ReadAhead;
use self::silence::SilenceTimer;

/// A connected byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// A type-erased [`Stream`].
pub type AnyStream = Box<dyn Stream>;

/// The socket of a gRPC connection, below TLS.
pub(crate) type Socket = ReadAhead<Batched>;

/// The parts of a [`Socket`] that HTTP/2 needs above TLS.
pub(crate) struct Controls {
    pub(crate) timer: SilenceTimer,
    /// It must drive the connection's future.
    pub(crate) batches: Sender,
}

pub(crate) fn socket(tcp: TcpStream) -> (Socket, Controls) {
    let timer = SilenceTimer::new();
    let (stream, batches) = batched(Box::new(tcp));
    (ReadAhead::new(stream, &timer), Controls { timer, batches })
}
