//! Feature levels: which log entries a release can apply.
//!
//! A server that skipped an entry would diverge from its peers. So every kind of command has a
//! level ([`needed`]), and the datacenter's level is recorded in its log. A server that lacks the
//! level cannot decode such an entry ([`encode`]), and stops with "upgrade this server".
//!
//! A log begins at [`FIRST`], and so may the data of earlier releases. Each leader raises it to
//! [`BASELINE`], unless a live server lacks that level.
//!
//! To add a kind of command, or a field that changes a command's effect: increment [`KNOWN`], and
//! return that from [`needed`] for such commands. The first write of one raises the datacenter's
//! level, which ends the way back to the previous release. So the leader must not write one on its
//! own initiative.

use std::collections::HashMap;
use std::sync::Arc;

use causeway_proto::acl::{Item, item};
use causeway_proto::command::command::Command as Kind;
use causeway_proto::command::{Command, FeatureLevel, SnapshotRecord, snapshot_record};
use causeway_proto::registration;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};

/// The level of release 0.1.0.
pub const FIRST: u32 = 1;
/// The level of this release. 2: feature levels; copies of tokens with a derived key instead of
/// their secret. 3: services with several ports; locality of nodes and services; TLS settings of
/// checks in the catalog; templated policies, and binding rules that grant policies; names of
/// tokens; auth methods of type `kubernetes`. 4: [`FEDERATION_TABLE`], [`DRAINS`], [`PROMOTION`],
/// [`MOVE`].
pub const KNOWN: u32 = 4;
/// The level to which a leader raises its datacenter by itself. The previous release must support
/// it, so that a rollback stays possible.
pub const BASELINE: u32 = 4;
/// The level from which the federation's state has a table of its own. No write of that state needs
/// it: the state moves when the level is raised.
pub const FEDERATION_TABLE: u32 = 4;
/// The level that drains need.
pub const DRAINS: u32 = 4;
/// The level from which the record of the primary also governs config entries and prepared queries.
pub const PROMOTION: u32 = 4;
/// The level that a move from Consul needs.
pub const MOVE: u32 = 4;

pub use causeway_proto::access::needs_feature_level_3;

/// The level that each live server supports, by Raft ID, from gossip.
pub type Levels = Arc<arc_swap::ArcSwap<HashMap<u64, u32>>>;

/// Parses the level in a gossip tag; release 0.1.0 has none.
pub fn of_tag(tag: &str) -> u32 {
    tag.parse().unwrap_or(FIRST)
}

/// The level that a server must support to apply this command. Must never change for commands that
/// a release has written.
pub fn needed(command: &Command) -> u32 {
    match &command.command {
        Some(Kind::FeatureLevel(raise)) => raise.level.max(2),
        Some(Kind::Drain(_)) => DRAINS,
        Some(Kind::Moving(_)) => MOVE,
        // The restored state may have a higher level than this datacenter.
        Some(Kind::Restore(chunk)) if chunk.offset == 0 => of_snapshot(&chunk.bytes),
        Some(Kind::Register(request)) if registration::needs_feature_level_3(request) => {
            registration::FEATURE_LEVEL
        }
        Some(Kind::Txn(txn)) if registration::txn_needs_feature_level_3(txn) => {
            registration::FEATURE_LEVEL
        }
        Some(Kind::Acl(change))
            if change
                .primary_record
                .as_ref()
                .is_some_and(|record| record.governs_all) =>
        {
            PROMOTION
        }
        Some(Kind::Acl(change)) if change.set.iter().any(needs_feature_level_3) => 3,
        Some(Kind::Acl(change)) if change.set.iter().any(is_derived) => 2,
        Some(
            Kind::Register(_)
            | Kind::Deregister(_)
            | Kind::Kv(_)
            | Kind::SessionCreate(_)
            | Kind::SessionDestroy(_)
            | Kind::Txn(_)
            | Kind::ReapTombstones(_)
            | Kind::Query(_)
            | Kind::Config(_)
            | Kind::Restore(_)
            | Kind::Autopilot(_)
            | Kind::Coordinates(_)
            | Kind::Authority(_)
            | Kind::Acl(_),
        )
        | None => FIRST,
    }
}

