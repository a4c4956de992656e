//! The author of the command that is being proposed, and the command's record in the audit log.
//!
//! The router sets the author for the task that handles a write, so that no handler has to pass it
//! on. A command from any other task is the leader's own.

use causeway_proto::acl;
use causeway_proto::audit::{self, Event, Pending, Record};
use causeway_proto::catalog::{Check, Service};
use causeway_proto::command::Outcome;
use causeway_proto::command::command::Command as Kind;
use causeway_proto::journal::{Action, Author};
use causeway_proto::moving::change::Change as Move;
use causeway_proto::name::{FEDERATION_PREFIX, is_reserved_key};
use causeway_proto::txn::op::Op;

use crate::store::history::POSITIONS;
use crate::store::{State, Store, acl_change_of};

tokio::task_local! {
    static AUTHOR: Author;
    static REQUESTED: Kind;
}

/// Attributes the commands that `work` proposes to an author.
pub(crate) fn with_author<F: Future>(author: Author, work: F) -> impl Future<Output = F::Output> {
    AUTHOR.scope(author, work)
}

/// Records the command that a client sent, while `work` proposes another one in its place. If that
/// one is replaced in turn, the client's command still counts.
pub(crate) fn as_requested<F: Future>(command: Kind, work: F) -> impl Future<Output = F::Output> {
    let requested = REQUESTED.try_with(Kind::clone).unwrap_or(command);
    Box::pin(REQUESTED.scope(requested, work))
}

/// Records a command that the leader does not propose, because its condition does not hold.
pub(crate) fn record_failure(command: &Kind, store: &Store) {
    begin(Some(command), &current_author(), store)
        .finish(|record| record.outcome = audit::Outcome::Failed);
}

pub(crate) fn current_author() -> Author {
    AUTHOR.try_with(Author::clone).unwrap_or(Author {
        is_internal: true,
        ..Author::default()
    })
}

pub(crate) fn begin(command: Option<&Kind>, author: &Author, store: &Store) -> Pending {
    Pending::begin(|| {
        let state = store.state();
        let (operation, objects) = REQUESTED
            .try_with(|requested| describe(requested, &state))
            .unwrap_or_else(|_| describe(command?, &state))?;
        Some(Record::new(
            Event::Write,
            &operation,
            objects,
            author.clone(),
        ))
    })
}

pub(crate) fn finish(pending: Pending, outcome: &Outcome) {
    pending.finish(|record| {
        record.index = outcome.index;
        record.outcome = match outcome {
            Outcome { unknown: true, .. } => audit::Outcome::Unknown,
            Outcome { done: true, .. } => audit::Outcome::Ok,
            // Of a drain, `done` says whether it replaced another one.
            _ if outcome.error.is_empty() && record.operation.starts_with("drain.") => {
                audit::Outcome::Ok
            }
            _ => audit::Outcome::Failed,
        };
    });
}

