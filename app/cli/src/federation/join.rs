//! `federation join`: redeems a join token, and writes the directory of a new datacenter, gateway or
//! client agent, or replaces old certificates.

mod client;
mod datacenter;
mod gateway;
mod renewal;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use causeway_certs::material::read_authorities;
use causeway_config::options::{Settings, table as t};
use causeway_gateway::federation::join::token::TokenError;
use causeway_gateway::federation::join::{
    JoinError, JoinGrant, Keys, Kind, Purpose, Token, redeem_through,
};
use causeway_gateway::transport::address::is_websocket;
use causeway_gateway::{Egress, Proxy};
use causeway_util::clock::{millis, since_epoch};

use super::directory::{self, Datacenter};
use super::{FederationError, disk, write};
use crate::args::{Command, Flag, Input, Rest, fail, flag, print_out};

pub(crate) const NODE: Flag = flag(
    "node",
    "name",
    "For a machine: its node name. Default: node_name in its files, the name in the token, or the first part of the host name.",
);
pub(crate) const DATACENTER: Flag = flag(
    "datacenter",
    "name",
    "For a token of a new datacenter: its name. Default: the one in the token.",
);
pub(crate) const SERVERS: Flag = flag(
    "servers",
    "addresses",
    "Machines of this datacenter that run a server, separated by commas. Default: this machine. For a machine: the servers to ask instead of those in the token.",
);
pub(crate) const SETTINGS: Flag = flag(
    "settings",
    "path",
    "For another gateway: configuration of another machine of this datacenter, such as \
     its directory `agent`, for the gossip key and the servers to join.",
);
pub(crate) const LISTEN: Flag = flag(
    "listen",
    "ip:port",
    "Address (UDP and TCP) at which other datacenters may dial this one. Default: none, \
     this datacenter only dials out.",
);
pub(crate) const PUBLIC: Flag = flag(
    "public",
    "address",
    "With -listen: address at which the other datacenters reach all gateways of this one: \
     a load balancer, port forwarding, or wss://host/path.",
);
pub(crate) const PROXY: Flag = flag(
    "proxy",
    "url",
    "HTTP proxy to go through where nothing else gets out: \
     http://user:password@host:port, or none. Default: HTTPS_PROXY, but for NO_PROXY. The \
     configuration keeps the proxy that was named or used. With a token of -renew, the \
     default is gateway.proxy in the files, if that is set.",
);
pub(crate) const WEBSOCKET_CA_FILE: Flag = flag(
    "websocket-ca-file",
    "path",
    "PEM file with CAs for the HTTPS of a wss:// address, beside those of the system. The \
     configuration keeps a copy. Default: SSL_CERT_FILE, or with a token of -renew, \
     gateway.websocket_ca_file in the files, if that is set.",
);
/// The names of these flags, which `setup` has too.
pub(crate) const SHARED_FLAGS: &[&str] = &[
    NODE.name,
    DATACENTER.name,
    SERVERS.name,
    SETTINGS.name,
    LISTEN.name,
    PUBLIC.name,
    PROXY.name,
    WEBSOCKET_CA_FILE.name,
];

pub static JOIN: Command = Command {
    name: "federation join",
    operands: "[TOKEN]",
    rest: Rest::Flags,
    about: "Join a federation as a machine or a new datacenter: create its keys, certificates and configuration",
    more: "It only writes files, whereas `causeway setup` also installs and starts the service.\n\nNeeds no running agent. With a token of `federation token create -node`, DIR becomes the directory of a client agent. Repeating the\ncommand there changes nothing, \
           or lets the machine in again with a new token. Its agent catches up with rotations by itself.\n\nFor a new datacenter, it tries UDP, TCP and the HTTP proxy, and takes what answers \
           first. DIR/NAME is the directory of this datacenter,\nas `federation create` makes it: \
           `causeway agent -config-dir DIR/NAME` starts a server and gateway, `. DIR/NAME/env` \
           sets the\naddress, certificate and token for the command line, and DIR/NAME/agent is \
           for machines without a server. For other roles on\nother machines, DIR has the \
           configuration of a separate gateway, DIR/server and DIR/agent for the others. With a \
           token of\n`federation token create -gateway`, DIR/NAME is the directory of another \
           gateway; with one of -renew, new certificates replace those\nin DIR/NAME.",
    flags: &[
        flag(
            "join-token-file",
            "path",
            "File with the token, which keeps it out of the list of processes. \"-\" is standard input.",
        ),
        NODE,
        flag(
            "out",
            "dir",
            "Output directory. Default: ./federation-NAME.",
        ),
        flag(
            "data-dir",
            "dir",
            "The agent's data directory: writes to its subdirectory \"join\" and names it in \
             gateway.json.",
        ),
        DATACENTER,
        SERVERS,
        SETTINGS,
        LISTEN,
        PUBLIC,
        PROXY,
        WEBSOCKET_CA_FILE,
    ],
    http: false,
    run: |input| match joined(input) {
        Ok(text) => {
            print_out(&text);
            Ok(ExitCode::SUCCESS)
        }
        Err(e) => fail(&format!("Not joined: {e}")),
    },
};