/// Whether an item is a token copied without its secret. An earlier release would take all of these
/// for the same token.
fn is_derived(item: &Item) -> bool {
    matches!(&item.item, Some(item::Item::Token(token)) if !token.derived.is_empty())
}

/// The level in a snapshot's header. [`FIRST`] if the header is incomplete: the store checks again.
fn of_snapshot(bytes: &[u8]) -> u32 {
    match SnapshotRecord::decode_length_delimited(bytes) {
        Ok(SnapshotRecord {
            record: Some(snapshot_record::Record::Header(header)),
        }) => header.version.max(FIRST),
        _ => FIRST,
    }
}

/// The command that raises the datacenter's level.
pub fn raise(level: u32) -> Command {
    Command {
        call: None,
        command: Some(Kind::FeatureLevel(FeatureLevel { level })),
    }
}

/// Tag of field 1 as a number. In a command this field is a message, so release 0.1.0 refuses the
/// entry.
const LEVEL_TAG: u8 = 0x08;

/// Encodes a command for the log. If its level is above [`FIRST`], that comes first.
pub fn encode(command: &Command) -> Vec<u8> {
    let level = needed(command);
    let mut out = Vec::with_capacity(command.encoded_len() + 6);
    if level > FIRST {
        out.push(LEVEL_TAG);
        encode_varint(level.into(), &mut out);
    }
    // Encoding into a vector cannot run out of space.
    let _ = command.encode(&mut out);
    out
}

/// Why a log entry cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// A later release wrote it.
    #[error("it needs feature level {0}, and this release knows {KNOWN}")]
    Level(u64),
    /// It is not a command.
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
}

/// Decodes a command from the log.
pub fn decode(mut bytes: bytes::Bytes) -> Result<Command, EntryError> {
    if bytes.first() == Some(&LEVEL_TAG) {
        let _ = bytes.split_to(1);
        let level = decode_varint(&mut bytes)?;
        if level > KNOWN.into() {
            return Err(EntryError::Level(level));
        }
    }
    Ok(Command::decode(bytes)?)
}

