//! Reads the instances of one service with their health: from a view if that can answer, and from a
//! server otherwise.
#![allow(clippy::disallowed_methods, reason = "the jitter of blocking queries")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::views::{Inputs, Views};
use causeway_proto::health::ServiceHealthReply;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::meta::{Consistency, ResponseMeta};

use crate::call::read;
use crate::call::view::{self, Found, Read, now};
use crate::message::failure::Failure;
use crate::message::params::Options;

/// The shortest wait of a blocking query; zero would mean the default.
const MIN_WAIT: Duration = Duration::from_millis(1);
/// Pause between reads while a server and the agent's view disagree on whether there is a leader.
const RECHECK_DELAY: Duration = Duration::from_secs(2);

impl Read<'_> {
    /// The instances. With an index, this waits until they change, or until `end`.
    pub(super) async fn instances(mut self, end: Instant) -> Result<Found, Failure> {
        let is_blocking = self.options.meta.min_index > 0;
        let left = || end.saturating_duration_since(now());
        // Clients that began together must not time out together, so the servers add as much.
        let jitter = || left().mul_f64(rand::random::<f64>() / 16.0);
        if let Some(found) = self
            .ask_view(if is_blocking { end + jitter() } else { end })
            .await
        {
            return Ok(found);
        }
        if is_blocking {
            self.options.meta.wait = Some(left().max(MIN_WAIT));
        }
        // Boxed to keep the future of a query that waits on a view small.
        Box::pin(self.ask_servers()).await
    }

    async fn ask_servers(&self) -> Result<Found, Failure> {
        let result = tokio::select! {
            result = self.ask_server(self.options.clone()) => result,
            () = self.until_corrected() => Box::pin(self.ask_server(self.without_wait())).await,
        };
        match result {
            Ok(found) => {
                self.keep_for_outage();
                Ok(found)
            }
            Err(failure) => Box::pin(self.last_known(failure)).await,
        }
    }

    fn without_wait(&self) -> Options {
        let mut options = self.options.clone();
        options.meta.min_index = 0;
        options
    }

    /// The agent's views, if the read is of its own datacenter.
    fn local_views(&self) -> Option<&Views> {
        let resolver = self.call.ctx.resolver.as_ref()?;
        (!self.options.remote()).then(|| resolver.views())
    }

    async fn ask_server(&self, mut options: Options) -> Result<Found, Failure> {
        // The agent may correct the health in a stale local list, and compares the lists of a
        // failover with its views. Both need all instances.
        if !self.is_chosen && (options.remote() || options.meta.consistency != Consistency::Stale) {
            options.meta.filter = self.call.filter_text();
        }
        let (mut reply, mut answer) = self.call_server(&mut options).await?;
        // The view of a service that does not exist has the index of all names.
        let older = view::for_leader_if_older(
            self.call,
            &self.request.service,
            (&options, &answer),
            |live| {
                if live.value.instances.is_empty() {
                    0
                } else {
                    live.index
                }
            },
        );
        if let Some(mut options) = older
            && let Ok(newer) = Box::pin(self.call_server(&mut options)).await
        {
            (reply, answer) = newer;
        }
        let frozen = self.local_views().filter(|_| !answer.known_leader);
        Ok(Found {
            corrections: frozen.map_or(0, |views| views.correct(&mut reply.instances)),
            instances: reply.instances.into_iter().map(Arc::new).collect(),
            answer,
            consistency: options.meta.consistency,
            ..Found::default()
        })
    }

    /// Asks a server in this process if its data is as fresh as requested, and otherwise any.
    async fn call_server(
        &self,
        options: &mut Options,
    ) -> Result<(ServiceHealthReply, ResponseMeta), Failure> {
        if let Some(memory) = self.call.ctx.in_process()
            && let Some((reply, answer)) = memory.service_health(&options.meta, &self.request).await
            && options
                .max_stale
                .is_none_or(|max| answer.last_contact <= max)
        {
            return Ok((reply, answer));
        }
        read!(
            self.call,
            options,
            HealthClient<_>,
            service_health,
            &self.request
        )
    }

    /// Completes when a query that blocks at a server would get other corrections than its client has
    /// seen. The catalog is read once for as long as it is frozen, since servers without a leader
    /// must not get further requests.
    async fn until_corrected(&self) {
        let meta = &self.options.meta;
        // Other reads fail without a leader.
        let applies = meta.consistency == Consistency::Stale || self.corrections != 0;
        let Some(views) = self.local_views().filter(|_| applies && meta.min_index > 0) else {
            return std::future::pending().await;
        };
        let mut recorded = None;
        loop {
            let mut inputs = Inputs::default();
            let is_frozen = views.is_catalog_frozen(&mut inputs);
            recorded = recorded.filter(|_| is_frozen);
            if recorded.is_none() && (is_frozen || self.corrections != 0) {
                let mut options = self.without_wait();
                options.meta.consistency = Consistency::Stale;
                match Box::pin(self.call_server(&mut options)).await {
                    Ok((reply, answer)) if !answer.known_leader => recorded = Some(reply.instances),
                    Ok(_) if self.corrections != 0 => return,
                    _ => {}
                }
                inputs.expire_at(now() + RECHECK_DELAY);
            }
            if recorded
                .clone()
                .is_some_and(|mut all| views.correct(&mut all) != self.corrections)
            {
                return;
            }
            inputs.changed().await;
        }
    }
}
