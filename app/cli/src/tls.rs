//! `tls ca create`, `tls cert create`, `tls cert revoke`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use causeway_certs::tls_command as certs_tls;
use causeway_certs::tls_command::{CaOptions, CertOptions, TlsError};

use super::args::{Command, Input, Outcome, Rest, fail, flag, print_out};

/// `tls ca create`.
pub static CA_CREATE: Command = Command {
    name: "tls ca create",
    operands: "",
    rest: Rest::Flags,
    about: "Create a certificate authority",
    more: "Writes DOMAIN-agent-ca.pem and DOMAIN-agent-ca-key.pem to the current directory. One \
           CA serves all datacenters.",
    flags: &[
        flag(
            "domain",
            "name",
            "Domain of the federation. Default: consul.",
        ),
        flag("days", "number", "Validity in days. Default: 1825."),
        flag(
            "name-constraint",
            "",
            "Restrict the CA to names below the domain, and localhost.",
        ),
        flag(
            "additional-name-constraint",
            "domain",
            "Additional domain for -name-constraint; repeatable.",
        ),
    ],
    http: false,
    run: ca_create,
};
/// `tls cert create`.
pub static CERT_CREATE: Command = Command {
    name: "tls cert create",
    operands: "",
    rest: Rest::Flags,
    about: "Create a certificate",
    more: "Writes DC-KIND-DOMAIN-N.pem and its key to the current directory, signed by the CA in \
           that directory.",
    flags: &[
        flag("server", "", "Create it for a server: server.DC.DOMAIN."),
        flag("gateway", "", "Create it for a gateway: gateway.DC.DOMAIN."),
        flag("client", "", "Create it for an agent: agent.DC.DOMAIN."),
        flag("cli", "", "Create it for the command line."),
        flag("dc", "name", "Datacenter. Default: dc1."),
        flag("domain", "name", "Domain. Default: consul."),
        flag(
            "ca",
            "path",
            "PEM file with the CA certificate. Default: DOMAIN-agent-ca.pem.",
        ),
        flag(
            "key",
            "path",
            "PEM file with the private key of the CA. Default: DOMAIN-agent-ca-key.pem.",
        ),
        flag("days", "number", "Validity in days. Default: 365."),
        flag(
            "additional-dnsname",
            "name",
            "Additional DNS name; repeatable.",
        ),
        flag(
            "additional-ipaddress",
            "ip",
            "Additional IP address; repeatable.",
        ),
        flag(
            "node",
            "name",
            "Node name, added as a DNS name; requires -server.",
        ),
    ],
    http: false,
    run: cert_create,
};

/// `tls cert revoke`.
pub static CERT_REVOKE: Command = Command {
    name: "tls cert revoke",
    operands: "CERTIFICATE...",
    rest: Rest::Flags,
    about: "Revoke certificates",
    more: "Adds the certificates to the revocation list in the CA file. Copy that file to every \
           machine that has it as ca_file: within\nseconds, the certificates are rejected and \
           their connections closed. Revocation lists of other tools (PEM) work, too.",
    flags: &[
        flag("domain", "name", "Domain. Default: consul."),
        flag(
            "ca",
            "path",
            "PEM file with the CA certificate. Default: DOMAIN-agent-ca.pem.",
        ),
        flag(
            "key",
            "path",
            "PEM file with the private key of the CA. Default: DOMAIN-agent-ca-key.pem.",
        ),
    ],
    http: false,
    run: cert_revoke,
};

fn finish(outcome: Result<Vec<String>, TlsError>) -> Outcome {
    match outcome {
        Ok(lines) => {
            print_out(&lines.iter().map(|l| format!("{l}\n")).collect::<String>());
            Ok(ExitCode::SUCCESS)
        }
        Err(e) => fail(&e.to_string()),
    }
}

fn only_flags(input: &Input) -> Result<(), TlsError> {
    match input.operands.as_slice() {
        [] => Ok(()),
        [word, ..] => Err(TlsError::Usage(format!(
            "{word:?} is too much: this command takes flags alone"
        ))),
    }
}

fn days(input: &Input, default: u32) -> Result<u32, TlsError> {
    let Some(text) = input.value("days") else {
        return Ok(default);
    };
    text.parse()
        .ok()
        .filter(|d| (1..=36_500).contains(d))
        .ok_or_else(|| {
            TlsError::Usage(format!(
                "-days {text:?}: a number from 1 to 36500 is needed"
            ))
        })
}

fn ca_create(input: &Input) -> Outcome {
    let defaults = CaOptions::default();
    let options = only_flags(input).and_then(|()| {
        Ok(CaOptions {
            domain: input.value("domain").map_or(defaults.domain, str::to_owned),
            days: days(input, defaults.days)?,
            name_constraint: input.bool("name-constraint"),
            additional_name_constraints: input.values("additional-name-constraint").to_vec(),
        })
    });
    finish(options.and_then(|options| certs_tls::create_ca(Path::new("."), &options)))
}

fn cert_create(input: &Input) -> Outcome {
    let options = only_flags(input).and_then(|()| {
        let kind = certs_tls::kind(
            input.bool("server"),
            input.bool("client"),
            input.bool("cli"),
            input.bool("gateway"),
        )?;
        let defaults = CertOptions::new(kind);

        let mut ips = Vec::new();
        for text in input.values("additional-ipaddress") {
            let ip = text.parse().map_err(|_| {
                TlsError::Usage(format!("-additional-ipaddress {text:?} is no IP address"))
            })?;
            ips.push(ip);
        }

        Ok(CertOptions {
            datacenter: input
                .value("dc")
                .map_or_else(|| defaults.datacenter.clone(), str::to_owned),
            domain: input
                .value("domain")
                .map_or_else(|| defaults.domain.clone(), str::to_owned),
            ca: input.value("ca").map(PathBuf::from),
            key: input.value("key").map(PathBuf::from),
            days: days(input, defaults.days)?,
            additional_dnsnames: input.values("additional-dnsname").to_vec(),
            additional_ipaddresses: ips,
            node: input.value("node").map(str::to_owned),
            ..defaults
        })
    });
    finish(options.and_then(|options| certs_tls::create_cert(Path::new("."), &options)))
}

fn cert_revoke(input: &Input) -> Outcome {
    if input.operands.is_empty() {
        return finish(Err(TlsError::Usage(
            "name the certificates: causeway tls cert revoke FILE...".to_owned(),
        )));
    }
    let defaults = CertOptions::new(certs_tls::Kind::Client);
    let options = CertOptions {
        domain: input
            .value("domain")
            .map_or_else(|| defaults.domain.clone(), str::to_owned),
        ca: input.value("ca").map(PathBuf::from),
        key: input.value("key").map(PathBuf::from),
        ..defaults
    };
    let files: Vec<PathBuf> = input.operands.iter().map(PathBuf::from).collect();
    finish(certs_tls::revoke(Path::new("."), &options, &files))
}
