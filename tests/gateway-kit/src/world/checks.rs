//! Checks of the whole simulated federation: records never go back, calls never loop, and gateways
//! converge.

use std::collections::BTreeSet;

use causeway_proto::federation::v1::GatewayRecord;

use super::World;

impl World {
    /// Checks that no record goes back to an older version, and no version changes its content.
    pub(super) fn check_updates(&mut self, i: usize, updates: Vec<GatewayRecord>) {
        let forgotten = std::mem::take(&mut self.gateways[i].forgotten);
        let station = &self.gateways[i];
        for (datacenter, gateway) in forgotten {
            self.invariants
                .taken
                .remove(&(i, station.incarnation, datacenter, gateway));
        }

        for mut record in updates {
            record.told_by.clear();
            let state = (record.incarnation, record.version);
            let key = (
                i,
                station.incarnation,
                record.datacenter.clone(),
                record.gateway.clone(),
            );
            let before = self.invariants.taken.insert(key, state);
            assert!(
                before.is_none_or(|b| b < state),
                "{}: {:?} went back from {before:?} to {state:?} at {:?}",
                self.at(),
                (&record.datacenter, &record.gateway),
                station.key()
            );
            let number = (
                record.datacenter.clone(),
                record.gateway.clone(),
                state.0,
                state.1,
            );
            match self.invariants.first_seen.get(&number) {
                Some(first_seen) => assert_eq!(
                    *first_seen,
                    record,
                    "{}: one number, two records",
                    self.at()
                ),
                None => {
                    self.invariants.first_seen.insert(number, record);
                }
            }
        }
    }

    /// Follows the path of a call hop by hop, by each datacenter's own table. Costs differ between
    /// datacenters, so tables alone might send a call back; as in relaying, no datacenter is passed
    /// twice. Returns the path, and whether it arrives.
    pub fn follow(&mut self, from: usize, target: &str) -> (Vec<usize>, bool) {
        let mut at = from;
        let mut seen = vec![from];
        let mut passed: Vec<String> = Vec::new();
        loop {
            if self.gateways[at].plan.datacenter == target {
                return (seen, true);
            }
            passed.push(self.gateways[at].plan.datacenter.clone());
            let station = &mut self.gateways[at];
            let mut route = station
                .table()
                .get(target)
                .and_then(|routes| routes.first())
                .cloned();
            if route.as_ref().is_some_and(|r| passed.contains(&r.via)) {
                self.turned += 1;
                route = self.gateways[at]
                    .paths(&passed)
                    .get(target)
                    .and_then(|routes| routes.first())
                    .cloned();
            }
            let Some(link) = route.and_then(|route| self.gateways[at].connections.get(&route.conn))
            else {
                return (seen, false);
            };
            at = self.wires[link.wire].ends[1 - link.end].station;
            assert!(
                !seen.contains(&at),
                "{}: a call from {from} to {target} goes in circles: {seen:?}, {at}",
                self.at()
            );
            seen.push(at);
        }
    }

    /// Checks that no call ever goes in circles.
    pub fn check_circles(&mut self) {
        let names: BTreeSet<String> = self
            .gateways
            .iter()
            .map(|s| s.plan.datacenter.clone())
            .collect();
        for i in 0..self.gateways.len() {
            if self.gateways[i].alive {
                for name in &names {
                    self.follow(i, name);
                }
            }
        }
    }

    /// Checks that gateways which know of a removal have no link or path to that datacenter.
    pub fn check_removed(&mut self) {
        for i in 0..self.gateways.len() {
            let gone = self.gateways[i]
                .membership
                .notices
                .iter()
                .filter(|notice| notice.removed);
            let gone: Vec<String> = gone.map(|notice| notice.datacenter.clone()).collect();
            if gone.is_empty() {
                continue;
            }
            let at = self.at();
            let station = &mut self.gateways[i];
            for datacenter in gone {
                let linked = station
                    .connections
                    .values()
                    .any(|link| link.datacenter == datacenter);
                assert!(
                    !linked,
                    "{at}: {i} has a link to {datacenter}, which was removed"
                );
                let route = station.table().get(&datacenter);
                assert!(
                    route.is_none(),
                    "{at}: {i} has a way to {datacenter}, which was removed: {route:?}"
                );
            }
        }
    }

    /// Living datacenters that have a path to this one.
    pub fn gateways_reaching(&mut self, target: usize) -> Vec<usize> {
        let name = self.gateways[target].plan.datacenter.clone();
        (0..self.gateways.len())
            .filter(|i| {
                *i != target
                    && self.gateways[*i].alive
                    && self.gateways[*i].table().contains_key(&name)
            })
            .collect()
    }

    /// Why the gateways have not converged yet; `None`: they have.
    pub fn unsettled(&mut self) -> Option<String> {
        let belongs = |i: &usize| !self.removed.contains(i) && !self.outside.contains(i);
        let members: Vec<usize> = (0..self.gateways.len()).filter(belongs).collect();
        let names = self
            .removed
            .iter()
            .map(|i| self.gateways[*i].plan.datacenter.as_str());
        let removals = names.collect::<BTreeSet<_>>().len();
        let digests: Vec<u64> = members.iter().map(|i| self.gateways[*i].digest()).collect();
        for (i, digest) in members.iter().zip(&digests) {
            if *digest != digests[0] {
                return Some(format!("{i} knows other things than {}", members[0]));
            }
            let removed = self.gateways[*i].membership.removed().len();
            if removed != removals {
                return Some(format!("{i} knows of {removed} removals"));
            }
        }

        for i in members.iter().copied() {
            for j in members.iter().copied().filter(|j| *j != i) {
                let dc = self.gateways[j].plan.datacenter.clone();
                let gateway = self.gateways[j].plan.gateway.clone();
                if dc == self.gateways[i].plan.datacenter {
                    continue;
                }
                let (seen, arrives) = self.follow(i, &dc);
                if !arrives {
                    return Some(format!("the way from {i} to {dc}/{gateway} ends: {seen:?}"));
                }
            }
        }

        // Last, since it copies the records.
        let own: Vec<GatewayRecord> = members
            .iter()
            .map(|i| self.gateways[*i].directory.own().clone())
            .collect();
        for i in members {
            let station = &self.gateways[i];
            let mut known = station.directory.all_records();
            known.iter_mut().for_each(|other| other.told_by.clear());
            for record in &own {
                if !known.contains(record) {
                    return Some(format!(
                        "{i} does not know {}/{} as it is now",
                        record.datacenter, record.gateway
                    ));
                }
            }
        }
        None
    }
}