/// Subdirectory for keys until their certificates arrive.
const PENDING: &str = "pending";

/// The command that redeems a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Join,
    /// It starts the agent itself, and needs no files for other layouts.
    Setup,
}

/// The result of a join.
pub(crate) struct Joined {
    /// What to tell the operator.
    pub(crate) text: String,
    pub(crate) has_changed: bool,
}

struct Machine<'a> {
    caller: Caller,
    token: Token,
    /// Name of its datacenter.
    name: String,
    /// Listener for links of other datacenters, or `none`.
    listen: &'a str,
    /// Address shared by all gateways of its datacenter.
    public: Vec<String>,
    data_dir: Option<PathBuf>,
    /// The output directory, absolute.
    out: PathBuf,
    /// Value of the flag; `None`: use the environment.
    proxy: Option<&'a str>,
    /// The way out for the join itself.
    egress: Egress,
    /// Value of the flag.
    servers: Option<&'a str>,
}

impl<'a> Machine<'a> {
    fn read(input: &'a Input, token: Token, caller: Caller) -> Result<Self, FederationError> {
        if input.value("node").is_some() {
            return Err(FederationError::Usage(
                "-node needs a token of `causeway federation token create -node`".to_owned(),
            ));
        }
        let name = input
            .value("datacenter")
            .unwrap_or(&token.datacenter)
            .to_ascii_lowercase();

        let listen = input.value("listen").unwrap_or("none");
        if listen != "none" && listen.parse::<std::net::SocketAddr>().is_err() {
            return Err(FederationError::Usage(format!(
                "-listen {listen:?}: write it as 0.0.0.0:443, or none"
            )));
        }
        let public = match input.value("public").map(directory::public_addresses) {
            None => Vec::new(),
            Some(Ok(all)) if listen != "none" => all,
            Some(_) => {
                return Err(FederationError::Usage(
                    "-public: write an address, such as 198.51.100.1 or wss://host/path, and \
                     -listen"
                        .to_owned(),
                ));
            }
        };

        let data_dir = input
            .value("data-dir")
            .map(|dir| std::path::absolute(dir).map_err(disk(dir.as_ref())))
            .transpose()?;
        let out = match (input.value("out"), &data_dir) {
            (Some(out), _) => PathBuf::from(out),
            (None, Some(dir)) => dir.join("join"),
            // The directory written by `federation create`.
            (None, None) if token.purpose() == Purpose::Renewal && Path::new(&name).is_dir() => {
                PathBuf::from(".")
            }
            (None, None) => PathBuf::from(format!("federation-{name}")),
        };
        let out = std::path::absolute(&out).map_err(disk(&out))?;

        let proxy = input.value("proxy");
        let stored = match token.purpose() {
            Purpose::Renewal => renewal::stored_egress(&out, &name),
            _ => Settings::default(),
        };
        let egress = Egress {
            proxy: through(proxy, &stored)?,
            websocket_authorities: websocket_authorities(input, &stored, &token)?,
        };
        let servers = input.value("servers");
        Ok(Self {
            caller,
            token,
            name,
            listen,
            public,
            data_dir,
            out,
            proxy,
            egress,
            servers,
        })
    }

    /// Redeems the token with new keys, or with those of an earlier attempt whose response was
    /// lost: the gateway returns the same response for the same keys.
    fn redeem(&self) -> Result<(Keys, JoinGrant), FederationError> {
        let pending = self.out.join(PENDING);
        let was_there = self.out.exists();
        let stored: Vec<String> = pending_keys(&pending)
            .map_while(|path| std::fs::read_to_string(path).ok())
            .collect();
        let keys = Keys::new(Some(&stored))?;
        for (path, key) in pending_keys(&pending).zip(&keys.0) {
            write(&path, &key.key_pem)?;
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| FederationError::Usage(format!("cannot start: {e}")))?;
        let outcome =
            runtime.block_on(redeem_through(&self.token, &self.name, &keys, &self.egress));
        runtime.shutdown_timeout(Duration::from_millis(100));
        if matches!(outcome, Err(JoinError::Refused { .. })) {
            // These keys will not be certified.
            forget_keys(&pending);
            if !was_there {
                // Best effort: removes only an empty directory.
                let _ = std::fs::remove_dir(&self.out);
            }
        }
        Ok((keys, outcome?))
    }

