//! Applies a caller's `?filter=` before the rows are copied into a response.
//!
//! The router applies it in any case, and passes it on only if nothing is hidden from the caller.
//! Leaving rows out here saves encoding and decoding them.

use std::sync::Arc;

use causeway_proto::meta::Meta;
use causeway_util::filter::{Filter, Row};
use tonic::Request;

/// Copies the rows that the request's filter may select.
pub(super) fn selected<Q, R: Row + Clone>(request: &Request<Q>, rows: &[Arc<R>]) -> Vec<R> {
    let text = Meta::read(request.metadata().as_ref()).filter;
    let filter = text.and_then(|text| Filter::parse(&text).ok());
    let mut copies = Vec::new();
    for row in rows {
        if filter
            .as_ref()
            .is_none_or(|filter| filter.may_match(&**row))
        {
            copies.push(R::clone(row));
        }
    }
    copies
}
