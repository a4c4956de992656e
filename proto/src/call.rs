//! RPCs between processes: metadata, methods, peers and errors.

pub mod body_token;
pub mod channel;
pub mod frame;
pub mod in_process;
pub mod meta;
pub mod method;
pub mod peer;
pub mod rejection;
pub mod services;
pub mod trace;
pub(crate) mod unary;

#[cfg(test)]
mod recorded_tests;
