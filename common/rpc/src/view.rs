//! Encoded copies of views, and the protocol that brings one up to date over a link. Pure.
//!
//! A gateway keeps the [`Content`] of each view that it shares, also after the stream has ended.
//! When it subscribes, it divides the items of its copy into buckets, and sends a digest of each in
//! the header [`HAVE`]. The server authorises and filters the snapshot as always, and then leaves
//! out the buckets whose digests are equal. It needs no memory of the subscriber for that, so any
//! server can answer, and a restore or a change of permissions cannot go unnoticed.
//!
//! The header also permits compressed events. Each is compressed by itself, and has only catalog
//! data of one view. A server of an earlier release ignores the header, and sends everything.

mod content;
mod decoder;
mod event;
pub mod standing;
#[cfg(test)]
mod tests;

use http::HeaderName;

pub use self::content::{Content, Digests};
pub use self::decoder::{Decoder, Update};
pub use self::event::{Event, EventError, PREFIX_BYTES, Splitter, compressed};

/// In a request: the [`Digests`] of the subscriber's copy.
pub const HAVE: HeaderName = HeaderName::from_static("causeway-view-have");
/// In a response: the view has its own stream only because its snapshot would have held up a
/// bundle. It can join one once the subscriber has that snapshot.
pub const MAY_BUNDLE_LATER: HeaderName = HeaderName::from_static("causeway-view-later");
