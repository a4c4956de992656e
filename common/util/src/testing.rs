//! Support for the property tests of this crate.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

/// Runs this many cases, the same ones in every run.
pub(crate) fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(19),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

/// Mostly invalid input for a parser: a sequence of its own tokens, or random bytes. Both have
/// fewer than `max_len` elements.
pub(crate) fn noise(
    tokens: &'static [&'static str],
    max_len: usize,
) -> impl Strategy<Value = String> {
    prop_oneof![
        prop::collection::vec(select(tokens), 0..max_len).prop_map(|tokens| tokens.concat()),
        prop::collection::vec(any::<u8>(), 0..max_len)
            .prop_map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
    ]
}

/// A valid text in which up to two characters at one position are replaced by something else.
pub(crate) fn damaged(valid: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
    (
        valid,
        any::<prop::sample::Index>(),
        0..3_usize,
        "[-+.:0-9a-fTZ=%é€]{0,2}",
    )
        .prop_map(|(text, position, removed, inserted)| {
            let chars: Vec<char> = text.chars().collect();
            let position = position.index(chars.len() + 1);
            let before = chars.iter().take(position).copied();
            before
                .chain(inserted.chars())
                .chain(chars.iter().skip(position + removed).copied())
                .collect()
        })
}
