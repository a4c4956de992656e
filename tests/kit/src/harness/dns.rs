//! DNS queries with hickory's codec.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::str::FromStr;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

#[derive(Debug, Clone)]
pub struct Reply {
    pub code: ResponseCode,
    pub answers: Vec<RData>,
    /// The IPv4 addresses in the additional section, with their names.
    pub glue: Vec<(Name, Ipv4Addr)>,
    /// TTL of the first answer, seconds.
    pub ttl: Option<u32>,
}

impl Reply {
    /// The lowest port of the SRV answers whose target has this address, or no known one.
    pub fn port_at(&self, address: Ipv4Addr) -> Option<u16> {
        let port = |record: &RData| {
            let RData::SRV(srv) = record else { return None };
            let known = || self.glue.iter().filter(|(name, _)| *name == srv.target);
            (known().next().is_none() || known().any(|(_, at)| *at == address)).then_some(srv.port)
        };
        self.answers.iter().filter_map(port).min()
    }

    /// Ports of the SRV answers, sorted.
    pub fn ports(&self) -> Vec<u16> {
        let mut ports: Vec<u16> = self
            .answers
            .iter()
            .filter_map(|r| match r {
                RData::SRV(srv) => Some(srv.port),
                _ => None,
            })
            .collect();
        ports.sort_unstable();
        ports
    }
}

/// Sends one query, with a timeout of a minute.
pub fn query(port: u16, name: &str, kind: RecordType) -> Result<Reply, String> {
    query_within(port, name, kind, Duration::from_secs(60))
}

/// As [`query`], with this timeout.
pub fn query_within(
    port: u16,
    name: &str,
    kind: RecordType,
    timeout: Duration,
) -> Result<Reply, String> {
    query_at(([127, 0, 0, 1], port).into(), name, kind, timeout)
}

/// As [`query_within`], to any address of the test's own network.
pub fn query_at(
    at: SocketAddr,
    name: &str,
    kind: RecordType,
    timeout: Duration,
) -> Result<Reply, String> {
    let fail = |e: &dyn std::fmt::Display| e.to_string();
    let own = if at.ip().is_loopback() {
        "127.0.0.1"
    } else {
        "0.0.0.0"
    };
    let socket = UdpSocket::bind((own, 0)).map_err(|e| fail(&e))?;
    socket
        .set_read_timeout(Some(timeout))
        .map_err(|e| fail(&e))?;
    socket.connect(at).map_err(|e| fail(&e))?;
    let id = std::process::id() as u16 ^ at.port();
    socket
        .send(&encode(id, name, kind)?)
        .map_err(|e| fail(&e))?;
    let mut buffer = [0u8; 65_535];
    let n = socket.recv(&mut buffer).map_err(|e| fail(&e))?;
    decode(id, &buffer[..n])
}

/// Sends one query over a new TCP connection to this machine, as a resolver does after a truncated answer.
pub fn query_over_tcp(port: u16, name: &str, kind: RecordType) -> Result<Reply, String> {
    let query = encode(port, name, kind)?;
    let exchange = || -> std::io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        stream.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat())?;
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        let mut reply = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut reply)?;
        Ok(reply)
    };
    decode(port, &exchange().map_err(|e| e.to_string())?)
}

fn encode(id: u16, name: &str, kind: RecordType) -> Result<Vec<u8>, String> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = Name::from_str(name).map_err(|e| e.to_string())?;
    message.add_query(Query::query(name, kind));
    message.to_vec().map_err(|e| e.to_string())
}

fn decode(id: u16, bytes: &[u8]) -> Result<Reply, String> {
    let reply = Message::from_vec(bytes).map_err(|e| e.to_string())?;
    if reply.metadata.id != id {
        return Err("an answer to another question".into());
    }
    let ttl = reply.answers.first().map(|record| record.ttl);
    let answers = reply.answers.iter().map(|r| r.data.clone()).collect();
    let glue = reply
        .additionals
        .iter()
        .filter_map(|record| match &record.data {
            RData::A(address) => Some((record.name.clone(), address.0)),
            _ => None,
        });
    Ok(Reply {
        glue: glue.collect(),
        code: reply.metadata.response_code,
        answers,
        ttl,
    })
}
