//! The steps of an import: read and check both ends, write each kind, then delete.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use causeway_api::documents::acl::Token;
use causeway_proto::access::{ANONYMOUS, GLOBAL_READ_ONLY_ID};
use causeway_proto::moving::Manifest;
use causeway_util::uuid;

use super::decide::{Conflict, Decision, decide, obstacle};
use super::end::End;
use super::error::ImportError;
use super::item::{Item, Items, Kind, digest};
use super::permissions::{Scope, adapt, grants, merged_anonymous};
use super::read::{NOT_A_UUID, config_kinds, read, secret};
use super::record::Record;
use super::report::{Report, progress};
use super::write::{MAX_OPERATIONS, Write, delete, write, write_keys};
use super::{manifest, replicas, scope};
use crate::args::printable::cell;
use crate::client::ApiError;

/// Reads of the destination while written items are replicated back from the primary datacenter,
/// and the pause between two.
const MAX_REPLICATION_READS: usize = 120;
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The flags that decide what is written.
pub(super) struct Options {
    /// Leaves keys and external services to the servers, and deletes only what an import wrote.
    pub(super) is_for_move: bool,
    /// Lets a move count its copy as complete in spite of conflicts.
    pub(super) ignore_conflicts: bool,
    pub(super) diff: bool,
    pub(super) delete: bool,
    pub(super) overwrite: bool,
    pub(super) overwrite_shared: bool,
    /// The values of `-valid-datacenter`.
    pub(super) valid: Vec<String>,
}

impl Options {
    /// The kinds to copy.
    fn kinds(&self) -> Vec<Kind> {
        let is_mirrored = |kind: &Kind| matches!(kind, Kind::Key | Kind::ExternalNode);
        let kinds = Kind::ALL.into_iter();
        kinds
            .filter(|kind| !self.is_for_move || !is_mirrored(kind))
            .collect()
    }
}

/// An import in progress.
pub(super) struct Import<'a> {
    source: &'a End<'a>,
    destination: &'a End<'a>,
    options: &'a Options,
    /// Whether the destination is one of several datacenters.
    is_federated: bool,
    /// The end that stores `record`.
    keeper: &'a End<'a>,
    record: Record,
    /// The record of imports in the opposite direction.
    returned: Record,
    /// The destination's items, as last read.
    existing: BTreeMap<Kind, Items>,
    /// Secrets of the tokens that the destination lacks, by key.
    secrets: BTreeMap<String, String>,
    /// Tokens that cannot be copied, with the reasons, by key.
    refused_tokens: BTreeMap<String, String>,
    /// Items that were not copied. A token that named such a policy would get the permissions of
    /// the destination's policy of that name.
    failed: BTreeSet<(Kind, String)>,
    /// The items that the source has from its primary; `None`: all items are copied.
    replicas: Option<BTreeSet<(Kind, String)>>,
    /// `None`: this is no move.
    manifest: Option<manifest::Update>,
    report: Report,
}

impl<'a> Import<'a> {
    pub(super) fn run(
        source: &'a End<'a>,
        destination: &'a End<'a>,
        options: &'a Options,
    ) -> Result<ExitCode, ImportError> {
        let (keeper, direction, other) = if destination.is_causeway || !source.is_causeway {
            (destination, "from", source)
        } else {
            (source, "to", destination)
        };
        let mut record = Record::load(keeper, direction, &other.datacenter)?;
        record.bind(other)?;
        let mut import = Self {
            source,
            destination,
            options,
            is_federated: destination.api.datacenters()?.len() > 1,
            keeper,
            record,
            returned: Record::load(source, "from", &destination.datacenter)?,
            existing: BTreeMap::new(),
            secrets: BTreeMap::new(),
            refused_tokens: BTreeMap::new(),
            failed: BTreeSet::new(),
            replicas: None,
            manifest: None,
            report: Report::new(options.diff),
        };
        let desired = import.prepare()?;

        let copied = import.copy_all(&desired);
        let saved = import.save();
        copied.and(saved)?;
        let code = import.report.finish(&options.kinds());
        if let Some(mut manifest) = import.manifest {
            let is_complete = code == ExitCode::SUCCESS || options.ignore_conflicts;
            manifest.add_copies(&import.record, &import.existing, is_complete);
            let head = Manifest {
                lost: Vec::new(),
                items: Vec::new(),
                has_acls: source.token.is_some(),
                skips_shared: import.replicas.is_some(),
            };
            manifest.save(destination, head)?;
        }
        Ok(code)
    }

