//! Checks that the tables of a state and their secondary indexes agree, for tests and simulations.

use std::sync::Arc;

use super::state::{State, fold};

impl State {
    /// Panics if the tables of the catalog, of sessions and locks, or of deduplication contradict
    /// each other.
    pub(crate) fn check_invariants(&self) {
        self.check_catalog();
        self.check_sessions();
        self.calls.check_invariants();
    }

    fn check_catalog(&self) {
        let mut instances = 0;
        for (node, row) in &self.nodes {
            assert_eq!(
                fold(&row.node.name),
                *node,
                "a node is stored under another name"
            );
            let linked_checks: usize = row.checks_of.values().map(|ids| ids.len()).sum();
            assert_eq!(
                linked_checks,
                row.checks.len(),
                "the checks of {node} differ from their index by service"
            );

            for (id, service) in &row.services {
                let instance = self
                    .service(&service.name)
                    .and_then(|row| row.instances.get(&(node.clone(), id.clone())));
                let Some(instance) = instance else {
                    panic!("{node}/{id} is no instance of its service")
                };
                // Comparing pointers also shows that nothing is stored twice.
                assert!(
                    Arc::ptr_eq(&instance.service, service),
                    "{node}/{id} does not share its registration"
                );
                assert!(
                    Arc::ptr_eq(&instance.node, &row.node),
                    "{node}/{id} does not share its node"
                );
                let checks = row.checks_of("").chain(row.checks_of(id)).map(Arc::as_ptr);
                assert!(
                    instance.checks.iter().map(Arc::as_ptr).eq(checks),
                    "{node}/{id} does not share its checks"
                );
                instances += 1;
            }
        }

        let indexed: usize = self.services.values().map(|row| row.instances.len()).sum();
        assert_eq!(
            indexed, instances,
            "a service has an instance that no node has"
        );
        assert!(
            self.services.keys().eq(self.names.keys()),
            "the list of names differs from the services"
        );
        assert_eq!(self.lookup, self.build_lookup(), "an index is stale");
        for (id, node) in &self.node_ids {
            let found = self.nodes.get(node).map(|row| row.node.id.as_str());
            assert_eq!(found, Some(&**id), "the index of node IDs points to {node}");
        }
    }

    fn check_sessions(&self) {
        let mut sessions = 0;
        for id in self.nodes.values().flat_map(|row| &row.sessions) {
            assert!(
                self.sessions.contains_key(id),
                "a node lists the missing session {id}"
            );
            sessions += 1;
        }
        assert_eq!(
            sessions,
            self.sessions.len(),
            "not every session belongs to exactly one node"
        );

        let mut locks = 0;
        for entry in self.kv.values().filter(|entry| !entry.session.is_empty()) {
            let key = entry.key.as_str();
            let session = entry.session.as_str();
            assert!(
                self.sessions.contains_key(session),
                "{key} is locked by a missing session"
            );
            assert!(
                self.locks
                    .get(session)
                    .is_some_and(|keys| keys.contains(key)),
                "the lock of {key} is not indexed"
            );
            locks += 1;
        }
        let indexed: usize = self.locks.values().map(imbl::OrdSet::len).sum();
        assert_eq!(
            indexed, locks,
            "a session lists a key that it has not locked"
        );
    }
}
