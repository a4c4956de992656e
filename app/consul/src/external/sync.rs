//! Keeps the registered external services up to date.
#![allow(
    clippy::disallowed_methods,
    reason = "looks every two seconds, under deadlines"
)]

use std::time::{Duration, Instant};

use causeway_agent::views::Views;
use causeway_api::documents::catalog::{Node, NodeServices};
use causeway_proto::catalog;
use tonic::Status;

use super::{Entries, Remote, SOURCE, changes, entry, registered};
use crate::client::Consul;
use crate::read::Read;

/// Interval of comparisons, which read local views and send no queries.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which Consul's catalog is read again, since others may change it.
const CATALOG_READ_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the first view of a service.
const FIRST_VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the instances of these services registered in Consul's catalog, and removes earlier
/// registrations of others. Ends only if there is nothing to do.
pub async fn run(consul: Consul, views: Views, services: Vec<Remote>) {
    let mut current: Option<(Instant, Entries)> = None;
    let mut last_error = String::new();
    loop {
        let known = current
            .take()
            .filter(|(read, _)| read.elapsed() < CATALOG_READ_INTERVAL);
        match sync_once(&consul, &views, &services, known).await {
            Ok(_) if services.is_empty() => return,
            Ok(now) => {
                current = Some(now);
                last_error.clear();
            }
            Err(error) if services.is_empty() || error.message() == last_error => {}
            Err(error) => {
                last_error = error.message().to_owned();
                tracing::warn!(
                    error = last_error,
                    "Consul's catalog does not hold all of gateway.consul_services; \
                     gateway.consul_token needs node:write and service:write"
                );
            }
        }
        tokio::time::sleep(SYNC_INTERVAL).await;
    }
}

async fn sync_once(
    consul: &Consul,
    views: &Views,
    services: &[Remote],
    known: Option<(Instant, Entries)>,
) -> Result<(Instant, Entries), Status> {
    let (read, current) = match known {
        Some(known) => known,
        None => (Instant::now(), read(consul).await?),
    };

    let mut entries = Entries::new();
    for Remote {
        service,
        datacenter,
    } in services
    {
        match views
            .service(
                Some(datacenter),
                service,
                Instant::now() + FIRST_VIEW_TIMEOUT,
            )
            .await
        {
            Ok(view) => entries.extend(
                view.value
                    .instances
                    .iter()
                    .filter_map(|i| entry(datacenter, i)),
            ),
            // Currently unknown: keeps the registered instances.
            Err(error) => {
                tracing::debug!(service, datacenter, %error, "no view of an external service");
                let is_it = |name: &str| name.eq_ignore_ascii_case(service);
                let same = current.iter().filter(|(_, entry)| {
                    entry.datacenter == *datacenter
                        && entry.service.as_ref().is_some_and(|s| is_it(&s.name))
                });
                entries.extend(same.map(|(key, entry)| (key.clone(), entry.clone())));
            }
        }
    }

    for (path, body) in changes(&current, &entries) {
        consul.put(path, &body).await?;
        tracing::info!(path, node = %body["Node"], "changed an external service in Consul's catalog");
    }
    Ok((read, entries))
}

/// Reads the entries registered earlier.
async fn read(consul: &Consul) -> Result<Entries, Status> {
    let ours =
        Read::catalog("/v1/catalog/nodes").with("node-meta", &format!("{}:{}", SOURCE.0, SOURCE.1));
    let nodes: Vec<Node> = consul.get(&ours).await?;
    let mut current = Entries::new();
    for node in nodes.into_iter().map(catalog::Node::from) {
        let found: NodeServices = consul
            .get(&Read::node("/v1/catalog/node/", &node.name))
            .await?;
        let services: Vec<catalog::Service> =
            found.services.into_values().map(Into::into).collect();
        current.extend(registered(&node, &services));
    }
    Ok(current)
}
