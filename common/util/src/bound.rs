//! A limit that a reload can change while it is in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A limit shared by all clones.
#[derive(Debug, Clone)]
pub struct Bound(Arc<AtomicUsize>);

impl Bound {
    /// The current value.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Changes the value for all clones.
    pub fn set(&self, value: usize) {
        self.0.store(value, Ordering::Relaxed);
    }
}

impl From<usize> for Bound {
    fn from(value: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(value)))
    }
}
