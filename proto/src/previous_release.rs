//! What nodes of release 0.7.0 need from this release during a rolling upgrade.
//!
//! This release reads none of it. The next one can delete this module, and each use of it.

use http::HeaderName;

/// The value of `GatewayRecord.takes_derived`. Without it, a gateway of 0.7.0 warns that this
/// datacenter is too old, and may send it the secrets of tokens.
pub const TAKES_DERIVED: bool = true;

/// A server of 0.7.0 sends the secrets of tokens in answer to a call with this header. It trusts
/// the gateways of its datacenter to remove the header from the calls of others.
pub const GETS_SECRETS: HeaderName = HeaderName::from_static("causeway-gets-secrets");
