//! Service `Sessions`.

use std::time::Duration;

use causeway_proto::command::command::Command;
use causeway_proto::consul::Sessions as Selection;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{NO_LEADER, Reason};
use causeway_proto::session::sessions_server::Sessions;
use causeway_proto::session::{
    CreateReply, CreateRequest, DestroyReply, DestroyRequest, GetRequest, ListRequest,
    RenewRequest, Session, SessionsReply,
};
use causeway_util::duration;
use causeway_util::uuid::v4_from_bits;
use tonic::{Request, Response, Status};

use super::moving::{Consul, sessions_reply};
use super::{Log, Service, call_id};
use crate::moving::mirror_checks;
use crate::store::{SERF_CHECK, Topic};

/// Longest TTL of a session, milliseconds (Consul's 24 h).
const MAX_TTL_MS: u64 = 24 * 3600 * 1000;
/// Upper bound on the checks of a session.
const MAX_CHECKS: usize = 1024;

fn check_id(id: &str) -> Result<(), Status> {
    match id.len() {
        36 => Ok(()),
        // Consul's text.
        _ => Err(Reason::Refused
            .status("failed session lookup: index error: UUID must be 36 characters")),
    }
}

/// Makes a session depend on its TTL alone. A check would release a lock as soon as its holder's
/// datacenter is cut off, while the holder still relies on the TTL.
fn keep_only_ttl(session: &mut Session) -> Result<(), Status> {
    // Clients get this check without asking for it.
    session.node_checks.retain(|check| check != SERF_CHECK);
    if let Some(check) = session
        .node_checks
        .iter()
        .chain(&session.service_checks)
        .next()
    {
        return Err(Reason::Refused.status(format!(
            "sessions cannot depend on the check {check:?}, because session_ttl_only is set; remove the check"
        )));
    }
    if session.ttl_ms == 0 {
        return Err(Reason::Refused.status(
            "sessions need a TTL, because session_ttl_only is set; give one such as \"15s\"",
        ));
    }
    Ok(())
}

/// Makes the router repeat a call that waited for the takeover. It could not check the caller's
/// permission before, since the store did not have the session.
fn authorize_again() -> Status {
    Reason::NoLeader.status(NO_LEADER)
}

