//! The gRPC transport between the processes of a datacenter: HTTP/2 over TCP, with mutual TLS where
//! certificates are configured.
//!
//! * [`dial`] is the client. It turns an address and the expected role of the peer into a
//!   [`causeway_proto::channel::Channel`] with a pool of connections. [`dial::http1`] sends single
//!   HTTP/1 requests.
//! * [`serve`] is the server. It accepts connections within its limits, and passes each request to
//!   a channel, together with the identity of the peer.
//! * [`bundle`] lets many views share one stream and one heartbeat.
//! * [`view`] keeps encoded copies of views, and brings them up to date with few bytes.
//! * [`transfer`] has the deadlines of responses that take long to arrive.
//! * [`stream`] gives TCP, TLS and UNIX streams one type, and moves their bytes in large pieces.
//!
//! Only views are decoded here. The TLS configurations are in [`causeway_certs::tls_config`], and
//! links between datacenters in `causeway-gateway`.

pub mod bundle;
pub mod dial;
pub mod serve;
pub mod stream;
pub mod transfer;
pub mod view;
