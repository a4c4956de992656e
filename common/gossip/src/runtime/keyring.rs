//! Keyring operations: changes gossip keys on all members, over encrypted TCP, and keeps the
//! keyring file.
#![allow(
    clippy::disallowed_methods,
    reason = "touches the disk and reads the clock"
)]

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::Secret;
use causeway_proto::channel::Channel;
use causeway_proto::keyring::keyrings_server::{Keyrings, KeyringsServer};
use causeway_proto::keyring::{OperateReply, OperateRequest, ReplaceRequest, RotateRequest, Verb};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_util::files;
use futures::StreamExt;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Request, Response, Status};

use super::{Gossip, Link, tcp};
use crate::StartError;
use crate::fingerprint::fingerprint;
use crate::key::{Key, KeyError};
use crate::keyring::{KeyringError, KeyringOperation, MemberReply, NoReply, Report, Ring};
use crate::wire::Frame;

/// Number of members asked concurrently.
const MAX_CONCURRENT: usize = 32;
/// Timeout for a member's answer; twice as long through a relay.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a whole operation, below that of the HTTP API.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of relays for a member that does not answer, as for Consul's relay factor.
const MAX_RELAYS: u32 = 5;
/// Maximum size of two CAs' certificates, in bytes; they fit into one frame.
const MAX_CA_BYTES: usize = 32 << 10;
/// Maximum size of the keyring file, in bytes.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// Loads the keyring from the file, or creates the file from the configured keys.
pub(super) async fn open(file: Option<&Path>, configured: Vec<Key>) -> Result<Ring, StartError> {
    let Some(path) = file.map(Path::to_owned) else {
        return Ok(Ring::new(configured));
    };
    let shown = path.display().to_string();
    let wrong = |reason: String| StartError::Keyring {
        path: shown.clone(),
        reason,
    };
    let opened = tokio::task::spawn_blocking(move || {
        let text = match std::fs::File::open(&path) {
            Ok(file) => {
                let mut text = String::new();
                file.take(MAX_FILE_BYTES)
                    .read_to_string(&mut text)
                    .map_err(|e| e.to_string())?;
                text
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let ring = Ring::new(configured);
                if !ring.keys().is_empty() {
                    store(&path, &ring).map_err(|e| e.to_string())?;
                }
                return Ok(ring);
            }
            Err(e) => return Err(e.to_string()),
        };
        let ring = Ring::parse(&text).map_err(|e| e.to_string())?;
        if configured.iter().any(|key| !ring.keys().contains(key)) {
            tracing::warn!(path = %path.display(),
                "\"encrypt\" is ignored: it is not among the keys of the keyring file. To use it, stop the agent and delete that file; to change the keys of all members, use `causeway keyring`");
        }
        Ok(ring)
    });

    match opened.await {
        Ok(opened) => opened.map_err(wrong),
        Err(_) => Err(wrong("reading it failed".to_owned())),
    }
}

/// Replaces the file atomically. Only its owner may read it.
fn store(path: &Path, ring: &Ring) -> io::Result<()> {
    files::replace(path, ring.render(), files::PRIVATE)
}

/// Deletes the keyring file of a node that the members refuse, so that its next start takes a
/// corrected `encrypt`. A file with other keys than the configured ones may have their only copy, and
/// stays. Returns the path if the file is still there.
pub(super) async fn discard_refused(link: &Link) -> Option<&Path> {
    let path = link.key_file.as_deref()?;
    let _turn = link.keys.lock().await;
    if *link.envelope.ring() != link.configured_keys {
        return Some(path);
    }
    let file = path.to_owned();
    match tokio::task::spawn_blocking(move || std::fs::remove_file(file)).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => None,
        _ => Some(path),
    }
}

/// Writes the file that [`discard_refused`] has deleted, for a node that has joined after all.
pub(super) async fn keep_accepted(link: &Link) {
    let Some(path) = link.key_file.clone() else {
        return;
    };
    let _turn = link.keys.lock().await;
    let ring = link.envelope.ring();
    if ring.keys().is_empty() {
        return;
    }
    let write = move || {
        if !path.exists()
            && let Err(error) = store(&path, &ring)
        {
            tracing::error!(path = %path.display(), %error, "cannot write the gossip keyring");
        }
    };
    // The task logs its failure, and the configuration has the same keys.
    let _ = tokio::task::spawn_blocking(write).await;
}

