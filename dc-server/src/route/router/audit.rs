//! Names the author of a call, and reports to the audit log what the Raft log does not show:
//! refusals, and the writes that propose no command.

use bytes::Bytes;
use causeway_proto::acl::{CreateTokenRequest, JoinRequest, RevokeTokensRequest};
use causeway_proto::audit::{self, Event, Outcome, Pending, Record};
use causeway_proto::channel::Response;
use causeway_proto::command::command::Command;
use causeway_proto::event::FireRequest;
use causeway_proto::journal::Author;
use causeway_proto::machines::token_id;
use causeway_proto::meta::Meta;
use causeway_proto::method::{Kind, Method};
use causeway_proto::rejection::Reason;
use causeway_proto::txn::TxnReply;
use tonic::Status;

use super::Router;
use super::call::{Call, refusal};
use crate::access::acl::{Credential, Identity};
use crate::access::audit::{author, changes_secrets, denial, finish_by_reply, short_name};
use crate::access::frame::message;
use crate::audit::{describe, with_author};

impl Router {
    /// The author of a call. Without `identity`, its token is looked up in this server's store.
    pub(super) fn author(&self, meta: &Meta, identity: Option<&Identity>) -> Author {
        let accessor = identity
            .map(|identity| identity.accessor.clone())
            .or_else(|| {
                let stored = self.acls.as_ref()?.local_identity(Credential::of(meta))?;
                Some(stored.accessor.clone())
            });
        author(meta, &self.datacenter, accessor)
    }

    /// Records an error of this server if it denies a permission.
    pub(super) fn audit_error(&self, method: &Method, meta: &Meta, status: &Status) {
        if Reason::from_status(status) == Reason::Denied {
            self.audit_denial(method, meta, status.message());
        }
    }

    /// Records a denied transaction, whose errors are in its response.
    pub(super) fn audit_denied_txn(&self, call: &Call, response: &Bytes) {
        let errors = message::<TxnReply>(response).unwrap_or_default().errors;
        if let Some(first) = errors.first() {
            self.audit_denial(call.method, &call.meta, &first.what);
        }
    }

    fn audit_denial(&self, method: &Method, meta: &Meta, reason: &str) {
        audit::record(|| denial(method, self.author(meta, None), reason));
    }

    /// Passes an authorised call to the services, in the name of its author.
    pub(super) async fn call_as_author(
        &self,
        call: &Call,
        identity: Option<&Identity>,
    ) -> Result<Response, Status> {
        let name = short_name(call.method);
        let author = || self.author(&call.meta, identity);
        let pending = Pending::begin(|| {
            let objects = self.written_without_command(name, &call.body)?;
            Some(Record::new(Event::Write, name, objects, author()))
        });
        let serve = || self.call_services(call.request(&call.meta));
        let response = match call.method.kind {
            Kind::Write => Box::pin(with_author(author(), serve())).await?,
            _ => serve().await?,
        };
        if !audit::is_enabled() {
            return Ok(response);
        }

        match refusal(&response) {
            None => return Box::pin(finish_by_reply(pending, call.method, response)).await,
            // The call is retried.
            Some(Reason::NoLeader | Reason::Draining) => pending.discard(),
            Some(Reason::OutcomeUnknown | Reason::Deadline) => drop(pending),
            // The error of a login may quote the claims of its JWT.
            Some(_) if name == "Acl/Login" => {
                self.audit_denial(call.method, &call.meta, "the login was not accepted")
            }
            Some(Reason::Denied) => {
                pending.discard();
                if let Some(status) = Status::from_header_map(response.headers()) {
                    self.audit_error(call.method, &call.meta, &status);
                }
            }
            Some(_) => pending.finish(|record| record.outcome = Outcome::Failed),
        }
        Ok(response)
    }

    /// The objects of a call that changes something outside the store; `None`: any other call.
    fn written_without_command(&self, method: &str, body: &Bytes) -> Option<Vec<String>> {
        let state = self.store.state();
        let objects = |command| describe(&command, &state).map(|(_, objects)| objects);
        let object = |kind: &str, name: &str| format!("{kind} {name:.128}");
        match method {
            "Operator/RemovePeer" | "Operator/TransferLeader" => Some(Vec::new()),
            _ if changes_secrets(method, body) => Some(Vec::new()),
            "Events/Fire" => {
                let event = message::<FireRequest>(body).ok()?.event?;
                Some(vec![format!("event {}", event.name)])
            }
            // Their commands do not name the join token.
            "Machines/CreateToken" => Some(vec![object(
                "node",
                &message::<CreateTokenRequest>(body).ok()?.node,
            )]),
            "Machines/RevokeTokens" => {
                let request: RevokeTokensRequest = message(body).ok()?;
                Some(vec![match (request.all, request.lock_out.as_str()) {
                    (true, _) => object("join-token", "*"),
                    (_, "") => object("join-token", &request.id),
                    (_, node) => object("node", node),
                }])
            }
            "Machines/Join" => {
                let request: JoinRequest = message(body).ok()?;
                let token = (!request.token_secret.is_empty())
                    .then(|| object("join-token", &token_id(&request.token_secret)));
                Some(
                    [object("node", &request.node)]
                        .into_iter()
                        .chain(token)
                        .collect(),
                )
            }
            // During a move, Consul applies the following writes.
            _ if !state.is_moving() => None,
            "Kv/Apply" => objects(Command::Kv(message(body).ok()?)),
            "Txn/Apply" => objects(Command::Txn(message(body).ok()?)),
            "Sessions/Create" | "Sessions/Destroy" => Some(Vec::new()),
            _ => None,
        }
    }
}
