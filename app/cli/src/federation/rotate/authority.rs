//! `federation rotate authority`: first all nodes trust both authorities, then the new one issues
//! all certificates, then the old one is no longer trusted. Each step completes everywhere before
//! the next starts, so that nodes never refuse each other.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_certs::authority::Authority;
use causeway_certs::in_force::{self, Ledger};
use causeway_certs::succession;
use causeway_gossip::successor;
use causeway_proto::keyring::{AuthorityChange, Step};
use prost::Message;
use serde_json::{Value, json};

use super::retries::{Retries, is_transient};
use super::{RotationError, request_rotation};
use crate::args::{Input, print_out};
use crate::client::{Api, ApiError, text};
use crate::federation::company_ca;

/// Lifetime of the new authority in days, as in `tls ca create`.
const VALIDITY_DAYS: u32 = 1825;
/// How often a silent member is asked for its keys.
const CONFIRM_ATTEMPTS: u32 = 5;

/// Both authorities, stored in a [`state_file`] until the rotation is complete.
struct Succession {
    old: Authority,
    old_pem: String,
    old_key: String,
    new: Authority,
    file: PathBuf,
}

fn settings(what: &Path, reason: impl std::fmt::Display) -> ApiError {
    ApiError::Settings(format!("{}: {reason}", what.display()))
}

/// Paths of the CA file and of the authority's key.
fn named(input: &Input) -> Result<(PathBuf, PathBuf), ApiError> {
    let ca = input
        .value("ca-file")
        .map(str::to_owned)
        .or_else(|| std::env::var("CONSUL_CACERT").ok());
    let ca = ca.map_or_else(|| PathBuf::from("consul-agent-ca.pem"), PathBuf::from);
    let beside = || {
        ca.to_str()
            .and_then(|path| path.strip_suffix(".pem"))
            .map(|path| PathBuf::from(format!("{path}-key.pem")))
    };
    let key = input.value("key").map(PathBuf::from).or_else(beside);
    let key = key.ok_or_else(|| settings(&ca, "name the CA's private key with -key"))?;
    Ok((ca, key))
}

/// A file of this command. It lies beside the key, or in the node's data directory if that place is
/// read-only.
fn state_file(key: &Path, extension: &str) -> PathBuf {
    let beside = key.with_extension(extension);
    let in_data = in_force::data_dir(key).join(beside.file_name().unwrap_or_default());
    let is_writable =
        rustix::fs::access(key.with_file_name("."), rustix::fs::Access::WRITE_OK).is_ok();
    if beside.exists() || is_writable && !in_data.exists() {
        beside
    } else {
        in_data
    }
}

/// A file, or else the node's current copy of it, whose text as written fits. The node cannot update a file
/// that is read-only.
fn file_with(file: &Path, fits: impl Fn(&str) -> bool) -> Option<PathBuf> {
    let copy = in_force::data_dir(file)
        .join(in_force::COPY_DIRECTORY)
        .join(file.file_name()?);
    let mut both = [file.to_owned(), copy].into_iter();
    both.find(|path| in_force::read_new_pem(path).is_ok_and(|text| fits(&text)))
}

/// Drops an unfinished rotation if another machine has since finished one, or has begun a later one.
fn forget_if_overtaken(ca: &Path, key: &Path) -> Result<(), ApiError> {
    let file = state_file(key, "rotation");
    let stored = std::fs::read(&file)
        .ok()
        .and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok());
    let (Some(stored), Ok(trusted)) = (stored, in_force::read_pem(ca)) else {
        return Ok(());
    };
    let has_ours = |pem: &str| {
        ["Old", "New"]
            .iter()
            .any(|name| in_force::contains(pem, &text(&stored, name)))
    };
    let signer = in_force::read_pem(key)
        .ok()
        .and_then(|key| Authority::from_pem(trusted.as_bytes(), key.as_bytes()).ok());
    if !has_ours(&trusted) {
        remove_state(key)?;
    } else if signer.is_some_and(|signer| !has_ours(&succession::pem(signer.der()))) {
        // The mark of a theft stays, because the stolen CA may still be trusted.
        std::fs::remove_file(&file).map_err(|e| settings(&file, e))?;
    }
    Ok(())
}

