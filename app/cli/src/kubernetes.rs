//! `kubernetes`: the commands that the pods of the Helm chart run.

pub(crate) mod check;
mod files;
pub(crate) mod init;
pub(crate) mod ready;
mod recover;
pub(crate) mod sync;
