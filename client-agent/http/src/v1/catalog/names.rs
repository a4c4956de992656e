//! Reads the names and tags of the services in one datacenter's catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::views::view::NamesView;
use causeway_api::filter_fields;
use causeway_api::render::ServiceNodeJson;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{InventoryRequest, ListServicesRequest, ServicesReply};
use causeway_proto::meta::ResponseMeta;
use serde_json::json;

use crate::call::coalesce::QueryKey;
use crate::call::responses::cached::{self, Fetch};
use crate::call::{Call, MAX_RESPONSE_BYTES, headed, once, read};
use crate::message::failure::Failure;
use crate::message::filter::Filter;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// Timeout of the blocking query that refreshes a cached list.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(30);

/// The conditions of a request for the list.
pub(super) struct Conditions {
    node_meta: BTreeMap<String, String>,
    by_name: Option<Filter>,
    by_instance: Option<Filter>,
}

impl Conditions {
    pub(super) fn new(call: &Call<'_>, mut filter: Option<Filter>) -> Result<Self, Failure> {
        let by_name = filter.take_if(|filter| filter.check(&filter_fields::SERVICE_NAME).is_ok());
        // Consul 1.8 does not filter this list, and its clients send the filter for `health/service`,
        // which they read next. Such a filter is ignored.
        if let Some(other) = &filter
            && let Err(unknown) = other.check(&filter_fields::SERVICE_NODE)
        {
            other
                .check(&filter_fields::SERVICE_HEALTH)
                .or(Err(unknown))?;
            filter = None;
        }
        Ok(Self {
            node_meta: call.params.node_meta(),
            by_name,
            by_instance: filter,
        })
    }

    pub(super) fn admit_name(&self, name: &str) -> bool {
        self.by_name
            .as_ref()
            .is_none_or(|filter| filter.matches(&json!({ "ServiceName": name })))
    }

    pub(super) fn admit(&self, instance: &ServiceNodeJson<'_>) -> bool {
        self.node_meta
            .iter()
            .all(|(key, value)| instance.0.meta.get(key) == Some(value))
            && self
                .by_instance
                .as_ref()
                .is_none_or(|filter| filter.matches(&json!(instance)))
    }
}

/// Names with their tags.
pub(super) type Tagged = BTreeMap<String, Vec<String>>;

/// The list of a datacenter, before a filter by name.
pub(super) struct Names {
    found: Arc<(ServicesReply, ResponseMeta)>,
    options: Options,
    /// Set if the cache was asked: the age of its entry, if it had one.
    cached: Option<Option<Duration>>,
}

