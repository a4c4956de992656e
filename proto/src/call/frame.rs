//! Frames of a call on its stream between two gateways: kind, length, payload. In each direction:
//! `HEAD DATA* TRAILERS?`, then the end of the stream.
//!
//! Bodies are opaque: `DATA` frames carry their bytes in pieces of any size, which are forwarded as
//! they arrive.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, Version};

const HEAD: u8 = 1;
const DATA: u8 = 2;
const TRAILERS: u8 = 3;
/// Length of the prefix in bytes: kind and length (big endian).
const PREFIX_BYTES: usize = 5;
/// Largest encoded headers of a call, in bytes.
pub const MAX_HEAD_BYTES: usize = 64 << 10;
/// Largest `DATA` payload sent, in bytes.
pub const MAX_DATA_BYTES: usize = 256 << 10;

/// Error of a stream that holds no valid call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Unknown frame kind, or one out of order.
    #[error("unexpected frame of kind {0}: the peer runs another protocol or version")]
    Kind(u8),
    /// Headers exceed the limit.
    #[error("headers of {0} bytes; 65536 are allowed")]
    Long(usize),
    /// Invalid headers.
    #[error("cannot decode the headers")]
    Head,
    /// The stream ended within a frame, or before the first one.
    #[error("the stream ended early")]
    Truncated,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Payload of a `HEAD` or `TRAILERS` frame.
#[derive(Clone, PartialEq, prost::Message)]
struct HeadMessage {
    #[prost(string, tag = "1")]
    path: String,
    #[prost(uint32, tag = "2")]
    status: u32,
    #[prost(message, repeated, tag = "3")]
    headers: Vec<Header>,
}

/// Part of a decoded call.
#[derive(Debug)]
pub enum Item {
    /// Head of a request or response; always first.
    Head {
        /// `/package.Service/Method`; empty in a response.
        path: String,
        /// HTTP status; 0 in a request.
        status: u16,
        /// Headers.
        headers: HeaderMap,
    },
    /// A piece of the body.
    Data(Bytes),
    /// Trailers; always last.
    Trailers(HeaderMap),
}

fn encode(kind: u8, path: &str, status: u16, headers: &HeaderMap) -> Result<Bytes, FrameError> {
    let headers = headers
        .iter()
        .filter(|(name, _)| travels(name))
        .map(|(name, value)| Header {
            name: name.as_str().to_owned(),
            value: Bytes::copy_from_slice(value.as_bytes()),
        })
        .collect();
    let message = HeadMessage {
        path: path.to_owned(),
        status: u32::from(status),
        headers,
    };
    let len = prost::Message::encoded_len(&message);
    if len > MAX_HEAD_BYTES {
        return Err(FrameError::Long(len));
    }
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + len);
    out.put_u8(kind);
    out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    prost::Message::encode(&message, &mut out).map_err(|_| FrameError::Head)?;
    Ok(out.freeze())
}

/// Whether to forward a header; not if it concerns a single connection.
fn travels(name: &HeaderName) -> bool {
    !matches!(
        name.as_str(),
        "connection" | "host" | "transfer-encoding" | "upgrade" | "keep-alive" | "proxy-connection"
    )
}

/// Encodes the head of a request.
pub fn request_head(path: &str, headers: &HeaderMap) -> Result<Bytes, FrameError> {
    encode(HEAD, path, 0, headers)
}

/// Encodes the head of a response.
pub fn answer_head(status: http::StatusCode, headers: &HeaderMap) -> Result<Bytes, FrameError> {
    encode(HEAD, "", status.as_u16(), headers)
}

/// Encodes trailers.
pub fn trailers(headers: &HeaderMap) -> Result<Bytes, FrameError> {
    encode(TRAILERS, "", 0, headers)
}

/// Splits a piece of a body into frames: prefix and payload alternate, and nothing is copied.
pub fn data(mut chunk: Bytes) -> Vec<Bytes> {
    let mut out = Vec::with_capacity(2);
    while !chunk.is_empty() {
        let payload = chunk.split_to(chunk.len().min(MAX_DATA_BYTES));
        let mut prefix = BytesMut::with_capacity(PREFIX_BYTES);
        prefix.put_u8(DATA);
        prefix.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
        out.push(prefix.freeze());
        out.push(payload);
    }
    out
}

#[derive(Debug, PartialEq, Eq, Clone, Copy)]
enum Stage {
    Head,
    Body,
    Over,
}

