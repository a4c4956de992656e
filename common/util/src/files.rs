//! Bounded reading and atomic replacement of small files: keys, configuration and state.

mod atomic;
mod bounded;
mod damage;
mod retries;

pub use atomic::{PRIVATE, PUBLIC, replace, update};
pub use bounded::{read, read_text};
pub use damage::{DAMAGED, aside, keep_damaged, read_lines};
pub use retries::{SaveRetries, SavedContent};
