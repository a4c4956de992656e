//! `federation rotate`: replaces gossip keys, tokens or the certificate authority in all
//! datacenters. The next step is derived from the datacenters' state, so the command can be
//! repeated after a failure.

mod authority;
pub(crate) mod lock_out;
mod retries;
mod tokens;

use std::process::ExitCode;
use std::time::Duration;

use causeway_api::documents::operator::Rotation;
use retries::{Retries, is_transient};

use crate::args::{Command, Flag, Input, Outcome, Rest, fail, flag, print_out};
use crate::client;
use crate::client::{Api, ApiError, escape};
use crate::keyring::rotate::warn_of_left_clients;

/// Default time for retrying a failed step, in nanoseconds.
const TIMEOUT: i64 = 300 * 1_000_000_000;

const TIMEOUT_FLAG: Flag = flag(
    "timeout",
    "duration",
    "Time for which a step that fails is tried again. Default: 5m.",
);

pub static ROTATE: Command = Command {
    name: "federation rotate",
    operands: "gossip|tokens|authority",
    rest: Rest::Flags,
    about: "Replace the gossip keys, the tokens or the CA of all datacenters",
    more: "gossip: each datacenter makes a new key for itself. tokens: those that `federation \
           create` and `join` made; ask the primary datacenter.\nauthority: a new CA, and new \
           certificates for all nodes; needs the old key, which is beside CONSUL_CACERT or is \
           named by -key.\nNothing is interrupted. Each node that has an old secret keeps the new \
           one in its data directory, and updates the\nconfiguration files that it can \
           write. A datacenter that is busy or cannot be reached is \
           asked again\nuntil -timeout, while the others go on; afterwards, run the same command \
           again. -datacenter, repeatable, selects datacenters\nfor gossip and tokens.",
    flags: &[
        flag(
            "key",
            "path",
            "For authority: PEM file with its private key. Default: beside CONSUL_CACERT, as \
             `federation create` names it.",
        ),
        flag(
            "new-ca",
            "path",
            "For authority: PEM file with your company's next intermediate CA. Default: a new \
             self-signed CA.",
        ),
        flag(
            "new-key",
            "path",
            "PEM file with the private key of -new-ca.",
        ),
        flag(
            "self-signed",
            "",
            "For authority: replace a company's intermediate CA by a self-signed one.",
        ),
        flag(
            "key-stolen",
            "",
            "For authority: do not send the new key to the standbys, because a thief could pose \
             as one.",
        ),
        TIMEOUT_FLAG,
    ],
    http: true,
    run,
};

