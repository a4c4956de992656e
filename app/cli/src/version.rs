//! `version`.

use std::process::ExitCode;

use causeway_config::version::{CAUSEWAY, CONSUL};
use serde_json::json;

use super::args::{Command, FORMAT, Input, Rest, fail, pretty, print_out};

pub static COMMAND: Command = Command {
    name: "version",
    operands: "",
    rest: Rest::Flags,
    about: "Print the version",
    more: "Linked as `consul`, it prints the version that Consul's scripts expect.",
    flags: &[FORMAT],
    http: false,
    run: |input: &Input| {
        match input.value("format") {
            None | Some("pretty") => {}
            Some("json") => {
                print_out(&format!("{}\n", machine()));
                return Ok(ExitCode::SUCCESS);
            }
            Some(other) => {
                return fail(&format!("Unknown format: {other}"));
            }
        }
        let name = std::env::args().next().unwrap_or_default();
        let as_consul = std::path::Path::new(&name)
            .file_stem()
            .is_some_and(|s| s == "consul");
        if as_consul {
            print_out(&format!(
                "Consul v{CONSUL}\nProtocol 2 spoken by default, understands 2 to 3 (Causeway \
                 v{CAUSEWAY}, speaking Consul's interfaces)\n"
            ));
        } else {
            print_out(&format!(
                "Causeway v{CAUSEWAY}\nSpeaks the interfaces of Consul v{CONSUL}\n"
            ));
        }
        Ok(ExitCode::SUCCESS)
    },
};

/// Consul's format, which scripts parse, with Causeway's version added.
fn machine() -> String {
    let rpc = json!({"Default": 2, "Min": 2, "Max": 3});
    pretty(
        &json!({"Version": CONSUL, "Revision": "", "Prerelease": "", "RPC": rpc, "Causeway": CAUSEWAY}),
        b"   ",
    )
}
