//! Settings of the gateway (`gateway`).

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use causeway_certs::material::{Files, read_authorities};
use causeway_consul::external::Remote;
use causeway_consul::{AddressError, Consul};
use causeway_gateway::Transports;
use causeway_gateway::transport::address::Address;
use causeway_proto::access::Secret;
use causeway_util::network::Network;

use super::network::{literal_addresses, receiving};
use crate::options::{ConfigError, Settings, table as t};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayPlan {
    /// Listener for links, UDP and TCP; `None`: this datacenter only dials out.
    pub listen: Option<SocketAddr>,
    /// The content of `gateway.advertise`.
    pub configured_addresses: Vec<String>,
    /// The address that is advertised without that key, if the listener has a wildcard.
    pub default_ip: IpAddr,
    /// Gateways of other datacenters to dial.
    pub peers: Vec<String>,
    /// Port for the servers of this datacenter.
    pub lan_port: u16,
    /// Networks of the machines that may connect to services of other datacenters; `None`: all.
    pub connect_from: Option<Vec<Network>>,
    /// Congestion control: BBR if set, otherwise CUBIC.
    pub bbr: bool,
    /// Whether to relay links of other datacenters.
    pub relay: bool,
    /// Directory for qlog traces of QUIC links.
    pub qlog_dir: Option<PathBuf>,
    /// The gateway's certificate, key and authorities.
    pub tls: Files,
    /// File with the authority's key, if new datacenters can join through this gateway.
    pub ca_key: Option<PathBuf>,
    /// HTTP proxy for TCP links.
    pub proxy: GatewayProxy,
    /// Further exceptions from the proxy.
    pub no_proxy: Vec<String>,
    /// The content of `gateway.websocket_ca_file`.
    pub websocket_authorities: String,
    /// Transports that it dials and accepts.
    pub transports: Transports,
    /// The Consul agent that replaces the servers if the datacenter runs Consul.
    pub consul: Option<ConsulPlan>,
}

impl GatewayPlan {
    /// The addresses that are advertised to other datacenters.
    pub fn advertised(&self) -> Vec<String> {
        if !self.configured_addresses.is_empty() {
            return self.configured_addresses.clone();
        }
        let Some(mut listen) = self.listen else {
            return Vec::new();
        };
        if listen.ip().is_unspecified() {
            listen.set_ip(self.default_ip);
        }
        vec![listen.to_string()]
    }

    /// Sets the default address. The listener includes IPv6 if the gateway advertises such an address of
    /// this host.
    pub(super) fn advertise_at(&mut self, default_ip: IpAddr) {
        self.default_ip = default_ip;
        let is_own = |ip: IpAddr| ip == default_ip || super::advertise::is_own(ip);
        let mut advertised = literal_addresses(&self.advertised()).into_iter();
        if let Some(ip) = advertised.find(|ip| ip.is_ipv6() && is_own(*ip))
            && let Some(listen) = &mut self.listen
        {
            listen.set_ip(receiving(listen.ip(), ip));
        }
    }
}

/// Settings of a Consul agent behind the gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsulPlan {
    /// URL of its HTTP API.
    pub address: String,
    /// Token for all calls.
    pub token: Secret,
    /// Services of other datacenters to register in its catalog.
    pub services: Vec<Remote>,
}

/// Selection of a gateway's HTTP proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GatewayProxy {
    /// The one in `HTTPS_PROXY`, except for hosts in `NO_PROXY`.
    Environment,
    /// None.
    Off,
    /// This one.
    Through(causeway_gateway::Proxy),
}

const NEEDS_TCP: &str = "needs \"tcp\" in gateway.transports";

fn transports(s: &Settings) -> Result<Transports, ConfigError> {
    let def = &t::GATEWAY_TRANSPORTS;
    if !s.is_set(def) {
        return Ok(Transports::default());
    }
    let names = s.list(def);
    if names.is_empty() || names.iter().any(|name| name != "quic" && name != "tcp") {
        let advice = "list \"quic\", \"tcp\" or both; \"tcp\" includes the proxy and WebSockets";
        return Err(s.error(def, format!("is {names:?}; {advice}")));
    }
    let [quic, tcp] = ["quic", "tcp"].map(|kind| names.iter().any(|name| name == kind));
    Ok(Transports { quic, tcp })
}

