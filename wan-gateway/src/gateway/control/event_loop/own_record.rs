//! Keeps our own record in step with the members of our datacenter, its catalog and our links.

use std::sync::Arc;
use std::time::Instant;

use causeway_proto::federation::v1::{Gateway, Server};

use super::connections::Connections;
use super::context::Context;
use super::records::Records;
use crate::directory::catalog_summary::ExportedSummary;
use crate::gateway::control::link_announcer::LinkAnnouncer;

/// The facts about our datacenter from which our record is built.
pub(super) struct OwnRecord {
    context: Arc<Context>,
    /// Our servers that are alive.
    servers: Vec<Server>,
    /// Whether to announce the servers, which they must allow first.
    announces_servers: bool,
    /// Decides what the record says about our links.
    pub(super) links: LinkAnnouncer,
}

impl OwnRecord {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            servers: Vec::new(),
            announces_servers: false,
            links: LinkAnnouncer::default(),
        }
    }

    /// Our servers, whether or not they are announced.
    pub(super) fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Announces as much of our catalog and servers as other datacenters may know.
    pub(super) fn announce_catalog(
        &mut self,
        now: Instant,
        summary: ExportedSummary,
        connections: &mut Connections,
        records: &mut Records,
    ) {
        let announces_servers = summary != ExportedSummary::Nothing;
        if self.announces_servers != announces_servers {
            self.announces_servers = announces_servers;
            self.refresh(connections, records);
        }

        let own = match summary {
            ExportedSummary::Summary(catalog) => Some(records.directory.catalog(catalog)),
            ExportedSummary::Servers | ExportedSummary::Nothing => records.directory.hide_catalog(),
        };
        records.queue_updates(now, None, own.into_iter().collect());
    }

    /// Updates our own record, and announces it if it changed.
    pub(super) fn refresh(&mut self, connections: &mut Connections, records: &mut Records) {
        let members = Arc::clone(&self.context.members.borrow());
        let shares_address = {
            let advertised = self.context.advertised.load();
            let is_ours = |address: &str| advertised.iter().any(|ours| ours == address);
            // Gateways that stopped just now count too, because the connections that they forwarded
            // break next.
            members
                .iter()
                .any(|m| m.name != self.context.config.node_name && m.gateway_wan().any(is_ours))
        };
        connections.links.set_shares_address(shares_address);

        let alive = || members.iter().filter(|m| m.is_alive());
        self.servers = alive()
            .filter(|m| m.is_server())
            .map(|m| Server {
                name: m.name.clone(),
                address: m.rpc_addr().map_or_else(String::new, |a| a.to_string()),
            })
            .collect();
        let servers = if self.announces_servers {
            self.servers.clone()
        } else {
            Vec::new()
        };
        let gateways = alive()
            .filter(|m| m.gateway_addr().is_some())
            .map(|m| Gateway {
                name: m.name.clone(),
                addresses: m.gateway_wan().map(str::to_owned).collect(),
            })
            .collect();

        let directory = &mut records.directory;
        let now = self.context.now();
        let size = connections.links.size();
        let links = self.links.update(now, size, connections.round_trips());
        let mut changed = directory.update(servers, links.keys().cloned().collect());
        changed |= directory.set_colleagues(gateways);
        changed |= directory.set_round_trips(now, links);
        let unannounced = directory.unannounced_neighbours();
        if unannounced > 0 && self.context.may_log(now, "unannounced") {
            tracing::warn!(
                unannounced,
                "this gateway has links to more datacenters than it can announce, so it cannot \
                 relay to all of them; add gateways to this datacenter"
            );
        }
        if changed {
            records.invalidate_topology();
            records.own_record_changed(now);
        }
    }
}