impl<L: Log> Service<L> {
    fn check_session(&self, session: &Session) -> Result<(), Status> {
        if session.node.is_empty() {
            return Err(Reason::Refused.status("Must provide Node"));
        }
        if !matches!(session.behavior.as_str(), "" | "release" | "delete") {
            return Err(
                Reason::Refused.status(format!("Invalid Behavior setting '{}'", session.behavior))
            );
        }
        let least = self.limits.session_ttl_min_ms;
        if session.ttl_ms != 0 && !(least..=MAX_TTL_MS).contains(&session.ttl_ms) {
            let shown = |ms| duration::format(Duration::from_millis(ms));
            let ns = u128::from(session.ttl_ms) * 1_000_000;
            let least = shown(least);
            let max = shown(MAX_TTL_MS);
            return Err(Reason::Refused.status(format!(
                "Invalid Session TTL '{ns}', must be between [{least}={max}]"
            )));
        }
        let checks = session.node_checks.len() + session.service_checks.len();
        if checks > MAX_CHECKS {
            return Err(Reason::Refused.status(format!(
                "a session may have {MAX_CHECKS} checks, not {checks}"
            )));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl<L: Log> Sessions for Service<L> {
    async fn create(
        &self,
        request: Request<CreateRequest>,
    ) -> Result<Response<CreateReply>, Status> {
        let call = call_id(&request);
        let mut session = request.into_inner().session.unwrap_or_default();
        self.check_session(&session)?;
        if self.limits.session_ttl_only {
            keep_only_ttl(&mut session)?;
        }
        if self.store.state().is_moving() {
            let mut session = session.clone();
            let row = self.store.state().node(&session.node).cloned();
            if !row.is_some_and(|row| row.is_mirrored()) {
                mirror_checks(&mut session);
            }
            let write = |consul: Consul| async move { consul.create_session(&session).await };
            if let Some(id) = Box::pin(self.write_to_consul(call, write)).await? {
                return Ok(Response::new(CreateReply { id }));
            }
        }

        let state = self.store.state();
        // A bounded number of attempts, in case the random number generator is defective.
        let id = match call {
            // A retry gets the same ID, and so the same response.
            Some(call) => Some(v4_from_bits(call.id)),
            None => (0..4)
                .map(|_| v4_from_bits((self.random)()))
                .find(|id| state.session(id).0.is_none()),
        };
        let id =
            id.ok_or_else(|| Reason::Internal.status("no free session ID found; try again"))?;
        id.clone_into(&mut session.id);
        self.write(call, Command::SessionCreate(session)).await?;
        Ok(Response::new(CreateReply { id }))
    }

    async fn destroy(
        &self,
        request: Request<DestroyRequest>,
    ) -> Result<Response<DestroyReply>, Status> {
        let call = call_id(&request);
        check_id(&request.get_ref().id)?;
        if self.store.state().is_moving() {
            let (caller, id) = (
                &Meta::read(request.metadata().as_ref()),
                &request.get_ref().id,
            );
            let write = |consul: Consul| async move {
                self.authorize_session(&consul, caller, id).await?;
                consul.destroy_session(id).await
            };
            // Ending a session twice does no harm, so a retry may reach Consul.
            if Box::pin(self.write_to_consul(None, write)).await?.is_some() {
                return Ok(Response::new(DestroyReply {}));
            }
            return Err(authorize_again());
        }
        let request = request.into_inner();
        self.write(call, Command::SessionDestroy(request)).await?;
        Ok(Response::new(DestroyReply {}))
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<SessionsReply>, Status> {
        let id = &request.get_ref().id;
        check_id(id)?;
        if self.store.state().is_moving() {
            let caller = &Meta::read(request.metadata().as_ref());
            let write = |consul: Consul| async move {
                self.authorize_session(&consul, caller, id).await?;
                consul.renew_session(id).await
            };
            let renewed = Box::pin(self.write_to_consul(None, write)).await?;
            let reply = sessions_reply(renewed.ok_or_else(authorize_again)?);
            return Ok(self.answer(1).response(reply));
        }
        // Read afterwards: the session may have ended while the lease was confirmed, or the
        // previous leader's last writes may only be applied now.
        self.log.renew_session(id).await?;
        let (session, index) = self.store.state().session(id);
        let sessions = session
            .iter()
            .map(|session| Session::clone(session))
            .collect();
        Ok(self.answer(index).response(SessionsReply { sessions }))
    }

    async fn get(
        &self,
        mut request: Request<GetRequest>,
    ) -> Result<Response<SessionsReply>, Status> {
        check_id(&request.get_ref().id)?;
        if self.store.state().is_moving() {
            let id = request.get_ref().id.clone();
            let read = |consul: Consul, meta| async move {
                let (found, meta) = consul.sessions(&meta, Selection::WithId(&id)).await?;
                Ok((sessions_reply(found), meta))
            };
            if let Some(response) = Box::pin(self.read_from_consul(&mut request, read)).await? {
                return Ok(response);
            }
        }
        let id = &request.get_ref().id;
        // The index is that of the table.
        self.read(&request, &[Topic::Session(id.as_str().into())], |state| {
            let (session, index) = state.session(id);
            (
                SessionsReply {
                    sessions: session
                        .iter()
                        .map(|session| Session::clone(session))
                        .collect(),
                },
                index,
            )
        })
        .await
    }

    async fn list(
        &self,
        mut request: Request<ListRequest>,
    ) -> Result<Response<SessionsReply>, Status> {
        if self.store.state().is_moving() {
            let node = request.get_ref().node.clone();
            let read = |consul: Consul, meta| async move {
                let which = match node.as_str() {
                    "" => Selection::All,
                    node => Selection::OfNode(node),
                };
                let (found, meta) = consul.sessions(&meta, which).await?;
                Ok((sessions_reply(found), meta))
            };
            if let Some(response) = Box::pin(self.read_from_consul(&mut request, read)).await? {
                return Ok(response);
            }
        }
        let node = Some(request.get_ref().node.as_str()).filter(|node| !node.is_empty());
        let topic = node.map_or(Topic::Sessions, Topic::sessions_of);
        self.read(&request, &[topic], |state| {
            let (sessions, index) = state.sessions(node);
            (
                SessionsReply {
                    sessions: sessions
                        .iter()
                        .map(|session| Session::clone(session))
                        .collect(),
                },
                index,
            )
        })
        .await
    }
}
