//! Encodes a response, truncated to the client's limit.

use std::net::IpAddr;

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::wire::{Section, Writer};

/// Extended DNS errors (RFC 8914) in responses of this agent.
pub mod ede {
    /// The text has the reason.
    pub const OTHER: u16 = 0;
    /// The data may be out of date.
    pub const STALE_ANSWER: u16 = 3;
    /// The token does not allow access.
    pub const PROHIBITED: u16 = 18;
    /// No server of the datacenter can be reached.
    pub const NO_REACHABLE_AUTHORITY: u16 = 22;
    /// The datacenter is unreachable, and the stored data is too old.
    pub const NETWORK_ERROR: u16 = 23;

    /// Each with its name in RFC 8914, its response code and its meaning, for the reference page.
    pub const ALL: &[(u16, &str, &str, &str)] = &[
        (
            OTHER,
            "Other Error",
            "SERVFAIL",
            "The name needs a virtual address that the agent cannot give, or its \
             `service-resolver` leads nowhere. The text says why.",
        ),
        (
            STALE_ANSWER,
            "Stale Answer",
            "NOERROR",
            "The datacenter's servers cannot be reached: this is what was known last, and the \
             text says how old it is.",
        ),
        (
            PROHIBITED,
            "Prohibited",
            "NXDOMAIN",
            "The token or the request was refused. A name that a valid token may not read has no such code.",
        ),
        (
            NO_REACHABLE_AUTHORITY,
            "No Reachable Authority",
            "SERVFAIL",
            "No server of the datacenter can be reached, and nothing is known of the name.",
        ),
        (
            NETWORK_ERROR,
            "Network Error",
            "SERVFAIL",
            "What is known of the datacenter is older than `federation.stale_if_unreachable`.",
        ),
    ];
}

/// Maximum UDP payload size that a client may request (as in Consul, 65535 without headers).
pub const MAX_UDP: u16 = 65467;

/// EDNS options of the client (RFC 6891).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientEdns {
    /// UDP payload size, as sent.
    pub payload: u16,
    /// EDNS version.
    pub version: u8,
    /// DNSSEC OK.
    pub dnssec_ok: bool,
    /// Client subnet.
    pub subnet: Option<ClientSubnet>,
}

/// Header fields that a response copies from its query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestHeader {
    /// Message ID.
    pub id: u16,
    /// Opcode.
    pub op_code: OpCode,
    /// Recursion desired (RD).
    pub recursion_desired: bool,
    /// Checking disabled (CD).
    pub checking_disabled: bool,
    /// EDNS options, if the client supports EDNS.
    pub edns: Option<ClientEdns>,
}

impl RequestHeader {
    /// The client's address that a resolver forwards with the query, if any.
    pub fn client(&self) -> Option<IpAddr> {
        self.edns.as_ref()?.subnet.map(|subnet| subnet.addr())
    }

    /// Maximum size of a response over UDP.
    pub fn max_udp_bytes(&self) -> usize {
        self.edns
            .as_ref()
            .map_or(512, |e| usize::from(e.payload.clamp(512, MAX_UDP)))
    }
}

/// Options for encoding responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Style {
    /// Whether names are compressed.
    pub compress: bool,
    /// Whether TC is set when answers are left out.
    pub truncate: bool,
    /// Whether RA is set.
    pub recursion_available: bool,
}

/// A response before encoding.
#[derive(Debug, Clone, PartialEq)]
pub struct Reply {
    /// Response code.
    pub code: ResponseCode,
    /// Authoritative answer (AA).
    pub authoritative: bool,
    /// Authentic data (AD): an upstream resolver has validated it.
    pub authentic: bool,
    /// Answer section.
    pub answers: Vec<Record>,
    /// Authority section.
    pub authorities: Vec<Record>,
    /// Additional section. Each record has the index of the answer that it belongs to.
    pub glue: Vec<(usize, Record)>,
    /// Extended DNS error.
    pub ede: Option<u16>,
    /// Text of the extended error; may be empty.
    pub ede_text: String,
    /// Whether answers were already left out.
    pub truncated: bool,
    /// Whether the answers are sent completely or not at all, even though they are authoritative.
    pub indivisible: bool,
    /// Whether the response is valid only for the client's subnet.
    pub by_client: bool,
    /// A name whose addresses the response should include.
    pub follow: Option<Name>,
}

