//! `join`, `leave`, `force-leave`, `reload`: change the agent's membership or configuration.

use std::process::ExitCode;

use super::args::{Command, Input, Outcome, Rest, fail, flag, print_out, rejected_flag};
use super::client::{self, escape};

/// `join`.
pub static JOIN: Command = Command {
    name: "join",
    operands: "ADDRESS ...",
    rest: Rest::Flags,
    about: "Join members of a datacenter",
    more: "",
    flags: &[rejected_flag(
        "wan",
        "",
        "Rejected: datacenters are linked by gateways (`gateway.peers`).",
    )],
    http: true,
    run: join,
};
/// `leave`.
pub static LEAVE: Command = Command {
    name: "leave",
    operands: "",
    rest: Rest::Flags,
    about: "Leave the datacenter and stop the agent",
    more: "",
    flags: &[],
    http: true,
    run: leave,
};
/// `force-leave`.
pub static FORCE_LEAVE: Command = Command {
    name: "force-leave",
    operands: "NODE",
    rest: Rest::Flags,
    about: "Mark a failed member as left",
    more: "",
    flags: &[
        flag("prune", "", "Remove the member from the list."),
        flag("wan", "", "Mark a gateway or server of another datacenter."),
    ],
    http: true,
    run: force_leave,
};
/// `reload`.
pub static RELOAD: Command = Command {
    name: "reload",
    operands: "",
    rest: Rest::Flags,
    about: "Reload the configuration of the agent",
    more: "A change of exports or imports applies once all live voters have loaded it. A warning \
           says which servers it waits for.",
    flags: &[],
    http: true,
    run: reload,
};

fn join(input: &Input) -> Outcome {
    if input.operands.is_empty() {
        return fail("At least one address to join must be specified.");
    }
    client::run(input, "Error connecting to Consul agent", |api| {
        let mut joined = 0;
        for address in &input.operands {
            let wan = if input.bool("wan") { "?wan=1" } else { "" };
            match api.put(
                &format!("/v1/agent/join/{}{wan}", escape(address, false)),
                "",
            ) {
                Ok(_) => joined += 1,
                Err(e) => eprintln!("Error joining address '{address}': {e}"),
            }
        }
        if joined == 0 {
            return fail("Failed to join any nodes.");
        }
        print_out(&format!(
            "Successfully joined cluster by contacting {joined} nodes.\n"
        ));
        Ok(ExitCode::SUCCESS)
    })
}

fn leave(input: &Input) -> Outcome {
    // Rejects unknown operands before it stops an agent.
    if let Some(stray) = input.operands.first() {
        return fail(&format!("Error found unexpected args: [{stray}]"));
    }
    client::run(input, "Error leaving", |api| {
        api.put("/v1/agent/leave", "")?;
        print_out("Graceful leave complete\n");
        Ok(ExitCode::SUCCESS)
    })
}

fn force_leave(input: &Input) -> Outcome {
    let [node] = input.operands.as_slice() else {
        return fail("A single node name must be specified to force leave.");
    };
    client::run(input, "Error force leaving", |api| {
        let is_set = |name: &&str| input.bool(name);
        let query = ["prune", "wan"]
            .into_iter()
            .filter(is_set)
            .map(|name| format!("{name}=1"))
            .collect::<Vec<_>>();
        api.put(
            &format!(
                "/v1/agent/force-leave/{}?{}",
                escape(node, false),
                query.join("&")
            ),
            "",
        )?;
        Ok(ExitCode::SUCCESS)
    })
}

fn reload(input: &Input) -> Outcome {
    client::run(input, "Error reloading", |api| {
        api.put("/v1/agent/reload", "")?;
        print_out("Configuration reload triggered\n");
        Ok(ExitCode::SUCCESS)
    })
}
