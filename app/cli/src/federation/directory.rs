//! Writes the directory of a datacenter: settings, certificates, tokens and a service unit for its
//! machines. `federation create` writes one for each datacenter, `federation join` for its own.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use causeway_config::options::load::CONFIG_DIR;
use causeway_config::plan::sockaddr::is_private;
use causeway_gateway::transport::address::{Address, AddressError, is_websocket};
use causeway_gateway::{Access, Egress};
use causeway_proto::access::{GLOBAL_MANAGEMENT, REPLICATION_RULES};
use causeway_proto::name;
use causeway_util::{files, uuid};
use serde_json::{Value, json};

use super::{FederationError, disk, write};
use crate::keygen;

/// Port of HTTPS; Consul's.
const HTTPS_PORT: u16 = 8501;

/// The `telemetry` block of generated configurations, which lets Prometheus scrape the process.
pub(super) fn telemetry() -> Value {
    json!({ "prometheus_retention_time": "60s" })
}

/// Path of a file relative to the settings that name it, so that the directory can be copied
/// anywhere.
pub(super) fn beside(file: &str) -> String {
    format!("{CONFIG_DIR}/{file}")
}

#[derive(Default)]
pub(super) struct Datacenter {
    pub(super) name: String,
    /// Domain of the federation.
    pub(super) domain: String,
    /// Hosts and ports of its gateways, each of which is also a server. Empty: only this machine.
    pub(super) machines: Vec<(String, u16)>,
    /// Addresses shared by all its gateways: a load balancer, port forwarding or a reverse proxy.
    pub(super) public: Vec<String>,
    /// Location of its directory on these machines, with a trailing slash, for the command line and
    /// systemd, which cannot derive it. Empty: wherever `env` lies, and the settings directory of
    /// the systemd unit.
    pub(super) dir: String,
    /// Listener of its gateways for links; `None`: they only dial out.
    pub(super) listen: Option<SocketAddr>,
    /// Gateways of other datacenters to dial.
    pub(super) peers: Vec<String>,
    /// The way out of its gateways. Without a proxy here, they use that of their environment.
    pub(super) egress: Egress,
    /// Whether they use no proxy at all.
    pub(super) is_proxy_off: bool,
    /// Settings of access control; `None`: off.
    pub(super) access: Option<Access>,
    /// Whether its gateways have the authority's key.
    pub(super) authority: bool,
    /// The data directory that the operator chose, instead of `data` beside the configuration.
    pub(super) data_dir: Option<String>,
}

impl Datacenter {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (name, machines) = text
            .split_once('=')
            .ok_or_else(|| format!("{text:?}: write dc1=10.1.0.1"))?;
        let name = name::own_datacenter(name).map_err(|e| e.to_string())?;
        let mut datacenter = Self {
            name,
            domain: "consul".to_owned(),
            machines: addresses(machines)?,
            ..Self::default()
        };
        let (host, port) = datacenter
            .machines
            .first()
            .map_or(("", 443), |(host, port)| (host.as_str(), *port));
        let any: IpAddr = if host.contains(':') {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        datacenter.listen = Some(SocketAddr::new(datacenter.loopback().unwrap_or(any), port));
        Ok(datacenter)
    }

