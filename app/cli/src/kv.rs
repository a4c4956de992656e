//! `kv get | put | delete | export | import`.

use std::io::Read;
use std::process::ExitCode;

use causeway_api::documents::kv::Entry;
use causeway_proto::name::{ReservedKey, is_reserved_key};
use causeway_util::{base64, shell, text};
use serde_json::{Value, json};

use super::args::{
    Command, Failure, Input, NAMESPACE, Outcome, Rest, fail, flag, is_terminal, name, names,
    pretty, print_out, write_out,
};
use super::client::{self, escape};

/// `kv get`.
pub static GET: Command = Command {
    name: "kv get",
    operands: "[KEY_OR_PREFIX]",
    rest: Rest::Flags,
    about: "Read or list keys",
    more: "",
    flags: &[
        flag("base64", "", "Print values in base64."),
        flag("detailed", "", "Print the value with its metadata."),
        flag("keys", "", "List the keys under a prefix."),
        flag("recurse", "", "List keys and values under a prefix."),
        flag(
            "separator",
            "string",
            "Separator at which -keys cuts names. Default: \"/\".",
        ),
        NAMESPACE,
    ],
    http: true,
    run: get,
};
/// `kv put`.
pub static PUT: Command = Command {
    name: "kv put",
    operands: "KEY [DATA]",
    rest: Rest::Data,
    about: "Write a key",
    more: "DATA may be @FILE, or - for standard input.",
    flags: &[
        flag(
            "acquire",
            "",
            "Acquire the lock on the key; requires -session.",
        ),
        flag("base64", "", "Decode DATA from base64."),
        flag(
            "cas",
            "",
            "Write only if the ModifyIndex of the key is -modify-index.",
        ),
        flag("flags", "number", "Number to store with the key."),
        flag(
            "modify-index",
            "number",
            "Expected ModifyIndex for -cas; 0: the key must not exist.",
        ),
        flag("release", "", "Release the lock; requires -session."),
        flag("session", "id", "Session for -acquire and -release."),
        NAMESPACE,
    ],
    http: true,
    run: put,
};
/// `kv delete`.
pub static DELETE: Command = Command {
    name: "kv delete",
    operands: "KEY_OR_PREFIX",
    rest: Rest::Flags,
    about: "Delete keys",
    more: "",
    flags: &[
        flag(
            "cas",
            "",
            "Delete only if the ModifyIndex of the key is -modify-index.",
        ),
        flag("modify-index", "number", "Expected ModifyIndex for -cas."),
        flag("recurse", "", "Delete every key below the prefix."),
        NAMESPACE,
    ],
    http: true,
    run: delete,
};
/// `kv export`.
pub static EXPORT: Command = Command {
    name: "kv export",
    operands: "[PREFIX]",
    rest: Rest::Flags,
    about: "Export keys as JSON",
    more: "",
    flags: &[NAMESPACE],
    http: true,
    run: export,
};
/// `kv import`.
pub static IMPORT: Command = Command {
    name: "kv import",
    operands: "[DATA]",
    rest: Rest::Flags,
    about: "Import keys from JSON",
    more: "DATA may be @FILE, or - (or nothing) for standard input.",
    flags: &[
        flag(
            "prefix",
            "string",
            "Folder to import into: -prefix=p writes the key a/b as p/a/b.",
        ),
        NAMESPACE,
    ],
    http: true,
    run: import,
};

/// The key, without a leading slash, as in Consul's commands.
fn key_of(input: &Input) -> &str {
    input
        .operands
        .first()
        .map_or("", |k| k.strip_prefix('/').unwrap_or(k))
}

fn refuse_further_keys(input: &Input) -> Result<(), Failure> {
    match input.operands.len() {
        0 | 1 => Ok(()),
        count => fail(&format!("Too many arguments (expected 1, got {count})")),
    }
}

fn misuse<T>(text: &str) -> Result<T, Failure> {
    fail(&format!("Error! {text}"))
}

fn value_text(entry: &Entry, keep_base64: bool) -> Vec<u8> {
    let encoded = entry.value.as_str();
    if keep_base64 {
        return encoded.as_bytes().to_vec();
    }
    base64::decode(encoded).unwrap_or_else(|_| encoded.as_bytes().to_vec())
}