    /// Reads both ends completely, so that anything hidden stops the import before its first write.
    /// Returns the items to copy.
    fn prepare(&mut self) -> Result<BTreeMap<Kind, Items>, ImportError> {
        let mut desired = BTreeMap::new();
        for kind in self.options.kinds() {
            desired.insert(kind, read(self.source, kind)?);
            self.existing.insert(kind, read(self.destination, kind)?);
        }

        if self.options.is_for_move {
            let manifest = manifest::Update::begin(self.destination, &desired)?;
            manifest.note_deletions(&mut self.record, &desired, &self.existing);
            self.manifest = Some(manifest);
        }

        let named = if self.options.is_for_move {
            scope::of_move(
                self.source,
                self.destination,
                &self.options.valid,
                self.is_federated,
                !self.record.is_empty(),
            )?
        } else {
            self.options.valid.clone()
        };
        let valid = match named.as_slice() {
            [] => self
                .is_federated
                .then(|| vec![self.destination.datacenter.clone()]),
            named if named.iter().any(|name| name == "*") => None,
            named => Some(named.to_vec()),
        };
        if let (Some(valid), Some(_)) = (&valid, &self.source.token) {
            eprintln!(
                "Imported permissions are valid only in {} (-valid-datacenter).",
                valid.join(", ")
            );
        }
        let has_read_only = self.existing[&Kind::Policy]
            .values()
            .any(|policy| policy.id == GLOBAL_READ_ONLY_ID);
        let source = self.source.datacenter.as_str();
        let destination = self.destination.datacenter.as_str();
        let remarks = adapt(
            &mut desired,
            &Scope {
                source,
                destination,
                valid,
                has_read_only,
            },
        );
        for note in &remarks.notes {
            eprintln!("{}", cell(note));
        }
        self.refused_tokens = remarks.refused_tokens;
        if let Some(primary) =
            replicas::owner(self.source, self.destination, self.options.is_for_move)?
        {
            eprintln!(
                "Policies, roles, global tokens and config entries are left out, because they \
                 come from {}.",
                cell(&primary)
            );
            self.replicas = Some(replicas::keys(&desired));
            // Without that record, every difference counts as a conflict.
            let of_primary = Record::of_other(self.destination, &primary).unwrap_or_default();
            self.failed = replicas::namesakes(&desired, &self.existing, &of_primary);
        }

        if self.destination.token.is_some() {
            self.prepare_tokens(desired.entry(Kind::Token).or_default())?;
        }
        Ok(desired)
    }

    /// Reads the secrets of new tokens, and removes from both ends those that the destination has
    /// under another accessor ID.
    fn prepare_tokens(&mut self, tokens: &mut Items) -> Result<(), ImportError> {
        let existing = &self.existing[&Kind::Token];

        let mut twins = Vec::new();
        for (key, token) in tokens
            .iter()
            .filter(|(key, _)| !existing.contains_key(*key))
        {
            let secret = match secret(self.source, token)? {
                Ok(secret) => secret,
                Err(reason) => {
                    self.refused_tokens.insert(key.clone(), reason.to_owned());
                    continue;
                }
            };

            match self
                .destination
                .api
                .get_as(&secret, "/v1/acl/token/self")?
                .document::<Token>()
            {
                Ok(twin) => twins.push((key.clone(), Kind::Token.key(&twin.accessor_id))),
                Err(ApiError::Refused {
                    code: 403 | 404, ..
                }) if uuid::is_valid(&secret) => {
                    self.secrets.insert(key.clone(), secret);
                }
                Err(ApiError::Refused {
                    code: 403 | 404, ..
                }) => {
                    self.refused_tokens
                        .insert(key.clone(), NOT_A_UUID.to_owned());
                }
                Err(error) => return Err(error.into()),
            }
        }

        for (key, twin_key) in twins {
            let twin = self
                .existing
                .entry(Kind::Token)
                .or_default()
                .remove(&twin_key);
            if let (Some(token), Some(twin)) = (tokens.remove(&key), twin)
                && grants(&token) != grants(&twin)
            {
                let note = format!(
                    "tokens: {key}: its secret is that of {twin_key}, which keeps {}",
                    grants(&twin)
                );
                eprintln!("{}", cell(&note));
            }
            self.report.counts(Kind::Token).same += 1;
        }
        Ok(())
    }

