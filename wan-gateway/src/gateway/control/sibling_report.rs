//! The report that a gateway gives to its siblings, the other gateways of its datacenter.

use causeway_proto::federation::v1::{CertificateChain, GatewayStatus, SignedRecord};
use http::HeaderName;
use prost::Message;

/// Takes the place of a method in a blocking query for a [`SiblingReport`], which is the body of
/// the response.
pub(crate) const PATH: &str = "/causeway.siblings/Report";
/// Header of that query: the [`SiblingReport::digest`] of the last response.
pub(crate) const KNOWN_DIGEST: HeaderName = HeaderName::from_static("causeway-known-digest");

/// What a gateway knows by itself.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SiblingReport {
    /// Its status of all datacenters, without the links of its siblings.
    #[prost(message, repeated, tag = "1")]
    pub(crate) statuses: Vec<GatewayStatus>,
    /// Digest of its directory.
    #[prost(uint64, tag = "2")]
    pub(crate) digest: u64,
    /// The signed records in its directory; none if the caller knows the digest.
    #[prost(message, repeated, tag = "3")]
    pub(crate) records: Vec<SignedRecord>,
    /// The certificates of their signers.
    #[prost(message, repeated, tag = "4")]
    pub(crate) chains: Vec<CertificateChain>,
}
