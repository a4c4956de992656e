//! `config write | read | list | delete`: manages config entries. Texts and exit codes are
//! Consul's.

use std::io::Read;
use std::process::ExitCode;

use causeway_api::config_entry::routing::Routing;
use causeway_api::documents::catalog::ConfigEntryName;
use causeway_proto::kinds::SERVICE_RESOLVER;
use causeway_util::text;
use serde_json::Value;

use super::args::{
    Command, Flag, Input, NAMESPACE, Outcome, Rest, fail, flag, is_terminal, name, pretty,
    print_out,
};
use super::client::{self, escape};
use super::spelling;

const KIND: Flag = flag(
    "kind",
    "string",
    "Kind of the entry: service-resolver; entries of Consul's mesh are kept without effect.",
);
const NAME: Flag = flag(
    "name",
    "string",
    "Name of the entry: a service, or * for all that have none of their own.",
);

/// `config write`.
pub static WRITE: Command = Command {
    name: "config write",
    operands: "FILE",
    rest: Rest::Flags,
    about: "Create or update a config entry",
    more: "FILE holds the entry in HCL or JSON; - reads standard input. For example, to answer \
           `web` from the nearest other\ndatacenter when it is not healthy here, and from here \
           again once it has been healthy for 10 s:\n\nKind = \"service-resolver\"\nName = \
           \"web\"\nFailover = { \"*\" = { Nearest = true } }\nHysteresis = \
           \"10s\"\n\nDatacenters = [\"dc2\", \"dc3\"] lists them in order; with Nearest = true, \
           the order is that of the round trip.",
    flags: &[
        flag(
            "cas",
            "",
            "Write only if the ModifyIndex of the entry is -modify-index.",
        ),
        flag(
            "modify-index",
            "number",
            "Expected ModifyIndex for -cas; 0: the entry must not exist.",
        ),
        NAMESPACE,
    ],
    http: true,
    run: write,
};
/// `config read`.
pub static READ: Command = Command {
    name: "config read",
    operands: "",
    rest: Rest::Flags,
    about: "Read a config entry",
    more: "",
    flags: &[KIND, NAME, NAMESPACE],
    http: true,
    run: read,
};
/// `config list`.
pub static LIST: Command = Command {
    name: "config list",
    operands: "",
    rest: Rest::Flags,
    about: "List config entries of a kind",
    more: "",
    flags: &[KIND, NAMESPACE],
    http: true,
    run: list,
};
/// `config delete`.
pub static DELETE: Command = Command {
    name: "config delete",
    operands: "",
    rest: Rest::Flags,
    about: "Delete a config entry",
    more: "",
    flags: &[KIND, NAME, NAMESPACE],
    http: true,
    run: delete,
};

/// A required flag.
fn needed<'a>(input: &'a Input, name: &str) -> Result<&'a str, String> {
    let value = input.value(name).filter(|v| !v.is_empty());
    value.ok_or_else(|| format!("Must specify the -{name} parameter"))
}

/// The error names each flag that is missing.
fn kind_and_name(input: &Input) -> Result<(&str, &str), String> {
    match (needed(input, "kind"), needed(input, "name")) {
        (Err(kind), Err(name)) => Err(format!("{kind}\n{name}")),
        (kind, name) => Ok((kind?, name?)),
    }
}

/// Parses an entry in JSON or HCL.
fn entry(text: &str) -> Result<Value, String> {
    let document = causeway_util::hcl::parse(text).map_err(|e| e.to_string())?;
    let value = document.unambiguous();
    value.map_err(|key| format!("{key}, and write each entry into a file of its own"))
}

