//! `watch`: runs a command on each change, or prints the current state without one. Texts and exit
//! codes are Consul's.
#![allow(clippy::disallowed_methods, reason = "a command line tool waits")]

use std::process::{ExitCode, Stdio};
use std::time::Duration;

use causeway_api::watch::progress::Progress;
use causeway_api::watch::{PlanError, Watch};
use causeway_util::boolean;
use serde_json::{Map, Value};
use tokio::io::AsyncWriteExt;

use super::args::child::{Signals, Target};
use super::args::{Command, Input, Outcome, Rest, child, fail, flag, help, pretty, print_out};
use super::client::{Api, ApiError};

pub static COMMAND: Command = Command {
    name: "watch",
    operands: "[CHILD...]",
    rest: Rest::Child,
    about: "Run a command when data changes",
    more: "The command runs at the start and after each change, with the state as JSON on \
           standard input and the index in CONSUL_INDEX. Flags\nbehind its name belong to it. If \
           it fails, the watch ends. Without a command, the state is printed once.",
    flags: &[
        flag(
            "type",
            "string",
            "One of key, keyprefix, services, nodes, service, checks, event.",
        ),
        flag("key", "string", "Key to watch, for type key."),
        flag(
            "prefix",
            "string",
            "Key prefix to watch, for type keyprefix.",
        ),
        flag(
            "service",
            "string",
            "Service to watch, for types service and checks.",
        ),
        flag("tag", "string", "Tag of the instances; repeatable."),
        flag(
            "passingonly",
            "true|false",
            "Watch only instances whose checks pass.",
        ),
        flag(
            "state",
            "string",
            "State of the checks, for type checks. Default: any.",
        ),
        flag(
            "name",
            "string",
            "Name of the events, for type event. Default: all.",
        ),
        flag(
            "filter",
            "expression",
            "Filter expression, for types services, nodes, service and checks.",
        ),
        flag(
            "shell",
            "",
            "Run the command in a shell ($SHELL or /bin/sh). Default: true.",
        ),
    ],
    http: true,
    run,
};

/// Maximum wait of a blocking query.
const MAX_QUERY_WAIT: Duration = Duration::from_secs(45);
/// A response without changes that comes earlier did not block.
const MIN_BLOCKING_TIME: Duration = Duration::from_secs(1);

fn run(input: &Input) -> Outcome {
    if input.value("type").is_none_or(str::is_empty) {
        return fail(&format!(
            "Watch type must be specified\n\n{}",
            help(&COMMAND)
        ));
    }
    let watch = match watch(input) {
        Ok(watch) => watch,
        Err(PlanError::Connect(name)) => {
            return fail(&format!("Type {name} is not supported in the CLI tool"));
        }
        Err(PlanError::Invalid(text)) => return fail(&text),
    };

    let api = Api::new(input).map_err(|e| format!("Error connecting to Consul agent: {e}"))?;
    api.get("/v1/agent/self")
        .map_err(|e| format!("Error querying Consul agent: {e}"))?;

    api.block_on(async {
        match Signals::listen() {
            Ok(signals) => follow(&api, &watch, input, signals).await,
            Err(e) => fail(&format!("Cannot listen for signals: {e}")),
        }
    })
}

/// Converts the flags to a watch as in configuration files. Datacenter, token and `stale` are added
/// to each request anyway.
fn watch(input: &Input) -> Result<Watch, PlanError> {
    let mut object = Map::new();
    for key in [
        "type", "key", "prefix", "service", "state", "name", "filter",
    ] {
        if let Some(text) = input.value(key).filter(|v| !v.is_empty()) {
            object.insert(key.to_owned(), text.into());
        }
    }
    if !input.values("tag").is_empty() {
        object.insert("tag".to_owned(), input.values("tag").into());
    }
    if let Some(text) = input.value("passingonly").filter(|text| !text.is_empty()) {
        let only = boolean::parse(text).ok_or_else(|| {
            let reason = format!("strconv.ParseBool: parsing {text:?}: invalid syntax");
            PlanError::Invalid(format!("Failed to parse -passingonly: {reason}"))
        })?;
        object.insert("passingonly".to_owned(), only.into());
    }
    Watch::parse(&object)
}

async fn follow(api: &Api, watch: &Watch, input: &Input, mut signals: Signals) -> Outcome {
    let mut progress = Progress::default();
    loop {
        let began = tokio::time::Instant::now();
        let before = progress.index();
        let path = watch.path(before, MAX_QUERY_WAIT);

        let answer = tokio::select! {
            _ = signals.next() => return Ok(ExitCode::SUCCESS),
            answer = api.request_async("GET", &path, "") => answer,
        };
        let data = answer.and_then(|a| {
            let data = watch
                .data(a.code, &a.body)
                .map_err(|error| ApiError::Unreadable(error.to_string()))?;
            Ok((a.index, data))
        });

        let wait = match data {
            Ok((index, data)) => match progress.on_response(watch, index.max(1), data) {
                Some(data) if input.operands.is_empty() => {
                    print_out(&format!("{}\n", pretty(&data, b"    ")));
                    return Ok(ExitCode::SUCCESS);
                }
                Some(data) => match run_child(input, index, &data, &mut signals).await {
                    Ok(true) => Duration::ZERO,
                    Ok(false) => return Ok(ExitCode::SUCCESS),
                    Err(text) => return fail(&text),
                },
                None if index <= before => MIN_BLOCKING_TIME.saturating_sub(began.elapsed()),
                None => Duration::ZERO,
            },
            Err(error) => {
                let wait = progress.on_failure();
                eprintln!("Watch errored: {error}; retry in {} s", wait.as_secs());
                wait
            }
        };
        tokio::select! {
            _ = signals.next() => return Ok(ExitCode::SUCCESS),
            () = tokio::time::sleep(wait) => {}
        }
    }
}

/// Runs the child; `false`: a signal came, which was forwarded to it.
async fn run_child(
    input: &Input,
    index: u64,
    data: &Value,
    signals: &mut Signals,
) -> Result<bool, String> {
    let shell = input.value("shell").is_none() || input.bool("shell");
    let mut command = child::command(&input.operands, shell)
        .map_err(|e| format!("Error executing handler: {e}"))?;
    command
        .env("CONSUL_INDEX", index.to_string())
        .stdin(Stdio::piped());

    let mut child = command
        .spawn()
        .map_err(|e| format!("Error starting handler: {e}"))?;
    let target = Target::of(&child, false);

    let stdin = child.stdin.take();
    let text = format!("{data}\n");
    let run = async {
        if let Some(mut stdin) = stdin {
            // The child may ignore its input.
            let _ = stdin.write_all(text.as_bytes()).await;
        }
        child.wait().await
    };
    tokio::pin!(run);

    let mut was_signalled = false;
    let status = loop {
        tokio::select! {
            status = &mut run => break status.map_err(|e| format!("Error executing handler: {e}"))?,
            number = signals.next() => {
                was_signalled = true;
                if let Some(target) = target {
                    // It may have just ended.
                    let _ = target.send(number);
                }
            }
        }
    };

    match child::failure(status) {
        _ if was_signalled => Ok(false),
        None => Ok(true),
        Some(words) => Err(format!("Error executing handler: {words}")),
    }
}
