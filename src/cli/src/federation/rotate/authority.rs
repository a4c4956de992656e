//! `federation rotate authority`: first all nodes trust both authorities, then the new one issues
//! all certificates, then the old one is no longer trusted. Each step completes everywhere before
//! the next starts, so that nodes never refuse each other.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_certs::authority::Authority;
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

/// Both authorities, stored beside the old key until the rotation is complete.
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

impl Succession {
    /// Continues an earlier attempt, or creates a new authority and stores it before any node is
    /// notified.
    fn begin(
        ca: &Path,
        key: &Path,
        chosen: Option<Authority>,
        may_self_sign: bool,
    ) -> Result<Self, ApiError> {
        let file = key.with_extension("rotation");
        let read = |path: &Path| std::fs::read_to_string(path).map_err(|e| settings(path, e));
        let authority = |cert: &str, key: &str| {
            Authority::from_pem(cert.as_bytes(), key.as_bytes()).map_err(|e| settings(&file, e))
        };

        if file.exists() {
            let stored: Value =
                serde_json::from_str(&read(&file)?).map_err(|e| settings(&file, e))?;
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
        let old_pem = succession::pem_block(&trusted, &old.der().into())
            .unwrap_or_default()
            .to_owned();

        let new = match chosen {
            // Nodes tell the two apart by their subjects and keys.
            Some(new) if new.subject() == old.subject() || new.key_pem() == old.key_pem() => {
                let reason = "-new-ca needs another subject and another key than this CA: put the \
                              year into its name";
                return Err(settings(ca, reason));
            }
            Some(new) => new,
            None if !old.is_root() && !may_self_sign => {
                let reason = "this CA is in your company's chain. Name its successor with -new-ca \
                              and -new-key, or leave the chain with -self-signed";
                return Err(settings(ca, reason));
            }
            None => {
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

    /// A signed step for a datacenter, in the API's format.
    fn step(&self, step: Step, datacenter: &str) -> Result<String, ApiError> {
        let old = self.old_pem.as_bytes();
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
fn change(path: &Path, change: impl Fn(&str) -> Option<String>) -> Result<(), ApiError> {
    let text = std::fs::read_to_string(path).map_err(|e| settings(path, e))?;
    match change(&text) {
        Some(new) => {
            super::super::rewrite(path, &new).map_err(|e| ApiError::Settings(e.to_string()))
        }
        None => Ok(()),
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
    step: Step,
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

/// Encrypts the new key with the old one.
fn sealed(old: &str, new: &str) -> Option<String> {
    let old = successor::find(old).pop()?;
    let sealed = successor::seal(&old, &new.into(), rand::random())?;
    Some(json!({ "Sealed": [STANDARD.encode(sealed)] }).to_string())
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
        .flat_map(|it| text(it, "Addr").parse());
    let chosen = company_ca::named(
        input,
        ["new-ca", "new-key"],
        domain.trim_end_matches('.'),
        addresses.collect(),
    );
    // A repeated command must not forget the theft.
    let theft_mark = key.with_extension("stolen");
    if input.bool("key-stolen") && !theft_mark.exists() {
        if key.with_extension("rotation").exists() {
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
    let standbys = agent["DebugConfig"]["ACLStandbyDatacenters"].as_array();
    let is_standby = |name: &str| {
        standbys
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .any(|it| it.eq_ignore_ascii_case(name))
    };
    let mut holders = datacenters.to_vec();
    holders.retain(|name| *name == own || (is_standby(name) && !is_stolen));
    print_out(&format!(
        "The CA key is replaced in {}. If another datacenter has it, the rotation will wait until \
         you copy the new {} there and reload\n",
        holders.join(" and "),
        key.display()
    ));

    print_out("==> Announcing the new CA...\n");
    if everywhere(
        api,
        retries,
        datacenters,
        &both,
        Step::Trust,
        "trust the new CA, too",
    ) != Outcome::Done
    {
        return missing();
    }
    // This command's copy of the file, if no agent uses it.
    change(&ca, |text| {
        succession::add(
            text,
            &both.old.der().into(),
            &both.new.der().into(),
            both.new.cert_pem(),
        )
    })?;
    api.reload_certificates();

    let secrets = sealed(&both.old_key, both.new.key_pem())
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
    let old = both.old_key.trim();
    change(&key, |text| {
        text.contains(old)
            .then(|| text.replace(old, both.new.key_pem().trim()))
    })?;

    print_out("==> Renewing all certificates...\n");
    match everywhere(
        api,
        retries,
        datacenters,
        &both,
        Step::Renew,
        "have certificates of the new CA",
    ) {
        Outcome::Done => {}
        Outcome::ByHand => {
            eprintln!(
                "\nNo gateway has the CA key, or these nodes, their servers or that gateway run \
                 release 0.2.0, so nobody renews these certificates. Upgrade such nodes, or run \
                 each \"causeway tls cert create\" above with\n  -ca {} -key {}\nand put the two \
                 files that it makes in the place of those that are named with it. No restart is \
                 needed",
                ca.display(),
                key.display()
            );
            return missing();
        }
        Outcome::Failed => {
            eprintln!("\nThe new CA key is in {}", key.display());
            return missing();
        }
    }

    print_out("==> Retiring the old CA...\n");
    if everywhere(
        api,
        retries,
        datacenters,
        &both,
        Step::Retire,
        "trust the new CA alone",
    ) != Outcome::Done
    {
        return missing();
    }
    change(&ca, |text| succession::remove(text, &both.old.der().into()))?;
    if is_stolen {
        std::fs::remove_file(&theft_mark).map_err(|e| settings(&theft_mark, e))?;
    }
    std::fs::remove_file(&both.file).map_err(|e| settings(&both.file, e))?;

    print_out(&format!(
        "The new CA is in {} and {}. Copy the first to other machines that use the command line \
         or HTTPS, and make their certificates anew\n",
        ca.display(),
        key.display()
    ));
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
        std::fs::write(&file, "old").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        symlink(&file, &link).unwrap();
        change(&link, |text| Some(format!("{text} and new"))).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "old and new");
        assert_eq!(
            std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o644
        );
        assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
        std::fs::remove_dir_all(&dir).unwrap();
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