fn get(input: &Input) -> Outcome {
    refuse_further_keys(input)?;
    let key = key_of(input);
    if key.is_empty() && !input.bool("keys") && !input.bool("recurse") {
        return misuse("Missing KEY argument");
    }
    client::run(input, "Error querying Consul agent", |api| {
        let path = format!("/v1/kv/{}", escape(key, true));
        if input.bool("keys") {
            let separator = escape(input.value("separator").unwrap_or("/"), false);
            let answer = api.request("GET", &format!("{path}?keys&separator={separator}"), "")?;
            if answer.code == 404 {
                return Ok(ExitCode::SUCCESS);
            }
            let keys: Vec<String> = answer.document()?;
            print_out(&names(keys.iter().map(String::as_str), is_terminal()));
            return Ok(ExitCode::SUCCESS);
        }

        let recurse = input.bool("recurse");
        let answer = api.request(
            "GET",
            &if recurse {
                format!("{path}?recurse")
            } else {
                path
            },
            "",
        )?;
        if answer.code == 404 {
            if recurse {
                return Ok(ExitCode::SUCCESS);
            }
            return misuse(&format!("No key exists at: {key}"));
        }
        let entries: Vec<Entry> = answer.document()?;
        let form = Form {
            detailed: input.bool("detailed"),
            keep_base64: input.bool("base64"),
            with_key: recurse,
            on_terminal: is_terminal(),
        };
        write_out(&listed(&entries, &form));
        Ok(ExitCode::SUCCESS)
    })
}

/// Output format of `kv get`.
#[derive(Debug, Clone, Copy, Default)]
struct Form {
    detailed: bool,
    keep_base64: bool,
    with_key: bool,
    on_terminal: bool,
}

/// Formats entries of the API. Values are unchanged: they were asked for.
fn listed(entries: &[Entry], form: &Form) -> Vec<u8> {
    let mut out = Vec::new();
    for (i, entry) in entries.iter().enumerate() {
        let value = value_text(entry, form.keep_base64);
        if form.detailed {
            if i > 0 {
                out.push(b'\n');
            }
            let rows = [
                ("CreateIndex", entry.create_index.to_string()),
                ("Flags", entry.flags.to_string()),
                ("Key", name(&entry.key, form.on_terminal).into_owned()),
                ("LockIndex", entry.lock_index.to_string()),
                ("ModifyIndex", entry.modify_index.to_string()),
                (
                    "Session",
                    if entry.session.is_empty() {
                        "-".to_owned()
                    } else {
                        entry.session.clone()
                    },
                ),
                ("Value", String::from_utf8_lossy(&value).into_owned()),
            ];
            for (title, text) in rows {
                out.extend_from_slice(format!("{title:<15}  {text}\n").as_bytes());
            }
            continue;
        }

        if form.with_key {
            out.extend_from_slice(format!("{}:", name(&entry.key, form.on_terminal)).as_bytes());
        }
        out.extend_from_slice(&value);
        out.push(b'\n');
    }
    out
}

/// Resolves a value: `@FILE`, `-` for standard input, or the text itself.
fn read_data(data: &str) -> Result<Vec<u8>, String> {
    if data == "-" {
        let mut bytes = Vec::new();
        std::io::stdin()
            .read_to_end(&mut bytes)
            .map_err(|e| format!("Failed to read stdin: {e}"))?;
        return Ok(bytes);
    }
    match data.strip_prefix('@') {
        Some(file) => std::fs::read(file).map_err(|e| format!("Failed to read file: {file}: {e}")),
        None => Ok(data.as_bytes().to_vec()),
    }
}

