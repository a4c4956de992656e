//! Tickets of flows: a gateway sends them to an agent, which fetches a stream with each.

use bytes::{Buf, Bytes, BytesMut};

const TICKET_BYTES: usize = 16;

/// Identifies a stream.
pub(crate) type Ticket = [u8; TICKET_BYTES];

/// Identifies no stream. Tells the agent to end flows that have lost their stream
/// ([`causeway_proto::tunnel::END`]).
pub(crate) const END: Ticket = [0; TICKET_BYTES];

/// Encodes a ticket for a header.
pub(crate) fn hex(ticket: &Ticket) -> String {
    ticket.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes a ticket from a header.
pub(crate) fn unhex(text: &str) -> Option<Ticket> {
    let byte = |at: usize| u8::from_str_radix(text.get(at * 2..at * 2 + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..TICKET_BYTES).map(byte).collect();
    bytes?
        .try_into()
        .ok()
        .filter(|_| text.len() == 2 * TICKET_BYTES)
}

/// Encodes a message to an agent: the ticket and the calling datacenter.
pub(crate) fn message(ticket: Ticket, from: &str) -> Bytes {
    let mut bytes = BytesMut::from(ticket.as_slice());
    // Names of datacenters have at most 64 bytes.
    bytes.extend_from_slice(&[u8::try_from(from.len()).unwrap_or(u8::MAX)]);
    bytes.extend_from_slice(from.as_bytes());
    bytes.freeze()
}

/// Takes the next message from the buffer, if it is complete.
pub(crate) fn read(buffer: &mut BytesMut) -> Option<(Ticket, String)> {
    let len = usize::from(*buffer.get(TICKET_BYTES)?);
    let from =
        String::from_utf8_lossy(buffer.get(TICKET_BYTES + 1..TICKET_BYTES + 1 + len)?).into_owned();
    let ticket = buffer.get(..TICKET_BYTES)?.try_into().ok()?;
    buffer.advance(TICKET_BYTES + 1 + len);
    Some((ticket, from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_survive_headers_and_any_cut() {
        let ticket = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 254, 255];
        assert_eq!(unhex(&hex(&ticket)), Some(ticket));
        for bad in [
            "",
            "00",
            "zz0102030405060708090a0b0c0d0e0f",
            "000102030405060708090a0b0c0d0e0f00",
            "é",
        ] {
            assert_eq!(unhex(bad), None, "{bad}");
        }
        let bytes = [message(ticket, "dc1"), message(ticket, "a-longer-name")].concat();
        let mut buffer = BytesMut::new();
        let mut found = Vec::new();
        for byte in bytes {
            buffer.extend_from_slice(&[byte]);
            found.extend(read(&mut buffer).map(|(_, from)| from));
        }
        assert_eq!(found, ["dc1", "a-longer-name"]);
    }
}