impl Reply {
    /// A response without records.
    pub fn empty(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: true,
            authentic: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            glue: Vec::new(),
            ede: None,
            ede_text: String::new(),
            truncated: false,
            indivisible: false,
            by_client: false,
            follow: None,
        }
    }

    /// Time to live in seconds. For negative responses, the SOA record determines it (RFC 2308,
    /// section 5).
    pub fn ttl(&self) -> u32 {
        let records = if self.answers.is_empty() {
            &self.authorities
        } else {
            &self.answers
        };
        let ttl = |record: &Record| match &record.data {
            RData::SOA(soa) => soa.minimum.min(record.ttl),
            _ => record.ttl,
        };
        // A chain of CNAMEs may end in a negative response.
        let soa = self
            .authorities
            .iter()
            .filter(|record| record.record_type() == RecordType::SOA);
        records.iter().chain(soa).map(ttl).min().unwrap_or(0)
    }

    /// Whether the client needs all answers: those of static zones and recursors. Of a service's
    /// instances, a part is enough.
    pub fn is_indivisible(&self) -> bool {
        self.indivisible || !self.authoritative
    }

    /// Header of the message.
    pub fn metadata(&self, header: &RequestHeader, style: Style, truncated: bool) -> Metadata {
        let mut metadata = Metadata::new(header.id, MessageType::Response, header.op_code);
        metadata.authoritative = self.authoritative;
        metadata.authentic_data = self.authentic;
        // Clients need complete record sets of other zones. For service instances,
        // `enable_truncate` decides.
        metadata.truncation = truncated && (style.truncate || self.is_indivisible());
        metadata.recursion_desired = header.recursion_desired;
        metadata.recursion_available = style.recursion_available;
        metadata.checking_disabled = header.checking_disabled;
        metadata.response_code = self.code;
        metadata
    }

    /// OPT record of the message, if the client sent one.
    pub fn edns(&self, header: &RequestHeader) -> Option<Edns> {
        let client = header.edns.as_ref()?;
        let mut edns = Edns::new();
        edns.set_max_payload(client.payload)
            .set_dnssec_ok(client.dnssec_ok);
        if let Some(subnet) = client.subnet {
            let scope = if self.by_client {
                subnet.source_prefix()
            } else {
                0
            };
            let echo = ClientSubnet::new(subnet.addr(), subnet.source_prefix(), scope);
            edns.options_mut().insert(EdnsOption::Subnet(echo));
        }
        if let Some(code) = self.ede {
            let value = [&code.to_be_bytes(), self.ede_text.as_bytes()].concat();
            edns.options_mut().insert(EdnsOption::Unknown(15, value));
        }
        Some(edns)
    }

    /// Encodes the response in at most `max_bytes` bytes. Leaves out nodes' metadata first, then
    /// answers from the end with their glue. Fails only if the question alone does not fit.
    pub fn encode(
        &self,
        header: &RequestHeader,
        query: Option<&Query>,
        style: Style,
        max_bytes: usize,
    ) -> Result<Vec<u8>, ProtoError> {
        let write = |answers, text, truncated| {
            self.write(
                header,
                query,
                style,
                max_bytes,
                Sections {
                    answers,
                    text,
                    truncated,
                },
            )
        };
        let mut written = match write(self.answers.len(), true, self.truncated)? {
            Ok(whole) => return Ok(whole),
            Err(written) => written,
        };
        if self
            .glue
            .iter()
            .any(|(_, record)| record.record_type() == RecordType::TXT)
        {
            written = match write(self.answers.len(), false, self.truncated)? {
                Ok(bare) => return Ok(bare),
                Err(written) => written,
            };
        }

        let mut best = match write(0, false, true)? {
            Ok(none) => none,
            Err(_) => {
                // Authority records and the extended error can be too long as well.
                let Self {
                    authoritative,
                    authentic,
                    indivisible,
                    by_client,
                    ..
                } = *self;
                let bare = Self {
                    authoritative,
                    authentic,
                    indivisible,
                    by_client,
                    ..Self::empty(self.code)
                };
                let written = bare.write(
                    header,
                    query,
                    style,
                    max_bytes,
                    Sections {
                        answers: 0,
                        text: false,
                        truncated: true,
                    },
                )?;
                written.map_err(|_| ProtoError::Message("the question alone does not fit"))?
            }
        };
        // As in Consul, answers of other zones are complete or absent.
        if self.is_indivisible() {
            return Ok(best);
        }

        // Starts with the number that fitted before the limit. It is right unless glue follows.
        let mut fits = 0;
        let mut fails = self.answers.len().min(written + 1);
        let mut next = written;
        while fits + 1 < fails {
            let answers = next.clamp(fits + 1, fails - 1);
            match write(answers, false, true)? {
                Ok(bytes) => (fits, best) = (answers, bytes),
                Err(_) => fails = answers,
            }
            next = fits + (fails - fits) / 2;
        }
        Ok(best)
    }

    /// The message or, if it exceeds the limit, the number of answers that fitted.
    fn write(
        &self,
        header: &RequestHeader,
        query: Option<&Query>,
        style: Style,
        max_bytes: usize,
        part: Sections,
    ) -> Result<Result<Vec<u8>, usize>, ProtoError> {
        let edns = self.edns(header).map(|mut edns| {
            edns.set_rcode_high(self.code.high());
            edns
        });
        let names = if style.compress {
            2 + part.answers + self.glue.len()
        } else {
            0
        };
        let mut writer = Writer::new(max_bytes, names, edns.as_ref())?;
        if let Some(query) = query {
            writer.question(query);
        }

        for (written, record) in self.answers.iter().take(part.answers).enumerate() {
            if !writer.record(Section::Answer, record)? {
                return Ok(Err(written));
            }
        }

        let glue = self.glue.iter().filter(|(answer_index, record)| {
            (*answer_index < part.answers || self.answers.is_empty())
                && (part.text || record.record_type() != RecordType::TXT)
        });
        let authorities = self
            .authorities
            .iter()
            .map(|record| (Section::Authority, record));
        for (section, record) in
            authorities.chain(glue.map(|(_, record)| (Section::Additional, record)))
        {
            if !writer.record(section, record)? {
                return Ok(Err(part.answers));
            }
        }

        if !writer.fits() {
            return Ok(Err(part.answers));
        }
        writer
            .finish(self.metadata(header, style, part.truncated))
            .map(Ok)
    }
}

#[derive(Clone, Copy)]
struct Sections {
    answers: usize,
    text: bool,
    truncated: bool,
}
