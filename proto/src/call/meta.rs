//! Metadata of a call, in headers only, so that calls are routed and forwarded undecoded.

use std::net::IpAddr;
use std::time::Duration;

use causeway_util::clock::millis;
use causeway_util::percent;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::trace::{TRACEPARENT, Trace};

/// Target datacenter; absent: the called server's own.
pub const DATACENTER: HeaderName = HeaderName::from_static("causeway-dc");
/// ACL token; between datacenters one derived for the target ([`crate::access::DerivedToken`]).
pub const TOKEN: HeaderName = HeaderName::from_static("causeway-token");
/// `default`, `consistent` or `stale`.
pub const CONSISTENCY: HeaderName = HeaderName::from_static("causeway-consistency");
/// Blocking query: respond once the index exceeds this one.
pub const INDEX: HeaderName = HeaderName::from_static("causeway-index");
/// Blocking query: see [`Meta::await_higher`].
pub const AWAIT_HIGHER: HeaderName = HeaderName::from_static("causeway-await-higher");
/// See [`Meta::filter`]; percent-encoded.
pub const FILTER: HeaderName = HeaderName::from_static("causeway-filter");
/// A longer filter is not sent, because all headers of a call must fit into 16 KiB.
const MAX_FILTER_BYTES: usize = 8 * 1024;
/// See [`Meta::is_background`].
pub const BACKGROUND: HeaderName = HeaderName::from_static("causeway-background");
/// Blocking query: maximum wait in milliseconds.
pub const WAIT: HeaderName = HeaderName::from_static("causeway-wait-ms");
/// Number of times the call was forwarded, between datacenters or from follower to leader; at most
/// [`MAX_HOPS`].
pub const HOPS: HeaderName = HeaderName::from_static("causeway-hops");
/// Calling datacenters of a call from another one, comma-separated. Each gateway that accepts the
/// call appends the peer from its certificate. All of them must be permitted, so that a forged
/// entry can only lose rights.
pub const FROM: HeaderName = HeaderName::from_static("causeway-from");
/// Says that the calling gateway has another link to try, so a refusal costs no answer.
pub const HAS_ALTERNATIVE: HeaderName = HeaderName::from_static("causeway-alt");
/// The [`Source`] of a call, as `address/node`.
pub const SOURCE: HeaderName = HeaderName::from_static("causeway-source");
/// Idempotency key of a write: see [`IdempotencyKey`].
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("causeway-call-id");
/// For views of another datacenter. In a subscription: maximum staleness in milliseconds while that
/// is unreachable. In the response: age of the content.
pub const LAST_KNOWN: HeaderName = HeaderName::from_static("causeway-last-known-ms");
/// Deadline of a gRPC call.
pub const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Response: whether the answering server knew a leader (`true`, `false`).
pub const KNOWN_LEADER: HeaderName = HeaderName::from_static("causeway-known-leader");
/// Response: milliseconds since the answering server's last contact with its leader.
pub const LAST_CONTACT: HeaderName = HeaderName::from_static("causeway-last-contact-ms");
/// Response: `true` if entries were removed that the token may not see.
pub const FILTERED: HeaderName = HeaderName::from_static("causeway-filtered");
/// Response: the RPC address of the leader, if a follower has forwarded the call to it.
pub const LEADER: HeaderName = HeaderName::from_static("causeway-leader");
/// Response: see [`ResponseMeta::token_version`].
pub const TOKEN_VERSION: HeaderName = HeaderName::from_static("causeway-token-version");
/// Response or error: the reason, as [`super::rejection::Reason`] spells it.
pub const REASON: HeaderName = HeaderName::from_static("causeway-reason");

