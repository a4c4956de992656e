//! `acl primary move`: moves the management of tokens, policies and roles to another datacenter.
//! Consul has no such command.

use std::process::ExitCode;

use causeway_api::documents::acl::PrimaryMove;

use crate::args::{Command, Input, Rest, flag, print_out};
use crate::client;
use crate::client::escape;

/// `acl primary move`.
pub static MOVE: Command = Command {
    name: "acl primary move",
    operands: "",
    rest: Rest::Flags,
    about: "Move the primary role for access control to another datacenter",
    more: "The current primary stops accepting writes of tokens, policies and roles; the new one takes over once it has replicated everything.\n\
           Tokens stay valid meanwhile. Rejected if the new primary lags behind (GET /v1/acl/replication). The move survives restarts and\n\
           overrides primary_datacenter; update that key on all servers before their next start, since config entries and prepared queries\n\
           use it.",
    flags: &[
        flag("to", "datacenter", "New primary datacenter."),
        flag(
            "force",
            "",
            "Promote without contacting the current primary.",
        ),
    ],
    http: true,
    run: move_primary,
};

fn move_primary(input: &Input) -> ExitCode {
    let Some(to) = input.value("to").filter(|to| !to.is_empty()) else {
        eprintln!("Must specify the -to parameter");
        return ExitCode::FAILURE;
    };
    let force = if input.bool("force") { "&force" } else { "" };
    let path = format!("/v1/acl/primary?to={}{force}", escape(to, false));
    client::run(input, "Error moving the primary datacenter", |api| {
        let PrimaryMove {
            datacenter: to,
            term,
            done,
        } = api.request("PUT", &path, "")?.document()?;
        let first = if done {
            format!("{to} is the primary datacenter now (move {term}).\n")
        } else {
            format!(
                "The move to {to} (move {term}) has begun and goes on by itself; GET /v1/acl/replication?dc={to} shows when it is done.\n"
            )
        };
        print_out(&format!(
            "{first}Set primary_datacenter = {to:?} on the servers of all datacenters before their next start.\n"
        ));
        Ok(ExitCode::SUCCESS)
    })
}
