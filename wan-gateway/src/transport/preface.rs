//! Reads the first bytes of an accepted TCP connection, which say what it is and whom it is for.

use std::io;
use std::net::{IpAddr, SocketAddr};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::server_id::ServerId;
use super::tls::{FLOWS_ALPN, GATEWAY_PREFIX};
use super::websocket::GATEWAY_HEADER;

/// The longest preface, which is the longest TLS record.
const MAX_BYTES: usize = (16 << 10) + 5;
const MAX_HEADERS: usize = 100;
/// The most parts in which a preface may arrive, since each one has it parsed again.
const MAX_READS: usize = 64;
/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 22;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preface {
    /// A ClientHello, or anything else that TLS is to refuse.
    Tls {
        gateway: Option<ServerId>,
        carries_flows: bool,
    },
    /// The head of an HTTP request. `client` is the last address of `X-Forwarded-For`.
    Http {
        gateway: Option<ServerId>,
        is_upgrade: bool,
        client: Option<IpAddr>,
    },
    /// The header of HAProxy's PROXY protocol.
    ProxyProtocol,
}

const UNKNOWN: Preface = Preface::Tls {
    gateway: None,
    carries_flows: false,
};

impl Preface {
    /// Leaves all that it has read in `bytes`, also if it fails or is cancelled.
    pub(crate) async fn read(
        stream: &mut (impl AsyncRead + Unpin),
        bytes: &mut BytesMut,
    ) -> io::Result<Self> {
        for _ in 0..MAX_READS {
            bytes.reserve(2048);
            let room = MAX_BYTES.saturating_sub(bytes.len());
            if stream.read_buf(&mut (&mut *bytes).limit(room)).await? == 0 {
                return Err(io::Error::other(
                    "the first message is incomplete or too long",
                ));
            }
            if let Some(preface) = Self::parse(bytes) {
                return Ok(preface);
            }
        }
        Ok(UNKNOWN)
    }

    /// Whether these first bytes are meant as an HTTP request, however invalid the rest is.
    pub(crate) fn begins_request(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(u8::is_ascii_uppercase) && !bytes.starts_with(b"PROXY")
    }

    /// Returns `None` while more bytes are needed.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        match bytes.first_chunk()? {
            [HANDSHAKE, _, _, high, low] => {
                let record = bytes.get(..5 + usize::from(u16::from_be_bytes([*high, *low])))?;
                Some(Self::of_client_hello(record).unwrap_or(UNKNOWN))
            }
            b"PROXY" | b"\r\n\r\n\0" => Some(Self::ProxyProtocol),
            _ => Self::of_request(bytes),
        }
    }

    fn of_client_hello(mut record: &[u8]) -> Option<Self> {
        let mut reader = rustls::server::Acceptor::default();
        while !record.is_empty() {
            reader
                .read_tls(&mut record)
                .ok()
                .filter(|length| *length > 0)?;
        }
        let accepted = reader.accept().ok()??;
        let hello = accepted.client_hello();
        let named = hello
            .alpn()?
            .find_map(|entry| entry.strip_prefix(GATEWAY_PREFIX.as_bytes()));
        Some(Self::Tls {
            gateway: named.and_then(ServerId::parse),
            carries_flows: hello.alpn()?.any(|entry| entry == FLOWS_ALPN),
        })
    }

    fn of_request(bytes: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(bytes) {
            Ok(httparse::Status::Complete(_)) => {}
            Ok(httparse::Status::Partial) => return None,
            Err(_) => return Some(UNKNOWN),
        }
        let header = |name: &str| {
            let found = request
                .headers
                .iter()
                .rfind(|header| header.name.eq_ignore_ascii_case(name));
            found
                .and_then(|header| std::str::from_utf8(header.value).ok())
                .unwrap_or_default()
        };
        let lists = |name, word| {
            header(name)
                .split(',')
                .any(|item| item.trim().eq_ignore_ascii_case(word))
        };
        let client = header("x-forwarded-for").rsplit(',').next();
        Some(Self::Http {
            gateway: ServerId::parse(header(GATEWAY_HEADER).as_bytes()),
            is_upgrade: lists("upgrade", "websocket") && lists("connection", "upgrade"),
            client: client.and_then(|text| address(text.trim())),
        })
    }
}