/// Error: what interrupted a write with an unknown outcome; see [`crate::rejection::Interruption`].
pub const INTERRUPTED: HeaderName = HeaderName::from_static("causeway-interrupted");
/// Error: present if the datacenter does not export the requested resource.
pub const NOT_EXPORTED: HeaderName = HeaderName::from_static("causeway-not-exported");
/// Error: present if access control is off in the datacenter.
pub const ACL_DISABLED: HeaderName = HeaderName::from_static("causeway-acl-disabled");
/// Error: present if Consul has answered with status 503.
pub const UNAVAILABLE: HeaderName = HeaderName::from_static("causeway-unavailable");
/// Error: present if the target datacenter was removed from the federation.
pub const REMOVED: HeaderName = HeaderName::from_static("causeway-removed");
/// Error: present if the datacenter has no tokens yet.
pub const ACL_NOT_BOOTSTRAPPED: HeaderName =
    HeaderName::from_static("causeway-acl-not-bootstrapped");

/// Maximum number of hops; more mean a forwarding loop, and the call is refused.
pub const MAX_HOPS: u32 = 8;
/// Maximum wait of a blocking query (Consul's `max_query_time`).
pub const MAX_WAIT: Duration = Duration::from_secs(600);
/// Default wait of a blocking query (Consul's `default_query_time`).
pub const DEFAULT_WAIT: Duration = Duration::from_secs(300);

/// The datacenter at the other end of the link: the last one in [`FROM`], and the only one proven
/// by a certificate.
pub fn direct_caller(from: &str) -> &str {
    from.rsplit(',').next().unwrap_or_default().trim()
}

/// Consistency mode of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub enum Consistency {
    /// Linearizable read from the leader, by its lease or a quorum.
    #[default]
    Default,
    /// Linearizable read from the leader, always confirmed by a quorum.
    Consistent,
    /// Read from any server.
    Stale,
}

impl Consistency {
    /// Value in the header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Consistent => "consistent",
            Self::Stale => "stale",
        }
    }
}

/// Idempotency key of a write. Servers replicate the keys of recent writes with their results, so
/// that a retry over another path gets the first result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyKey {
    /// Random bits.
    pub id: u128,
    /// Age of the key, summed up by the processes that held the call. A server refuses a key that
    /// is older than its records.
    pub age: Duration,
}

impl IdempotencyKey {
    /// A new key of these random bits.
    pub fn new(id: u128) -> Self {
        Self {
            id,
            age: Duration::ZERO,
        }
    }

    /// The same key, older by this much.
    pub fn aged(self, by: Duration) -> Self {
        Self {
            age: self.age.saturating_add(by),
            ..self
        }
    }

    pub fn header_value(self) -> HeaderValue {
        let text = format!("{:032x}.{}", self.id, self.age.as_millis());
        HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static(""))
    }

    /// Parses the header; malformed ones count as absent.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let (id, age) = headers
            .get(IDEMPOTENCY_KEY)?
            .to_str()
            .ok()?
            .split_once('.')?;
        if id.len() != 32 {
            return None;
        }
        let id = u128::from_str_radix(id, 16).ok()?;
        Some(Self {
            id,
            age: Duration::from_millis(age.parse().ok()?),
        })
    }
}

/// The origin of a call, as the first node on its way reports it. It is recorded, and grants nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Source {
    /// The address of the HTTP client, or else of the agent that called a server.
    pub address: Option<IpAddr>,
    /// The node whose HTTP API received the request; empty: none, or not known.
    pub node: String,
}

impl Source {
    /// Limits what a caller can add to each entry of the Raft log.
    const MAX_HEADER_BYTES: usize = 320;

    fn header_text(&self) -> String {
        let address = self.address.map(|address| address.to_string());
        format!("{}/{}", address.unwrap_or_default(), self.node)
    }

    fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let value = headers
            .get(SOURCE)
            .filter(|value| value.len() <= Self::MAX_HEADER_BYTES)?;
        let (address, node) = std::str::from_utf8(value.as_bytes())
            .ok()?
            .split_once('/')?;
        Some(Self {
            address: address.parse().ok(),
            node: node.to_owned(),
        })
    }
}

