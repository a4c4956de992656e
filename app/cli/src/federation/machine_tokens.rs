//! `federation token`: creates, lists and revokes the join tokens for machines.

use std::process::ExitCode;

use causeway_api::documents::federation::{MachineToken, Revocation};
use causeway_proto::machines::is_pattern;
use causeway_util::time;
use serde_json::{Value, json};

use crate::args::printable::{printable, some_of};
use crate::args::{Input, Outcome, columns, fail, print_out};
use crate::client::{self, Api, document, escape};

pub(super) const PATH: &str = "/v1/federation/machine-tokens";

/// `None`: the command is about a token for a datacenter.
pub(super) fn run(input: &Input) -> Option<Outcome> {
    type Action = fn(&Api, &Input) -> Outcome;

    let operands = Vec::from_iter(input.operands.iter().map(String::as_str));
    let (action, doing, flags): (Action, _, &[&str]) = match (&operands[..], input.bool("all")) {
        (["create"], _) if input.value("node").is_some() => (
            create,
            "creating the token",
            &["node", "service", "expires", "address", "readmit"],
        ),
        (["list"], _) => (list, "listing the tokens", &[]),
        (["revoke", _], false) | (["revoke"], true) => (revoke, "revoking", &["all"]),
        (["revoke", ..], _) => {
            return Some(fail(
                "Name one ID of `causeway federation token list`, or pass -all",
            ));
        }
        (_, false)
            if input.value("node").or(input.value("service")).is_none()
                && !input.bool("readmit") =>
        {
            return None;
        }
        _ => {
            return Some(fail(
                "Usage: causeway federation token create -node NAME [-service NAME], or revoke \
                 -all",
            ));
        }
    };
    let own = [
        "node",
        "service",
        "expires",
        "address",
        "readmit",
        "all",
        "gateway",
        "renew",
        "forgotten",
    ];
    let mut given = input.all_flags().map(|(name, _)| name);
    Some(
        match given.find(|name| own.contains(name) && !flags.contains(name)) {
            Some(name) => fail(&format!(
                "-{name} does not apply to `{}` of join tokens for machines",
                operands[0]
            )),
            None => client::run(input, &format!("Error {doing}"), |api| action(api, input)),
        },
    )
}

fn wants_json(input: &Input) -> bool {
    input.value("format") == Some("json")
}

fn expiry(token: &MachineToken) -> String {
    time::format(token.expires.saturating_mul(1_000_000_000))
}

fn create(api: &Api, input: &Input) -> Outcome {
    let mut body = json!({ "Node": input.value("node"), "Services": input.values("service"), "Addresses": input.values("address") });
    if let Some(expires) = input.value("expires") {
        body["Expires"] = expires.into();
    }
    if input.bool("readmit") {
        body["Readmit"] = true.into();
    }
    let response = api.request("PUT", PATH, body.to_string())?.json()?;
    if wants_json(input) {
        print_out(&format!("{response:#}\n"));
        return Ok(ExitCode::SUCCESS);
    }
    let made: MachineToken = document(&response)?;
    print_out(&format!("{}\n", made.token));
    let how = if is_pattern(&made.node) {
        "for any number of machines"
    } else {
        "once"
    };
    eprintln!(
        "The token {} works {how}, until {}. On the machine, pass it to `sudo causeway setup -`.",
        made.id,
        expiry(&made)
    );
    Ok(ExitCode::SUCCESS)
}

fn list(api: &Api, input: &Input) -> Outcome {
    let response = api.get(PATH)?;
    if wants_json(input) {
        print_out(&format!("{response:#}\n"));
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = vec![
        ["ID", "Node", "Services", "Expires"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for token in document::<Vec<MachineToken>>(&response)? {
        let services = if token.services.is_empty() {
            "-".to_owned()
        } else {
            token.services.join(",")
        };
        rows.push(vec![
            token.id.clone(),
            token.node.clone(),
            services,
            expiry(&token),
        ]);
    }
    print_out(&columns(&rows));
    Ok(ExitCode::SUCCESS)
}

/// The lines on the machines that may have joined with a revoked token.
pub(super) fn describe_machines(revocation: &Revocation) -> String {
    let mut text = String::new();
    if !revocation.machines.is_empty() {
        text += &format!(
            "  These machines were not running, and need a new join token: {}\n",
            printable(&revocation.machines.join(", "))
        );
    }
    if !revocation.spared.is_empty() {
        text += &format!(
            "  These machines are running, and keep their ACL tokens: {}\n  If one of them is not \
             yours or was copied, run `causeway federation lock-out NAME` in its datacenter.\n",
            some_of(&revocation.spared)
        );
    }
    text
}

fn revoke(api: &Api, input: &Input) -> Outcome {
    let id = input.operands.get(1);
    let datacenters = match input.values("datacenter") {
        [] if id.is_some() => vec![api.agent_config()?.datacenter],
        [] => api.members_where("?consistent", |_| true)?,
        named => named.to_vec(),
    };
    let which = id.map_or_else(
        || "all".to_owned(),
        |id| format!("id={}", escape(id, false)),
    );
    let mut done = serde_json::Map::new();
    let mut code = ExitCode::SUCCESS;
    for datacenter in datacenters {
        let path = format!("{PATH}?dc={}&{which}", escape(&datacenter, false));
        let answer = api.request("DELETE", &path, "");
        let is_refused = answer.as_ref().is_ok_and(|answer| answer.is_refused);
        let response = match answer.and_then(client::Answer::json) {
            Ok(response) => response,
            Err(_)
                if is_refused
                    && id.is_none()
                    && api.block_on(api.is_consul_gateway(&datacenter)) =>
            {
                eprintln!("{datacenter}: runs Consul, and has no join tokens");
                continue;
            }
            Err(error) => {
                eprintln!("{datacenter}: not revoked: {error}");
                code = ExitCode::FAILURE;
                continue;
            }
        };
        let revocation: Revocation = document(&response)?;
        let Revocation {
            revoked,
            agents_ca_expires,
            ..
        } = revocation;
        if !wants_json(input) {
            print_out(&format!("{datacenter}: revoked join tokens: {revoked}\n"));
            if agents_ca_expires > 0 {
                let end = time::format(agents_ca_expires.saturating_mul(1_000_000_000));
                print_out(&format!(
                    "  The CA for auto_encrypt is replaced. The old one is accepted until {end}.\n"
                ));
            }
            print_out(&describe_machines(&revocation));
        }
        done.insert(datacenter, response);
    }
    if wants_json(input) {
        print_out(&format!("{:#}\n", Value::Object(done)));
    }
    Ok(code)
}
