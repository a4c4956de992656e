//! Reads the first request of a connection before its buffers are allocated.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};

/// Maximum number of header fields that are parsed. hyper refuses requests with more.
const MAX_HEADER_FIELDS: usize = 100;

/// Reads until there is a whole head, perhaps with data behind it, or bytes that cannot become one,
/// which hyper refuses. Empty if the client disconnected. Reads no further than the first
/// `max_bytes` bytes and the rest of the last read.
///
/// # Errors
///
/// Those of the connection.
pub(crate) async fn first(
    io: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> io::Result<Bytes> {
    let mut came = Vec::new();
    loop {
        let more = poll_fn(|cx| {
            // On the stack here, so that an idle connection does not hold it.
            let mut space = [MaybeUninit::uninit(); 4096];
            let mut space = ReadBuf::uninit(&mut space);
            ready!(Pin::new(&mut *io).poll_read(cx, &mut space))?;
            came.extend_from_slice(space.filled());
            Poll::Ready(io::Result::Ok(!space.filled().is_empty()))
        });
        if !more.await? || came.len() >= max_bytes || decided(&came) {
            return Ok(came.into());
        }
    }
}

/// The refusal of an incomplete head of `max_bytes` bytes or more; `None`: hyper answers. hyper's
/// own refusal would depend on how the bytes were split.
pub(crate) fn refusal(came: &[u8], max_bytes: usize) -> Option<&'static [u8]> {
    if came.len() < max_bytes || decided(came) {
        return None;
    }
    // RFC 9110, 15.5.15, and RFC 6585, 5.
    Some(if came.contains(&b'\n') {
        b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
    } else {
        b"HTTP/1.1 414 URI Too Long\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
    })
}

/// Whether the bytes are a whole head, or cannot become one.
fn decided(came: &[u8]) -> bool {
    let mut fields = [httparse::EMPTY_HEADER; MAX_HEADER_FIELDS];
    !matches!(
        httparse::Request::new(&mut fields).parse(came),
        Ok(httparse::Status::Partial)
    )
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn what_will_never_be_a_request_is_not_waited_for() {
        for (text, expected) in [
            (&b""[..], false),
            (b"GET / HT", false),
            (b"GET / HTTP/1.1\r\nHost: a\r\n", false),
            (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", true),
            (b"GET / HTTP/1.0\n\n", true),
            (b"\x16\x03\x01", true),
            (b"GET / FTP/1.1", true),
            (b"PRI * HTTP/2.0", true),
        ] {
            assert_eq!(decided(text), expected, "{}", text.escape_ascii());
        }
    }

    #[test]
    fn what_is_too_long_is_told_what() {
        for (text, expected) in [
            (&b"GET /and/so/on"[..], Some("414")),
            (b"GET / HTTP/1.1\r\nX: and so on", Some("431")),
            (b"GET / HTTP/1.1\r\n\r\n", None),
            (b"GET /short", None),
            (b"no request at all", None),
        ] {
            let status =
                refusal(text, 14).map(|answer| std::str::from_utf8(&answer[9..12]).unwrap());
            assert_eq!(status, expected, "{}", text.escape_ascii());
        }
    }

    #[tokio::test]
    async fn a_head_arrives_in_chunks_and_ends() {
        let whole = b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc";
        let (mut client, mut server) = tokio::io::duplex(1);
        let read = async {
            let head = first(&mut server, 1000).await.unwrap();
            drop(server);
            head
        };
        let (head, sent) = tokio::join!(read, client.write_all(whole));
        assert_eq!(head, whole[..whole.len() - 3]);
        assert!(sent.is_err(), "the body is left to who reads it");

        let (mut client, mut server) = tokio::io::duplex(100);
        client
            .write_all(b"GET / HTTP/1.1\r\nX-Long: and so on")
            .await
            .unwrap();
        assert_eq!(
            first(&mut server, 20).await.unwrap().len(),
            33,
            "as long as a head may be, and what came with it"
        );
        client.write_all(b"GE").await.unwrap();
        drop(client);
        assert_eq!(&first(&mut server, 1000).await.unwrap()[..], b"GE");
        assert!(first(&mut server, 1000).await.unwrap().is_empty());
    }
}