/// Executes an operation on this node: first on disk, then in memory.
pub(super) async fn execute(
    link: &Link,
    operation: &KeyringOperation,
) -> Result<Ring, KeyringError> {
    if let KeyringOperation::Authority(change) = operation {
        let settings = link.settings.get().ok_or(KeyringError::Settings)?;
        return settings
            .change_authority(Arc::clone(change))
            .await
            .map(|()| Ring::default());
    }
    if let KeyringOperation::Ending(marks) = operation {
        let known = link
            .settings
            .get()
            .ok_or(KeyringError::Settings)?
            .secrets()
            .await;
        let used = known
            .iter()
            .any(|secret| marks.contains(&fingerprint(secret)));
        return if used {
            Err(KeyringError::Shared)
        } else {
            Ok(Ring::default())
        };
    }

    // One at a time, so that concurrent changes are not lost.
    let _turn = link.keys.lock().await;
    let old = link.envelope.ring();
    let new = old.after(operation)?;
    if new == *old {
        replace_retired_key(link, operation, &new).await?;
        return Ok(new);
    }

    if let Some(path) = link.key_file.clone() {
        let ring = new.clone();
        let written = tokio::task::spawn_blocking(move || {
            store(&path, &ring)
                .inspect_err(|error| tracing::error!(path = %path.display(), %error, "cannot write the gossip keyring"))
        });
        if !matches!(written.await, Ok(Ok(()))) {
            return Err(KeyringError::File);
        }
    }

    link.envelope.set_ring(new.clone());
    tracing::info!(keys = new.keys().len(), "gossip keyring changed");
    replace_retired_key(link, operation, &new).await?;
    Ok(new)
}

/// Replaces a retired key by the current one in the settings.
async fn replace_retired_key(
    link: &Link,
    operation: &KeyringOperation,
    ring: &Ring,
) -> Result<(), KeyringError> {
    let (KeyringOperation::Retire(old), Some(new)) = (operation, ring.keys().first()) else {
        return Ok(());
    };
    let settings = link.settings.get().ok_or(KeyringError::Settings)?;
    let replaced = settings
        .replace_gossip_key(Secret(old.base64()), Secret(new.base64()))
        .await;
    replaced.map_err(|error| {
        tracing::error!(%error, "cannot remove the old gossip key from a settings file");
        KeyringError::Settings
    })
}

/// Handles a member's request. `sealed`: it was encrypted, which proves that the member has a key.
pub(super) async fn serve(link: &Link, frame: Frame, sealed: bool) -> Frame {
    // These need no key: the change of a CA is signed, and fingerprints are useless without the
    // tokens.
    let open = |operation: &KeyringOperation| {
        matches!(
            operation,
            KeyringOperation::Authority(_) | KeyringOperation::Ending(_)
        )
    };
    let open = matches!(&frame, Frame::Keyring(operation) | Frame::ForwardKeyring(operation, ..) if open(operation))
        && link.envelope.ring().keys().is_empty();
    if !open && (!sealed || !link.envelope.encrypts()) {
        // A node without keys has nothing to hide, so its refusal gives the reason.
        let none = link.envelope.ring().keys().is_empty();
        return Frame::KeyringRefusal(match frame {
            _ if !none => KeyringError::InClear,
            Frame::Keyring(KeyringOperation::List)
            | Frame::ForwardKeyring(KeyringOperation::List, ..) => KeyringError::Empty,
            _ => KeyringError::NoRing,
        });
    }

    let done = match frame {
        Frame::Keyring(operation) => execute(link, &operation).await,
        Frame::ForwardKeyring(operation, name, addr) => {
            let known = link
                .members
                .borrow()
                .iter()
                .any(|m| m.name == *name && m.addr == addr && m.is_alive());
            if !known {
                return Frame::KeyringRefusal(KeyringError::Stranger);
            }
            match timeout(
                MEMBER_TIMEOUT,
                tcp::operation(link, addr, &Frame::Keyring(operation)),
            )
            .await
            {
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) | Err(_) => Err(KeyringError::Silent),
            }
        }
        _ => Err(KeyringError::Stranger),
    };

    match done {
        Ok(ring) => Frame::Keys(ring),
        Err(reason) => Frame::KeyringRefusal(reason),
    }
}

async fn request_from(
    link: &Link,
    addr: SocketAddr,
    frame: &Frame,
    within: Duration,
) -> MemberReply {
    match timeout(within, tcp::operation(link, addr, frame)).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(error)) => Err(NoReply::Exchange(Box::new(error))),
        Err(_) => Err(NoReply::Timeout(addr)),
    }
}

/// Asks a member, and through relays if it does not answer.
async fn request_with_relays(
    link: &Link,
    name: &str,
    addr: SocketAddr,
    operation: &KeyringOperation,
    others: &[SocketAddr],
) -> MemberReply {
    let reply = request_from(
        link,
        addr,
        &Frame::Keyring(operation.clone()),
        MEMBER_TIMEOUT,
    )
    .await;
    if reply.is_ok() || others.is_empty() {
        return reply;
    }

    let frame = Frame::ForwardKeyring(operation.clone(), name.into(), addr);
    let handed = others
        .iter()
        .map(|other| Box::pin(request_from(link, *other, &frame, MEMBER_TIMEOUT * 2)));
    let mut handed: futures::stream::FuturesUnordered<_> = handed.collect();
    while let Some(answer) = handed.next().await {
        // A relay that cannot reach the member either does not count as an answer.
        if answer.is_ok()
            && !matches!(
                answer,
                Ok(Err(KeyringError::Stranger | KeyringError::Silent))
            )
        {
            return answer;
        }
    }
    reply
}