fn put(input: &Input) -> Outcome {
    let key = key_of(input);
    if key.is_empty() {
        return misuse("Missing KEY argument");
    }
    if input.operands.len() > 2 {
        return misuse(&format!(
            "Too many arguments (expected 1 or 2, got {})",
            input.operands.len()
        ));
    }

    let cas = input.bool("cas");
    let acquire = input.bool("acquire");
    let release = input.bool("release");
    let session = input.value("session").unwrap_or_default();
    if (acquire || release) && session.is_empty() {
        return misuse("Missing -session (required with -acquire and -release)");
    }
    if cas && input.value("modify-index").is_none() {
        return misuse("Must specify -modify-index with -cas!");
    }

    let mut data =
        read_data(input.operands.get(1).map_or("", String::as_str)).or_else(|e| misuse(&e))?;
    if input.bool("base64") {
        data = match base64::decode(data) {
            Ok(data) => data,
            Err(e) => return misuse(&format!("Cannot base 64 decode data: {e}")),
        };
    }

    client::run(input, "Error! Failed writing data", |api| {
        let mut path = format!("/v1/kv/{}?", escape(key, true));
        if let Some(flags) = input.value("flags") {
            path.push_str(&format!("&flags={}", escape(flags, false)));
        }
        if cas {
            path.push_str(&format!(
                "&cas={}",
                escape(input.value("modify-index").unwrap_or("0"), false)
            ));
        }
        if acquire {
            path.push_str(&format!("&acquire={}", escape(session, false)));
        }
        if release {
            path.push_str(&format!("&release={}", escape(session, false)));
        }

        let done = api.put(&path, data)?.starts_with(b"true");
        match (done, cas, acquire, release) {
            (true, _, true, _) => success(&format!("Lock acquired on: {key}")),
            (true, _, _, true) => success(&format!("Lock released on: {key}")),
            (true, ..) => success(&format!("Data written to: {key}")),
            (false, _, true, _) => misuse("Did not acquire lock"),
            (false, _, _, true) => misuse("Did not release lock"),
            (false, true, ..) => misuse(&format!("Did not write to {key}: CAS failed")),
            (false, ..) => misuse(&format!("Did not write to {key}")),
        }
    })
}

fn success(text: &str) -> Outcome {
    print_out(&format!("Success! {text}\n"));
    Ok(ExitCode::SUCCESS)
}

fn delete(input: &Input) -> Outcome {
    refuse_further_keys(input)?;
    let key = key_of(input);
    let recurse = input.bool("recurse");
    if key.is_empty() && !(recurse && input.operands.len() == 1) {
        return misuse("Missing KEY argument");
    }

    client::run(input, "Error! Failed deleting key", |api| {
        let mut path = format!("/v1/kv/{}?", escape(key, true));
        if recurse {
            path.push_str("&recurse");
        }
        if input.bool("cas") {
            let Some(index) = input.value("modify-index").filter(|i| *i != "0") else {
                return misuse("Must specify a -modify-index greater than 0 with -cas");
            };
            path.push_str(&format!("&cas={}", escape(index, false)));
        }
        let done = api.request("DELETE", &path, "")?.ok()?.starts_with(b"true");
        match (done, recurse) {
            (true, true) => success(&format!("Deleted keys with prefix: {key}")),
            (true, false) => success(&format!("Deleted key: {key}")),
            (false, _) => misuse(&format!("Did not delete key {key}: CAS failed")),
        }
    })
}

fn export(input: &Input) -> Outcome {
    refuse_further_keys(input)?;
    let key = key_of(input);
    client::run(input, "Error querying Consul agent", |api| {
        let answer = api.request("GET", &format!("/v1/kv/{}?recurse", escape(key, true)), "")?;
        let entries: Vec<Entry> = if answer.code == 404 {
            Vec::new()
        } else {
            answer.document()?
        };
        print_out(&format!("{}\n", exported(&entries)));
        Ok(ExitCode::SUCCESS)
    })
}

/// Formats entries of the API for `kv import`.
fn exported(entries: &[Entry]) -> String {
    let out = entries
        .iter()
        .map(|entry| json!({"key": entry.key, "flags": entry.flags, "value": entry.value}))
        .collect();
    pretty(&Value::Array(out), b"\t")
}

#[derive(Debug, PartialEq, Eq)]
struct ImportedKey {
    key: String,
    flags: u64,
    value: Vec<u8>,
}

/// Accepted fields: those of `kv export`, and further ones of the API, which are ignored.
const IMPORTED: [&str; 10] = [
    "key",
    "flags",
    "value",
    "namespace",
    "partition",
    "CreateIndex",
    "ModifyIndex",
    "ModifyTime",
    "LockIndex",
    "Session",
];

