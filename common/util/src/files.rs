//! Atomic replacement of small files: keys, configuration and state.

mod atomic;
mod retries;

pub use atomic::{PRIVATE, PUBLIC, replace, update};
pub use retries::{SaveRetries, SavedContent};
