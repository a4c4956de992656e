//! Decides what a restore takes from the snapshot, and what it keeps. Pure.
//!
//! | class | a restore |
//! |---|---|
//! | users' data | replaces it |
//! | facts of the federation | keeps the later of the two |
//! | replicas of the primary | keeps them, unless the datacenter has none yet |
//! | the log's own records | keeps them |
//!
//! Whether a row is an original or a replica follows from the current primary, whoever owned it when
//! the snapshot was saved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use causeway_proto::access::ANONYMOUS;
use causeway_proto::acl::PrimaryRecord;
use causeway_proto::config::{Drain, Entry};
use causeway_proto::kv;
use causeway_proto::name::FEDERATION_PREFIX;
use causeway_proto::query::PreparedQuery;
use causeway_proto::snapshot::Summary;
use prost::Message as _;

use super::summary::summarize;
use super::{check_move, tokens};
use crate::store::credentials::{ConfiguredSecret, NOTED_SECRETS};
use crate::store::federation::SHARING;
use crate::store::history::{HISTORY, History, IDENTITY, POSITIONS, Progress};
use crate::store::lineage::{Divergence, Relation};
use crate::store::snapshot;
use crate::store::state::{Refusal, State, Writer, fold};

/// The leader's knowledge beyond the two states.
#[derive(Default)]
pub(crate) struct Circumstances {
    /// Tells the chunks of this restore from those of another.
    pub(crate) id: u128,
    /// `primary_datacenter`, if that is another one.
    pub(crate) configured_primary: Option<String>,
    /// `replicate_prepared_queries`.
    pub(crate) copies_queries: bool,
    pub(crate) secrets: Vec<ConfiguredSecret>,
    /// Whether the configuration has `acl.initial_tokens`, as that of a generated primary does.
    pub(crate) has_initial_tokens: bool,
    /// Accessor ID of the token that asks for the restore.
    pub(crate) caller: String,
    /// The other datacenters whose replicas are holding.
    pub(crate) holding: BTreeSet<String>,
    /// The identities for which those replicas are holding.
    pub(crate) awaited: BTreeSet<String>,
    /// The latest term in which those replicas have followed this datacenter as their primary.
    pub(crate) awaited_term: u64,
    /// Whether the gateways know other datacenters, or do not say.
    pub(crate) is_linked: bool,
    /// Whether another cluster's snapshot may replace the data of a member of a federation.
    pub(crate) force: bool,
    /// Whether an empty datacenter starts from the snapshot.
    pub(crate) is_startup: bool,
    /// Unix time in milliseconds.
    pub(crate) now_ms: u64,
    /// The least generation that all replicas take for a new one.
    pub(crate) generation: u64,
}

/// The state in a snapshot.
pub(crate) struct Saved {
    state: State,
    /// The datacenter that saved it. The earliest snapshots do not say, and count as our own.
    pub(crate) datacenter: String,
}

impl Saved {
    /// Reads and verifies a state for the datacenter `own`.
    pub(crate) fn read(bytes: &[u8], own: &str) -> Result<Self, Refusal> {
        let state = snapshot::read(&mut &*bytes, &own.into())
            .map_err(|error| Refusal::Restore(error.to_string()))?;
        let datacenter = snapshot::origin(&mut &*bytes).unwrap_or_else(|| own.to_owned());
        Ok(Self { state, datacenter })
    }
}

/// The outcome of a restore.
pub(crate) struct Plan {
    /// The state to write through the log.
    pub(crate) state: State,
    /// The drains that only the snapshot knows, which need log entries of their own.
    pub(crate) drains: Vec<Drain>,
    pub(crate) summary: Summary,
}

/// What a snapshot is to the running datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kinship {
    /// The datacenter has lived on since, so its own facts are the later ones.
    Past,
    /// The datacenter was rebuilt or rolled back, so the snapshot's facts are the later ones.
    Lost,
    /// The snapshot is of another cluster, whose facts do not concern this one.
    Foreign,
}

