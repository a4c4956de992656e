//! Keeps the registered external services up to date.
#![allow(clippy::disallowed_methods, reason = "looks every two seconds, under deadlines")]

use std::time::{Duration, Instant};

use causeway_agent::views::Views;
use causeway_api::documents::catalog::{Node, NodeServices};
use causeway_proto::catalog;
use causeway_proto::meta::Meta;
use causeway_util::percent::encode as escape;
use tonic::Status;

use super::{Entries, Remote, SOURCE, changes, entry, registered};
use crate::client::{Answer, Consul, Query};

/// Interval of comparisons, which read local views and send no queries.
const EVERY: Duration = Duration::from_secs(2);
/// Interval at which Consul's catalog is read again, since others may change it.
const READ_EVERY: Duration = Duration::from_secs(60);
/// Timeout for the first view of a service.
const PATIENCE: Duration = Duration::from_secs(5);

/// Keeps the instances of these services registered in Consul's catalog, and removes earlier registrations of others. Ends only if there
/// is nothing to do.
pub async fn keep(consul: Consul, views: Views, wanted: Vec<Remote>) {
    let mut held: Option<(Instant, Entries)> = None;
    let mut complaint = String::new();
    loop {
        let known = held.take().filter(|(read, _)| read.elapsed() < READ_EVERY);
        match round(&consul, &views, &wanted, known).await {
            Ok(_) if wanted.is_empty() => return,
            Ok(now) => {
                held = Some(now);
                complaint.clear();
            }
            Err(error) if wanted.is_empty() || error.message() == complaint => {}
            Err(error) => {
                complaint = error.message().to_owned();
                tracing::warn!(
                    error = complaint,
                    "Consul's catalog does not hold all of gateway.consul_services; gateway.consul_token needs node:write and service:write"
                );
            }
        }
        tokio::time::sleep(EVERY).await;
    }
}

async fn round(
    consul: &Consul,
    views: &Views,
    wanted: &[Remote],
    known: Option<(Instant, Entries)>,
) -> Result<(Instant, Entries), Status> {
    let (read, held) = match known {
        Some(known) => known,
        None => (Instant::now(), read(consul).await?),
    };
    let mut entries = Entries::new();
    for Remote { service, datacenter } in wanted {
        match views.service(Some(datacenter), service, Instant::now() + PATIENCE).await {
            Ok(view) => entries.extend(view.value.instances.iter().filter_map(|i| entry(datacenter, i))),
            // Currently unknown: keeps the registered instances.
            Err(error) => {
                tracing::debug!(service, datacenter, %error, "no view of an external service");
                let is_it = |name: &str| name.eq_ignore_ascii_case(service);
                let same = held.iter().filter(|(_, entry)| {
                    entry.datacenter == *datacenter && entry.service.as_ref().is_some_and(|s| is_it(&s.name))
                });
                entries.extend(same.map(|(key, entry)| (key.clone(), entry.clone())));
            }
        }
    }
    for (path, body) in changes(&held, &entries) {
        consul.put(path, &body).await?;
        tracing::info!(path, node = %body["Node"], "changed an external service in Consul's catalog");
    }
    Ok((read, entries))
}

/// Reads the entries registered earlier.
async fn read(consul: &Consul) -> Result<Entries, Status> {
    let ours = Query::default().add("node-meta", &format!("{}:{}", SOURCE.0, SOURCE.1));
    let nodes: Answer<Vec<Node>> = consul.get("/v1/catalog/nodes", ours, &Meta::default()).await?;
    let mut held = Entries::new();
    for node in nodes.is.into_iter().map(catalog::Node::from) {
        let path = format!("/v1/catalog/node/{}", escape(&node.name, false));
        let found: Answer<NodeServices> = consul.get(&path, Query::default(), &Meta::default()).await?;
        let services: Vec<catalog::Service> = found.is.services.into_values().map(Into::into).collect();
        held.extend(registered(&node, &services));
    }
    Ok(held)
}
