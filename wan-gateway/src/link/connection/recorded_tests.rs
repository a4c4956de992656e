//! Reads and writes messages recorded from gateways of release 0.1.0.

use bytes::Bytes;
use causeway_proto::frame::{Decoder, Item, answer_head, request_head};
use prost::Message;

use super::message::{
    DRAIN, EXAMINE, FRAME, Probe, Question, REPORT, Report, decoded, encoded, tagged,
};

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

#[test]
fn messages_of_the_first_release_are_read() {
    let mut tags = Vec::new();
    for message in recorded("message") {
        let (&tag, body) = message.split_first().unwrap();
        let again = match tag {
            FRAME => encoded(&decoded(body).unwrap()),
            DRAIN => vec![DRAIN],
            EXAMINE => tagged(EXAMINE, &Question::decode(body).unwrap()),
            REPORT => tagged(REPORT, &Report::decode(body).unwrap()),
            _ => panic!("release 0.1.0 says {tag}, and is heard no more"),
        };
        assert_eq!(again, message, "{tag}");
        tags.push(tag);
    }
    assert_eq!(tags, [FRAME, DRAIN, EXAMINE, REPORT]);
    for datagram in recorded("datagram") {
        assert_eq!(
            Probe::decode(datagram.as_slice()).unwrap().encode_to_vec(),
            datagram
        );
    }
}

#[test]
fn calls_of_the_first_release_are_read() {
    let calls = recorded("call");
    let answers = recorded("answer");
    assert_eq!((calls.len(), answers.len()), (2, 2));
    for bytes in calls.into_iter().chain(answers) {
        let mut decoder = Decoder::default();
        let mut rest = Bytes::from(bytes.clone());
        let Ok(Some(Item::Head {
            path,
            status,
            headers,
        })) = decoder.next(&mut rest)
        else {
            panic!("no head")
        };
        let head = match status {
            0 => request_head(&path, &headers).unwrap(),
            _ => answer_head(http::StatusCode::from_u16(status).unwrap(), &headers).unwrap(),
        };
        assert_eq!(head, bytes[..head.len()], "{path}");
        assert!(
            matches!(decoder.next(&mut rest), Ok(Some(Item::Data(_)))),
            "{path}"
        );
        while decoder.next(&mut rest).unwrap().is_some() {}
    }
}
