//! TLS configurations of links, with the certificates of `causeway-certs`.

use std::sync::Arc;

use causeway_certs::authority::CurrentAuthority;
use causeway_certs::material::Material;
use causeway_certs::tls_config;
use causeway_proto::peer::{Identity, Role};
use rustls_pki_types::CertificateDer;

use super::server_id::ServerId;

/// ALPN protocol of links over TCP.
pub(crate) const TCP_ALPN: &[u8] = b"causeway-wan-tcp/1";

/// The same protocol. A gateway that selects it has followed the entry with [`GATEWAY_PREFIX`].
const ROUTED_TCP_ALPN: &[u8] = b"causeway-wan-tcp/2";

/// The start of an ALPN entry that names one of several gateways behind an address. It is never
/// selected.
pub(crate) const GATEWAY_PREFIX: &str = "causeway-gateway=";

/// ALPN protocol of connections for flows, over QUIC or TCP. Gateways of older releases refuse the
/// handshake.
pub(crate) const FLOWS_ALPN: &[u8] = b"causeway-flows/1";

/// ALPN protocol of QUIC connections between gateways of one datacenter that share an address.
pub(crate) const LAN_ALPN: &[u8] = b"causeway-lan/1";

/// ALPN protocol of relayed links.
pub(crate) const RELAY_ALPN: &[u8] = b"causeway-wan-relay/1";

/// The ALPN entry that names this gateway.
fn gateway_entry(gateway: &str) -> Vec<u8> {
    format!("{GATEWAY_PREFIX}{}", ServerId::of(gateway)).into_bytes()
}

/// TLS configurations of a gateway's links. Both ends present a certificate for
/// `gateway.<datacenter>.<domain>`.
#[derive(Debug, Clone)]
pub(crate) struct Tls {
    material: Arc<Material>,
    domain: Arc<str>,
    /// If set, datacenters may join here.
    authority: Option<CurrentAuthority>,
}

impl Tls {
    pub(crate) fn new(
        material: Arc<Material>,
        domain: &str,
        authority: Option<CurrentAuthority>,
    ) -> Self {
        Self {
            material,
            domain: domain.into(),
            authority,
        }
    }

    pub(crate) fn server(&self) -> Arc<rustls::ServerConfig> {
        match &self.authority {
            Some(authority) => {
                causeway_certs::tls_config::join::wan_server(&self.material, authority)
            }
            None => tls_config::wan_server(&self.material),
        }
    }

    /// Client configuration for packet forwarding to another gateway of our datacenter.
    pub(crate) fn lan_client(&self, datacenter: &str) -> Arc<rustls::ClientConfig> {
        let mut config = self.client(Some(datacenter)).as_ref().clone();
        config.alpn_protocols = vec![LAN_ALPN.to_vec()];
        Arc::new(config)
    }

    /// Client configuration for a dial. `expect`: the datacenter that must answer, if known.
    pub(crate) fn client(&self, expect: Option<&str>) -> Arc<rustls::ClientConfig> {
        tls_config::wan_client(&self.material, expect)
    }

    /// Server configuration for QUIC: links, connections for flows, and packet forwarding within
    /// our own datacenter.
    pub(crate) fn quic_server(&self) -> Arc<rustls::ServerConfig> {
        let mut config = self.server().as_ref().clone();
        config.alpn_protocols.push(FLOWS_ALPN.to_vec());
        config.alpn_protocols.push(LAN_ALPN.to_vec());
        Arc::new(config)
    }

    /// Client configuration for a connection that carries flows to this datacenter.
    pub(crate) fn flows_client(
        &self,
        expect: Option<&str>,
        gateway: Option<&str>,
    ) -> Arc<rustls::ClientConfig> {
        let mut config = self.client(expect).as_ref().clone();
        config.alpn_protocols = vec![FLOWS_ALPN.to_vec()];
        config.alpn_protocols.extend(gateway.map(gateway_entry));
        Arc::new(config)
    }

    /// Server configuration for TCP.
    pub(crate) fn tcp_server(&self) -> Arc<rustls::ServerConfig> {
        let mut config = self.server().as_ref().clone();
        config.alpn_protocols = [ROUTED_TCP_ALPN, TCP_ALPN, FLOWS_ALPN]
            .map(<[u8]>::to_vec)
            .into();
        if self.authority.is_some() {
            config
                .alpn_protocols
                .push(causeway_certs::tls_config::join::JOIN_ALPN.to_vec());
        }
        Arc::new(config)
    }

    /// Our certificate and the trusted authorities.
    pub(crate) fn material(&self) -> &Arc<Material> {
        &self.material
    }

    /// Client configuration for a link over TCP.
    pub(crate) fn tcp_client(
        &self,
        expect: Option<&str>,
        gateway: Option<&str>,
    ) -> Arc<rustls::ClientConfig> {
        let mut config = self.client(expect).as_ref().clone();
        config.alpn_protocols = vec![TCP_ALPN.to_vec()];
        if let Some(entry) = gateway.map(gateway_entry) {
            config
                .alpn_protocols
                .extend([ROUTED_TCP_ALPN.to_vec(), entry]);
        }
        Arc::new(config)
    }

    /// Server configuration for a relayed link.
    pub(crate) fn relay_server(&self) -> Arc<rustls::ServerConfig> {
        let mut config = tls_config::wan_server(&self.material).as_ref().clone();
        config.alpn_protocols = vec![RELAY_ALPN.to_vec()];
        Arc::new(config)
    }

    /// Client configuration for a relayed link; a gateway of this datacenter must answer.
    pub(crate) fn relay_client(&self, target: &str) -> Arc<rustls::ClientConfig> {
        let mut config = self.client(Some(target)).as_ref().clone();
        config.alpn_protocols = vec![RELAY_ALPN.to_vec()];
        Arc::new(config)
    }

    /// Datacenter of the gateway that a certificate names; `None`: it names no gateway of this
    /// federation.
    pub(crate) fn datacenter_of(&self, identities: &[Identity]) -> Option<String> {
        let gateway = |i: &&Identity| i.role == Role::Gateway && i.domain == *self.domain;
        identities
            .iter()
            .find(gateway)
            .map(|i| i.datacenter.clone())
    }

    /// Identities in a peer's certificate.
    pub(crate) fn identities(&self, chain: &[CertificateDer<'_>]) -> Vec<Identity> {
        tls_config::peer_identities(chain, &self.domain)
    }
}
