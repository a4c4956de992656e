//! `info`: shows statistics of the agent.

use std::process::ExitCode;

use causeway_api::documents::agent::AgentSelf;

use super::args::{Command, Input, Outcome, Rest, print_out};
use super::client;

pub static COMMAND: Command = Command {
    name: "info",
    operands: "",
    rest: Rest::Flags,
    about: "Show runtime statistics of an agent",
    more: "",
    flags: &[],
    http: true,
    run,
};

fn run(input: &Input) -> Outcome {
    client::run(input, "Error querying agent", |api| {
        let agent: AgentSelf = api.read("/v1/agent/self")?;
        let mut out = String::new();
        for (section, statistics) in &agent.stats {
            out.push_str(&format!("{section}:\n"));
            for (name, value) in statistics {
                out.push_str(&format!("\t{name} = {value}\n"));
            }
        }
        print_out(&out);
        Ok(ExitCode::SUCCESS)
    })
}