impl ImportedKey {
    /// Parses an entry. Field names are case-insensitive, as in the API.
    fn read(entry: &Value) -> Result<Self, String> {
        let Value::Object(fields) = entry else {
            return Err(format!("{entry} is not an object"));
        };
        if let Some(field) = fields.keys().find(|field| {
            !IMPORTED
                .iter()
                .any(|known| known.eq_ignore_ascii_case(field))
        }) {
            return Err(format!(
                "unknown field {field:?}: an entry has \"key\", \"flags\" and \"value\""
            ));
        }

        let field = |name: &str| {
            fields
                .iter()
                .find(|(field, _)| field.eq_ignore_ascii_case(name))
                .map(|(_, value)| value)
                .filter(|v| !v.is_null())
        };
        let wrong = |name: &str, value: &Value, expected: &str| {
            format!("field {name:?} is {value}; it must be {expected}")
        };

        let key = match field("key") {
            Some(Value::String(key)) if !key.is_empty() => key.clone(),
            Some(other) => return Err(wrong("key", other, "a text that is not empty")),
            None => return Err("an entry has no \"key\"".to_owned()),
        };
        // `kv get` and `kv delete` could not access it, since they remove the leading slash.
        if key.starts_with('/') {
            return Err(format!("Invalid key. Key must not begin with a '/': {key}"));
        }

        let flags = match field("flags") {
            None => 0,
            Some(value) => value
                .as_u64()
                .ok_or_else(|| wrong("flags", value, "a whole number"))?,
        };
        let value = match field("value") {
            None => Vec::new(),
            Some(Value::String(text)) => base64::decode(text)
                .map_err(|e| format!("Error base 64 decoding value for key {key}: {e}"))?,
            Some(other) => return Err(wrong("value", other, "a text in base64")),
        };
        Ok(Self { key, flags, value })
    }

    /// Parses the whole input before anything is written.
    fn all(data: &[u8]) -> Result<Vec<Self>, String> {
        let data =
            text::decode(data).map_err(|e| format!("Cannot unmarshal data: the input {e}"))?;
        let entries: Vec<Value> =
            serde_json::from_str(data).map_err(|e| format!("Cannot unmarshal data: {e}"))?;
        entries.iter().map(Self::read).collect()
    }
}

/// Parses the operand of `kv import`, or the input that it names.
fn read_import(operand: &str) -> Result<Vec<ImportedKey>, String> {
    let error = match ImportedKey::all(&read_data(operand)?) {
        Ok(entries) => return Ok(entries),
        Err(error) => error,
    };
    let is_inline = operand != "-" && !operand.starts_with('@');
    // A pipe, such as /dev/stdin, counts as a file.
    let names_file = std::fs::metadata(operand).is_ok_and(|metadata| !metadata.is_dir());
    if is_inline && names_file {
        return Err(format!(
            "{error}. The operand is taken for JSON. To import the file of that name, write {}",
            shell::word(&format!("@{operand}"))
        ));
    }
    Err(error)
}