    /// A datacenter outside any federation, with access control that denies by default.
    pub(super) fn standalone(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            domain: "consul".to_owned(),
            access: Some(Access {
                primary: name.to_owned(),
                default_policy: "deny".to_owned(),
            }),
            ..Self::default()
        }
    }

    /// File name of the trusted authorities.
    pub(super) fn ca(&self) -> String {
        format!("{}-agent-ca.pem", self.domain)
    }

    /// File name of the authority's key.
    pub(super) fn ca_key(&self) -> String {
        format!("{}-agent-ca-key.pem", self.domain)
    }

    /// File names of a certificate and key.
    pub(super) fn pair(&self, kind: &str) -> [String; 2] {
        ["", "-key"].map(|suffix| format!("{}-{kind}-{}-0{suffix}.pem", self.name, self.domain))
    }

    /// Its loopback address, if it has one, as for trying out several datacenters on one machine.
    fn loopback(&self) -> Option<IpAddr> {
        self.machines
            .iter()
            .filter_map(|(host, _)| host.parse::<IpAddr>().ok())
            .find(IpAddr::is_loopback)
    }

    fn private_machines(&self) -> usize {
        let hosts = self.machines.iter().map(|(host, _)| host);
        hosts.filter(|h| h.parse().is_ok_and(is_private)).count()
    }

    /// Whether some of its machines have private addresses and others do not. The latter may be
    /// forwarded ports then, which no gateway finds on its own interfaces.
    fn has_mixed_addresses(&self) -> bool {
        (1..self.machines.len()).contains(&self.private_machines())
    }

    /// Whether it has `-public`, a host name, or an address outside the private networks.
    pub(super) fn has_public_address(&self) -> bool {
        !self.public.is_empty() || self.private_machines() < self.machines.len()
    }

    /// Addresses at which other datacenters dial its gateways.
    pub(super) fn gateways(&self) -> Vec<String> {
        if self.public.is_empty() {
            return self.machines.iter().map(with_port).collect();
        }
        self.public.clone()
    }

    /// Makes its gateways listen for IPv6 as well, if others dial a name that may get such a record.
    pub(super) fn listen_for_names(&mut self) {
        let is_name =
            |address: &String| !is_websocket(address) && address.parse::<SocketAddr>().is_err();
        if self.gateways().iter().any(is_name)
            && let Some(listen) = &mut self.listen
            && listen.ip().is_unspecified()
        {
            listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
    }

    /// Adds the way out to the settings of a gateway in `dir`. The service will not have the
    /// environment of this command.
    pub(super) fn store_egress(
        &self,
        dir: &Path,
        config: &mut Value,
    ) -> Result<(), FederationError> {
        const FILE: &str = "websocket-ca.pem";

        let gateway = &mut config["gateway"];
        if self.is_proxy_off {
            gateway["proxy"] = json!("none");
        }
        if let Some((url, except)) = self.egress.proxy.as_ref().map(|proxy| proxy.settings()) {
            gateway["proxy"] = json!(url);
            if !except.is_empty() {
                gateway["no_proxy"] = json!(except);
            }
        }
        if !self.egress.websocket_authorities.is_empty() {
            write(&dir.join(FILE), &self.egress.websocket_authorities)?;
            gateway["websocket_ca_file"] = json!(beside(FILE));
        }
        Ok(())
    }

    /// Settings of its servers.
    pub(super) fn config(&self, own: &Secrets) -> Value {
        let ([server, server_key], [gateway, gateway_key]) =
            (self.pair("server"), self.pair("gateway"));
        let mut config = json!({
            "datacenter": self.name, "data_dir": beside("data"),
            "server": true, "bootstrap_expect": self.machines.len().max(1),
            "encrypt": own.gossip, "ca_file": beside(&self.ca()), "cert_file": beside(&server), "key_file": beside(&server_key),
            "verify_incoming": true, "auto_encrypt": { "allow_tls": true }, "ports": { "http": -1, "https": HTTPS_PORT },
            "telemetry": telemetry(),
            "gateway": {
                "listen": self.listen.map_or_else(|| "none".to_owned(), |listen| listen.to_string()),
                "peers": self.peers, "cert_file": beside(&gateway), "key_file": beside(&gateway_key),
            },
        });

        if let Some(Access {
            primary,
            default_policy,
        }) = &self.access
        {
            let tokens = own.tokens.as_ref();
            let secret =
                |field: fn(&Tokens) -> &String| tokens.map(field).cloned().unwrap_or_default();
            config["primary_datacenter"] = json!(primary);
            config["acl"] = json!({
                "enabled": true, "default_policy": default_policy,
                "tokens": { "agent": secret(|own| &own.agent), "replication": secret(|own| &own.replication) },
            });
        }

        if self.domain != "consul" {
            config["domain"] = json!(self.domain);
        }
        if self.authority {
            config["gateway"]["ca_key_file"] = json!(beside(&self.ca_key()));
        }

        if let Some(ip) = self.loopback() {
            config["bind_addr"] = json!(ip);
            config["client_addr"] = json!(ip);
        }
        if self.listen.is_some()
            && (!self.public.is_empty() || self.machines.len() == 1 || self.has_mixed_addresses())
        {
            config["gateway"]["advertise"] = json!(self.gateways());
        }
        // A server finds its own address in this list. For one alone, a public address may be that of a
        // router, which it would dial in vain, so that stands only in `gateway.advertise`.
        let may_be_forwarded =
            self.listen.is_some() && self.public.is_empty() && self.private_machines() == 0;
        let is_own = self.machines.len() == 1 && self.loopback().is_none() && !may_be_forwarded;
        if self.machines.len() > 1 || is_own {
            config["retry_join"] = self.servers();
        }
        config
    }

    fn servers(&self) -> Value {
        self.machines
            .iter()
            .map(|(host, _)| host.as_str())
            .collect()
    }

    /// Settings of its other agents, which get certificates from the servers, and need their own
    /// tokens.
    pub(super) fn agent(&self, own: &Secrets) -> Value {
        let mut config = json!({
            "datacenter": self.name, "data_dir": beside("data"), "retry_join": self.servers(), "encrypt": own.gossip,
            "ca_file": beside(&self.ca()), "auto_encrypt": { "tls": true }, "verify_incoming": true,
            "telemetry": telemetry(),
        });
        if let Some(Access { default_policy, .. }) = &self.access {
            config["acl"] = json!({ "enabled": true, "default_policy": default_policy, "tokens": { "agent": "", "config_file_service_registration": "" } });
        }
        if self.domain != "consul" {
            config["domain"] = json!(self.domain);
        }
        config
    }

    /// Environment variables for the command line. The servers renew its certificate, which they
    /// find beside their own.
    pub(super) fn env(&self) -> String {
        self.env_at(HTTPS_PORT)
    }

    /// As [`Datacenter::env`], for servers with another port of HTTPS.
    pub(super) fn env_at(&self, port: u16) -> String {
        let at = SocketAddr::new(self.loopback().unwrap_or(Ipv4Addr::LOCALHOST.into()), port);
        let escaped = |path: &str| {
            let escape =
                |text: String, special: char| text.replace(special, &format!("\\{special}"));
            ['\\', '"', '$', '`']
                .into_iter()
                .fold(path.to_owned(), escape)
        };
        let mut place = escaped(&format!("{}{}", self.dir, self.name));

        let mut locate = String::new();
        if self.dir.is_empty() {
            // bash and zsh tell a file that is sourced where it lies; other shells look in the
            // working directory.
            let [own, _] = self.pair("cli");
            locate = format!(
                "causeway_dir=$(CDPATH= cd -- \"$(dirname -- \"${{BASH_SOURCE:-$0}}\")\" && \
                 pwd)\n[ -f \"$causeway_dir/{own}\" ] || causeway_dir=\"$PWD/{place}\"\n"
            );
            place = "$causeway_dir".to_owned();
        }
        if let Some(directory) = &self.data_dir {
            locate += &format!("export CAUSEWAY_DATA_DIR=\"{}\"\n", escaped(directory));
        }

        let file = |file_name: &str| format!("\"{place}/{file_name}\"");
        let ca = file(&self.ca());
        let [cert, key] = self.pair("cli").map(|file_name| file(&file_name));
        let token = if self.access.is_some() {
            format!("export CONSUL_HTTP_TOKEN_FILE={}\n", file("token"))
        } else {
            String::new()
        };
        format!(
            "{locate}export CONSUL_HTTP_ADDR='https://{at}' CONSUL_TLS_SERVER_NAME='server.{}.{}' \
             CONSUL_CACERT={ca}\nexport CONSUL_CLIENT_CERT={cert} CONSUL_CLIENT_KEY={key}\n{token}",
            self.name, self.domain
        )
    }

    /// The packaged service unit, adapted to this directory. `None`: its path cannot be written in
    /// a unit.
    pub(super) fn unit(&self) -> Option<String> {
        let dir = if self.dir.is_empty() {
            "/etc/causeway/"
        } else {
            self.dir.as_str()
        };
        if !is_plain(dir) {
            return None;
        }
        Some(unit(
            &Path::new(dir).join(&self.name),
            self.data_dir.is_none(),
        ))
    }

    /// Writes all files except certificates into `dir`. The settings are last: their presence means
    /// that the directory is complete.
    pub(super) fn write(
        &self,
        dir: &Path,
        authorities: &str,
        own: &Secrets,
        settings: &Value,
    ) -> Result<(), FederationError> {
        write(&dir.join(self.ca()), authorities)?;
        write(&dir.join("env"), &self.env())?;
        if self.access.is_some() {
            let operators = own
                .tokens
                .as_ref()
                .map(|tokens| tokens.operators.as_str())
                .unwrap_or_default();
            write(&dir.join("token"), &format!("{operators}\n"))?;
        }
        if let Some(unit) = self.unit() {
            let path = dir.join("causeway.service");
            files::replace(&path, unit, 0o644).map_err(disk(&path))?;
        }
        write(&dir.join("agent").join(self.ca()), authorities)?;
        write(
            &dir.join("agent/agent.json"),
            &format!("{:#}\n", self.agent(own)),
        )?;
        write(&dir.join("server.json"), &format!("{settings:#}\n"))
    }
}