    fn copy_all(&mut self, desired: &BTreeMap<Kind, Items>) -> Result<(), ImportError> {
        let mut kinds = self.options.kinds();
        kinds.retain(|kind| !kind.is_acl() || self.source.token.is_some());
        for kind in kinds.iter().copied() {
            self.copy(kind, &desired[&kind])?;
            self.save()?;
        }
        for kind in kinds.into_iter().rev() {
            self.remove_extra(kind, &desired[&kind])?;
        }
        Ok(())
    }

    /// Saves the record. A rollback continues without it, since its source may no longer accept
    /// writes.
    fn save(&mut self) -> Result<(), ImportError> {
        if self.options.diff {
            return Ok(());
        }
        match self.record.save(self.keeper) {
            Err(error) if self.keeper.is_source => eprintln!("Warning: {error}"),
            saved => saved?,
        }
        Ok(())
    }

    fn may_overwrite(&self, kind: Kind) -> bool {
        if kind.is_shared() {
            self.options.overwrite_shared
        } else {
            self.options.overwrite
        }
    }

    /// Writes the new and changed items of a kind.
    fn copy(&mut self, kind: Kind, desired: &Items) -> Result<(), ImportError> {
        self.report.counts(kind);
        if kind.is_acl() && self.destination.token.is_none() {
            for item in desired.values() {
                self.report
                    .refused(kind, &item.name, "access control is off at the destination");
            }
            return Ok(());
        }
        // These have no check-and-set, and writing the keys before them may have taken minutes.
        if kind > Kind::Key && !self.options.diff {
            self.existing.insert(kind, read(self.destination, kind)?);
        }

        let existing = self.existing.remove(&kind).unwrap_or_default();
        let anonymous = desired
            .get(ANONYMOUS)
            .zip(existing.get(ANONYMOUS))
            .filter(|_| kind == Kind::Token);
        let anonymous =
            anonymous.map(|(source, destination)| merged_anonymous(source, destination));
        let mut writes = Vec::new();
        for (key, item) in desired {
            let item = anonymous
                .as_ref()
                .filter(|_| key == ANONYMOUS)
                .unwrap_or(item);
            let write = Write {
                key,
                item,
                replaces: existing.get(key),
            };
            if self.admit(kind, &write) {
                writes.push(write);
            }
        }
        if kind == Kind::ConfigEntry {
            writes.sort_by_key(|write| {
                config_kinds().position(|kind| write.item.body["Kind"] == kind)
            });
        }

        let shown = if self.options.diff {
            None
        } else {
            self.write_all(kind, &writes)?
        };
        // Tokens with a twin are no longer in `existing`, and must not come back.
        let mut shown = shown.unwrap_or_else(|| existing.clone());
        shown.retain(|key, _| existing.contains_key(key) || desired.contains_key(key));
        self.existing.insert(kind, shown);
        Ok(())
    }

