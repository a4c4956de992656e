//! Recovery from a permanent loss of quorum. An operator lists the remaining servers in
//! `raft/peers.json` of a stopped server. At its next start they become the voters, whatever the
//! log says.
//!
//! Both of Consul's formats are read: a list of objects (`id` is the node ID, `address` that of the
//! RPC, `non_voter`), and the older list of addresses. The file is deleted once the log contains
//! the change.
//!
//! A voter must have a copy of the log, so only servers of the last configuration may be listed;
//! others join by themselves once there is a leader. Entries that were in the log and
//! unacknowledged when the quorum was lost count as committed afterwards, as in Consul.
//!
//! This module parses and checks the file; [`peers_file`] reads it and writes the log.

pub mod peers_file;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

use serde_json::Value;

use super::types::{Membership, Peer};

/// Name of the file, in Raft's directory.
pub const FILE: &str = "peers.json";
/// Longest file that is read, bytes.
pub const MAX_FILE_BYTES: u64 = 1 << 20;

/// Why a server does not start with its `peers.json`. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("{path} is not used, and nothing was changed: {reason}")]
pub struct RecoveryError {
    pub path: PathBuf,
    /// What is wrong with it, and the remedy.
    #[source]
    pub reason: Refusal,
}

/// A defect of a `peers.json`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Not the expected JSON.
    #[error(
        "{0}; wanted is [{{\"id\": \"<node ID>\", \"address\": \"ip:port\", \"non_voter\": \
         false}}, ...] or [\"ip:port\", ...]"
    )]
    Malformed(String),
    /// A server is listed twice.
    #[error("it names {0} twice")]
    Twice(String),
    /// This server was never part of a cluster.
    #[error(
        "this server has no data to recover: put the file into a server that was one of the \
         cluster, and remove it here"
    )]
    NoData,
    /// A server is not in the last configuration.
    #[error(
        "it names {0}, which is not among the servers that this one's data knows ({1}): leave it \
         out; it joins by itself once there is a leader"
    )]
    Unknown(String, String),
    /// This server is not listed.
    #[error(
        "it does not name this server ({own}): add it, or move `raft` out of this server's \
         data directory if another is to be recovered"
    )]
    NotOurs {
        /// Its node ID and address.
        own: String,
    },
    /// No voter is listed.
    #[error("none of the servers that it names votes")]
    NoVoter,
}

/// A server listed in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerEntry {
    /// Node ID; `None` in the older format.
    pub id: Option<String>,
    /// Address of its RPC.
    pub address: SocketAddr,
    pub votes: bool,
}

impl std::fmt::Display for PeerEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.id {
            Some(id) => write!(f, "{id} ({})", self.address),
            None => write!(f, "{}", self.address),
        }
    }
}

/// Parses the file in either format.
pub fn parse(text: &str) -> Result<Vec<PeerEntry>, Refusal> {
    let bad = |reason: String| Refusal::Malformed(reason);
    let value: Value =
        serde_json::from_str(text).map_err(|e| bad(format!("it is not JSON ({e})")))?;
    let entries = value
        .as_array()
        .ok_or_else(|| bad("it is not a list".to_owned()))?;
    let mut all: Vec<PeerEntry> = Vec::new();

    for (at, entry) in entries.iter().enumerate() {
        let address = |value: &Value| {
            let text = value
                .as_str()
                .ok_or_else(|| bad(format!("entry {at} has no address")))?;
            text.parse()
                .map_err(|_| bad(format!("{text:?} is not an address with a port")))
        };
        let named = match entry {
            Value::String(_) => PeerEntry {
                id: None,
                address: address(entry)?,
                votes: true,
            },
            Value::Object(fields) => {
                if let Some(other) = fields
                    .keys()
                    .find(|k| !["id", "address", "non_voter"].contains(&k.as_str()))
                {
                    return Err(bad(format!("entry {at} has the key {other:?}")));
                }
                let id = entry["id"].as_str().filter(|id| !id.is_empty());
                let id = id.ok_or_else(|| bad(format!("entry {at} has no id")))?;
                let non_voter = match &entry["non_voter"] {
                    Value::Null => false,
                    Value::Bool(is) => *is,
                    other => return Err(bad(format!("non_voter of entry {at} is {other}"))),
                };
                PeerEntry {
                    id: Some(id.to_owned()),
                    address: address(&entry["address"])?,
                    votes: !non_voter,
                }
            }
            other => return Err(bad(format!("entry {at} is {other}"))),
        };
        if all
            .iter()
            .any(|n| n.address == named.address || (n.id.is_some() && n.id == named.id))
        {
            return Err(Refusal::Twice(named.to_string()));
        }
        all.push(named);
    }
    Ok(all)
}

