//! Response rate limiting against reflection and amplification, since UDP queries may have a
//! spoofed source address.
//!
//! Until a source has proven its address, its responses are limited in size relative to the query
//! and in number per second for its network, and it gets none to ANY. At a limit, the response is
//! truncated (TC) and no longer than the query: a real client retries over TCP and loses only a
//! round trip. A cookie ([`cookie`]) proves the address and lifts these limits.
//!
//! Trusted networks have no limits. By default, these are the networks that the Internet does not
//! route, since a response to them cannot reach a victim there.

pub mod cookie;
pub mod rate;

use std::net::IpAddr;
use std::time::Duration;

use causeway_util::network;
use causeway_util::network::Network;
use cookie::{CookieSigner, CookieStatus};
use rate::Rates;

use super::message::layout::Layout;
use super::message::reply::MAX_UDP;

/// Query type for all records.
const ANY: u16 = 255;
/// Ports of old services that answer any packet (echo, chargen and others), so that they would
/// exchange packets with this agent forever.
const ECHO_PORTS: [u16; 6] = [0, 7, 13, 17, 19, 37];

/// Loopback, private, shared (RFC 6598) and link-local addresses.
const PRIVATE_NETWORKS: [&str; 9] = [
    "127.0.0.0/8",
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",
    "169.254.0.0/16",
    "::1/128",
    "fc00::/7",
    "fe80::/10",
];

/// Limits for untrusted sources. A reload may change them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a response in bytes, regardless of the client's EDNS: one that crosses the
    /// Internet without fragmentation.
    pub max_size: u16,
    /// Maximum ratio of a response's size to the query's; 0: unlimited. Does not apply to clients
    /// with a valid cookie.
    pub amplification: u32,
    /// Maximum number of responses per second to a network; 0: unlimited. Does not apply to clients
    /// with a valid cookie.
    pub rate: u32,
    /// Networks without these limits.
    pub trusted: Vec<Network>,
}

impl Default for Limits {
    fn default() -> Self {
        let trusted = PRIVATE_NETWORKS
            .into_iter()
            .filter_map(network::parse)
            .collect();
        Self {
            max_size: 1232,
            amplification: 10,
            rate: 500,
            trusted,
        }
    }
}

impl Limits {
    /// Whether a source has no limits.
    pub fn trusts(&self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        self.trusted.iter().any(|network| network.contains(&ip))
    }
}

/// Whether a client may use this port.
pub fn is_client_port(port: u16) -> bool {
    !ECHO_PORTS.contains(&port)
}

/// Limits for the response to one packet from an untrusted source.
#[derive(Debug, Clone)]
pub struct ClientLimit {
    layout: Option<Layout>,
    query_bytes: usize,
    cookie: CookieStatus,
    limits: SizeLimits,
}

#[derive(Debug, Clone, Copy)]
struct SizeLimits {
    max_size: u16,
    amplification: u32,
}

/// Why a response over UDP was truncated, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitReason {
    /// Rate limit of the network.
    Rate,
    /// Size relative to the query.
    Size,
    /// Query type ANY.
    Any,
}

impl LimitReason {
    /// All reasons with their labels in metrics.
    pub const ALL: [(Self, &'static str); 3] = [
        (Self::Rate, "rate"),
        (Self::Size, "size"),
        (Self::Any, "any"),
    ];
}

/// Decision about a packet before it is parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Answer it, in at most this number of bytes.
    Answer(u16),
    /// Answer with [`ClientLimit::truncate`].
    Truncate(LimitReason),
    /// Answer with FORMERR.
    Malformed,
    /// Do not answer.
    Drop,
}

/// Rate limits and cookies of untrusted sources, shared by all workers.
#[derive(Debug)]
pub struct ResponseLimiter {
    rates: Rates,
    signer: CookieSigner,
}

impl ResponseLimiter {
    /// Creates a limiter. `random`: unpredictable random numbers.
    pub fn new(random: [u64; 4]) -> Self {
        let [a, b, c, d] = random;
        Self {
            rates: Rates::new((a, b)),
            signer: CookieSigner::new((c, d)),
        }
    }

