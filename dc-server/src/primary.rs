//! The role of the primary datacenter, and its move to another one.
//!
//! The primary has the originals of the global tokens, policies and roles, of config entries and of
//! prepared queries. `primary_datacenter` names it until a promotion writes a record with a term.
//!
//! | promotion | steps |
//! |---|---|
//! | handover | The old primary writes the record, and accepts no writes from then on. The new one catches up, and then writes the record itself ([`takeover`]). |
//! | by force | The copies of the reachable datacenters are compared ([`inventory`]). The new primary writes the record at once. |
//!
//! The new primary then announces the record until every datacenter has it ([`announcer`]). A
//! datacenter follows only if an operator with the right to do so ordered the move ([`record`]), so
//! that none can make itself the primary of the others.
//!
//! | word | meaning |
//! |---|---|
//! | record | The primary's name, its term, its predecessors and the proofs of the order. Each datacenter stores the latest one that it has accepted. |
//! | term | The number of moves, which has nothing to do with Raft's terms. The higher one wins. Two promotions of one term need an operator. |
//! | `governs_all` | The record covers config entries and prepared queries. Those of release 0.2.0 moved only the ACLs. |
//! | baseline | Hashes of the new primary's items at its takeover. An old primary that returns lists its dropped writes by them. |
//! | standing | A datacenter's account of itself: its record, whether it can follow a promotion, and its problem. |
//!
//! The operators' commands are in `rpc/promotion.rs`, and the effects of a record on the tables are in
//! `store/primary.rs`. [`replication`] starts the followers anew with each record.

mod announcer;
pub(crate) mod inventory;
mod peers;
pub(crate) mod record;
mod replication;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use causeway_proto::acl::{PrimaryRecord, Standing};
use causeway_proto::channel::Channel;
use causeway_proto::config::Source;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::access::acl::primary::{primary, published};
use crate::access::acl::{self, Acls};
use crate::continuity::{Continuity, Environment, founding};
use crate::gateways::Gateways;
use crate::replicate::config::replicator::ConfigReplica;
use crate::store::Store;

/// Dependencies of a [`Primary`].
pub(crate) struct Parts {
    /// Own datacenter.
    pub(crate) datacenter: String,
    /// `primary_datacenter`, if that is another one.
    pub(crate) configured: Option<String>,
    /// `replicate_prepared_queries`.
    pub(crate) copies_queries: bool,
    pub(crate) store: Arc<Store>,
    /// `None`: access control is off.
    pub(crate) acls: Option<Acls>,
    /// For calls with a client's token, or without a token.
    pub(crate) gateways: Gateways,
    /// For calls with the replication token.
    pub(crate) replication: Gateways,
}

impl Parts {
    /// Creates access control if it has settings, and wraps the gateways in its rules for tokens.
    pub(crate) fn new(
        store: Arc<Store>,
        primary_datacenter: Option<String>,
        copies_queries: bool,
        acl: Option<acl::Settings>,
        gateways: Gateways,
    ) -> Self {
        let datacenter = store.state().datacenter().to_owned();
        let configured = primary_datacenter.filter(|name| *name != datacenter);
        let acls = acl.map(|settings| {
            Acls::new(
                settings,
                datacenter.clone(),
                configured.clone(),
                Arc::clone(&store),
                gateways.clone(),
            )
        });
        let wrapped = |wrap: fn(&Acls, Channel) -> Channel| match acls.clone() {
            Some(acls) => gateways.with(move |channel| wrap(&acls, channel)),
            None => gateways.clone(),
        };
        Self {
            replication: wrapped(Acls::for_replication).with(acl::outbound::require_complete),
            gateways: wrapped(Acls::for_clients),
            datacenter,
            configured,
            copies_queries,
            store,
            acls,
        }
    }
}

/// This server's part in the role of the primary datacenter.
///
/// The services and the leader share it. It reads the record from the store each time, so every
/// server knows the primary. The leader alone runs the `keep_` methods, and only its reports of
/// holds and rivals mean anything. A new leader rebuilds those from the next calls.
pub struct Primary {
    pub(crate) parts: Parts,
    configs: ConfigReplica,
    pub(crate) continuity: Arc<Continuity>,
    /// The last announcement of a second primary that this datacenter refused, and its time.
    rival: Mutex<Option<(PrimaryRecord, Instant)>>,
    /// Replication holds this for reading while it runs. A takeover holds it for writing, so that
    /// no older response overwrites what it has caught up with.
    copying: tokio::sync::RwLock<()>,
    /// Asks replication to release `copying`.
    pause: tokio::sync::Notify,
    /// The last refusal of an announcement, by datacenter.
    refusals: Mutex<BTreeMap<String, String>>,
    /// The datacenters that were last found to have the record, or not to be concerned by it.
    settled: Mutex<BTreeSet<String>>,
    /// The primary that each related datacenter followed when it was last sent an announcement.
    followed: Mutex<BTreeMap<String, String>>,
}