/// The packaged unit, adapted to a generated directory with a [plain](is_plain) path. `links_data`:
/// whether the data would otherwise be in that directory.
pub(crate) fn unit(directory: &Path, links_data: bool) -> String {
    let place = directory.display().to_string();
    let mut start = "ExecStart=causeway".to_owned();
    // A directory elsewhere may have been chosen for its disk, so its data stays in it.
    if directory.starts_with("/etc") && links_data {
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        start.insert_str(0, &data_link_commands(&place, &name));
    }
    include_str!("../../../../packaging/causeway.service")
        .replace("/etc/causeway", &place)
        .replace("ExecStart=/usr/bin/causeway", &start)
}

/// The lines of a unit that make `data` in the configuration directory a link into
/// `/var/lib/causeway`. With a flag in the unit instead, a server that is started by hand would find
/// no data. With the path in the configuration, only root could start it.
fn data_link_commands(config_dir: &str, name: &str) -> String {
    let link = format!("{config_dir}/data");
    let target = format!("$STATE_DIRECTORY/{name}");
    format!(
        "# Keeps the data in /var/lib/causeway/{name}, unless {link} exists \
         already.\nExecStartPre=/bin/sh -c 'test -e {link} || mkdir -p \
         {target}'\nExecStartPre=/bin/sh -c 'test -e {link} || ln -s {target} {link}'\n"
    )
}

