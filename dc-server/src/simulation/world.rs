//! The state of one run: its servers, and their configurations and backups.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::{DefaultPolicy, REPLICATION_RULES, Secret, TokenKind};
use parking_lot::Mutex;

use super::disk::Disk;
use super::network::Network;
use super::process::Process;
use super::promises::Judge;
use super::{ADMIN, ALL, Dc, FOUNDER, NAMES};
use crate::access::acl::{DownPolicy, InitialToken, Settings};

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
        super::runtime::run(seed, async {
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
        })
    }

    pub(super) fn server(&self, dc: Dc) -> Arc<Process> {
        self.network.server(dc)
    }

    /// Kills the server of the disk's datacenter, and starts one from this disk.
    pub(super) fn start(&self, disk: Disk) {
        self.network.replace(self.boot(disk, false));
    }

    /// Starts a server that nobody reaches yet.
    pub(super) fn boot(&self, disk: Disk, is_clone: bool) -> Arc<Process> {
        let (settings, gateway) = (
            self.settings[disk.dc].clone(),
            Arc::clone(&self.network).gateway(disk.dc, is_clone),
        );
        Process::start(
            disk,
            settings,
            self.has_all_lists,
            gateway,
            Arc::clone(&self.judge),
        )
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
