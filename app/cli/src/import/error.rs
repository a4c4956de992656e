//! Errors that end an import, or the reading of one end.

use crate::client::ApiError;

/// The reason why an import stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(
        "the token for the {end} is not proven to see everything: {reason}. Lists omit what a \
         token may not read, so the result could be incomplete. Set {flag} to a token with the \
         policy global-management. Nothing was written"
    )]
    Unproven {
        end: &'static str,
        flag: &'static str,
        reason: String,
    },
    #[error(
        "the {end} hides part of {path} from the token of {flag}. Use a token with the policy \
         global-management, valid in the primary datacenter too"
    )]
    Hidden {
        end: &'static str,
        flag: &'static str,
        path: String,
    },
    #[error(
        "the response of the {end} to {path} is not a list. Check that its address is that of an \
         agent's HTTP API"
    )]
    NotAList { end: &'static str, path: String },
    #[error(
        "{0} shows other datacenters only what it exports, so the copy could be incomplete. Set \
         -http-addr to an agent in {0} instead of using -datacenter"
    )]
    RemoteSource(String),
    #[error(
        "-from names a server of the datacenter {consul}, and these servers belong to {own}. A \
         datacenter keeps its name when it moves, so check both addresses. Nothing was copied"
    )]
    OtherDatacenter { consul: String, own: String },
    #[error(
        "the key {0} is not a record of an import. Delete it: import then reports what it wrote \
         earlier as conflicts, where that differs from the source"
    )]
    DamagedRecord(String),
    #[error(
        "cannot save the record of this import in the key {key}: {cause}. The token needs to \
         write that key"
    )]
    UnsavedRecord { key: String, cause: ApiError },
}
