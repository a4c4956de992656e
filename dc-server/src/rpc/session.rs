//! Service `Sessions`.

use std::time::Duration;

use causeway_proto::command::command::Command;
use causeway_proto::rejection::Reason;
use causeway_proto::session::sessions_server::Sessions;
use causeway_proto::session::{
    CreateReply, CreateRequest, DestroyReply, DestroyRequest, GetRequest, ListRequest,
    RenewRequest, Session, SessionsReply,
};
use causeway_util::duration;
use causeway_util::uuid::v4_from_bits;
use tonic::{Request, Response, Status};

use super::{Log, Service, call_id};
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
        let request = request.into_inner();
        check_id(&request.id)?;
        self.write(call, Command::SessionDestroy(request)).await?;
        Ok(Response::new(DestroyReply {}))
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<SessionsReply>, Status> {
        let id = &request.get_ref().id;
        check_id(id)?;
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

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<SessionsReply>, Status> {
        let id = &request.get_ref().id;
        check_id(id)?;
        // The index is that of the table.
        self.read(&request, &[Topic::Sessions], |state| {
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

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<SessionsReply>, Status> {
        let node = Some(request.get_ref().node.as_str()).filter(|node| !node.is_empty());
        self.read(&request, &[Topic::Sessions], |state| {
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
