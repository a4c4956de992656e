//! `keyring`: manages gossip keys. Texts, layout and exit codes are Consul's.

pub(crate) mod rotate;

use std::process::ExitCode;

use causeway_api::documents::operator::Keyring;
use serde_json::json;

use super::args::printable::printable;
use super::args::{Command, Input, Outcome, Rest, fail, flag, help, print_out};
use super::client::{self, escape};

pub static COMMAND: Command = Command {
    name: "keyring",
    operands: "",
    rest: Rest::Flags,
    about: "Manage gossip keys",
    more: "Each datacenter has gossip keys of its own: without -datacenter, changes are for that \
           of the agent alone.\nTo change the key without an outage: -rotate. It makes a new key, \
           keeps it in a file, has all members install and use it, and\nremove the old one. \
           -datacenter may be repeated: each datacenter gets its own key. It ends with 1 where a \
           member did not do it,\ndid not answer or is down, or where a server or gateway has \
           left, and says which; the same command with the same file goes on\nfrom there. By hand: \
           -install the new key, then \
           -use it, then -remove the old one.",
    flags: &[
        flag(
            "install",
            "key",
            "Install a key on all members, for decryption.",
        ),
        flag(
            "list",
            "",
            "List all keys, with the number of members that have each. Without a token: also \
             those of datacenters that export them.",
        ),
        flag("list-primary", "", "List the keys used for encryption."),
        flag("local-only", "", "List the keys of this datacenter only."),
        flag(
            "relay-factor",
            "number",
            "Number of members that relay to one that does not answer; 0 to 5.",
        ),
        flag(
            "remove",
            "key",
            "Remove a key from all members; not the one in use.",
        ),
        flag(
            "rotate",
            "file",
            "Replace the gossip key of a datacenter. The file keeps the new key, and is created \
             if it is missing.",
        ),
        flag(
            "use",
            "key",
            "Use an installed key for encryption on all members.",
        ),
    ],
    http: true,
    run,
};

const PATH: &str = "/v1/operator/keyring";

/// Formats the installed keys, or only the `primary` ones. The second text has the errors.
fn format_keys(keyrings: &[Keyring], primary: bool) -> (String, String) {
    let mut out = String::new();
    let mut errors = String::new();
    for keyring in keyrings {
        let name = if keyring.wan {
            "WAN".to_owned()
        } else {
            format!("{} (LAN)", keyring.datacenter)
        };
        if !keyring.error.is_empty() {
            errors.push_str(&format!("{name} error: {}\n", keyring.error));
            for (node, reason) in &keyring.messages {
                errors.push_str(&format!("  {node}: {reason}\n"));
            }
        }

        let keys = if primary {
            &keyring.primary_keys
        } else {
            &keyring.keys
        };
        if keys.is_empty() && !keyring.error.is_empty() {
            continue;
        }
        out.push_str(&format!("\n{name}:\n"));
        for (key, count) in keys {
            out.push_str(&format!("  {key} [{count}/{}]\n", keyring.num_nodes));
        }
    }
    (
        printable(&out).into_owned(),
        printable(&errors).into_owned(),
    )
}

/// The operation selected by the flags, and its key. `Err`: there are several (`true`) or none.
fn action(input: &Input) -> Result<(&'static str, String), bool> {
    let key = |flag: &'static str| {
        input
            .value(flag)
            .filter(|v| !v.is_empty())
            .map(|v| (flag, v.to_owned()))
    };
    let list = |flag: &'static str| input.bool(flag).then(|| (flag, String::new()));
    let all = [
        key("install"),
        list("list"),
        list("list-primary"),
        key("remove"),
        key("rotate"),
        key("use"),
    ];
    let mut actions = all.into_iter().flatten();
    match (actions.next(), actions.next()) {
        (Some(only), None) => Ok(only),
        (None, _) => Err(false),
        _ => Err(true),
    }
}

fn run(input: &Input) -> Outcome {
    let (action, key) = match action(input) {
        Ok(action) => action,
        Err(true) => return fail("Only a single action is allowed"),
        Err(false) => {
            eprint!("{}", help(&COMMAND));
            return Ok(ExitCode::FAILURE);
        }
    };

    let factor = input.value("relay-factor").unwrap_or("0");
    match factor.parse::<i64>() {
        Ok(0..=5) => {}
        Ok(_) => return fail("Error parsing relay factor: Relay factor must be in range: [0, 5]"),
        Err(_) => {
            return fail(&format!(
                "invalid value {factor:?} for flag -relay-factor: parse error"
            ));
        }
    }
    let lists = action.starts_with("list");
    if input.bool("local-only") && !lists {
        return fail("Error validating local-only: local-only can only be set for list requests");
    }

    if action == "rotate" {
        print_out("==> Rotating gossip encryption keys...\n");
        return client::run(input, "error", |api| {
            rotate::run(api, &key, input.values("datacenter"))
        });
    }

    let (words, method) = match action {
        "install" => ("Installing new gossip encryption key...", "POST"),
        "use" => ("Changing primary gossip encryption key...", "PUT"),
        "remove" => ("Removing gossip encryption key...", "DELETE"),
        "list-primary" => ("Gathering installed primary encryption keys...", "GET"),
        _ => ("Gathering installed encryption keys...", "GET"),
    };
    print_out(&format!("==> {words}\n"));
    let local = if input.bool("local-only") {
        "&local-only=true"
    } else {
        ""
    };
    let path = format!("{PATH}?relay-factor={}{local}", escape(factor, false));

    client::run(input, "error", |api| {
        let body = if lists {
            String::new()
        } else {
            json!({ "Key": key }).to_string()
        };
        let answer = api.request(method, &path, body)?;
        if !lists {
            answer.ok()?;
            return Ok(ExitCode::SUCCESS);
        }
        let (out, missing) = format_keys(&answer.document::<Vec<Keyring>>()?, action != "list");
        print_out(&out);
        if missing.is_empty() {
            Ok(ExitCode::SUCCESS)
        } else {
            fail(&format!("\n{}", missing.trim_end()))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_as_consul_prints_them() {
        let pools = json!([
            {"WAN": false, "Datacenter": "dc1", "Keys": {"a=": 2, "b=": 3}, "PrimaryKeys": {"b=": 3}, "NumNodes": 3,
             "Messages": {"n3": "late\u{7}"}, "Error": "2/3 nodes reported success"},
            {"WAN": false, "Datacenter": "dc2", "Keys": {}, "PrimaryKeys": {}, "NumNodes": 0, "Error": "No path to datacenter"},
        ]);
        let keyrings: Vec<Keyring> = client::document(&pools).unwrap();
        let (out, missing) = format_keys(&keyrings, false);
        assert_eq!(out, "\ndc1 (LAN):\n  a= [2/3]\n  b= [3/3]\n");
        assert_eq!(
            missing,
            "dc1 (LAN) error: 2/3 nodes reported success\n  n3: late\\x07\ndc2 (LAN) error: No \
             path to datacenter\n"
        );
        assert_eq!(format_keys(&keyrings, true).0, "\ndc1 (LAN):\n  b= [3/3]\n");
    }
}
