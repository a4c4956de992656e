//! The cost of a change does not grow with the state. Counts the objects that are replaced, and
//! measures no time.

use std::sync::mpsc;

use super::*;

/// A store with this many instances of one check each: a twentieth belong to one service, the
/// others to fifty.
fn filled(count: usize) -> Log {
    let mut log = Log::new();
    let commands: Vec<_> = (0..count)
        .map(|n| {
            let name = if n % 20 == 0 {
                "large".to_owned()
            } else {
                format!("small-{}", n % 50)
            };
            let id = format!("s-{n}");
            let check_id = format!("c-{n}");
            let node = node(&format!("node-{}", n % (count / 100)));
            let command = register(
                node,
                Some(service(&id, &name, &["v1"])),
                vec![check(&check_id, &id, "passing")],
            );
            log.index += 1;
            (
                log.index,
                Command {
                    call: None,
                    command: Some(command),
                },
            )
        })
        .collect();
    log.store.apply_batch(&commands);
    log
}

/// Number of the large service's instances that were replaced.
fn renewed(before: &State, after: &State) -> usize {
    let [before, after] = [before, after].map(|state| state.service("large").unwrap().instances());
    after
        .iter()
        .filter(|(place, instance)| !Arc::ptr_eq(instance, &before[*place]))
        .count()
}

#[test]
fn a_change_makes_anew_what_it_changes_and_nothing_else() {
    let counts = [400, 8000].map(|count| {
        let mut log = filled(count);
        let before = log.state();
        log.ok(register(
            node("node-0"),
            None,
            vec![check("c-0", "s-0", "critical")],
        ));
        let after = log.state();
        let rows = |a: &State, b: &State| {
            let nodes = a
                .nodes
                .iter()
                .filter(|(name, row)| !Arc::ptr_eq(row, &b.nodes[*name]))
                .count();
            let services = a
                .services
                .iter()
                .filter(|(name, row)| !Arc::ptr_eq(row, &b.services[*name]))
                .count();
            (nodes, services)
        };
        assert_eq!(after.counts()[2], ("services", count));
        (rows(&after, &before), renewed(&before, &after))
    });
    assert_eq!(
        counts,
        [((1, 1), 1); 2],
        "rows of nodes and services, and instances"
    );
}

/// A reader is served while a writer is in the middle of a change, and keeps the state that it
/// reads.
#[test]
fn readers_never_wait_for_writers() {
    let log = Arc::new(filled(400));
    let writing = log.store.writer.lock();
    let (done, answered) = mpsc::channel();
    let reader = {
        let log = log.clone();
        #[allow(clippy::disallowed_methods, reason = "a reader of its own")]
        std::thread::spawn(move || {
            let state = log.state();
            let _watch = log.store.watch(&[crate::store::Topic::service("large")]);
            done.send(state.service_health("large", &[], &any()).0.len())
                .unwrap();
        })
    };
    assert_eq!(answered.recv_timeout(crate::TEST_TIMEOUT), Ok(20));
    drop(writing);
    reader.join().unwrap();
}
