//! Writes the directory of a quorum.
//!
//! The quorum has a CA and tokens of its own, so it needs neither the federation's CA key nor its
//! primary datacenter once it exists.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use causeway_certs::tls_command::{CaOptions, CertOptions, Kind, TlsError, create_ca, create_cert};
use causeway_proto::drain::STAY_LOCAL_KEY;
use causeway_proto::selector::PEERS_KEY;
use causeway_tunnel::address;
use causeway_tunnel::host::{Host, Kind as HostKind};
use causeway_util::{files, uuid};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::federation::directory::{Datacenter, Secrets, beside};
use crate::federation::{FederationError, disk, write};

/// The subdirectory for programs. No datacenter can have this name.
pub(super) const CLIENT_DIRECTORY: &str = "client.d";
/// The address of a member's plain HTTP API, for the check of the agent beside it, which has no
/// certificate of the quorum. The number of the member's RPC port is free there.
const CHECK_ADDRESS: &str = "127.0.0.2";
/// The rules of the members' own token.
const MEMBER_RULES: &str = r#"node_prefix "" { policy = "write" }"#;
/// The rules of the token for programs. They read the member's name in order to create a session.
const CLIENT_RULES: &str = r#"key_prefix "" { policy = "write" } session_prefix "" { policy = "write" } node_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }"#;

/// A quorum.
pub(super) struct Quorum {
    /// The name of the datacenter that its members form.
    pub(super) name: String,
    /// The DNS domain of the federation.
    pub(super) domain: String,
    /// The port of the HTTPS API of every member.
    pub(super) port: u16,
    /// The datacenters that run a member. Each member is named after its datacenter.
    pub(super) members: Vec<String>,
    /// What its files are made from, if it runs already.
    pub(super) existing: Option<Existing>,
}

/// The directory of one member of a running quorum. Its certificates suit every member.
pub(super) struct Existing {
    directory: PathBuf,
    shared: Shared,
}

/// Where the other members reach one. Each has ports of its own, so that none of them is taken on
/// the machine of another.
struct Member<'a> {
    name: &'a str,
    address: Ipv4Addr,
    rpc_port: u16,
    gossip_port: u16,
}

/// The secrets that all members share.
#[derive(Clone)]
struct Shared {
    gossip_key: String,
    management_token: String,
    member_token: String,
    client_token: String,
}

fn write_json(path: &Path, value: &Value) -> Result<(), FederationError> {
    write(path, &format!("{value:#}\n"))
}

fn copy(from: &Path, to: &Path) -> Result<(), FederationError> {
    write(to, &std::fs::read_to_string(from).map_err(disk(from))?)
}

/// Reads one value of a generated file.
fn read_value<T: DeserializeOwned>(path: &Path, pointer: &str) -> Result<T, FederationError> {
    let text = std::fs::read_to_string(path).map_err(disk(path))?;
    let all = serde_json::from_str::<Value>(&text).ok();
    all.and_then(|all| T::deserialize(all.pointer(pointer)?).ok())
        .ok_or_else(|| {
            FederationError::Usage(format!(
                "{} has no {pointer}, so `federation quorum` did not write it",
                path.display()
            ))
        })
}

fn tls_error(error: TlsError) -> FederationError {
    FederationError::Usage(error.to_string())
}

impl Quorum {
    /// Reads a running quorum from the directory of one of its members.
    pub(super) fn read(directory: &Path, domain: String) -> Result<Self, FederationError> {
        let server = directory.join("server.json");
        let name: String = read_value(&server, "/datacenter")?;
        let agent = directory.join(format!("for-agent/quorum-{name}-agent.json"));
        let members: String = read_value(&agent, &format!("/services/1/meta/{PEERS_KEY}"))?;
        let shared = Shared {
            gossip_key: read_value(&server, "/encrypt")?,
            management_token: read_value(&server, "/acl/tokens/initial_management")?,
            member_token: read_value(&server, "/acl/tokens/agent")?,
            client_token: read_value(&server, "/acl/initial_tokens/1/secret")?,
        };
        Ok(Self {
            name,
            domain,
            port: read_value(&server, "/ports/https")?,
            members: members.split(',').map(str::to_owned).collect(),
            existing: Some(Existing {
                directory: directory.to_owned(),
                shared,
            }),
        })
    }

    /// The service under which programs find the member of their datacenter.
    pub(super) fn service(&self) -> String {
        format!("quorum-{}", self.name)
    }

