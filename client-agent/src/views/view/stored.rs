//! Keeps the content of a view encoded while nobody reads it. A decoded instance takes about seven
//! times the memory, and most watched services are read only when they change.
//!
//! The process keeps the most recently decoded views as they are, up to a total weight. Readers
//! cannot tell the two forms apart.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

/// The total weight of the views that stay decoded, in instances.
const MAX_DECODED_WEIGHT: usize = 4096;
/// A heavier view is never encoded, because each of its many changes would decode all of it.
const MAX_PACKED_WEIGHT: usize = 256;

/// A value that has a compact form.
pub(super) trait Pack: Sized + Send + Sync + 'static {
    fn weight(&self) -> usize;
    fn pack(&self) -> Bytes;
    fn unpack(bytes: &[u8]) -> Option<Self>;
}

/// An immutable value, in either form. Cheap to clone.
pub struct Stored<T>(Form<T>);

enum Form<T> {
    Plain(Arc<T>),
    Packable(Arc<dyn Source<T>>),
}

trait Source<T>: Send + Sync {
    fn get(self: Arc<Self>) -> Option<Arc<T>>;
    fn packed(&self) -> Option<Bytes>;
}

impl<T> Stored<T> {
    /// The value. While anybody holds it, each call returns the same allocation. `None`: it cannot
    /// be decoded, so it counts as unknown.
    pub fn get(&self) -> Option<Arc<T>> {
        match &self.0 {
            Form::Plain(value) => Some(Arc::clone(value)),
            Form::Packable(cell) => Arc::clone(cell).get(),
        }
    }

    /// The compact form, if the value is light enough to have one.
    pub(super) fn packed(&self) -> Option<Bytes> {
        match &self.0 {
            Form::Plain(_) => None,
            Form::Packable(cell) => cell.packed(),
        }
    }

    pub(super) fn plain(value: Arc<T>) -> Self {
        Self(Form::Plain(value))
    }

    pub(super) fn packable(value: T) -> Self
    where
        T: Pack,
    {
        let weight = value.weight();
        if weight > MAX_PACKED_WEIGHT {
            return value.into();
        }
        let cell = Arc::new(Cell {
            value: Mutex::new(Hold::Strong(Arc::new(value))),
            packed: OnceLock::new(),
        });
        admit(Arc::<Cell<T>>::downgrade(&cell), weight);
        Self(Form::Packable(cell))
    }
}

impl<T> From<T> for Stored<T> {
    fn from(value: T) -> Self {
        Self(Form::Plain(Arc::new(value)))
    }
}

impl<T> Clone for Stored<T> {
    fn clone(&self) -> Self {
        Self(match &self.0 {
            Form::Plain(value) => Form::Plain(Arc::clone(value)),
            Form::Packable(cell) => Form::Packable(Arc::clone(cell)),
        })
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Stored<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.get().fmt(f)
    }
}

enum Hold<T> {
    Strong(Arc<T>),
    /// A reader may still hold the decoded value.
    Weak(Weak<T>),
}

struct Cell<T> {
    value: Mutex<Hold<T>>,
    /// It is kept once it is made, because a drain decodes each view several times.
    packed: OnceLock<Bytes>,
}

impl<T: Pack> Source<T> for Cell<T> {
    fn get(self: Arc<Self>) -> Option<Arc<T>> {
        let mut hold = self.value.lock();
        let value = match &*hold {
            Hold::Strong(value) => return Some(Arc::clone(value)),
            Hold::Weak(held) => held
                .upgrade()
                .or_else(|| T::unpack(self.packed.get()?).map(Arc::new))?,
        };
        *hold = Hold::Strong(Arc::clone(&value));
        drop(hold);
        admit(Arc::<Self>::downgrade(&self), value.weight());
        Some(value)
    }

    fn packed(&self) -> Option<Bytes> {
        if let Hold::Strong(value) = &*self.value.lock() {
            self.packed.get_or_init(|| value.pack());
        }
        self.packed.get().cloned()
    }
}

trait Shrink: Send + Sync {
    fn shrink(&self);
}

impl<T: Pack> Shrink for Cell<T> {
    fn shrink(&self) {
        let mut hold = self.value.lock();
        if let Hold::Strong(value) = &*hold {
            self.packed.get_or_init(|| value.pack());
            *hold = Hold::Weak(Arc::downgrade(value));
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
    use causeway_proto::view::ViewEvent;
    use prost::Message;

    use super::*;
    use crate::views::view::{Content, ServiceContent, ServiceView};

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

    #[test]
    fn both_forms_are_saved_alike() {
        let all = Vec::from_iter((0..1000).map(|port| Stored::packable(service(port))));
        let saved = || ServiceContent::encode_snapshot(&all[999]).unwrap();
        let (first, second) = (saved(), saved());
        assert_eq!(first.as_ptr(), second.as_ptr(), "copies share the bytes");
        for stored in [&all[0], &service(0).into()] {
            let bytes = ServiceContent::encode_snapshot(stored).unwrap();
            let event = ViewEvent::decode(bytes).unwrap();
            assert_eq!(event.change, Some(ServiceContent::to_snapshot(&service(0))));
        }
    }
}
