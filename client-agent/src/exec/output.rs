//! Splits the output of a job into KV entries.

/// Size of a chunk in bytes, as in Consul.
const CHUNK_BYTES: usize = 4096;
/// Maximum number of chunks of a job, 16 MiB in all, since each is a write to the datacenter's log.
const MAX_CHUNKS: usize = 4096;
/// Replaces the output beyond the limit.
const TRUNCATION_NOTICE: &[u8] = b"\n(more output was left out)\n";

/// Buffers output and splits it into chunks.
#[derive(Debug, Default)]
pub(super) struct OutputBuffer {
    buffered: Vec<u8>,
    chunk_count: usize,
    is_cut: bool,
}

impl OutputBuffer {
    /// Adds output, and returns the chunks that are now complete.
    pub(super) fn add(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        if self.is_cut {
            return Vec::new();
        }
        self.buffered.extend_from_slice(bytes);
        let mut full = Vec::new();
        while self.buffered.len() >= CHUNK_BYTES && self.chunk_count < MAX_CHUNKS {
            let rest = self.buffered.split_off(CHUNK_BYTES);
            full.push(std::mem::replace(&mut self.buffered, rest));
            self.chunk_count += 1;
        }
        if self.chunk_count >= MAX_CHUNKS && self.pending() {
            self.buffered.clear();
            self.is_cut = true;
            full.push(TRUNCATION_NOTICE.to_vec());
        }
        full
    }

    /// Whether an incomplete chunk is buffered.
    pub(super) fn pending(&self) -> bool {
        !self.buffered.is_empty()
    }

    /// Takes the buffered output, which may be empty.
    pub(super) fn flush(&mut self) -> Vec<u8> {
        self.chunk_count += usize::from(self.pending());
        std::mem::take(&mut self.buffered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_lose_nothing() {
        let text: Vec<u8> = (0..10_000_u32).map(|i| (i % 251) as u8).collect();
        for step in [1, 7, 4095, 4096, 4097, 10_000] {
            let mut buffer = OutputBuffer::default();
            let mut out: Vec<Vec<u8>> = text.chunks(step).flat_map(|c| buffer.add(c)).collect();
            assert!(out.iter().all(|p| p.len() == CHUNK_BYTES));
            assert!(buffer.pending());
            out.push(buffer.flush());
            assert!(!buffer.pending());
            assert_eq!(out.concat(), text, "{step}");
        }
    }

    #[test]
    fn a_flood_is_cut() {
        let mut buffer = OutputBuffer::default();
        let out: Vec<Vec<u8>> = (0..2 * MAX_CHUNKS)
            .flat_map(|_| buffer.add(&[b'x'; CHUNK_BYTES]))
            .collect();
        assert_eq!(out.len(), MAX_CHUNKS + 1);
        assert_eq!(out.last().unwrap(), TRUNCATION_NOTICE);
        assert!(!buffer.pending() && buffer.flush().is_empty());
    }

    #[test]
    fn slow_output_is_cut_with_a_note_too() {
        let mut buffer = OutputBuffer::default();
        for _ in 0..MAX_CHUNKS {
            assert!(buffer.add(b"x").is_empty());
            assert_eq!(buffer.flush(), b"x");
        }
        assert_eq!(buffer.add(b"x"), [TRUNCATION_NOTICE]);
        assert!(buffer.add(b"x").is_empty() && !buffer.pending());
    }
}