fn kinship(live: &State, saved: &Saved, awaited: &BTreeSet<String>) -> Kinship {
    if saved.datacenter != live.datacenter() {
        return Kinship::Foreign;
    }
    let saved = &saved.state;
    let ours = live.history();
    let theirs = saved.history();
    let is_past = match live.relate_to_snapshot(saved) {
        // Without gateways, only the tokens show where data comes from.
        _ if theirs.identity.is_empty() => have_same_acls(live, saved),
        Relation::Diverged(Divergence::OtherData) => {
            let is_unused = awaited.is_empty() && ours.epoch().is_none();
            if !is_unused && !awaited.contains(&theirs.identity) {
                return Kinship::Foreign;
            }
            false
        }
        // Nobody had replicated it. A gateway that outlives its servers writes its identity to
        // their successors, so that proves little.
        _ if theirs.epoch().is_none() => {
            let is_rebuilt = ours.generation == 0 && live.founded_ms() != saved.founded_ms();
            !is_rebuilt && saved.index <= live.index
        }
        relation => relation == Relation::Continues || (ours.is_truncated() && awaited.is_empty()),
    };
    if is_past {
        Kinship::Past
    } else {
        Kinship::Lost
    }
}

/// Whether the tokens of two states go back to the same bootstrap, in whichever datacenter.
fn have_same_acls(one: &State, other: &State) -> bool {
    let [one, other] =
        [one, other].map(|state| state.acl_token(ANONYMOUS).map(|token| token.create_time_ns));
    one.is_some() && one == other
}

/// Whether a plan that was made for the state `before` would still keep all decisions.
pub(crate) fn still_holds(before: &State, now: &State) -> bool {
    let are_same = |prefix| {
        let prefix = format!("{FEDERATION_PREFIX}{prefix}");
        before.federation_list(&prefix).0 == now.federation_list(&prefix).0
    };
    // The gateways keep join tokens and removals there.
    ["tokens/", "sites/"].into_iter().all(are_same)
        && (before.acl_primary(), before.restored) == (now.acl_primary(), now.restored)
        && tokens::generated(before) == tokens::generated(now)
}

