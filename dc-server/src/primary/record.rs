//! Records of promotions: their terms, whom they concern, and the proof that an operator ordered
//! them. Pure.
//!
//! The old primary is usually unreachable while the operator's command runs, and must yield later
//! without it. So the record carries a proof for each datacenter: an HMAC with the key that is
//! derived from the operator's token for that datacenter. Each one verifies it with its own copy of
//! the token, and applies its own policies. The proof reveals no key, and is valid for one move.

use std::collections::BTreeSet;

use causeway_proto::access::DerivedToken;
use causeway_proto::acl::{PrimaryRecord, Token};
use ring::hmac;

/// Largest believed lead of another datacenter's term, so that none can use up all terms.
const MAX_TERM_LEAD: u64 = 1000;

/// The datacenters that are or were the primary by a record.
fn lineage(record: &PrimaryRecord) -> impl Iterator<Item = &String> {
    record.former.iter().chain([&record.datacenter])
}

/// Whether two records belong to the same line of primaries. A datacenter that has its own config
/// entries and tokens is not concerned by a promotion among the others.
pub(crate) fn is_related(ours: &PrimaryRecord, theirs: &PrimaryRecord) -> bool {
    theirs.term <= ours.term.saturating_add(MAX_TERM_LEAD)
        && lineage(ours).any(|primary| lineage(theirs).any(|other| other == primary))
}

/// Whether a datacenter with the record `theirs` has yet to learn of ours.
pub(crate) fn is_news(ours: &PrimaryRecord, theirs: &PrimaryRecord) -> bool {
    (ours.term, ours.governs_all) > (theirs.term, theirs.governs_all)
}

/// The record that supersedes all of these.
pub(crate) fn next(to: &str, forced: bool, known: &[&PrimaryRecord]) -> PrimaryRecord {
    let term = known.iter().map(|record| record.term).max().unwrap_or(0);
    let former: BTreeSet<&String> = known.iter().flat_map(|record| lineage(record)).collect();
    PrimaryRecord {
        term: term.saturating_add(1),
        datacenter: to.to_owned(),
        governs_all: true,
        forced,
        former: former.into_iter().cloned().collect(),
        ..PrimaryRecord::default()
    }
}

/// Whether a record is a completed promotion that none of the others contradicts or supersedes.
pub(crate) fn prevails(record: &PrimaryRecord, known: &[&PrimaryRecord]) -> bool {
    let agrees = |other: &&PrimaryRecord| {
        other.term < record.term
            || (other.term == record.term && other.datacenter == record.datacenter)
    };
    record.governs_all && known.iter().all(agrees)
}

/// Describes a disagreement about the primary, and its repair.
pub(crate) fn two_primaries(one: &str, other: &str) -> String {
    format!(
        "both {one} and {other} count as the primary, so revocations and rules do not reach every \
         datacenter. Run `causeway federation promote -force` with the name of the right one, in \
         the datacenters that follow the other"
    )
}

/// A record for a caller without a token. Only a former primary gets the baseline, by which it
/// finds the writes that it drops. `asker`: the datacenter that asks for that.
pub(crate) fn without_token(mut record: PrimaryRecord, asker: Option<&str>) -> PrimaryRecord {
    record.accessor_id.clear();
    record.proofs.clear();
    if !record
        .former
        .iter()
        .any(|former| Some(former.as_str()) == asker)
    {
        record.baseline.clear();
    }
    record
}

fn key(token: &DerivedToken) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes())
}

fn statement(record: &PrimaryRecord) -> String {
    format!(
        "promotion {} {} {}",
        record.term, record.forced, record.datacenter
    )
}

/// Adds the proofs of a token for these datacenters, and for all former primaries.
pub(crate) fn sign(
    record: &mut PrimaryRecord,
    accessor: &str,
    secret: &str,
    datacenters: &[String],
) {
    let statement = statement(record);
    let proof = |datacenter: &String| {
        let tag = hmac::sign(
            &key(&DerivedToken::new(secret, datacenter)),
            statement.as_bytes(),
        );
        (datacenter.clone(), tag.as_ref().to_vec())
    };
    record.proofs = lineage(record).chain(datacenters).map(proof).collect();
    accessor.clone_into(&mut record.accessor_id);
}

/// The key of a token in the datacenter `own`, if the record has a proof by it.
pub(crate) fn proven_key(record: &PrimaryRecord, token: &Token, own: &str) -> Option<DerivedToken> {
    let derived = match token.secret_id.as_str() {
        "" => DerivedToken::from_bytes(&token.derived)?,
        secret => DerivedToken::new(secret, own),
    };
    let proof = record.proofs.get(own).filter(|_| !token.local)?;
    hmac::verify(&key(&derived), statement(record).as_bytes(), proof).ok()?;
    Some(derived)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured(primary: &str) -> PrimaryRecord {
        PrimaryRecord {
            datacenter: primary.into(),
            ..PrimaryRecord::default()
        }
    }

    #[test]
    fn a_proof_holds_for_one_move_one_datacenter_and_one_token() {
        let mut record = next("dc2", true, &[&configured("dc1")]);
        sign(&mut record, "a", "secret", &["dc3".into()]);
        let original = Token {
            secret_id: "secret".into(),
            ..Token::default()
        };
        let copy = Token {
            derived: DerivedToken::new("secret", "dc3").as_bytes().to_vec(),
            ..Token::default()
        };
        assert!(proven_key(&record, &original, "dc1").is_some());
        assert!(proven_key(&record, &copy, "dc3").is_some());

        assert!(proven_key(&record, &original, "dc4").is_none());
        assert!(proven_key(&record, &copy, "dc1").is_none());
        for token in [
            Token {
                secret_id: "other".into(),
                ..Token::default()
            },
            Token {
                local: true,
                ..original.clone()
            },
            Token::default(),
        ] {
            assert!(proven_key(&record, &token, "dc1").is_none());
        }
        for altered in [
            PrimaryRecord {
                term: 2,
                ..record.clone()
            },
            PrimaryRecord {
                datacenter: "dc3".into(),
                ..record.clone()
            },
            PrimaryRecord {
                forced: false,
                ..record.clone()
            },
        ] {
            assert!(proven_key(&altered, &original, "dc1").is_none());
        }
    }

    #[test]
    fn two_promotions_of_one_term_are_settled_by_a_third() {
        let first = configured("dc1");
        let [two, three] = ["dc2", "dc3"].map(|to| next(to, true, &[&first]));
        assert!(prevails(&two, &[&first, &two]) && !prevails(&two, &[&three]));
        assert!(!is_news(&two, &three));
        let settled = next("dc2", true, &[&two, &three]);
        assert!(is_news(&settled, &three) && is_related(&three, &settled));
        assert!(is_related(&first, &settled));
        assert!(!is_related(&configured("partner"), &settled));
        assert!(!is_related(
            &first,
            &PrimaryRecord {
                term: u64::MAX,
                ..two
            }
        ));
    }

    #[test]
    fn callers_without_a_token_get_no_accessor_and_only_former_primaries_the_baseline() {
        let mut record = next("dc2", true, &[&configured("dc1")]);
        sign(&mut record, "a", "secret", &[]);
        record.baseline = vec![causeway_proto::acl::Fingerprint::default()];
        for (asker, baseline) in [(Some("dc1"), 1), (Some("dc3"), 0), (None, 0)] {
            let shown = without_token(record.clone(), asker);
            assert!(shown.accessor_id.is_empty() && shown.proofs.is_empty());
            assert_eq!(shown.baseline.len(), baseline);
        }
    }
}