impl Gossip {
    pub fn is_encrypted(&self) -> bool {
        self.link().envelope.encrypts()
    }

    /// A proof over these bytes that this node has the gossip key; empty without encryption.
    pub fn proof(&self, message: &[u8]) -> Vec<u8> {
        self.link().envelope.ring().proof(message)
    }

    /// The key that encrypts, in base64; empty without encryption.
    pub fn primary_key(&self) -> String {
        self.link()
            .envelope
            .ring()
            .keys()
            .first()
            .map(Key::base64)
            .unwrap_or_default()
    }

    /// Verifies such a proof. Always true without encryption.
    pub fn proves(&self, message: &[u8], proof: &[u8]) -> bool {
        self.link().envelope.ring().proves(message, proof)
    }

    /// The service `Keyrings`, for the server in this process.
    pub fn keyring_channel(&self) -> Channel {
        Channel::new(KeyringsServer::new(self.clone()))
    }

    /// Executes an operation on this node and on every other live member. Members that do not
    /// answer are asked through up to `relays` others.
    pub async fn keyring(&self, operation: KeyringOperation, relays: u32) -> Report {
        self.keyring_without(operation, relays, "").await
    }

    /// As [`Gossip::keyring`], but the member with this name is neither asked nor used as a relay.
    pub(super) async fn keyring_without(
        &self,
        operation: KeyringOperation,
        relays: u32,
        without: &str,
    ) -> Report {
        let link = self.link();
        let own = self.0.name.clone();
        let until = Instant::now() + TOTAL_TIMEOUT;
        let mut replies: Vec<(String, MemberReply)> = Vec::new();
        if !link.envelope.ring().keys().is_empty() && !link.envelope.encrypts() {
            return Report::refused(self.alive(), &KeyringError::InClear.to_string());
        }

        replies.push((own.clone(), Ok(execute(link, &operation).await)));
        let members = link.members.borrow().clone();
        let others = members
            .iter()
            .filter(|m| m.name != own && m.name != without && m.is_alive());
        let others: Vec<_> = others.map(|m| (m.name.clone(), m.addr)).collect();
        let relays = usize::try_from(relays.min(MAX_RELAYS)).unwrap_or_default();
        let mut requests = Vec::new();

        for (at, (name, addr)) in others.iter().cloned().enumerate() {
            // The next ones in the list, which spreads the relaying evenly.
            let helpers = others
                .iter()
                .cycle()
                .skip(at + 1)
                .take(relays.min(others.len() - 1));
            let helpers: Vec<_> = helpers.map(|(_, addr)| *addr).collect();
            let operation = &operation;
            requests.push(async move {
                let reply = timeout_at(
                    until,
                    request_with_relays(link, &name, addr, operation, &helpers),
                )
                .await;
                (name, reply.unwrap_or(Err(NoReply::OutOfTime)))
            });
        }
        replies.extend(
            futures::stream::iter(requests)
                .buffer_unordered(MAX_CONCURRENT)
                .collect::<Vec<_>>()
                .await,
        );
        Report::of(&operation, replies)
    }

    fn reply(&self, report: Report) -> OperateReply {
        OperateReply {
            datacenter: self.0.datacenter.clone(),
            messages: report.messages,
            keys: report.keys,
            primary_keys: report.primary,
            nodes: report.nodes,
            error: report.error.unwrap_or_default(),
            by_hand: report.by_hand,
            away: Vec::new(),
            left_clients: self
                .link()
                .members
                .borrow()
                .iter()
                .filter(|m| m.may_miss_rotation())
                .map(|m| m.name.clone())
                .collect(),
        }
    }

    /// Names of the members that are down or have left, and are not forgotten yet.
    fn away(&self) -> Vec<String> {
        self.link()
            .members
            .borrow()
            .iter()
            .filter(|m| !m.is_alive())
            .map(|m| m.name.clone())
            .collect()
    }

    /// Names of the live members, including this node.
    pub(super) fn alive(&self) -> Vec<String> {
        self.link()
            .members
            .borrow()
            .iter()
            .filter(|m| m.is_alive())
            .map(|m| m.name.clone())
            .collect()
    }
}

