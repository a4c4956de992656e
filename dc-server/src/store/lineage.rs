//! Decides how the data of a datacenter relates to a point that somebody else has reached. Pure.
//!
//! That point is the [`Progress`] of a replica, or the end of a snapshot. Following, holding,
//! vouching for a token, the last reads of a handover and restoring all ask [`relate`]. The first
//! row that fits applies.
//!
//! | Our data, compared with their position | [`Relation`] | The replica |
//! |---|---|---|
//! | was accepted in a later generation, or they have no position | see below | |
//! | has another identity | `Diverged(OtherData)` | holds |
//! | has a later generation, from a restore that did not know our common term | `Diverged(BeforePromotion)` | holds |
//! | has a later generation | see below | |
//! | has an earlier generation, lacks their epoch, or ended it before their index | `Diverged(OlderData)` | holds |
//!
//! | The terms of the primary, for a list that depends on them | [`Relation`] | The replica |
//! |---|---|---|
//! | Theirs is later, and they have followed us in it | `WeForgotPromotion` | holds |
//! | Theirs is later | `PromotionPending` | asks again |
//! | Ours is later, and they have already taken over in it | `TheyForgotPromotion` | holds |
//! | A third datacenter is the primary, and a promotion has voided their position | `Deposed` | asks again |
//! | None of these | `Continues` | follows |

use causeway_proto::acl::PrimaryRecord;

use super::history::{History, Position, Progress};
use super::state::State;

/// All that [`relate`] needs to know of our data.
#[derive(Default)]
pub(crate) struct Lineage<'a> {
    pub(crate) datacenter: &'a str,
    pub(crate) history: History,
    /// The [`State::replicated_index`].
    pub(crate) index: u64,
    /// The latest term of a primary.
    pub(crate) term: u64,
    pub(crate) promoted: Option<&'a PrimaryRecord>,
    pub(crate) is_promotion_complete: bool,
}

/// See the tables of this module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation<'a> {
    /// Our data contains theirs, or an operator has chosen it instead.
    Continues,
    Diverged(Divergence),
    WeForgotPromotion,
    PromotionPending,
    TheyForgotPromotion,
    /// Has the name of the primary that we follow.
    Deposed(&'a str),
}

/// The way in which a source lacks what a replica got from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Divergence {
    #[error("has lost its data, or has the data of another cluster")]
    OtherData,
    #[error("has gone back to older data without a restore")]
    OlderData,
    #[error("was restored from a snapshot that is older than its promotion")]
    BeforePromotion,
}

/// Relates our data to the progress of the datacenter `from`.
pub(crate) fn relate<'a>(ours: &Lineage<'a>, from: &str, theirs: &Progress) -> Relation<'a> {
    let history = &ours.history;
    if let Some(position) = theirs
        .position
        .as_ref()
        .filter(|it| history.accepted <= it.generation)
    {
        if history.identity != position.identity {
            return Relation::Diverged(Divergence::OtherData);
        }
        if history.generation > position.generation {
            // That was the restore of a secondary, so no operator chose it for the primary's lists.
            if theirs.term == Some(ours.term) && ours.term > history.restored_term {
                return Relation::Diverged(Divergence::BeforePromotion);
            }
        } else if history.generation < position.generation
            || !history.contains(position, ours.index)
        {
            return Relation::Diverged(Divergence::OlderData);
        }
    }

    let Some(term) = theirs.term else {
        return Relation::Continues;
    };
    let has_followed = theirs.position.is_some();
    match ours.promoted {
        _ if term > ours.term && has_followed => Relation::WeForgotPromotion,
        _ if term > ours.term => Relation::PromotionPending,
        // A primary that has lost its data must not complete its promotion a second time.
        Some(record)
            if record.datacenter == from && term < record.term && ours.is_promotion_complete =>
        {
            Relation::TheyForgotPromotion
        }
        // Nothing shows that we still have our data. The list of ACLs may carry a later record to
        // them, and is then not copied.
        Some(record)
            if term > 0
                && !has_followed
                && ![ours.datacenter, from].contains(&record.datacenter.as_str())
                && (theirs.list != Progress::ACLS || term == record.term) =>
        {
            Relation::Deposed(&record.datacenter)
        }
        _ => Relation::Continues,
    }
}

