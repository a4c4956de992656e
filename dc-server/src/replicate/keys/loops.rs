//! Detects replication loops. Pure.
//!
//! Each datacenter publishes its replications. The search follows them backwards from a prefix's
//! source, over any number of datacenters: what feeds this prefix there, and what feeds that. If it
//! returns to the prefix itself, every change would circulate forever.

use std::collections::{BTreeMap, BTreeSet};

use super::ReplicatedPrefix;

/// Result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trace {
    /// This datacenter's replications are needed first.
    Query(String),
    /// A loop: the datacenters on it, beginning and ending with this one.
    Loop(Vec<String>),
    /// No loop.
    Clear,
}

/// Whether one of two prefixes begins with the other.
pub fn overlap(a: &str, b: &str) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// Searches for a loop behind `prefix` of the datacenter `own`. `prefixes`: its replications; `known`:
/// those of the others.
pub fn trace(
    own: &str,
    prefix: &ReplicatedPrefix,
    prefixes: &[ReplicatedPrefix],
    known: &BTreeMap<String, Vec<ReplicatedPrefix>>,
) -> Trace {
    let mut seen = BTreeSet::new();
    let mut open = vec![(
        prefix.from.clone(),
        prefix.source.clone(),
        vec![own.to_owned(), prefix.from.clone()],
    )];
    while let Some((dc, fed, path)) = open.pop() {
        let there = if dc == own {
            prefixes
        } else {
            match known.get(&dc) {
                Some(prefixes) => prefixes,
                None => return Trace::Query(dc),
            }
        };

        for feeder in there.iter().filter(|feeder| overlap(&feeder.target, &fed)) {
            if dc == own && feeder == prefix {
                return Trace::Loop(path);
            }
            // The narrower of the two prefixes, as it is named at the feeder's source.
            let rest = fed.strip_prefix(feeder.target.as_str()).unwrap_or_default();
            let next = format!("{}{rest}", feeder.source);
            if seen.insert((dc.clone(), feeder.clone(), next.clone())) && seen.len() < 1024 {
                let mut path = path.clone();
                path.push(feeder.from.clone());
                open.push((feeder.from.clone(), next, path));
            }
        }
    }
    Trace::Clear
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(from: &str, source: &str, target: &str) -> ReplicatedPrefix {
        ReplicatedPrefix {
            from: from.into(),
            source: source.into(),
            target: target.into(),
            ..ReplicatedPrefix::default()
        }
    }

    fn known(all: &[(&str, &[ReplicatedPrefix])]) -> BTreeMap<String, Vec<ReplicatedPrefix>> {
        all.iter()
            .map(|(dc, prefixes)| ((*dc).to_owned(), prefixes.to_vec()))
            .collect()
    }

    fn trace_among(mine: &ReplicatedPrefix, others: &[(&str, &[ReplicatedPrefix])]) -> Trace {
        trace("dc1", mine, std::slice::from_ref(mine), &known(others))
    }

    #[test]
    fn there_and_back_is_a_loop_overlapping_or_not() {
        let mine = prefix("dc2", "p/", "p/");
        let path = Trace::Loop(vec!["dc1".into(), "dc2".into(), "dc1".into()]);
        assert_eq!(
            trace_among(&mine, &[("dc2", &[prefix("dc1", "p/", "p/")])]),
            path
        );
        assert_eq!(
            trace_among(&mine, &[("dc2", &[prefix("dc1", "p/a/", "p/a/")])]),
            path,
            "a part of it"
        );
        assert_eq!(
            trace_among(&mine, &[("dc2", &[prefix("dc1", "", "")])]),
            path,
            "the whole that holds it"
        );
        assert_eq!(
            trace_among(&mine, &[("dc2", &[prefix("dc1", "q/", "q/")])]),
            Trace::Clear
        );
        assert_eq!(
            trace_among(&mine, &[("dc2", &[prefix("dc1", "other/", "p/x/")])]),
            Trace::Clear,
            "from another prefix of ours"
        );
        assert_eq!(
            trace_among(
                &mine,
                &[("dc2", &[prefix("dc3", "p/", "p/")]), ("dc3", &[])]
            ),
            Trace::Clear,
            "a chain"
        );
        assert_eq!(trace_among(&mine, &[]), Trace::Query("dc2".into()));
    }

    #[test]
    fn loops_over_many_sites_and_other_names_are_found() {
        let mine = prefix("dc2", "a/", "b/");
        let others: &[(&str, &[ReplicatedPrefix])] = &[
            ("dc2", &[prefix("dc3", "c/", "a/")]),
            ("dc3", &[prefix("dc1", "b/", "c/")]),
        ];
        assert!(matches!(trace_among(&mine, others), Trace::Loop(path) if path.len() == 4));
        assert_eq!(trace_among(&mine, &others[..1]), Trace::Query("dc3".into()));
        // dc3 copies something else from us than we copy from it.
        assert_eq!(
            trace_among(&mine, &[others[0], ("dc3", &[prefix("dc1", "x/", "c/")])]),
            Trace::Clear
        );
    }

    #[test]
    fn narrow_ways_through_wide_jobs_are_followed_by_name() {
        // We copy p/x/ from dc2, which copies all of p/ from our q/: they overlap only if we write
        // below q/x/.
        let wide: &[(&str, &[ReplicatedPrefix])] = &[("dc2", &[prefix("dc1", "q/", "p/")])];
        assert_eq!(
            trace_among(&prefix("dc2", "p/x/", "q/y/"), wide),
            Trace::Clear
        );
        assert!(matches!(
            trace_among(&prefix("dc2", "p/x/", "q/x/"), wide),
            Trace::Loop(_)
        ));
    }

    /// The search ends even if there is a loop among other datacenters, which is not reported here.
    #[test]
    fn a_loop_elsewhere_ends() {
        let mine = prefix("dc2", "p/", "p/");
        let others: &[(&str, &[ReplicatedPrefix])] = &[
            ("dc2", &[prefix("dc3", "p/", "p/")]),
            ("dc3", &[prefix("dc2", "p/", "p/")]),
        ];
        assert_eq!(trace_among(&mine, others), Trace::Clear);
        let growing: &[(&str, &[ReplicatedPrefix])] = &[
            ("dc2", &[prefix("dc3", "p/p/", "p/")]),
            ("dc3", &[prefix("dc2", "p/", "p/")]),
        ];
        assert_eq!(trace_among(&mine, growing), Trace::Clear);
    }
}
