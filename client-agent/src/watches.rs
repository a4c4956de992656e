//! Watches: run a handler when the result of a read changes. [`crate::http::json::watch`] defines them and tracks their progress.

mod driver;

pub use driver::{Answer, SendRequest, Watches};
