//! `dev`: runs a federation on this machine for trying things out, with real processes and sockets.

mod agent_api;
mod health;
mod hints;
mod layout;
mod processes;
mod progress;
mod samples;

use super::args::{Command, Input, Outcome, Rest, fail, flag};

pub static COMMAND: Command = Command {
    name: "dev",
    operands: "",
    rest: Rest::Flags,
    about: "Run a federation with sample services on this machine",
    more: "Each datacenter has three servers, a gateway and an agent, each in its own process. \
           Agents answer DNS at 8600, 8601, ... and HTTP\nat 8500, 8501, ... Stop with Ctrl-C.",
    flags: &[
        flag(
            "datacenters",
            "number",
            "Number of datacenters, 1 to 9. Default: 2.",
        ),
        flag(
            "data-dir",
            "path",
            "Directory for state, found again by the next start. Default: a directory that is \
             removed at the end.",
        ),
        flag(
            "port-base",
            "number",
            "First port for everything but HTTP and DNS. Default: 21000.",
        ),
        flag(
            "http-port",
            "number",
            "HTTP port of the first agent. Default: 8500.",
        ),
        flag(
            "dns-port",
            "number",
            "DNS port of the first agent. Default: 8600.",
        ),
        flag("quiet", "", "Do not print changes of health."),
    ],
    http: false,
    run,
};

fn run(input: &Input) -> Outcome {
    match processes::Setup::read(input) {
        Ok(setup) => Ok(processes::main(setup)),
        Err(e) => fail(&format!("==> {e}")),
    }
}
