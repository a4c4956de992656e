//! `keyring -rotate`: replaces the gossip key of a datacenter. The next step is derived from its
//! members' keys, so the command can be repeated after any interruption.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::process::ExitCode;

use causeway_api::documents::catalog::Check;
use causeway_api::documents::operator::Keyring;
use causeway_util::files;
use serde_json::json;

use super::PATH;
use crate::args::{Outcome, print_out};
use crate::client::{Api, ApiError, escape};
use crate::keygen;

/// Maximum steps for a datacenter: three, and one for each remaining key of earlier changes.
const MAX_STEPS: usize = 40;
/// Number of members that relay a request to one that does not respond.
const RELAY_FACTOR: u32 = 3;

/// Next step in a datacenter.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Some members lack the new key.
    Install,
    /// All have it, but some do not encrypt with it.
    Use,
    /// All encrypt with it, and this old key remains.
    Remove(String),
    Done,
}

/// Derives the next step from a datacenter's list of keys.
fn next(pool: &Keyring, new: &str) -> Step {
    let all_have =
        |keys: &BTreeMap<String, u32>| pool.num_nodes > 0 && keys.get(new) == Some(&pool.num_nodes);
    let old = pool.keys.keys().find(|key| *key != new);
    match (all_have(&pool.keys), all_have(&pool.primary_keys), old) {
        (false, ..) => Step::Install,
        (_, false, _) => Step::Use,
        (_, _, Some(old)) => Step::Remove(old.clone()),
        _ => Step::Done,
    }
}

/// The new keys by datacenter. Missing ones are created and stored in the file before any member
/// gets them.
fn keys(path: &Path, datacenters: &[String]) -> Result<BTreeMap<String, String>, String> {
    let shown = path.display();
    let mut keys: BTreeMap<String, String> = match std::fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|e| format!("{shown} is no file of new keys: {e}"))?,
        Err(e) if e.kind() == ErrorKind::NotFound => BTreeMap::new(),
        Err(e) => return Err(format!("{shown}: {e}")),
    };
    let missing: Vec<&String> = datacenters
        .iter()
        .filter(|datacenter| !keys.contains_key(*datacenter))
        .collect();
    if missing.is_empty() {
        return Ok(keys);
    }
    for datacenter in missing {
        keys.insert(datacenter.clone(), keygen::key()?);
    }
    files::replace(path, format!("{:#}\n", json!(keys)), files::PRIVATE)
        .map_err(|e| format!("{shown} cannot be written, so nothing was changed: {e}"))?;
    Ok(keys)
}

fn path(datacenter: &str) -> String {
    format!(
        "{PATH}?dc={}&relay-factor={RELAY_FACTOR}",
        escape(datacenter, false)
    )
}

/// The agent's error text alone.
fn reason(error: ApiError) -> String {
    match error {
        ApiError::Refused { body, .. } => body.trim().to_owned(),
        other => other.to_string(),
    }
}

/// Members that have the old key only: those that are down and, as the list of keys has them, servers
/// and gateways that left and may come back. Servers of release 0.1.0 leave them out of the list.
fn away(pool: &Keyring, critical: &[Check]) -> BTreeSet<String> {
    let down = critical
        .iter()
        .filter(|check| check.check_id == "serfHealth");
    down.map(|check| &check.node)
        .chain(
            pool.away
                .iter()
                .filter(|name| !pool.left_clients.contains(name)),
        )
        .cloned()
        .collect()
}

/// Names the clients that miss a rotation, once for each datacenter.
pub(crate) fn warn_of_left_clients(datacenter: &str, clients: &[String]) {
    static WARNED: parking_lot::Mutex<BTreeSet<String>> = parking_lot::Mutex::new(BTreeSet::new());

    if clients.is_empty() || !WARNED.lock().insert(datacenter.to_owned()) {
        return;
    }
    eprintln!(
        "{datacenter}: these machines are away. Those that joined with a join token catch up by \
         themselves. The others need `causeway federation join` or new files to return: {}",
        crate::args::printable::some_of(clients)
    );
}

/// Reads the first keyring of a list.
fn first_keyring(api: &Api, path: &str) -> Result<Keyring, ApiError> {
    Ok(api
        .read::<Vec<Keyring>>(path)?
        .into_iter()
        .next()
        .unwrap_or_default())
}

/// Switches a datacenter to its new key, and returns the number of its members.
fn rotate(api: &Api, datacenter: &str, new: &str) -> Result<u32, String> {
    for _ in 0..MAX_STEPS {
        let pool = first_keyring(api, &path(datacenter)).map_err(reason)?;
        if !pool.error.is_empty() {
            let silent: String = pool
                .messages
                .iter()
                .map(|(node, reason)| format!("\n  {node}: {reason}"))
                .collect();
            return Err(format!("{}{silent}", pool.error));
        }

        let (method, key) = match next(&pool, new) {
            Step::Install => ("POST", new.to_owned()),
            Step::Use => ("PUT", new.to_owned()),
            Step::Remove(old) => ("DELETE", old),
            Step::Done => {
                warn_of_left_clients(datacenter, &pool.left_clients);
                return Ok(pool.num_nodes);
            }
        };
        if method != "POST" {
            let critical = format!("/v1/health/state/critical?dc={}", escape(datacenter, false));
            let mut critical: Vec<Check> = api.read(&critical).map_err(reason)?;
            // Consul's nodes do not use the key of their datacenter's gateway.
            if !critical.is_empty() && api.block_on(api.is_consul_gateway(datacenter)) {
                critical.clear();
            }
            let away = away(&pool, &critical);
            if !away.is_empty() {
                return Err(format!(
                    "the old key stays in use for members that are down or have left, and could \
                     not come back without it: {}. Start them or, if they are gone for good, run \
                     `causeway force-leave -prune NAME` in {datacenter}",
                    away.into_iter().collect::<Vec<_>>().join(", ")
                ));
            }
        }
        let answer = api.request(method, &path(datacenter), json!({ "Key": key }).to_string());
        answer.and_then(crate::client::Answer::ok).map_err(reason)?;
    }
    Err("its keys change at the same time by another hand".to_owned())
}

