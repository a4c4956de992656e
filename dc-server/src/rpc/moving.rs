//! Starts and ends a move from Consul, and forwards the calls whose data Consul owns meanwhile.
//!
//! The router has authorised each call with the caller's token, and Consul gets the move's token.
//! [`crate::moving`] says why no write is lost.
#![allow(
    clippy::disallowed_methods,
    reason = "the status has the age of the mirror, and a query keeps its deadline"
)]

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::{Access, Kind, Permission};
use causeway_proto::command::command::Command;
use causeway_proto::consul::{ConsulServers, Indexed, Sessions};
use causeway_proto::member::MemberStatus;
use causeway_proto::meta::{AWAIT_HIGHER, INDEX, Meta, WAIT, grpc_timeout};
use causeway_proto::moving::change::Change;
use causeway_proto::moving::set_move_request::Action;
use causeway_proto::moving::{self, End, Forward, MoveStatus, Phase, Transition};
use causeway_proto::rejection::{NO_LEADER, Reason};
use causeway_proto::session::{Session, SessionsReply};
use causeway_proto::txn::{Op, TxnRequest, op};
use causeway_util::clock::millis;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{Handlers, Log, time_left};
use crate::access::acl::Credential;
use crate::moving::copies::Basis;
use crate::moving::{NO_MOVE, some_of, unmirror_checks};
use crate::store::{KeyedWrite, Topic};

pub(super) type Consul = Arc<dyn ConsulServers>;

const UNCONFIRMED: &str =
    "leadership was lost while Consul applied the write; it may or may not have happened";

fn command(change: Change) -> Command {
    Command::Moving(moving::Change {
        change: Some(change),
    })
}

/// Shortens the wait time and the timeout of a blocking query by the time that it has waited.
fn deduct_wait<Q>(request: &mut Request<Q>, waited: Duration) {
    let headers = request.metadata_mut().as_mut();
    let rest = Meta::read(headers).wait_time(0.0).saturating_sub(waited);
    // Zero would mean the default.
    headers.insert(WAIT, millis(rest).max(1).into());
    if let Some(timeout) = grpc_timeout(headers) {
        request.set_timeout(timeout.saturating_sub(waited));
    }
}

/// A response with sessions of Consul.
pub(super) fn sessions_reply(mut sessions: Vec<Session>) -> SessionsReply {
    sessions.iter_mut().for_each(unmirror_checks);
    SessionsReply { sessions }
}

impl<L: Log> Handlers<L> {
    pub(super) fn move_status(&self) -> MoveStatus {
        let state = self.store.state();
        let Some(record) = state.moving() else {
            return MoveStatus::default();
        };
        let progress = self.mover.progress.lock().clone();
        let held_so_far = (progress.holding_since)
            .filter(|_| record.phase() == Phase::Finished)
            .map(|since| since.elapsed());
        let copies = progress
            .copies
            .filter(|(basis, _)| *basis == Basis::of(&state));
        let mirrored_at = progress.mirrored_at.filter(|_| copies.is_some());
        let mut status = MoveStatus {
            warnings: copies.map(|(_, warnings)| warnings).unwrap_or_default(),
            phase: record.phase,
            addresses: (record.source.iter())
                .filter(|_| !state.are_move_delays_over())
                .flat_map(|source| source.addresses.clone())
                .collect(),
            failure: record.failure.clone(),
            obstacles: progress.late_uses,
            held_ms: progress.held.or(held_so_far).map(millis),
            ..MoveStatus::default()
        };
        if state.is_moving() {
            status.mirror_age_ms = mirrored_at.map(|at| millis(at.elapsed()));
            status.error = progress.error;
            status.obstacles = progress.obstacles;
            status.machines = progress.consul_members;
            let left = MemberStatus::Left.as_str();
            status.machines.retain(|member| member.status != left);

            let switched = self.mover.machines(&state);
            let missing = switched.iter().filter(|it| {
                !it.is_server
                    && it.status == MemberStatus::Alive.as_str()
                    && state
                        .node(&it.name)
                        .is_none_or(|row| !row.is_written_by_agent())
            });
            if let Some(names) = some_of(missing.map(|it| it.name.as_str())) {
                status.warnings.push(format!(
                    "These switched machines have not registered in the catalog: {names}; read \
                     their logs, and check that their agent tokens may write their nodes"
                ));
            }
            status.machines.extend(switched);
        }
        status
    }