/// Explains why the level cannot be raised: names each live server that does not support it, and the
/// remedy. Empty: it can. `servers`: Raft IDs and names. An absent server does not count, because it
/// may never return.
pub fn objections<'a>(
    level: u32,
    own: u64,
    servers: impl Iterator<Item = (u64, &'a str)>,
    known: &HashMap<u64, u32>,
) -> Vec<String> {
    let objection = |(id, name): (u64, &str)| {
        let knows = if id == own {
            Some(KNOWN)
        } else {
            known.get(&id).copied()
        };
        let knows = knows.filter(|knows| *knows < level)?;
        Some(format!("{name} knows {knows}: upgrade it"))
    };
    servers.filter_map(objection).collect()
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::{BindingRule, Change, TemplatedPolicy, Token};
    use causeway_proto::catalog::{
        Check, CheckDefinition, Locality, Node, RegisterRequest, Service, ServicePort,
    };
    use causeway_proto::command::SnapshotHeader;
    use causeway_proto::kv::ApplyRequest;
    use causeway_proto::snapshot::RestoreRequest;

    use super::*;

    fn kv() -> Command {
        Command {
            call: None,
            command: Some(Kind::Kv(ApplyRequest::default())),
        }
    }

    #[test]
    fn first_level_is_written_as_release_0_1_0_writes_it() {
        assert_eq!(encode(&kv()), kv().encode_to_vec());
        assert_eq!(decode(encode(&kv()).into()), Ok(kv()));
    }

    #[test]
    fn higher_levels_are_read_by_those_who_know_them_and_refused_by_others() {
        let entry = encode(&raise(KNOWN));
        assert_eq!(decode(entry.clone().into()), Ok(raise(KNOWN)));
        // As release 0.1.0 decodes it: it must not take the entry for an empty command.
        assert!(Command::decode(entry.as_slice()).is_err());
        assert_eq!(
            decode(encode(&raise(KNOWN + 1)).into()),
            Err(EntryError::Level(u64::from(KNOWN) + 1))
        );
        assert!(matches!(
            decode(vec![LEVEL_TAG].into()),
            Err(EntryError::Malformed(_))
        ));
    }

    #[test]
    fn what_earlier_releases_would_leave_out_has_a_level() {
        let register = |service, check| {
            let request = RegisterRequest {
                service: Some(service),
                checks: vec![check],
                ..RegisterRequest::default()
            };
            needed(&Command {
                call: None,
                command: Some(Kind::Register(request)),
            })
        };
        let set = |item| {
            let change = Change {
                set: vec![Item { item: Some(item) }],
                ..Change::default()
            };
            needed(&Command {
                call: None,
                command: Some(Kind::Acl(change)),
            })
        };
        let service = |ports| Service {
            name: "web".into(),
            port: 80,
            ports,
            ..Service::default()
        };
        let check = |tcp_use_tls| {
            let definition = CheckDefinition {
                tcp: "a:1".into(),
                tcp_use_tls,
                ..CheckDefinition::default()
            };
            Check {
                definition: Some(definition.into()),
                ..Check::default()
            }
        };
        let rule = |kind: &str| {
            item::Item::BindingRule(BindingRule {
                bind_type: kind.into(),
                ..BindingRule::default()
            })
        };
        assert_eq!(register(service(vec![]), check(false)), FIRST);
        assert_eq!(
            register(service(vec![ServicePort::default()]), check(false)),
            3
        );
        assert_eq!(register(service(vec![]), check(true)), 3);

        let here = Some(
            Locality {
                region: "r".into(),
                zone: String::new(),
            }
            .into(),
        );
        assert_eq!(
            register(
                Service {
                    locality: here.clone(),
                    ..service(vec![])
                },
                check(false)
            ),
            3
        );
        let node = Node {
            name: "n".into(),
            locality: here,
            ..Node::default()
        };
        let request = RegisterRequest {
            node: Some(node),
            service: None,
            checks: vec![check(true)],
            skip_node_update: false,
        };
        let level = |request| {
            needed(&Command {
                call: None,
                command: Some(Kind::Register(request)),
            })
        };
        assert_eq!(level(request), 3);
        assert_eq!([set(rule("service")), set(rule("policy"))], [FIRST, 3]);

        let token = Token {
            templated_policies: vec![TemplatedPolicy::default()],
            ..Token::default()
        };
        assert_eq!(set(item::Item::Token(token)), 3);
        assert_eq!(set(item::Item::Token(Token::default())), FIRST);
    }

    #[test]
    fn snapshot_needs_its_own_level() {
        let chunk = |version, offset| {
            let header = SnapshotHeader {
                version,
                last_index: 7,
                ..SnapshotHeader::default()
            };
            let record = SnapshotRecord {
                record: Some(snapshot_record::Record::Header(header)),
            };
            let bytes = record.encode_length_delimited_to_vec();
            let request = RestoreRequest {
                id: "r".into(),
                offset,
                bytes,
                last: false,
                ..RestoreRequest::default()
            };
            Command {
                call: None,
                command: Some(Kind::Restore(request)),
            }
        };
        assert_eq!(
            [chunk(1, 0), chunk(2, 0), chunk(9, 0), chunk(9, 5)].map(|c| needed(&c)),
            [1, 2, 9, 1]
        );
    }

    #[test]
    fn level_is_raised_once_every_live_server_knows_it() {
        let servers = [(1, "s1"), (2, "s2"), (3, "s3")];
        let objections_to = |level, known: &[(u64, u32)]| {
            objections(
                level,
                1,
                servers.into_iter(),
                &known.iter().copied().collect(),
            )
        };
        assert_eq!(objections_to(2, &[(2, 2), (3, 3)]), Vec::<String>::new());
        assert_eq!(objections_to(2, &[(2, 2)]), Vec::<String>::new());
        assert_eq!(objections_to(2, &[(2, 1)]), ["s2 knows 1: upgrade it"]);
        assert_eq!(
            objections_to(KNOWN + 1, &[(2, 9), (3, 9)]),
            [format!("s1 knows {KNOWN}: upgrade it")]
        );
        assert_eq!([of_tag(""), of_tag("2")], [1, 2]);
    }
}