/// Plans the restore of a snapshot over the state `live`.
pub(crate) fn plan(live: &State, saved: &Saved, with: &Circumstances) -> Result<Plan, Refusal> {
    check_move(live, Some(&saved.state))?;
    let own = live.datacenter();
    let kinship = if with.is_startup {
        Kinship::Lost
    } else {
        kinship(live, saved, &with.awaited)
    };
    // A promoted primary has replicas even before the first of them reads.
    let is_promoted = live
        .promoted()
        .is_some_and(|record| record.datacenter == own);
    let is_replicated = is_promoted || live.history().epoch().is_some() || !with.awaited.is_empty();
    let has_primary = live.source_of(Progress::CONFIG_ENTRIES).is_some();
    // Only a cluster that stands alone may be a test cluster, into which programs copy production.
    let is_federated = with.is_linked || is_replicated || has_primary;
    if kinship == Kinship::Foreign && is_federated && !with.force {
        let other = if saved.datacenter == own {
            "another cluster that was also named "
        } else {
            ""
        };
        return Err(Refusal::Restore(format!(
            "it was saved in {other}{}, and would replace all data of {own}, which belongs to a \
             federation. Find the right snapshot with `causeway snapshot inspect`, or add -force",
            saved.datacenter
        )));
    }

    let mut new = saved.state.clone();
    // A new table does not compile until it has a class here.
    let State {
        // Users' data.
        nodes: _,
        node_ids: _,
        lookup: _,
        services: _,
        names: _,
        coordinates: _,
        kv: _,
        locks: _,
        tombstones: _,
        trees: _,
        sessions: _,
        autopilot: _,
        moving: _,
        // Users' data in the primary, and replicas elsewhere. The generated tokens and the record of
        // the primary are facts.
        configs: _,
        queries: _,
        query_names: _,
        session_queries: _,
        acls,
        // Facts. The log entry itself keeps the CA and the drains.
        federation: _,
        authority: _,
        drains: _,
        feature_level,
        // The log's own records.
        shift: _,
        restored: _,
        calls: _,
        journal: _,
        staged,
        index,
        indexes,
    } = &mut new;
    *staged = None;
    *feature_level = live.feature_level().max(*feature_level);
    // These tables get a content that they never had, so no earlier index may stand for it.
    *index = live.index.max(*index);
    for table in [
        &mut indexes.acl_tokens,
        &mut indexes.acl_policies,
        &mut indexes.acl_roles,
        &mut indexes.configs,
        &mut indexes.queries,
    ] {
        *table = *index + 1;
    }
    if live.acls.primary.is_some() || kinship == Kinship::Foreign {
        acls.primary.clone_from(&live.acls.primary);
    }
    merge_facts(&mut new, live, &saved.state, kinship, with);

    let primary = |record: Option<&PrimaryRecord>| {
        let recorded = record.map(|record| record.datacenter.as_str());
        recorded
            .or(with.configured_primary.as_deref())
            .unwrap_or(own)
            .to_owned()
    };
    let of_acls = primary(new.acl_primary().map(AsRef::as_ref));
    if of_acls == own {
        // Tokens that came by replication are current, even if this cluster was rebuilt.
        let is_rolled_back =
            kinship == Kinship::Lost && live.history().identity == saved.state.history().identity;
        let are_later =
            kinship == Kinship::Past || (have_same_acls(live, &saved.state) && !is_rolled_back);
        tokens::merge_originals(
            &mut new,
            live,
            &tokens::Rules {
                keeps_live: are_later || kinship == Kinship::Foreign,
                drops_saved: are_later,
                replaces: kinship == Kinship::Lost || !with.awaited.is_empty(),
                replaces_first: with.has_initial_tokens,
                secrets: &with.secrets,
                caller: &with.caller,
            },
        );
    } else {
        tokens::merge_replicas(&mut new, live, &of_acls);
    }
    crate::store::machines::drop_locked_out(&mut new, live);

    let of_entries = primary(new.promoted());
    if of_entries == own {
        new.set_origins("", true);
    } else {
        if primary(saved.state.promoted()) == saved.datacenter {
            new.set_origins(&of_entries, with.copies_queries);
        }
        keep_replicas(&mut new, live, &of_entries);
    }

    let known = live.drains(with.now_ms);
    let mut drains = saved.state.drains(with.now_ms);
    drains.retain(|drain| {
        kinship == Kinship::Lost
            && !known
                .iter()
                .any(|other| other.datacenter == drain.datacenter && other.service == drain.service)
    });
    let mut summary = summarize(live, &saved.state, &new, drains.len(), with.now_ms);
    summary
        .holding_datacenters
        .extend(with.holding.iter().cloned());
    // Without replicas, the snapshot's copies stay only until the primary is heard.
    let has_replicas = has_primary || live.acl_token(ANONYMOUS).is_some();
    if of_entries != own && !has_replicas {
        summary.skipped_items.push(format!(
            "all that {of_entries} no longer has; `causeway changes` lists them once replication \
             has removed them"
        ));
    }
    Ok(Plan {
        summary,
        state: new,
        drains,
    })
}