/// Reads an entry of `X-Forwarded-For`, to which some load balancers add the caller's port.
fn address(text: &str) -> Option<IpAddr> {
    let with_port = text.parse().ok().as_ref().map(SocketAddr::ip);
    with_port.or_else(|| text.trim_matches(['[', ']']).parse().ok())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn hello(name: &'static str, protocols: &[&[u8]]) -> Vec<u8> {
        let mut config = causeway_certs::tls_config::https_client_unverified().unwrap();
        Arc::make_mut(&mut config).alpn_protocols =
            protocols.iter().map(|it| it.to_vec()).collect();
        let mut client = rustls::ClientConnection::new(config, name.try_into().unwrap()).unwrap();
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).unwrap();
        bytes
    }

    #[tokio::test]
    async fn a_preface_is_read_whole_and_damage_never_loses_a_byte() {
        let id = ServerId::of("s2");
        let named = format!("{GATEWAY_PREFIX}{id}").into_bytes();
        let tls = |gateway, carries_flows| Preface::Tls {
            gateway,
            carries_flows,
        };
        let upgrade = format!(
            "GET / HTTP/1.1\r\nUpgrade: WebSocket\r\nConnection: keep-alive, Upgrade\r\n\
             Causeway-Gateway: {id}\r\nX-Forwarded-For: 10.0.0.1, 192.0.2.7\r\n\r\n"
        );
        let mut rng = StdRng::seed_from_u64(1);
        for (bytes, expected) in [
            (hello("hub.test", &[&named]), tls(Some(id), false)),
            (hello("hub.test", &[b"other"]), tls(None, false)),
            (hello("hub.test", &[FLOWS_ALPN]), tls(None, true)),
            (
                hello("hub.test", &[FLOWS_ALPN, &named]),
                tls(Some(id), true),
            ),
            (
                upgrade.into_bytes(),
                Preface::Http {
                    gateway: Some(id),
                    is_upgrade: true,
                    client: Some([192, 0, 2, 7].into()),
                },
            ),
            (
                b"GET / HTTP/1.0\r\n\r\n".to_vec(),
                Preface::Http {
                    gateway: None,
                    is_upgrade: false,
                    client: None,
                },
            ),
            (b"PROXY".to_vec(), Preface::ProxyProtocol),
        ] {
            assert!((0..bytes.len()).all(|length| Preface::parse(&bytes[..length]).is_none()));
            assert_eq!(Preface::parse(&bytes), Some(expected));
            for _ in 0..2000 {
                let mut damaged = bytes.clone();
                damaged[rng.random_range(0..bytes.len())] = rng.random();
                let mut rest = &damaged[..];
                let mut read = BytesMut::new();
                let _ = Preface::read(&mut rest, &mut read).await;
                assert_eq!([&read[..], rest].concat(), damaged);
            }
        }
        let (mut endless, mut read) = (tokio::io::repeat(b'A'), BytesMut::new());
        assert!(Preface::read(&mut endless, &mut read).await.is_err());
    }

    #[test]
    fn a_forwarded_address_may_have_a_port() {
        for (text, expected) in [
            ("192.0.2.7", "192.0.2.7"),
            ("192.0.2.7:49152", "192.0.2.7"),
            ("2001:db8::7", "2001:db8::7"),
            ("[2001:db8::7]", "2001:db8::7"),
            ("[2001:db8::7]:49152", "2001:db8::7"),
        ] {
            assert_eq!(address(text), Some(expected.parse().unwrap()));
        }
        assert_eq!(address("unknown"), None);
    }
}
