//! The responses that this agent keeps. Each of the two kinds has a [`table`].
//!
//! * [`last_answers`] stand in for a datacenter that cannot be reached, and [`saved`] keeps some of
//!   them across a restart.
//! * [`cached`] serves `?cached` on the endpoints that have no view.

pub(crate) mod cached;
mod last_answers;
mod saved;
mod table;

pub use self::table::Responses;
