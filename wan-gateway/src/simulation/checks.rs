//! Checks of the whole federation: records never go back, calls never loop, and gateways converge.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::federation::v1::{GatewayRecord, GatewayState};

use super::network::end_of;
use super::{Process, World};

/// Describes the records that the others lack.
fn only_in(records: &[GatewayRecord], others: &[GatewayRecord]) -> Vec<String> {
    let describe = |it: &GatewayRecord| {
        format!(
            "{}/{} {}.{} of identity {:.8}, linked to [{}]",
            it.datacenter,
            it.gateway,
            it.incarnation,
            it.version,
            it.identity,
            it.neighbours.join(" ")
        )
    };
    let lacking = records.iter().filter(|it| !others.contains(it));
    lacking.map(describe).collect()
}

/// Gateways whose paths one check follows.
const CALLERS_PER_CHECK: usize = 9;

/// The incarnation and the version of a record.
type Version = (u64, u64);
/// The name and the identity of a datacenter, and the name of a gateway.
type Author = [String; 3];

/// The records that were seen so far.
#[derive(Default)]
pub(super) struct Observed {
    /// The first content of each version, which must never change.
    contents: BTreeMap<(Author, Version), Vec<u8>>,
    /// The digest of each directory at its last check, and the versions in it.
    directories: BTreeMap<Process, (u64, BTreeMap<Author, Version>)>,
    /// The gateway whose paths were checked last.
    followed: usize,
}

impl World {
    /// Checks that no signed record goes back to an older version, and no version changes.
    pub(super) fn check_records(&mut self, i: usize) {
        let (process, at) = (self.process(i), self.at());
        let directory = self.gateways[i].directory();
        let (digest, versions) = self.observed.directories.entry(process).or_default();
        if std::mem::replace(digest, directory.digest()) == directory.digest() {
            return;
        }

        directory.check_invariants();
        for record in directory.all_records() {
            let Some(proof) = directory.proof(&record.datacenter, &record.gateway) else {
                continue;
            };
            let version = (record.incarnation, record.version);
            let author = [record.datacenter, record.identity, record.gateway];
            let before = versions.insert(author.clone(), version);
            assert!(
                before <= Some(version),
                "{at}: {author:?} went back from {before:?} to {version:?} at {i}"
            );
            if before != Some(version) {
                self.costs[i].records += 1;
                let first = self
                    .observed
                    .contents
                    .entry((author.clone(), version))
                    .or_insert_with(|| proof.record.clone());
                assert!(
                    *first == proof.record,
                    "{at}: {author:?} has two records with the number {version:?}"
                );
            }
        }
    }

    /// Follows the path of a call over direct links, by each gateway's own routes. Returns the
    /// path, and whether it arrives.
    pub fn follow(&self, from: usize, target: &str) -> (Vec<usize>, bool) {
        let mut at = from;
        let mut seen = vec![from];
        let mut passed = Vec::new();
        while self.gateways[at].plan.datacenter != target {
            passed.push(self.gateways[at].plan.datacenter.clone());
            let Some(link) = self.gateways[at]
                .context
                .routes
                .load()
                .next(target, &passed)
            else {
                return (seen, false);
            };
            at = self.between(end_of(&link)).1;
            assert!(
                !seen.contains(&at),
                "{}: a call from {from} to {target} goes in circles: {seen:?}, {at}",
                self.at()
            );
            seen.push(at);
        }
        (seen, true)
    }

    /// Checks that no call goes in circles. In a large federation, the gateways take turns.
    pub fn check_circles(&mut self) {
        for _ in 0..self.gateways.len().min(CALLERS_PER_CHECK) {
            self.observed.followed = (self.observed.followed + 1) % self.gateways.len();
            for other in &self.gateways {
                self.follow(self.observed.followed, &other.plan.datacenter);
            }
        }
    }

    /// Checks that gateways which know of a removal have no link or path to that datacenter.
    pub fn check_removed(&self) {
        for (i, gateway) in self
            .gateways
            .iter()
            .enumerate()
            .filter(|(i, _)| self.runs(*i))
        {
            for datacenter in gateway.context.removed.load().iter() {
                let mut links = gateway.ends.iter().filter_map(|end| self.link(*end));
                assert!(
                    links.all(|link| link.datacenter != *datacenter)
                        && !gateway.has_path(datacenter),
                    "{}: {i} has a way to {datacenter}, which was removed",
                    self.at()
                );
            }
        }
    }

    /// Living gateways that have a path to this one's datacenter.
    pub fn gateways_reaching(&self, target: usize) -> Vec<usize> {
        let name = &self.gateways[target].plan.datacenter;
        (0..self.gateways.len())
            .filter(|i| self.gateways[*i].alive && self.gateways[*i].has_path(name))
            .collect()
    }

    /// Why the gateways have not converged yet, or `None` if they have.
    pub fn unsettled(&self) -> Option<String> {
        let all = self.gateways.iter().enumerate();
        let members = Vec::from_iter(
            all.filter(|(i, _)| !self.removed.contains(i) && !self.outside.contains(i)),
        );
        let removed = BTreeSet::from_iter(
            self.removed
                .iter()
                .map(|i| self.gateways[*i].plan.datacenter.clone()),
        );
        let (first, reference) = members[0];
        for (i, gateway) in &members {
            if !self.runs(*i) {
                return Some(format!("{i} does not run"));
            }
            if gateway.directory().digest() != reference.directory().digest() {
                let [own, other] = [gateway, reference].map(|it| it.directory().all_records());
                let (own, other) = (only_in(&own, &other), only_in(&other, &own));
                return Some(format!(
                    "{i} knows other things than {first}: {own:?} against {other:?}"
                ));
            }
            if **gateway.context.removed.load() != removed {
                return Some(format!("{i} does not know the removals"));
            }
        }

        for (i, gateway) in &members {
            let known = gateway.directory().all_records();
            for (j, other) in &members {
                if !known.contains(other.directory().own()) {
                    return Some(format!("{i} does not know {j} as it is now"));
                }
                let name = &other.plan.datacenter;
                if let (seen, false) = self.follow(*i, name) {
                    return Some(format!("the way from {i} to {name} ends: {seen:?}"));
                }
                let status = gateway.status(name).unwrap_or_default();
                if !status.local && status.state() != GatewayState::Linked {
                    return Some(format!(
                        "{i} does not show {name} as linked: {}",
                        status.last_error
                    ));
                }
            }
        }
        None
    }
}
