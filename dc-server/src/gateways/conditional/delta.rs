//! Encodes a message as its difference from an earlier one, the *base*. Pure.
//!
//! A delta is a sequence of steps. Each step has three big-endian `u32`: the offset and the length
//! of bytes to copy from the base, and the number of new bytes, which follow. Only the sender
//! divides messages into chunks, so a later release may divide them differently.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::ops::Range;

use bytes::{Buf as _, BufMut as _, Bytes};
use fastcdc::v2020::FastCDC;

/// Smallest, average and largest size of a chunk, in bytes. The content decides where a chunk ends,
/// so an insertion changes only the chunks around it.
const CHUNK_BYTES: [usize; 3] = [512, 2048, 8192];

/// The hash and the length of each chunk of a message, which take about 1 % of its size.
#[derive(Debug)]
pub(super) struct Outline(Box<[(u64, usize)]>);

impl Outline {
    pub(super) fn of(message: &[u8]) -> Self {
        let [min, average, max] = CHUNK_BYTES;
        let chunks = FastCDC::new(message, min, average, max).map(|chunk| {
            // The hash of the library covers only the last bytes of a chunk.
            let mut hasher = DefaultHasher::new();
            hasher.write(&message[chunk.offset..][..chunk.length]);
            (hasher.finish(), chunk.length)
        });
        Self(chunks.collect())
    }

    /// The number of chunks.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The hash and the position of each chunk.
    fn chunks(&self) -> impl Iterator<Item = (u64, Range<usize>)> {
        self.0.iter().scan(0, |end, (hash, length)| {
            *end += length;
            Some((*hash, *end - length..*end))
        })
    }
}

/// Bytes to copy from the base, and the bytes of the new message that follow them.
#[derive(Default)]
struct Step {
    copied: Range<usize>,
    new: Range<usize>,
}

/// Encodes `message`, which has this `outline`. Returns `None` unless the delta is shorter.
pub(super) fn encode(base: &Outline, message: &[u8], outline: &Outline) -> Option<Bytes> {
    let known: HashMap<u64, Range<usize>> = base.chunks().collect();
    let mut steps = vec![Step::default()];
    for (hash, at) in outline.chunks() {
        let last = steps.last_mut()?;
        match known.get(&hash) {
            None => last.new.end = at.end,
            Some(old) if last.new.is_empty() && last.copied.end == old.start => {
                last.copied.end = old.end;
                last.new = at.end..at.end;
            }
            Some(old) => steps.push(Step {
                copied: old.clone(),
                new: at.end..at.end,
            }),
        }
    }

    let mut delta = Vec::new();
    for Step { copied, new } in steps {
        for number in [copied.start, copied.len(), new.len()] {
            delta.put_u32(number.try_into().ok()?);
        }
        delta.put_slice(message.get(new)?);
    }
    (delta.len() < message.len()).then(|| delta.into())
}

/// Decodes a message. Returns `None` if the delta is malformed, or if the message would be longer
/// than `limit` bytes.
pub(super) fn apply(base: &[u8], mut delta: &[u8], limit: usize) -> Option<Bytes> {
    let mut message = Vec::with_capacity(base.len().min(limit));
    while !delta.is_empty() {
        let [offset, length, new] = [(); 3].map(|()| delta.try_get_u32().ok());
        let copied = base.get(offset? as usize..)?.get(..length? as usize)?;
        let new = delta.split_off(..new? as usize)?;
        if message.len() + copied.len() + new.len() > limit {
            return None;
        }
        message.extend_from_slice(copied);
        message.extend_from_slice(new);
    }
    Some(message.into())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn random_bytes(rng: &mut StdRng, count: usize) -> Vec<u8> {
        (0..count).map(|_| rng.random()).collect()
    }

    fn delta(base: &[u8], message: &[u8]) -> Option<Bytes> {
        encode(&Outline::of(base), message, &Outline::of(message))
    }

    #[test]
    fn a_delta_restores_the_message_and_grows_with_the_edits_only() {
        for seed in 0..40 {
            let mut rng = StdRng::seed_from_u64(seed);
            let base = random_bytes(&mut rng, 200_000);
            let mut message = base.clone();
            let edits = rng.random_range(0..4);
            for _ in 0..edits {
                let start = rng.random_range(0..=message.len());
                let end = message.len().min(start + rng.random_range(0..5000));
                let count = rng.random_range(0..500);
                message.splice(start..end, random_bytes(&mut rng, count));
            }

            let delta = delta(&base, &message).expect("the messages are similar");
            let restored = apply(&base, &delta, message.len());
            assert!(restored.as_deref() == Some(&message[..]), "seed {seed}");
            assert!(delta.len() <= 12 + edits * 16_000, "seed {seed}");
            assert_eq!(apply(&base, &delta, message.len() - 1), None);
        }
    }

    #[test]
    fn unrelated_messages_have_no_delta() {
        let mut rng = StdRng::seed_from_u64(1);
        let [base, message] = [(); 2].map(|()| random_bytes(&mut rng, 20_000));
        assert_eq!(delta(&base, &message), None);
        assert_eq!(delta(&base, &[]), None);
    }

    #[test]
    fn malformed_deltas_are_refused_and_stay_within_the_limit() {
        let step = |numbers: [u32; 3]| numbers.map(u32::to_be_bytes).concat();
        let base = [7; 100];
        for delta in [
            step([101, 0, 0]),
            step([1, 100, 0]),
            step([u32::MAX; 3]),
            step([0, 0, 1]),
            step([0, 1, 0])[..11].to_vec(),
            step([0, 100, 0]).repeat(11),
        ] {
            assert_eq!(apply(&base, &delta, 1000), None, "{delta:?}");
        }

        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..10_000 {
            let mut delta = Vec::new();
            for _ in 0..rng.random_range(0..5) {
                let numbers = [(); 3].map(|()| rng.random_range(0..70));
                delta.extend(step(numbers));
                delta.resize(delta.len() + numbers[2] as usize, 0);
            }
            delta.truncate(rng.random_range(0..400));
            assert!(apply(&base, &delta, 150).is_none_or(|message| message.len() <= 150));
        }
    }
}