/// Whether this is an absolute path that never needs quoting.
pub(crate) fn is_plain(dir: &str) -> bool {
    dir.starts_with('/')
        && dir
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
}

/// Parses comma-separated hosts and ports of gateways.
pub(super) fn addresses(text: &str) -> Result<Vec<(String, u16)>, String> {
    text.split(',')
        .map(|text| machine(text).ok_or_else(|| format!("{text:?} is no address")))
        .collect()
}

/// Parses the comma-separated addresses of `-public`.
pub(super) fn public_addresses(text: &str) -> Result<Vec<String>, AddressError> {
    let one = |text: &str| match is_websocket(text) {
        true => text.parse::<Address>().map(|address| address.to_string()),
        false => machine(text).as_ref().map(with_port).ok_or(AddressError),
    };
    text.split(',').map(one).collect()
}

fn with_port((host, port): &(String, u16)) -> String {
    match host.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, *port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Parses the host and port of a gateway.
fn machine(text: &str) -> Option<(String, u16)> {
    if let Ok(at) = text.parse::<SocketAddr>() {
        return Some((at.ip().to_string(), at.port()));
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Some((ip.to_string(), 443));
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, 443),
    };
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
    if host.is_empty() || !host.chars().all(fits) {
        return None;
    }
    Some((host.to_owned(), port))
}

/// Secrets of a datacenter.
pub(super) struct Secrets {
    pub(super) gossip: String,
    /// `None`: not created yet.
    pub(super) tokens: Option<Tokens>,
}

/// Secrets of a datacenter's ACL tokens.
pub(super) struct Tokens {
    pub(super) operators: String,
    /// For requests of its servers and gateways themselves.
    pub(super) agent: String,
    /// For replication from the primary datacenter.
    pub(super) replication: String,
}

impl Secrets {
    pub(super) fn new(tokens: Option<Tokens>) -> Result<Self, FederationError> {
        Ok(Self {
            gossip: keygen::key().map_err(FederationError::Usage)?,
            tokens,
        })
    }
}

pub(super) struct TokenSpec<'a> {
    /// Name of the token and its policy.
    pub(super) name: String,
    pub(super) secret: &'a str,
    pub(super) rules: &'static str,
    /// Datacenters in which it is valid; empty: all.
    pub(super) datacenters: Vec<String>,
}

/// Rules of [`Tokens::agent`]: register the nodes of this datacenter, and store the shared state of
/// its gateways.
pub(super) const AGENT: &str = r#"node_prefix "" { policy = "write" } service_prefix "" { policy = "read" } key_prefix "causeway/federation/" { policy = "write" }"#;

impl Tokens {
    pub(super) fn new() -> Self {
        let [operators, agent, replication] = [(); 3].map(|()| uuid::v4_from_bits(rand::random()));
        Self {
            operators,
            agent,
            replication,
        }
    }

    /// All tokens, that of the operators first.
    pub(super) fn specs(&self, datacenter: &str) -> [TokenSpec<'_>; 3] {
        let own = || vec![datacenter.to_owned()];
        let token = |purpose: &str, secret, rules, datacenters| TokenSpec {
            name: format!("{datacenter}-{purpose}"),
            secret,
            rules,
            datacenters,
        };
        [
            token("operators", &self.operators, GLOBAL_MANAGEMENT, own()),
            token("servers", &self.agent, AGENT, own()),
            // Valid in all, since any datacenter may become the primary.
            token(
                "replication",
                &self.replication,
                REPLICATION_RULES,
                Vec::new(),
            ),
        ]
    }
}
