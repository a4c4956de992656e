//! The exports and imports of one server's files, as servers compare and store them. Pure.

use causeway_proto::config::Imports;
use causeway_proto::status::SharingPolicy;
use prost::Message;
use ring::digest::{SHA256, digest};

use super::policy::Policy;

/// What a datacenter shares with the others, in both directions.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Sharing {
    /// What the others may do here.
    pub exports: Policy,
    /// Whose answers are used here; `None`: those of all.
    pub imports: Option<Imports>,
}

impl Sharing {
    pub(crate) fn to_message(&self) -> SharingPolicy {
        let shown = self.exports.to_reply("", None);
        SharingPolicy {
            open: shown.open,
            rules: shown.rules,
            imports: self.imports.clone(),
        }
    }

    pub(crate) fn from_message(message: SharingPolicy) -> Self {
        Self {
            exports: Policy::from_shown(message.open, &message.rules),
            imports: message.imports,
        }
    }

    /// A hash that ignores the order of blocks and lists. Grants add up, so the order has no
    /// effect, and it depends on the names of each server's files.
    pub(crate) fn digest(&self) -> Vec<u8> {
        let mut message = self.to_message();
        for rule in &mut message.rules {
            sort(&mut rule.services);
            sort(&mut rule.kv);
            sort(&mut rule.methods);
            sort(&mut rule.ports);
            sort(&mut rule.udp_ports);
            sort(&mut rule.networks);
            sort(&mut rule.from_nodes);
        }
        sort_messages(&mut message.rules);
        if let Some(imports) = &mut message.imports {
            for rule in &mut imports.rules {
                sort(&mut rule.services);
            }
            sort_messages(&mut imports.rules);
        }
        digest(&SHA256, &message.encode_to_vec()).as_ref().to_vec()
    }
}

fn sort<T: Ord>(list: &mut Vec<T>) {
    list.sort();
    list.dedup();
}

fn sort_messages<M: Message + PartialEq>(list: &mut Vec<M>) {
    list.sort_by_cached_key(Message::encode_to_vec);
    list.dedup();
}
