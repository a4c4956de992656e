//! Makes the machine's resolver forward the federation's domain to the agent.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use causeway_config::plan::Plan;

use super::changes::{Changes, at, run};
use super::service::{Service, is_active, systemctl};

const RESOLVED_FILE: &str = "/etc/systemd/resolved.conf.d/consul.conf";
/// It exempts the domain from DNSSEC.
const ANCHORS_FILE: &str = "/etc/dnssec-trust-anchors.d/consul.negative";
const DNSMASQ_FILE: &str = "/etc/dnsmasq.d/consul";
/// It exists from before the files are written until the resolver has restarted, as it also does at a boot.
const PENDING_FILE: &str = "/run/causeway-setup.resolver";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resolver {
    Resolved,
    Dnsmasq,
}

/// The reason why a further global name server would break other lookups, given the output of
/// `resolvectl status`. systemd-resolved treats all of those as equal, whatever their domains.
fn conflict(status: &str) -> Option<&'static str> {
    let (global, links) = status.split_once("\nLink ").unwrap_or((status, ""));
    let has = |part: &str, label| {
        part.lines()
            .any(|line| line.trim_start().starts_with(label))
    };
    if has(global, "DNS Servers") {
        return Some(
            "it has global name servers, and would send either of them the queries for the other",
        );
    }
    if has(global, "Fallback DNS Servers") && !has(links, "DNS Servers") {
        return Some("it depends on its fallback servers, which it would stop using");
    }
    None
}

/// The address at which programs on this machine reach the agent's DNS.
fn agent_address(plan: &Plan) -> Option<SocketAddr> {
    let local = plan
        .dns
        .iter()
        .find(|address| address.ip().is_loopback() || address.ip().is_unspecified());
    local.or(plan.dns.first()).copied().map(on_this_machine)
}