    /// The service under which the members reach each other.
    pub(super) fn peer_service(&self) -> String {
        format!("quorum-{}-peer", self.name)
    }

    /// The service whose check tells the health verdict about the leader and the certificates. On
    /// one of the other services, that check would take the member out of DNS.
    pub(super) fn health_service(&self) -> String {
        format!("quorum-{}-health", self.name)
    }

    fn members(&self) -> impl Iterator<Item = Member<'_>> {
        self.members
            .iter()
            .zip(1_u16..)
            .map(|(name, number)| Member {
                name,
                address: address::of(&Host::new(name, HostKind::Service, &self.peer_service())),
                rpc_port: self.port + 2 * number - 1,
                gossip_port: self.port + 2 * number,
            })
    }

    /// The datacenter that the members form.
    fn datacenter(&self) -> Datacenter {
        Datacenter::standalone(&self.name)
    }

    /// The configuration of a member. Its timeouts allow for the round trips between datacenters.
    fn server_config(&self, member: &Member<'_>, shared: &Shared) -> Value {
        let datacenter = self.datacenter();
        let [certificate, key] = datacenter.pair("server");
        let others = self.members().filter(|other| other.name != member.name);
        let others =
            Vec::from_iter(others.map(|other| format!("{}:{}", other.address, other.gossip_port)));
        json!({
            "datacenter": self.name, "node_name": member.name, "data_dir": beside("data"),
            "server": true, "bootstrap_expect": self.members.len(), "session_ttl_only": true,
            "bind_addr": "127.0.0.1", "advertise_addr": member.address, "addresses": { "https": "0.0.0.0", "http": CHECK_ADDRESS },
            "ports": { "dns": -1, "http": member.rpc_port, "https": self.port, "server": member.rpc_port, "serf_lan": member.gossip_port },
            "retry_join": others, "retry_interval": "5s",
            "performance": { "raft_multiplier": 5 },
            "gossip_lan": { "gossip_interval": "500ms", "probe_interval": "5s", "probe_timeout": "3s" },
            // A member that is cut off keeps its vote. One that was replaced loses it.
            "autopilot": { "min_quorum": self.members.len() },
            "encrypt": shared.gossip_key, "verify_incoming": true,
            "ca_file": beside(&datacenter.ca()), "cert_file": beside(&certificate), "key_file": beside(&key),
            "primary_datacenter": self.name, "telemetry": crate::federation::directory::telemetry(),
            "acl": {
                "enabled": true, "default_policy": "deny",
                "tokens": { "initial_management": shared.management_token, "agent": shared.member_token },
                "initial_tokens": [
                    { "name": "members", "secret": shared.member_token, "rules": MEMBER_RULES },
                    { "name": "clients", "secret": shared.client_token, "rules": CLIENT_RULES },
                ],
            },
        })
    }

    /// The services that the agent on a member's machine registers. That of the peers has no check,
    /// since the members detect each other's failures themselves.
    fn agent_config(&self, member: &Member<'_>, token: &str) -> Value {
        json!({ "services": [
            {
                "name": self.service(), "port": self.port, "token": token,
                "meta": { STAY_LOCAL_KEY: "true" },
                "check": { "tcp": format!("127.0.0.1:{}", self.port), "interval": "10s" },
            },
            {
                "name": self.peer_service(), "address": "127.0.0.1", "port": member.rpc_port, "token": token,
                "meta": { PEERS_KEY: self.members.join(",") },
            },
            {
                "name": self.health_service(), "token": token,
                "check": { "http": format!("http://{CHECK_ADDRESS}:{}/v1/status/health", member.rpc_port), "interval": "5s" },
            },
        ] })
    }

    /// The exports of one datacenter, which let the other members connect.
    fn exports(&self, member: &Member<'_>) -> Value {
        let others = self.members.iter().filter(|other| *other != member.name);
        let block = |to| {
            json!({
                "to": to, "services": [self.peer_service()], "operations": ["connect"],
                "ports": [member.gossip_port], "udp_ports": [member.gossip_port],
            })
        };
        json!({ "exports": Vec::from_iter(others.map(block)) })
    }

    /// Writes the CA, certificates of these kinds, a token and `env` into a subdirectory.
    fn write_credentials(
        &self,
        directory: &Path,
        kinds: &[Kind],
        token: &str,
    ) -> Result<(), FederationError> {
        let datacenter = self.datacenter();
        write(&directory.join("token"), &format!("{token}\n"))?;
        write(&directory.join("env"), &datacenter.env_at(self.port))?;
        if let Some(existing) = &self.existing {
            let pairs = ["server", "cli"]
                .into_iter()
                .flat_map(|kind| datacenter.pair(kind));
            let mut files = pairs.chain([datacenter.ca()]);
            return files.try_for_each(|file| {
                copy(&existing.directory.join(&file), &directory.join(&file))
            });
        }

        let parent = Path::new("..");
        copy(
            &directory.with_file_name(datacenter.ca()),
            &directory.join(datacenter.ca()),
        )?;
        for kind in kinds {
            let service = format!("{}.service.{}", self.service(), self.domain);
            let options = CertOptions {
                datacenter: self.name.clone(),
                ca: Some(parent.join(datacenter.ca())),
                key: Some(parent.join(datacenter.ca_key())),
                // No gateway renews these certificates, so they last as long as their CA.
                days: CaOptions::default().days,
                additional_dnsnames: Vec::from_iter((*kind == Kind::Server).then_some(service)),
                ..CertOptions::new(*kind)
            };
            create_cert(directory, &options).map_err(tls_error)?;
        }
        Ok(())
    }

    /// Creates the CA, the secrets and the files for programs.
    fn create_secrets(&self, directory: &Path) -> Result<Shared, FederationError> {
        let [management_token, member_token, client_token] =
            [(); 3].map(|()| uuid::v4_from_bits(rand::random()));
        let shared = Shared {
            gossip_key: Secrets::new(None)?.gossip,
            management_token,
            member_token,
            client_token,
        };
        create_ca(directory, &CaOptions::default()).map_err(tls_error)?;
        self.write_credentials(
            &directory.join(CLIENT_DIRECTORY),
            &[Kind::Cli],
            &shared.client_token,
        )?;
        Ok(shared)
    }

    /// Writes all files. `service_tokens` has one for each member, or none without access control.
    pub(super) fn write(
        &self,
        directory: &Path,
        service_tokens: &[String],
    ) -> Result<(), FederationError> {
        std::fs::create_dir(directory).map_err(disk(directory))?;
        let shared = match &self.existing {
            Some(existing) => existing.shared.clone(),
            None => self.create_secrets(directory)?,
        };

        for (at, member) in self.members().enumerate() {
            let own = directory.join(member.name);
            self.write_credentials(&own, &[Kind::Server, Kind::Cli], &shared.management_token)?;
            if let Some(unit) = self.datacenter().unit() {
                let path = own.join(format!("causeway-{}.service", self.name));
                files::replace(&path, unit, files::PUBLIC).map_err(disk(&path))?;
            }
            let token = service_tokens.get(at).map_or("", String::as_str);
            let file = |role: &str| own.join(format!("for-{role}/{}-{role}.json", self.service()));
            write_json(&file("agent"), &self.agent_config(&member, token))?;
            write_json(&file("servers"), &self.exports(&member))?;
            write_json(
                &own.join("server.json"),
                &self.server_config(&member, &shared),
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use causeway_config::options::Settings;

    use super::*;

    #[test]
    fn agents_accept_the_files() {
        let quorum = Quorum {
            name: "global".to_owned(),
            domain: "consul".to_owned(),
            port: 8510,
            existing: None,
            members: ["dc1", "dc2", "dc3"].map(str::to_owned).to_vec(),
        };
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("global");
        quorum.write(&directory, &[]).unwrap();

        let plan = |files: &[&str], base: &str| {
            let mut settings = Settings::default();
            settings.read_text("base.hcl", base, true).unwrap();
            for file in files {
                let text = std::fs::read_to_string(directory.join(file)).unwrap();
                settings.read_text(file, &text, false).unwrap();
            }
            causeway_config::plan::plan(&settings).unwrap_or_else(|error| panic!("{error}"))
        };
        let member = plan(&["dc2/server.json"], "");
        assert!(member.server && member.verify_incoming_rpc && member.gateway.is_none());
        assert!(member.bind.is_loopback() && member.advertise != member.bind);

        let files = [
            "dc2/for-agent/quorum-global-agent.json",
            "dc2/for-servers/quorum-global-servers.json",
        ];
        let host = plan(
            &files,
            "datacenter = \"dc2\" server = true data_dir = \"/d\" bind_addr = \"10.0.0.1\"",
        );
        assert_eq!(host.definitions.services.len(), 3);
        assert!(!directory.join("dc2/consul-agent-ca-key.pem").exists());
    }
}
