//! The only server of a simulated datacenter: the product's services and replication on three models.
//!
//! * [`SoleLog`] stands in for Raft. It always leads, and applies each command after a millisecond.
//! * [`Process::lead`] stands in for the leader, and starts only its duties towards other datacenters.
//! * [`Process::answer`] stands in for the router. It checks positions and resolves tokens with the
//!   product's code, but applies no permissions, `exports` or limits, and sends no deltas.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::{Channel, Request, Response};
use causeway_proto::command::{Command, Outcome, Stamp, command};
use causeway_proto::member::{Member, MemberStatus, tag};
use causeway_proto::meta::{Meta, TOKEN};
use causeway_proto::name::FEDERATION_PREFIX;
use causeway_proto::query::{ExecuteRemoteRequest, ExecuteReply};
use causeway_proto::rejection::Reason;
use causeway_proto::{config, jobs, kv};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::disk::{Disk, Item, PREFIX};
use super::promises::Judge;
use super::runtime::{below, now_ms, pause, spawn, uuid};
use super::{BRANCH, Dc, FOUNDER, NAMES};
use crate::access::acl::authorize::{Need, need};
use crate::access::acl::{Acls, Credential, Settings};
use crate::access::neighbour::Neighbour;
use crate::continuity::{Environment, read_header};
use crate::feature;
use crate::gateways::Gateways;
use crate::primary::{Parts, Primary};
use crate::replicate::config::replicator::forward;
use crate::replicate::keys::{ReplicatedPrefix, ReplicatedPrefixes};
use crate::restore::{circumstances, restore};
use crate::rpc::{self, Contact, Handlers, Log};
use crate::store::history::Progress;
use crate::store::{Entry, State, Store};

struct SoleLog {
    primary: Arc<Primary>,
    disk: Mutex<Disk>,
    judge: Arc<Mutex<Judge>>,
}

impl SoleLog {
    fn apply(&self, command: Command) -> Outcome {
        let store = &self.primary.parts.store;
        let mut disk = self.disk.lock();
        disk.last_index += 1;
        let stamp = Stamp {
            time_ms: now_ms(),
            author: None,
        };
        let mut applied =
            store.apply_batch_after(&[(disk.last_index, Entry::Command(command, stamp))], |_| ());
        let before = std::mem::replace(&mut disk.state, store.state());
        self.judge.lock().check_entry(&before, &mut disk);
        applied.remove(0).outcome
    }
}

impl Log for SoleLog {
    async fn propose(&self, command: Command) -> Result<Outcome, Status> {
        pause(1).await;
        let level = feature::needed(&command);
        if level > self.primary.parts.store.state().feature_level() {
            self.apply(feature::raise(level));
        }
        Ok(self.apply(command))
    }

    fn contact(&self) -> Contact {
        Contact {
            is_leader: true,
            known_leader: true,
            last_contact: Duration::ZERO,
        }
    }

    fn term(&self) -> u64 {
        self.disk.lock().raft_term
    }

    fn lock_delay(&self, _: &str) -> bool {
        false
    }

    async fn renew_session(&self, _: &str) -> Result<(), Status> {
        unreachable!("nothing creates a session")
    }

    async fn datacenters(&self) -> Option<Vec<String>> {
        Some(NAMES.map(String::from).into())
    }

    async fn others(&self) -> Option<Vec<String>> {
        self.primary.others().await.ok()
    }

    async fn execute_remote(
        &self,
        _: &Meta,
        _: ExecuteRemoteRequest,
        _: Duration,
    ) -> Result<ExecuteReply, Status> {
        unreachable!("nothing executes a prepared query")
    }

    async fn apply_config(
        &self,
        meta: &Meta,
        request: config::ApplyRequest,
        within: Duration,
    ) -> Result<config::ApplyReply, Status> {
        forward(&self.primary.parts.gateways, meta, request, within).await
    }
}

/// A server from its start until it is killed.
pub(super) struct Process {
    pub(super) dc: Dc,
    pub(super) primary: Arc<Primary>,
    log: Arc<SoleLog>,
    services: Channel,
    killed: CancellationToken,
}

fn unkeyed(command: command::Command) -> Command {
    Command {
        call: None,
        command: Some(command),
    }
}

impl Process {
    pub(super) fn start(
        mut disk: Disk,
        settings: Settings,
        has_all_lists: bool,
        gateway: Channel,
        judge: Arc<Mutex<Judge>>,
    ) -> Arc<Self> {
        let dc = disk.dc;
        disk.raft_term += 1;
        let member = Member {
            name: "server".into(),
            addr: ([127, 0, 0, 1], 1).into(),
            tags: [
                (tag::ROLE.into(), "consul".into()),
                (tag::FEATURE_LEVEL.into(), feature::KNOWN.to_string()),
            ]
            .into(),
            status: MemberStatus::Alive,
        };
        let gateways = Gateways {
            members: watch::channel(Arc::new(vec![member])).1,
            dial: Arc::new(|_| unreachable!("the only gateway is in the server's process")),
            local: Some(gateway),
        };
        let store = Arc::new(Store::with_state(Arc::clone(&disk.state)));
        let parts = Parts::new(
            Arc::clone(&store),
            Some(NAMES[FOUNDER].into()),
            has_all_lists,
            Some(settings),
            gateways,
        );
        let environment = Environment {
            unix_ms: now_ms,
            jitter: || below(1000) as f64 / 1000.0,
            random: || below(u64::MAX),
        };
        let primary = Arc::new(Primary::new(parts, environment));

        let is_empty = disk.last_index == 0;
        let log = Arc::new(SoleLog {
            primary: Arc::clone(&primary),
            disk: Mutex::new(disk),
            judge,
        });
        if is_empty {
            // A gateway gives an empty datacenter its identity.
            log.apply(unkeyed(command::Command::Kv(kv::ApplyRequest {
                verb: kv::Verb::Cas.into(),
                key: format!("{FEDERATION_PREFIX}identity"),
                value: uuid().into(),
                ..kv::ApplyRequest::default()
            })));
        }

        let mut handlers = Handlers::new(
            store,
            Arc::clone(&log),
            NAMES[dc].into(),
            CancellationToken::new(),
        );
        handlers.acls.clone_from(&primary.parts.acls);
        handlers.primary = Some(Arc::clone(&primary));
        handlers.random = Arc::new(|| u128::from(below(u64::MAX)) << 64);
        if has_all_lists && dc == BRANCH {
            handlers.copies.set(vec![ReplicatedPrefix {
                from: NAMES[FOUNDER].into(),
                source: PREFIX.into(),
                target: PREFIX.into(),
                ..ReplicatedPrefix::default()
            }]);
        }
        let copies = handlers.copies.clone();
        let services = Channel::new(rpc::services(Arc::new(handlers)));
        let process = Arc::new(Self {
            dc,
            primary,
            log,
            services,
            killed: CancellationToken::new(),
        });
        process.spawn(|process| process.lead(copies));
        process
    }