fn remove_state(key: &Path) -> Result<(), ApiError> {
    let files = ["stolen", "rotation"].map(|extension| state_file(key, extension));
    files
        .iter()
        .filter(|file| file.exists())
        .try_for_each(|file| std::fs::remove_file(file).map_err(|e| settings(file, e)))
}

/// The other CAs of this federation in a file, as PEM.
fn predecessors(text: &str, current: &Authority) -> impl Iterator<Item = String> {
    let all = in_force::secrets(text).filter_map(|block| succession::certificate(block.as_bytes()));
    all.filter(|one| **one != *current.der() && succession::is_predecessor(one, current.der()))
        .map(|one| succession::pem(&one))
}

impl Succession {
    /// Continues an earlier attempt, or creates a new authority and stores it before any node is
    /// notified.
    fn begin(
        ca: &Path,
        key: &Path,
        chosen: Option<Authority>,
        may_self_sign: bool,
    ) -> Result<Self, ApiError> {
        let file = state_file(key, "rotation");
        let read = |path: &Path| in_force::read_pem(path).map_err(|e| settings(path, e));
        let authority = |cert: &str, key: &str| {
            Authority::from_pem(cert.as_bytes(), key.as_bytes()).map_err(|e| settings(&file, e))
        };

        if file.exists() {
            let stored = std::fs::read_to_string(&file).map_err(|e| settings(&file, e))?;
            let stored: Value = serde_json::from_str(&stored).map_err(|e| settings(&file, e))?;
            let [old_pem, old_key, new, new_key] =
                ["Old", "OldKey", "New", "NewKey"].map(|name| text(&stored, name));
            let old = authority(&old_pem, &old_key)?;
            let new = authority(&new, &new_key)?;
            if chosen
                .as_ref()
                .map_or(may_self_sign && !new.is_root(), |chosen| {
                    chosen.der() != new.der()
                })
            {
                return Err(settings(
                    &file,
                    "a rotation to another CA is under way: finish it first, without -new-ca and \
                     -self-signed",
                ));
            }
            // A CA that a wrong clock has dated is made again, unless it has replaced the key already.
            if new.is_valid_at(SystemTime::now()) || read(key)? != old_key {
                return Ok(Self {
                    old,
                    old_pem,
                    old_key,
                    new,
                    file,
                });
            }
        }

        let trusted = read(ca)?;
        let old_key = read(key).map_err(|e| {
            ApiError::Settings(format!(
                "the CA key is needed, since it signs its successor: {e}. Name a copy with -key; \
                 it is read here, and sent nowhere"
            ))
        })?;
        let old = Authority::from_pem(trusted.as_bytes(), old_key.as_bytes())
            .map_err(|e| settings(ca, e))?;
        let old_pem = succession::pem(old.der());

        let earlier = predecessors(&trusted, &old).next();
        let new = match (chosen, earlier) {
            // Another machine has begun this rotation, and its CA signs the remaining steps.
            (Some(new), Some(old_pem)) if new.der() == old.der() => {
                return Ok(Self {
                    old,
                    old_pem,
                    old_key,
                    new,
                    file,
                });
            }
            // Nodes tell the two apart by their subjects and keys.
            (Some(new), _) if new.subject() == old.subject() || new.key_pem() == old.key_pem() => {
                let reason = "-new-ca needs another subject and another key than this CA: put the \
                              year into its name";
                return Err(settings(ca, reason));
            }
            (Some(new), _) => new,
            _ if !old.is_root() && !may_self_sign => {
                let reason = "this CA is in your company's chain. Name its successor with -new-ca \
                              and -new-key, or leave the chain with -self-signed";
                return Err(settings(ca, reason));
            }
            _ => {
                let permitted = old.permitted_domains().map_err(|e| settings(ca, e))?;
                Authority::create(VALIDITY_DAYS, &permitted, SystemTime::now())
                    .map_err(|e| settings(key, e))?
            }
        };
        let stored = json!({ "Old": old_pem, "OldKey": old_key, "New": new.cert_pem(), "NewKey": new.key_pem() });
        super::super::write(&file, &stored.to_string())
            .map_err(|e| ApiError::Settings(e.to_string()))?;
        Ok(Self {
            old,
            old_pem,
            old_key,
            new,
            file,
        })
    }

