//! `snapshot save | restore | inspect | decode`.

mod losses;
pub(crate) mod restore;
mod retention;

use std::collections::BTreeMap;
use std::io::{IsTerminal, Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use bytes::Bytes;
use causeway_api::archive;
use causeway_api::archive::Meta;
use causeway_http::snapshot_document;
use causeway_proto::command::SnapshotRecord;
use causeway_proto::command::snapshot_record::Record;
use causeway_util::clock::unix_ms;
use causeway_util::files;
use prost::Message;
use serde_json::json;

use super::args::{Command, Failure, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::{backup, client};

/// `snapshot save`.
pub static SAVE: Command = Command {
    name: "snapshot save",
    operands: "FILE",
    rest: Rest::Flags,
    about: "Save a snapshot of the servers' state",
    more: "The snapshot is verified before it replaces FILE, whose directory must exist. With - as FILE, \
           it goes to standard output.",
    flags: &[
        flag(
            "retain",
            "number",
            "Take FILE for a directory: add a snapshot that is named after the time, and then \
             delete all but this many of those.",
        ),
        flag(
            "metrics-file",
            "path",
            "After a success, write its time to this file, for the textfile collector of \
             Prometheus's node exporter.",
        ),
    ],
    http: true,
    run: save,
};
/// `snapshot restore`.
pub static RESTORE: Command = Command {
    name: "snapshot restore",
    operands: "FILE",
    rest: Rest::Flags,
    about: "Restore a snapshot of the servers' state",
    more: "Replaces the catalog, keys, sessions, and the datacenter's own tokens, queries and \
           config entries. It keeps the primary,\nremovals, drains, the CA, and the tokens of \
           machines and operators. A summary goes to standard error. A damaged file\nchanges \
           nothing. With - as FILE, the snapshot comes from standard input. With a directory of \
           `snapshot save -retain`,\nit is the latest one there, unless that was saved after a \
           loss of data: the command then lists the files to choose from.",
    flags: &[
        flag(
            "dry-run",
            "",
            "Show what the restore would change, and change nothing.",
        ),
        flag(
            "force",
            "",
            "Restore another cluster's snapshot, although this datacenter belongs to a federation.",
        ),
        flag(
            "data-dir",
            "path",
            "Prepare this empty data directory of a stopped server, so that an empty datacenter \
             starts from the snapshot. It may still have rotated-secrets and current-config. This needs \
             no agent and no token.",
        ),
    ],
    http: true,
    run: restore::run,
};
/// `snapshot inspect`.
pub static INSPECT: Command = Command {
    name: "snapshot inspect",
    operands: "FILE",
    rest: Rest::Flags,
    about: "Show the contents of a snapshot file",
    more: "FILE can be - or a directory, as for `snapshot restore`.",
    flags: &[
        flag(
            "kvdetails",
            "",
            "Show the number and size of keys by prefix.",
        ),
        flag(
            "kvdepth",
            "number",
            "Parts of a key that make a prefix. Default: 2.",
        ),
        flag("kvfilter", "prefix", "Show only keys with this prefix."),
    ],
    http: false,
    run: inspect,
};

/// `snapshot decode`.
pub static DECODE: Command = Command {
    name: "snapshot decode",
    operands: "FILE",
    rest: Rest::Flags,
    about: "Print the contents of a snapshot file as JSON, one record a line",
    more: "Each line has the \"Type\" of the record and its \"Data\" as the API shows it. Tokens \
           are printed with their secrets.",
    flags: &[],
    http: false,
    run: decode,
};

fn file(input: &Input) -> Result<&Path, Failure> {
    match input.operands.as_slice() {
        [file] => Ok(Path::new(file)),
        [] => fail("Missing FILE argument"),
        more => fail(&format!(
            "Too many arguments (expected 1, got {})",
            more.len()
        )),
    }
}

/// Reads the snapshot that the operand names: a file, a directory of backups, or `-` for standard
/// input.
fn read(input: &Input) -> Result<Vec<u8>, Failure> {
    let path = file(input)?;
    let bytes = if path == Path::new("-") {
        read_archive(std::io::stdin())
    } else if path.is_dir() {
        let chosen = losses::choose(path)?;
        eprintln!("The file is {}", chosen.display());
        return std::fs::read(&chosen).or_else(|error| fail(&unopened(&chosen, &error)));
    } else {
        losses::warn_if_after_loss(path);
        std::fs::File::open(path).and_then(read_archive)
    };
    bytes.or_else(|error| fail(&unopened(path, &error)))
}

/// Stops early at input that cannot be a snapshot. Unpacking what was read reports the reason.
fn read_archive(mut input: impl std::io::Read) -> std::io::Result<Vec<u8>> {
    const GZIP: [u8; 2] = [0x1f, 0x8b];
    let mut bytes = Vec::new();
    input.by_ref().take(512).read_to_end(&mut bytes)?;
    if bytes.starts_with(&GZIP) {
        input
            .take(archive::MAX_STATE_BYTES + (16 << 20))
            .read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

fn save(input: &Input) -> Outcome {
    let path = file(input)?;
    let retain = match input.value("retain").map(str::parse::<usize>) {
        None if path.is_dir() && path != Path::new("-") => {
            return fail(&format!(
                "{} is a directory. Name a file, or keep several snapshots there with -retain",
                path.display()
            ));
        }
        None => None,
        Some(Ok(count @ 1..)) if path.is_dir() => Some(count),
        Some(Ok(1..)) => {
            return fail(&format!(
                "-retain needs a directory, and {} is not one. Create it, or check that its disk \
                 is mounted",
                path.display()
            ));
        }
        Some(_) => return fail("-retain must be a number from 1"),
    };
    let is_piped = path == Path::new("-") && retain.is_none();
    if is_piped && std::io::stdout().is_terminal() {
        return fail(
            "A snapshot is not written to a terminal. Redirect the output to a file, and leave \
             out -t of kubectl or docker",
        );
    }
    if !is_piped && retain.is_none() {
        backup::check_directory_of(path)
            .map_err(|error| format!("Error saving snapshot: {error}"))?;
    }
    client::run(input, "Error saving snapshot", |api| {
        let body = api.request("GET", "/v1/snapshot", Bytes::new())?.ok()?;
        let point = match archive::unpack(&body[..]) {
            Ok((meta, state)) => losses::Point::new(meta, &state),
            Err(error) => return fail(&format!("Error verifying snapshot file: {error}")),
        };
        let index = point.index;
        let seconds = unix_ms(SystemTime::now()) / 1000;
        let saved = match retain {
            Some(_) => path.join(retention::file_name(seconds, index)),
            None => path.to_owned(),
        };
        let written = if is_piped {
            let mut output = std::io::stdout();
            output.write_all(&body).and_then(|()| output.flush())
        } else if retain.is_some() {
            losses::keep_last_good(path, &point)
                .and_then(|()| files::replace(&saved, &body, files::PRIVATE))
        } else {
            files::replace(&saved, &body, files::PRIVATE)
        };
        written
            .map_err(|error| format!("Error writing snapshot file {}: {error}", saved.display()))?;
        let done = format!("Saved and verified snapshot to index {index}\n");
        if is_piped {
            eprint!("{done}");
        } else {
            print_out(&done);
        }
        if retain.is_some() {
            eprintln!("The file is {}", saved.display());
        }

        if let Some(count) = retain
            && let Err(error) = retention::prune(path, &saved, count)
        {
            return fail(&format!(
                "Error deleting old snapshots in {}: {error}",
                path.display()
            ));
        }
        if let Some(file) = input.value("metrics-file")
            && let Err(error) = retention::write_metrics(Path::new(file), path, seconds, body.len())
        {
            return fail(&format!("Error writing the metrics file {file}: {error}"));
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// The rows that say where and when a state was saved, as far as its release recorded that.
fn origin(meta: &Meta, mut state: &[u8]) -> [(&'static str, String); 4] {
    let datacenter = match next(&mut state) {
        Ok(Some(Record::Header(header))) => header.datacenter,
        _ => String::new(),
    };
    let origin = meta.origin.clone().unwrap_or_default();
    let role = match origin.primary.as_str() {
        "" => String::new(),
        primary if primary == datacenter => "primary".to_owned(),
        primary => format!("secondary of {primary}"),
    };
    [
        ("Datacenter", datacenter),
        ("Identity", origin.identity),
        ("Role", role),
        ("Saved", origin.time),
    ]
}

/// Formats the rows that have a value.
fn describe(rows: &[(&str, String)]) -> String {
    let known = rows.iter().filter(|(_, value)| !value.is_empty());
    known
        .map(|(name, value)| format!("{name:<12} {}\n", value.escape_debug()))
        .collect()
}

fn inspect(input: &Input) -> Outcome {
    let bytes = read(input)?;

    match archive::unpack(&bytes[..]) {
        Ok((meta, state)) => {
            let rows = [
                ("ID", meta.id.clone()),
                ("Size", meta.size.to_string()),
                ("Index", meta.index.to_string()),
                ("Term", meta.term.to_string()),
                ("Version", meta.version.to_string()),
            ];
            print_out(&describe(&rows));
            print_out(&describe(&origin(&meta, &state)));
            if !input.bool("kvdetails") {
                return Ok(ExitCode::SUCCESS);
            }
            let depth = match input.integer("kvdepth", 2).map(usize::try_from) {
                Ok(Ok(depth)) if depth > 0 => depth,
                _ => return fail("-kvdepth must be a number from 1"),
            };
            match prefixes(&state, depth, input.value("kvfilter").unwrap_or_default()) {
                Ok(found) => {
                    print_out(&format!("\n{}", table(&found)));
                    Ok(ExitCode::SUCCESS)
                }
                Err(text) => fail(&text),
            }
        }
        Err(error) => fail(&format!("Error verifying snapshot: {error}")),
    }
}

fn decode(input: &Input) -> Outcome {
    let bytes = read(input)?;
    let state = match archive::unpack(&bytes[..]) {
        Ok((_, state)) => state,
        Err(error) => return fail(&format!("Error verifying snapshot: {error}")),
    };
    match lines(&state, print_out) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(text) => fail(&text),
    }
}

/// Formats each record as a line of JSON.
fn lines(mut state: &[u8], give: impl Fn(&str)) -> Result<(), String> {
    while !state.is_empty() {
        let Some(record) = next(&mut state)? else {
            continue;
        };
        let document = snapshot_document(&record)
            .map_err(|error| format!("Error encoding a record: {error}"))?;
        if let Some((kind, data)) = document {
            give(&format!("{}\n", json!({ "Type": kind, "Data": data })));
        }
    }
    Ok(())
}

fn next(state: &mut &[u8]) -> Result<Option<Record>, String> {
    let record = SnapshotRecord::decode_length_delimited(&mut *state).map_err(|_| {
        "The state cannot be read: this is no snapshot of Causeway, or one of a later release"
            .to_owned()
    })?;
    if let Some(Record::End(_)) = record.record {
        // The rest is a checksum; those of the archive were already verified.
        *state = &[];
    }
    Ok(record.record)
}

/// Number and size of keys by prefix, up to this depth.
fn prefixes(
    mut state: &[u8],
    depth: usize,
    only: &str,
) -> Result<BTreeMap<String, (u64, u64)>, String> {
    let mut found: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    while !state.is_empty() {
        let Some(Record::Kv(entry)) = next(&mut state)? else {
            continue;
        };
        if entry.key.starts_with(only) && !causeway_proto::name::is_reserved_key(&entry.key) {
            let prefix = entry
                .key
                .split('/')
                .take(depth)
                .collect::<Vec<_>>()
                .join("/");
            let usage = found.entry(prefix).or_default();
            *usage = (
                usage.0 + 1,
                usage.1 + (entry.key.len() + entry.value.len()) as u64,
            );
        }
    }
    Ok(found)
}

fn table(found: &BTreeMap<String, (u64, u64)>) -> String {
    let row = |name: &str, (count, size): (u64, u64)| {
        vec![name.to_owned(), count.to_string(), size.to_string()]
    };
    let mut rows = vec![["Key Name", "Count", "Size"].map(str::to_owned).to_vec()];
    rows.extend(found.iter().map(|(name, usage)| row(name, *usage)));
    rows.push(row(
        "Total",
        found
            .values()
            .fold((0, 0), |sum, usage| (sum.0 + usage.0, sum.1 + usage.1)),
    ));
    columns(&rows)
}

/// Error for a file, worded like Go's.
fn unopened(path: &std::path::Path, error: &std::io::Error) -> String {
    let text = error.to_string();
    let reason = text.split(" (os error").next().unwrap_or_default();
    let mut letters = reason.chars();
    let first = letters.next().map(|c| c.to_ascii_lowercase());
    let reason: String = first.into_iter().chain(letters).collect();
    format!(
        "Error opening snapshot file: open {}: {reason}",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    use causeway_proto::command::SnapshotEnd;
    use causeway_proto::kv::Entry;

    use super::*;

    #[test]
    fn keys_are_counted_by_prefix() {
        let record = |key: &str| {
            let entry = Entry {
                key: key.into(),
                value: vec![0; 10],
                ..Entry::default()
            };
            SnapshotRecord {
                record: Some(Record::Kv(entry)),
            }
            .encode_length_delimited_to_vec()
        };
        let mut state = ["app/a/1", "app/a/2", "app/b", "top"].map(record).concat();
        let end = SnapshotRecord {
            record: Some(Record::End(SnapshotEnd::default())),
        };
        state.extend(end.encode_length_delimited_to_vec());
        state.extend(b"\x07\xff\xff\xff");
        let breakdown = |depth, only| {
            prefixes(&state, depth, only)
                .unwrap()
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert_eq!(
            breakdown(1, ""),
            [("app".to_owned(), (3, 49)), ("top".to_owned(), (1, 13))]
        );
        assert_eq!(breakdown(2, "app/a"), [("app/a".to_owned(), (2, 34))]);
        assert!(prefixes(b"\xff\xff\xff", 2, "").is_err());
        assert!(table(&prefixes(&state, 1, "").unwrap()).contains("Total"));
        let printed = std::cell::RefCell::new(String::new());
        lines(&state, |line| printed.borrow_mut().push_str(line)).unwrap();
        let first: serde_json::Value =
            serde_json::from_str(printed.borrow().lines().next().unwrap()).unwrap();
        assert_eq!(
            (first["Type"].as_str(), first["Data"]["Key"].as_str()),
            (Some("KVS"), Some("app/a/1"))
        );
    }

    #[test]
    fn a_missing_directory_is_refused_before_the_download() {
        let directory = tempfile::tempdir().unwrap();
        let share = directory.path().join("share");
        let file = share.join("backup.snap");
        // No agent listens there, so a download would fail with another error.
        let agent = format!("unix://{}/agent.sock", directory.path().display());
        let input = Input::of(&[("http-addr", agent.as_str())], &[file.to_str().unwrap()]);
        let Err(Failure::Message(text)) = save(&input) else {
            panic!("the missing directory was not refused");
        };
        assert_eq!(
            text,
            format!(
                "Error saving snapshot: the directory {} does not exist. Create it, or check that \
                 its disk is mounted",
                share.display()
            )
        );
        assert!(!share.exists());
    }
}
