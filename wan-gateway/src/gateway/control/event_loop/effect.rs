//! The output of the control loop: work that has to wait for a peer or for the disk.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::directory::persistence::SavedRecords;
use crate::federation::identity::Names;
use crate::link::connection::handle::Link;
use crate::link::connection::message::LinkMessage;
use crate::link::peer_limits::PeerBudget;
use crate::transport::happy_eyeballs::race::DialTarget;

/// Something for the owner of the loop to do. Effects start in their order, and may end in any.
///
/// So two sends on one link may change places, and a datagram or the closing of the link overtakes
/// both. The loop polls receipts and the results of writes in its next turns.
pub(crate) enum Effect {
    /// Dial a gateway, and report `LinkEvent::Dialled`.
    Dial {
        key: String,
        attempt: u64,
        target: DialTarget,
    },
    /// Dial a datacenter through the neighbour `via`, and report `LinkEvent::Relayed`. It fails
    /// without a `link` to that neighbour.
    DialRelayed {
        link: Option<Arc<Link>>,
        target: String,
        via: String,
        attempt: u64,
        deadline: Duration,
    },
    /// Read the messages of a new link and serve its calls, up to `LinkEvent::Closed`.
    Serve(Arc<Link>, Arc<PeerBudget>),
    /// Send messages reliably and in order. If there is a `receipt`, drop it once the peer has
    /// them, or sending has failed.
    Send {
        link: Arc<Link>,
        messages: Vec<LinkMessage>,
        receipt: Option<oneshot::Sender<()>>,
    },
    /// Check the way to the peer's datacenter, which was linked from `addresses`, and send a report.
    Examine {
        link: Arc<Link>,
        nonce: u64,
        addresses: Option<BTreeSet<IpAddr>>,
    },
    /// Write a file, and tell `done` whether that succeeded. Only a first failure is logged.
    Save {
        file: File,
        is_retry: bool,
        done: oneshot::Sender<bool>,
    },
    /// Write the list of removed datacenters, which operators' commands write too.
    SaveRemovals,
    /// Dial a connection for flows beside this link, to the gateway of this name.
    DialTunnel(Arc<Link>, Option<String>),
    /// End all flows with this datacenter.
    EndFlows(String),
    /// End those flows with this datacenter whose peer is no longer trusted.
    EndUntrustedFlows(String),
}

/// The content of a file in the data directory.
pub(crate) enum File {
    /// The records of all gateways, and the keys of the targets that have answered.
    Directory(SavedRecords),
    Names(Names),
}