    /// Stores the new key, unless a node has, and returns its file. A company's key and one in another
    /// encoding are never overwritten.
    fn save_key(&self, key: &Path) -> Result<PathBuf, ApiError> {
        let is_ours = self.old.is_root() && in_force::contains(&self.old_key, self.old.key_pem());
        if is_ours {
            // If this fails, the key goes to another file.
            let _ = change(key, self.old.key_pem(), self.new.key_pem());
        }
        if let Some(path) = file_with(key, |text| in_force::contains(text, self.new.key_pem())) {
            return Ok(path);
        }
        let other = state_file(key, "next.pem");
        super::super::write(&other, self.new.key_pem())
            .map_err(|e| ApiError::Settings(e.to_string()))?;
        Ok(other)
    }

    /// The CAs of a file that give way to the new one. An unfinished rotation may have left an earlier
    /// one. The old one signs the steps, so it comes last.
    fn outgoing(&self, ca: &Path) -> Result<Vec<String>, ApiError> {
        let text = in_force::read_pem(ca).map_err(|e| settings(ca, e))?;
        let earlier = predecessors(&text, &self.old)
            .filter(|one| *one != self.old_pem && *one != succession::pem(self.new.der()));
        Ok(earlier.chain([self.old_pem.clone()]).collect())
    }

    /// A signed step that concerns the CA `old`, for a datacenter, in the API's format.
    fn step(&self, (step, old): (Step, &str), datacenter: &str) -> Result<String, ApiError> {
        let old = old.as_bytes();
        let new = self.new.cert_pem().as_bytes();
        let made = succession::sign(&self.old, step.into(), old, new)
            .map_err(|e| settings(&self.file, e))?;
        let change = AuthorityChange {
            step: step.into(),
            old: old.to_vec(),
            new: new.to_vec(),
            scheme: made.scheme.into(),
            signature: made.bytes,
            voucher: if step == Step::Trust {
                Vec::new()
            } else {
                succession::voucher(&self.new, datacenter)
            },
        };
        Ok(STANDARD.encode(change.encode_to_vec()))
    }
}

/// Edits a file that this command uses, unless an agent on this machine already did.
fn change(path: &Path, old: &str, new: &str) -> Result<(), ApiError> {
    let mut ledger = Ledger::default();
    ledger.record(old, new);
    let written = in_force::read_new_pem(path).map_err(|e| settings(path, e))?;
    let current = in_force::read_pem(path).map_err(|e| settings(path, e))?;
    let wanted = ledger.apply(&current).unwrap_or_else(|| current.clone());
    if wanted == written {
        return Ok(());
    }
    match super::super::rewrite(path, &wanted) {
        // The node has the successors for a read-only file.
        Err(error) if wanted != current => Err(ApiError::Settings(format!(
            "{error}. On a server with read-only files, set CAUSEWAY_DATA_DIR"
        ))),
        _ => Ok(()),
    }
}

/// Flags that a node's command for a certificate may have.
const FLAGS: [&str; 8] = [
    "-server",
    "-gateway",
    "-client",
    "-cli",
    "-dc",
    "-domain",
    "-additional-dnsname",
    "-additional-ipaddress",
];

/// Result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done,
    /// Operators must create certificates for some nodes.
    ByHand,
    Failed,
}

/// Whether a datacenter requests only certificates for itself. Its nodes provide the commands,
/// which operators run with access to the authority's key.
fn asks_for_its_own(all: &[String], datacenter: &str, text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || " '*-.:_".contains(c);
    let is_this = |word: &str| word.eq_ignore_ascii_case(datacenter);
    let is_own = |line: &str| {
        let words: Vec<&str> = line
            .split(' ')
            .map(|word| word.trim_matches('\''))
            .collect();
        let mut named = words
            .iter()
            .zip(words.iter().skip(1))
            .filter(|(flag, _)| **flag == "-dc")
            .map(|(_, owner)| *owner);
        // An additional name within another datacenter would impersonate that.
        let speaks_for_another = |word: &&str| {
            let owner = word.split('.').nth(1).filter(|owner| !is_this(owner));
            owner.is_some_and(|owner| all.iter().any(|other| other.eq_ignore_ascii_case(owner)))
        };
        line.chars().all(is_plain)
            && words
                .iter()
                .filter(|word| word.starts_with('-'))
                .all(|word| FLAGS.contains(word))
            && named.next().is_some_and(is_this)
            && named.next().is_none()
            && !words.iter().any(speaks_for_another)
    };
    // Control characters could disguise a command on a terminal.
    let is_shown = !text.contains(|c: char| c.is_control() && c != '\n');
    is_shown
        && text
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with("causeway "))
            .all(is_own)
}

