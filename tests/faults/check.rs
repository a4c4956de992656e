//! Checkers that judge recorded histories. Pure functions.

pub mod locks;
pub mod registers;
pub mod search;
pub mod stale;
pub mod watch;