    /// Starts, finishes or aborts the move. An order that is already being carried out succeeds.
    pub(super) async fn order_move(&self, action: Action) -> Result<(), Status> {
        self.log.current().await?;
        let state = self.store.state();
        let from = state.move_phase();
        let enter = |to: Phase, force| {
            Change::Transition(Transition {
                from: from.into(),
                to: to.into(),
                force,
                failure: String::new(),
            })
        };
        let refuse = |text: &str| Err(Reason::Refused.status(text));

        let change = match (action, from) {
            (Action::Start(source), _) => {
                self.mover.connect(&state, &source)?.verify().await?;
                Change::Start(source)
            }
            (Action::Finish(order), Phase::Mirroring) => enter(Phase::Copying, order.force),
            (Action::Finish(_), Phase::None | Phase::Aborting) => return refuse(NO_MOVE),
            (Action::Finish(_), _) | (Action::Abort(_), Phase::None) => return Ok(()),
            (Action::Abort(_), Phase::Finished) => {
                return refuse(
                    "the move is finished, and Consul's keys are outdated; go back with `causeway \
                     import -to`",
                );
            }
            (Action::Abort(order), _) => {
                let machines = self.mover.machines(&state);
                let agents = machines.iter().filter(|it| !it.is_server);
                if let Some(names) = some_of(agents.map(|it| it.name.as_str())) {
                    return refuse(&format!(
                        "these machines still run Causeway, and would get a second, empty KV \
                         store: {names}; switch them back to Consul, or remove them with \
                         `causeway force-leave`"
                    ));
                }
                match (order.force, from) {
                    (true, _) => Change::End(End { from: from.into() }),
                    (false, Phase::Aborting) => return Ok(()),
                    (false, _) => enter(Phase::Aborting, false),
                }
            }
        };
        // It needs no idempotency key, since a repeated order has no further effect.
        self.write(None, command(change)).await.map(drop)
    }

    /// Answers a read from Consul. `None`: the move has ended meanwhile, so the store must answer.
    /// Keys keep their indexes in the takeover, so the query of an unchanged key goes on waiting there.
    /// Otherwise agents would repeat all of them at once, which delays the renewals of sessions.
    pub(super) async fn read_from_consul<Q, T, F: Future<Output = Indexed<T>>>(
        &self,
        request: &mut Request<Q>,
        read: impl FnOnce(Consul, Meta) -> F,
    ) -> Result<Option<Response<T>>, Status> {
        let began = Instant::now();
        let headers = request.metadata().as_ref();
        let asked = Meta::read(headers);
        let wait = asked.wait_time(0.0);
        let meta = Meta {
            consistency: asked.consistency,
            min_index: asked.min_index,
            await_higher: asked.await_higher,
            wait: Some(time_left(headers).map_or(wait, |left| wait.min(left))),
            ..Meta::default()
        };

        let mut watch = self.store.watch(&[Topic::Configs]);
        let state = self.store.state();
        if state.is_moving() {
            let consul = self.mover.consul(&state)?;
            drop(state);
            let ended = async {
                while self.store.state().is_moving() {
                    watch.changed().await;
                }
            };
            tokio::select! {
                result = read(consul, meta) => if self.store.state().is_moving() {
                    return result.map(|(reply, meta)| Some(meta.response(reply)));
                },
                () = ended => {}
                () = self.stop.cancelled() => {
                    return Err(Reason::Draining.status("this server is shutting down"));
                }
            }
        }
        if self.store.state().move_phase() == Phase::Finished {
            deduct_wait(request, began.elapsed());
            // A lower index may be the sign of a restore in Consul that the query has not seen.
            request.metadata_mut().remove(AWAIT_HIGHER.as_str());
        } else {
            request.metadata_mut().remove(INDEX.as_str());
        }
        Ok(None)
    }