    /// Decides about a packet. `now`: time since any fixed origin; `unix`: Unix time in seconds.
    pub fn admit(
        &self,
        packet: &[u8],
        from: IpAddr,
        now: Duration,
        unix: u64,
        limits: &Limits,
    ) -> (Admission, ClientLimit) {
        let layout = super::message::layout::read(packet);
        let options = layout
            .as_ref()
            .and_then(|l| l.opt.as_ref())
            .and_then(|opt| packet.get(opt.options.clone()));
        let seconds = u32::try_from(unix & u64::from(u32::MAX)).unwrap_or_default();
        let cookie = self
            .signer
            .verify(options.unwrap_or_default(), from, seconds);

        let entry = match (cookie, &layout) {
            // A response. Answering responses could start an endless exchange between two servers
            // if the source is spoofed.
            _ if packet.get(2).is_none_or(|flags| flags & 0x80 != 0) => Admission::Drop,
            (CookieStatus::Malformed, _) => Admission::Malformed,
            (CookieStatus::Proven(_), _) => Admission::Answer(limits.max_size),
            _ if !self.rates.take(from, now, limits.rate) => {
                if layout.is_some() {
                    Admission::Truncate(LimitReason::Rate)
                } else {
                    Admission::Drop
                }
            }
            (_, Some(layout)) if layout.qtype == ANY => Admission::Truncate(LimitReason::Any),
            _ => Admission::Answer(limits.max_size),
        };

        let limits = SizeLimits {
            max_size: limits.max_size,
            amplification: limits.amplification,
        };
        (
            entry,
            ClientLimit {
                layout,
                query_bytes: packet.len(),
                cookie,
                limits,
            },
        )
    }
}

impl ClientLimit {
    /// Replaces a response by a truncated one. `question`: the query's packet.
    pub fn truncate(&self, question: &[u8], answer: &mut Vec<u8>) {
        match &self.layout {
            Some(layout) => {
                super::message::layout::truncated(question, layout, self.limits.max_size, answer)
            }
            None => answer.clear(),
        }
        self.add_cookie(answer);
    }

    /// Applies the limits to a response and adds the cookie. Returns the reason if the response is
    /// truncated. `question`: the query's packet.
    pub fn apply(&self, question: &[u8], answer: &mut Vec<u8>) -> Option<LimitReason> {
        let times = usize::try_from(self.limits.amplification).unwrap_or(usize::MAX);
        let max_bytes = if times == 0 {
            usize::MAX
        } else {
            self.query_bytes.saturating_mul(times)
        };
        if answer.len() > max_bytes && !matches!(self.cookie, CookieStatus::Proven(_)) {
            // Some resolvers never retry over TCP (musl before 1.2.4). They get the records that
            // fit.
            match super::message::layout::truncate(answer, max_bytes) {
                Some(false) => {}
                Some(true) => {
                    self.add_cookie(answer);
                    return Some(LimitReason::Size);
                }
                None => {
                    self.truncate(question, answer);
                    return Some(LimitReason::Size);
                }
            }
        }
        self.add_cookie(answer);
        None
    }

