//! Decodes the JSON files in which a Consul agent persists the services and checks of its HTTP API,
//! and the status of its TTL checks.

use std::time::Duration;

use serde_json::Value;

use crate::decode::{self, BAD_CHECK_STATUS, CHECK_FIELDS, DecodeError, Fields, SERVICE_FIELDS};
use crate::definition::{CheckDefinition, Secret, ServiceDefinition, Status};

/// The last update of a TTL check.
#[derive(Debug)]
pub struct TtlState {
    /// The ID of the check.
    pub check_id: String,
    /// Its status.
    pub status: Status,
    /// Its output.
    pub output: String,
    /// The Unix time at which the TTL expires.
    pub expires: Duration,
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

/// Decodes a file of the directory `services`.
pub fn service(bytes: &[u8]) -> Result<ServiceDefinition, DecodeError> {
    let file = decode::parse(bytes)?;
    let mut fields = known(&file["Service"], SERVICE_FIELDS);
    fields["Name"] = file["Service"]["Service"].clone();
    Ok(ServiceDefinition {
        token: token(&file)?,
        ..decode::service(&fields)?
    })
}

/// Decodes a file of the directory `checks`.
pub fn check(bytes: &[u8]) -> Result<CheckDefinition, DecodeError> {
    let file = decode::parse(bytes)?;
    let mut fields = known(&file["ChkType"], CHECK_FIELDS);
    for name in ["CheckID", "Name", "Notes", "ServiceID"] {
        fields[name] = file["Check"][name].clone();
    }
    let check = decode::check(&fields, BAD_CHECK_STATUS)?;
    // The initial status is out of date. As after a restart of Consul, the check is critical until
    // its status is known.
    Ok(CheckDefinition {
        token: token(&file)?,
        status: None,
        ..check
    })
}

/// Decodes a file of the directory `checks/state`.
pub fn ttl_state(bytes: &[u8]) -> Result<TtlState, DecodeError> {
    let file = decode::parse(bytes)?;
    let fields = Fields::of(&file, false)?;
    Ok(TtlState {
        check_id: fields.text("CheckID")?,
        status: Status::parse(&fields.text("Status")?)
            .ok_or_else(|| DecodeError(BAD_CHECK_STATUS.to_owned()))?,
        output: fields.text("Output")?,
        expires: Duration::from_secs(fields.unsigned("Expires")?),
    })
}
