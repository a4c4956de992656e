//! Locates the question and the OPT record in an encoded message, to truncate it or to add a
//! cookie.

use std::ops::Range;

/// Maximum number of records that are parsed. Queries have one or two.
const MAX_RECORDS: usize = 512;
const HEADER_BYTES: usize = 12;
const OPT: u16 = 41;
const TXT: u16 = 16;

/// Positions in a message with one question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// Type of the question.
    pub qtype: u16,
    /// End of the question.
    pub question_end: usize,
    /// The first OPT record.
    pub opt: Option<Opt>,
}

/// An OPT record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opt {
    /// Start of the record.
    pub start: usize,
    /// UDP payload size.
    pub size: u16,
    /// Position of its options.
    pub options: Range<usize>,
}

fn number(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(
        bytes.get(at..at.checked_add(2)?)?.try_into().ok()?,
    ))
}

/// End of the name at `at`.
fn name_end(bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        let len = *bytes.get(at)?;
        match len {
            0 => return Some(at + 1),
            0xc0.. => return Some(at + 2).filter(|end| *end <= bytes.len()),
            64.. => return None,
            _ => at += usize::from(len) + 1,
        }
    }
}

/// Parses a message; `None`: it has not exactly one question, or is malformed.
pub fn read(bytes: &[u8]) -> Option<Layout> {
    if number(bytes, 4)? != 1 {
        return None;
    }
    let name = name_end(bytes, HEADER_BYTES)?;
    let qtype = number(bytes, name)?;
    let question_end = name + 4;
    if question_end > bytes.len() {
        return None;
    }

    let records = [6, 8, 10]
        .into_iter()
        .map(|at| number(bytes, at).map(usize::from))
        .sum::<Option<usize>>()?;
    let mut at = question_end;
    let mut opt = None;
    for _ in 0..records.min(MAX_RECORDS) {
        let name = name_end(bytes, at)?;
        let data = name + 10;
        let end = data + usize::from(number(bytes, name + 8)?);
        if end > bytes.len() {
            return None;
        }
        if number(bytes, name)? == OPT && opt.is_none() {
            opt = Some(Opt {
                start: at,
                size: number(bytes, name + 2)?,
                options: data..end,
            });
        }
        at = end;
    }
    Some(Layout {
        qtype,
        question_end,
        opt,
    })
}

/// Writes the truncated (TC) response to a query: the question without records, and thus no longer
/// than the query. `size`: UDP payload size of this agent.
pub fn truncated(question: &[u8], layout: &Layout, size: u16, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(question.get(..layout.question_end).unwrap_or_default());
    if let Some(header) = out.get_mut(2..HEADER_BYTES) {
        // Keeps the opcode and RD, and CD; sets QR, AA and TC. Without AA or RA, glibc gives the
        // server up before it looks at TC.
        header[0] = 0x80 | header[0] & 0x79 | 0x06;
        header[1] &= 0x10;
        header[4..].fill(0);
        header[9] = u8::from(layout.opt.is_some());
    }
    if layout.opt.is_some() {
        let [a, b] = size.to_be_bytes();
        out.extend_from_slice(&[0, 0, 41, a, b, 0, 0, 0, 0, 0, 0]);
    }
}

/// Truncates a response of this agent to `max_bytes` bytes by removing records from the end. Sets
/// TC, and returns `true`, unless only TXT records outside the answer section were removed. `None`:
/// not even one answer fits, and nothing changed.
pub fn truncate(answer: &mut Vec<u8>, max_bytes: usize) -> Option<bool> {
    let layout = read(answer)?;
    let opt = layout
        .opt
        .map_or(answer.len()..answer.len(), |opt| opt.start..opt.options.end);
    if opt.end != answer.len() {
        return None;
    }
    let room = max_bytes.checked_sub(opt.len())?;

    let mut retained = [0_u16; 3];
    let mut end = layout.question_end;
    let mut at = layout.question_end;
    let mut missing = false;
    for (section, retained) in retained.iter_mut().enumerate() {
        for _ in 0..number(answer, 6 + 2 * section)? {
            let kind = number(answer, name_end(answer, at)?)?;
            let data = name_end(answer, at)? + 10;
            let next = data + usize::from(number(answer, data - 2)?);
            if at == end && next <= room {
                *retained += 1;
                end = next;
            } else if kind != OPT {
                missing |= kind != TXT || section == 0;
            }
            at = next;
        }
    }
    if retained[0] == 0 {
        return None;
    }

    retained[2] += u16::from(!opt.is_empty());
    answer.drain(end..opt.start);
    if let Some(header) = answer.get_mut(..HEADER_BYTES) {
        header[2] |= if missing { 0x02 } else { 0 };
        header[6..].copy_from_slice(retained.map(u16::to_be_bytes).as_flattened());
    }
    Some(missing)
}

