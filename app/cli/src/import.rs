//! `import`: copies the data of a datacenter's servers from Consul to Causeway or back, by their
//! common HTTP API.
//!
//! It can be repeated until clients are switched over, and it never replaces or deletes what others
//! wrote, unless a flag says so. [`end`] proves that both tokens see everything, [`read`] lists the
//! items, [`permissions`] adapts the ACL items, [`decide`] compares each item with the [`record`]
//! of earlier imports, and [`copy`] runs these steps.

mod copy;
mod decide;
pub(super) mod end;
pub(super) mod error;
pub(super) mod flags;
pub(super) mod item;
mod manifest;
pub(super) mod permissions;
pub(super) mod read;
mod record;
pub(super) mod replicas;
mod report;
mod scope;
mod write;

use std::process::ExitCode;

use self::copy::{Import, Options};
use self::end::End;
use self::error::ImportError;
use super::args::{Command, Flag, Input, Outcome, Rest, fail, flag};
use super::client::{self, Api};

pub static COMMAND: Command = Command {
    name: "import",
    operands: "",
    rest: Rest::Flags,
    about: "Copy keys, tokens, queries and more from a Consul datacenter, or to one",
    more: "Copies ACL policies, roles, auth methods, binding rules and tokens (with their \
           secrets), keys, prepared queries, config entries\nand external services. Services of \
           agents come with their agents; sessions and locks are not copied. Both tokens must be \
           able\nto read everything and need acl = \"write\". Repeat it until your clients use \
           the destination. An item that import did not write,\nor that has changed at the \
           destination since, is listed as a conflict and left as it is.\nExit code 1: a conflict \
           or an error. Exit code 2: -diff found a difference.",
    flags: FLAGS,
    http: true,
    run,
};

const FLAGS: &[Flag] = &[
    flag(
        "from",
        "address",
        "HTTP API of the agent to copy from, such as http://consul:8500.",
    ),
    flag(
        "to",
        "address",
        "HTTP API of an agent to copy to, from the agent of -http-addr: the rollback.",
    ),
    flags::TOKEN,
    flags::TOKEN_FILE,
    flags::CA_FILE,
    flags::CLIENT_CERT,
    flags::CLIENT_KEY,
    flags::SERVER_NAME,
    flag(
        "diff",
        "",
        "Show each difference and conflict, and write nothing.",
    ),
    flag(
        "delete",
        "",
        "Also delete what an earlier import wrote and the source no longer has.",
    ),
    flag(
        "overwrite",
        "",
        "Resolve conflicts in favour of the source. With -delete, also delete data that only the \
         destination has.",
    ),
    flags::OVERWRITE_SHARED,
    flags::VALID_DATACENTER,
];

fn run(input: &Input) -> Outcome {
    let fail = |text: &str| fail(&format!("Error importing: {text}"));
    let (address, from_other) = match (input.value("from"), input.value("to")) {
        (Some(from), None) => (from, true),
        (None, Some(to)) => (to, false),
        _ => return fail("name either the agent to copy -from, or the one to copy -to"),
    };
    if input.bool("diff") && input.bool("delete") {
        return fail("-diff writes nothing, so -delete has nothing to do");
    }
    if input.bool("stale") && input.bool("delete") {
        return fail("-delete needs current lists, so it cannot be used with -stale");
    }

    client::run(input, "Error importing", |own| {
        let other = flags::other(input, address)?;
        let options = options(input);
        import(input, own, &other, from_other, &options).or_else(|error| fail(&error.to_string()))
    })
}

/// Copies what the servers do not mirror during a move, and removes the copies of what Consul no
/// longer has. Returns whether everything was copied.
pub(super) fn for_move(input: &Input, own: &Api, consul: &Api) -> Result<bool, ImportError> {
    let options = Options {
        is_for_move: true,
        ignore_conflicts: input.bool("ignore-conflicts"),
        delete: true,
        ..options(input)
    };
    Ok(import(input, own, consul, true, &options)? == ExitCode::SUCCESS)
}

fn options(input: &Input) -> Options {
    Options {
        is_for_move: false,
        ignore_conflicts: false,
        diff: input.bool("diff"),
        delete: input.bool("delete"),
        overwrite: input.bool("overwrite"),
        overwrite_shared: input.bool("overwrite-shared"),
        valid: input
            .values("valid-datacenter")
            .iter()
            .map(|name| name.to_lowercase())
            .collect(),
    }
}

fn import(
    input: &Input,
    own: &Api,
    other: &Api,
    from_other: bool,
    options: &Options,
) -> Result<ExitCode, ImportError> {
    let other = End::open(other, from_other, "-other-token", None)?;
    let own = End::open(
        own,
        !from_other,
        "-token or -token-file",
        input.value("datacenter"),
    )?;

    if options.is_for_move && other.datacenter != own.datacenter {
        return Err(ImportError::OtherDatacenter {
            consul: other.datacenter,
            own: own.datacenter,
        });
    }
    if from_other {
        Import::run(&other, &own, options)
    } else {
        Import::run(&own, &other, options)
    }
}
