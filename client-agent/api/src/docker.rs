//! Messages of Docker's API, for checks inside containers.

use serde_json::{Value, json};

/// Starts a program with a terminal.
pub const START: &str = r#"{"Detach":false,"Tty":true}"#;

/// Creates a program with a terminal, so that Docker sends its output without frames.
pub fn create(command: &[String]) -> String {
    json!({"AttachStdin": false, "AttachStdout": true, "AttachStderr": true, "Tty": true, "Cmd": command}).to_string()
}

/// Why a response of Docker cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    /// The response is not JSON.
    #[error("Docker's answer is not JSON: {0}")]
    NotJson(#[from] serde_json::Error),
    /// The response to the creation of a program has no ID.
    #[error("create exec gave no id")]
    MissingId,
    /// The state of a program has no exit code.
    #[error("inspect exec gave no exit code")]
    MissingExitCode,
}

fn read(text: &str) -> Result<Value, DockerError> {
    Ok(serde_json::from_str(text)?)
}

/// The ID of a created program.
pub fn id(text: &str) -> Result<String, DockerError> {
    let id = read(text)?
        .get("Id")
        .and_then(Value::as_str)
        .map(str::to_owned);
    id.ok_or(DockerError::MissingId)
}

/// The exit code of a finished program.
pub fn exit_code(text: &str) -> Result<i64, DockerError> {
    read(text)?
        .get("ExitCode")
        .and_then(Value::as_i64)
        .ok_or(DockerError::MissingExitCode)
}
