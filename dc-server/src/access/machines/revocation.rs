//! Decides which join tokens and machines a revocation or a lock-out ends. Pure.
//!
//! A thief may have joined with a stolen token under any name that fits it, and could fetch each new
//! gossip key without running an agent. So the machines of such a token lose their ACL tokens, unless
//! they are running. Those are reported, for the operator to judge.

use std::collections::BTreeSet;

use causeway_proto::acl::{Change, MachineToken, RevokeTokensReply, RevokeTokensRequest};
use causeway_proto::command::command::Command;
use causeway_proto::findings::Kind;
use causeway_proto::machines::{admits, is_pattern, token_hash};
use causeway_proto::member::{Member, tag};
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::shell;
use tonic::Status;

use super::{MAX_LIFETIME_MS, deletion, joined, origin, records, revoke, store};
use crate::store::State;
use crate::store::machines::{LOCK_OUT, ended, locked_name, stored, token_of};

/// The records of the lock-outs of a name that no operator has taken back.
fn lock_outs_of<'a>(state: &State, node: &'a str) -> impl Iterator<Item = MachineToken> + use<'a> {
    stored(state, LOCK_OUT)
        .filter(move |record| !record.readmitted && locked_name(record).eq_ignore_ascii_case(node))
}

/// Whether a name is locked out. Under release 0.7.0, a machine could join again without a readmission.
pub(super) fn is_locked_out(state: &State, node: &str) -> bool {
    lock_outs_of(state, node).next().is_some()
        && token_of(state, node).is_none_or(|token| ended(state)(token))
}

/// Checks that a name or pattern may get a join token, and returns the commands that readmit it.
pub(crate) fn admit(state: &State, node: &str, readmit: bool) -> Result<Vec<Command>, Status> {
    if !readmit {
        if is_locked_out(state, node) {
            return Err(Reason::Refused.status(format!(
                "{node} is locked out. If the machine has been rebuilt, pass -readmit. Otherwise \
                 take it out of the automation that asks for its token"
            )));
        }
        return Ok(Vec::new());
    }
    if is_pattern(node) {
        return Err(Reason::Invalid.status(format!(
            "-readmit needs the name of one machine, and {node:?} is a pattern"
        )));
    }
    // The records stay, so that no restore brings the machine's former ACL tokens back.
    let readmitted = lock_outs_of(state, node).map(|record| {
        let record = MachineToken {
            readmitted: true,
            ..record
        };
        store(state, &record)
    });
    Ok(readmitted.collect())
}

/// Checks that a machine can be locked out, and returns whether it has joined with a join token.
fn has_joined(state: &State, members: &[Member], node: &str) -> Result<bool, Status> {
    let refuse = |text: String| Err(Reason::Refused.status(text));
    // A joined machine is a client, whatever it announces.
    let has_joined = token_of(state, node).is_some()
        || stored(state, LOCK_OUT).any(|record| record.services == [node]);
    // Such a server would give the new gossip key to every member.
    let is_outdated = |member: &&Member| {
        member.is_server()
            && member.is_alive()
            && member.unsupported_release().is_some()
            && !(has_joined && member.name == node)
    };
    if let Some(Member { name, .. }) = members.iter().find(is_outdated) {
        return refuse(format!(
            "a lock-out needs release 0.7.0 on all servers: upgrade {name}"
        ));
    }
    let member = members.iter().find(|member| member.name == node);
    if !has_joined
        && member.is_some_and(|member| member.is_server() || member.gateway_addr().is_some())
    {
        return refuse(format!(
            "{node} is a server or a gateway, and has more secrets than a lock-out replaces: \
             follow \"After the CA key was stolen\" in docs/certificates.md"
        ));
    }
    let is_repeated = lock_outs_of(state, node).next().is_some();
    let is_in_catalog = state.node(node).is_some_and(|row| row.node().name == node);
    if !has_joined && !is_repeated && member.is_none() && !is_in_catalog {
        return refuse(format!(
            "{} has no machine named {node:?}, so nothing was changed: take the name from \
             `causeway members`",
            state.datacenter()
        ));
    }
    Ok(has_joined || member.is_some_and(|member| !member.tag(tag::MACHINE).is_empty()))
}