/// Metadata of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Meta {
    /// Target datacenter; `None`: the called server's own.
    pub datacenter: Option<String>,
    /// ACL token; `None`: anonymous.
    pub token: Option<String>,
    pub consistency: Consistency,
    /// Blocking query: the index that the caller has; 0: respond at once.
    pub min_index: u64,
    /// Blocking query: keep waiting while the result's index is below `min_index`, as clients of
    /// Consul's HTTP API expect. Otherwise any other index ends the wait, which tells replication,
    /// failover and agents up to 0.2.0 that their index is from another history.
    pub await_higher: bool,
    /// Read of a list: the server may leave out the [rows](crate::rows) that do not match this
    /// expression.
    pub filter: Option<Box<str>>,
    /// Blocking query: maximum wait; `None`: [`DEFAULT_WAIT`].
    pub wait: Option<Duration>,
    /// Whether the call belongs to replication. Gateways keep a link for it, but do not watch that
    /// link as closely as one on which a user waits.
    pub is_background: bool,
    /// Number of times the call was forwarded.
    pub hops: u32,
    /// Calling datacenters, comma-separated ([`FROM`]); `None`: this one.
    pub from: Option<String>,
    /// Origin of the call. Boxed, since most reads have none.
    pub source: Option<Box<Source>>,
    pub trace: Option<Trace>,
    /// Idempotency key of a write; `None`: it is not retried.
    pub idempotency_key: Option<IdempotencyKey>,
    /// Maximum staleness of a view while its datacenter is unreachable; `None`: it must be current.
    pub last_known: Option<Duration>,
    /// Timeout of a call that does not block; `None`: the one in the headers, or the server's. Not
    /// read from headers: whoever forwards a call sets the time that is left.
    pub timeout: Option<Duration>,
}

impl Meta {
    /// Writes the headers, replacing existing ones.
    pub fn write(&self, headers: &mut HeaderMap) {
        let mut put = |name: HeaderName, value: Option<String>| {
            match value.and_then(|v| HeaderValue::from_bytes(v.as_bytes()).ok()) {
                Some(mut v) => {
                    v.set_sensitive(name == TOKEN);
                    headers.insert(name, v);
                }
                None => {
                    headers.remove(name);
                }
            };
        };

        put(DATACENTER, self.datacenter.clone());
        put(TOKEN, self.token.clone());
        let consistency = self.consistency;
        put(
            CONSISTENCY,
            (consistency != Consistency::Default).then(|| consistency.as_str().to_owned()),
        );
        put(
            INDEX,
            (self.min_index > 0).then(|| self.min_index.to_string()),
        );
        put(AWAIT_HIGHER, self.await_higher.then(|| "1".to_owned()));
        let filter = self.filter.as_ref().map(|text| percent::encode(text, true));
        put(FILTER, filter.filter(|text| text.len() <= MAX_FILTER_BYTES));
        put(WAIT, self.wait.map(|w| w.as_millis().to_string()));
        put(BACKGROUND, self.is_background.then(|| "1".to_owned()));
        put(HOPS, (self.hops > 0).then(|| self.hops.to_string()));
        put(FROM, self.from.clone());
        put(SOURCE, self.source.as_deref().map(Source::header_text));
        put(TRACEPARENT, self.trace.map(|t| t.to_string()));
        put(
            IDEMPOTENCY_KEY,
            self.idempotency_key
                .and_then(|c| c.header_value().to_str().ok().map(str::to_owned)),
        );
        put(
            LAST_KNOWN,
            self.last_known.map(|age| age.as_millis().to_string()),
        );

        if let Some(timeout) = self.timeout {
            // gRPC allows eight digits.
            put(
                GRPC_TIMEOUT,
                Some(format!("{}m", timeout.as_millis().min(99_999_999))),
            );
        }
    }