    /// Sends a write to Consul; with `call`, at most once. `None`: the move has ended meanwhile, so
    /// the write belongs in the log.
    pub(super) async fn write_to_consul<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: Option<KeyedWrite>,
        write: impl FnOnce(Consul) -> F,
    ) -> Result<Option<T>, Status> {
        let _gate = self.mover.gate.read().await;
        self.log.current().await?;
        let consul = {
            let state = self.store.state();
            match state.move_phase() {
                Phase::None | Phase::Finished => return Ok(None),
                // An attempt to finish was interrupted, and the leader is about to resume writes.
                // The router retries this error.
                Phase::Holding => return Err(Reason::NoLeader.status(NO_LEADER)),
                _ => self.mover.consul(&state)?,
            }
        };
        if call.is_some() {
            self.write(call, command(Change::Forward(Forward {})))
                .await?;
        }

        let reply = write(consul).await?;
        let is_confirmed = self.log.current().await.is_ok()
            && !matches!(
                self.store.state().move_phase(),
                Phase::Holding | Phase::Finished
            );
        if is_confirmed {
            Ok(Some(reply))
        } else {
            Err(Reason::OutcomeUnknown.status(UNCONFIRMED))
        }
    }

    /// Checks the permission to renew or end a session of Consul. The router cannot, since it does
    /// not know the session's node.
    pub(super) async fn authorize_session(
        &self,
        consul: &Consul,
        caller: &Meta,
        id: &str,
    ) -> Result<(), Status> {
        let Some(acls) = &self.acls else {
            return Ok(());
        };
        let identity = acls.resolve(Credential::of(caller)).await?;
        let authorizer = &identity.authorizer;
        if authorizer.allows_everything() {
            return Ok(());
        }
        let meta = Meta::default();
        let (found, _) = consul.sessions(&meta, Sessions::WithId(id)).await?;
        match found.first() {
            Some(session) if !authorizer.session(&session.node, Access::Write) => {
                let needed = Permission::Of(Kind::Session, &session.node, Access::Write);
                Err(Reason::Denied.status(authorizer.refusal(needed)))
            }
            _ => Ok(()),
        }
    }

    /// Whether Consul owns a node without an agent, and so takes the writes to it.
    pub(super) fn is_node_in_consul(&self, name: &str) -> bool {
        let state = self.store.state();
        state.is_moving() && state.node(name).is_some_and(|it| it.is_mirrored_external())
    }

    /// Whether a transaction goes to Consul. One that needs both products is refused.
    pub(super) fn is_txn_for_consul(&self, request: &TxnRequest) -> Result<bool, Status> {
        let state = self.store.state();
        if !state.is_moving() {
            return Ok(false);
        }
        let is_key = |op: &Op| matches!(op.op, Some(op::Op::Kv(_))) && state.is_op_in_consul(op);
        let writes_copy = |op: &Op| {
            let (verb, node) = match &op.op {
                Some(op::Op::Node(op)) => (&op.verb, op.node.as_ref().map(|it| &it.name)),
                Some(op::Op::Service(op)) => (&op.verb, Some(&op.node)),
                Some(op::Op::Check(op)) => (&op.verb, op.check.as_ref().map(|it| &it.node)),
                _ => return false,
            };
            verb != "get" && node.is_some_and(|node| self.is_node_in_consul(node))
        };

        let mut ops = request.ops.iter();
        if !ops.any(|op| state.is_op_in_consul(op) || writes_copy(op)) {
            Ok(false)
        } else if request.ops.iter().all(is_key) {
            Ok(true)
        } else {
            Err(Reason::Refused.status(
                "during the move from Consul, a transaction may work on keys alone, or on nodes \
                 of Causeway alone; split it, or send it to Consul",
            ))
        }
    }

    /// Whether a key cannot be locked yet. Consul does not list its lock delays, so for a while
    /// after the takeover it is asked about each free key that has not changed since. Without its
    /// answer the key counts as delayed.
    pub(super) async fn has_lock_delay(&self, key: &str) -> bool {
        if self.log.lock_delay(key) {
            return true;
        }
        let consul = {
            let state = self.store.state();
            let Some(record) = state.moving().filter(|it| it.source.is_some()) else {
                return false;
            };
            let entry = state.kv_get(key).0;
            if state.are_move_delays_over()
                || entry.is_some_and(|it| {
                    !it.session.is_empty() || it.modify_index > record.finished_at
                })
            {
                return false;
            }
            self.mover.consul(&state)
        };
        match consul {
            Ok(consul) => consul.has_lock_delay(key).await.unwrap_or(true),
            Err(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_keeps_its_deadlines_through_the_takeover() {
        // The wait time and the timeout in milliseconds, before and after a minute at Consul.
        for (wait, timeout, expected) in [
            (Some(90_000), Some(100_000), (30_000, Some(40_000))),
            (None, None, (240_000, None)),
            (Some(60_000), Some(50_000), (1, Some(0))),
        ] {
            let meta = Meta {
                min_index: 7,
                wait: wait.map(Duration::from_millis),
                timeout: timeout.map(Duration::from_millis),
                ..Meta::default()
            };
            let mut request = meta.request(());
            deduct_wait(&mut request, Duration::from_secs(60));
            let headers = request.metadata().as_ref();
            let wait = millis(Meta::read(headers).wait_time(0.0));
            assert_eq!((wait, grpc_timeout(headers).map(millis)), expected);
        }
    }
}
