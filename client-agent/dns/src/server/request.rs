//! Handles every query that the cache of encoded responses misses, on all five transports.
//!
//! A listener makes a hickory-server [`Request`] of a message with [`parse`], and passes it to
//! [`Handler::handle`]. The request's source and protocol decide all that differs between clients
//! and transports. The listener encodes the reply and applies its own limits.

use std::net::SocketAddr;
use std::time::Instant;

use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::views::Views;
use hickory_net::xfer::Protocol;
use hickory_proto::op::{Edns, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{DNSClass, RecordType};
use hickory_server::server::Request;
use rand::rngs::SmallRng;

use crate::lookup::answer::{QueryContext, Setup};
use crate::lookup::recursor::Dnssec;
use crate::lookup::resolve::{self, ImmediateReply};
use crate::message::padding::{is_padded, pad};
use crate::message::reply::{ClientEdns, Reply, RequestHeader};

/// A query with all that is needed to resolve it and to encode its response.
#[derive(Debug, Clone)]
pub struct ParsedQuery {
    pub header: RequestHeader,
    pub query: Query,
    /// Input for the lookup.
    pub context: QueryContext,
    /// Whether the query was encrypted and padded, so that the response is padded too.
    padded: bool,
}

impl ParsedQuery {
    /// Encodes the response within the size limit of the query's transport.
    pub fn encode(&self, setup: &Setup, reply: &Reply) -> Option<Vec<u8>> {
        let max_bytes = self.context.udp.unwrap_or(usize::from(u16::MAX));
        let mut message = reply
            .encode(&self.header, Some(&self.query), setup.style(), max_bytes)
            .ok()?;
        if self.padded {
            pad(&mut message);
        }
        Some(message)
    }
}

/// The state from which requests are answered without waiting.
pub(crate) struct Handler<'a> {
    pub(crate) setup: &'a Setup,
    pub(crate) views: &'a Views,
    pub(crate) resolver: Option<&'a Resolver>,
    pub(crate) now: Instant,
    /// Unix time in seconds.
    pub(crate) unix: u64,
    /// Upper limit for the payload size that a client announces over UDP; at least 512.
    pub(crate) max_udp_bytes: u16,
    /// Index of the service instance that comes first, modulo their number; `None`: random.
    pub(crate) first_instance: Option<usize>,
}

impl Handler<'_> {
    /// Answers a request from memory. If there is no reply, the query must wait for a view or a
    /// recursor.
    ///
    /// # Errors
    /// The request has not exactly one question. Its response is a header with this code.
    pub(crate) fn handle(
        &self,
        request: &Request,
        rng: &mut SmallRng,
    ) -> Result<(ParsedQuery, Option<ImmediateReply>), ResponseCode> {
        let parsed = self
            .read_query(request)
            .ok_or_else(|| parse_error(request.as_slice()))?;
        let reply = match early_error(self.setup, &parsed) {
            Some(code) => Some(
                Reply {
                    authoritative: false,
                    ..Reply::empty(code)
                }
                .into(),
            ),
            None => resolve::cached(
                self.setup,
                self.views,
                self.resolver,
                &parsed.context,
                self.now,
                self.first_instance,
                rng,
            ),
        };
        Ok((parsed, reply))
    }

    /// Extracts the query of a request; `None`: it has not exactly one question.
    pub(crate) fn read_query(&self, request: &Request) -> Option<ParsedQuery> {
        let query = request.request_info().ok()?.query.original();
        let metadata = &request.metadata;
        let is_udp = request.protocol() == Protocol::Udp;
        let is_encrypted = !is_udp && request.protocol() != Protocol::Tcp;

        let max_payload = if is_udp { self.max_udp_bytes } else { u16::MAX };
        let header = RequestHeader {
            id: metadata.id,
            op_code: metadata.op_code,
            recursion_desired: metadata.recursion_desired,
            checking_disabled: metadata.checking_disabled,
            edns: request
                .edns
                .as_ref()
                .map(|edns| client_edns(edns, max_payload)),
        };
        let context = QueryContext {
            owner: query.name().clone(),
            qtype: query.query_type(),
            udp: is_udp.then(|| header.max_udp_bytes()),
            edns: header.edns.is_some(),
            unix: self.unix,
            local: uses_virtual_addresses(self.setup, request.src())
                && !is_for_another_machine(&header),
            from: Some(
                header
                    .client()
                    .filter(|ip| !ip.is_unspecified())
                    .unwrap_or(request.src().ip())
                    .to_canonical(),
            ),
            dnssec: Dnssec {
                ok: header.edns.as_ref().is_some_and(|edns| edns.dnssec_ok),
                checking_disabled: metadata.checking_disabled,
                authentic_data: metadata.authentic_data,
            },
        };
        Some(ParsedQuery {
            header,
            query: query.clone(),
            context,
            padded: is_encrypted && is_padded(request.as_slice()),
        })
    }
}