    /// The proxy for the configuration: the one of the flag, or one that the join needed.
    fn kept_proxy(&self, granted: &JoinGrant) -> Option<&Proxy> {
        if self.proxy.is_none() && !granted.used_proxy {
            return None;
        }
        self.egress.proxy.as_ref()
    }

    /// The datacenter's directory, as written by `federation create`. `machines`: those that run a
    /// server.
    fn datacenter(&self, machines: Vec<(String, u16)>, granted: &JoinGrant) -> Datacenter {
        Datacenter {
            name: self.name.clone(),
            domain: self.token.domain.clone(),
            machines,
            public: self.public.clone(),
            dir: format!("{}/", self.out.display()),
            listen: self.listen.parse().ok(),
            peers: granted.peers.clone(),
            egress: Egress {
                proxy: self.kept_proxy(granted).cloned(),
                ..self.egress.clone()
            },
            is_proxy_off: self.proxy == Some("none"),
            access: granted.access.clone(),
            authority: false,
            data_dir: self.data_dir.as_ref().map(|dir| dir.display().to_string()),
        }
    }
}

/// Files of the keys, in the order of [`Keys`].
fn pending_keys(pending: &Path) -> impl Iterator<Item = PathBuf> {
    let names = Kind::ALL.into_iter().map(Kind::as_str).chain(["cli"]);
    names.map(move |name| pending.join(format!("{name}.pem")))
}

/// Certificate and key for the command line, in PEM format. Gateways of earlier releases issue
/// none, and the agent's serves instead.
fn command_line<'a>(keys: &'a Keys, granted: &'a JoinGrant) -> Option<[&'a str; 2]> {
    let mut roles = Kind::ALL
        .iter()
        .zip(granted.certificates.iter().zip(&keys.0));
    let of_agent = roles
        .find(|(kind, _)| **kind == Kind::Agent)
        .map(|(_, pair)| pair);
    let (certificate, key) = granted
        .cli_certificate
        .as_ref()
        .zip(keys.command_line())
        .or(of_agent)?;
    Some([certificate.as_str(), key.key_pem.as_str()])
}

/// Removes the keys stored for another attempt, and nothing else: the directory may have other
/// files of the operator.
fn forget_keys(pending: &Path) {
    // Best effort: another attempt would reuse them.
    for path in pending_keys(pending) {
        let _ = std::fs::remove_file(path);
    }
    let _ = std::fs::remove_dir(pending);
}

/// The CAs of the flag, or if the token needs any, those of the stored settings or the environment.
fn websocket_authorities(
    input: &Input,
    stored: &Settings,
    token: &Token,
) -> Result<String, FederationError> {
    let is_needed = token.addresses.iter().any(|address| is_websocket(address));
    let (source, path) = match (
        input.value("websocket-ca-file"),
        stored.optional_string(&t::GATEWAY_WEBSOCKET_CA_FILE),
        std::env::var("SSL_CERT_FILE"),
    ) {
        (Some(path), ..) => ("-websocket-ca-file", path.to_owned()),
        (None, Some(path), _) if is_needed => ("gateway.websocket_ca_file", path),
        (None, None, Ok(path)) if is_needed && !path.is_empty() => ("SSL_CERT_FILE", path),
        _ => return Ok(String::new()),
    };
    read_authorities(path.as_ref()).map_err(|e| FederationError::Usage(format!("{source}: {e}")))
}

/// The proxy for joining: that of the flag, or the one that a gateway with these settings would use.
fn through(flag: Option<&str>, stored: &Settings) -> Result<Option<Proxy>, FederationError> {
    if let Some(text) = flag {
        // An explicit proxy applies to all addresses.
        return named_proxy("-proxy", text);
    }
    let proxy = match stored.optional_string(&t::GATEWAY_PROXY) {
        Some(text) => named_proxy("gateway.proxy", &text)?,
        None => Proxy::of_environment(|name| std::env::var(name).ok())
            .transpose()
            .map_err(|e| {
                FederationError::Usage(format!("HTTPS_PROXY: {e} (or -proxy=none, to go without)"))
            })?,
    };
    let except = stored.list(&t::GATEWAY_NO_PROXY).join(",");
    Ok(proxy.map(|proxy| proxy.except(&except)))
}

