//! Configures and starts the gateway of this process, and connects it to the HTTP API.

mod lan_port;

use std::sync::Arc;

use causeway_agent::servers::Servers;
use causeway_certs::authority::Authority;
use causeway_certs::material::{LoadError, Material};
use causeway_config::options::{ConfigError, closest_match};
use causeway_config::plan::{GatewayPlan, GatewayProxy, Plan};
use causeway_gateway::federation::join;
use causeway_gateway::federation::join::{CreateError, Purpose};
use causeway_gateway::federation::membership::{GatewayError, Readmission};
use causeway_gateway::{
    Config, Congestion, Dependencies, Egress, Extras, Gateway, Limits, SharedState,
};
use causeway_gossip::Gossip;
use causeway_http::call::backend::{
    BackendError, CreatedToken, FederationBackend, ReadmissionResult, TokenPurpose, TokenRequest,
};
use causeway_proto::access::Tokens;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::federation::DirectoryReply;
use causeway_proto::member::tag;
use causeway_proto::meta::Meta;
use causeway_proto::method::ROTATE_GOSSIP;
use causeway_proto::peer::{Peer, Role};
use causeway_proto::verdict::Finding;
use causeway_rpc::dial::Dialer;
use futures::future::BoxFuture;

use super::error::StartError;
use super::shared::Shared;

/// A dialer with the gateway's certificate, if the rest of this node uses another one that is not a
/// server's, as `federation join` configures gateways without a server.
pub(super) fn own_dialer(shared: &Shared) -> Option<Dialer> {
    let plan = &shared.plan;
    if plan.server {
        return None;
    }
    let own = shared.materials.gateway.as_ref()?;
    if let Some(rpc) = &shared.materials.rpc
        && rpc.files().cert == own.files().cert
    {
        return None;
    }
    Some(Dialer::new(
        Some(own.clone()),
        &plan.datacenter,
        &plan.domain,
    ))
}

/// Connections from the gateway to the servers, which present the gateway's certificate: only with
/// that do servers accept forwarded calls of other datacenters and their tokens.
pub(super) fn servers(shared: &Shared, servers: &Servers, gossip: &Gossip) -> Servers {
    let Some(dialer) = own_dialer(shared) else {
        return servers.clone();
    };
    Servers::new(
        gossip.members(),
        dialer,
        shared.plan.datacenter.clone(),
        None,
        shared.stop.clone(),
    )
}

/// Starts the gateway if the plan requires one, and its listener for this datacenter's servers.
/// `authority`: issues certificates to joining datacenters; `services`: accepts connections to
/// services of this datacenter; `tunnel_admission`: admits those to services of others.
pub(super) async fn start(
    shared: &Shared,
    authority: Option<Arc<Authority>>,
    servers: &Servers,
    gossip: &Gossip,
    (services, tunnel_admission): (Channel, Channel),
) -> Result<Option<Arc<Gateway>>, StartError> {
    let plan = &shared.plan;
    let (Some(gateway_plan), Some(material)) = (&plan.gateway, &shared.materials.gateway) else {
        return Ok(None);
    };

    let config = Config {
        access: shared.acl.access(plan),
        ..config(plan, gateway_plan)
    };
    let local_channel = shared.local_channel(servers);
    let dependencies = Dependencies {
        material: material.clone(),
        servers: local_channel.clone(),
        members: gossip.members(),
    };
    // Consul's KV store is only read.
    let shared_state = if shared.consul.is_some() {
        None
    } else {
        Some(SharedState::servers(
            shared.acl.with_token(local_channel, Tokens::agent),
        ))
    };
    let extras = Extras {
        authority,
        shared_state,
        services: Some(services),
    };
    let gateway = Gateway::start_with(config, dependencies, extras, shared.stop.clone()).await?;

    let listen = (
        gateway_plan.lan_port,
        "the servers of this datacenter (gateway.lan_port)",
    );
    let channel = with_keyring(
        gateway.channel(),
        gossip.keyring_channel(),
        shared.consul.is_some(),
        &plan.datacenter,
    );
    let channel = lan_port::guarded(channel, tunnel_admission, &plan.datacenter);
    shared.serve(listen, Some(material), channel, None).await?;

    let gateway = Arc::new(gateway);
    gateway.use_siblings(gossip.members());
    shared.spawn(gossip_addresses(Arc::clone(&gateway), gossip.clone()));
    Ok(Some(gateway))
}

/// Tells the members of this datacenter when the gateway advertises other addresses, after a reload
/// or a move of its host. The other gateways need them to forward its packets, to announce it, and
/// for join tokens.
async fn gossip_addresses(gateway: Arc<Gateway>, gossip: Gossip) {
    let mut datacenters = gateway.statuses();
    let mut gossiped = gateway.advertised();
    while datacenters.changed().await.is_ok() {
        let advertised = gateway.advertised();
        if advertised != gossiped {
            let addresses = advertised.join(",");
            tracing::info!(addresses, "the gateway advertises other addresses");
            gossip.set_tag(tag::GATEWAY_WAN, &addresses);
            gossiped = advertised;
        }
    }
}

