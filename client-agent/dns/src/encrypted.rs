//! DNS over TLS (RFC 7858), HTTPS (RFC 8484) and QUIC (RFC 9250), for networks in which unencrypted
//! DNS is read or blocked.
//!
//! Responses are the same as over TCP, and connections share its limits. The transports are
//! tokio-rustls, hyper and quinn. hickory-server also has such listeners, but does not limit
//! connections, and its QUIC listener performs one handshake at a time.

pub(super) mod connections;
mod https;

#[cfg(test)]
mod tests;
