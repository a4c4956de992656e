//! Answers one request: finds its endpoint, checks the token, reads the body and calls the handler.
//! Never opens a socket.

pub(super) mod api;
mod audit;
mod dispatch;
pub(super) mod endpoints;
mod large_reads;
pub mod reference;
mod request_body;
mod response;
