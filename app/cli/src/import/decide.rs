//! Decides what happens to one item, from its versions at both ends and the record of earlier
//! imports. Pure.

use super::item::{Item, digest};
use super::record::Entry;

/// The reason why an item is left as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error("the destination has a different item that import did not write")]
    NotImported,
    #[error("it was changed at the destination since import wrote it")]
    Changed,
    #[error("it was deleted at the destination since import wrote it")]
    Deleted,
    #[error("{0}")]
    Protected(&'static str),
}

/// The outcome for an item of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Same,
    Write,
    Conflict(Conflict),
}

/// The reason why an existing item may be neither replaced nor deleted. `overwrite`: a flag
/// overrides conflicts.
pub(super) fn obstacle(
    existing: &Item,
    written: Option<&Entry>,
    overwrite: bool,
) -> Option<Conflict> {
    match (existing.protected, written) {
        (Some(reason), _) => Some(Conflict::Protected(reason)),
        _ if overwrite => None,
        (None, None) => Some(Conflict::NotImported),
        (None, Some(entry)) => (entry.destination != existing.version).then_some(Conflict::Changed),
    }
}

/// Decides about an item of the source. `written`: the entry of imports in this direction;
/// `returned`: that of the opposite direction.
pub(super) fn decide(
    desired: &Item,
    existing: Option<&Item>,
    written: Option<&Entry>,
    returned: Option<&Entry>,
    overwrite: bool,
) -> Decision {
    let Some(existing) = existing else {
        return if written.is_none() || overwrite {
            Decision::Write
        } else {
            Decision::Conflict(Conflict::Deleted)
        };
    };

    // The ends may show one item differently. It is still the same while neither has changed it.
    let is_same = match written.filter(|entry| entry.destination == existing.version) {
        Some(entry) => entry.sent == digest(&desired.body) || desired.body == existing.body,
        None => {
            let is_unchanged = |entry: &Entry| {
                entry.source == existing.version && entry.destination == desired.version
            };
            desired.equals(existing) || returned.is_some_and(is_unchanged)
        }
    };
    if is_same {
        return Decision::Same;
    }
    obstacle(existing, written, overwrite).map_or(Decision::Write, Decision::Conflict)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use serde_json::json;

    use super::*;

    fn item(value: u32) -> Item {
        Item::new("a".to_owned(), "a".to_owned(), json!({"Value": value}))
    }

    fn entry(item: &Item) -> Entry {
        Entry {
            source: item.version.clone(),
            sent: digest(&item.body),
            destination: item.version.clone(),
        }
    }

    /// Both ends write unique values and delete at random, between imports.
    #[test]
    fn no_change_at_the_destination_is_ever_undone() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut source = item(1);
            let mut destination = None::<Item>;
            let mut written = None::<Entry>;
            let mut is_touched = false;
            for value in 2..30 {
                match random.random_range(0..12) {
                    0 => (destination, is_touched) = (Some(item(value)), true),
                    1 => (destination, is_touched) = (None, written.is_some()),
                    2..6 => source = item(value),
                    _ => {}
                }

                let overwrite = random.random_range(0..6) == 0;
                let decision = decide(
                    &source,
                    destination.as_ref(),
                    written.as_ref(),
                    None,
                    overwrite,
                );
                assert_eq!(
                    matches!(decision, Decision::Conflict(_)),
                    is_touched && !overwrite,
                    "seed {seed}"
                );
                if decision == Decision::Write {
                    (destination, written, is_touched) =
                        (Some(source.clone()), Some(entry(&source)), false);
                }
                assert!(
                    is_touched || destination.as_ref() == Some(&source),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn no_flag_replaces_a_protected_item() {
        let locked = Item {
            protected: Some("locked"),
            ..item(1)
        };
        let decision = decide(&item(2), Some(&locked), Some(&entry(&locked)), None, true);
        assert_eq!(decision, Decision::Conflict(Conflict::Protected("locked")));
    }

    #[test]
    fn an_adapted_item_is_not_copied_back_until_it_changes() {
        let original = item(1);
        let adapted = item(2);
        let returned = Entry {
            source: original.version.clone(),
            ..entry(&adapted)
        };
        let back = |desired: &Item| decide(desired, Some(&original), None, Some(&returned), false);
        assert_eq!(back(&adapted), Decision::Same);
        assert_eq!(back(&item(3)), Decision::Conflict(Conflict::NotImported));
    }
}