/// Whether the options of an OPT record include this code.
pub fn has_option(mut options: &[u8], code: u16) -> bool {
    while let (Some(found), Some(len)) = (number(options, 0), number(options, 2)) {
        if found == code {
            return true;
        }
        options = options.get(4 + usize::from(len)..).unwrap_or_default();
    }
    false
}

/// Adds an option to a response whose last record is OPT, as in all responses of this agent.
/// `false`: there is no OPT record.
pub fn add_option(answer: &mut Vec<u8>, option: &[u8]) -> bool {
    let Some(opt) = read(answer)
        .and_then(|layout| layout.opt)
        .filter(|opt| opt.options.end == answer.len())
    else {
        return false;
    };
    let Ok(length) = u16::try_from(opt.options.len() + option.len()) else {
        return false;
    };
    if let Some(slot) = answer.get_mut(opt.options.start - 2..opt.options.start) {
        slot.copy_from_slice(&length.to_be_bytes());
    }
    answer.extend_from_slice(option);
    true
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
    use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    fn question(edns: bool) -> Vec<u8> {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(
            Name::from_ascii("web.service.consul.").unwrap(),
            RecordType::ANY,
        ));
        if edns {
            let mut edns = Edns::new();
            edns.set_max_payload(4096)
                .options_mut()
                .insert(EdnsOption::Unknown(10, vec![1; 8]));
            message.set_edns(edns);
        }
        message.to_vec().unwrap()
    }

    #[test]
    fn a_short_answer_is_the_question_and_says_tc() {
        for edns in [false, true] {
            let request = question(edns);
            let layout = read(&request).unwrap();
            assert_eq!((layout.qtype, layout.opt.is_some()), (255, edns));
            let mut answer = vec![9; 900];
            truncated(&request, &layout, 1232, &mut answer);
            assert!(answer.len() <= request.len());
            let message = Message::from_vec(&answer).unwrap();
            assert!(message.metadata.truncation && message.metadata.recursion_desired);
            assert_eq!(
                (message.metadata.id, message.metadata.message_type),
                (7, MessageType::Response)
            );
            assert_eq!(
                message.queries,
                Message::from_vec(&request).unwrap().queries
            );
            assert_eq!(
                message.edns.as_ref().map(Edns::max_payload),
                edns.then_some(1232)
            );
            assert_eq!(add_option(&mut answer, &[0, 10, 0, 2, 5, 6]), edns);
            if edns {
                let edns = Message::from_vec(&answer).unwrap().edns.unwrap();
                assert_eq!(
                    edns.option(EdnsCode::Cookie),
                    Some(&EdnsOption::Unknown(10, vec![5, 6]))
                );
            }
        }
    }

    #[test]
    fn damaged_messages_are_parsed_completely_or_rejected() {
        let good = question(true);
        for len in 0..good.len() {
            assert_eq!(read(&good[..len]), None, "{len}");
        }
        for at in 0..good.len() {
            for byte in [0, 1, 0x3f, 0x40, 0xc0, 0xff] {
                let mut bytes = good.clone();
                bytes[at] = byte;
                if let Some(layout) = read(&bytes) {
                    let mut out = Vec::new();
                    truncated(&bytes, &layout, 1232, &mut out);
                    assert!(out.len() <= bytes.len(), "{at} {byte}");
                    add_option(&mut out, &[0; 28]);
                }
            }
        }
    }
}