/// Decodes one direction of a call from pieces of any size.
#[derive(Debug)]
pub struct Decoder {
    stage: Stage,
    /// Kind of the current frame, and bytes missing from it.
    frame: Option<(u8, usize)>,
    /// Prefix or headers received so far.
    gathered: BytesMut,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            stage: Stage::Head,
            frame: None,
            gathered: BytesMut::new(),
        }
    }
}

impl Decoder {
    /// Decodes the next item from `input`; `None`: more bytes are needed.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Item>, FrameError> {
        loop {
            let Some((kind, left)) = self.frame else {
                let take = input.len().min(PREFIX_BYTES - self.gathered.len());
                self.gathered.extend_from_slice(&input.split_to(take));
                if self.gathered.len() < PREFIX_BYTES {
                    return Ok(None);
                }
                let kind = self.gathered.get_u8();
                let len = self.gathered.get_u32() as usize;
                self.gathered.clear();
                match (kind, self.stage) {
                    (HEAD, Stage::Head) | (TRAILERS, Stage::Body) if len <= MAX_HEAD_BYTES => {}
                    (HEAD, Stage::Head) | (TRAILERS, Stage::Body) => {
                        return Err(FrameError::Long(len));
                    }
                    (DATA, Stage::Body) => {}
                    _ => return Err(FrameError::Kind(kind)),
                }
                self.frame = Some((kind, len));
                continue;
            };
            if kind == DATA {
                if left == 0 {
                    self.frame = None;
                    continue;
                }
                if input.is_empty() {
                    return Ok(None);
                }
                let chunk = input.split_to(input.len().min(left));
                self.frame = (left > chunk.len()).then(|| (kind, left - chunk.len()));
                return Ok(Some(Item::Data(chunk)));
            }

            let take = input.len().min(left);
            self.gathered.extend_from_slice(&input.split_to(take));
            if take < left {
                self.frame = Some((kind, left - take));
                return Ok(None);
            }
            self.frame = None;

            let message: HeadMessage = prost::Message::decode(self.gathered.split().freeze())
                .map_err(|_| FrameError::Head)?;
            let headers = header_map(message.headers)?;
            if kind == TRAILERS {
                self.stage = Stage::Over;
                return Ok(Some(Item::Trailers(headers)));
            }
            self.stage = Stage::Body;
            let status = u16::try_from(message.status).map_err(|_| FrameError::Head)?;
            return Ok(Some(Item::Head {
                path: message.path,
                status,
                headers,
            }));
        }
    }

    /// Bytes that are missing from the current frame.
    pub fn missing(&self) -> usize {
        self.frame.map_or(0, |(_, left)| left)
    }

    /// Checks that the stream may end here.
    pub fn end(&self) -> Result<(), FrameError> {
        if self.stage == Stage::Head || self.frame.is_some() || !self.gathered.is_empty() {
            return Err(FrameError::Truncated);
        }
        Ok(())
    }
}

fn header_map(headers: Vec<Header>) -> Result<HeaderMap, FrameError> {
    let mut map = HeaderMap::with_capacity(headers.len());
    for Header { name, value } in headers {
        let name = HeaderName::try_from(name).map_err(|_| FrameError::Head)?;
        let mut value = HeaderValue::from_maybe_shared(value).map_err(|_| FrameError::Head)?;
        value.set_sensitive(name == crate::meta::TOKEN);
        if travels(&name) {
            map.append(name, value);
        }
    }
    Ok(map)
}

