//! Parses addresses in options, and finds the host name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use super::{Listen, advertise, sockaddr};
use crate::options::{ConfigError, Def, Settings, table as t};

/// The host name, the default for the node's name.
pub fn host_name() -> String {
    let name = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .trim()
        .to_owned();
    if name.is_empty() {
        "localhost".to_owned()
    } else {
        name
    }
}

/// Expands address templates with the addresses of this machine.
pub fn expand(s: &Settings, def: &Def, text: &str) -> Result<String, ConfigError> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    sockaddr::expand(
        text,
        &sockaddr::host(advertise::default_route_sources().first().copied()),
    )
    .map_err(|e| s.error(def, format!("({text}) {e}")))
}

/// Reads options with addresses and ports.
pub(super) struct Checker<'a>(pub(super) &'a Settings);

impl Checker<'_> {
    /// The addresses in an option, with expanded templates.
    pub(super) fn ips(&self, def: &Def) -> Result<Vec<IpAddr>, ConfigError> {
        let text = expand(self.0, def, &self.0.string(def))?;
        let read = |text: &str| {
            let ip = text.trim_matches(['[', ']']).parse();
            ip.map_err(|_| {
                self.0
                    .error(def, format!("is {text:?}, which is no IP address"))
            })
        };
        text.split_whitespace().map(read).collect()
    }

    /// The first address in an option, as Consul uses it.
    pub(super) fn ip(&self, def: &Def) -> Result<Option<IpAddr>, ConfigError> {
        Ok(self.ips(def)?.first().copied())
    }

    /// The first address in an option, which must be of this family.
    pub(super) fn of_kind(&self, def: &Def, v4: bool) -> Result<Option<IpAddr>, ConfigError> {
        let ip = self.ip(def)?;
        if ip.is_some_and(|ip| ip.is_ipv4() != v4) {
            let kind = if v4 { "IPv4" } else { "IPv6" };
            return Err(self.0.error(
                def,
                format!("is {:?}, which is no {kind} address", self.0.string(def)),
            ));
        }
        Ok(ip)
    }

    pub(super) fn port(&self, def: &Def) -> Result<Option<u16>, ConfigError> {
        let n = self.0.integer(def);
        if n == -1 {
            return Ok(None);
        }
        u16::try_from(n).map(Some).map_err(|_| {
            self.0.error(
                def,
                format!("is {n}; a port is from 0 to 65535, or -1 for none"),
            )
        })
    }

    /// Listeners by `addresses.x`, or else `client_addr`: IP addresses or, where allowed, paths
    /// after `unix://`.
    pub(super) fn listen(
        &self,
        def: &Def,
        port: Option<u16>,
        unix: bool,
    ) -> Result<Vec<Listen>, ConfigError> {
        let used = if self.0.is_set(def) {
            def
        } else {
            &t::CLIENT_ADDR
        };
        let mut out = Vec::new();
        for text in expand(self.0, used, &self.0.string(used))?.split_whitespace() {
            if let Some(path) = text.strip_prefix("unix://") {
                if !unix {
                    return Err(self
                        .0
                        .error(used, "names a UNIX socket, which only HTTP can listen on"));
                }
                out.push(Listen::Unix(PathBuf::from(path)));
                continue;
            }
            let Some(port) = port else { continue };
            let ip: IpAddr = text.trim_matches(['[', ']']).parse().map_err(|_| {
                self.0
                    .error(used, format!("is {text:?}, which is no IP address"))
            })?;
            out.push(Listen::Tcp(SocketAddr::new(ip, port)));
        }

        // `::` accepts IPv4 as well, so both on one port would conflict.
        let all = |ip: IpAddr| port.map(|port| Listen::Tcp(SocketAddr::new(ip, port)));
        if all(Ipv6Addr::UNSPECIFIED.into()).is_some_and(|all| out.contains(&all)) {
            out.retain(|listen| Some(listen) != all(Ipv4Addr::UNSPECIFIED.into()).as_ref());
        }
        Ok(out)
    }

    pub(super) fn sockets(
        &self,
        def: &Def,
        port: Option<u16>,
    ) -> Result<Vec<SocketAddr>, ConfigError> {
        let listens = self.listen(def, port, false)?;
        Ok(listens
            .into_iter()
            .filter_map(|l| match l {
                Listen::Tcp(addr) => Some(addr),
                Listen::Unix(_) => None,
            })
            .collect())
    }
}
