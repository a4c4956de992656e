//! `federation lock-out`: ends all that a client's machine has, whether or not its agent is running.
//!
//! The order matters. The machine's key and join tokens go first, because they would fetch the next
//! gossip key. Its certificates go again after that key has changed, because the old one got new ones.
//! Servers and gateways close the connections of those certificates, and the command waits until all say so.

use std::process::ExitCode;

use causeway_api::documents::agent::Member;
use causeway_api::documents::federation::Revocation;
use causeway_proto::member::{MemberStatus, is_build_before, tag};
use causeway_util::shell;

use super::retries::{Retries, is_transient};
use super::{TIMEOUT_FLAG, rotate, timeout};
use crate::args::printable::some_of;
use crate::args::{Command, Input, Outcome, Rest, fail, print_out};
use crate::client::{self, Api, ApiError, escape};
use crate::federation::machine_tokens::{PATH, describe_machines};
use crate::keyring::rotate::warn_of_left_clients;

pub static LOCK_OUT: Command = Command {
    name: "federation lock-out",
    operands: "NODE",
    rest: Rest::Flags,
    about: "Shut a stolen or copied machine out of this datacenter",
    more: "It ends the machine's ACL token, key, certificates and connections, and each join token that fits its \
           name. The other members then get a new\ngossip key, and the machine is removed. Machines \
           that joined with such a token lose theirs too, unless they are running.\nThe caller needs \
           acl:write, operator:write, agent:read and node:read. The exit code is 2 if the machine keeps an ACL \
           token, because it did not\njoin with a join token, or if a node of an earlier release may keep its connections.",
    flags: &[TIMEOUT_FLAG],
    http: true,
    run,
};

fn run(input: &Input) -> Outcome {
    let [node] = input.operands.as_slice() else {
        return fail("Usage: causeway federation lock-out NODE");
    };
    let time = timeout(input)?;
    client::run(input, "Error locking the machine out", |api| {
        lock_out(api, &Retries::new(api, time), node)
    })
}

/// Removes the node from gossip and the catalog, and returns whether gossip still counts it as alive.
fn remove(api: &Api, node: &str) -> Result<bool, ApiError> {
    let members: Vec<Member> = api.read("/v1/agent/members")?;
    let member = members.iter().find(|member| member.name == node);
    if member.is_some_and(|member| member.status() == Some(MemberStatus::Alive)) {
        return Ok(true);
    }
    let path = format!("/v1/agent/force-leave/{}?prune", escape(node, false));
    match api.put(&path, "") {
        // The catalog need not have it either.
        Err(_) if member.is_none() => Ok(false),
        result => result.map(|_| false),
    }
}

/// Fails while a server or gateway does not enforce the lock-out with this serial number. Returns the nodes
/// that cannot say so, among which may be the agent `own`.
fn confirm(api: &Api, own: &str, serial: u64) -> Result<Vec<String>, ApiError> {
    let answer = api.request("GET", "/v1/agent/members", "")?;
    let is_filtered = answer.is_filtered;
    let members: Vec<Member> = answer.document()?;
    if is_filtered {
        return Err(ApiError::Refused {
            code: 403,
            body: "to find all servers and gateways, the token needs node:read on all nodes"
                .to_owned(),
        });
    }
    let mut outdated = Vec::new();
    let mut pending = Vec::new();
    for member in members {
        let accepts_agents = (member.tag(tag::ROLE) == "consul"
            || !member.tag(tag::GATEWAY).is_empty())
            && member.tag(tag::TLS) == "1"
            && member.status() != Some(MemberStatus::Left);
        if is_build_before(member.tag(tag::BUILD), 8) {
            if accepts_agents || member.name == own {
                outdated.push(member.name);
            }
        } else if accepts_agents && member.tag(tag::LOCK_OUT).parse().unwrap_or(0) < serial {
            pending.push(member.name);
        }
    }
    if pending.is_empty() {
        return Ok(outdated);
    }
    Err(ApiError::Refused {
        code: 503,
        body: format!(
            "these nodes may still accept its certificates, and their logs say why: {}",
            some_of(&pending)
        ),
    })
}

fn lock_out(api: &Api, retries: &Retries<'_>, node: &str) -> Outcome {
    let own = api.agent_config()?;
    if own.node_name == node {
        return fail(&format!(
            "This is the agent of {node}: run the command on another server. If {node} is a server, follow \
             \"After the CA key was stolen\" in docs/certificates.md instead"
        ));
    }
    let name = escape(node, false);
    let revoke = || {
        api.request("DELETE", &format!("{PATH}?lock-out={name}"), "")?
            .document::<Revocation>()
    };

    let mut revocation = match revoke() {
        Err(ApiError::Refused { code: 500, body }) => {
            return fail(&format!("Error locking the machine out: {}", body.trim()));
        }
        revocation => revocation?,
    };
    revocation.machines.retain(|other| other != node);
    print_out(&format!(
        "No join token or machine key admits {node} any more. Revoked join tokens: {}\n{}",
        revocation.revoked,
        describe_machines(&revocation)
    ));

    let rest = || {
        // A node that only the catalog has would hold up the rotation.
        remove(api, node)?;
        let failed = retries.everywhere(std::slice::from_ref(&own.datacenter), &|datacenter| {
            let mut rotation = rotate(api, &format!("gossip?without={name}"), datacenter, "")?;
            // The report above has named those that cannot catch up.
            rotation
                .skipped
                .retain(|node| !revocation.machines.contains(node));
            warn_of_left_clients(datacenter, &rotation.skipped);
            Ok(format!(
                "the other members ({}) use a new gossip key",
                rotation.num_nodes
            ))
        });
        if !failed.is_empty() {
            return Ok(None);
        }
        let serial = retries
            .retry("its certificates", is_transient, revoke)?
            .last_lock_out;
        retries.retry(node, is_transient, || match remove(api, node)? {
            true => Err(ApiError::Refused {
                code: 503,
                body: "gossip still counts it as alive".to_owned(),
            }),
            false => Ok(()),
        })?;
        let confirm = || confirm(api, &own.node_name, serial);
        retries
            .retry("its connections", is_transient, confirm)
            .map(Some)
    };
    let outcome = rest();
    let Ok(Some(outdated)) = outcome else {
        eprintln!(
            "{node} may still be a member, or have connections. Run the same command again until it succeeds. Keep this \
             output, because only the first run names the other machines."
        );
        outcome?;
        return Ok(ExitCode::FAILURE);
    };
    if !outdated.is_empty() {
        eprintln!(
            "{node} may still have its open connections, because these nodes run a release before \
             0.8.0: {}. Upgrade or restart the servers and gateways among them, which ends those connections.",
            some_of(&outdated)
        );
    }
    if revocation.never_joined {
        eprintln!(
            "{node} is no member any more, but it did not join with a join token. Delete its ACL \
             tokens with `causeway acl token delete`, and revoke a certificate that was made by \
             hand with `causeway tls cert revoke`."
        );
    }
    if revocation.never_joined || !outdated.is_empty() {
        return Ok(ExitCode::from(2));
    }
    print_out(&format!(
        "{node} is locked out. Delete the ACL tokens of its programs. To let it join again, pass -readmit \
         to `causeway federation token create -node {}`.\n",
        shell::word(node)
    ));
    Ok(ExitCode::SUCCESS)
}
