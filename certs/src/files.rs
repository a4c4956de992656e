//! Atomic replacement of small files: keys, configuration and state.

mod driver;
mod retries;

pub use driver::{PRIVATE, PUBLIC, replace, update};
pub use retries::{SaveRetries, SavedContent};
