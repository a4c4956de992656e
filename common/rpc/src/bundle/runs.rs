//! Encodes a set of numbers as pairs of a gap and the length of a run. Views that were opened
//! together have consecutive numbers, so any number of them takes a few bytes. Pure.

use std::collections::BTreeSet;
use std::ops::Range;

/// Encodes the numbers.
pub fn encode(numbers: &BTreeSet<u64>) -> Vec<u64> {
    let (mut pairs, mut end) = (Vec::new(), 0);
    for &number in numbers {
        match pairs.last_mut() {
            Some(length) if number == end => *length += 1,
            _ => pairs.extend([number - end, 1]),
        }
        end = number.saturating_add(1);
    }
    pairs
}

/// Decodes a set as a function that says whether it has a number.
pub(super) fn decode(pairs: &[u64]) -> impl Fn(u64) -> bool + use<> {
    let mut end = 0_u64;
    let run = |[gap, length]: &[u64; 2]| {
        let start = end.saturating_add(*gap);
        end = start.saturating_add(*length);
        start..end
    };
    let runs: Vec<Range<u64>> = pairs.as_chunks().0.iter().map(run).collect();
    move |number| {
        runs.get(runs.partition_point(|run| run.end <= number))
            .is_some_and(|run| run.contains(&number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_small_set_survives_its_encoding() {
        for bits in 0..1024_u64 {
            let set: BTreeSet<u64> = (0..10).filter(|n| bits >> n & 1 == 1).collect();
            let has = decode(&encode(&set));
            assert!((0..12).all(|n| has(n) == set.contains(&n)), "{set:?}");
        }
        assert_eq!(encode(&(7..407).collect()), [7, 400]);
    }
}
