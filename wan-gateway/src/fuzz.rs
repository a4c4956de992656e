//! Entry points of `fuzz/`: join tokens, and what other datacenters send over a link.
#![allow(clippy::disallowed_methods, reason = "a test's clock")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_proto::federation::{GatewayRecord, GossipFrame, SignedRecord};
use causeway_proto::frame;
use causeway_proto::frame::{Decoder, FrameError, Item, MAX_HEAD_BYTES};
use causeway_rpc::view::{self, Digests, EventError, Update};
use prost::Message as _;

use crate::calls::views::topic::Topic;
use crate::directory::Directory;
use crate::federation::join::token::Token;
use crate::federation::membership::Membership;
use crate::transport::tcp;

/// A token as text, and what a token says as it is inside one.
pub fn token(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(token) = Token::parse(&text) {
        assert_eq!(Token::parse(&token.render()), Ok(token));
    }
    // One whose checksum fits.
    let Ok(token) = Token::decode(data) else {
        return;
    };
    if let Ok(read) = Token::parse(&token.render()) {
        assert_eq!(read, token);
        assert!(causeway_proto::name::own_datacenter(&token.datacenter).is_ok());
    }
}

/// The frames of a call (0), events of views (1), gossip (2), the file of removed datacenters (3),
/// prefixes on TCP (4).
pub fn frames(data: &[u8]) {
    let Some(([kind, cut], rest)) = data.split_first_chunk::<2>() else {
        return;
    };
    let cut = usize::from(*cut) + 1;
    match kind % 5 {
        0 => {
            let whole = call([rest].into_iter());
            assert_eq!(
                call(rest.chunks(cut)),
                whole,
                "chunks of {cut} bytes decode to the same"
            );
        }
        1 => {
            assert_eq!(
                events(rest.chunks(cut)),
                events([rest].into_iter()),
                "chunks of {cut} bytes decode to the same"
            )
        }
        2 => gossip(rest),
        3 => removed(rest),
        _ => {
            if let Some((prefix, _)) = rest.split_first_chunk()
                && let Some((channel, length)) = tcp::parse(*prefix)
            {
                assert!(length <= tcp::MAX_PAYLOAD_BYTES);
                assert_eq!(tcp::prefix(channel, length), *prefix);
            }
        }
    }
}

/// What a call was: its head, its body, its trailers, and how it ended.
#[derive(Debug, Default, PartialEq)]
struct Call {
    head: Option<(String, u16, http::HeaderMap)>,
    body: Vec<u8>,
    trailers: Option<http::HeaderMap>,
    end: Option<FrameError>,
}

fn call<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Call {
    let mut decoder = Decoder::default();
    let mut call = Call::default();
    for chunk in chunks {
        let mut input = Bytes::copy_from_slice(chunk);
        loop {
            match decoder.next(&mut input) {
                Ok(None) => break,
                Ok(Some(Item::Head {
                    path,
                    status,
                    headers,
                })) => {
                    let again = frame::request_head(&path, &headers)
                        .expect("what came within the bounds goes on within them");
                    assert!(again.len() <= MAX_HEAD_BYTES + 5);
                    if let Ok(request) = frame::request(path.clone(), headers.clone()) {
                        assert!(request.uri().authority().is_none());
                        let _ = causeway_proto::meta::Meta::read(request.headers());
                    }
                    assert!(
                        call.head.replace((path, status, headers)).is_none(),
                        "one head"
                    );
                }
                Ok(Some(Item::Data(bytes))) => call.body.extend_from_slice(&bytes),
                Ok(Some(Item::Trailers(headers))) => {
                    assert!(call.trailers.replace(headers).is_none(), "trailers once")
                }
                Err(error) => {
                    call.end = Some(error);
                    return call;
                }
            }
        }
    }
    call.end = decoder.end().err();
    call
}

type Events = (Vec<Update>, Option<EventError>);

fn events<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Events {
    let mut decoder = view::Decoder::new(Some(Default::default()));
    let mut topic = Topic::default();
    let mut all = Vec::new();
    for chunk in chunks {
        decoder.push(chunk);
        while let Some(update) = decoder.take().transpose() {
            all.extend(update.clone());
            if let Err(error) = update.and_then(|update| topic.take(update)) {
                return (all, Some(error));
            }
        }
    }
    if let Some(content) = topic.content() {
        let mut decoder = view::Decoder::default();
        let mut copy = Topic::default();
        for event in content.snapshot(&Digests::default()) {
            decoder.push(&view::compressed(event));
            copy.take(decoder.take().unwrap().unwrap()).unwrap();
        }
        assert_eq!(copy.content(), Some(content), "a subscriber gets the same");
    }
    (all, None)
}

fn gossip(data: &[u8]) {
    let Ok(frame) = GossipFrame::decode(data) else {
        return;
    };
    let now = Instant::now();
    // Signatures are checked before the directory sees them.
    let merge = |directory: &mut Directory, records: Vec<GatewayRecord>| {
        let signed = records
            .into_iter()
            .map(|record| (record, SignedRecord::default()));
        directory.merge_signed(now, 1 << 40, signed.collect())
    };
    let mut directory = Directory::new("dc1", "gw", 1 << 40, vec!["gw:443".to_owned()]);
    let merged = merge(&mut directory, frame.records.clone());
    assert!(merged.updates.len() <= frame.records.len());
    let own = directory.own();
    assert_eq!(
        (own.datacenter.as_str(), own.gateway.as_str(), own.left),
        ("dc1", "gw", false),
        "nobody speaks for us"
    );

    // A record that was merged before is no update.
    let digest = directory.digest();
    let again = merge(&mut directory, merged.updates.clone());
    assert!(again.updates.is_empty() && !again.own && directory.digest() == digest);

    // The same holds for another gateway that receives the records from us.
    let mut other = Directory::new("dc2", "other", 1 << 40, Vec::new());
    merge(&mut other, directory.all_records());
    let received_records: Vec<_> = directory.all_records();
    assert!(merge(&mut other, received_records).updates.is_empty());

    for (datacenter, _) in directory.datacenters() {
        assert!(
            causeway_proto::name::datacenter(datacenter).is_ok(),
            "{datacenter:?}"
        );
    }
    let _ = (
        directory.graph(),
        directory.neighbours(),
        directory.dialable().count(),
    );
    directory.distrust(&[Vec::new()].into());
    directory.expire(now + Duration::from_secs(365 * 86_400), |_| false);
    assert_eq!(directory.all_records().len(), 1);
}

fn removed(data: &[u8]) {
    let Ok(received) = Membership::decode(data) else {
        return;
    };
    let mut known = Membership::default();
    for notice in &received.notices {
        assert!(
            !known.apply_notice(notice, |_| false),
            "an unverified notice is not applied"
        );
        known.apply_notice(notice, |_| true);
        assert!(
            !known.apply_notice(notice, |_| true),
            "the same notice is applied only once"
        );
    }
    assert_eq!(
        Membership::decode(known.encode_to_vec().as_slice()),
        Ok(known)
    );
}

#[cfg(test)]
#[test]
fn corpus_of_tokens() {
    causeway_testkit::corpus::run("token", 3, token);
}

#[cfg(test)]
#[test]
fn corpus_of_frames() {
    causeway_testkit::corpus::run("frames", 5, frames);
}