fn write(input: &Input) -> Outcome {
    let [file] = input.operands.as_slice() else {
        return fail(
            "Must provide exactly one positional argument to specify the config entry to write",
        );
    };

    let data = match file.as_str() {
        "-" => {
            let mut data = Vec::new();
            std::io::stdin().read_to_end(&mut data).map(|_| data)
        }
        file => std::fs::read(file),
    };
    let data = data.map_err(|e| format!("Failed to load data: {file}: {e}"))?;

    let value = match text::decode(&data)
        .map_err(|e| format!("{file} {e}"))
        .and_then(entry)
    {
        Ok(value) => value,
        Err(e) => return fail(&format!("Failed to decode config entry input: {e}")),
    };
    let (routing, kind, name) = match causeway_api::config_entry::config_entry(&value) {
        Ok(entry) => (Routing::of(&entry).ok(), entry.kind, entry.name),
        Err(e) => return fail(&format!("Failed to decode config entry input: {e}")),
    };

    let words = format!("Error writing config entry {kind}/{name}");
    client::run(input, &words, |api| {
        let cas = match input.bool("cas") {
            true => format!(
                "?cas={}",
                escape(input.value("modify-index").unwrap_or("0"), false)
            ),
            false => String::new(),
        };
        let done = api.put(&format!("/v1/config{cas}"), value.to_string())?;
        if done.trim_ascii() != b"true" {
            return fail(&format!("Config entry not updated: {kind}/{name}"));
        }
        print_out(&format!("Config entry written: {kind}/{name}\n"));
        if let Some(routing) = &routing
            && kind == SERVICE_RESOLVER
        {
            spelling::check_rule(api, &name, routing);
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn read(input: &Input) -> Outcome {
    let (kind, name) = kind_and_name(input)?;
    client::run(
        input,
        &format!("Error reading config entry {kind}/{name}"),
        |api| {
            let entry = api.get(&format!(
                "/v1/config/{}/{}",
                escape(kind, false),
                escape(name, false)
            ))?;
            print_out(&format!("{}\n", pretty(&entry, b"    ")));
            Ok(ExitCode::SUCCESS)
        },
    )
}

fn list(input: &Input) -> Outcome {
    let kind = needed(input, "kind")?;
    client::run(
        input,
        &format!("Error listing config entries for kind {kind:?}"),
        |api| {
            let entries: Vec<ConfigEntryName> =
                api.read(&format!("/v1/config/{}", escape(kind, false)))?;
            for entry in entries {
                print_out(&format!("{}\n", name(&entry.name, is_terminal())));
            }
            Ok(ExitCode::SUCCESS)
        },
    )
}

fn delete(input: &Input) -> Outcome {
    let (kind, name) = kind_and_name(input)?;
    client::run(
        input,
        &format!("Error deleting config entry {kind}/{name}"),
        |api| {
            let path = format!("/v1/config/{}/{}", escape(kind, false), escape(name, false));
            api.request("DELETE", &path, "")?.ok()?;
            print_out(&format!("Config entry deleted: {kind}/{name}\n"));
            Ok(ExitCode::SUCCESS)
        },
    )
}

#[cfg(test)]
mod tests {
    use super::entry;

    #[test]
    fn either_language() {
        let hcl = "Kind = \"service-resolver\"\nName = \"web\"\nFailover = { \"*\" = { \
                   Datacenters = [\"dc2\"] } }\n";
        let block = "Kind = \"service-resolver\"\nName = \"web\"\nFailover {\n  \"*\" = {\n    \
                     Datacenters = [\"dc2\"]\n  }\n}\n";
        let json =
            r#"{"Kind":"service-resolver","Name":"web","Failover":{"*":{"Datacenters":["dc2"]}}}"#;
        let read =
            |text: &str| causeway_api::config_entry::config_entry(&entry(text).unwrap()).unwrap();
        assert_eq!(read(hcl), read(json));
        assert_eq!(read(block), read(json));
        let two = format!("{hcl}{}", hcl.replace("web", "db"));
        assert!(entry(&two).unwrap_err().contains("\"Name\" is set twice"));
        assert!(entry("{\"Kind\":").is_err() && entry("Kind = ").is_err());
    }
}