/// Finds joined machines that are still members, although a lock-out has ended their ACL tokens.
pub(crate) fn unfinished(state: &State, members: &[Member]) -> Vec<Finding> {
    let in_force = stored(state, LOCK_OUT).filter(|record| !record.readmitted);
    let names = BTreeSet::from_iter(in_force.flat_map(|record| record.services));
    let left = members.iter().filter(|member| {
        names.contains(&member.name)
            && member.is_alive()
            && !member.tag(tag::MACHINE).is_empty()
            && token_of(state, &member.name).is_none()
    });
    Vec::from_iter(left.map(|Member { name, .. }| {
        let summary = format!("the lock-out of {name} has not finished");
        Finding::new(Kind::Rotation, Severity::Warning, name, summary).costs(
            "The machine is still a member, and has the gossip key",
            format!(
                "Unless it is still running, repeat `causeway federation lock-out {}`",
                shell::word(name)
            ),
        )
    }))
}

/// The commands that delete join tokens and the ACL tokens of machines, with the report on them.
pub(crate) fn decide(
    state: &State,
    members: &[Member],
    request: &RevokeTokensRequest,
    now_ms: u64,
) -> Result<(Vec<Command>, RevokeTokensReply), Status> {
    let all = request.all;
    let locked_out = Some(request.lock_out.as_str()).filter(|node| !node.is_empty());
    let mut reply = RevokeTokensReply::default();
    if let Some(node) = locked_out {
        reply.never_joined = !has_joined(state, members, node)?;
        reply.locked_out = true;
    }

    let mut undecided = state.forgotten(members);
    undecided.retain(|check| check.status == "passing");
    if all && let Some(check) = undecided.first() {
        let node = &check.node;
        return Err(Reason::Unreachable.status(format!(
            "nothing was revoked, because it is not known yet whether {node} is running: try \
             again or, if it is gone for good, run `causeway force-leave -prune {}`",
            shell::word(node)
        )));
    }
    let alive = members.iter().filter(|member| member.is_alive());
    let mut running = BTreeSet::from_iter(alive.map(|member| &*member.name));
    running.extend(undecided.iter().map(|check| &*check.node));

    let is_chosen = |record: &MachineToken| {
        all || record.id == request.id || locked_out.is_some_and(|node| admits(&record.node, node))
    };
    let mut ids = BTreeSet::from_iter(records(state).filter(is_chosen).map(|record| record.id));
    let mut commands = Vec::from_iter(ids.iter().filter_map(|id| revoke(state, id)));
    reply.revoked = commands.len() as u32;
    if !all && locked_out.is_none() {
        return Ok((commands, reply));
    }

    // The machine's own join token may have expired since it was stolen.
    let own = locked_out.and_then(|node| token_of(state, node));
    ids.extend(own.map(|token| origin(token).to_owned()));
    let (mut change, mut hashes) = (Change::default(), Vec::new());
    for (node, token) in joined(state).filter(|(_, token)| all || ids.contains(origin(token))) {
        if running.contains(node) && locked_out != Some(node) {
            reply.spared.push(node.to_owned());
        } else {
            reply.machines.push(node.to_owned());
            change.delete.push(deletion(token));
            hashes.extend(token_hash(token.secret_id.as_bytes()));
        }
    }
    reply.spared.sort();
    reply.machines.sort();
    let is_new = locked_out.is_some_and(|node| lock_outs_of(state, node).next().is_none());
    let mut first_commands = Vec::new();
    if is_new || !hashes.is_empty() {
        let joined_names = match locked_out {
            Some(node) if !reply.never_joined => vec![node.to_owned()],
            _ => Vec::new(),
        };
        let record = MachineToken {
            id: format!("{LOCK_OUT}{now_ms}-{}", state.index()),
            hash: hashes,
            node: request.lock_out.clone(),
            services: joined_names,
            created_ms: now_ms,
            expires_ms: now_ms + MAX_LIFETIME_MS,
            readmitted: false,
        };
        first_commands.push(store(state, &record));
    }
    if !change.delete.is_empty() {
        first_commands.push(Command::Acl(change));
    }
    // These come first, so that a repeated call still finds the machines of each join token.
    commands.splice(0..0, first_commands);
    Ok((commands, reply))
}
