//! The flags that `import` and the commands of a move share, and the client that they describe.

use crate::args::{Flag, Input, flag};
use crate::client::{Api, ApiError};

pub(crate) const TOKEN: Flag = flag(
    "other-token",
    "value",
    "ACL token for the other end, usually one with global-management.",
);
pub(crate) const TOKEN_FILE: Flag = flag("other-token-file", "path", "File that holds it.");
pub(crate) const CA_FILE: Flag = flag(
    "other-ca-file",
    "path",
    "PEM file with the CA certificate that verifies the other end. With it, the TLS flags and \
     variables of -http-addr do not apply there.",
);
pub(crate) const CLIENT_CERT: Flag = flag(
    "other-client-cert",
    "path",
    "Client certificate for the other end, PEM.",
);
pub(crate) const CLIENT_KEY: Flag = flag(
    "other-client-key",
    "path",
    "Private key of that certificate, PEM.",
);
pub(crate) const SERVER_NAME: Flag = flag(
    "other-tls-server-name",
    "name",
    "Name to verify in the certificate of the other end. Default: the host.",
);
pub(crate) const OVERWRITE: Flag = flag(
    "overwrite",
    "",
    "Resolve conflicts in favour of the source.",
);
pub(crate) const OVERWRITE_SHARED: Flag = flag(
    "overwrite-shared",
    "",
    "The same for policies, roles, tokens and config entries, which all datacenters of a \
     federation share.",
);
pub(crate) const VALID_DATACENTER: Flag = flag(
    "valid-datacenter",
    "name",
    "Datacenter in which imported permissions are valid; repeatable; * for all. Default: the \
     destination, if it is one of several; in a move, the datacenters of Consul's federation.",
);

/// The text of the file that a flag names.
pub(crate) fn file(input: &Input, flag: &Flag) -> Result<Option<String>, ApiError> {
    let read = |path: &str| {
        causeway_certs::in_force::read(path)
            .map_err(|error| ApiError::Settings(format!("-{} {path}: {error}", flag.name)))
    };
    input.value(flag.name).map(read).transpose()
}

/// The token for the other end.
pub(crate) fn token(input: &Input) -> Result<Option<String>, ApiError> {
    Ok(match file(input, &TOKEN_FILE)? {
        Some(text) => Some(text.trim().to_owned()),
        None => input.value(TOKEN.name).map(str::to_owned),
    })
}

/// A client for the other end.
pub(crate) fn other(input: &Input, address: &str) -> Result<Api, ApiError> {
    let token = token(input)?;
    if input.value(CA_FILE.name).is_some() {
        let setting =
            |flag: &str, _: &str| input.value(&format!("other-{flag}")).map(str::to_owned);
        return Api::with_tls(address, token, &setting);
    }
    let mut dependent = [CLIENT_CERT, CLIENT_KEY, SERVER_NAME].into_iter();
    match dependent.find(|flag| input.value(flag.name).is_some()) {
        Some(flag) => Err(ApiError::Settings(format!(
            "-{} needs -{}, too",
            flag.name, CA_FILE.name
        ))),
        None => Api::other(input, address, token),
    }
}
