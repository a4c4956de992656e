//! Hashes of the tables, by which servers compare their states.
//!
//! The journal, the records of retried writes and the times of changes are left out. Servers that
//! were upgraded one after the other may have recorded those differently.

use causeway_proto::catalog::{Check, Node, Service};
use causeway_proto::kv::Entry;
use causeway_proto::verdict::HashReply;
use prost::Message;
use ring::digest::{Context, SHA256};

use super::state::State;

/// Raise this when equal states get other hashes than in the last release.
const FORM: u32 = 1;

fn add(reply: &mut HashReply, table: &str, rows: impl IntoIterator<Item = impl Message>) {
    let mut hash = Context::new(&SHA256);
    for row in rows {
        let encoded = row.encode_length_delimited_to_vec();
        reply.bytes += encoded.len() as u64;
        hash.update(&encoded);
    }
    reply
        .tables
        .insert(table.to_owned(), hash.finish().as_ref().to_vec());
}

impl State {
    /// Takes about as long as writing a snapshot.
    pub(crate) fn hashes(&self) -> HashReply {
        let mut reply = HashReply {
            form: FORM,
            ..HashReply::default()
        };
        let rows = || self.nodes.values();
        let nodes = rows().map(|row| Node {
            modify_time_ms: 0,
            ..Node::clone(&row.node)
        });
        let services = rows().flat_map(|row| row.services()).map(|it| Service {
            modify_time_ms: 0,
            ..Service::clone(it)
        });
        let checks = rows().flat_map(|row| row.checks()).map(|it| Check {
            modify_time_ms: 0,
            status_time_ms: 0,
            ..Check::clone(it)
        });
        let keys = self
            .kv
            .values()
            .chain(self.federation.values())
            .map(|it| Entry {
                modify_time_ms: 0,
                ..Entry::clone(it)
            });
        add(&mut reply, "nodes", nodes);
        add(&mut reply, "services", services);
        add(&mut reply, "checks", checks);
        add(&mut reply, "keys", keys);
        add(
            &mut reply,
            "sessions",
            self.sessions.values().map(|it| (**it).clone()),
        );
        add(
            &mut reply,
            "prepared queries",
            self.queries.values().map(|it| (**it).clone()),
        );
        add(
            &mut reply,
            "config entries",
            self.configs.values().map(|it| (**it).clone()),
        );
        add(&mut reply, "ACLs", self.acl_items());
        add(&mut reply, "drains", self.drains.iter().cloned());
        reply
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::command::{Command, command};
    use causeway_proto::kv::{ApplyRequest, Verb};

    use crate::store::Store;

    #[test]
    fn the_hashes_at_an_index_depend_neither_on_batches_nor_on_snapshots() {
        let log = [1, 2, 3].map(|index| {
            let request = ApplyRequest {
                verb: Verb::Set.into(),
                key: format!("k{index}"),
                ..ApplyRequest::default()
            };
            (
                index,
                Command {
                    call: None,
                    command: Some(command::Command::Kv(request)),
                },
            )
        });
        let (busy, idle) = (Store::new(), Store::new());
        let mut in_batch = busy.state_at(2);
        busy.apply_batch(&log);
        idle.apply_batch(&log[..2]);
        let mut image = Vec::new();
        Store::write_snapshot(&idle.state(), &mut image).unwrap();
        idle.restore(&mut image.as_slice()).unwrap();

        let expected = idle.state_at(2).try_recv().unwrap().hashes();
        assert_eq!(in_batch.try_recv().unwrap().hashes(), expected);
        assert_ne!(busy.state().hashes().tables, expected.tables);
        assert!(busy.state_at(2).try_recv().is_err());
    }
}
