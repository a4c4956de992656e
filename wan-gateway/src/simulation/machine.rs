//! The machine of a gateway: its configuration, disk and clock, and the control loop that it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use causeway_proto::federation::v1::GatewayStatus;
use causeway_proto::member::Members;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, watch};

use super::Step;
use super::keys::Keys;
use super::lan::Followed;
use crate::config::{Config, Limits};
use crate::directory::Directory;
use crate::directory::catalog_summary::ExportedSummary;
use crate::directory::persistence::SavedRecords;
use crate::federation::identity::Names;
use crate::federation::membership::Membership;
use crate::federation::membership::persistence::RemovedDatacenters;
use crate::federation::signed_record::fingerprint;
use crate::gateway::control::event_loop::{
    Clock, Command, Context, ControlLoop, File, InitialState,
};
use crate::link::Links;
use crate::link::connection::handle::LinkEvent;
use crate::transport::Congestion;

/// Initial wall clock: 2026, in Unix milliseconds.
const EPOCH_MS: u64 = 1_767_225_600_000;

/// Configuration, which survives restarts.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub datacenter: String,
    pub gateway: String,
    /// Configured peers. An address is the number of a gateway.
    pub peers: Vec<String>,
    /// Addresses for others to dial.
    pub addresses: Vec<String>,
    /// How often the datacenter has lost its data, each time with its identity.
    pub rebuilds: u32,
}

/// The data directory.
#[derive(Clone, Default)]
pub struct Disk {
    records: SavedRecords,
    names: Names,
    membership: Membership,
}

impl Disk {
    pub(super) fn write(&mut self, file: File) {
        match file {
            File::Directory(records) => self.records = records,
            File::Names(names) => self.names = names,
        }
    }

    /// Loses all but the removals, which the servers know too.
    pub fn wipe(&mut self) {
        *self = Self {
            membership: self.membership.clone(),
            ..Self::default()
        };
    }
}

pub(super) struct VirtualClock {
    pub(super) start: Instant,
    pub(super) time: Arc<Mutex<Instant>>,
    pub(super) error_ms: AtomicI64,
}

impl Clock for VirtualClock {
    fn now(&self) -> Instant {
        *self.time.lock()
    }

    fn wall(&self) -> SystemTime {
        let start_ms = EPOCH_MS.saturating_add_signed(self.error_ms.load(Ordering::Relaxed));
        SystemTime::UNIX_EPOCH + Duration::from_millis(start_ms) + (self.now() - self.start)
    }
}

/// A machine, and the last process that it started. Its next start uses `plan` and `disk`.
pub struct Machine {
    pub plan: Plan,
    pub disk: Disk,
    pub alive: bool,
    /// Whether a firewall keeps it from the other gateways of its datacenter.
    pub is_lan_blocked: bool,
    pub(super) restarts: u32,
    pub(super) clock: Arc<VirtualClock>,
    pub(super) keys: Arc<Keys>,
    pub(super) control: ControlLoop,
    pub(super) context: Arc<Context>,
    pub(super) events: mpsc::Receiver<LinkEvent>,
    pub(super) removals: watch::Receiver<u64>,
    pub(super) members: watch::Sender<Members>,
    pub(super) siblings: BTreeMap<String, Followed>,
    /// Its ends of the open connections.
    pub(super) ends: BTreeSet<usize>,
    pub(super) wakeup: Option<Instant>,
    pub(super) paused_until: Instant,
    /// The steps that wait for the end of a pause.
    pub(super) postponed: Vec<Step>,
}

impl Machine {
    pub(super) fn start(plan: Plan, disk: Disk, clock: Arc<VirtualClock>, seed: u64) -> Self {
        let config = Config {
            node_name: plan.gateway.clone(),
            datacenter: plan.datacenter.clone(),
            domain: "consul".into(),
            listen: None,
            advertise: plan.addresses.clone(),
            peers: plan.peers.clone(),
            data_dir: None,
            limits: Limits::default(),
            congestion: Congestion::default(),
            qlog_dir: None,
            relay: true,
            egress: Default::default(),
            transports: Default::default(),
            access: None,
        };
        let keys = Arc::new(Keys {
            subject: format!("{} {}", plan.datacenter, plan.gateway),
            serial: 0.into(),
        });
        let saved = disk.clone();
        let removals =
            RemovedDatacenters::new(&plan.datacenter, saved.membership, None, keys.clone(), None);
        let members = watch::Sender::new(Members::default());
        let (sender, events) = mpsc::channel(4096);
        let context = Arc::new(Context {
            config: Arc::new(config),
            advertised: Arc::new(ArcSwap::from_pointee(plan.addresses.clone())),
            pki: keys.clone(),
            clock: clock.clone(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            effects: Mutex::default(),
            members: members.subscribe(),
            routes: Arc::default(),
            statuses: watch::Sender::default(),
            anomalies: Arc::default(),
            events: sender,
            slowed: Arc::default(),
            removed: removals.removed(),
            removals: Arc::new(removals),
            log_limiter: Mutex::default(),
            process: seed.max(1),
            first_linked_at: Mutex::default(),
        });
        let initial = InitialState {
            records: saved.records,
            names: saved.names,
            claims: watch::Sender::default(),
        };

        let mut control = ControlLoop::new(Arc::clone(&context), initial);
        let hash = fingerprint(format!("{} {}", plan.datacenter, plan.rebuilds).as_bytes());
        let identity = u128::from_be_bytes(*hash.first_chunk().unwrap());
        control.apply_command(Command::Identity(format!("{identity:032x}")));
        control.apply_command(Command::Catalog(ExportedSummary::Servers));
        Self {
            plan,
            disk,
            alive: true,
            is_lan_blocked: false,
            restarts: 0,
            paused_until: clock.now(),
            clock,
            keys,
            control,
            removals: context.removals.changes(),
            context,
            events,
            members,
            siblings: BTreeMap::new(),
            ends: BTreeSet::new(),
            wakeup: None,
            postponed: Vec::new(),
        }
    }

    pub(super) fn save_removals(&mut self) {
        self.disk.membership.notices = self.context.removals.notices();
    }

    /// Lets the wall clock jump to this error.
    pub fn set_clock(&self, error_ms: i64) {
        self.clock.error_ms.store(error_ms, Ordering::Relaxed);
    }

    pub fn links(&self) -> &Links {
        self.control.links()
    }

    pub fn directory(&self) -> &Directory {
        self.control.directory()
    }

    /// The number of its open connections.
    pub fn connections(&self) -> usize {
        self.ends.len()
    }

    pub fn has_path(&self, datacenter: &str) -> bool {
        self.control
            .paths()
            .is_some_and(|paths| paths.contains_key(datacenter))
    }

    /// The published status of a datacenter.
    pub fn status(&self, datacenter: &str) -> Option<GatewayStatus> {
        let is_it = |status: &&GatewayStatus| {
            status
                .record
                .as_ref()
                .is_some_and(|record| record.datacenter == datacenter)
        };
        self.context.statuses.borrow().iter().find(is_it).cloned()
    }
}
