//! Batches reads that need a quorum into ReadIndex rounds: decides when the next round begins.
//! Pure.

use std::time::{Duration, Instant};

/// Fewer reads than this never wait for more: a round costs less than their time.
const MIN_READS_TO_GATHER: usize = 8;
/// Minimum interval of rounds under load, unless all expected reads have arrived. A round costs
/// each of three servers about 0.2 ms of a core; at 1 ms intervals that was a quarter of the cost
/// of a consistent read.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(2);

/// Lets reads gather under load so that they share a round; back-to-back rounds would each serve
/// only a few.
#[derive(Debug, Default)]
pub(crate) struct ReadIndexBatch {
    /// Reads of the last round and those that arrived during it. Clients that read repeatedly are
    /// among them.
    expected: usize,
    /// Until when reads may gather.
    until: Option<Instant>,
}

impl ReadIndexBatch {
    /// Until when the next round waits for more reads; `None`: it begins now.
    pub(crate) fn gather(&self, waiting: usize) -> Option<Instant> {
        self.until
            .filter(|_| self.expected >= MIN_READS_TO_GATHER && waiting < self.expected)
    }

    /// Records the end of a round: its start, its number of reads, and how many arrived since.
    pub(crate) fn ended(&mut self, began: Instant, readers: usize, waiting: usize) {
        self.expected = readers + waiting;
        self.until = Some(began + MIN_ROUND_INTERVAL);
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "tests need some moment to count from"
)]
mod tests {
    use super::*;

    #[test]
    fn few_never_wait() {
        let mut rounds = ReadIndexBatch::default();
        assert_eq!(rounds.gather(1), None, "the first of all");
        for (readers, waiting) in [(1, 0), (1, 1), (MIN_READS_TO_GATHER - 1, 0)] {
            rounds.ended(Instant::now(), readers, waiting);
            assert_eq!(rounds.gather(1), None, "{readers} {waiting}");
        }
    }

    #[test]
    fn a_crowd_gathers_until_all_are_there_or_the_time_is_up() {
        let mut rounds = ReadIndexBatch::default();
        let began = Instant::now();
        rounds.ended(began, 40, 24);
        for waiting in [1, 24, 63] {
            assert_eq!(
                rounds.gather(waiting),
                Some(began + MIN_ROUND_INTERVAL),
                "{waiting}"
            );
        }
        assert_eq!(rounds.gather(64), None);
        assert_eq!(rounds.gather(100), None);
    }

    /// A single read after the load ended waits at most once.
    #[test]
    fn a_crowd_that_left_is_forgotten() {
        let mut rounds = ReadIndexBatch::default();
        rounds.ended(Instant::now(), 64, 0);
        assert!(rounds.gather(1).is_some());
        rounds.ended(Instant::now(), 1, 0);
        assert_eq!(rounds.gather(1), None);
    }
}
