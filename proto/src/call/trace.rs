//! W3C trace context: one ID for all calls that a client's request causes, on all machines and in
//! all datacenters.
//!
//! A process that logs a span assigns a new span ID with [`renew`] before it forwards the call;
//! others forward the header unchanged.

use std::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};

/// Header of the W3C trace context.
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// A `traceparent` of version 00: trace ID and the caller's span ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trace {
    id: u128,
    span: u64,
    flags: u8,
}

impl Trace {
    /// Starts a sampled trace. Both numbers are random; 0 is invalid and becomes 1.
    pub fn new(id: u128, span: u64) -> Self {
        Self {
            id: id.max(1),
            span: span.max(1),
            flags: 1,
        }
    }

    /// Parses the header's value. `None`: malformed, to be treated as absent.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let version = hex(parts.next()?, 2)?;
        let id = hex(parts.next()?, 32)?;
        let span = hex(parts.next()?, 16)?;
        let flags = hex(parts.next()?, 2)?;
        // Later versions may have more fields, version 00 may not, and 255 is invalid.
        if version == 0xff || (version == 0 && parts.next().is_some()) || id == 0 || span == 0 {
            return None;
        }
        Some(Self {
            id,
            span: u64::try_from(span).ok()?,
            flags: u8::try_from(flags).ok()?,
        })
    }

    /// Parses the header of a call.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        headers
            .get(TRACEPARENT)
            .and_then(|v| v.to_str().ok())
            .and_then(Self::parse)
    }

    /// The same trace with another span ID, which must be random.
    #[must_use]
    pub fn child(self, span: u64) -> Self {
        Self {
            span: span.max(1),
            ..self
        }
    }

    /// Trace ID, logged as 32 hexadecimal digits.
    pub fn id(self) -> Id {
        Id(self.id)
    }

    /// Span ID, logged as 16 hexadecimal digits.
    pub fn span(self) -> SpanId {
        SpanId(self.span)
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "00-{:032x}-{:016x}-{:02x}",
            self.id, self.span, self.flags
        )
    }
}

/// A trace ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Id(u128);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A span ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanId(u64);

impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Sets a new span ID in a call's header, in its trace or a new one, and returns it. Both numbers
/// are random.
pub fn renew(headers: &mut HeaderMap, id: u128, span: u64) -> Trace {
    let trace = Trace::from_headers(headers)
        .map_or_else(|| Trace::new(id, span), |trace| trace.child(span));
    if let Ok(value) = HeaderValue::try_from(trace.to_string()) {
        headers.insert(TRACEPARENT, value);
    }
    trace
}

/// Lower case only, as the standard requires; `from_str_radix` alone would accept signs.
fn hex(text: &str, digits: usize) -> Option<u128> {
    let is_valid =
        text.len() == digits && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if is_valid {
        u128::from_str_radix(text, 16).ok()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn well_formed_ones_survive() {
        for text in [
            EXAMPLE,
            "00-00000000000000000000000000000001-0000000000000001-00",
        ] {
            assert_eq!(Trace::parse(text).unwrap().to_string(), text);
        }
        let later =
            Trace::parse("01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more").unwrap();
        assert_eq!(
            later.to_string(),
            EXAMPLE,
            "a later version is taken for what it has of ours"
        );
    }

    #[test]
    fn others_are_none() {
        for text in [
            "",
            "garbage",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
        ] {
            assert_eq!(Trace::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_hop_renews_the_span_and_keeps_the_trace() {
        let mut headers = HeaderMap::new();
        headers.insert(TRACEPARENT, HeaderValue::from_static(EXAMPLE));
        let hop = renew(&mut headers, 7, 8);
        assert_eq!(
            hop.to_string(),
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000008-01"
        );
        assert_eq!(Trace::from_headers(&headers), Some(hop));
        assert_eq!(
            (
                hop.id().to_string().as_str(),
                hop.span().to_string().as_str()
            ),
            (&EXAMPLE[3..35], "0000000000000008")
        );
        headers.clear();
        assert_eq!(
            renew(&mut headers, 0, 0).to_string(),
            "00-00000000000000000000000000000001-0000000000000001-01"
        );
    }
}
