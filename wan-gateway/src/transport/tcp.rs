//! Framing of a TCP link: two HTTP/2 connections, datagrams and a close code share one TLS
//! connection.
//!
//! In HTTP/2 only the client opens streams, so there are two connections: the dialling end is the
//! client on channel [`DIALLER`], the accepting end on channel [`ACCEPTOR`]. HTTP/2 handles
//! streams, their flow control and resets. A frame has a channel (1 byte), a length (3 bytes, big
//! endian) and a payload.

pub(crate) mod connection;
mod pacer;

/// Channel of the HTTP/2 connection whose client dialled.
pub(crate) const DIALLER: u8 = 0;
/// Channel of the HTTP/2 connection whose client accepted.
pub(crate) const ACCEPTOR: u8 = 1;
/// Channel for datagrams.
pub(crate) const DATAGRAM: u8 = 2;
/// Channel of the last frame, which holds a close code (4 bytes, big endian).
pub(crate) const CLOSE: u8 = 3;
/// Length of the prefix, in bytes.
pub(crate) const PREFIX: usize = 4;
/// Largest payload sent, in bytes; fits into a TLS record with its prefix.
pub(crate) const MAX_CHUNK_BYTES: usize = 16_000;
/// Largest payload accepted, in bytes.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 64 << 10;

/// Encodes the prefix of a frame.
pub(crate) fn prefix(channel: u8, length: usize) -> [u8; PREFIX] {
    let [.., a, b, c] = length.to_be_bytes();
    [channel, a, b, c]
}

/// Decodes channel and length; `None`: invalid.
pub(crate) fn parse(prefix: [u8; PREFIX]) -> Option<(u8, usize)> {
    let [channel, a, b, c] = prefix;
    let length = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
    (channel <= CLOSE && length <= MAX_PAYLOAD_BYTES).then_some((channel, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_are_read_as_written_and_others_refused() {
        for (channel, length) in [
            (DIALLER, 0),
            (ACCEPTOR, MAX_CHUNK_BYTES),
            (DATAGRAM, 300),
            (CLOSE, 4),
            (DIALLER, MAX_PAYLOAD_BYTES),
        ] {
            assert_eq!(parse(prefix(channel, length)), Some((channel, length)));
        }
        assert_eq!(parse(prefix(4, 1)), None, "an unknown channel");
        assert_eq!(
            parse(prefix(DIALLER, MAX_PAYLOAD_BYTES + 1)),
            None,
            "too long"
        );
        assert_eq!(parse(*b"HTTP"), None);
    }
}