fn import(input: &Input) -> Outcome {
    let operand = input.operands.first().map_or("-", String::as_str);
    let entries = read_import(operand).or_else(|error| misuse(&error))?;
    let prefix = match input.value("prefix").unwrap_or_default().trim_matches('/') {
        "" => String::new(),
        folder => format!("{folder}/"),
    };

    // Exports of releases 0.1.0 and 0.2.0 contain the federation's state of their datacenter.
    let (left_out, entries): (Vec<_>, Vec<_>) = entries
        .into_iter()
        .partition(|entry| is_reserved_key(&entry.key));
    if let Some(key) = entries
        .iter()
        .map(|entry| format!("{prefix}{}", entry.key))
        .find(|key| is_reserved_key(key))
    {
        return misuse(&format!("Nothing was imported: {}", ReservedKey(key)));
    }
    for ImportedKey { key, .. } in &left_out {
        eprintln!(
            "Left out: {key:?} is the federation's state of the datacenter that was exported"
        );
    }

    client::run(input, "Error! Failed writing data", |api| {
        for ImportedKey { key, flags, value } in entries {
            let key = format!("{prefix}{key}");
            api.put(
                &format!("/v1/kv/{}?flags={flags}", escape(&key, true)),
                value,
            )?;
            print_out(&format!("Imported: {key}\n"));
        }
        Ok(ExitCode::SUCCESS)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_exported_can_be_imported() {
        let entries =
            json!([{"Key": "a  b", "Flags": 7, "Value": "aGVsbG8="}, {"Key": "c", "Flags": 0}]);
        let text = exported(&client::document::<Vec<Entry>>(&entries).unwrap());
        assert!(text.starts_with("[\n\t{\n\t\t\""), "{text}");
        let entry = |key: &str, flags, value: &str| ImportedKey {
            key: key.into(),
            flags,
            value: value.into(),
        };
        assert_eq!(
            ImportedKey::all(text.as_bytes()),
            Ok(vec![entry("a  b", 7, "hello"), entry("c", 0, "")])
        );
        assert_eq!(exported(&[]), "[]");
    }

    #[test]
    fn keys_steer_no_terminal_and_values_are_as_they_were_written() {
        let entries: Vec<Entry> =
            client::document(&json!([{"Key": "a\x1b[2J\nb", "Value": "G1sybQ=="}])).unwrap();
        for (on_terminal, key) in [(true, "a\\x1b[2J\\x0ab"), (false, "a\x1b[2J\nb")] {
            let form = Form {
                with_key: true,
                on_terminal,
                ..Form::default()
            };
            assert_eq!(
                String::from_utf8(listed(&entries, &form)).unwrap(),
                format!("{key}:\x1b[2m\n")
            );
        }
    }

    #[test]
    fn imports_are_read_whole_or_refused() {
        let entry = |flags, value: &str| {
            Ok(vec![ImportedKey {
                key: "a".into(),
                flags,
                value: value.into(),
            }])
        };
        for (text, expected) in [
            (
                r#"[{"key":"a","flags":42,"value":"aGVsbG8="}]"#,
                entry(42, "hello"),
            ),
            (
                r#"[{"key":"a","flags":0,"value":"aGVs\nbG8=\n"}]"#,
                entry(0, "hello"),
            ),
            (r#"[{"key":"a","flags":0,"value":""}]"#, entry(0, "")),
            (
                r#"[{"LockIndex":0,"Key":"a","Flags":7,"Value":null,"CreateIndex":9,"ModifyIndex":9,"ModifyTime":"2026-01-02T03:04:05Z"}]"#,
                entry(7, ""),
            ),
            ("\u{feff}[]", Ok(vec![])),
            (
                r#"[{"key":"a","flags":"42"}]"#,
                Err("field \"flags\" is \"42\"; it must be a whole number"),
            ),
            (
                r#"[{"key":"a","flags":4.5}]"#,
                Err("field \"flags\" is 4.5; it must be a whole number"),
            ),
            (
                r#"[{"key":"a","value":5}]"#,
                Err("field \"value\" is 5; it must be a text in base64"),
            ),
            (
                r#"[{"key":"a","val":"eA=="}]"#,
                Err("unknown field \"val\": an entry has \"key\", \"flags\" and \"value\""),
            ),
            (r#"[{"value":"eA=="}]"#, Err("an entry has no \"key\"")),
            (
                r#"[{"key":"/app/a"}]"#,
                Err("Invalid key. Key must not begin with a '/': /app/a"),
            ),
            (
                r#"[{"key":"a","value":"!"}]"#,
                Err("Error base 64 decoding value for key a: illegal base64 data at input byte 0"),
            ),
        ] {
            assert_eq!(
                ImportedKey::all(text.as_bytes()),
                expected.map_err(str::to_owned),
                "{text}"
            );
        }
    }

    #[test]
    fn a_file_without_its_at_sign_gets_advice() {
        const ERROR: &str = "Cannot unmarshal data: expected value at line 1 column 1";
        let directory = tempfile::tempdir().unwrap();
        let file = format!("{}/my keys.json", directory.path().display());
        assert_eq!(read_import(&file).unwrap_err(), ERROR);

        std::fs::write(&file, "[]").unwrap();
        assert_eq!(
            read_import(&file).unwrap_err(),
            format!(
                "{ERROR}. The operand is taken for JSON. To import the file of that name, write \
                 '@{file}'"
            )
        );
        assert_eq!(read_import(&format!("@{file}")), Ok(Vec::new()));

        std::fs::write(&file, "x").unwrap();
        assert_eq!(read_import(&format!("@{file}")).unwrap_err(), ERROR);
    }
}