/// Runs a step in all datacenters, and returns the worst result.
fn everywhere(
    api: &Api,
    retries: &Retries<'_>,
    all: &[String],
    both: &Succession,
    step: (Step, &str),
    done: &str,
) -> Outcome {
    let failed = retries.everywhere(all, &|datacenter| {
        // Agents switch to certificates of the new authority during the rotation.
        api.reload_certificates();
        match request_rotation(api, "authority", datacenter, both.step(step, datacenter)?) {
            Err(RotationError::ByHand(text)) if !asks_for_its_own(all, datacenter, &text) => {
                let reason = "its nodes request more than certificates of their own: create none \
                              until you have ruled out an intrusion";
                Err(RotationError::Refused(reason.to_owned()))
            }
            outcome => outcome.map(|members| format!("{members} members {done}")),
        }
    });
    match failed.as_slice() {
        [] => Outcome::Done,
        some if some
            .iter()
            .all(|(_, reason)| matches!(reason, RotationError::ByHand(_))) =>
        {
            Outcome::ByHand
        }
        _ => Outcome::Failed,
    }
}

/// Encrypts the new key with the old one, in the encoding of its file and in that of gateways.
///
/// A company's own file may lie among the configuration, where a node must not replace it.
fn sealed(both: &Succession, is_named: bool) -> Option<String> {
    let seal = |old: &str| {
        let sealed = successor::seal(
            &successor::find(old).pop()?,
            &both.new.key_pem().into(),
            rand::random(),
        )?;
        Some(STANDARD.encode(sealed))
    };
    let written = if is_named && !both.old.is_root() {
        both.old.key_pem()
    } else {
        &both.old_key
    };
    Some(json!({ "Sealed": [seal(written)?, seal(both.old.key_pem())?] }).to_string())
}

/// The members of each datacenter that do not confirm new private keys.
fn with_old_keys(
    api: &Api,
    retries: &Retries<'_>,
    all: &[String],
    both: &Succession,
) -> Vec<String> {
    let of = |datacenter: &String| {
        let names = unconfirmed(retries, || {
            api.reload_certificates();
            let step = both.step((Step::Confirm, &both.old_pem), datacenter)?;
            request_rotation(api, "authority", datacenter, step)
        });
        Some(format!("  {datacenter}: {}", names?.escape_debug()))
    };
    all.iter().filter_map(of).collect()
}

/// The members that `confirm` keeps reporting, or its error if that names none.
fn unconfirmed(
    retries: &Retries<'_>,
    confirm: impl Fn() -> Result<String, RotationError>,
) -> Option<String> {
    let attempts = Cell::new(0);
    let ask = || {
        let Err(error) = confirm() else {
            return Ok(None);
        };
        // The report has a line for each member.
        let body = error.to_string();
        let names = Vec::from_iter(
            body.lines()
                .filter_map(|line| Some(line.strip_prefix("  ")?.split_once(": ")?.0)),
        )
        .join(", ");
        attempts.set(attempts.get() + u32::from(!names.is_empty()));
        match error {
            RotationError::Failed(_) if attempts.get() < CONFIRM_ATTEMPTS => {
                Err(ApiError::Refused { code: 500, body })
            }
            _ => Ok(Some(if names.is_empty() { body } else { names })),
        }
    };
    retries
        .retry("the private keys", is_transient, ask)
        .unwrap_or_else(|error| Some(error.to_string()))
}