    /// Starts a task that ends with this process, and whose panic fails the run.
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        task: impl FnOnce(Arc<Self>) -> F,
    ) {
        let task = AssertUnwindSafe(task(Arc::clone(self)).boxed()).catch_unwind();
        let process = Arc::clone(self);
        spawn(Box::pin(async move {
            if let Some(Err(_)) = process.while_alive(task).await {
                process.log.judge.lock().fail("a task panicked".into());
            }
        }));
    }

    async fn while_alive<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.killed.cancelled() => None,
            result = work => Some(result),
        }
    }

    async fn lead(self: Arc<Self>, copies: ReplicatedPrefixes) {
        let startup = self.disk().startup;
        if let Some(saved) = startup.filter(|_| self.state().restored_at() == 0) {
            let mut with = circumstances(&self.primary);
            with.is_startup = true;
            let write = |command| self.log.propose(unkeyed(command));
            restore(&self.primary.parts.store, saved, with, false, write)
                .await
                .unwrap();
        }
        if self.state().history().epoch().is_some() {
            self.has_epoch().await;
        }

        let job = || jobs::job("simulation", "", 0);
        self.spawn(|it| async move {
            it.primary
                .keep_acls(&job(), |command| it.write(command))
                .await
        });
        self.spawn(|it| async move {
            it.primary
                .keep_configs(&[], &job(), |command| it.write(command))
                .await
        });
        self.spawn(|it| async move {
            it.primary
                .keep_queries(&job(), |command| it.write(command))
                .await
        });
        self.spawn(|it| async move { it.primary.keep_announcing(&job()).await });
        self.primary
            .key_replicator(copies)
            .run(&job(), |command| self.log.propose(command))
            .await;
    }

    async fn write(&self, command: Command) {
        self.log.propose(command).await.unwrap();
    }

    async fn has_epoch(&self) -> bool {
        self.primary
            .continuity
            .keep_epoch(self.log.term(), |command| self.write(command))
            .await
            .is_ok()
    }

    /// Answers a call from another datacenter, or from this one.
    pub(super) async fn answer(&self, from: Option<Dc>, mut request: Request) -> Response {
        let uri = request.uri().clone();
        let progress = read_header::<Progress>(request.headers());
        if let Some(neighbour) = Neighbour::of(request.headers()) {
            request.extensions_mut().insert(neighbour);
        }
        let call = Box::pin(async {
            if need(uri.path()) != Some(Need::Open) {
                let token = request.headers().get(TOKEN).cloned();
                let token = token.as_ref().map(|token| token.to_str().unwrap());
                self.acls()
                    .resolve(Credential::new(token, from.is_some()))
                    .await?;
            }
            Ok(Some(self.services.call(request).await.unwrap()))
        });

        let result = match from.zip(progress) {
            Some((from, progress)) => {
                self.primary
                    .continuity
                    .answer(
                        NAMES[from],
                        uri.path(),
                        &progress,
                        || self.has_epoch(),
                        call,
                    )
                    .await
            }
            None => call.await,
        };
        let retry = || Reason::NoLeader.status("the epoch is not recorded yet");
        result
            .and_then(|response| response.ok_or_else(retry))
            .unwrap_or_else(Status::into_http)
    }

    /// The channel of an agent in this datacenter.
    pub(super) fn channel(self: &Arc<Self>) -> Channel {
        let process = Arc::clone(self);
        Channel::from_fn(move |request| {
            let process = Arc::clone(&process);
            async move {
                let response = process
                    .while_alive(Box::pin(process.answer(None, request)))
                    .await;
                Ok(response.unwrap_or_else(|| {
                    Reason::OutcomeUnknown
                        .status("the server was killed")
                        .into_http()
                }))
            }
        })
    }

    pub(super) fn kill(&self) {
        self.killed.cancel();
    }

    pub(super) fn acls(&self) -> &Acls {
        self.primary.parts.acls.as_ref().unwrap()
    }

    pub(super) fn state(&self) -> Arc<State> {
        self.primary.parts.store.state()
    }

    pub(super) fn knows(&self, secret: &str) -> bool {
        self.state().acl_by_secret(secret).is_some()
    }

    pub(super) fn disk(&self) -> Disk {
        self.log.disk.lock().clone()
    }

    pub(super) fn items(&self) -> Arc<BTreeSet<Item>> {
        Arc::clone(&self.log.disk.lock().past.items)
    }
}