/// Replaces the wildcard address of a listener with loopback.
pub(super) fn on_this_machine(mut listener: SocketAddr) -> SocketAddr {
    match listener {
        _ if !listener.ip().is_unspecified() => {}
        SocketAddr::V4(_) => listener.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => listener.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    listener
}

impl Resolver {
    pub(super) fn parse(name: &str) -> Result<Self, String> {
        let mut all = [Self::Resolved, Self::Dnsmasq].into_iter();
        all.find(|resolver| resolver.unit() == name).ok_or_else(|| {
            format!("-resolver must be systemd-resolved or dnsmasq, not {name:?}. docs/dns.md covers others")
        })
    }

    fn unit(self) -> &'static str {
        match self {
            Self::Resolved => "systemd-resolved",
            Self::Dnsmasq => "dnsmasq",
        }
    }

    fn paths(self) -> &'static [&'static str] {
        match self {
            Self::Resolved => &[RESOLVED_FILE, ANCHORS_FILE],
            Self::Dnsmasq => &[DNSMASQ_FILE],
        }
    }

    /// The content for each of [`Resolver::paths`].
    fn texts(self, agent: SocketAddr, domain: &str) -> Vec<String> {
        match self {
            Self::Resolved => vec![
                format!("[Resolve]\nDNS={agent}\nDomains=~{domain}\n"),
                format!("{domain}\n"),
            ],
            Self::Dnsmasq => vec![format!(
                "server=/{domain}/{}#{}\n",
                agent.ip(),
                agent.port()
            )],
        }
    }

    /// Refuses a resolver that does not run, or that the change would break.
    pub(super) fn check(self, service: &Service) -> Result<(), String> {
        let unit = self.unit();
        // An interrupted run may have left it stopped.
        if !service.has_systemd || !is_active(unit) && !Path::new(PENDING_FILE).exists() {
            return Err(format!(
                "-resolver needs the unit {unit}, which is not running. Install and start it, or leave the flag out"
            ));
        }
        if self == Self::Dnsmasq && !Path::new(DNSMASQ_FILE).with_file_name("").is_dir() {
            return Err(
                "this dnsmasq has no directory /etc/dnsmasq.d. Configure it as docs/dns.md says"
                    .to_owned(),
            );
        }
        if self != Self::Resolved || Path::new(RESOLVED_FILE).exists() {
            return Ok(());
        }
        let status = run("resolvectl", &["status"]).map_err(|error| error.to_string())?;
        conflict(&status).map_or(Ok(()), |reason| {
            Err(format!(
                "systemd-resolved cannot forward to the agent, because {reason}. Give the name \
                 servers to an interface instead, or use dnsmasq"
            ))
        })
    }

    /// Lists the changes of a dry run, which may not know the agent's address.
    pub(super) fn list(self, changes: &mut Changes) {
        let missing = Vec::from_iter(self.paths().iter().filter(|path| !Path::new(path).exists()));
        for path in &missing {
            changes.report(&format!("write {path}"));
        }
        if !missing.is_empty() {
            changes.report(&format!("restart {}", self.unit()));
        }
    }

    pub(super) fn forward(self, plan: &Plan, changes: &mut Changes) -> Result<(), String> {
        let agent = agent_address(plan)
            .ok_or("-resolver needs the agent's DNS, which ports.dns switches off")?;
        let mut missing = Vec::new();
        for (path, text) in self
            .paths()
            .iter()
            .map(Path::new)
            .zip(self.texts(agent, &plan.domain))
        {
            if !path.exists() {
                missing.push((path, text));
                continue;
            }
            let there = std::fs::read_to_string(path).map_err(at(path))?;
            if let Some(line) = text
                .lines()
                .find(|line| !there.lines().any(|present| present.trim() == *line))
            {
                return Err(format!(
                    "the agent runs, but {} exists without the line {line}. Add it and restart {}, \
                     or remove the file and run this command again",
                    path.display(),
                    self.unit()
                ));
            }
        }
        let pending = Path::new(PENDING_FILE);
        if missing.is_empty() && !pending.exists() {
            return Ok(());
        }

        std::fs::write(pending, "").map_err(at(pending))?;
        for (path, text) in &missing {
            changes.write(path, text)?;
        }
        let restart = || systemctl(&["restart", self.unit()]);
        let restarted = changes.make(&format!("restart {}", self.unit()), restart);
        if restarted.is_err() {
            // The machine must get its name resolution back.
            for (path, _) in &missing {
                std::fs::remove_file(path).map_err(at(path))?;
            }
            restart().map_err(|error| {
                format!(
                    "{} does not start, even without the new files: {error}",
                    self.unit()
                )
            })?;
        }
        std::fs::remove_file(pending).map_err(at(pending))?;
        warn_if_unused(self);
        restarted
    }
}

fn warn_if_unused(resolver: Resolver) {
    const RESOLVED_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);

    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let mut servers = text
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver"));
    let Some(Ok(first)) = servers
        .next()
        .map(|server| server.trim().parse::<std::net::IpAddr>())
    else {
        return;
    };
    if !first.is_loopback() || resolver == Resolver::Dnsmasq && first == RESOLVED_STUB {
        eprintln!(
            "Warning: programs may not ask that resolver, because /etc/resolv.conf names {first}."
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_resolved_is_left_alone_if_other_lookups_would_break() {
        let global = "Global\n  Protocols: +LLMNR\n";
        let fallback = "  Fallback DNS Servers: 192.0.2.1\n";
        let servers = "  DNS Servers: 192.0.2.2\n";
        let link = "\nLink 2 (eth0)\n";
        for (parts, is_refused) in [
            (&[global, link, servers][..], false),
            (&[global, fallback, link, servers], false),
            (&[global, link], false),
            (&[global, servers, link, servers], true),
            (&[global, fallback, link], true),
        ] {
            assert_eq!(conflict(&parts.concat()).is_some(), is_refused, "{parts:?}");
        }
    }
}