/// Offset of the first error that Go's decoder finds in invalid base64.
fn invalid_offset(text: &str) -> usize {
    let is = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/' | b'=');
    text.bytes()
        .position(|b| !is(b))
        .unwrap_or(text.len() / 4 * 4)
}

#[tonic::async_trait]
impl Keyrings for Gossip {
    async fn operate(
        &self,
        request: Request<OperateRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        let request = request.into_inner();
        let key = match request.verb() {
            Verb::Unspecified => return Err(Reason::Invalid.status("Invalid keyring operation")),
            Verb::List => None,
            Verb::Authority => None,
            _ => Some(Key::parse(&request.key)),
        };
        let report = match (request.verb(), key) {
            (_, Some(Err(KeyError::Base64))) => {
                let error = Some(format!(
                    "illegal base64 data at input byte {}",
                    invalid_offset(&request.key)
                ));
                Report {
                    error,
                    ..Report::default()
                }
            }
            (_, Some(Err(KeyError::Length(_)))) => {
                Report::refused(self.alive(), "key size must be 16, 24 or 32 bytes")
            }
            (_, Some(Err(reason @ KeyError::Aes192))) => {
                Report::refused(self.alive(), &reason.to_string())
            }
            (Verb::Install, Some(Ok(key))) => {
                self.keyring(KeyringOperation::Install(key), request.relay_factor)
                    .await
            }
            (Verb::Use, Some(Ok(key))) => {
                self.keyring(KeyringOperation::Use(key), request.relay_factor)
                    .await
            }
            (Verb::Remove, Some(Ok(key))) => {
                self.keyring(KeyringOperation::Remove(key), request.relay_factor)
                    .await
            }
            (Verb::Authority, _) => match (request.authority, self.check_all_alive(|_| true)) {
                (Some(change), _) if change.old.len() + change.new.len() > MAX_CA_BYTES => {
                    return Err(Reason::Invalid.status("the certificates of the CAs are too long"));
                }
                (Some(change), Ok(())) => {
                    self.keyring(
                        KeyringOperation::Authority(Arc::new(change)),
                        request.relay_factor,
                    )
                    .await
                }
                (Some(_), Err(report)) => report,
                (None, _) => {
                    return Err(Reason::Invalid.status("no change of the CA is given"));
                }
            },
            _ => {
                let listed = self
                    .keyring(KeyringOperation::List, request.relay_factor)
                    .await;
                return Ok(Response::new(OperateReply {
                    away: self.away(),
                    ..self.reply(listed)
                }));
            }
        };
        Ok(Response::new(self.reply(report)))
    }

    async fn replace(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        Ok(Response::new(
            self.reply(self.replace_secrets(request).await?),
        ))
    }

    async fn rotate(
        &self,
        request: Request<RotateRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        let (metadata, _, request) = request.into_parts();
        let call = Meta::read(&metadata.into_headers())
            .idempotency_key
            .map(|call| call.id);
        // One at a time. A retried call gets the result of the first one.
        let mut last = self.link().rotated.lock().await;
        if let Some((id, report)) = &*last
            && Some(*id) == call
        {
            return Ok(Response::new(self.reply(report.clone())));
        }
        let report = timeout(
            TOTAL_TIMEOUT,
            self.rotate_keys(request.relay_factor, &request.without),
        )
        .await
        .unwrap_or_else(|_| {
            Report::refused(
                self.alive(),
                "the time was over before all members had the new key only",
            )
        });
        *last = call.map(|id| (id, report.clone()));
        Ok(Response::new(self.reply(report)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_where_go_finds_them() {
        for (text, at) in [("abc", 0), ("abcdefg", 4), ("ab!d", 2), ("", 0)] {
            assert_eq!(invalid_offset(text), at, "{text}");
        }
    }

    #[tokio::test]
    async fn the_file_is_kept_and_counts() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("serf/local.keyring");
        let key = |byte| Key::new(&[byte; 32]).unwrap();
        let first = open(Some(&path), vec![key(1)]).await.unwrap();
        assert_eq!(first, Ring::new(vec![key(1)]));
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            open(Some(&path), vec![key(2)]).await.unwrap(),
            first,
            "the file counts"
        );
        assert_eq!(open(Some(&path), vec![]).await.unwrap(), first);
        assert_eq!(
            open(None, vec![key(2)]).await.unwrap(),
            Ring::new(vec![key(2)])
        );
        std::fs::write(&path, "nonsense").unwrap();
        let error = open(Some(&path), vec![]).await.unwrap_err().to_string();
        assert!(
            error.contains("local.keyring") && error.contains("not a JSON list"),
            "{error}"
        );
        std::fs::remove_file(&path).unwrap();
        assert_eq!(open(Some(&path), vec![]).await.unwrap(), Ring::default());
        assert!(!path.exists(), "without keys there is no file");
    }
}
