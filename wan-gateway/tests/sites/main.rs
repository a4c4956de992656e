#![allow(clippy::disallowed_methods, reason = "tests touch the world")]
//! Gateways on real sockets, in one process and over the WAN emulator. A single target links once,
//! and its tests, which mostly wait, run in parallel.

mod blocked;
mod calls;
mod cut;
mod doctor;
mod failures;
mod gone;
mod hostile;
mod identity;
mod idle;
mod join;
mod limits;
mod membership;
mod mesh;
mod relay;
mod rough;
mod shared;
mod sight;
mod views;
mod weather;
mod writes;