/// Reads the settings; `None`: absent or disabled.
pub(super) fn plan(
    s: &Settings,
    advertise: IpAddr,
    tls: Option<&Files>,
) -> Result<Option<GatewayPlan>, ConfigError> {
    let keys = [
        &t::GATEWAY_ENABLED,
        &t::GATEWAY_LISTEN,
        &t::GATEWAY_ADVERTISE,
        &t::GATEWAY_PEERS,
        &t::GATEWAY_LAN_PORT,
        &t::GATEWAY_CONNECT_FROM,
        &t::GATEWAY_CONNECT_WITHOUT_TOKEN,
        &t::GATEWAY_CONGESTION,
        &t::GATEWAY_RELAY,
        &t::GATEWAY_DRAIN_TIME,
        &t::GATEWAY_PROXY,
        &t::GATEWAY_NO_PROXY,
        &t::GATEWAY_WEBSOCKET_CA_FILE,
        &t::GATEWAY_TRANSPORTS,
        &t::GATEWAY_CERT_FILE,
        &t::GATEWAY_KEY_FILE,
        &t::GATEWAY_CA_KEY_FILE,
        &t::GATEWAY_CONSUL,
        &t::GATEWAY_CONSUL_TOKEN,
        &t::GATEWAY_SEND_TOKENS_TO,
    ];

    let Some(first) = keys.into_iter().find(|def| s.is_set(def)) else {
        return Ok(None);
    };
    if !s.bool(&t::GATEWAY_ENABLED) {
        return Ok(None);
    }

    let mut files = tls.cloned().unwrap_or(Files {
        ca: Vec::new(),
        cert: None,
        key: None,
    });
    if let (Some(cert), Some(key)) = (
        s.optional_string(&t::GATEWAY_CERT_FILE),
        s.optional_string(&t::GATEWAY_KEY_FILE),
    ) {
        files.cert = Some(cert.into());
        files.key = Some(key.into());
    }
    if files.cert.is_none() || files.ca.is_empty() {
        return Err(s.error(
            first,
            "makes this process a gateway, which needs \"ca_file\", \"cert_file\" and \
             \"key_file\": make them with `causeway tls cert create -gateway`",
        ));
    }

    let listen = match s.string(&t::GATEWAY_LISTEN).as_str() {
        "none" => None,
        text => Some(text.parse::<SocketAddr>().map_err(|_| {
            s.error(
                &t::GATEWAY_LISTEN,
                format!("is {text:?}; write it as \"0.0.0.0:443\", or \"none\" to dial out only"),
            )
        })?),
    };
    let advertised = s.list(&t::GATEWAY_ADVERTISE);

    let transports = transports(s)?;
    let peers = s.list(&t::GATEWAY_PEERS);
    for (def, list) in [
        (&t::GATEWAY_PEERS, &peers),
        (&t::GATEWAY_ADVERTISE, &advertised),
    ] {
        for peer in list {
            let address = peer
                .parse::<Address>()
                .map_err(|e| s.error(def, format!("holds {peer:?}; {e}")))?;
            if address.is_websocket() && !transports.tcp {
                return Err(s.error(def, format!("holds {peer:?}, which {NEEDS_TCP}")));
            }
        }
    }

    let congestion = s.string(&t::GATEWAY_CONGESTION);
    if !matches!(congestion.as_str(), "bbr" | "cubic") {
        return Err(s.error(
            &t::GATEWAY_CONGESTION,
            format!("is {congestion:?}; it must be bbr or cubic"),
        ));
    }

    let proxy = match s.optional_string(&t::GATEWAY_PROXY).as_deref() {
        None => GatewayProxy::Environment,
        Some("none") => GatewayProxy::Off,
        Some(_) if !transports.tcp => return Err(s.error(&t::GATEWAY_PROXY, NEEDS_TCP)),
        // The error must not show the value, which may hold a password.
        Some(text) => GatewayProxy::Through(
            causeway_gateway::Proxy::parse(text, "")
                .map_err(|e| s.error(&t::GATEWAY_PROXY, format!("cannot be used: {e}")))?,
        ),
    };

    let consul = match s.optional_string(&t::GATEWAY_CONSUL) {
        Some(_) if s.bool(&t::SERVER) => {
            return Err(s.error(
                &t::GATEWAY_CONSUL,
                "speaks for a datacenter without servers of Causeway, and this is one",
            ));
        }
        Some(address) => {
            let token = s.string(&t::GATEWAY_CONSUL_TOKEN);
            // Reports errors at startup, not at the first call.
            Consul::new(
                "",
                &address,
                Some(token.as_str()).filter(|token| !token.is_empty()),
            )
            .map_err(|e| match e {
                AddressError::Address => {
                    s.error(&t::GATEWAY_CONSUL, format!("is {address:?}; {e}"))
                }
                AddressError::Token => {
                    s.error(&t::GATEWAY_CONSUL_TOKEN, "has characters that no token has")
                }
            })?;
            let remote = |name: String| {
                name.parse::<Remote>().map_err(|e| {
                    s.error(&t::GATEWAY_CONSUL_SERVICES, format!("holds {name:?}; {e}"))
                })
            };
            let services = s
                .list(&t::GATEWAY_CONSUL_SERVICES)
                .into_iter()
                .map(remote)
                .collect::<Result<_, _>>()?;
            Some(ConsulPlan {
                address,
                token: Secret(token),
                services,
            })
        }
        None => {
            let alone = [&t::GATEWAY_CONSUL_TOKEN, &t::GATEWAY_CONSUL_SERVICES]
                .into_iter()
                .find(|def| s.is_set(def));
            if let Some(def) = alone {
                return Err(s.error(
                    def,
                    "is for the agent that gateway.consul names, which is not set",
                ));
            }
            None
        }
    };

    let mut plan = GatewayPlan {
        listen,
        configured_addresses: advertised,
        default_ip: advertise,
        peers,
        lan_port: u16::try_from(s.integer_in(&t::GATEWAY_LAN_PORT, 0..=65535)?).unwrap_or(0),
        connect_from: if s.is_set(&t::GATEWAY_CONNECT_FROM) {
            Some(s.networks(&t::GATEWAY_CONNECT_FROM)?)
        } else {
            None
        },
        bbr: congestion == "bbr",
        relay: s.bool(&t::GATEWAY_RELAY),
        qlog_dir: s.optional_string(&t::GATEWAY_QLOG_DIR).map(PathBuf::from),
        tls: files,
        ca_key: s
            .optional_string(&t::GATEWAY_CA_KEY_FILE)
            .map(PathBuf::from),
        proxy,
        no_proxy: s.list(&t::GATEWAY_NO_PROXY),
        websocket_authorities: match s.optional_string(&t::GATEWAY_WEBSOCKET_CA_FILE) {
            Some(path) => read_authorities(path.as_ref()).map_err(|e| {
                s.error(
                    &t::GATEWAY_WEBSOCKET_CA_FILE,
                    format!("cannot be used: {e}"),
                )
            })?,
            None => String::new(),
        },
        transports,
        consul,
    };
    plan.advertise_at(advertise);
    Ok(Some(plan))
}