impl State {
    pub(crate) fn lineage(&self) -> Lineage<'_> {
        Lineage {
            datacenter: self.datacenter(),
            history: self.history(),
            index: self.replicated_index(),
            term: self.primary_term(),
            promoted: self.promoted(),
            is_promotion_complete: self.is_promotion_complete(),
        }
    }

    /// Relates this data to a snapshot. Only what it contains counts, and no order that an operator
    /// has given since, so the snapshot is compared within the current generation.
    pub(super) fn relate_to_snapshot(&self, saved: &Self) -> Relation<'_> {
        let ours = self.lineage();
        let end = Position {
            generation: ours.history.generation,
            ..saved.history().position(saved.replicated_index())
        };
        relate(
            &ours,
            ours.datacenter,
            &Progress {
                position: Some(end),
                ..Progress::default()
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use Divergence::{BeforePromotion, OlderData, OtherData};
    use Relation::{
        Continues, Deposed, Diverged, PromotionPending, TheyForgotPromotion, WeForgotPromotion,
    };
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn every_row_of_the_positions() {
        let mut ours = Lineage {
            index: 30,
            term: 2,
            ..Lineage::default()
        };
        ours.history.identity = "a".into();
        ours.history.accept(5);
        ours.history.restore(7);
        ours.history.begin_epoch(1, 0);
        ours.history.begin_epoch(2, 20);
        for (identity, generation, epoch, index, term, restored_term, expected) in [
            ("b", 4, 9, 99, Some(2), 1, Continues),
            ("b", 5, 2, 25, None, 2, Diverged(OtherData)),
            ("a", 5, 9, 99, Some(2), 1, Diverged(BeforePromotion)),
            ("a", 5, 9, 99, Some(2), 2, Continues),
            ("a", 5, 9, 99, None, 1, Continues),
            ("a", 8, 2, 25, None, 2, Diverged(OlderData)),
            ("a", 7, 9, 1, None, 2, Diverged(OlderData)),
            ("a", 7, 1, 21, None, 2, Diverged(OlderData)),
            ("a", 7, 2, 31, Some(3), 2, Diverged(OlderData)),
            ("a", 7, 1, 20, None, 2, Continues),
            ("a", 7, 2, 30, Some(2), 1, Continues),
            ("a", 7, 2, 30, Some(3), 2, WeForgotPromotion),
        ] {
            ours.history.restored_term = restored_term;
            let position = Some(Position {
                identity: identity.into(),
                generation,
                epoch,
                index,
            });
            let theirs = Progress {
                term,
                position,
                ..Progress::default()
            };
            assert_eq!(relate(&ours, "dc2", &theirs), expected, "{theirs:?}");
        }
    }

    #[test]
    fn every_row_of_the_terms() {
        let (acls, queries) = (Progress::ACLS, Progress::QUERIES);
        for (primary, is_promotion_complete, list, term, expected) in [
            ("dc1", true, acls, Some(3), PromotionPending),
            ("dc1", true, acls, Some(2), Continues),
            ("dc2", true, acls, Some(1), TheyForgotPromotion),
            ("dc2", false, acls, Some(1), Continues),
            ("dc3", true, queries, Some(1), Deposed("dc3")),
            ("dc3", true, acls, Some(2), Deposed("dc3")),
            ("dc3", true, acls, Some(1), Continues),
            ("dc3", true, queries, Some(0), Continues),
            ("dc3", true, "keys", None, Continues),
        ] {
            let record = PrimaryRecord {
                datacenter: primary.into(),
                term: 2,
                ..PrimaryRecord::default()
            };
            let ours = Lineage {
                datacenter: "dc1",
                term: 2,
                promoted: Some(&record),
                is_promotion_complete,
                ..Lineage::default()
            };
            let theirs = Progress {
                list: list.into(),
                term,
                ..Progress::default()
            };
            assert_eq!(
                relate(&ours, "dc2", &theirs),
                expected,
                "{primary} {theirs:?}"
            );
        }
    }

    /// A source's disk. Each write is a unique number.
    #[derive(Clone, Default)]
    struct Disk {
        history: History,
        writes: Vec<u64>,
    }

    impl Disk {
        fn index(&self) -> u64 {
            self.writes.len() as u64
        }

        fn continues(&self, position: &Position) -> bool {
            let ours = Lineage {
                history: self.history.clone(),
                index: self.index(),
                ..Lineage::default()
            };
            relate(
                &ours,
                "",
                &Progress {
                    position: Some(position.clone()),
                    ..Progress::default()
                },
            ) == Continues
        }

        fn start(&mut self, unique: u64) {
            if self.history.identity.is_empty() {
                self.history.identity = unique.to_string();
            }
            self.history.begin_epoch(unique, self.index());
        }
    }

    #[test]
    fn a_replica_loses_writes_only_on_request_and_holds_only_after_a_fault() {
        let (mut holds, mut losses) = (0, 0);
        for seed in 0..2000 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut disk = Disk::default();
            disk.start(0);
            let mut images = vec![disk.clone()];
            let (mut position, mut copied) = (disk.history.position(0), Vec::new());
            let mut is_faulty = false;
            // The times of the operator's orders that the replica has not followed yet.
            let mut orders = Vec::new();

            for now in 1..80 {
                let image = images[rng.random_range(0..images.len())].clone();
                match rng.random_range(0..16) {
                    0 => disk.start(now),
                    1 | 2 => images.push(disk.clone()),
                    step @ (3 | 4) => {
                        disk = if step == 3 { Disk::default() } else { image };
                        disk.start(now);
                        is_faulty = true;
                    }
                    5 => {
                        disk = image;
                        disk.history.restore(now);
                        disk.start(now);
                        orders.push(now);
                        is_faulty = disk.history.identity != position.identity;
                    }
                    6 => {
                        disk.history.accept(now);
                        orders.push(now);
                        is_faulty = false;
                    }
                    7..12 => disk.writes.push(now),
                    _ if !disk.continues(&position) => {
                        assert!(is_faulty, "seed {seed}, step {now}");
                        holds += 1;
                    }
                    _ => {
                        if !disk.writes.starts_with(&copied) {
                            assert!(
                                orders.contains(&disk.history.generation),
                                "seed {seed}, step {now}"
                            );
                            losses += 1;
                        }
                        orders.retain(|order| *order != disk.history.generation);
                        position = disk.history.position(disk.index());
                        copied.clone_from(&disk.writes);
                        is_faulty = false;
                    }
                }
            }
        }
        assert!(holds > 1000 && losses > 1000, "{holds} and {losses}");
    }
}
