//! Checks that this server's DNS token can read an instance, without which no name resolves.
//!
//! A file remembers the last instance that it could read. That tells lost permissions from those
//! that were never granted, and from a published service that has no instance at the moment.

use std::path::{Path, PathBuf};

use causeway_proto::access::{Access, Authorizer};
use causeway_proto::findings::Kind;
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::files;
use tokio::time::timeout;

use super::QUESTION_TIMEOUT;
use crate::access::acl::Credential;
use crate::primary::Primary;
use crate::store::State;

/// The file in the data directory. It has the names of a node and of a service, a line each.
const FILE_NAME: &str = "dns-published";
const PUBLISH: &str = "Grant service:read and node:read to the DNS token (\"acl.tokens.dns\", or \
                       else the anonymous token), as in \"Publish services by DNS\" in \
                       docs/deploying.md";

pub(super) struct Lookups {
    node: String,
    /// Locked while the file is read or written.
    file: tokio::sync::Mutex<PathBuf>,
}

impl Lookups {
    pub(super) fn new(node: &str, data_dir: &Path) -> Self {
        Self {
            node: node.to_owned(),
            file: data_dir.join(FILE_NAME).into(),
        }
    }

    pub(super) async fn finding(&self, primary: &Primary) -> Option<Finding> {
        let parts = &primary.parts;
        let acls = parts.acls.as_ref()?;
        let (own, node) = (&parts.datacenter, &self.node);
        let finding = |severity, summary: String, advice: &str| {
            Finding::new(Kind::Lookups, severity, own, summary)
                .costs("DNS finds no service with this token", advice)
        };
        let lost = |advice: &str| {
            finding(
                Severity::Failure,
                format!("no name resolves in {own}"),
                advice,
            )
        };

        let token = acls.settings().tokens.dns();
        let resolved = Box::pin(acls.resolve(Credential::new(token.as_deref(), false)));
        let identity = match timeout(QUESTION_TIMEOUT, resolved).await {
            Ok(Ok(identity)) => identity,
            Ok(Err(status)) if Reason::from_status(&status) == Reason::Denied => {
                let detail = format!("the DNS token of {node} is refused: {}", status.message());
                return Some(
                    lost("Set a valid token as \"acl.tokens.dns\", and run `causeway reload`")
                        .because(detail),
                );
            }
            _ => {
                let summary = format!("the DNS token of {node} could not be checked");
                return Some(
                    finding(
                        Severity::Unknown,
                        summary,
                        "Restore the link to the primary",
                    )
                    .rooted_in(&primary.source().unwrap_or_default()),
                );
            }
        };
        let rights = &identity.authorizer;

        let file = self.file.lock().await;
        let remembered = tokio::fs::read_to_string(&*file).await.unwrap_or_default();
        let remembered = remembered.split_once('\n');
        if remembered.is_some_and(|(node, service)| {
            rights.node(node, Access::Read) && rights.service(service, Access::Read)
        }) {
            return None;
        }
        if let Some(instance) = readable_instance(&parts.store.state(), rights) {
            let path = file.clone();
            let write = move || files::replace(&path, instance, files::PRIVATE);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                tracing::warn!(path = %file.display(), %error, "cannot remember that DNS is published");
            }
            return None;
        }
        Some(match remembered {
            Some(_) => lost(&format!(
                "{PUBLISH}. If you withdrew them on purpose, delete the file {FILE_NAME} in each \
                 server's data directory"
            ))
            .because(format!("the DNS token of {node} has lost its permissions")),
            None => finding(
                Severity::Note,
                format!("no service is published by DNS in {own}"),
                PUBLISH,
            ),
        })
    }
}

/// The content of the file for any instance that these permissions show.
fn readable_instance(state: &State, rights: &Authorizer) -> Option<String> {
    let names = state.service_names().0.values();
    names
        .filter(|name| rights.service(name, Access::Read))
        .find_map(|name| {
            let mut instances = state.service(name)?.instances().values();
            let instance = instances.find(|it| rights.node(&it.node.name, Access::Read))?;
            Some(format!("{}\n{name}", instance.node.name))
        })
}