/// Settings of a gateway, without those that it passes to joining datacenters.
fn config(plan: &Plan, gateway_plan: &GatewayPlan) -> Config {
    Config {
        node_name: plan.node_name.clone(),
        datacenter: plan.datacenter.clone(),
        domain: plan.domain.clone(),
        listen: gateway_plan.listen,
        advertise: gateway_plan.advertised(),
        peers: gateway_plan.peers.clone(),
        data_dir: plan.data_dir.clone(),
        limits: Limits::default(),
        congestion: if gateway_plan.bbr {
            Congestion::Bbr
        } else {
            Congestion::Cubic
        },
        relay: gateway_plan.relay,
        qlog_dir: gateway_plan.qlog_dir.clone(),
        transports: gateway_plan.transports,
        egress: egress(gateway_plan),
        access: None,
    }
}

/// Reason why the peers of a gateway cannot be examined. The text is for operators.
#[derive(Debug, thiserror::Error)]
pub enum ExamineError {
    /// The plan has no gateway.
    #[error("this configuration has no gateway: name that of a machine with one")]
    NoGateway,
    /// The gateway's certificates cannot be loaded.
    #[error(transparent)]
    Certificates(#[from] LoadError),
    /// The async runtime cannot be started.
    #[error(transparent)]
    Runtime(#[from] std::io::Error),
    /// The gateway cannot dial with this configuration.
    #[error(transparent)]
    Gateway(#[from] causeway_gateway::StartError),
}

/// Checks the paths to the peers of the plan's gateway, without a running agent.
pub fn examine_peers(plan: &Plan) -> Result<Vec<Finding>, ExamineError> {
    let gateway_plan = plan.gateway.as_ref().ok_or(ExamineError::NoGateway)?;
    let material = Material::load(gateway_plan.tls.clone(), &plan.domain)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let found = runtime.block_on(Gateway::examine_peers(config(plan, gateway_plan), material));
    // A lookup of a name may still be waiting for the resolver.
    runtime.shutdown_background();
    Ok(found?)
}

/// RPC that replaces secrets in the configuration of a node.
const REPLACE_SECRETS_PATH: &str = "/causeway.keyring.v1.Keyrings/Replace";

/// Adds one method of the keyring to the gateway's channel, for one role of its own datacenter only.
/// Such calls to other datacenters are forwarded.
fn with_keyring(gateway: Channel, keyring: Channel, runs_consul: bool, own: &str) -> Channel {
    let (path, role) = match runs_consul {
        false => (REPLACE_SECRETS_PATH, Role::Server),
        true => (ROTATE_GOSSIP, Role::Gateway),
    };
    let own: Arc<str> = own.into();
    Channel::from_fn(move |request: Request| {
        let has_role = || {
            request
                .extensions()
                .get::<Peer>()
                .is_some_and(|peer| peer.has_role(role, &own))
        };
        let is_ours = || {
            Meta::read(request.headers())
                .datacenter
                .is_none_or(|to| *to == *own)
        };
        let channel = if request.uri().path() == path && has_role() && is_ours() {
            keyring.clone()
        } else {
            gateway.clone()
        };
        async move { channel.call(request).await }
    })
}

/// The settings with which links leave this network.
pub(super) fn egress(plan: &GatewayPlan) -> Egress {
    let proxy = proxy(&plan.proxy, |name| std::env::var(name).ok());
    Egress {
        proxy: proxy.map(|proxy| proxy.except(&plan.no_proxy.join(","))),
        websocket_authorities: plan.websocket_authorities.clone(),
    }
}

/// HTTP proxy for links; `env` reads an environment variable.
fn proxy(
    setting: &GatewayProxy,
    env: impl Fn(&str) -> Option<String>,
) -> Option<causeway_gateway::Proxy> {
    match setting {
        GatewayProxy::Off => None,
        GatewayProxy::Through(proxy) => Some(proxy.clone()),
        GatewayProxy::Environment => causeway_gateway::Proxy::of_environment(env)?
            .inspect_err(|error| tracing::warn!(%error, "ignoring HTTPS_PROXY for links between datacenters"))
            .ok(),
    }
}

/// Warns if the file with the authority's key is missing.
pub(super) fn missing_key_warning(plan: &GatewayPlan) -> Option<String> {
    let path = plan.ca_key.as_ref().filter(|path| !path.exists())?;
    let text = "until it is back and this gateway was restarted, it renews no certificates and \
                admits no datacenters";
    Some(format!(
        "\"gateway.ca_key_file\" names {}, which is not there: {text}",
        path.display()
    ))
}

/// Loads the authority if the gateway has its key, which operators may remove. The certificate is
/// the one in `ca_file` that matches the key.
pub fn authority(plan: &GatewayPlan) -> Result<Option<Arc<Authority>>, ConfigError> {
    let Some(path) = &plan.ca_key else {
        return Ok(None);
    };
    let fail = |text: String| {
        ConfigError::new(
            "configuration",
            format!("key \"gateway.ca_key_file\" {text}"),
        )
    };
    let key = match causeway_certs::in_force::read_pem(path) {
        Ok(key) => key,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => {
            return Err(fail(format!(
                "names {}, which cannot be read: {e}",
                path.display()
            )));
        }
    };
    let mut reason = "needs \"ca_file\" too".to_owned();
    for file in plan.tls.ca.iter().filter(|f| f.is_file()) {
        let cert = causeway_certs::in_force::read_pem(file).map_err(|e| e.to_string());
        match cert.and_then(|cert| {
            Authority::from_pem(cert.as_bytes(), key.as_bytes()).map_err(|e| e.to_string())
        }) {
            Ok(authority) => return Ok(Some(Arc::new(authority))),
            Err(e) => {
                reason = format!(
                    "names {}, which does not go with {}: {e}",
                    path.display(),
                    file.display()
                )
            }
        }
    }
    Err(fail(reason))
}

/// Adapter from the gateway to the HTTP API.
pub struct GatewayAdapter(pub Arc<Gateway>);

impl GatewayAdapter {
    /// Error for an unknown datacenter, with the known ones.
    fn unknown(&self, datacenter: &str) -> String {
        let datacenters = self.0.statuses();
        let datacenters = datacenters.borrow();
        let known: Vec<&str> = datacenters
            .iter()
            .filter_map(|s| s.record.as_ref())
            .map(|s| s.datacenter.as_str())
            .collect();
        unknown(datacenter, &known)
    }
}

fn unknown(datacenter: &str, known: &[&str]) -> String {
    let near = closest_match(&datacenter.to_ascii_lowercase(), known.iter().copied());
    let near = near.map_or_else(|| ".".to_owned(), |name| format!("; did you mean {name}?"));
    format!(
        "unknown datacenter {datacenter}{near} Known: {}. If it exists although this datacenter \
         has never seen it, add -forgotten",
        known.join(", ")
    )
}

impl FederationBackend for GatewayAdapter {
    fn list_gateways(&self) -> DirectoryReply {
        let datacenters = self.0.statuses().borrow().as_ref().clone();
        DirectoryReply {
            gateways: datacenters,
            gateway: self.0.node_name().to_owned(),
            ..DirectoryReply::default()
        }
    }

    fn directory(&self) -> Channel {
        self.0.channel()
    }

    fn create_token(
        &self,
        request: TokenRequest,
    ) -> BoxFuture<'_, Result<CreatedToken, BackendError>> {
        if request.purpose == TokenPurpose::Datacenter
            && self.0.is_federated_with(&request.datacenter)
        {
            let text = format!(
                "there is a datacenter {0} already, and a new one of that name would take its \
                 place. To add a machine to it, start an agent with its settings; for another \
                 gateway with certificates of its own, say -gateway; for new certificates of its \
                 machines, say -renew. If it runs Consul behind a gateway, run `causeway leave` \
                 on that gateway, after starting it if it is stopped. If it is lost, free its \
                 name with `causeway federation remove {0}` and then `causeway federation remove \
                 -undo {0}`",
                request.datacenter
            );
            return Box::pin(std::future::ready(Err(BackendError::Invalid(text))));
        }

        let purpose = match request.purpose {
            TokenPurpose::Datacenter => Purpose::Datacenter,
            TokenPurpose::Gateway => Purpose::Gateway,
            TokenPurpose::Renewal => Purpose::Renewal,
        };
        let named = request.datacenter.clone();
        let is_new = purpose == Purpose::Datacenter || request.forgotten;
        let lifetime = request.lifetime.unwrap_or(join::DEFAULT_LIFETIME);
        let tokens = request
            .tokens
            .into_iter()
            .map(|token| join::Secret(token.0))
            .collect();
        let work = self.0.create_token(
            request.datacenter,
            purpose,
            lifetime,
            request.addresses,
            tokens,
        );

        Box::pin(async move {
            if !is_new && !self.0.remembers(&named).await {
                return Err(BackendError::Invalid(self.unknown(&named)));
            }
            let created = work.await.map_err(|e| match e {
                CreateError::Servers(_) | CreateError::Full => BackendError::Failed(e.to_string()),
                e => BackendError::Invalid(e.to_string()),
            })?;
            Ok(CreatedToken {
                token: created.text.0,
                datacenter: created.datacenter,
                expires: created.expires,
                addresses: created.addresses,
            })
        })
    }

    fn remove(
        &self,
        datacenter: String,
        is_local: bool,
    ) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let removed = if is_local {
                self.0.remove_locally(datacenter).await
            } else {
                self.0.remove(datacenter).await
            };
            removed.map_err(|e| BackendError::Invalid(e.to_string()))
        })
    }

    fn readmit(
        &self,
        datacenter: String,
        old_certificates: bool,
    ) -> BoxFuture<'_, Result<ReadmissionResult, BackendError>> {
        let readmission = if old_certificates {
            Readmission::AllCertificates
        } else {
            Readmission::NewCertificates
        };
        Box::pin(async move {
            let everywhere = self.0.readmit(datacenter.clone(), readmission).await;
            let everywhere = everywhere.map_err(|e| BackendError::Invalid(e.to_string()))?;
            Ok(ReadmissionResult {
                everywhere,
                issued_after: self.0.readmitted_at(&datacenter),
            })
        })
    }

    fn remove_gateway(&self, name: String) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            self.0
                .remove_gateway(name)
                .await
                .map_err(|error| match error {
                    GatewayError::Unknown(_) => BackendError::NotFound(error.to_string()),
                    _ => BackendError::Invalid(error.to_string()),
                })
        })
    }

    fn doctor(
        &self,
        datacenter: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<Finding>, BackendError>> {
        Box::pin(async move {
            self.0
                .doctor(datacenter)
                .await
                .map_err(|error| BackendError::NotFound(error.to_string()))
        })
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::peer::Identity;
    use causeway_proto::rejection::Reason;

    use super::*;

    /// Whether a gateway of dc1 passes a call to its keyring. `caller`: what its certificate says.
    async fn reaches_keyring(
        (runs_consul, path): (bool, &str),
        caller: Option<(Role, &str)>,
        to: Option<&str>,
    ) -> bool {
        let answers = |reason: Reason| {
            Channel::from_fn(move |_: Request| async move { Ok(reason.status("").into_http()) })
        };
        let (gateway, keyring) = (answers(Reason::Unreachable), answers(Reason::Invalid));
        let mut request = Request::new(tonic::body::Body::empty());
        *request.uri_mut() = path.parse().unwrap();
        Meta {
            datacenter: to.map(str::to_owned),
            ..Meta::default()
        }
        .write(request.headers_mut());
        let identity = caller.map(|(role, datacenter)| Identity {
            role,
            datacenter: datacenter.into(),
            domain: "consul".into(),
        });
        request.extensions_mut().insert(Peer {
            identities: Vec::from_iter(identity),
            ..Peer::in_process()
        });
        let channel = with_keyring(gateway, keyring, runs_consul, "dc1");
        let answer = channel.call(request).await.unwrap();
        let status = tonic::Status::from_header_map(answer.headers()).unwrap();
        Reason::from_status(&status) == Reason::Invalid
    }

    /// A gateway that handled another datacenter's rotation itself would report success while the
    /// old tokens remain in use there.
    #[tokio::test]
    async fn what_servers_send_to_another_datacenter_is_not_done_here() {
        let (call, server) = ((false, REPLACE_SECRETS_PATH), Some((Role::Server, "dc1")));
        for (to, is_done_here) in [(None, true), (Some("dc1"), true), (Some("dc2"), false)] {
            assert_eq!(
                reaches_keyring(call, server, to).await,
                is_done_here,
                "{to:?}"
            );
        }
    }

    #[tokio::test]
    async fn only_one_role_of_the_own_datacenter_reaches_the_keyring() {
        for (call, allowed) in [
            ((false, REPLACE_SECRETS_PATH), Some(Role::Server)),
            ((false, ROTATE_GOSSIP), None),
            ((true, REPLACE_SECRETS_PATH), None),
            ((true, ROTATE_GOSSIP), Some(Role::Gateway)),
        ] {
            assert!(!reaches_keyring(call, None, None).await, "{call:?}");
            for role in [Role::Server, Role::Gateway, Role::Agent] {
                let own = reaches_keyring(call, Some((role, "dc1")), None).await;
                let other = reaches_keyring(call, Some((role, "dc2")), None).await;
                assert_eq!(
                    (own, other),
                    (allowed == Some(role), false),
                    "{call:?} by {role:?}"
                );
            }
        }
    }

    #[test]
    fn an_unknown_datacenter_is_told_from_those_that_there_are() {
        let known = ["dc1", "berlin", "paris"];
        let text = unknown("Berlni", &known);
        assert!(
            text.starts_with(
                "unknown datacenter Berlni; did you mean berlin? Known: dc1, berlin, paris."
            ),
            "{text}"
        );
        assert!(
            unknown("tokyo", &known)
                .starts_with("unknown datacenter tokyo. Known: dc1, berlin, paris.")
        );
    }
}
