//! One end of a connection in the simulation, which owns the network behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;

use super::{CloseCode, TransportKind};

/// The largest datagram of a simulated QUIC connection.
pub(super) const MAX_DATAGRAM_BYTES: usize = 1150;

/// Something that the gateway did with a connection.
#[derive(Debug)]
pub(crate) enum Action {
    ProbeSent,
    Datagram(Bytes),
    Close(CloseCode),
}

/// The actions that the simulation has still to carry out, each with its [`Simulated::end`].
pub(crate) type Actions = Arc<Mutex<Vec<(usize, Action)>>>;

/// A connection without streams and tasks. The simulation delivers what arrives on it.
#[derive(Debug)]
pub(crate) struct Simulated {
    /// The simulation's number for this end.
    pub(crate) end: usize,
    pub(crate) kind: TransportKind,
    pub(crate) via: Option<String>,
    pub(crate) remote: SocketAddr,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) rtt: Duration,
    pub(crate) progress: AtomicU64,
    pub(crate) actions: Actions,
}

impl Simulated {
    pub(super) fn record(&self, action: Action) {
        self.actions.lock().push((self.end, action));
    }
}
