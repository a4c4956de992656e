//! Keeps the content of a view encoded while nobody reads it. A decoded instance takes about seven
//! times the memory, and most watched services are read only when they change.
//!
//! The process keeps the most recently decoded views as they are, up to a total weight. Readers
//! cannot tell the two forms apart.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The total weight of the views that stay decoded, in instances.
const MAX_DECODED_WEIGHT: usize = 4096;
/// A heavier view is never encoded, because each of its many changes would decode all of it.
const MAX_PACKED_WEIGHT: usize = 256;

/// A value that has a compact form.
pub(super) trait Pack: Sized + Send + Sync + 'static {
    fn weight(&self) -> usize;
    fn pack(&self) -> Box<[u8]>;
    fn unpack(bytes: &[u8]) -> Option<Self>;
}

/// An immutable value, in either form. Cheap to clone.
pub struct Stored<T>(Arc<dyn Fn() -> Option<Arc<T>> + Send + Sync>);

impl<T> Stored<T> {
    /// The value. While anybody holds it, each call returns the same allocation. `None`: it cannot
    /// be decoded, so it counts as unknown.
    pub fn get(&self) -> Option<Arc<T>> {
        (self.0)()
    }

    pub(super) fn packable(value: T) -> Self
    where
        T: Pack,
    {
        let weight = value.weight();
        if weight > MAX_PACKED_WEIGHT {
            return value.into();
        }
        let cell = Arc::new(Cell(Mutex::new(Form::Decoded(Arc::new(value)))));
        admit(Arc::<Cell<T>>::downgrade(&cell), weight);
        Self(Arc::new(move || cell.get()))
    }
}

impl<T: Send + Sync + 'static> From<T> for Stored<T> {
    fn from(value: T) -> Self {
        let value = Arc::new(value);
        Self(Arc::new(move || Some(Arc::clone(&value))))
    }
}

impl<T> Clone for Stored<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Stored<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.get().fmt(f)
    }
}

enum Form<T> {
    Decoded(Arc<T>),
    /// A reader may still hold the decoded value.
    Encoded(Box<[u8]>, Weak<T>),
}

struct Cell<T>(Mutex<Form<T>>);

impl<T: Pack> Cell<T> {
    fn get(self: &Arc<Self>) -> Option<Arc<T>> {
        let mut form = self.0.lock();
        let value = match &*form {
            Form::Decoded(value) => return Some(Arc::clone(value)),
            Form::Encoded(bytes, held) => {
                held.upgrade().or_else(|| T::unpack(bytes).map(Arc::new))?
            }
        };
        *form = Form::Decoded(Arc::clone(&value));
        drop(form);
        admit(Arc::<Self>::downgrade(self), value.weight());
        Some(value)
    }
}

trait Shrink: Send + Sync {
    fn shrink(&self);
}

impl<T: Pack> Shrink for Cell<T> {
    fn shrink(&self) {
        let mut form = self.0.lock();
        if let Form::Decoded(value) = &*form {
            *form = Form::Encoded(value.pack(), Arc::downgrade(value));
        }
    }
}

/// The decoded cells with their weights, the oldest first.
struct Decoded {
    cells: VecDeque<(Weak<dyn Shrink>, usize)>,
    weight: usize,
}

/// Counts a cell that has just been decoded, and encodes those that it displaces.
fn admit(cell: Weak<dyn Shrink>, weight: usize) {
    static DECODED: Mutex<Decoded> = Mutex::new(Decoded {
        cells: VecDeque::new(),
        weight: 0,
    });
    let mut displaced = Vec::new();
    let mut all = DECODED.lock();
    all.cells.push_back((cell, weight));
    all.weight += weight;
    while all.weight > MAX_DECODED_WEIGHT
        && let Some((oldest, weight)) = all.cells.pop_front()
    {
        all.weight -= weight;
        displaced.extend(oldest.upgrade());
    }
    drop(all);
    displaced.iter().for_each(|cell| cell.shrink());
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::{Service, ServiceHealth};

    use super::*;
    use crate::views::ServiceView;

    fn service(port: i32) -> ServiceView {
        let instance = |id: u8| {
            Arc::new(ServiceHealth {
                service: Some(Service {
                    id: id.to_string(),
                    port,
                    ..Service::default()
                }),
                ..ServiceHealth::default()
            })
        };
        ServiceView {
            instances: (0..10).map(instance).collect(),
        }
    }

    #[test]
    fn only_recent_views_stay_decoded_and_all_read_the_same() {
        let all = Vec::from_iter((0..2000).map(|port| Stored::packable(service(port))));
        let held = all[0].get().unwrap();
        let decoded = Vec::from_iter(all.iter().map(|one| Arc::downgrade(&one.get().unwrap())));
        let left = decoded.iter().filter(|one| one.strong_count() > 0).count();
        assert!(left < 500, "{left} views are decoded");

        assert!(Arc::ptr_eq(&held, &all[0].get().unwrap()));
        for (port, stored) in (0..).zip(&all) {
            assert_eq!(stored.get().unwrap().instances, service(port).instances);
        }
    }
}
