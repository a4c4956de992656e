//! `/v1/agent/*`: state, services and checks of this agent, and its commands.

pub(crate) mod checks;
pub(crate) mod health;
pub(crate) mod host;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod monitor;
pub(crate) mod node;
pub(crate) mod services;

use causeway_api::definition::Secret;
use causeway_util::boolean;

use crate::call::Call;
use crate::call::backend::BackendError;
use crate::message::failure::Failure;

impl From<BackendError> for Failure {
    fn from(error: BackendError) -> Self {
        match error {
            BackendError::Invalid(text) => Self::bad(text),
            BackendError::NotFound(text) => Self::not_found(text),
            BackendError::Failed(text) => Self::internal(text),
        }
    }
}

/// The client's token, with which its registration is written to the catalog. A malformed one is
/// refused.
fn token(call: &Call<'_>) -> Result<Secret, Failure> {
    crate::message::params::token(&call.params, call.headers)
        .map(|token| token.unwrap_or_default().into())
}

/// Parses `?enable=` and `?reason=` of maintenance endpoints: the reason if maintenance starts,
/// `None` if it ends.
fn maintenance(call: &Call<'_>) -> Result<Option<String>, Failure> {
    if !call.params.has("enable") {
        return Err(Failure::bad("Missing value for enable"));
    }
    let text = call.params.get("enable");
    match boolean::parse(text) {
        Some(true) => Ok(Some(call.params.get("reason").to_owned())),
        Some(false) => Ok(None),
        None => Err(Failure::bad(format!("Invalid value for enable: {text:?}"))),
    }
}