    /// Counts an item of the source, reports a conflict, and returns whether the item is to be
    /// written.
    fn admit(&mut self, kind: Kind, write: &Write<'_>) -> bool {
        let &Write {
            key,
            item,
            replaces,
        } = write;
        if self
            .replicas
            .as_ref()
            .is_some_and(|replicas| replicas.contains(&(kind, key.to_owned())))
        {
            return false;
        }
        if let Some(reason) = self.refused_tokens.get(key).filter(|_| kind == Kind::Token) {
            self.report.refused(kind, &item.name, reason);
            return false;
        }

        // No token can be created with less than a minute to live, and the copy takes some time.
        let expiry = causeway_util::time::parse(&crate::client::text(&item.body, "ExpirationTime"));
        let soon_ms = causeway_util::clock::unix_ms(std::time::SystemTime::now()) + 120_000;
        if kind == Kind::Token
            && replaces.is_none()
            && expiry.is_some_and(|ns| ns / 1_000_000 < soon_ms)
        {
            eprintln!(
                "{}: {} is left out, because it expires within two minutes",
                kind.name(),
                cell(&item.name)
            );
            return false;
        }

        let written = self.record.get(kind, key);
        let returned = self.returned.get(kind, key);
        let is_anonymous = kind == Kind::Token && key == ANONYMOUS;
        // On a switched machine, `consul acl` reaches Causeway. No flag of a move undoes what it did.
        let edited = written.filter(|entry| {
            self.options.is_for_move
                && kind.is_acl()
                && replaces.is_none_or(|copy| copy.version != entry.destination)
        });
        if edited.is_some_and(|entry| {
            replaces.is_none_or(|copy| {
                entry.source == item.version && !is_anonymous && !item.equals(copy)
            })
        }) {
            let done = if replaces.is_some() {
                "changed"
            } else {
                "deleted"
            };
            eprintln!(
                "{}: {} was {done} in Causeway, and stays so. Do the same in Consul, for the \
                 machines that still use it",
                kind.name(),
                cell(&item.name)
            );
            return false;
        }
        let overwrite = self.may_overwrite(kind) && (edited.is_none() || is_anonymous);
        let missing = item
            .references()
            .into_iter()
            .find(|reference| self.failed.contains(reference));
        let reason = match (
            decide(item, replaces, written, returned, overwrite),
            missing,
        ) {
            (Decision::Same, None) => {
                // Both ends have made the same change, so the item is a plain copy again.
                if let Some(copy) = replaces.filter(|_| edited.is_some()) {
                    self.record.wrote(kind, key, item, &copy.version);
                }
                self.report.counts(kind).same += 1;
                return false;
            }
            // The federation's anonymous token also serves datacenters that are not rolled back.
            _ if is_anonymous && self.keeper.is_source && !self.options.overwrite_shared => {
                eprintln!(
                    "tokens: the anonymous token keeps {}",
                    cell(&replaces.map(grants).unwrap_or_default())
                );
                return false;
            }
            (Decision::Write, None) => {
                let counts = self.report.counts(kind);
                *if replaces.is_some() {
                    &mut counts.changed
                } else {
                    &mut counts.new
                } += 1;
                self.report.difference(
                    if replaces.is_some() { '~' } else { '+' },
                    kind,
                    &item.name,
                );
                return true;
            }
            // An equal role is no exception: its links are names, which mean other policies at the
            // destination.
            (Decision::Same | Decision::Write, Some((other_kind, name))) => {
                format!(
                    "it refers to {name} of the {}, which was not copied",
                    other_kind.name()
                )
            }
            (Decision::Conflict(_), _) if is_anonymous => {
                let now = replaces.map(grants).unwrap_or_default();
                format!(
                    "the anonymous token has {now} at the destination, and would have {}",
                    grants(item)
                )
            }
            (Decision::Conflict(conflict), _) => conflict.to_string(),
        };
        self.report.conflict(kind, &item.name, &reason);
        self.failed.insert((kind, key.to_owned()));
        false
    }

    /// Reports a refusal by the destination, and returns whether the request succeeded. Other
    /// errors end the import.
    fn succeeded(
        &mut self,
        kind: Kind,
        name: &str,
        result: Result<(), ApiError>,
    ) -> Result<bool, ApiError> {
        match result {
            Err(ApiError::Refused { code, body }) => {
                self.report
                    .refused(kind, name, &format!("{code} ({})", body.trim()));
                Ok(false)
            }
            done => done.map(|()| true),
        }
    }