/// Parses a message from a client.
///
/// # Errors
/// The message is malformed. Its response is a header with this code.
pub(crate) fn parse(
    bytes: &[u8],
    client: SocketAddr,
    protocol: Protocol,
) -> Result<Request, ResponseCode> {
    Request::from_bytes(bytes.to_vec(), client, protocol).map_err(|_| parse_error(bytes))
}

/// Whether a client gets virtual addresses for other datacenters: the tunnel is on, and the client
/// runs on this machine.
pub(crate) fn uses_virtual_addresses(setup: &Setup, client: SocketAddr) -> bool {
    setup.tunnel.is_some() && client.ip().to_canonical().is_loopback()
}

/// Whether a listener offers a service to a client on another machine.
pub(crate) fn has_listener(setup: &Setup, client: SocketAddr) -> bool {
    let tunnel = setup
        .tunnel
        .as_ref()
        .filter(|_| !uses_virtual_addresses(setup, client));
    tunnel.is_some_and(|tunnel| tunnel.has_listener_for(client.ip()))
}

/// Whether a resolver forwards the query for a client elsewhere. A subnet of length 0 names nobody.
fn is_for_another_machine(header: &RequestHeader) -> bool {
    let client = header.client().map(|ip| ip.to_canonical());
    client.is_some_and(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

/// The error for a query that is refused before any lookup.
pub(crate) fn early_error(setup: &Setup, parsed: &ParsedQuery) -> Option<ResponseCode> {
    let is_transfer = matches!(parsed.context.qtype, RecordType::AXFR | RecordType::IXFR);
    if (is_transfer || parsed.header.op_code == OpCode::Update)
        && setup.config.zones.contains(&parsed.context.owner)
    {
        return Some(ResponseCode::Refused);
    }
    if parsed.header.op_code != OpCode::Query {
        return Some(ResponseCode::NotImp);
    }
    if parsed
        .header
        .edns
        .as_ref()
        .is_some_and(|edns| edns.version != 0)
    {
        return Some(ResponseCode::BADVERS);
    }
    if !matches!(parsed.query.query_class(), DNSClass::IN | DNSClass::ANY) {
        return Some(ResponseCode::Refused);
    }
    None
}

/// The error for a message that is not a well-formed query. Other opcodes have their own formats.
fn parse_error(bytes: &[u8]) -> ResponseCode {
    if bytes.get(2).is_some_and(|flags| flags & 0x78 != 0) {
        ResponseCode::NotImp
    } else {
        ResponseCode::FormErr
    }
}

/// The client's EDNS options, with a payload size of at most `max_payload`.
fn client_edns(edns: &Edns, max_payload: u16) -> ClientEdns {
    let subnet = match edns.option(EdnsCode::Subnet) {
        Some(EdnsOption::Subnet(subnet)) => Some(*subnet),
        _ => None,
    };
    let payload = edns.max_payload().min(max_payload);
    ClientEdns {
        payload,
        version: edns.version(),
        dnssec_ok: edns.flags().dnssec_ok,
        subnet,
    }
}
