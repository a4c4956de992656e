//! The result of a command, and its exit code.

use std::process::ExitCode;

/// A command that fails has exit code 1, and its reason is printed to standard error.
pub type Outcome = Result<ExitCode, Failure>;

#[derive(Debug)]
pub enum Failure {
    /// A complete message.
    Message(String),
    /// The error of a request, before which `client::run` puts the purpose of the command.
    Request(String),
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::Message(text)
    }
}

impl From<&str> for Failure {
    fn from(text: &str) -> Self {
        Self::Message(text.to_owned())
    }
}

pub fn fail<T>(text: &str) -> Result<T, Failure> {
    Err(text.into())
}

/// Prints the reason of a failure.
pub fn report(outcome: Outcome) -> ExitCode {
    outcome.unwrap_or_else(|(Failure::Message(text) | Failure::Request(text))| {
        eprintln!("{text}");
        ExitCode::FAILURE
    })
}
