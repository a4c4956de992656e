//! Rotates shared secrets: makes a new gossip key, and replaces tokens and private keys in the
//! settings of servers and gateways.
#![allow(clippy::disallowed_methods, reason = "draws random numbers")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use causeway_proto::access::Secret;
use causeway_proto::channel::Channel;
use causeway_proto::keyring::keyrings_client::KeyringsClient;
use causeway_proto::keyring::{ReplaceRequest, Replacement};
use causeway_proto::member::{Member, MemberStatus};
use causeway_proto::rejection::Reason;
use causeway_util::uuid;
use futures::future::join_all;
use ring::rand::SecureRandom as _;
use tokio::time::timeout;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::{Gossip, tcp};
use crate::fingerprint::fingerprint;
use crate::key::Key;
use crate::keyring::{KeyringError, KeyringOperation, Report};
use crate::settings::SettingsBackend;
use crate::successor;
use crate::successor::MAX_SECRETS;
use crate::wire::Frame;

/// Timeout for one node to replace secrets in its settings.
const NODE_TIMEOUT: Duration = Duration::from_secs(7);
/// Number of relays for a member that does not answer.
const RELAY_COUNT: u32 = 3;

/// Whether both are UUIDs or both are private keys. Nothing else is written into settings.
fn is_secret((old, new): &(Secret, Secret)) -> bool {
    let both = |fits: fn(&str) -> bool| fits(&old.0) && fits(&new.0);
    both(uuid::is_valid) || both(is_private_key)
}

/// Whether the text is one whole key in PEM form that can sign. A part of one, such as its first
/// line, would match every key file.
fn is_private_key(text: &str) -> bool {
    let is_one_key = text.starts_with("-----BEGIN ")
        && text.trim_end().ends_with(" PRIVATE KEY-----")
        && text.matches("PRIVATE KEY-----").count() == 2;
    let can_sign = |key: PrivateKeyDer<'_>| any_supported_type(&key).is_ok();
    is_one_key
        && text.len() < 16 << 10
        && PrivateKeyDer::from_pem_slice(text.as_bytes()).is_ok_and(can_sign)
}

impl Gossip {
    /// Refuses a change while members are away, since they could not return after it. A client that has
    /// left does not count, or no fleet whose machines come and go could ever rotate. Neither does one
    /// that catches up by itself.
    pub(super) fn check_all_alive(
        &self,
        concerned: impl Fn(&Member) -> bool,
    ) -> Result<(), Report> {
        let members = self.link().members.borrow().clone();
        let members: Vec<_> = members.iter().filter(|m| concerned(m)).collect();
        let reason = |away: &Member| {
            let is = if away.status == MemberStatus::Failed {
                "is down"
            } else {
                "has left"
            };
            let name = &away.name;
            format!(
                "it {is} and could not come back after the change: start it or, if it is gone for \
                 good, run `causeway force-leave -prune {name}` in its datacenter"
            )
        };
        let away: BTreeMap<_, _> = members
            .iter()
            .filter(|m| !m.is_alive() && !m.may_miss_rotation())
            .map(|m| (m.name.clone(), reason(m)))
            .collect();
        if away.is_empty() {
            return Ok(());
        }

        Err(Report {
            nodes: u32::try_from(members.len()).unwrap_or(u32::MAX),
            error: Some(format!(
                "{} of {} members are down or have left",
                away.len(),
                members.len()
            )),
            messages: away,
            ..Report::default()
        })
    }

