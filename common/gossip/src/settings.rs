//! Interface to the settings of this node, for rotations of secrets and of the CA.

use std::error::Error;
use std::sync::Arc;

use causeway_proto::access::Secret;
use causeway_proto::channel::Channel;
use causeway_proto::keyring::AuthorityChange;
use futures::future::BoxFuture;

use super::keyring::KeyringError;

/// Explains to operators why the node's settings could not be changed or applied.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct SettingsError(Box<dyn Error + Send + Sync>);

impl SettingsError {
    /// Wraps an error of the backend, and keeps its text.
    pub fn new(cause: impl Error + Send + Sync + 'static) -> Self {
        Self(Box::new(cause))
    }
}

/// Access to the settings of this node.
pub trait SettingsBackend: Send + Sync {
    /// Replaces secrets in the node's settings files and applies them. Each pair is the old and the
    /// new secret. The error is for people.
    fn replace(&self, secrets: Vec<(Secret, Secret)>) -> BoxFuture<'_, Result<(), SettingsError>>;

    /// Writes this gossip key into `encrypt`, in place of `old` and of any other value. It is not
    /// applied, since the keyring has it already.
    fn replace_gossip_key(
        &self,
        old: Secret,
        new: Secret,
    ) -> BoxFuture<'_, Result<(), SettingsError>>;

    /// Executes a step of the change to another CA. Idempotent.
    fn change_authority(
        &self,
        change: Arc<AuthorityChange>,
    ) -> BoxFuture<'_, Result<(), KeyringError>>;

    /// The tokens in use on this node, and the tokens and private keys in its settings files.
    fn secrets(&self) -> BoxFuture<'_, Vec<Secret>>;

    /// Names and RPC channels of the other servers of this datacenter.
    fn servers(&self) -> Vec<(String, Channel)>;

    /// Names and RPC channels of its gateways that are not servers.
    fn gateways(&self) -> Vec<(String, Channel)>;
}