    /// Writes items and records them. Returns the destination's items if it read them again.
    fn write_all(
        &mut self,
        kind: Kind,
        writes: &[Write<'_>],
    ) -> Result<Option<Items>, ImportError> {
        let to = self.destination.api;
        let mut written = Vec::new();
        for (number, batch) in writes.chunks(MAX_OPERATIONS).enumerate() {
            progress(kind, number * MAX_OPERATIONS, writes.len());
            let is_batch_written = kind == Kind::Key && write_keys(to, batch)?;
            for one in batch {
                let secret = self
                    .secrets
                    .get(one.key)
                    .filter(|_| kind == Kind::Token)
                    .map(String::as_str);
                let result = if is_batch_written {
                    Ok(())
                } else {
                    write(to, kind, one, secret)
                };
                if self.succeeded(kind, &one.item.name, result)? {
                    self.record
                        .wrote(kind, one.key, one.item, &digest(&one.item.body));
                    written.push(one);
                } else {
                    self.failed.insert((kind, one.key.to_owned()));
                }
            }
        }
        progress(kind, writes.len(), writes.len());

        // Keys are stored exactly as they are sent.
        if kind == Kind::Key || written.is_empty() {
            return Ok(None);
        }
        let shown = self.read_back(kind, &written)?;
        for one in written {
            if let Some(item) = arrived(&shown, one) {
                self.record.wrote(kind, one.key, one.item, &item.version);
            }
        }
        Ok(Some(shown))
    }

    /// Reads the destination once it shows the written items. A secondary datacenter gets them from
    /// the primary with a delay.
    fn read_back(&self, kind: Kind, written: &[&Write<'_>]) -> Result<Items, ImportError> {
        let mut shown = read(self.destination, kind)?;
        let reads = if self.is_federated && kind.is_shared() {
            MAX_REPLICATION_READS
        } else {
            0
        };
        for _ in 0..reads {
            if written.iter().all(|write| arrived(&shown, write).is_some()) {
                break;
            }
            self.destination
                .api
                .block_on(async { tokio::time::sleep(REPLICATION_POLL_INTERVAL).await });
            shown = read(self.destination, kind)?;
        }
        Ok(shown)
    }

    /// Counts the items that only the destination has, and deletes them if `-delete` and the record
    /// allow it.
    fn remove_extra(&mut self, kind: Kind, desired: &Items) -> Result<(), ImportError> {
        let mut existing = self.existing.remove(&kind).unwrap_or_default();
        // Built-in policies and the nodes of agents are not part of the copy.
        let is_extra = |(key, item): &(&String, &Item)| {
            !desired.contains_key(*key) && (item.protected.is_none() || kind == Kind::Key)
        };
        let extra: Vec<(String, Item)> = existing
            .iter()
            .filter(is_extra)
            .map(|(key, item)| (key.clone(), item.clone()))
            .collect();
        self.report.counts(kind).extra = extra.len();

        let users = if kind.is_acl() {
            self.references()
        } else {
            BTreeSet::new()
        };
        let own_token = self
            .destination
            .token
            .as_ref()
            .map(|own| own.accessor_id.clone());
        let mut retained = 0;
        for (key, item) in &extra {
            self.report.difference('-', kind, &item.name);
            if !self.options.delete {
                continue;
            }

            // Servers, gateways and other datacenters depend on such items, so no flag deletes
            // them.
            let written = self.record.get(kind, key);
            if self.options.is_for_move && written.is_none() {
                continue;
            }
            let is_infrastructure = kind.is_shared() && (kind.is_acl() || self.is_federated);
            if is_infrastructure && written.is_none()
                || kind == Kind::Token && own_token.as_ref() == Some(&item.id)
            {
                retained += 1;
                continue;
            }

            let overwrite = self.may_overwrite(kind);
            let conflict = if users.contains(&(kind, key.clone())) {
                Some(Conflict::Protected(
                    "a token, role or binding rule at the destination still refers to it",
                ))
            } else if kind == Kind::Key && desired.is_empty() && !overwrite {
                Some(Conflict::Protected("the source has no keys at all"))
            } else {
                obstacle(item, written, overwrite)
            };
            if let Some(conflict) = conflict {
                self.report
                    .conflict(kind, &item.name, &format!("not deleted: {conflict}"));
            } else if self.succeeded(kind, &item.name, delete(self.destination.api, kind, item))? {
                self.record.deleted(kind, key);
                existing.remove(key);
            }
        }

        if retained > 0 {
            eprintln!(
                "{}: {retained} that only the destination has stay: it or its other datacenters \
                 may use them",
                kind.name()
            );
        }
        self.existing.insert(kind, existing);
        Ok(())
    }

    /// Everything that the destination's roles, binding rules and tokens refer to.
    fn references(&self) -> BTreeSet<(Kind, String)> {
        let acl = self.existing.iter().filter(|(kind, _)| kind.is_acl());
        acl.flat_map(|(_, items)| items.values())
            .flat_map(Item::references)
            .collect()
    }
}

/// A written item as the destination shows it; `None` while it still shows the previous version.
fn arrived<'a>(shown: &'a Items, write: &Write<'_>) -> Option<&'a Item> {
    shown.get(write.key).filter(|item| {
        item.equals(write.item) || write.replaces.is_none_or(|old| old.version != item.version)
    })
}
