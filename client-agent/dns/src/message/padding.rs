//! Padding of encrypted responses (RFC 7830), so that their length does not reveal the name.

use crate::message::layout;

/// Code of the option.
const PADDING_OPTION: u16 = 12;
/// Responses are padded to a multiple of this (RFC 8467, section 4.1).
const BLOCK_BYTES: usize = 468;

/// Whether the client padded its query and so expects a padded response.
pub(crate) fn is_padded(query: &[u8]) -> bool {
    let options = layout::read(query).and_then(|layout| query.get(layout.opt?.options));
    options.is_some_and(|options| layout::has_option(options, PADDING_OPTION))
}

/// Pads a response.
pub(crate) fn pad(answer: &mut Vec<u8>) {
    let bare = answer.len() + 4;
    let padding = bare
        .next_multiple_of(BLOCK_BYTES)
        .min(usize::from(u16::MAX))
        .saturating_sub(bare);
    let Ok(length) = u16::try_from(padding) else {
        return;
    };
    if bare <= usize::from(u16::MAX) {
        let head = [PADDING_OPTION.to_be_bytes(), length.to_be_bytes()].concat();
        layout::add_option(answer, &[head, vec![0; padding]].concat());
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
    use hickory_proto::rr::rdata::opt::EdnsOption;
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    #[test]
    fn answers_to_padded_queries_are_padded() {
        for (name, padded) in [
            ("web.service.consul.", true),
            ("a-longer-name.service.dc2.consul.", true),
            ("web.", false),
        ] {
            let mut query = Message::new(0, MessageType::Query, OpCode::Query);
            query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
            let mut edns = Edns::new();
            edns.options_mut().insert(EdnsOption::Unknown(
                if padded { PADDING_OPTION } else { 10 },
                vec![0; 20],
            ));
            query.set_edns(edns);
            let query = query.to_vec().unwrap();
            let mut answer = Message::from_vec(&query).unwrap().into_response();
            answer.edns = Some(Edns::new());
            let mut answer = answer.to_vec().unwrap();
            let bare = answer.len();
            if is_padded(&query) {
                pad(&mut answer);
            }
            assert_eq!(
                answer.len(),
                if padded { BLOCK_BYTES } else { bare },
                "{name}"
            );
            assert!(Message::from_vec(&answer).is_ok());
        }
    }

    #[test]
    fn the_longest_answer_stays_in_its_length() {
        let mut query = Message::new(0, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(Name::from_ascii("a.").unwrap(), RecordType::A));
        let mut edns = Edns::new();
        edns.options_mut()
            .insert(EdnsOption::Unknown(PADDING_OPTION, Vec::new()));
        query.set_edns(edns);
        let query = query.to_vec().unwrap();
        for len in [65_000, 65_530, 65_531, 65_532, 65_535] {
            // A record of zeros before OPT fills the message.
            let mut answer = Message::from_vec(&query).unwrap().into_response();
            answer.edns = Some(Edns::new());
            let mut answer = answer.to_vec().unwrap();
            let at = answer.len() - 11;
            let more = len - answer.len();
            let head = [
                &[0, 0, 16, 0, 1, 0, 0, 0, 0][..],
                &u16::try_from(more - 11).unwrap().to_be_bytes(),
            ]
            .concat();
            answer.splice(at..at, [head, vec![0; more - 11]].concat());
            answer[7] = 1;
            assert_eq!(answer.len(), len);
            if is_padded(&query) {
                pad(&mut answer);
            }
            assert!(answer.len() <= 65_535, "{len}: {}", answer.len());
        }
    }
}