fn run(input: &Input) -> Outcome {
    let [what] = input.operands.as_slice() else {
        return fail("Usage: causeway federation rotate gossip|tokens|authority");
    };
    let body: fn(&Api, &Input, &[String], &Retries<'_>) -> Result<bool, ApiError> =
        match what.as_str() {
            "gossip" => gossip,
            "tokens" => tokens::rotate,
            "authority" => authority::rotate,
            other => {
                return fail(&format!(
                    "Cannot rotate {other:?}: write gossip, tokens or authority"
                ));
            }
        };
    let names_ca = input.value("new-ca").or(input.value("new-key")).is_some();
    if what != "authority" && (names_ca || input.bool("self-signed") || input.bool("key-stolen")) {
        return fail(
            "-key-stolen, -new-ca, -new-key and -self-signed are for `federation rotate authority`",
        );
    }
    if names_ca && input.bool("self-signed") {
        return fail("Choose either -new-ca or -self-signed");
    }
    let time = timeout(input)?;

    client::run(input, "Error rotating", |api| {
        // Fails at once if the agent is not running.
        if let Err(error @ ApiError::Unreachable { .. }) = api.get("/v1/status/leader") {
            return Err(error.into());
        }
        let retries = Retries::new(api, time);
        let datacenters = retries.retry("the list of datacenters", is_transient, || {
            datacenters(api, input)
        })?;
        let done = body(api, input, &datacenters, &retries)?;
        if !done {
            eprintln!(
                "\nAfter you have fixed this, run the same command again: it resumes where it \
                 stopped"
            );
        }
        Ok(if done {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        })
    })
}

fn timeout(input: &Input) -> Result<Duration, String> {
    u64::try_from(input.duration("timeout", TIMEOUT)?)
        .map(Duration::from_nanos)
        .map_err(|_| "-timeout must not be negative".to_owned())
}

/// The datacenters in the flags, or all.
fn datacenters(api: &Api, input: &Input) -> Result<Vec<String>, ApiError> {
    match input.values("datacenter") {
        [] if input.operands == ["gossip"] => api.datacenters(),
        // A datacenter whose gateways have left may return, and must not find itself locked out.
        [] => match api.members_where("?consistent", |_| true) {
            Err(error) if error.is_denied() => {
                eprintln!(
                    "Warning: without operator:read, datacenters that have left are skipped."
                );
                api.datacenters()
            }
            members => members,
        },
        named => Ok(named.to_vec()),
    }
}

/// Reason why a datacenter did not complete a step.
#[derive(Debug, thiserror::Error)]
enum RotationError {
    /// Needs manual steps, which the text describes.
    #[error("{0}")]
    ByHand(String),
    /// A temporary error.
    #[error("{0}")]
    Failed(String),
    /// A permanent error.
    #[error("{0}")]
    Refused(String),
}

impl RotationError {
    /// Changes the text.
    fn with(self, words: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::ByHand(reason) => Self::ByHand(words(reason)),
            Self::Failed(reason) => Self::Failed(words(reason)),
            Self::Refused(reason) => Self::Refused(words(reason)),
        }
    }
}

impl From<ApiError> for RotationError {
    fn from(error: ApiError) -> Self {
        let passes = is_transient(&error);
        match error {
            ApiError::Refused { code: 409, body } => Self::ByHand(body.trim().to_owned()),
            ApiError::Refused { body, .. } if passes => Self::Failed(body.trim().to_owned()),
            ApiError::Refused { body, .. } => Self::Refused(body.trim().to_owned()),
            other if passes => Self::Failed(other.to_string()),
            other => Self::Refused(other.to_string()),
        }
    }
}

/// Requests a step in a datacenter, and returns the number of members or servers that completed it.
fn request_rotation(
    api: &Api,
    what: &str,
    datacenter: &str,
    body: impl Into<bytes::Bytes>,
) -> Result<String, RotationError> {
    let rotation = rotate(api, what, datacenter, body)?;
    warn_of_left_clients(datacenter, &rotation.skipped);
    Ok(rotation.num_nodes.to_string())
}

fn rotate(
    api: &Api,
    what: &str,
    datacenter: &str,
    body: impl Into<bytes::Bytes>,
) -> Result<Rotation, RotationError> {
    let separator = if what.contains('?') { '&' } else { '?' };
    let path = format!(
        "/v1/operator/rotate/{what}{separator}dc={}",
        escape(datacenter, false)
    );
    Ok(api.request("PUT", &path, body)?.document()?)
}

/// Prints the result for a datacenter.
fn tell(datacenter: &str, outcome: Result<&String, &RotationError>) {
    match outcome {
        Ok(done) => print_out(&format!("{datacenter}: {done}\n")),
        Err(reason) => eprintln!("{datacenter}: not done: {reason}"),
    }
}

fn gossip(
    api: &Api,
    _: &Input,
    datacenters: &[String],
    retries: &Retries<'_>,
) -> Result<bool, ApiError> {
    let failed = retries.everywhere(datacenters, &|datacenter| {
        let members = request_rotation(api, "gossip", datacenter, "")?;
        Ok(format!(
            "{members} members use a new gossip key, and have no other"
        ))
    });
    if !failed.is_empty() && failed.len() < datacenters.len() {
        let flags: String = failed
            .iter()
            .map(|(datacenter, _)| format!(" -datacenter {datacenter}"))
            .collect();
        eprintln!("\nFor these alone: causeway federation rotate gossip{flags}");
    }
    Ok(failed.is_empty())
}