    /// Creates a new key, switches all members to it, and removes the others, from settings files
    /// as well. An interrupted rotation leaves no state: the next one removes its key, too.
    ///
    /// The member `without` is not asked, so it ends with a key that no other member has.
    pub(super) async fn rotate_keys(&self, relays: u32, without: &str) -> Report {
        let takes_part = |member: &Member| member.name != without;
        if let Err(report) = self.check_all_alive(takes_part) {
            return report;
        }
        let ask = |operation| self.keyring_without(operation, relays, without);
        let listed = ask(KeyringOperation::List).await;
        if listed.error.is_some() {
            return Report {
                keys: Default::default(),
                primary: Default::default(),
                ..listed
            };
        }

        let mut bytes = [0; 32];
        let drawn = self
            .link()
            .random
            .fill(&mut bytes)
            .ok()
            .and_then(|()| Key::new(&bytes).ok());
        let Some(new) = drawn else {
            return Report::refused(self.alive(), "the system gave no random numbers");
        };
        let old = listed.keys.keys().filter_map(|text| Key::parse(text).ok());
        // If all members use the same key, the others are not needed. Removing them makes room.
        let mut operations: Vec<KeyringOperation> = match listed.primary.len() {
            1 => old
                .clone()
                .filter(|key| !listed.primary.contains_key(&key.base64()))
                .map(KeyringOperation::Remove)
                .collect(),
            _ => Vec::new(),
        };

        operations.extend([
            KeyringOperation::Install(new.clone()),
            KeyringOperation::Use(new),
        ]);
        operations.extend(old.map(KeyringOperation::Retire));
        for operation in operations {
            let ready = if matches!(operation, KeyringOperation::Retire(_)) {
                self.check_all_alive(takes_part)
            } else {
                Ok(())
            };
            let report = match ready {
                Ok(()) => ask(operation).await,
                Err(report) => report,
            };
            if report.error.is_some() {
                return report;
            }
        }
        Report {
            nodes: listed.nodes,
            ..Report::default()
        }
    }

    /// Makes a key the only one of this node, also in its settings, after a rotation that it has missed.
    /// Returns whether that has changed anything.
    pub async fn adopt_key(&self, key: Key) -> Result<bool, KeyringError> {
        let ring = self.link().envelope.ring();
        if ring.keys().first() == Some(&key) {
            return Ok(false);
        }
        let old = ring.keys().iter().filter(|old| **old != key).cloned();
        let mut operations = vec![
            KeyringOperation::Install(key.clone()),
            KeyringOperation::Use(key.clone()),
        ];
        operations.extend(old.map(KeyringOperation::Retire));
        for operation in &operations {
            super::keyring::execute(self.link(), operation).await?;
        }
        Ok(true)
    }

    /// Retires the keys that this node only accepts and another member has not, as after a rotation whose
    /// last step this node has missed. Returns whether that is settled.
    pub async fn retire_keys_unknown_to(&self, member: SocketAddr) -> bool {
        let link = self.link();
        let ring = link.envelope.ring();
        if ring.keys().len() < 2 {
            return true;
        }
        let list = Frame::Keyring(KeyringOperation::List);
        let Ok(Ok(Ok(theirs))) = timeout(NODE_TIMEOUT, tcp::operation(link, member, &list)).await
        else {
            return false;
        };
        for old in ring.keys().iter().skip(1) {
            let retire = KeyringOperation::Retire(old.clone());
            if !theirs.keys().contains(old) && super::keyring::execute(link, &retire).await.is_err()
            {
                return false;
            }
        }
        true
    }

    /// Seals secrets for a gateway, which can read a new one only if it has the old one. `None`:
    /// the operating system returned no random numbers.
    fn seal_for_gateways(&self, secrets: &[Replacement]) -> Option<Vec<Replacement>> {
        let seal = |pair: &Replacement| {
            if !pair.sealed.is_empty() {
                return Some(pair.clone());
            }
            let old = Secret(pair.old.clone());
            let new = Secret(pair.new.clone());
            let mut nonce = [0; 12];
            self.link().random.fill(&mut nonce).ok()?;
            Some(Replacement {
                sealed: successor::seal(&old, &new, nonce)?,
                ..Replacement::default()
            })
        };
        secrets.iter().map(seal).collect()
    }

