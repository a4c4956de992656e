//! `move check`: reports what a move from Consul would not carry over. It only reads.
//!
//! It reads with the code of [`super::import`], which first proves that the token sees everything.
//! [`data`] inspects what Consul's servers store, [`agents`] the machines, and [`findings`] prints
//! the result.

mod agents;
mod data;
mod federation;
mod findings;

use std::process::ExitCode;

use causeway_api::documents::agent::AgentSelf;

use self::findings::{Findings, Topic};
use super::agent::CONFIG_FORMAT;
use super::args::printable::cell;
use super::args::{Command, Input, Outcome, Rest, fail, flag, print_out};
use super::client::{self, Api, ApiError};
use super::import::end::End;
use super::import::error::ImportError;
use super::validate;

pub static COMMAND: Command = Command {
    name: "move check",
    operands: "[FILE_OR_DIRECTORY ...]",
    rest: Rest::Flags,
    about: "Report what a move from Consul would not carry over",
    more: "Reads the datacenter of the Consul agent at -http-addr, and the configuration of one \
           Consul agent in the given files and\ndirectories. It changes nothing. The token must \
           be able to read everything and needs acl = \"write\".\nExit code 1: an error. Exit \
           code 2: something blocks the move.",
    flags: &[
        flag(
            "agent",
            "address",
            "HTTP API of a further Consul agent to ask for its operating system, with the same \
             token; repeatable.",
        ),
        CONFIG_FORMAT,
    ],
    http: true,
    run,
};

const FAILED: &str = "Error checking Consul";

fn run(input: &Input) -> Outcome {
    client::run(input, FAILED, |api| {
        check(input, api).or_else(|error| fail(&format!("{FAILED}: {error}")))
    })
}

fn check(input: &Input, api: &Api) -> Result<ExitCode, ImportError> {
    let consul = End::open(api, true, "-token or -token-file", None)?;
    let refuse = |reason: &str| Err(ApiError::Settings(reason.to_owned()).into());
    if consul.is_causeway {
        return refuse("the agent runs Causeway. Set -http-addr to an agent of Consul");
    }
    let is_other = |name: &str| !name.is_empty() && !name.eq_ignore_ascii_case(&consul.datacenter);
    if input.value("datacenter").is_some_and(is_other) {
        return refuse(
            "an agent lists only the members of its own datacenter. Set -http-addr to an agent in \
             the other one instead of using -datacenter",
        );
    }

    let agent: AgentSelf = api.read("/v1/agent/self")?;
    let heading = format!(
        "Checking datacenter {} of Consul {}",
        consul.datacenter, agent.config.version
    );
    print_out(&format!("{}\n", cell(&heading)));

    let mut findings = Findings::default();
    let nodes = consul.list("/v1/internal/ui/nodes")?;
    data::inspect(&consul, &nodes, &mut findings)?;
    agents::inspect(input, &consul, &agent, &nodes, &mut findings)?;
    inspect_configuration(input, &mut findings);

    print_out(&findings.to_string());
    Ok(ExitCode::from(if findings.has_blockers() { 2 } else { 0 }))
}

fn inspect_configuration(input: &Input, findings: &mut Findings) {
    if input.operands.is_empty() {
        findings.add(Topic::NoConfiguration, "no file or directory was named");
        return;
    }
    match validate::check(input) {
        Ok((plan, warnings)) => {
            findings.extend(Topic::CloudJoin, plan.cloud_join_replacement());
            findings.extend(Topic::ConfigurationWarnings, warnings);
        }
        Err(error) => findings.add(Topic::InvalidConfiguration, error.to_string()),
    }
}

/// Prints the blockers of a move from `consul` to the servers behind `own`, and returns whether there
/// are any.
pub(super) fn report_blockers(input: &Input, consul: &Api, own: &Api) -> Result<bool, ImportError> {
    let end = End::open(consul, true, "-other-token", None)?;
    let mut findings = Findings::default();
    let nodes = end.list("/v1/internal/ui/nodes")?;
    data::inspect(&end, &nodes, &mut findings)?;
    agents::inspect(
        input,
        &end,
        &consul.read("/v1/agent/self")?,
        &nodes,
        &mut findings,
    )?;
    let (theirs, ours) = (default_policy(consul)?, default_policy(own)?);
    if theirs != ours {
        findings.add(
            Topic::DefaultPolicy,
            format!("Consul has {theirs:?}, and Causeway has {ours:?}"),
        );
    }

    federation::inspect_start(&end, own, &mut findings)?;
    Ok(print_blockers(findings))
}

/// Prints what a finish would break in Consul's other datacenters, and returns whether there is any.
pub(super) fn report_blockers_of_finish(consul: &Api) -> Result<bool, ImportError> {
    let mut findings = Findings::default();
    federation::inspect_finish(
        &End::open(consul, true, "-other-token", None)?,
        &mut findings,
    )?;
    Ok(print_blockers(findings))
}

fn print_blockers(mut findings: Findings) -> bool {
    findings.keep_blockers();
    if findings.has_blockers() {
        print_out(&findings.to_string());
    }
    findings.has_blockers()
}

/// What an agent does with a request that no rule covers.
fn default_policy(api: &Api) -> Result<String, ApiError> {
    // This status means that ACLs are disabled.
    if api.request("GET", "/v1/acl/token/self", "")?.code == 401 {
        return Ok("allow".to_owned());
    }
    let agent = api.get("/v1/agent/self")?;
    let config = &agent["DebugConfig"];
    // Later releases of Consul have these settings in a block.
    let config = config.get("ACLResolverSettings").unwrap_or(config);
    let policy = config["ACLDefaultPolicy"].as_str();
    Ok(policy.unwrap_or("an unknown policy").to_owned())
}
