//! The datacenter at the other end of the link over which a call arrived.

use causeway_proto::meta::{FROM, direct_caller};
use http::HeaderMap;

/// Such a datacenter, authenticated by its certificate at our gateway; an extension of the request.
/// Other callers in the chain are only claimed: they can reduce rights, never add any, and so are
/// not represented here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Neighbour {
    /// Its name, in lower case.
    pub(crate) datacenter: String,
}

impl Neighbour {
    /// Reads the headers of a call that arrived through one of our gateways.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let from = headers.get(FROM)?.to_str().ok()?;
        Some(Self {
            datacenter: direct_caller(from).to_ascii_lowercase(),
        })
    }
}