/// Builds the configuration that the file asks for. `known`: the last one in this server's data.
/// `own`: its Raft ID and node ID.
pub fn plan(
    named: &[PeerEntry],
    known: &Membership,
    own: (u64, &str),
) -> Result<Membership, Refusal> {
    let everyone: BTreeMap<u64, &Peer> = known.nodes().map(|(id, peer)| (*id, peer)).collect();
    if everyone.is_empty() {
        return Err(Refusal::NoData);
    }

    let voters: BTreeSet<u64> = known.voter_ids().collect();
    let mut peers = BTreeMap::new();
    let mut votes = BTreeSet::new();
    for one in named {
        let is = |peer: &Peer| match &one.id {
            Some(id) => peer.uuid.eq_ignore_ascii_case(id),
            None => peer.address.parse() == Ok(one.address),
        };
        // A server that lost its data has rejoined under another Raft ID, and its old one may still
        // be listed.
        let found = everyone
            .iter()
            .filter(|(_, peer)| is(peer))
            .max_by_key(|(id, _)| (**id == own.0, voters.contains(id)))
            .map(|(id, peer)| (*id, *peer));
        let Some((id, peer)) = found else {
            let all: Vec<String> = everyone
                .values()
                .map(|p| format!("{} {} {}", p.node, p.uuid, p.address))
                .collect();
            return Err(Refusal::Unknown(one.to_string(), all.join(", ")));
        };
        peers.insert(
            id,
            Peer {
                address: one.address.to_string(),
                ..peer.clone()
            },
        );
        if one.votes {
            votes.insert(id);
        }
    }

    if !peers.contains_key(&own.0) {
        let address = everyone
            .get(&own.0)
            .map_or("unknown", |peer| peer.address.as_str());
        return Err(Refusal::NotOurs {
            own: format!("{} at {address}", own.1),
        });
    }
    if votes.is_empty() {
        return Err(Refusal::NoVoter);
    }
    // Every voter is among the peers here.
    Membership::new(vec![votes], peers).map_err(|e| Refusal::Malformed(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "adf4238a-882b-9ddc-4a9d-5b6758e4159e";
    const B: &str = "8b6dda82-3103-11e7-93ae-92361f002671";

    fn known() -> Membership {
        let peer = |node: &str, uuid: &str, n: u8| Peer {
            node: node.into(),
            uuid: uuid.into(),
            address: format!("10.1.0.{n}:8300"),
        };
        let peers = BTreeMap::from([
            (1, peer("a", A, 1)),
            (2, peer("b", B, 2)),
            (3, peer("c", "cc", 3)),
        ]);
        Membership::new(vec![BTreeSet::from([1, 2, 3])], peers).unwrap()
    }

    /// Voters, and the addresses of all servers.
    type Planned = (Vec<u64>, Vec<(u64, String)>);

    fn planned(text: &str) -> Result<Planned, Refusal> {
        let membership = plan(&parse(text)?, &known(), (1, A))?;
        let peers = membership
            .nodes()
            .map(|(id, p)| (*id, p.address.clone()))
            .collect();
        Ok((membership.voter_ids().collect(), peers))
    }

    #[test]
    fn both_forms_are_read() {
        let one = vec![(1, "10.1.0.1:8300".to_owned())];
        assert_eq!(planned(r#"["10.1.0.1:8300"]"#), Ok((vec![1], one.clone())));
        let objects =
            format!(r#"[{{"id": "{A}", "address": "10.1.0.1:8300", "non_voter": false}}]"#);
        assert_eq!(planned(&objects), Ok((vec![1], one)));
        // With a changed address, and a second server that does not vote.
        let moved = format!(
            r#"[{{"id": "{A}", "address": "10.9.0.1:8300"}}, {{"id": "{B}", "address": "10.1.0.2:8300", "non_voter": true}}]"#
        );
        let both = vec![
            (1, "10.9.0.1:8300".to_owned()),
            (2, "10.1.0.2:8300".to_owned()),
        ];
        assert_eq!(planned(&moved), Ok((vec![1], both)));
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        for (text, expected) in [
            ("", "it is not JSON"),
            ("{}", "it is not a list"),
            ("[1]", "entry 0 is 1"),
            (r#"["10.1.0.1"]"#, "is not an address with a port"),
            (r#"[{"address": "10.1.0.1:8300"}]"#, "entry 0 has no id"),
            (r#"[{"id": "x"}]"#, "entry 0 has no address"),
            (
                r#"[{"id": "x", "address": "10.1.0.1:8300", "non_voter": "no"}]"#,
                "non_voter of entry 0",
            ),
            (
                r#"[{"id": "x", "address": "10.1.0.1:8300", "nonvoter": true}]"#,
                "the key \"nonvoter\"",
            ),
            (
                r#"["10.1.0.1:8300", "10.1.0.1:8300"]"#,
                "it names 10.1.0.1:8300 twice",
            ),
            (
                r#"["10.1.0.2:8300"]"#,
                "it does not name this server (adf4238a-882b-9ddc-4a9d-5b6758e4159e at \
                 10.1.0.1:8300)",
            ),
            ("[]", "it does not name this server"),
            (
                r#"["10.1.0.1:8300", "10.1.0.9:8300"]"#,
                "it names 10.1.0.9:8300, which is not among the servers",
            ),
        ] {
            let reason = planned(text).unwrap_err().to_string();
            assert!(reason.contains(expected), "{text}: {reason}");
        }

        let nobody = format!(r#"[{{"id": "{A}", "address": "10.1.0.1:8300", "non_voter": true}}]"#);
        assert_eq!(planned(&nobody), Err(Refusal::NoVoter));
        let here = parse(r#"["10.1.0.1:8300"]"#).unwrap();
        assert_eq!(
            plan(&here, &Membership::default(), (1, A)),
            Err(Refusal::NoData)
        );
    }

    #[test]
    fn of_two_lives_of_a_server_ours_is_meant() {
        let peer = |n: u8| Peer {
            node: "a".into(),
            uuid: A.into(),
            address: format!("10.1.0.{n}:8300"),
        };
        let known = Membership::new(
            vec![BTreeSet::from([1, 2])],
            BTreeMap::from([(1, peer(1)), (2, peer(1))]),
        )
        .unwrap();
        let named = parse(r#"["10.1.0.1:8300"]"#).unwrap();
        assert_eq!(
            plan(&named, &known, (1, A))
                .unwrap()
                .voter_ids()
                .collect::<Vec<_>>(),
            [1]
        );
        assert_eq!(
            plan(&named, &known, (2, A))
                .unwrap()
                .voter_ids()
                .collect::<Vec<_>>(),
            [2]
        );
    }
}