impl Names {
    pub(super) fn index(&self) -> u64 {
        self.found.1.index.max(1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &String> {
        self.found.0.services.keys()
    }

    /// The response, with further names.
    pub(super) fn reply(
        &self,
        call: &Call<'_>,
        conditions: &Conditions,
        further: &Tagged,
    ) -> Result<Reply, Failure> {
        let own = self
            .found
            .0
            .services
            .iter()
            .map(|(name, tags)| (name, &tags.values));
        let all = BTreeMap::from_iter(
            own.chain(further)
                .filter(|(name, _)| conditions.admit_name(name)),
        );
        let reply = headed(call.json(&all)?, &self.found.1, &self.options);
        Ok(match self.cached {
            Some(age) => cached::headed(reply, age),
            None => reply,
        })
    }
}

/// The services with an instance that meets the conditions.
async fn by_instance(
    call: &Call<'_>,
    options: &mut Options,
    conditions: &Conditions,
) -> Result<(ServicesReply, ResponseMeta), Failure> {
    let request = InventoryRequest {
        node: String::new(),
        counts: false,
        ..InventoryRequest::default()
    };
    options.meta.filter = call.filter_text();
    let (reply, answer) = read!(call, options, CatalogClient<_>, inventory, request)?;
    let rendering = call.rendering(&options.meta);
    let mut found: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
    for row in &reply.nodes {
        let Some(node) = &row.node else { continue };
        for service in &row.services {
            if conditions.admit(&ServiceNodeJson(node, service, rendering)) {
                found
                    .entry(&service.name)
                    .or_default()
                    .extend(&service.tags);
            }
        }
    }
    let mut list = ServicesReply::default();
    for (name, tags) in found {
        list.services
            .entry(name.clone())
            .or_default()
            .values
            .extend(tags.into_iter().cloned());
    }
    Ok((list, answer))
}

fn has(names: &NamesView, name: &str) -> bool {
    names.find(&name.to_lowercase()).is_some()
}

/// Whether a cached list has other services than the view of all names.
fn differs(list: &ServicesReply, names: &NamesView, conditions: &Conditions) -> bool {
    !list.services.keys().all(|name| has(names, name))
        || conditions.node_meta.is_empty() && list.services.len() < names.iter().count()
}

pub(super) async fn read_names(
    call: &Call<'_>,
    mut options: Options,
    conditions: &Conditions,
) -> Result<Names, Failure> {
    if conditions.by_instance.is_some() {
        let found = Arc::new(Box::pin(by_instance(call, &mut options, conditions)).await?);
        return Ok(Names {
            found,
            options,
            cached: None,
        });
    }
    let request = ListServicesRequest {
        node_meta: conditions.node_meta.clone(),
    };

    let permissions = match &call.ctx.resolver {
        _ if !options.cached || options.meta.min_index > 0 => None,
        Some(resolver) if call.ctx.acls.is_some() => {
            let reader = resolver.reader(options.meta.token.as_deref()).await;
            reader.permissions_version()
        }
        _ if call.ctx.acls.is_none() => Some(0),
        _ => None,
    };
    if let Some(permissions) = permissions {
        // Refreshes do not belong to the trace of this request.
        let meta = causeway_proto::meta::Meta {
            trace: None,
            ..options.meta.clone()
        };
        // A cached list must not outlive the right to read it, so its key has the token's version.
        let variant = format!(
            "{permissions} {:?} {:?} {:?}",
            meta.datacenter, meta.consistency, request.node_meta
        );
        let key = QueryKey::of_cached("/v1/catalog/services", variant, meta.token.clone());
        let channel = call.channel();
        let fetch: Fetch = Arc::new(move |min_index| {
            // Bounded, so that a dead server is noticed.
            let wait = (min_index > 0).then_some(REFRESH_TIMEOUT);
            let meta = causeway_proto::meta::Meta {
                min_index,
                wait,
                ..meta.clone()
            };
            let mut client =
                CatalogClient::new(channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
            let request = meta.request(request.clone());
            Box::pin(async move { once(&meta, client.list_services(request)).await })
        });
        let resolver = if options.remote() {
            call.ctx.resolver.as_ref()
        } else {
            None
        };
        let stale_limit = resolver.map_or(Duration::MAX, |resolver| resolver.views().stale_limit());
        let get = |max_age| call.ctx.responses.services(&key, max_age, &fetch);
        let (mut found, mut age) = get(cached::max_age(call.headers, stale_limit)).await?;

        // A change of `exports` ends no blocking query, but the view of the names follows it.
        if let (Some(resolver), Some(datacenter)) = (resolver, &options.meta.datacenter)
            && let reader = resolver.reader(options.meta.token.as_deref()).await
            && let Some(names) = reader.known_names(datacenter).await
            && age.is_some()
            && differs(&found.0, &names.value, conditions)
        {
            let fresh = match names.age {
                None => get(Duration::ZERO).await.ok(),
                Some(_) => None,
            };
            (found, age) = fresh.unwrap_or_else(|| {
                let mut list = (*found).clone();
                list.0.services.retain(|name, _| has(&names.value, name));
                (Arc::new(list), age)
            });
        }
        return Ok(Names {
            found,
            options,
            cached: Some(age),
        });
    }
    let found = Arc::new(read!(
        call,
        &mut options,
        CatalogClient<_>,
        list_services,
        request
    )?);
    Ok(Names {
        found,
        options,
        cached: None,
    })
}
