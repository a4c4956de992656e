//! Time that counts suspensions of the machine. The clock of [`std::time::Instant`] and of timers stops meanwhile, so data that it dates seems
//! current when the machine resumes.

mod driver;

pub use driver::{now, suspended_ms};
