//! Copies the Services of a Kubernetes cluster into the catalog.
//!
//! `client` keeps a [`Mirror`] of the API server's `objects`. `instances` derives from it what the
//! catalog should hold, and [`Reconciler`] writes the difference. Only `client` needs the `kube`
//! crate, so everything else is built and tested without the feature of that name.

pub mod catalog;
#[cfg(feature = "client")]
mod client;
mod instances;
mod mirror;
mod objects;
mod reconciler;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use self::mirror::{Knowledge, Mirror, SharedMirror};
pub use self::reconciler::Reconciler;

/// The content of a Secret, by file name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// Explains why the API server cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The executable has no client.
    #[error(
        "this executable was built without the cargo feature \"kubernetes\"; use the packages or the image, or build it with `--features kubernetes`"
    )]
    NotBuilt,
    /// Neither a service account nor a kubeconfig file is usable.
    #[error("cannot configure a client of Kubernetes: {0}; run in a pod, or set KUBECONFIG")]
    Settings(String),
    /// A request failed.
    #[error("cannot {action}: {reason}")]
    Request {
        /// The purpose of the request.
        action: String,
        /// The cause.
        reason: String,
    },
}

/// The API server of a cluster. Secrets are those of the client's own namespace.
pub trait ApiServer: Send + Sync {
    /// Keeps the mirror current in the background, until this client is dropped.
    fn follow(&self, mirror: &Arc<SharedMirror>);

    /// Reads a Secret.
    fn read_secret(&self, name: &str) -> Result<Files, ClusterError>;

    /// Replaces the content of an existing Secret, and returns whether it differed.
    fn write_secret(&self, name: &str, files: &Files) -> Result<bool, ClusterError>;
}

/// Creates a client from `KUBECONFIG` or the pod's service account. From then on SIGTERM and SIGINT
/// end the process, which they would not do by default in the first process of a container.
pub fn connect() -> Result<Box<dyn ApiServer>, ClusterError> {
    #[cfg(feature = "client")]
    return Ok(Box::new(client::Connection::open()?));
    #[cfg(not(feature = "client"))]
    Err(ClusterError::NotBuilt)
}
