//! `/v1/catalog/services`: the catalog's names, and those that entries with `Listed` add.
//!
//! A service that stops cleanly leaves the catalog. Load balancers would then stop asking for it,
//! although another datacenter answers.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use causeway_agent::resolver::runtime::{ListedService, Reader, Resolver};
use causeway_agent::views::{Inputs, ViewError};
use causeway_api::render::{Rendering, ServiceNodeJson};
use futures::StreamExt;

use super::names::{Conditions, Names, Tagged, read_names};
use crate::call::Call;
use crate::call::epochs::{self, Asked, Watcher, fingerprint, has_epoch};
use crate::call::view::now;
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// Maximum number of names that are looked up at the same time.
const MAX_CONCURRENT: usize = 256;
/// Timeout for the first rules of an agent whose servers answer.
const RULES_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which changes of the added services are collected, since most leave the list as it is.
const BATCH_DELAY: Duration = Duration::from_millis(250);

/// The names that the agent adds to a list.
#[derive(Default)]
struct Additions {
    names: Tagged,
    /// Why some may be missing.
    error: Option<ViewError>,
    inputs: Inputs,
    /// The result for each name that was looked up, so that only those that change are read again.
    lookups: Lookups,
}

type Lookups = BTreeMap<String, (Option<(String, Vec<String>)>, Inputs)>;

struct List<'a> {
    call: &'a Call<'a>,
    conditions: &'a Conditions,
    resolver: &'a Resolver,
    reader: Reader,
}

pub(crate) async fn services(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let conditions = &Conditions::new(call, options.filter.take())?;
    let of_catalog = async || {
        read_names(call, options.clone(), conditions)
            .await?
            .reply(call, conditions, &Tagged::new())
    };
    let Some(resolver) = call
        .ctx
        .resolver
        .as_ref()
        .filter(|_| call.params.get("dc").is_empty())
    else {
        return of_catalog().await;
    };

    // A client that has an index with an epoch keeps getting them, so that they do not fall.
    if !has_epoch(options.meta.min_index) {
        let plain = async {
            let reply = of_catalog().await?;
            resolver.require_rules(now() + RULES_TIMEOUT).await?;
            Ok(reply)
        };
        tokio::select! {
            biased;
            () = until_listing(resolver) => {}
            reply = plain => return reply,
        }
    }
    let reader = resolver.reader(options.meta.token.as_deref()).await;
    let list = List {
        call,
        conditions,
        resolver,
        reader,
    };
    Box::pin(list.answer(&options)).await
}

async fn until_listing(resolver: &Resolver) {
    loop {
        let mut rules = Inputs::default();
        if resolver.lists_names(&mut rules) {
            return;
        }
        rules.changed().await;
    }
}

impl List<'_> {
    async fn answer(&self, options: &Options) -> Result<Reply, Failure> {
        let watcher = Watcher {
            call: self.call,
            meta: &options.meta,
        };
        let end = self.call.now + options.meta.wait_time(0.0);
        let read = |index| {
            let mut options = options.clone();
            options.meta.min_index = index;
            // Calls count milliseconds, and 0 means the default.
            let left = end
                .saturating_duration_since(now())
                .max(Duration::from_millis(1));
            options.meta.wait = (index > 0).then_some(left);
            read_names(self.call, options, self.conditions)
        };
        let mut own = read(0).await?;
        self.resolver.require_rules(now() + RULES_TIMEOUT).await?;
        let mut has_waited = false;
        loop {
            let added = self.additions(&own, Lookups::new()).await;
            let asked = Asked {
                index: options.meta.min_index,
                epoch: self.resolver.rules().first_epoch,
                is_diverted: true,
                target: None,
            };
            let seen = watcher.seen(&asked);
            let list = epochs::List {
                index: own.index(),
                additions: Some(fingerprint(&added.names)),
                ..epochs::List::default()
            };
            if has_waited || seen.index < list.index || seen.additions != list.additions {
                let reply = own.reply(self.call, self.conditions, &added.names)?;
                let reply = watcher.finish(reply, (&asked, seen), list, end).await;
                return Ok(match added.error.filter(ViewError::is_transient) {
                    Some(error) => reply.reason(error.reason().as_str()),
                    None => reply,
                });
            }
            own = tokio::select! {
                changed = read(seen.index) => changed?,
                // The servers check the token again.
                () = self.until_changed(&own, added) => read(0).await?,
            };
            has_waited = true;
        }
    }

    async fn until_changed(&self, own: &Names, mut last: Additions) {
        loop {
            last.inputs.changed().await;
            tokio::time::sleep(BATCH_DELAY).await;
            let next = self.additions(own, last.lookups).await;
            if next.names != last.names {
                return;
            }
            last = next;
        }
    }

    async fn additions(&self, own: &Names, mut known: Lookups) -> Additions {
        let mut added = Additions::default();
        if !self.resolver.lists_names(&mut added.inputs) {
            return added;
        }
        let mut missing;
        (missing, added.error) = self.reader.listed_names(&mut added.inputs).await;
        for name in own.iter() {
            missing.remove(&name.to_lowercase());
        }
        known.retain(|name, (_, inputs)| inputs.are_current(now()) && missing.remove(name));
        let lookups = missing.into_iter().map(|name| async move {
            let mut inputs = Inputs::default();
            let found = self.reader.listed_service(&name, &mut inputs).await;
            (name, found, inputs)
        });
        let mut lookups = futures::stream::iter(lookups).buffer_unordered(MAX_CONCURRENT);
        while let Some((name, found, inputs)) = lookups.next().await {
            let found = found.unwrap_or_else(|error| {
                added.error = Some(error);
                None
            });
            let entry = found.and_then(|found| self.entry(&name, &found));
            known.insert(name, (entry, inputs));
        }
        for (entry, inputs) in known.values() {
            added.inputs.extend(inputs);
            added
                .names
                .extend(entry.clone().filter(|(name, _)| self.reader.may_list(name)));
        }
        added.lookups = known;
        added
    }

    /// The name as it is registered, with the tags of the instances that meet the conditions.
    fn entry(&self, name: &str, target: &ListedService) -> Option<(String, Vec<String>)> {
        let rendering = Rendering {
            datacenter: &target.datacenter,
            translate: false,
            virtual_address: None,
        };
        let rows = target.instances.iter().filter_map(|one| {
            Some(ServiceNodeJson(
                one.node.as_ref()?,
                one.service.as_ref()?,
                rendering,
            ))
        });
        let services = Vec::from_iter(
            rows.filter(|row| self.conditions.admit(row))
                .map(|row| row.1),
        );
        // A redirect leads to another name.
        let registered =
            Some(&*services.first()?.name).filter(|other| other.to_lowercase() == name);
        let tags = BTreeSet::from_iter(services.iter().flat_map(|service| &service.tags));
        Some((
            registered.unwrap_or(name).to_owned(),
            tags.into_iter().cloned().collect(),
        ))
    }
}