/// Gives `new` the later entries of the federation's state, and the record of this restore.
fn merge_facts(
    new: &mut State,
    live: &State,
    saved: &State,
    kinship: Kinship,
    with: &Circumstances,
) {
    let by_name = |state: &State| -> BTreeMap<String, Arc<kv::Entry>> {
        let entries = state.federation_list(FEDERATION_PREFIX).0.into_iter();
        entries
            .map(|entry| (entry.key.replacen(FEDERATION_PREFIX, "", 1), entry))
            .collect()
    };
    let mut facts = by_name(live);
    if kinship == Kinship::Lost {
        // The secrets of a fresh bootstrap must not count as revoked in the snapshot.
        facts.remove(NOTED_SECRETS);
        for (name, entry) in by_name(saved) {
            // With the gateways' old identity, a copy could take the name from a cluster that still
            // runs. Positions stay with their replicas. Old exports could grant what the files have
            // withdrawn since.
            let stays = name == IDENTITY
                || name == SHARING
                || (name.starts_with(POSITIONS) && facts.contains_key(&name));
            if !stays {
                facts.insert(name, entry);
            }
        }
    }

    let history = next_history(live, saved, kinship, with);
    if !history.identity.is_empty() {
        let entry = kv::Entry {
            key: format!("{FEDERATION_PREFIX}{HISTORY}"),
            value: history.encode_to_vec(),
            create_index: new.index + 1,
            modify_index: new.index + 1,
            ..kv::Entry::default()
        };
        facts.insert(HISTORY.to_owned(), Arc::new(entry));
    }

    // All entries pass through the table of keys, where they stay below the level of their own.
    new.federation.clear();
    for (key, _) in saved.kv_with_prefix(FEDERATION_PREFIX) {
        new.kv.remove(key);
    }
    for entry in facts.into_values() {
        let unlocked = kv::Entry {
            session: String::new(),
            ..kv::Entry::clone(&entry)
        };
        new.kv.insert(entry.key.as_str().into(), Arc::new(unlocked));
    }
    let index = new.index;
    Writer::new(new, index, 0).federation_migrate();
}

fn next_history(live: &State, snapshot: &State, kinship: Kinship, with: &Circumstances) -> History {
    let term = live.primary_term().max(snapshot.primary_term());
    let live = live.history();
    // Whatever followed the snapshot in its epoch is not part of the restored data.
    let mut saved = snapshot.history();
    if saved.epoch().is_some() {
        saved.begin_epoch(with.generation, snapshot.replicated_index());
    }

    let generation = with.generation.max(live.generation.saturating_add(1));
    let is_adopted = kinship == Kinship::Lost && !saved.identity.is_empty();
    // Replicas that were new while the datacenter was empty follow the identity that it had then.
    let has_other_replicas = is_adopted
        && live.identity != saved.identity
        && live.epoch().is_some()
        && with.awaited.contains(&saved.identity);
    let mut history = if is_adopted { saved } else { live };
    history.restored_term = term;
    // An acceptance would also tell the replicas of a later promotion to give up their data.
    if has_other_replicas && with.awaited_term <= term {
        history.accept(generation);
    } else {
        history.restore(generation);
    }
    history
}

/// Replaces the snapshot's replicas of config entries and prepared queries by the current ones.
fn keep_replicas(new: &mut State, live: &State, primary: &str) {
    let term = live.promoted().map_or(0, |record| record.term);
    let has_position = |list| live.progress(list, primary, Some(term)).position.is_some();

    let mut entries = live.configs("", "").0;
    entries.retain(|entry| !entry.origin.is_empty());
    if !entries.is_empty() || has_position(Progress::CONFIG_ENTRIES) {
        let own = std::mem::take(&mut new.configs)
            .into_iter()
            .filter(|(_, entry)| entry.origin.is_empty());
        new.configs = own.collect();
        for entry in entries {
            new.link_config(Entry::clone(&entry));
        }
    }

    let copies = |state: &State| {
        state
            .queries()
            .0
            .into_iter()
            .filter(|query| !query.origin.is_empty())
    };
    if copies(live).next().is_some() || has_position(Progress::QUERIES) {
        for query in copies(new) {
            new.unlink_query(&query);
        }
        for query in copies(live) {
            // The datacenter's own queries take precedence, as in replication.
            if !new.queries.contains_key(query.id.as_str())
                && !new.query_names.contains_key(&fold(&query.name))
            {
                new.link_query(PreparedQuery {
                    session: String::new(),
                    ..PreparedQuery::clone(&query)
                });
            }
        }
    }
}