/// Rotates the authority; see the module.
pub(super) fn rotate(
    api: &Api,
    input: &Input,
    datacenters: &[String],
    retries: &Retries<'_>,
) -> Result<bool, ApiError> {
    if !input.values("datacenter").is_empty() {
        return Err(ApiError::Settings(
            "all datacenters have one CA: leave out -datacenter".to_owned(),
        ));
    }

    let (ca, key) = named(input)?;
    // The agent's own datacenter is last, since it may refuse this command's certificate
    // afterwards.
    let own = retries
        .retry("the own datacenter", is_transient, || api.agent_config())?
        .datacenter;
    let mut datacenters = datacenters.to_vec();
    datacenters.sort_by_key(|datacenter| *datacenter == own);
    let datacenters = datacenters.as_slice();

    let agent = retries.retry("the domain", is_transient, || api.get("/v1/agent/self"))?;
    let domain = agent["DebugConfig"]["DNSDomain"]
        .as_str()
        .unwrap_or("consul");
    let servers = retries.retry("the servers", is_transient, || {
        api.get("/v1/agent/members?wan=1")
    })?;
    let addresses = servers
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|server| text(server, "Addr").parse());
    let chosen = company_ca::named(
        input,
        ["new-ca", "new-key"],
        domain.trim_end_matches('.'),
        addresses.collect(),
    );
    forget_if_overtaken(&ca, &key)?;
    // A repeated command must not forget the theft.
    let theft_mark = state_file(&key, "stolen");
    if input.bool("key-stolen") && !theft_mark.exists() {
        if state_file(&key, "rotation").exists() {
            eprintln!(
                "Warning: this rotation began without -key-stolen, so its key may have been sent \
                 already. When it is done, rotate once more with that flag."
            );
        }
        std::fs::write(&theft_mark, "").map_err(|e| settings(&theft_mark, e))?;
    }
    let is_stolen = theft_mark.exists();
    let both = Succession::begin(
        &ca,
        &key,
        chosen.map_err(ApiError::Settings)?,
        input.bool("self-signed"),
    )?;
    let missing = || {
        eprintln!(
            "\nUntil every datacenter has done this step, the old CA stays in force, too; both \
             are kept in {}. To leave out a datacenter that is gone for good: causeway federation \
             remove",
            both.file.display()
        );
        Ok(false)
    };

    // The list comes from this agent's own configuration, so no datacenter can ask for the key.
    let standbys = ["CAKeyRecipients", "ACLStandbyDatacenters"]
        .iter()
        .find_map(|key| agent["DebugConfig"][key].as_array());
    let is_standby = |name: &str| {
        standbys
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .any(|standby| standby.eq_ignore_ascii_case(name))
    };
    let mut holders = datacenters.to_vec();
    holders.retain(|name| *name == own || (is_standby(name) && !is_stolen));
    print_out(&format!(
        "The CA key will be replaced in {}. If another datacenter has it, the rotation will wait \
         until you copy the new key there and reload\n",
        holders.join(" and ")
    ));

    print_out("==> Announcing the new CA...\n");
    if everywhere(
        api,
        retries,
        datacenters,
        &both,
        (Step::Trust, &both.old_pem),
        "trust the new CA, too",
    ) != Outcome::Done
    {
        return missing();
    }
    // This command's copy of the file, if no agent uses it.
    change(
        &ca,
        &both.old_pem,
        &format!("{}\n{}", both.old_pem, both.new.cert_pem()),
    )?;
    api.reload_certificates();

    let secrets = sealed(&both, input.value("key").is_some())
        .ok_or_else(|| settings(&both.file, "holds no private key that can be replaced"))?;
    let failed = retries.everywhere(&holders, &|holder| {
        let nodes = request_rotation(api, "secrets", holder, secrets.clone())?;
        Ok(format!(
            "{nodes} servers and gateways have the new CA key, if they had the old one"
        ))
    });
    if !failed.is_empty() {
        return Ok(false);
    }
    let given = key;
    let key = both.save_key(&given)?;
    if key != given {
        print_out(&format!(
            "{} stays as it is. The new CA key is in {}\n",
            given.display(),
            key.display()
        ));
    }

    print_out("==> Renewing all certificates...\n");
    match everywhere(
        api,
        retries,
        datacenters,
        &both,
        (Step::Renew, &both.old_pem),
        "have certificates of the new CA",
    ) {
        Outcome::Done => {}
        Outcome::ByHand => {
            eprintln!(
                "\nNo gateway has the CA key, so nobody renews these certificates. Run \
                 each \"causeway tls cert create\" above with\n  -ca {} -key {}\nand put the two \
                 files that it makes in the place of those that are named with it. No restart is \
                 needed",
                file_with(&ca, |text| in_force::contains(text, both.new.cert_pem()))
                    .unwrap_or(ca.clone())
                    .display(),
                key.display()
            );
            return missing();
        }
        Outcome::Failed => {
            eprintln!("\nThe new CA key is in {}", key.display());
            return missing();
        }
    }

    let kept = with_old_keys(api, retries, datacenters, &both);
    print_out("==> Retiring the old CA...\n");
    for old in both.outgoing(&ca)? {
        let done = if old == both.old_pem {
            "trust the new CA alone"
        } else {
            "no longer trust the CA of an unfinished rotation"
        };
        if everywhere(api, retries, datacenters, &both, (Step::Retire, &old), done) != Outcome::Done
        {
            return missing();
        }
        change(&ca, &old, both.new.cert_pem())?;
    }
    if !kept.is_empty() {
        eprintln!(
            "Warning: these nodes have kept their private keys, or have not confirmed new ones, so a \
             stolen key may still work:\n{}\nGive \
             each certificate a key of its own, and rotate again.",
            kept.join("\n")
        );
    }
    remove_state(&given)?;

    let is_current = |text: &str| {
        in_force::contains(text, both.new.cert_pem()) && !in_force::contains(text, &both.old_pem)
    };
    let certificate = file_with(&ca, is_current).map_or_else(
        || "the output of `causeway export-config`".to_owned(),
        |path| path.display().to_string(),
    );
    print_out(&format!(
        "The new CA is in {certificate} and {}. Copy the first to other machines that use the \
         command line or HTTPS, and make their certificates anew\n",
        key.display()
    ));
    eprintln!(
        "Clients that got their certificates from the servers keep them, because those are of \
         another CA. `causeway federation token revoke -all` replaces that one."
    );
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn whoever_could_read_the_authorities_still_can() {
        let dir = std::env::temp_dir().join(format!("causeway-authorities-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let file = dir.join("ca.pem");
        let link = dir.join("link.pem");
        let [old, new] = [b"old", b"new"].map(|der| succession::pem(der));
        std::fs::write(&file, &old).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        symlink(&file, &link).unwrap();
        change(&link, &old, &new).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), new);
        assert_eq!(
            std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o644
        );
        assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_member_is_named_only_if_it_stays_silent() {
        let api = Api::new(&Input::default()).unwrap();
        let retries = Retries::new(&api, std::time::Duration::from_secs(600));
        for (silences, named) in [(1, None), (CONFIRM_ATTEMPTS, Some("web-1"))] {
            let calls = Cell::new(0);
            let confirm = || match calls.replace(calls.get() + 1) < silences {
                true => Err(RotationError::Failed(
                    "1/2 nodes reported failure\n  web-1: no response".into(),
                )),
                false => Ok("2".into()),
            };
            assert_eq!(unconfirmed(&retries, confirm).as_deref(), named);
        }
    }

    #[test]
    fn a_datacenter_gets_certificates_of_its_own_alone() {
        let all = ["dc1", "dc2"].map(str::to_owned);
        let asks = |command: &str| {
            let text = format!(
                "1/1 nodes reported failure\n  causeway-1: certificates to make by hand:\n    \
                 {command}\n      for /a.pem and /b.pem"
            );
            asks_for_its_own(&all, "dc2", &text)
        };
        let own = "causeway tls cert create -server -dc dc2";
        assert!(asks(own) && asks("another certificate of the new CA"));
        let more = "-additional-dnsname 'server.example.net' -additional-dnsname \
                    's1.server.dc2.consul' -additional-ipaddress 2001:db8::1";
        assert!(asks(&format!("{own} {more}")));
        for more in [
            "-dc dc1",
            "--dc dc1",
            "-additional-dnsname '*.DC1.consul'",
            "; reboot",
            "$(reboot)",
            "\r",
        ] {
            assert!(!asks(&format!("{own} {more}")), "{more:?}");
        }
        assert!(
            !asks("causeway tls cert create -server")
                && !asks("causeway tls cert create -server -dc dc1")
        );
    }
}
