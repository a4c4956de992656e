//! Methods of endpoints, in the order of Consul's `Allow` header.

/// The methods of one path.
pub(crate) type Methods = &'static [&'static str];

pub(crate) const GET: Methods = &["GET"];
pub(crate) const POST: Methods = &["POST"];
pub(crate) const PUT: Methods = &["PUT"];
pub(crate) const DELETE: Methods = &["DELETE"];
pub(crate) const GET_PUT: Methods = &["GET", "PUT"];
pub(crate) const GET_POST: Methods = &["GET", "POST"];
pub(crate) const GET_POST_DELETE: Methods = &["GET", "POST", "DELETE"];
pub(crate) const GET_DELETE: Methods = &["GET", "DELETE"];
pub(crate) const GET_PUT_DELETE: Methods = &["GET", "PUT", "DELETE"];
