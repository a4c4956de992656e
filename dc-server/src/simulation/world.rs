//! The state of one run: its servers, their configurations and backups, and its clock.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_proto::access::{DefaultPolicy, REPLICATION_RULES, Secret, TokenKind};
use causeway_util::clock::unix_ms;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::network::Network;
use super::process::{Disk, Process};
use super::promises::Judge;
use super::{ALL, Dc, FOUNDER, NAMES};
use crate::access::acl::{DownPolicy, InitialToken, Settings};

/// The secret of the operators' token.
pub(super) const ADMIN: &str = "aaaaaaaa-0000-4000-8000-000000000000";

thread_local! {
    static RNG: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(0));
    /// The start of this thread's run, and its Unix time in milliseconds.
    static BEGAN: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
}

pub(super) fn below(end: u64) -> u64 {
    RNG.with_borrow_mut(|rng| rng.random_range(0..end))
}

pub(super) fn elapsed_ms() -> u64 {
    BEGAN.get().unwrap().0.elapsed().as_millis() as u64
}

/// The virtual Unix time.
pub(super) fn now_ms() -> u64 {
    BEGAN.get().unwrap().1 + elapsed_ms()
}

pub(super) async fn pause(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// A new UUID, which its first eight digits identify.
pub(super) fn uuid() -> String {
    format!(
        "{:08x}-0000-4000-8000-{:012x}",
        below(1 << 32),
        elapsed_ms()
    )
}

/// The name of a datacenter's replication token, and of its policy.
pub(super) fn replication_name(dc: Dc) -> String {
    format!("{}-replication", NAMES[dc])
}

/// The part of the configuration that `federation create` writes for replication.
fn settings(dc: Dc) -> Settings {
    let secret = |dc| format!("bbbbbbbb-0000-4000-8000-{dc:012}");
    let settings = Settings {
        default: DefaultPolicy::Deny,
        down: DownPolicy::Extend,
        ttl: Duration::from_secs(30),
        key_list: false,
        initial_management: Default::default(),
        initial_tokens: Default::default(),
        standbys: vec!["dc1".into(), "dc2".into()],
        reset_file: None,
        tokens: Default::default(),
        proxy: Default::default(),
    };
    settings.tokens.set(TokenKind::Replication, &secret(dc));
    if dc == FOUNDER {
        let tokens = ALL.map(|dc| InitialToken {
            name: replication_name(dc),
            secret: Secret(secret(dc)),
            rules: REPLICATION_RULES.into(),
            datacenters: Vec::new(),
        });
        settings.initial_management.set(Some(ADMIN.into()));
        settings.initial_tokens.store(Arc::new(tokens.into()));
    }
    settings
}

pub(super) struct World {
    /// Whether prepared queries are replicated, and the branch replicates the founder's keys.
    pub(super) has_all_lists: bool,
    /// The configurations outlive the disks.
    pub(super) settings: [Settings; 3],
    pub(super) backups: Mutex<[Disk; 3]>,
    pub(super) network: Arc<Network>,
    pub(super) judge: Arc<Mutex<Judge>>,
}

impl World {
    /// Starts a server from each disk, and runs the script. The error is the judge's.
    pub(super) fn run<T>(
        seed: u64,
        has_all_lists: bool,
        disks: [Disk; 3],
        script: impl AsyncFnOnce(&Self) -> T,
    ) -> Result<T, String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(Box::pin(async {
            RNG.set(SmallRng::seed_from_u64(!seed));
            BEGAN.set(Some((Instant::now(), unix_ms(SystemTime::now()))));
            let world = Self {
                has_all_lists,
                settings: ALL.map(settings),
                backups: Mutex::new(disks.clone()),
                network: Arc::default(),
                judge: Arc::default(),
            };
            world.judge.lock().in_use = ALL.map(|dc| world.replication_secret(dc));
            for disk in disks {
                world.start(disk);
            }

            let result = Box::pin(script(&world)).await;
            world.network.shut_down();
            let failure = world.judge.lock().failure();
            failure.map_or(Ok(result), Err)
        }))
    }

    pub(super) fn server(&self, dc: Dc) -> Arc<Process> {
        self.network.server(dc)
    }

    /// Kills the server of the disk's datacenter, and starts one from this disk.
    pub(super) fn start(&self, disk: Disk) {
        self.network.replace(Process::start(self, disk, false));
    }

    pub(super) fn replication_secret(&self, dc: Dc) -> String {
        String::from(
            &*self.settings[dc]
                .tokens
                .get(TokenKind::Replication)
                .unwrap(),
        )
    }

    pub(super) fn note(&self, event: String) {
        self.judge.lock().note(event);
    }
}
