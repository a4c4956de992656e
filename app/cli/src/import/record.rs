//! The record of what earlier imports wrote, by which `import` tells its own items from those of
//! others.
//!
//! It is stored in keys below [`IMPORT_PREFIX`] at the end that runs Causeway, so that every
//! operator and machine finds it. It holds only digests. A lost entry is safe: the item then counts
//! as one that `import` did not write.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use causeway_proto::name::IMPORT_PREFIX;
use serde_json::json;

use super::end::End;
use super::error::ImportError;
use super::item::{Item, Kind, digest};
use crate::client::{escape, text};

/// Entries in one key, of 92 bytes each.
const ENTRIES_PER_KEY: usize = 1024;

/// The entry that has the IDs of the other end's servers in place of digests. Earlier releases keep
/// it like any other.
const SERVERS: &str = "servers";

/// Digests of an item at the time when it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// The digest as the source showed it.
    pub(super) source: String,
    /// The digest as it was sent, after it was adapted to the destination.
    pub(super) sent: String,
    /// The digest as the destination showed it afterwards.
    pub(super) destination: String,
}

/// The entries of imports from one datacenter to another.
#[derive(Debug, Default)]
pub(super) struct Record {
    prefix: String,
    /// Entries by the digest of their kind and key.
    entries: BTreeMap<String, Entry>,
    /// The stored text, by key.
    stored: BTreeMap<String, String>,
}

fn id(kind: Kind, key: &str) -> String {
    digest(&json!([kind.name(), key]))
}

impl Record {
    /// Loads the record that `keeper` has of imports from (`direction` is "from") or to ("to")
    /// another datacenter.
    pub(super) fn load(
        keeper: &End<'_>,
        direction: &str,
        datacenter: &str,
    ) -> Result<Self, ImportError> {
        Self::read(keeper, direction, datacenter, "")
    }

    /// Loads the record that another datacenter has of its own move or import.
    pub(super) fn of_other(own: &End<'_>, datacenter: &str) -> Result<Self, ImportError> {
        Self::read(
            own,
            "from",
            datacenter,
            &format!("&dc={}", escape(datacenter, false)),
        )
    }

    fn read(
        keeper: &End<'_>,
        direction: &str,
        datacenter: &str,
        params: &str,
    ) -> Result<Self, ImportError> {
        let mut record = Self {
            prefix: format!("{IMPORT_PREFIX}{direction}/{datacenter}/"),
            ..Self::default()
        };
        for stored in keeper.list(&format!(
            "/v1/kv/{}?recurse{params}",
            escape(&record.prefix, true)
        ))? {
            let key = text(&stored, "Key");
            let damaged = || ImportError::DamagedRecord(key.clone());
            let bytes = STANDARD
                .decode(text(&stored, "Value"))
                .map_err(|_| damaged())?;
            let lines = String::from_utf8(bytes).map_err(|_| damaged())?;

            for line in lines.lines() {
                let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
                let [id, source, sent, destination] =
                    <[String; 4]>::try_from(words).map_err(|_| damaged())?;
                record.entries.insert(
                    id,
                    Entry {
                        source,
                        sent,
                        destination,
                    },
                );
            }
            record.stored.insert(key, lines);
        }
        Ok(record)
    }

    /// Ties the record to the cluster at the other end. Several clusters may have one name, so the
    /// entries of one with which it shares no server are forgotten.
    pub(super) fn bind(&mut self, other: &End<'_>) -> Result<(), ImportError> {
        let servers = other.list("/v1/catalog/service/consul")?;
        let ids = Vec::from_iter(servers.iter().map(|server| digest(&server["ID"])));
        if ids.is_empty() {
            return Ok(());
        }
        let is_known = |entry: &Entry| {
            entry
                .source
                .split(',')
                .any(|known| ids.iter().any(|id| id == known))
        };
        if !self.entries.get(SERVERS).is_none_or(is_known) {
            eprintln!(
                "The last import was with another cluster of this name, or all its servers were \
                 replaced. Its items now count as conflicts where they differ."
            );
            self.entries.clear();
        }
        let entry = Entry {
            source: ids.join(","),
            sent: "-".to_owned(),
            destination: "-".to_owned(),
        };
        self.entries.insert(SERVERS.to_owned(), entry);
        Ok(())
    }

    /// Writes the keys whose entries have changed.
    pub(super) fn save(&mut self, keeper: &End<'_>) -> Result<(), ImportError> {
        let line = |(id, entry): (&String, &Entry)| {
            format!(
                "{id} {} {} {}\n",
                entry.source, entry.sent, entry.destination
            )
        };
        let lines: Vec<String> = self.entries.iter().map(line).collect();
        let numbered = lines.chunks(ENTRIES_PER_KEY).enumerate();
        let desired: BTreeMap<_, _> = numbered
            .map(|(n, lines)| (format!("{}{n}", self.prefix), lines.concat()))
            .collect();

        let send = |method: &str, key: &str, value: &str| {
            let answer = keeper.api.request(
                method,
                &format!("/v1/kv/{}", escape(key, true)),
                value.to_owned(),
            );
            let done = answer.and_then(|answer| answer.ok());
            done.map_err(|cause| ImportError::UnsavedRecord {
                key: key.to_owned(),
                cause,
            })
        };
        for (key, value) in desired
            .iter()
            .filter(|(key, value)| self.stored.get(*key) != Some(*value))
        {
            send("PUT", key, value)?;
        }
        for key in self.stored.keys().filter(|key| !desired.contains_key(*key)) {
            send("DELETE", key, "")?;
        }
        self.stored = desired;
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.keys().all(|id| id == SERVERS)
    }

    pub(super) fn get(&self, kind: Kind, key: &str) -> Option<&Entry> {
        self.entries.get(&id(kind, key))
    }

    /// Notes that `item` was written, and that the destination now shows it with the digest
    /// `shown`.
    pub(super) fn wrote(&mut self, kind: Kind, key: &str, item: &Item, shown: &str) {
        let entry = Entry {
            source: item.version.clone(),
            sent: digest(&item.body),
            destination: shown.to_owned(),
        };
        self.entries.insert(id(kind, key), entry);
    }

    /// Notes that the destination shows an item differently although nobody has written it, so that it
    /// is compared and sent anew.
    pub(super) fn shifted(&mut self, kind: Kind, key: &str, shown: &str) {
        if let Some(entry) = self.entries.get_mut(&id(kind, key))
            && entry.destination != shown
        {
            shown.clone_into(&mut entry.destination);
            shown.clone_into(&mut entry.sent);
        }
    }

    pub(super) fn deleted(&mut self, kind: Kind, key: &str) {
        self.entries.remove(&id(kind, key));
    }
}