    /// Parses the headers. Malformed ones count as absent, except an unknown consistency, which
    /// counts as the strictest.
    pub fn read(headers: &HeaderMap) -> Self {
        let text = |name: &HeaderName| headers.get(name).and_then(|v| v.to_str().ok());
        Self {
            datacenter: text(&DATACENTER)
                .filter(|v| !v.is_empty())
                .map(str::to_owned),
            token: text(&TOKEN).filter(|v| !v.is_empty()).map(str::to_owned),
            consistency: match text(&CONSISTENCY) {
                None | Some("default") => Consistency::Default,
                Some("stale") => Consistency::Stale,
                Some(_) => Consistency::Consistent,
            },
            min_index: text(&INDEX).and_then(|v| v.parse().ok()).unwrap_or(0),
            await_higher: headers.contains_key(AWAIT_HIGHER),
            filter: text(&FILTER)
                .and_then(|v| String::from_utf8(percent::decode(v, false)?).ok())
                .map(Into::into),
            wait: text(&WAIT)
                .and_then(|v| v.parse().ok())
                .map(Duration::from_millis),
            is_background: headers.contains_key(BACKGROUND),
            hops: text(&HOPS).and_then(|v| v.parse().ok()).unwrap_or(0),
            from: headers
                .get(&FROM)
                .map(|v| v.to_str().unwrap_or("?").to_owned()),
            source: Source::from_headers(headers).map(Box::new),
            trace: Trace::from_headers(headers),
            idempotency_key: IdempotencyKey::from_headers(headers),
            last_known: last_known(headers),
            timeout: None,
        }
    }

    /// Maximum wait of a blocking query: the requested one, at most [`MAX_WAIT`], plus jitter of up
    /// to a sixteenth (`jitter` from 0 to 1), so that a thousand clients do not return at once.
    pub fn wait_time(&self, jitter: f64) -> Duration {
        let wait = self
            .wait
            .filter(|w| !w.is_zero())
            .unwrap_or(DEFAULT_WAIT)
            .min(MAX_WAIT);
        wait + wait.mul_f64(jitter.clamp(0.0, 1.0) / 16.0)
    }

    /// A tonic request that carries this meta.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let mut headers = std::mem::take(request.metadata_mut()).into_headers();
        self.write(&mut headers);
        *request.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
        request
    }
}

/// Metadata of the response to a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResponseMeta {
    /// Index of the data (`X-Consul-Index`).
    pub index: u64,
    /// Whether the answering server knew a leader.
    pub known_leader: bool,
    /// Time since its last contact with the leader.
    pub last_contact: Duration,
    /// Whether entries were removed that the token may not see.
    pub filtered: bool,
    /// The [version](crate::access::ResolvedToken::version) of the caller's token when a server of
    /// its own datacenter passed on this response of another one. Only that server writes it.
    pub token_version: Option<u64>,
}

impl ResponseMeta {
    pub fn write(&self, headers: &mut HeaderMap) {
        headers.insert(INDEX, HeaderValue::from(self.index));
        if self.filtered {
            headers.insert(FILTERED, HeaderValue::from_static("true"));
        }
        headers.insert(
            KNOWN_LEADER,
            HeaderValue::from_static(if self.known_leader { "true" } else { "false" }),
        );
        headers.insert(LAST_CONTACT, HeaderValue::from(millis(self.last_contact)));
    }

    pub fn read(headers: &HeaderMap) -> Self {
        let text = |name: &HeaderName| headers.get(name).and_then(|v| v.to_str().ok());
        Self {
            index: text(&INDEX).and_then(|v| v.parse().ok()).unwrap_or(0),
            known_leader: text(&KNOWN_LEADER) == Some("true"),
            filtered: text(&FILTERED) == Some("true"),
            token_version: text(&TOKEN_VERSION).and_then(|v| v.parse().ok()),
            last_contact: Duration::from_millis(
                text(&LAST_CONTACT)
                    .and_then(|v| v.parse().ok())
                    .unwrap_or(0),
            ),
        }
    }

    /// A tonic response that carries this meta.
    pub fn response<T>(&self, message: T) -> tonic::Response<T> {
        let mut response = tonic::Response::new(message);
        let mut headers = std::mem::take(response.metadata_mut()).into_headers();
        self.write(&mut headers);
        *response.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
        response
    }

    /// Parses the headers of a tonic response.
    pub fn from_response<T>(response: &tonic::Response<T>) -> Self {
        Self::read(response.metadata().as_ref())
    }
}

/// Parses [`LAST_KNOWN`] of a subscription or its response.
pub fn last_known(headers: &HeaderMap) -> Option<Duration> {
    headers
        .get(LAST_KNOWN)?
        .to_str()
        .ok()?
        .parse()
        .ok()
        .map(Duration::from_millis)
}

