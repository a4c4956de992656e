//! Recorded gossip of release 0.1.0: this release reads it, and encodes it identically.

use super::*;

fn recorded(kind: &str) -> Vec<Vec<u8>> {
    let all = include_str!("../../../../tests/upgrade/0.1.0.messages");
    let of_kind = all
        .lines()
        .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let bytes = |hex: &str| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    };
    of_kind.map(bytes).collect()
}

/// An item preceded by its length, as in packets.
fn put_item(out: &mut Vec<u8>, item: &[u8]) {
    out.put_u16(item.len() as u16);
    out.put_slice(item);
}

#[test]
fn packets_of_the_first_release_are_read() {
    let packets = recorded("gossip");
    let mut items = 0;
    for bytes in &packets {
        let packet = Packet::decode(bytes).unwrap();
        let mut again = packet.header.encode();
        if again.len() < bytes.len() {
            again.put_u16(packet.updates.len() as u16);
            packet
                .updates
                .iter()
                .for_each(|update| again.extend(update.encode()));
            packet
                .items
                .iter()
                .for_each(|item| put_item(&mut again, &item.encode()));
        }
        assert_eq!(&again, bytes, "{packet:?}");
        items += packet.items.len();
    }
    assert_eq!((packets.len(), items), (8, 4));
}

#[test]
fn what_a_later_release_adds_is_passed_over() {
    let longest = recorded("gossip").into_iter().max_by_key(Vec::len).unwrap();
    let packet = Packet::decode(&longest).unwrap();
    let mut later = longest;
    put_item(&mut later, &[200, 1, 2, 3]);
    let mut renewal = Item::Renew {
        name: "a".into(),
        generation: 1,
    }
    .encode();
    renewal.extend(*b"a new field");
    put_item(&mut later, &renewal);
    let read = Packet::decode(&later).unwrap();
    assert_eq!(read.items[..packet.items.len()], packet.items);
    assert_eq!(
        read.items[packet.items.len()..],
        [Item::Renew {
            name: "a".into(),
            generation: 1
        }]
    );

    let [state] = &recorded("state")[..] else {
        panic!("one state was recorded")
    };
    let frame = Frame::decode(state).unwrap();
    assert_eq!(&frame.encode(), state);
    assert_eq!(
        Frame::decode(&[state.as_slice(), b"a new field"].concat()),
        Ok(frame)
    );
}
