//! Decodes the JSON files in which a Consul agent persists the services and checks of its HTTP API,
//! and the status of its TTL checks.

use std::time::Duration;

use causeway_api::decode;
use causeway_api::decode::{BAD_CHECK_STATUS, CHECK_FIELDS, DecodeError, Fields, SERVICE_FIELDS};
use serde_json::Value;

use crate::registry::state::{NODE_MAINTENANCE, SERVICE_MAINTENANCE_PREFIX, SavedState};
use crate::registry::{
    CheckDefinition, CheckKind, Registration, Secret, ServiceDefinition, Status, Subdirectory,
};

/// The reason why a file of Consul holds no registration.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFile(String);

/// Decodes one file of a directory. `unix`: the wall-clock time.
pub fn consul_registration(
    subdirectory: Subdirectory,
    bytes: &[u8],
    unix: Duration,
) -> Result<Registration, InvalidFile> {
    let decoded = decode::parse(bytes).and_then(|file| match subdirectory {
        Subdirectory::Services => service(&file).map(Box::new).map(Registration::Service),
        Subdirectory::Checks => check(&file).map(Box::new).map(Registration::Check),
        Subdirectory::States => state(&file, unix).map(Registration::State),
    });
    decoded.map_err(|error| InvalidFile(error.0))
}

/// The fields of an object that a registration has. Consul also stores internal ones, which vary
/// with its release.
fn known(object: &Value, names: &[&str]) -> Value {
    let fields = object
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| names.contains(&name.as_str()));
    Value::Object(
        fields
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
    )
}

fn token(file: &Value) -> Result<Secret, DecodeError> {
    Fields::of(file, false)?.text("Token").map(Secret)
}

fn service(file: &Value) -> Result<ServiceDefinition, DecodeError> {
    let mut fields = known(&file["Service"], SERVICE_FIELDS);
    fields["Name"] = file["Service"]["Service"].clone();
    Ok(ServiceDefinition {
        token: token(file)?,
        ..decode::service(&fields)?
    })
}

fn check(file: &Value) -> Result<CheckDefinition, DecodeError> {
    let mut fields = known(&file["ChkType"], CHECK_FIELDS);
    for name in ["CheckID", "Name", "Notes", "ServiceID"] {
        fields[name] = file["Check"][name].clone();
    }
    let mut check = decode::check(&fields, BAD_CHECK_STATUS)?;

    if check.id == NODE_MAINTENANCE || check.id.starts_with(SERVICE_MAINTENANCE_PREFIX) {
        check.kind = CheckKind::Maintenance;
    }
    // The initial status is out of date. As after a restart of Consul, the check is critical until
    // its status is known.
    Ok(CheckDefinition {
        token: token(file)?,
        status: None,
        ..check
    })
}

fn state(file: &Value, unix: Duration) -> Result<SavedState, DecodeError> {
    let fields = Fields::of(file, false)?;
    Ok(SavedState {
        check_id: fields.text("CheckID")?,
        status: Status::parse(&fields.text("Status")?)
            .ok_or_else(|| DecodeError(BAD_CHECK_STATUS.to_owned()))?,
        output: fields.text("Output")?,
        left: Duration::from_secs(fields.unsigned("Expires")?).saturating_sub(unix),
        is_expired: false,
    })
}