/// Parses `grpc-timeout`: up to eight digits and a unit (gRPC over HTTP/2). `None`: absent or
/// malformed.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(GRPC_TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let n: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(n * 3600),
        "M" => Duration::from_secs(n * 60),
        "S" => Duration::from_secs(n),
        "m" => Duration::from_millis(n),
        "u" => Duration::from_micros(n),
        "n" => Duration::from_nanos(n),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_neighbour_is_proven() {
        for (from, proven) in [("dc3", "dc3"), ("made-up,dc1, dc3", "dc3"), ("", "")] {
            assert_eq!(direct_caller(from), proven, "{from}");
        }
    }

    #[test]
    fn deadlines_of_grpc() {
        let read = |text: &str| {
            let value = HeaderValue::from_bytes(text.as_bytes()).unwrap();
            grpc_timeout(&HeaderMap::from_iter([(GRPC_TIMEOUT, value)]))
        };
        for (text, ms) in [
            ("1S", 1000),
            ("250m", 250),
            ("2M", 120_000),
            ("1H", 3_600_000),
            ("5000u", 5),
            ("9000000n", 9),
        ] {
            assert_eq!(read(text), Some(Duration::from_millis(ms)), "{text}");
        }
        assert_eq!(
            read("99999999H"),
            Some(Duration::from_secs(99_999_999 * 3600))
        );
        for bad in ["", "S", "1", "1s", "1x", "-1S", "123456789S", "1.5S", "1é"] {
            assert_eq!(read(bad), None, "{bad}");
        }
        assert_eq!(grpc_timeout(&HeaderMap::new()), None);
    }

    #[test]
    fn meta_survives_headers() {
        let meta = Meta {
            filter: Some("Meta[\"ä\"] == `+%\n`".into()),
            datacenter: Some("dc2".into()),
            token: Some("secret".into()),
            consistency: Consistency::Stale,
            min_index: 7,
            await_higher: true,
            is_background: true,
            wait: Some(Duration::from_millis(1500)),
            hops: 2,
            from: Some("dc3,dc1".into()),
            source: Some(Box::new(Source {
                address: "fd00::1".parse().ok(),
                node: "büro/1".into(),
            })),
            trace: Trace::parse("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
            idempotency_key: Some(IdempotencyKey::new(7).aged(Duration::from_millis(1500))),
            last_known: Some(Duration::from_secs(72 * 3600)),
            timeout: None,
        };
        let mut headers = HeaderMap::new();
        meta.write(&mut headers);
        assert_eq!(Meta::read(&headers), meta);
        assert!(headers[TOKEN].is_sensitive());
        Meta::default().write(&mut headers);
        assert!(headers.is_empty());
    }

    #[test]
    fn unknown_consistency_is_the_strictest() {
        let mut headers = HeaderMap::new();
        headers.insert(CONSISTENCY, HeaderValue::from_static("sometime"));
        assert_eq!(Meta::read(&headers).consistency, Consistency::Consistent);
    }

    #[test]
    fn what_is_no_call_id_counts_as_absent() {
        let mut headers = HeaderMap::new();
        for bad in ["", "7", "7.0", "00000000000000000000000000000007.", "x.1"] {
            headers.insert(IDEMPOTENCY_KEY, HeaderValue::from_static(bad));
            assert_eq!(IdempotencyKey::from_headers(&headers), None, "{bad}");
        }
        headers.insert(
            IDEMPOTENCY_KEY,
            HeaderValue::from_static("00000000000000000000000000000007.12"),
        );
        assert_eq!(
            IdempotencyKey::from_headers(&headers),
            Some(IdempotencyKey {
                id: 7,
                age: Duration::from_millis(12)
            })
        );
    }

    #[test]
    fn waits_are_bounded() {
        let long = Meta {
            wait: Some(Duration::from_secs(100_000)),
            ..Meta::default()
        };
        assert_eq!(long.wait_time(0.0), MAX_WAIT);
        assert_eq!(Meta::default().wait_time(0.0), DEFAULT_WAIT);
        assert_eq!(
            Meta {
                wait: Some(Duration::from_secs(8)),
                ..Meta::default()
            }
            .wait_time(1.0),
            Duration::from_millis(8500)
        );
    }
}
