use super::*;

const DIGITS_14: u64 = 100_000_000_000_000;

/// An index of the epoch with these high bits.
const fn of(epoch_bits: u64, index: u64) -> u64 {
    epoch_bits << INDEX_BITS | index
}

fn local(index: u64) -> Asked {
    Asked {
        index,
        ..Asked::default()
    }
}

fn diverted(index: u64, epoch: u64) -> Asked {
    Asked {
        index,
        epoch,
        is_diverted: true,
        target: None,
    }
}

fn list(index: u64) -> List {
    List {
        index,
        ..List::default()
    }
}

fn at_address(index: u64, address: u64) -> List {
    List {
        additions: Some(address),
        ..list(index)
    }
}

/// Each story begins with an agent that has just started. A row has the request, the index that its
/// query waits on, the list that it then reads, and the index of the response.
#[test]
fn the_index_follows_from_the_history_and_the_list() {
    let corrected = List {
        corrections: 7,
        ..list(5)
    };
    let unread = List {
        is_unread: true,
        ..list(5)
    };
    let back = |index| Asked {
        epoch: 2,
        ..local(index)
    };
    #[rustfmt::skip]
    let stories = [
        ("a local service has the catalog's index", vec![
            (local(0), 0, list(5), 5),
            (local(5), 5, list(9), 9),
            (local(9), 9, list(3), 3),
        ]),
        ("a failover and its end raise the index", vec![
            (diverted(50, 1), 0, list(5), of(2, 5)),
            (diverted(of(2, 5), 1), 5, list(6), of(2, 6)),
            (back(of(2, 6)), 0, list(51), of(3, 51)),
            (back(of(3, 51)), 51, list(51), of(3, 51)),
            (back(0), 0, list(51), 51),
        ]),
        ("decisions that have counted fewer moves do not lower the index", vec![
            (diverted(0, 3), 0, list(5), of(4, 5)),
            (diverted(of(4, 5), 1), 0, list(5), of(5, 5)),
            (diverted(of(5, 5), 1), 5, list(5), of(5, 5)),
            (back(of(5, 5)), 0, list(51), of(6, 51)),
        ]),
        ("corrections of health begin and end an epoch", vec![
            (local(5), 5, corrected, of(2, 5)),
            (local(of(2, 5)), 5, corrected, of(2, 5)),
            (local(of(2, 5)), 5, list(5), of(3, 5)),
        ]),
        ("the first address is no change, but the second is", vec![
            (local(0), 0, at_address(5, 1), 5),
            (local(5), 5, list(6), 6),
            (local(6), 6, at_address(6, 2), of(3, 6)),
        ]),
        ("nobody waits on the index of a stand-in", vec![
            (diverted(0, 1), 0, unread, of(3, 5)),
            (diverted(of(3, 5), 1), 0, list(4), of(4, 4)),
            (diverted(of(4, 4), 1), 4, list(4), of(4, 4)),
        ]),
        ("a restore raises an index with an epoch", vec![
            (diverted(of(2, 9), 1), 9, list(3), of(3, 3)),
            (diverted(of(2, 9), 1), 0, list(3), of(3, 3)),
        ]),
        ("an epoch from before a restart is not used again", vec![
            (diverted(of(3, 5), 1), 0, at_address(5, 1), of(4, 5)),
            (diverted(of(4, 5), 1), 5, at_address(5, 1), of(4, 5)),
        ]),
        ("an index of release 0.6.0 is due", vec![
            (local(181_419_418_583_052), 0, list(12), of(1, 12)),
            (diverted(1 << 40 | 12, 15), 0, list(12), of(17, 12)),
        ]),
    ];
    for (story, rows) in stories {
        let mut history = History::default();
        for (row, (asked, waits_on, list, expected)) in rows.into_iter().enumerate() {
            let seen = history.seen(&asked);
            let (next, index) = history.respond(&asked, seen, list);
            assert_eq!(
                (seen.index, index.value),
                (waits_on, expected),
                "{story}, row {row}"
            );
            history = next;
        }
    }
}

#[test]
fn clients_that_wait_together_count_a_fall_once() {
    let (asked, start) = (diverted(of(2, 9), 1), History::default());
    let seen = start.seen(&asked);
    let (history, first) = start.respond(&asked, seen, list(3));
    assert_eq!(history.respond(&asked, seen, list(3)), (history, first));
}

#[test]
fn only_an_index_above_the_agents_epoch_is_held_back() {
    let history = History::default();
    let delay = |index| {
        let asked = diverted(index, 4);
        history
            .respond(&asked, history.seen(&asked), list(5))
            .1
            .delay
    };
    assert_eq!([0, 7, of(4, 9), of(5, 9)].map(delay), [Duration::ZERO; 4]);
    assert_eq!([of(6, 1), 200 << 40].map(delay), [FOREIGN_INDEX_DELAY; 2]);
}

#[test]
fn every_epoch_has_short_indexes_that_no_other_epoch_or_release_has() {
    let mut last = 0;
    for epoch in 0..EPOCH_COUNT {
        let (_, index) =
            History::default().respond(&diverted(0, epoch), Seen::default(), list(u64::MAX));
        assert!(
            (last + 1..DIGITS_14).contains(&index.value),
            "epoch {epoch}"
        );
        assert!(has_epoch(index.value));
        assert!((0..1 << 13).all(|earlier| !is_of_epoch(earlier << 40 | 5, epoch)));
        last = index.value;
    }
    assert_eq!(epoch_bits(EPOCH_COUNT), epoch_bits(0));
}
