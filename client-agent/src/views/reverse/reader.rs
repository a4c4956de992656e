//! Reads the catalog for addresses, and caches it briefly.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{ListNodesRequest, ServiceNodesRequest};
use causeway_proto::channel::Channel;
use causeway_proto::health::ChecksInStateRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::meta::Meta;
use futures::StreamExt;
use tokio::sync::Mutex;

use super::{Failed, Index, Owners, add, nodes};
use crate::views::view::NamesView;
use crate::views::{MAX_MESSAGE_BYTES, ViewError, ViewValue};

/// How long the addresses of nodes, and the failed checks, are cached.
const NODES_TTL: Duration = Duration::from_secs(1);
/// How long the addresses of services are cached; reading them takes one call for each service.
const SERVICES_TTL: Duration = Duration::from_secs(5);
/// Maximum number of services read.
const MAX_SERVICES: usize = 4096;
/// Maximum number of concurrent calls.
const MAX_CONCURRENT_CALLS: usize = 16;

type Cached<T> = Mutex<Option<(Instant, Arc<T>)>>;

/// Access to the catalog of the agent's own datacenter.
pub(in crate::views) struct Catalog<'a> {
    pub(in crate::views) channel: Channel,
    pub(in crate::views) meta: Meta,
    pub(in crate::views) datacenter: &'a str,
}

/// Cached indexes. Their locks are held while reading, which coalesces concurrent lookups.
#[derive(Default)]
pub(in crate::views) struct Reverse {
    nodes: Cached<Index>,
    services: Cached<Index>,
    failed: Cached<Failed>,
}

impl Reverse {
    /// `names`: the list of all services, read only if no live node has the address.
    pub(in crate::views) async fn reverse_lookup(
        &self,
        ip: IpAddr,
        catalog: &Catalog<'_>,
        names: impl Future<Output = Result<ViewValue<NamesView>, ViewError>>,
    ) -> Result<Owners, ViewError> {
        let by_node = cached(&self.nodes, NODES_TTL, read_nodes(catalog)).await?;
        let failed = cached(&self.failed, NODES_TTL, read_failed(catalog)).await?;
        let owners = |by_service: &Index, failed: &Failed| {
            let nodes = super::names(&by_node, ip, failed);
            let services = match nodes.is_empty() {
                true => super::names(by_service, ip, failed),
                false => Vec::new(),
            };
            Some(Owners { nodes, services }).filter(|owners| !owners.is_empty())
        };
        if let Some(live_nodes) = owners(&Index::new(), &failed) {
            return Ok(live_nodes);
        }
        let by_service =
            cached(&self.services, SERVICES_TTL, read_services(catalog, names)).await?;
        Ok(owners(&by_service, &failed)
            .or_else(|| owners(&by_service, &Failed::default()))
            .unwrap_or_default())
    }
}

async fn cached<T>(
    cell: &Cached<T>,
    keep: Duration,
    read: impl Future<Output = Result<T, ViewError>>,
) -> Result<Arc<T>, ViewError> {
    let mut cell = cell.lock().await;
    if let Some((at, index)) = &*cell
        && at.elapsed() < keep
    {
        return Ok(index.clone());
    }
    let index = Arc::new(read.await?);
    *cell = Some((Instant::now(), index.clone()));
    Ok(index)
}

async fn read_nodes(catalog: &Catalog<'_>) -> Result<Index, ViewError> {
    let mut client =
        CatalogClient::new(catalog.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let reply = client
        .list_nodes(catalog.meta.request(ListNodesRequest::default()))
        .await;
    Ok(nodes(
        reply
            .map_err(|status| ViewError::of(catalog.datacenter, &status))?
            .into_inner()
            .nodes,
    ))
}

async fn read_failed(catalog: &Catalog<'_>) -> Result<Failed, ViewError> {
    let mut client =
        HealthClient::new(catalog.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let request = ChecksInStateRequest {
        state: "critical".to_owned(),
        ..ChecksInStateRequest::default()
    };
    let reply = client.checks_in_state(catalog.meta.request(request)).await;
    let reply = reply.map_err(|status| ViewError::of(catalog.datacenter, &status))?;
    Ok(Failed::of(reply.into_inner().checks))
}

async fn read_services(
    catalog: &Catalog<'_>,
    names: impl Future<Output = Result<ViewValue<NamesView>, ViewError>>,
) -> Result<Index, ViewError> {
    let names = names.await?;
    let mut index = Index::new();
    let names: Vec<String> = names
        .value
        .iter()
        .take(MAX_SERVICES)
        .map(ToString::to_string)
        .collect();
    let mut replies = futures::stream::iter(names)
        .map(|service| {
            let mut client = CatalogClient::new(catalog.channel.clone())
                .max_decoding_message_size(MAX_MESSAGE_BYTES);
            let request = catalog.meta.request(ServiceNodesRequest {
                service,
                ..ServiceNodesRequest::default()
            });
            async move { client.service_nodes(request).await }
        })
        .buffer_unordered(MAX_CONCURRENT_CALLS);
    while let Some(reply) = replies.next().await {
        let reply = reply.map_err(|status| ViewError::of(catalog.datacenter, &status))?;
        add(&mut index, reply.into_inner().instances);
    }
    Ok(index)
}
