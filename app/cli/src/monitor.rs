//! `monitor`: streams the log of an agent.

use super::args::printable::printable;
use super::args::{Command, Input, Outcome, Rest, fail, flag, print_out};
use super::client::{self, escape};

pub static COMMAND: Command = Command {
    name: "monitor",
    operands: "",
    rest: Rest::Flags,
    about: "Stream the log of an agent",
    more: "The level is independent of the agent's log_level. Stop with Ctrl-C.",
    flags: &[
        flag(
            "log-level",
            "level",
            "Level: trace, debug, info, warn or err. Default: info.",
        ),
        flag("log-json", "", "Print lines as JSON."),
    ],
    http: true,
    run,
};

fn run(input: &Input) -> Outcome {
    let level = input
        .value("log-level")
        .filter(|v| !v.is_empty())
        .unwrap_or("info");
    let json = input.bool("log-json");
    let format = if json { "&logjson" } else { "" };
    let path = format!(
        "/v1/agent/monitor?loglevel={}{format}",
        escape(level, false)
    );
    client::run(input, "Error starting monitor", |api| {
        api.follow(&path, &mut |lines| {
            let lines = String::from_utf8_lossy(lines);
            // Names in the log may come from other datacenters. JSON escapes control characters
            // itself.
            if json {
                print_out(&lines)
            } else {
                print_out(&printable(&lines))
            }
        })?;
        fail(
            "Remote side ended the monitor! This usually means that the remote side has exited or crashed.",
        )
    })
}
