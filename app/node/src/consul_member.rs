//! Wires the gateway of a datacenter that runs Consul: the channel that replaces the servers, and
//! the access control in front of it.

mod keyring;

use causeway_agent::views::Views;
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use causeway_consul::{Consul, external};
use causeway_gossip::Gossip;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::method::ROTATIONS;
use causeway_server::access::acl::DownPolicy;
use causeway_server::access::bridge::{Bridge, Settings};
use causeway_server::access::exports::enforcer::Exports;

use super::calls::DeferredChannel;
use super::shared::Shared;

/// The parts of such a gateway that the rest of the node uses.
pub(super) struct ConsulMember {
    /// Answers in place of the servers.
    pub(super) channel: Channel,
    pub(super) exports: Exports,
    /// Leads to the gateway once it runs, for lookups of tokens.
    gateway: DeferredChannel,
    /// Leads to gossip once it runs, for rotations.
    keyring: DeferredChannel,
}

impl ConsulMember {
    /// Builds the parts if `gateway.consul` is set.
    pub(super) fn of(plan: &Plan) -> Result<Option<Self>, ConfigError> {
        let Some(agent) = agent(plan)? else {
            return Ok(None);
        };

        let primary = plan
            .primary_datacenter
            .clone()
            .filter(|primary| *primary != plan.datacenter);
        if primary.is_none() {
            tracing::warn!(
                "each calling datacenter decides which tokens may read this Consul datacenter; \
                 set primary_datacenter to the primary of the federation"
            );
        }

        let denies = plan.settings.string_or_default(&t::ACL_DOWN_POLICY) == "deny";
        let exports = Exports::new(plan.sharing.clone());
        let gateway = DeferredChannel::default();
        let settings = Settings {
            datacenter: plan.datacenter.clone(),
            primary,
            down: if denies {
                DownPolicy::Deny
            } else {
                DownPolicy::Extend
            },
            gateway: gateway.channel(),
        };

        let keyring = DeferredChannel::default();
        let channel = causeway_consul::channel(agent, |consul| {
            let keyring = keyring.channel();
            let both = Channel::from_fn(move |request: Request| {
                let is_rotation = ROTATIONS.contains(&request.uri().path());
                let channel = if is_rotation { &keyring } else { &consul }.clone();
                async move { channel.call(request).await }
            });
            Bridge::guard(settings, exports.clone(), both)
        });
        Ok(Some(Self {
            channel,
            exports,
            gateway,
            keyring,
        }))
    }

    /// Connects the components that have started since.
    pub(super) fn connect(&self, shared: &Shared, gossip: &Gossip, gateway: Channel) {
        let keyring = keyring::channel(shared, gossip, gateway.clone());
        self.keyring.set(keyring);
        self.gateway.set(gateway);
    }
}

/// A client for the Consul agent behind the gateway, if there is one.
fn agent(plan: &Plan) -> Result<Option<Consul>, ConfigError> {
    let consul_plan = plan
        .gateway
        .as_ref()
        .and_then(|gateway| gateway.consul.as_ref());
    let agent = consul_plan.map(|consul_plan| {
        Consul::new(
            &plan.datacenter,
            &consul_plan.address,
            consul_plan.token.get(),
        )
    });
    agent
        .transpose()
        .map_err(|e| ConfigError::new("gateway.consul", e.to_string()))
}

/// Registers services of other datacenters in Consul's catalog, if configured.
pub(super) fn start_external_sync(shared: &Shared, views: &Views) -> Result<(), ConfigError> {
    let consul_plan = shared
        .plan
        .gateway
        .as_ref()
        .and_then(|gateway| gateway.consul.as_ref());
    if let Some((agent, consul_plan)) = agent(&shared.plan)?.zip(consul_plan) {
        shared.spawn(external::sync::run(
            agent,
            views.clone(),
            consul_plan.services.clone(),
        ));
    }
    Ok(())
}