/// Builds the request for a head, without its body.
pub fn request(path: String, headers: HeaderMap) -> Result<http::Request<()>, FrameError> {
    let mut request = http::Request::new(());
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = Uri::try_from(path)
        .ok()
        .filter(|u| u.authority().is_none())
        .ok_or(FrameError::Head)?;
    *request.headers_mut() = headers;
    Ok(request)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn call(body: &[u8]) -> Vec<u8> {
        let mut headers = HeaderMap::new();
        headers.insert("causeway-dc", HeaderValue::from_static("dc2"));
        headers.append("x-bin", HeaderValue::from_bytes(b"\xc3\xa9").unwrap());
        headers.append("x-bin", HeaderValue::from_static("two"));
        headers.insert("connection", HeaderValue::from_static("close"));
        let mut out = request_head("/a.B/C", &headers).unwrap().to_vec();
        for chunk in data(Bytes::copy_from_slice(body)) {
            out.extend_from_slice(&chunk);
        }
        let mut last = HeaderMap::new();
        last.insert("grpc-status", HeaderValue::from_static("0"));
        out.extend_from_slice(&trailers(&last).unwrap());
        out
    }

    type Read = (Option<String>, Vec<u8>, Option<HeaderMap>);

    fn read(bytes: &[u8], mut cut: impl FnMut() -> usize) -> Result<Read, FrameError> {
        let mut decoder = Decoder::default();
        let mut path = None;
        let mut body = Vec::new();
        let mut last = None;
        let mut rest = Bytes::copy_from_slice(bytes);
        while !rest.is_empty() {
            let mut chunk = rest.split_to(cut().clamp(1, rest.len()));
            while let Some(item) = decoder.next(&mut chunk)? {
                match item {
                    Item::Head {
                        path: p, headers, ..
                    } => {
                        assert_eq!(headers.get_all("x-bin").iter().count(), 2);
                        assert!(!headers.contains_key("connection"));
                        path = Some(p);
                    }
                    Item::Data(d) => body.extend_from_slice(&d),
                    Item::Trailers(t) => last = Some(t),
                }
            }
        }

        decoder.end()?;
        Ok((path, body, last))
    }

    #[test]
    fn a_call_cut_anywhere_is_the_same_call() {
        let seed = 7;
        let mut rng = StdRng::seed_from_u64(seed);
        for size in [
            0,
            1,
            4,
            5,
            6,
            1000,
            MAX_DATA_BYTES,
            MAX_DATA_BYTES + 1,
            1 << 20,
        ] {
            let body: Vec<u8> = (0..size).map(|i| i as u8).collect();
            let bytes = call(&body);
            for max in [1_usize, 7, 1500, 1 << 21] {
                if size > 2000 && max == 1 {
                    continue;
                }
                let (path, got, last) = read(&bytes, || rng.random_range(1..=max)).unwrap();
                assert_eq!(path.as_deref(), Some("/a.B/C"), "seed {seed}");
                assert!(got == body, "size {size} max {max} seed {seed}");
                assert_eq!(last.unwrap()["grpc-status"], "0");
            }
        }
    }

    #[test]
    fn a_call_cut_short_is_noticed() {
        let bytes = call(b"hello");
        let whole = request_head("/a.B/C", &HeaderMap::new()).unwrap().len();
        for len in [0, 1, whole / 2] {
            assert_eq!(
                read(&bytes[..len], || 3).err(),
                Some(FrameError::Truncated),
                "{len}"
            );
        }
        assert_eq!(
            read(&bytes[..bytes.len() - 1], || 3).err(),
            Some(FrameError::Truncated)
        );
    }

    #[test]
    fn garbage_is_an_error_and_never_a_panic() {
        let seed = 11;
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..2000 {
            let garbage: Vec<u8> = (0..rng.random_range(1..200))
                .map(|_| rng.random_range(0..6))
                .collect();
            let mut decoder = Decoder::default();
            let mut bytes = Bytes::from(garbage);
            while let Ok(Some(_)) = decoder.next(&mut bytes) {}
        }
        let mut data_first = Bytes::from_static(&[DATA, 0, 0, 0, 1, 9]);
        assert_eq!(
            Decoder::default().next(&mut data_first).err(),
            Some(FrameError::Kind(DATA))
        );
        let mut long = Bytes::from_static(&[HEAD, 0xff, 0, 0, 1]);
        assert!(matches!(
            Decoder::default().next(&mut long),
            Err(FrameError::Long(_))
        ));
    }

    #[test]
    fn a_token_stays_hidden() {
        let mut headers = HeaderMap::new();
        headers.insert(crate::meta::TOKEN, HeaderValue::from_static("secret"));
        let mut bytes = request_head("/a.B/C", &headers).unwrap();
        let Ok(Some(Item::Head { headers, .. })) = Decoder::default().next(&mut bytes) else {
            panic!("no head")
        };
        assert!(headers[crate::meta::TOKEN].is_sensitive());
        assert!(!format!("{headers:?}").contains("secret"));
    }

    #[test]
    fn a_path_with_an_authority_is_refused() {
        assert!(request("http://elsewhere/x".into(), HeaderMap::new()).is_err());
        assert!(request("/a.B/C".into(), HeaderMap::new()).is_ok());
    }
}