impl std::fmt::Debug for Primary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Primary")
            .field("source", &self.source())
            .finish_non_exhaustive()
    }
}

impl Primary {
    /// The access control; `None`: it is off.
    pub(crate) fn acls(&self) -> Option<&Acls> {
        self.parts.acls.as_ref()
    }

    pub(crate) fn new(parts: Parts, environment: Environment) -> Self {
        Self {
            continuity: Arc::new(Continuity::new(Arc::clone(&parts.store), environment)),
            rival: Mutex::default(),
            parts,
            configs: ConfigReplica::default(),
            copying: tokio::sync::RwLock::default(),
            pause: tokio::sync::Notify::new(),
            refusals: Mutex::default(),
            settled: Mutex::default(),
            followed: Mutex::default(),
        }
    }

    /// The datacenter in which config entries and prepared queries are written; `None`: this one.
    pub(crate) fn source(&self) -> Option<String> {
        let Parts {
            store,
            configured,
            datacenter,
            ..
        } = &self.parts;
        primary(store.state().promoted(), configured.as_deref(), datacenter)
    }

    /// Whether this datacenter is a primary that has come back empty.
    pub(crate) fn awaits_restore(&self) -> bool {
        self.source().is_none() && self.continuity.awaits_restore()
    }

    /// Whether that is still possible. Only the leader learns it, once a replica has asked.
    pub(crate) fn may_await_restore(&self) -> bool {
        self.source().is_none() && self.continuity.is_new() && self.parts.gateways.exist()
    }

    /// Whether this secondary has lost its data, and nobody has restored or accepted it since.
    pub(crate) fn started_empty(&self) -> bool {
        let (own, state) = (&self.parts.datacenter, self.parts.store.state());
        // No other datacenter has seen the data of the first primary as that of a secondary.
        let was_replaced = self.parts.configured.is_none()
            && self.record().former.contains(own)
            && self.continuity.is_new()
            && state.membership_index(own).is_none();
        let is_evident = self.source().is_some()
            && (was_replaced || self.continuity.founding.differs_from(&state));
        (is_evident || state.is_loss_noted()) && !founding::is_settled(&state)
    }

    /// The standby that should follow the primary, as far as this datacenter knows one.
    pub(crate) fn standby(&self) -> Option<String> {
        let primary = self.record().datacenter;
        let standbys = &self.acls()?.settings().standbys;
        let others = standbys
            .iter()
            .map(|name| name.to_lowercase())
            .filter(|name| *name != primary);
        others.min_by_key(|name| *name != self.parts.datacenter)
    }

    /// Source and age of the replicated config entries; `None`: they are written here.
    pub(crate) fn config_source(&self) -> Option<Source> {
        self.source().map(|primary| self.configs.source(&primary))
    }

    /// The current record; before any move, one of term 0 from the configuration.
    pub(crate) fn record(&self) -> PrimaryRecord {
        let Parts {
            store,
            configured,
            datacenter,
            ..
        } = &self.parts;
        let configured = configured.as_ref().unwrap_or(datacenter).clone();
        match store.state().acl_primary() {
            Some(record) if record.governs_all => published(record),
            Some(record) => PrimaryRecord {
                former: vec![configured],
                ..published(record)
            },
            None => PrimaryRecord {
                datacenter: configured,
                ..PrimaryRecord::default()
            },
        }
    }

    /// This datacenter's view of the primary. `baseline`: whether the record includes that.
    pub(crate) fn standing(&self, baseline: bool) -> Standing {
        let mut record = self.record();
        if baseline && let Some(stored) = self.parts.store.state().promoted() {
            record.baseline.clone_from(&stored.baseline);
        }
        Standing {
            datacenter: self.parts.datacenter.clone(),
            primary_record: Some(record),
            copies_queries: self.parts.copies_queries,
            has_acls: self.parts.acls.is_some(),
            error: String::new(),
            is_refused: false,
            announcements: BTreeMap::new(),
            problem: self
                .continuity
                .problem()
                .or_else(|| self.split())
                .unwrap_or_default(),
            awaits_restore: self.awaits_restore(),
        }
    }
}