/// Parses a URL or `none`. `source` is the flag or key that has it.
fn named_proxy(source: &str, text: &str) -> Result<Option<Proxy>, FederationError> {
    if text == "none" {
        return Ok(None);
    }
    Proxy::parse(text, "")
        .map(Some)
        .map_err(|e| FederationError::Usage(format!("{source}: {e}")))
}

fn read_token(input: &Input) -> Result<Token, FederationError> {
    let text = match (input.operands.as_slice(), input.value("join-token-file")) {
        ([text], None) => text.clone(),
        ([], Some("-")) => {
            std::io::read_to_string(std::io::stdin()).map_err(disk("standard input".as_ref()))?
        }
        ([], Some(path)) => causeway_certs::in_force::read(path).map_err(disk(path.as_ref()))?,
        _ => {
            return Err(FederationError::Usage(
                "give one token: causeway federation join TOKEN, or -join-token-file FILE"
                    .to_owned(),
            ));
        }
    };
    Token::parse(&text).map_err(|error| {
        FederationError::Usage(match (input.value("join-token-file"), error) {
            (Some("-"), _) => format!("cannot use the token on standard input: {error}"),
            (Some(path), _) => format!("cannot use the token in {path}: {error}"),
            (None, TokenError::NoToken) => format!("{error}. Name a file with -join-token-file"),
            (None, _) => format!("cannot use the token on the command line: {error}"),
        })
    })
}

/// Joins, and returns the instructions to print.
pub(crate) fn joined(input: &Input) -> Result<String, FederationError> {
    Ok(redeem(input, read_token(input)?, Caller::Join)?.text)
}

/// Refuses flags that do not fit a token, without using the token.
pub(crate) fn check(input: &Input, token: &Token) -> Result<(), FederationError> {
    if token.purpose() == Purpose::Machine {
        return client::check_flags(input);
    }
    let machine = Machine::read(input, token.clone(), Caller::Setup)?;
    match (token.purpose(), input.value("settings")) {
        (Purpose::Gateway, settings) => gateway::check(&machine, settings.map(Path::new)),
        (_, None) => Ok(()),
        (_, Some(_)) => Err(FederationError::Usage(
            "-settings applies only to a token for another gateway".to_owned(),
        )),
    }
}

/// Redeems a token, and writes the files.
pub(crate) fn redeem(
    input: &Input,
    token: Token,
    caller: Caller,
) -> Result<Joined, FederationError> {
    let join: fn(&Machine<'_>, &Input) -> _ = match token.purpose() {
        Purpose::Machine => return client::join(input, &token, caller),
        Purpose::Datacenter => |machine, _| datacenter::join(machine),
        Purpose::Gateway => {
            |machine, input| gateway::join(machine, input.value("settings").map(Path::new))
        }
        Purpose::Renewal => |machine, _| renewal::join(machine),
    };
    let machine = Machine::read(input, token, caller)?;
    let (done, granted) = join(&machine, input)?;
    forget_keys(&machine.out.join(PENDING));
    let now = since_epoch(SystemTime::now());
    let clocks = granted.clock_warning(millis(now));
    let clocks = clocks
        .map(|text| format!("WARNING: {text}.\n\n"))
        .unwrap_or_default();
    let proxy = match machine.kept_proxy(&granted) {
        Some(proxy) if machine.token.purpose() != Purpose::Renewal => format!(
            "The proxy {} is stored as gateway.proxy, with any login.\n",
            proxy.address()
        ),
        _ => String::new(),
    };
    Ok(Joined {
        text: format!("{done}{proxy}Joined by {}.\n{clocks}", granted.path),
        has_changed: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_forgotten_and_files_of_others_are_not() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let pending = dir.join(PENDING);
        let keep = || pending_keys(&pending).for_each(|path| write(&path, "key").unwrap());
        keep();
        forget_keys(&pending);
        assert!(!pending.exists());
        keep();
        std::fs::write(pending.join("orders.csv"), "").unwrap();
        forget_keys(&pending);
        let left: Vec<_> = std::fs::read_dir(&pending)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(left, ["orders.csv"]);
    }
}
