//! The primary datacenter, which has the global tokens, policies and roles, and its move to another
//! datacenter. Pure.
//!
//! Before any move `primary_datacenter` decides. A move writes a record with a higher term to the
//! log of the current primary, which accepts no global writes from that entry on. Its successor
//! learns of the record by its normal replication. Only when its replica is complete does it write
//! the same record to its own log, which makes the copied items its own. So at most one datacenter
//! accepts global writes at any time, and the new primary has all items. The others learn of it in
//! the same way, and follow.

use causeway_proto::acl::{PrimaryRecord, ReplicationReply};

/// Upper bound on the replica's last confirmation for a move. Without changes the primary confirms
/// it every two seconds.
pub const MAX_LAG_MS: u64 = 5000;

/// Why the primary was not moved. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    /// No target was given.
    #[error("name the new primary: causeway federation promote NAME")]
    Nowhere,
    /// The old primary could not replicate from the new one.
    #[error(
        "{own} would have to copy from {to}: set acl.tokens.replication on its servers first (a \
         reload takes it up)"
    )]
    NoToken {
        /// The target datacenter.
        to: String,
        /// The current primary.
        own: String,
    },
    /// The target does not replicate.
    #[error(
        "{to} copies no tokens from {own}: switch on acl.enabled with acl.tokens.replication \
         there, and look at GET /v1/acl/replication?dc={to}"
    )]
    NoCopy {
        /// The target datacenter.
        to: String,
        /// The current primary.
        own: String,
    },
    /// The target's replica is not complete.
    #[error(
        "{to} is {lag_ms} ms behind ({reason}): nothing is moved that would be lost; look at GET \
         /v1/acl/replication?dc={to}"
    )]
    Behind {
        /// The target datacenter.
        to: String,
        /// Time since its replica was last confirmed.
        lag_ms: u64,
        /// The target's reason.
        reason: String,
    },
}

/// The primary datacenter: by the record or, before any move, by the configuration. `None`: this
/// one.
pub fn primary(
    primary_record: Option<&PrimaryRecord>,
    configured: Option<&str>,
    own: &str,
) -> Option<String> {
    let recorded = primary_record.map(|primary_record| primary_record.datacenter.as_str());
    recorded
        .or(configured)
        .filter(|dc| !dc.eq_ignore_ascii_case(own))
        .map(str::to_owned)
}

/// A record as other datacenters get it.
pub fn published(record: &PrimaryRecord) -> PrimaryRecord {
    PrimaryRecord {
        term: record.term,
        datacenter: record.datacenter.clone(),
        governs_all: record.governs_all,
        forced: record.forced,
        former: record.former.clone(),
        accessor_id: record.accessor_id.clone(),
        proofs: record.proofs.clone(),
        baseline: Vec::new(),
        dropped: Vec::new(),
    }
}

/// Checks whether a datacenter can become the primary. `says`: its replication state.
pub fn ready(to: &str, own: &str, says: &ReplicationReply) -> Result<(), MoveError> {
    if !says.enabled || !says.source.eq_ignore_ascii_case(own) {
        return Err(MoveError::NoCopy {
            to: to.to_owned(),
            own: own.to_owned(),
        });
    }
    if !says.running || says.lag_ms > MAX_LAG_MS || !says.error.is_empty() {
        let reason = if says.error.is_empty() {
            "it has not caught up"
        } else {
            &says.error
        };
        return Err(MoveError::Behind {
            to: to.to_owned(),
            lag_ms: says.lag_ms,
            reason: reason.to_owned(),
        });
    }
    Ok(())
}

/// Reaction to the record of the datacenter from which we replicate.
#[derive(Debug, Clone, PartialEq)]
pub enum PrimaryStep {
    /// It is the primary: replicate its items.
    Copy,
    /// This datacenter is the new primary: replicate its items, then take over.
    Take(PrimaryRecord),
    /// Another datacenter is the new primary: follow that.
    Follow(PrimaryRecord),
    /// It is the new primary but has not taken over yet, and may lack items that we have.
    NotYet,
}

/// Compares the terms of our record and theirs.
pub fn next_step(
    own: &str,
    ours: Option<&PrimaryRecord>,
    theirs: Option<&PrimaryRecord>,
) -> PrimaryStep {
    let term = |primary_record: Option<&PrimaryRecord>| {
        primary_record.map_or(0, |primary_record| primary_record.term)
    };
    match theirs {
        Some(theirs) if theirs.term > term(ours) && theirs.datacenter.eq_ignore_ascii_case(own) => {
            PrimaryStep::Take(theirs.clone())
        }
        Some(theirs) if theirs.term > term(ours) => PrimaryStep::Follow(theirs.clone()),
        theirs if term(theirs) < term(ours) => PrimaryStep::NotYet,
        _ => PrimaryStep::Copy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_of(term: u64, datacenter: &str) -> PrimaryRecord {
        PrimaryRecord {
            term,
            datacenter: datacenter.into(),
            ..PrimaryRecord::default()
        }
    }

    #[test]
    fn a_seat_goes_before_the_configuration() {
        let moved = record_of(1, "dc2");
        assert_eq!(primary(None, None, "dc1"), None);
        assert_eq!(primary(None, Some("dc1"), "dc1"), None);
        assert_eq!(primary(None, Some("dc1"), "dc2"), Some("dc1".into()));
        assert_eq!(
            primary(Some(&moved), Some("dc1"), "dc1"),
            Some("dc2".into())
        );
        assert_eq!(primary(Some(&moved), Some("dc1"), "dc2"), None);
    }

    #[test]
    fn nothing_is_moved_to_who_is_behind() {
        let good = ReplicationReply {
            enabled: true,
            running: true,
            source: "dc1".into(),
            ..ReplicationReply::default()
        };
        assert_eq!(ready("dc2", "dc1", &good), Ok(()));
        let behind = |says| matches!(ready("dc2", "dc1", &says), Err(MoveError::Behind { .. }));
        assert!(behind(ReplicationReply {
            lag_ms: MAX_LAG_MS + 1,
            ..good.clone()
        }));
        assert!(behind(ReplicationReply {
            running: false,
            ..good.clone()
        }));
        assert!(behind(ReplicationReply {
            error: "cut off".into(),
            ..good.clone()
        }));
        for other in [
            ReplicationReply::default(),
            ReplicationReply {
                source: "dc3".into(),
                ..good
            },
        ] {
            assert!(matches!(
                ready("dc2", "dc1", &other),
                Err(MoveError::NoCopy { .. })
            ));
        }
    }

    #[test]
    fn terms_decide_who_is_followed() {
        let one = record_of(1, "dc2");
        let two = record_of(2, "dc1");
        assert_eq!(next_step("dc2", None, None), PrimaryStep::Copy);
        assert_eq!(
            next_step("dc2", None, Some(&one)),
            PrimaryStep::Take(one.clone())
        );
        assert_eq!(
            next_step("dc3", None, Some(&one)),
            PrimaryStep::Follow(one.clone())
        );
        // The old primary waits until the new one has taken over; otherwise it would delete items
        // that the new one has not copied yet.
        assert_eq!(next_step("dc1", Some(&one), None), PrimaryStep::NotYet);
        assert_eq!(next_step("dc1", Some(&one), Some(&one)), PrimaryStep::Copy);
        assert_eq!(
            next_step("dc1", Some(&one), Some(&two)),
            PrimaryStep::Take(two.clone())
        );
        assert_eq!(
            next_step("dc2", Some(&two), Some(&one)),
            PrimaryStep::NotYet
        );
    }
}
