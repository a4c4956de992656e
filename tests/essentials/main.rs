//! The tests with real processes that `cargo test` runs: the README's examples, the API of a
//! generated federation, and the data of earlier releases. `.ci/system` runs the others.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod api;
mod connections;
mod dev;
mod machine_tokens;
mod upgrade;