    /// Adds the cookie, unless the response would become too large.
    fn add_cookie(&self, answer: &mut Vec<u8>) {
        let (CookieStatus::Unproven(option) | CookieStatus::Proven(option)) = &self.cookie else {
            return;
        };
        let theirs = self
            .layout
            .as_ref()
            .and_then(|l| l.opt.as_ref())
            .map_or(512, |opt| opt.size);
        let max_bytes = theirs
            .clamp(512, MAX_UDP)
            .min(self.limits.max_size.max(512));
        if answer.len() + cookie::OPTION_BYTES <= usize::from(max_bytes) {
            super::message::layout::add_option(answer, option);
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
    use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    fn question(kind: RecordType, cookie: Option<&[u8]>) -> Vec<u8> {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(
            Name::from_ascii("web.service.consul.").unwrap(),
            kind,
        ));
        if let Some(cookie) = cookie {
            let mut edns = Edns::new();
            edns.set_max_payload(4096)
                .options_mut()
                .insert(EdnsOption::Unknown(10, cookie.to_vec()));
            message.set_edns(edns);
        }
        message.to_vec().unwrap()
    }

    fn answer(to: &[u8], len: usize) -> Vec<u8> {
        let mut message = Message::from_vec(to).unwrap();
        message.metadata.message_type = MessageType::Response;
        message.edns = message.edns.map(|_| Edns::new());
        let mut bytes = message.to_vec().unwrap();
        // Fills the space before OPT with a record.
        let opt = if message.edns.is_some() { 11 } else { 0 };
        let at = bytes.len() - opt;
        let more = len - bytes.len();
        let head = [
            &[0, 0, 16, 0, 1, 0, 0, 0, 0][..],
            &u16::try_from(more - 11).unwrap().to_be_bytes(),
        ]
        .concat();
        bytes.splice(at..at, [head, vec![0; more - 11]].concat());
        bytes[7] = 1;
        bytes
    }

    fn cookie_of(answer: &[u8]) -> Option<Vec<u8>> {
        match Message::from_vec(answer)
            .unwrap()
            .edns?
            .option(EdnsCode::Cookie)?
        {
            EdnsOption::Unknown(_, bytes) => Some(bytes.clone()),
            _ => None,
        }
    }

    const FROM: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn answers_are_bounded_by_their_question_until_a_cookie_comes() {
        let limiter = ResponseLimiter::new([1, 2, 3, 4]);
        let limits = Limits::default();
        let enter = |packet: &[u8]| limiter.admit(packet, FROM, Duration::ZERO, 1000, &limits);
        let plain = question(RecordType::A, None);
        for (len, fits) in [(plain.len() * 10, true), (plain.len() * 10 + 1, false)] {
            let (entry, client_limit) = enter(&plain);
            assert_eq!(entry, Admission::Answer(1232));
            let mut bytes = answer(&plain, len);
            assert_eq!(
                client_limit.apply(&plain, &mut bytes).is_none(),
                fits,
                "{len}"
            );
            assert_eq!(bytes.len() == len, fits);
            assert!(
                fits || (bytes.len() <= plain.len()
                    && Message::from_vec(&bytes).unwrap().metadata.truncation)
            );
        }
        // The first response brings a cookie, which lifts the limits.
        let first = question(RecordType::A, Some(&[5; 8]));
        let (_, client_limit) = enter(&first);
        let mut bytes = answer(&first, 1200);
        assert_eq!(
            client_limit.apply(&first, &mut bytes),
            Some(LimitReason::Size)
        );
        assert!(
            bytes.len() <= first.len() * 2,
            "{} for {}",
            bytes.len(),
            first.len()
        );
        let cookie = cookie_of(&bytes).unwrap();
        let second = question(RecordType::ANY, Some(&cookie));
        let (entry, client_limit) = enter(&second);
        assert_eq!(entry, Admission::Answer(1232));
        let mut bytes = answer(&second, 1200);
        assert_eq!(
            (client_limit.apply(&second, &mut bytes), bytes.len()),
            (None, 1228),
            "ANY as well, and it is renewed"
        );
        assert_eq!(cookie_of(&bytes), Some(cookie));
        let mut full = answer(&second, 1210);
        assert_eq!(
            (client_limit.apply(&second, &mut full), full.len()),
            (None, 1210),
            "never more than fits"
        );
    }

    /// Resolvers that never retry over TCP get what fits, within the limit for unproven addresses.
    #[test]
    fn what_is_too_large_is_cut() {
        use hickory_proto::rr::rdata::{A, TXT};
        use hickory_proto::rr::{RData, Record};
        let limiter = ResponseLimiter::new([1, 2, 3, 4]);
        let limits = Limits::default();
        for (addresses, edns, whole) in [
            (3, false, true),
            (3, true, true),
            (40, false, false),
            (40, true, false),
        ] {
            let request = question(RecordType::A, edns.then_some(&[5; 8]));
            let mut message = Message::from_vec(&request).unwrap();
            let name = message.queries[0].name().clone();
            message.metadata.message_type = MessageType::Response;
            message.edns = message.edns.map(|_| Edns::new());
            for i in 0..addresses {
                message.add_answer(Record::from_rdata(
                    name.clone(),
                    0,
                    RData::A(A::new(10, 0, 0, i)),
                ));
                let text = TXT::try_new(
                    vec!["a text about a node that is long enough to be in the way".as_bytes(); 3]
                        .into_iter(),
                );
                message.add_additional(Record::from_rdata(
                    name.clone(),
                    0,
                    RData::TXT(text.unwrap()),
                ));
            }
            let (_, client_limit) = limiter.admit(&request, FROM, Duration::ZERO, 1000, &limits);
            let mut bytes = message.to_vec().unwrap();
            assert_eq!(
                client_limit.apply(&request, &mut bytes),
                (!whole).then_some(LimitReason::Size)
            );
            assert!(
                bytes.len() <= request.len() * 10 + cookie::OPTION_BYTES,
                "{} for {}",
                bytes.len(),
                request.len()
            );
            let left = Message::from_vec(&bytes).unwrap();
            assert_eq!(
                (left.metadata.truncation, left.edns.is_some()),
                (!whole, edns)
            );
            assert!(if whole {
                left.answers.len() == 3
            } else {
                (15..40).contains(&left.answers.len())
            });
        }
    }

    /// Otherwise, two servers could answer each other forever.
    #[test]
    fn an_answer_is_not_answered() {
        let limits = Limits {
            rate: 2,
            ..Limits::default()
        };
        let limiter = ResponseLimiter::new([1, 2, 3, 4]);
        for kind in [
            RecordType::ANY,
            RecordType::A,
            RecordType::A,
            RecordType::A,
            RecordType::A,
        ] {
            let request = question(kind, None);
            let (_, client_limit) = limiter.admit(&request, FROM, Duration::ZERO, 1000, &limits);
            let mut short = Vec::new();
            client_limit.truncate(&request, &mut short);
            assert_eq!(
                limiter.admit(&short, FROM, Duration::ZERO, 1000, &limits).0,
                Admission::Drop
            );
        }
    }

    #[test]
    fn a_network_that_has_had_its_share_is_sent_to_tcp() {
        let limiter = ResponseLimiter::new([1, 2, 3, 4]);
        let limits = Limits {
            rate: 10,
            ..Limits::default()
        };
        let enter = |packet: &[u8]| limiter.admit(packet, FROM, Duration::ZERO, 1000, &limits);
        let begun = question(RecordType::A, Some(&[5; 8]));
        for _ in 0..10 {
            assert_eq!(enter(&begun).0, Admission::Answer(1232));
        }
        let (entry, client_limit) = enter(&begun);
        assert_eq!(entry, Admission::Truncate(LimitReason::Rate));
        let mut out = Vec::new();
        client_limit.truncate(&begun, &mut out);
        assert!(Message::from_vec(&out).unwrap().metadata.authoritative);
        let proven = question(RecordType::A, Some(&cookie_of(&out).unwrap()));
        assert!(
            (0..100).all(|_| enter(&proven).0 == Admission::Answer(1232)),
            "a valid cookie lifts the rate limit"
        );
        assert_eq!(
            enter(&begun[..20]).0,
            Admission::Drop,
            "and what is no question gets nothing"
        );
    }

    #[test]
    fn what_is_no_cookie_is_no_question_and_any_goes_to_tcp() {
        let limiter = ResponseLimiter::new([1, 2, 3, 4]);
        let limits = Limits {
            rate: 0,
            amplification: 0,
            ..Limits::default()
        };
        let enter = |packet: &[u8]| limiter.admit(packet, FROM, Duration::ZERO, 1000, &limits);
        assert_eq!(
            enter(&question(RecordType::A, Some(&[5; 7]))).0,
            Admission::Malformed
        );
        assert_eq!(
            enter(&question(RecordType::ANY, None)).0,
            Admission::Truncate(LimitReason::Any)
        );
        let plain = question(RecordType::A, None);
        let (entry, client_limit) = enter(&plain);
        let mut bytes = answer(&plain, 1232);
        assert_eq!(
            (entry, client_limit.apply(&plain, &mut bytes)),
            (Admission::Answer(1232), None),
            "no bounds are set"
        );
        assert_eq!(
            enter(&[0; 3]).0,
            Admission::Answer(1232),
            "the parser decides about it"
        );
    }

    #[test]
    fn trusted_networks_and_client_ports() {
        let limits = Limits::default();
        for (ip, trusted) in [
            ("127.9.9.9", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("10.0.0.1", true),
            ("172.17.0.2", true),
            ("fd12::1", true),
            ("172.32.0.1", false),
            ("192.0.2.1", false),
            ("2001:db8::1", false),
            ("::2", false),
        ] {
            assert_eq!(limits.trusts(ip.parse().unwrap()), trusted, "{ip}");
        }
        assert!(
            is_client_port(53)
                && is_client_port(40000)
                && !is_client_port(0)
                && !is_client_port(19)
        );
    }
}
