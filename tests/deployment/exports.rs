//! A datacenter has one set of exports, and they let a federation recover.

mod agreement;
mod partners;

use causeway_testkit::deployment::{Machine, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};

/// Repeats a command until it has this exit code and prints all texts, and returns its output.
fn expect(machine: &Machine, token: &str, command: &str, code: i32, texts: &[&str]) -> String {
    let args = Vec::from_iter(command.split(' '));
    let what = format!("{command} on {} to print {texts:?}", machine.name);
    wait(&what, TEST_TIMEOUT, || {
        let output = machine.cli_as(token, &args);
        let text = printed(&output);
        if output.status.code() == Some(code) && texts.iter().all(|it| text.contains(it)) {
            return Ok(text);
        }
        Err(format!("{}: {text}", output.status))
    })
}
