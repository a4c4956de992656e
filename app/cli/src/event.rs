//! `event`: fires a user event. Texts and exit codes are Consul's.

use std::process::ExitCode;

use causeway_api::documents::agent::FiredEvent;

use super::args::{Command, Input, Outcome, Rest, fail, flag, help, print_out};
use super::client::{self, escape};

pub static COMMAND: Command = Command {
    name: "event",
    operands: "[PAYLOAD]",
    rest: Rest::Flags,
    about: "Fire a user event",
    more: "Every live agent of the datacenter receives the event; `curl \
           localhost:8500/v1/event/list` shows what an agent received. With\n-datacenter, the \
           event is fired there only. Filters are regular expressions.",
    flags: &[
        flag("name", "string", "Name of the event."),
        flag("node", "regexp", "Send only to nodes with a matching name."),
        flag(
            "service",
            "regexp",
            "Send only to nodes with a service that has a matching ID.",
        ),
        flag(
            "tag",
            "regexp",
            "Send only where such a service has a matching tag; requires -service.",
        ),
    ],
    http: true,
    run: fire,
};

fn fire(input: &Input) -> Outcome {
    let Some(name) = input.value("name").filter(|v| !v.is_empty()) else {
        return fail(&format!(
            "Event name must be specified\n\n{}",
            help(&COMMAND)
        ));
    };
    let flag_value = |flag: &str| input.value(flag).filter(|v| !v.is_empty());
    if flag_value("tag").is_some() && flag_value("service").is_none() {
        return fail("Cannot provide tag filter without service filter.");
    }
    let payload = match input.operands.as_slice() {
        [] => String::new(),
        [payload] => payload.clone(),
        _ => return fail("Too many command line arguments."),
    };
    let filters = ["node", "service", "tag"]
        .into_iter()
        .filter_map(|flag| Some(format!("{flag}={}", escape(flag_value(flag)?, false))))
        .collect::<Vec<_>>()
        .join("&");
    client::run(input, "Error firing event", |api| {
        let path = format!("/v1/event/fire/{}?{filters}", escape(name, true));
        let event: FiredEvent = api.request("PUT", &path, payload)?.document()?;
        print_out(&format!("Event ID: {}\n", event.id));
        Ok(ExitCode::SUCCESS)
    })
}
