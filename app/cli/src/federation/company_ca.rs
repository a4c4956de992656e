//! Loads a company's CA for `federation create` and `federation rotate authority`.

use std::net::IpAddr;
use std::time::SystemTime;

use causeway_certs::authority::Authority;

use crate::args::Input;

/// The CA that these two flags name, if they are given. It can certify the servers of the domain.
pub(super) fn named(
    input: &Input,
    flags: [&str; 2],
    domain: &str,
    servers: Vec<IpAddr>,
) -> Result<Option<Authority>, String> {
    let [ca_flag, key_flag] = flags;
    let (ca, key) = match flags.map(|flag| input.value(flag)) {
        [None, None] => return Ok(None),
        [Some(ca), Some(key)] => (ca, key),
        _ => return Err(format!("give both -{ca_flag} and -{key_flag}")),
    };
    let read = |flag, path| {
        causeway_certs::in_force::read_new_pem(path)
            .map(String::into_bytes)
            .map_err(|e| format!("-{flag} {path}: {e}"))
    };
    Authority::from_pem(&read(ca_flag, ca)?, &read(key_flag, key)?)
        .and_then(|authority| authority.adopt(domain, servers, SystemTime::now()))
        .inspect(|authority| {
            if !authority.has_root() {
                eprintln!(
                    "Warning: {ca} lacks the CAs above the intermediate, so Python, Node.js and \
                     OpenSSL will need the company's root instead of CONSUL_CACERT."
                );
            }
        })
        .map(Some)
        .map_err(|e| format!("-{ca_flag} {ca}: {e}"))
}