    /// Replaces secrets in the settings of this node and, unless `here` is set, of all servers and
    /// gateways. Fails if another member uses one of the old tokens, since it would lose its
    /// rights.
    pub(super) async fn replace_secrets(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Report, Status> {
        let (metadata, _, message) = request.into_parts();
        let Some(settings) = self.link().settings.get() else {
            return Err(Reason::Unreachable.status("this node is still starting"));
        };
        if message.secrets.len() > MAX_SECRETS {
            return Err(Reason::Invalid.status(format!(
                "more than {MAX_SECRETS} secrets are replaced at once"
            )));
        }

        let plain = message.secrets;
        let secrets = readable(&plain, settings.as_ref()).await;
        if !secrets.iter().all(is_secret) {
            return Err(Reason::Invalid
                .status("only UUIDs and private keys are replaced, by one of the same kind"));
        }
        if !message.here
            && let Err(report) =
                self.check_all_alive(|member| member.is_server() || member.gateway_addr().is_some())
        {
            return Ok(report);
        }

        let replaced_here = settings.replace(secrets.clone()).await;
        let mut done = vec![(
            self.0.name.clone(),
            replaced_here.map_err(|error| error.to_string()),
        )];
        if !message.here {
            let Some(sealed) = self.seal_for_gateways(&plain) else {
                return Err(Reason::Internal.status("the system gave no random numbers"));
            };
            // The caller's token is only for servers.
            let servers = settings
                .servers()
                .into_iter()
                .map(|node| (node, metadata.clone(), &plain));
            let gateways = settings
                .gateways()
                .into_iter()
                .map(|node| (node, MetadataMap::new(), &sealed));
            let all = servers
                .chain(gateways)
                .map(|((name, channel), metadata, secrets)| {
                    let call = replace_there(channel, metadata, secrets.clone());
                    async move { (name, call.await.map_err(|error| error.to_string())) }
                });
            done.extend(join_all(all).await);
        }

        let nodes = u32::try_from(done.len()).unwrap_or(u32::MAX);
        let messages: BTreeMap<_, _> = done
            .into_iter()
            .filter_map(|(name, outcome)| Some((name, outcome.err()?)))
            .collect();
        let error = (!messages.is_empty())
            .then(|| format!("{}/{nodes} nodes reported failure", messages.len()));
        let tokens: Vec<_> = secrets
            .iter()
            .filter(|(old, _)| uuid::is_valid(&old.0))
            .map(|(old, _)| fingerprint(old))
            .collect();
        if !message.here && error.is_none() && !tokens.is_empty() {
            let left = self
                .keyring(KeyringOperation::Ending(tokens.into()), RELAY_COUNT)
                .await;
            return Ok(Report { nodes, ..left });
        }

        Ok(Report {
            nodes,
            messages,
            error,
            ..Report::default()
        })
    }
}

/// The secrets to replace. Sealed ones that are not for this node are left out.
async fn readable(all: &[Replacement], settings: &dyn SettingsBackend) -> Vec<(Secret, Secret)> {
    let known = if all.iter().any(|pair| !pair.sealed.is_empty()) {
        settings.secrets().await
    } else {
        Vec::new()
    };
    let pairs = all.iter().filter_map(|pair| match pair.sealed.as_slice() {
        [] => Some((Secret(pair.old.clone()), Secret(pair.new.clone()))),
        sealed => successor::open(sealed, &known),
    });
    pairs.collect()
}

/// Why another node did not replace its secrets.
#[derive(Debug, thiserror::Error)]
enum ReplaceError {
    /// The node tried, and reported this failure.
    #[error("{0}")]
    Reported(String),
    #[error("{}", .0.message())]
    Call(Status),
    #[error("no answer within {} s", NODE_TIMEOUT.as_secs())]
    Timeout,
}

/// Asks another node to replace secrets in its settings.
async fn replace_there(
    channel: Channel,
    metadata: MetadataMap,
    secrets: Vec<Replacement>,
) -> Result<(), ReplaceError> {
    let request = Request::from_parts(
        metadata,
        Default::default(),
        ReplaceRequest {
            here: true,
            secrets,
        },
    );
    match timeout(NODE_TIMEOUT, KeyringsClient::new(channel).replace(request)).await {
        Ok(Ok(reply)) => match reply.into_inner() {
            reply if reply.error.is_empty() => Ok(()),
            reply => Err(ReplaceError::Reported(
                reply.messages.into_values().next().unwrap_or(reply.error),
            )),
        },
        Ok(Err(status)) => Err(ReplaceError::Call(status)),
        Err(_) => Err(ReplaceError::Timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_written_into_settings() {
        let uuid = "9f2b7c1e-0000-4000-8000-000000000001";
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        let (key, two_keys) = (key.as_str(), key.repeat(2));
        let no_key = "-----BEGIN PRIVATE KEY-----\nMC4C\n-----END PRIVATE KEY-----\n";
        for (old, new, fits) in [
            (uuid, uuid, true),
            (key, key, true),
            (uuid, key, false),
            ("-----BEGIN PRIVATE KEY-----", key, false),
            (key, no_key, false),
            (key, two_keys.as_str(), false),
            ("web", "db", false),
            (uuid, "\", \"x\": \"", false),
        ] {
            assert_eq!(is_secret(&(old.into(), new.into())), fits, "{old} {new}");
        }
    }
}