/// The operation of a command, and the names of its objects; `None`: it is only housekeeping. The
/// IDs of sessions and prepared queries are left out, since knowing one is enough to use it.
pub(crate) fn describe(command: &Kind, state: &State) -> Option<(String, Vec<String>)> {
    let with_verb = |subject: &str, verb: &str| {
        let verb = verb.trim_start_matches("VERB_").replace('_', "-");
        format!("{subject}.{}", verb.to_lowercase())
    };
    Some(match command {
        Kind::Kv(request)
            if request
                .key
                .strip_prefix(FEDERATION_PREFIX)
                .is_some_and(|name| name.starts_with(POSITIONS)) =>
        {
            return None;
        }
        // The names of these keys identify join tokens.
        Kind::Kv(request) if is_reserved_key(&request.key) => {
            ("federation-state".into(), Vec::new())
        }
        Kind::Kv(request) => (
            with_verb("kv", request.verb().as_str_name()),
            names([("key", &request.key)]),
        ),
        Kind::Register(request) => {
            let node = request.node.iter().map(|node| ("node", &node.name));
            let service = request.service.iter().map(|it| ("service", service_id(it)));
            let checks = request.checks.iter().map(|it| ("check", check_id(it)));
            (
                "catalog.register".into(),
                names(node.chain(service).chain(checks)),
            )
        }
        Kind::Deregister(request) => (
            "catalog.deregister".into(),
            names([
                ("node", &request.node),
                ("service", &request.service_id),
                ("check", &request.check_id),
            ]),
        ),
        Kind::Txn(request) => {
            let operations = request.ops.iter().filter_map(|op| op.op.as_ref());
            ("txn".into(), operations.filter_map(txn_object).collect())
        }
        Kind::SessionCreate(session) => (
            "session.create".into(),
            names([("node", &session.node), ("session", &session.name)]),
        ),
        Kind::SessionDestroy(request) => {
            let session = state.session(&request.id).0;
            let objects = session.map(|it| names([("node", &it.node), ("session", &it.name)]));
            ("session.destroy".into(), objects.unwrap_or_default())
        }
        Kind::Query(request) => {
            let query = request.query.as_ref()?;
            let stored = state.query(&query.id).0;
            let name = stored.as_ref().map_or(&query.name, |stored| &stored.name);
            (
                with_verb("query", request.verb().as_str_name()),
                names([("query", name)]),
            )
        }
        Kind::Config(request) => (
            with_verb("config", request.verb().as_str_name()),
            names(
                request
                    .entry
                    .iter()
                    .map(|entry| (entry.kind.as_str(), &entry.name)),
            ),
        ),
        Kind::Drain(request) => {
            let drain = request.drain.as_ref()?;
            let verb = if drain.remaining_ms > 0 { "set" } else { "end" };
            (
                with_verb("drain", verb),
                names([
                    ("datacenter", &drain.datacenter),
                    ("service", &drain.service),
                ]),
            )
        }
        Kind::Acl(change) if change.primary_record.is_some() => {
            let primary = names(
                change
                    .primary_record
                    .iter()
                    .map(|it| ("datacenter", &it.datacenter)),
            );
            (
                "primary.set".into(),
                [primary, acl_objects(change, state)].concat(),
            )
        }
        Kind::Acl(change) => ("acl".into(), acl_objects(change, state)),
        Kind::Restore(chunk) if chunk.last => ("snapshot.restore".into(), Vec::new()),
        Kind::Autopilot(_) => ("autopilot.set".into(), Vec::new()),
        Kind::Authority(_) => ("agent-ca.set".into(), Vec::new()),
        Kind::FeatureLevel(raise) => (
            "feature-level.raise".into(),
            vec![format!("level {}", raise.level)],
        ),
        Kind::Moving(change) => {
            let step = match change.change.as_ref()? {
                Move::Start(_) => "start",
                Move::Transition(step) => step.to().as_str_name().trim_start_matches("PHASE_"),
                Move::TakeOver(_) => "take-over",
                Move::End(_) => "end",
                // These copy Consul's data. The router records the writes that Consul applies.
                _ => return None,
            };
            (with_verb("move", step), Vec::new())
        }
        Kind::Restore(_) | Kind::Coordinates(_) | Kind::ReapTombstones(_) => return None,
    })
}

/// Formats objects by their types and names, and skips those without a name.
fn names<'a>(objects: impl IntoIterator<Item = (&'a str, &'a String)>) -> Vec<String> {
    let named = objects.into_iter().filter(|(_, name)| !name.is_empty());
    named.map(|(kind, name)| format!("{kind} {name}")).collect()
}

fn service_id(service: &Service) -> &String {
    if service.id.is_empty() {
        &service.name
    } else {
        &service.id
    }
}

fn check_id(check: &Check) -> &String {
    if check.id.is_empty() {
        &check.name
    } else {
        &check.id
    }
}

fn txn_object(op: &Op) -> Option<String> {
    Some(match op {
        Op::Kv(op) => format!("{} key {}", op.verb, op.entry.as_ref()?.key),
        Op::Node(op) => format!("{} node {}", op.verb, op.node.as_ref()?.name),
        Op::Service(op) => {
            let id = service_id(op.service.as_ref()?);
            format!("{} service {id} on {}", op.verb, op.node)
        }
        Op::Check(op) => {
            let check = op.check.as_ref()?;
            format!("{} check {} on {}", op.verb, check_id(check), check.node)
        }
        Op::Session(op) => format!("{} session", op.verb),
    })
}

fn acl_objects(change: &acl::Change, state: &State) -> Vec<String> {
    let object = |verb: &str, item: &acl::Item| {
        let named = acl_change_of(Action::Unspecified, item);
        let mut words = vec![verb, &named.r#type, &named.id, &named.name];
        words.retain(|word| !word.is_empty());
        words.join(" ")
    };
    // An ID that names nothing may be a secret that was given by mistake.
    let deleted = change
        .delete
        .iter()
        .filter_map(|target| state.acl(target.kind(), &target.id, "").0);
    let set = change.set.iter().map(|item| object("set", item));
    deleted
        .map(|item| object("delete", &item))
        .chain(set)
        .collect()
}
