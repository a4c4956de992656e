//! `kubernetes`: the commands that the pods of the Helm chart run.

mod files;
pub(crate) mod init;
pub(crate) mod ready;
pub(crate) mod sync;
