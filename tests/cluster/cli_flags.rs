//! Compares every command with Consul 1.8.7: flags, exit code and output stream of the help, and
//! the error for an unknown flag. Runs if `CONSUL_BIN` is set.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use causeway_testkit::harness::causeway;

/// All commands of Consul, then all groups of commands.
const COMMANDS: &str = "acl auth-method create|acl auth-method delete|acl auth-method list|acl auth-method read|acl auth-method update|\
    acl binding-rule create|acl binding-rule delete|acl binding-rule list|acl binding-rule read|acl binding-rule update|\
    acl policy create|acl policy delete|acl policy list|acl policy read|acl policy update|acl role create|acl role delete|\
    acl role list|acl role read|acl role update|acl token clone|acl token create|acl token delete|acl token list|acl token read|\
    acl token update|acl bootstrap|acl set-agent-token|acl translate-rules|login|logout|\
    agent|catalog datacenters|catalog nodes|catalog services|config delete|config list|config read|config write|\
    debug|event|exec|force-leave|info|join|keygen|keyring|kv delete|kv export|kv get|kv import|kv put|leave|lock|maint|members|\
    monitor|operator autopilot get-config|operator autopilot set-config|operator raft list-peers|operator raft remove-peer|reload|\
    rtt|services deregister|services register|snapshot inspect|snapshot restore|snapshot save|tls ca create|tls cert create|\
    validate|version|watch|catalog|config|kv|operator|operator autopilot|operator raft|services|snapshot|tls|tls ca|tls cert";

/// Accepted differences: command, flag, reason.
const DIFFERENCES: &[(&str, &str, &str)] = &[
    ("acl set-agent-token", "datacenter", WITHOUT_EFFECT),
    ("acl set-agent-token", "stale", WITHOUT_EFFECT),
    ("acl translate-rules", "datacenter", WITHOUT_EFFECT),
    ("acl translate-rules", "stale", WITHOUT_EFFECT),
    ("catalog datacenters", "datacenter", WITHOUT_EFFECT),
    ("services deregister", "datacenter", WITHOUT_EFFECT),
    ("services deregister", "stale", WITHOUT_EFFECT),
    ("services register", "datacenter", WITHOUT_EFFECT),
    ("services register", "stale", WITHOUT_EFFECT),
];

const WITHOUT_EFFECT: &str =
    "the command would not honour it, so it is refused, and the help leaves it out";

fn run(binary: &Path, words: &str, more: &str) -> Output {
    let mut command = Command::new(binary);
    command
        .args(words.split(' '))
        .arg(more)
        .env_remove("CONSUL_HTTP_ADDR")
        .stdin(Stdio::null());
    command.output().unwrap()
}

/// Flag names at the beginning of indented lines.
fn flags(out: &Output) -> BTreeSet<String> {
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    let names = text.lines().filter_map(|line| {
        let name = line.strip_prefix("  ")?.trim_start().strip_prefix('-')?;
        let end = name
            .find(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_')
            .unwrap_or(name.len());
        Some(name[..end].to_owned()).filter(|n| !n.is_empty())
    });
    names.collect()
}

#[test]
#[ignore = "needs Consul"]
fn no_flag_of_consuls_is_missing() {
    let real = PathBuf::from(causeway_testkit::harness::consul());
    let ours = Path::new(causeway());
    let mut wrong = Vec::new();
    for command in COMMANDS.split('|') {
        let known = |what: &str| {
            DIFFERENCES
                .iter()
                .any(|(c, w, _)| *c == command && (*w == what || *w == "*"))
        };
        let theirs = run(&real, command, "-h");
        let own = run(ours, command, "-h");
        let missing: Vec<String> = flags(&theirs)
            .difference(&flags(&own))
            .filter(|f| !known(f))
            .cloned()
            .collect();
        if !missing.is_empty() {
            wrong.push(format!("{command}: without {missing:?}"));
        }
        let end = |out: &Output| {
            (
                out.status.code(),
                out.stdout.is_empty(),
                out.stderr.is_empty(),
            )
        };
        if end(&theirs) != end(&own) && !known("-h") {
            wrong.push(format!(
                "{command} -h: {:?}, theirs {:?}",
                end(&own),
                end(&theirs)
            ));
        }
        // Groups of commands take no flags and print their help.
        let theirs = run(&real, command, "-no-such-flag");
        let own = run(ours, command, "-no-such-flag");
        let first = |out: &Output| {
            let text = String::from_utf8_lossy(&out.stderr).into_owned();
            let line = text
                .lines()
                .next()
                .unwrap_or_default()
                .replace("consul", "causeway");
            // Ours appends the nearest flag. Help texts differ by design.
            let line = line
                .split(" (did you")
                .next()
                .unwrap_or_default()
                .to_owned();
            (
                out.status.code(),
                if line.starts_with("Usage") {
                    String::new()
                } else {
                    line
                },
            )
        };
        if first(&theirs) != first(&own) && !known("-no-such-flag") {
            wrong.push(format!(
                "{command} -no-such-flag: {:?}, theirs {:?}",
                first(&own),
                first(&theirs)
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