/// Rotates the keys of the `named` datacenters, or of the agent's own. A failure does not affect
/// the others.
pub(super) fn run(api: &Api, file: &str, named: &[String]) -> Outcome {
    let datacenters = if named.is_empty() {
        own(api)?
    } else {
        named.to_vec()
    };
    let keys = keys(Path::new(file), &datacenters).map_err(ApiError::Settings)?;
    let mut code = ExitCode::SUCCESS;
    for datacenter in &datacenters {
        let Some(new) = keys.get(datacenter) else {
            continue;
        };
        match rotate(api, datacenter, new) {
            Ok(members) => print_out(&format!(
                "{datacenter}: all {members} members use the new key, and have no other\n"
            )),
            Err(reason) => {
                eprintln!("{datacenter}: not done: {reason}");
                code = ExitCode::FAILURE;
            }
        }
    }
    if code != ExitCode::SUCCESS {
        eprintln!("\nThe same command with the same file goes on where it stopped.");
    }
    Ok(code)
}

/// The agent's datacenter; prints which others keep their keys.
fn own(api: &Api) -> Result<Vec<String>, ApiError> {
    let own = first_keyring(api, &format!("{PATH}?local-only=true"))?.datacenter;
    let mut others: Vec<String> = api.read("/v1/catalog/datacenters")?;
    others.retain(|datacenter| *datacenter != own);
    let others = others.join(", ");
    if !others.is_empty() {
        eprintln!(
            "Only the key of {own} is changed. For others name them all, {own} too, with \
             -datacenter: {others}"
        );
    }
    Ok(vec![own])
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use serde_json::Value;

    use super::*;
    use crate::client::document;

    #[test]
    fn what_is_next_is_read_off_the_members() {
        let pool = |keys: Value, primary: Value| {
            document(&json!({"Keys": keys, "PrimaryKeys": primary, "NumNodes": 3})).unwrap()
        };
        for (keys, primary, expected) in [
            (json!({"old": 3}), json!({"old": 3}), Step::Install),
            (
                json!({"old": 3, "new": 2}),
                json!({"old": 3}),
                Step::Install,
            ),
            (json!({"old": 3, "new": 3}), json!({"old": 3}), Step::Use),
            (
                json!({"old": 3, "new": 3}),
                json!({"old": 1, "new": 2}),
                Step::Use,
            ),
            (
                json!({"old": 1, "new": 3}),
                json!({"new": 3}),
                Step::Remove("old".to_owned()),
            ),
            (json!({"new": 3}), json!({"new": 3}), Step::Done),
            (json!({}), json!({}), Step::Install),
        ] {
            assert_eq!(
                next(&pool(keys.clone(), primary), "new"),
                expected,
                "{keys}"
            );
        }
    }

    #[test]
    fn members_that_left_keep_the_old_key_too() {
        let pool = document(&json!({"Away": ["left", "down"]})).unwrap();
        let critical =
            json!([{"CheckID": "serfHealth", "Node": "down"}, {"CheckID": "web", "Node": "fine"}]);
        let critical: Vec<Check> = document(&critical).unwrap();
        assert_eq!(
            away(&pool, &critical),
            ["down", "left"].map(str::to_owned).into()
        );
        assert_eq!(
            away(&Keyring::default(), &critical),
            ["down".to_owned()].into(),
            "as release 0.1.0 answers"
        );
    }

    #[test]
    fn new_keys_are_kept_before_they_are_used() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let file = dir.join("keys.json");
        let datacenters = |names: &[&str]| {
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<Vec<_>>()
        };
        let first = keys(&file, &datacenters(&["dc1", "dc2"])).unwrap();
        assert_ne!(first["dc1"], first["dc2"], "each site has its own");
        assert_eq!(
            std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            keys(&file, &datacenters(&["dc1"])).unwrap(),
            first,
            "the same ones again"
        );
        let more = keys(&file, &datacenters(&["dc1", "dc3"])).unwrap();
        assert!(more.len() == 3 && more["dc1"] == first["dc1"]);
        std::fs::write(&file, "[1]").unwrap();
        assert!(
            keys(&file, &[])
                .unwrap_err()
                .contains("no file of new keys")
        );
        // A path that cannot be created.
        let nowhere = std::path::Path::new("/proc/no/such/place");
        assert!(
            keys(nowhere, &datacenters(&["dc1"]))
                .unwrap_err()
                .contains("nothing was changed")
        );
    }
}
