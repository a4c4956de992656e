//! `keygen`: generates a gossip key.

use std::process::ExitCode;

use base64::Engine;
use ring::rand::{SecureRandom, SystemRandom};

use super::args::{Command, Input, Rest, fail, print_out};

pub static COMMAND: Command = Command {
    name: "keygen",
    operands: "",
    rest: Rest::Flags,
    about: "Generate a gossip key",
    more: "",
    flags: &[],
    http: false,
    run: |_: &Input| match key() {
        Ok(key) => {
            print_out(&format!("{key}\n"));
            Ok(ExitCode::SUCCESS)
        }
        Err(e) => fail(&format!("Error reading random data: {e}")),
    },
};

/// 32 random bytes in base64.
pub fn key() -> Result<String, String> {
    let mut bytes = [0u8; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| "the system gave no random bytes".to_owned())?;
    Ok(base64::engine::general_purpose::STANDARD.encode(bytes))
}
