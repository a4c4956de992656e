//! Service `Queries`.

pub(crate) mod failover;
pub(crate) mod select;
pub(crate) mod template;
#[cfg(test)]
mod tests;
pub(crate) mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use causeway_proto::access::DerivedToken;
use causeway_proto::command::command::Command;
use causeway_proto::drain::kept_percent;
use causeway_proto::imports::is_imported;
use causeway_proto::meta::Meta;
use causeway_proto::query::queries_server::Queries;
use causeway_proto::query::{
    ApplyReply, ApplyRequest, ExecuteRemoteRequest, ExecuteReply, ExecuteRequest, ExplainReply,
    GetRequest, InstanceId, ListRequest, PreparedQuery, QueriesReply, Verb,
};
use causeway_proto::rejection::Reason;
use causeway_util::uuid::v4_from_bits;
use failover::{candidates, time_for};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tonic::{Request, Response, Status};

use super::{Log, Service, call_id, publishers, time_left};
use crate::access::neighbour::Neighbour;
use crate::replicate::queries::{lends_to_all, prepare_copy};
use crate::store::query::is_template;
use crate::store::{State, Topic};

/// Timeout for an execution, including failover.
const EXECUTION_TIMEOUT: Duration = Duration::from_secs(9);
/// Timeout for the failover of a drained datacenter, which has an answer of its own.
const DRAINED_FAILOVER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Consul's text for an invalid ID.
const BAD_ID: &str = "failed prepared query lookup: index error: UUID must be 36 characters";
const NOT_FOUND: &str = "Query not found";

fn not_there(id: &str) -> Status {
    Reason::Refused.status(format!("Cannot modify non-existent prepared query: '{id}'"))
}

impl<L: Log> Service<L> {
    /// Finds a query by ID or name, and renders its template.
    fn resolved(&self, id_or_name: &str) -> Result<PreparedQuery, Status> {
        let query = self.store.state().resolve_query(id_or_name);
        let query = query.ok_or_else(|| Reason::NotFound.status(NOT_FOUND))?;
        if is_template(&query) && query.id == id_or_name {
            return Err(Reason::Refused
                .status("prepared query templates can only be resolved up by name, not by ID"));
        }
        template::render(&query, id_or_name)
            .map_err(|error| Reason::Refused.status(error.to_string()))
    }

    /// Name of the node with this address; empty: none.
    fn node_at(&self, ip: &str) -> String {
        if ip.is_empty() {
            return String::new();
        }
        let nodes = self.store.state().nodes(&Default::default()).0;
        nodes
            .iter()
            .find(|node| node.address == ip)
            .map(|node| node.name.clone())
            .unwrap_or_default()
    }

    /// Executes a query in this datacenter. Instances near the given node come first.
    fn execute_here(
        &self,
        query: &PreparedQuery,
        limit: i64,
        near: &str,
        failed: &[InstanceId],
    ) -> ExecuteReply {
        let service = query.service.clone().unwrap_or_default();
        // Tags are compared below, since a query may exclude some.
        let state = self.store.state();
        let (instances, _) = state.service_health(&service.service, &[], &Default::default());
        let seed = (self.random)() as u64;
        let mut instances = select::select(&service, instances, &mut SmallRng::seed_from_u64(seed));
        let failed: BTreeSet<_> = failed.iter().map(|id| (&id.node, &id.service_id)).collect();
        instances.retain(|one| !failed.contains(&(&one.node.name, &one.service.id)));
        state.sort_by_distance(near, &mut instances, |i| &i.node.name);
        select::prefer_local_instance(&mut instances, near);
        select::limit(&mut instances, limit);
        ExecuteReply {
            instances: instances
                .iter()
                .map(|instance| instance.to_message())
                .collect(),
            service: service.service,
            dns_ttl: query.dns_ttl.clone(),
            datacenter: self.datacenter.clone(),
            ..ExecuteReply::default()
        }
    }

    /// Executes a query in the datacenters of its failover, one after the other.
    async fn fail_over(
        &self,
        meta: &Meta,
        left: Duration,
        query: PreparedQuery,
        limit: i64,
        here: ExecuteReply,
        avoided: &[String],
    ) -> ExecuteReply {
        let failover = query
            .service
            .as_ref()
            .and_then(|s| s.failover.clone())
            .unwrap_or_default();
        if failover == Default::default() {
            return here;
        }

        let left = if here.instances.is_empty() {
            left
        } else {
            left.min(DRAINED_FAILOVER_TIMEOUT)
        };
        let clock = publishers::deadline(left);
        // Unresponsive gateways must not use up the datacenters' time.
        let response = tokio::time::timeout(time_for(left, false), self.log.others());
        let mut known = response.await.ok().flatten();
        let is_avoided = |dc: &String| avoided.iter().any(|name| name.eq_ignore_ascii_case(dc));
        if let Some(known) = &mut known {
            // Drained datacenters must not use up `NearestN`.
            known.sort_by_key(is_avoided);
        }
        let mut order = candidates(&failover, known.as_deref(), &self.datacenter);
        let service = query
            .service
            .as_ref()
            .map_or("", |lookup| lookup.service.as_str());
        let in_force = self.exports.in_force();
        order.retain(|dc| is_imported(in_force.imports.as_ref(), dc, service));
        // A drained datacenter is used only if no other has an instance, and this one goes first.
        order.sort_by_key(is_avoided);
        order.retain(|dc| here.instances.is_empty() || !is_avoided(dc));

        // Without the gateways' list the nearest datacenters are unknown.
        let mut failed = known.is_none();
        let mut failovers = 0;
        // The token is only sent with the call. That of a copied query was derived for this
        // datacenter and is invalid elsewhere: the others get the secrets that the original's
        // datacenter derived for them.
        let own = Some(&query.token)
            .filter(|token| !token.is_empty() && DerivedToken::parse(token).is_none());
        let lent = |dc: &str| {
            let lent = query.lent.get(&dc.to_ascii_lowercase())?;
            DerivedToken::from_bytes(lent).map(|lent| lent.to_text())
        };
        let sent = PreparedQuery {
            token: String::new(),
            lent: BTreeMap::new(),
            ..query.clone()
        };

        for (at, dc) in order.iter().enumerate() {
            let time = time_for(clock.left(), at + 1 == order.len());
            if time.is_zero() {
                failed = true;
                break;
            }
            failovers += 1;

            let execute_remotely = |token: Option<String>, time: Duration| {
                let meta = Meta {
                    datacenter: Some(dc.clone()),
                    token,
                    hops: meta.hops + 1,
                    consistency: meta.consistency,
                    // The other datacenter must apply the original caller's rights.
                    from: meta.from.clone(),
                    trace: meta.trace,
                    ..Meta::default()
                };
                let request = ExecuteRemoteRequest {
                    query: Some(sent.clone()),
                    limit,
                };
                async move { self.log.execute_remote(&meta, request, time).await }
            };

            let lent = lent(dc);
            let mut reply = execute_remotely(
                lent.clone()
                    .or_else(|| own.or(meta.token.as_ref()).cloned()),
                time,
            )
            .await;
            if lent.is_some()
                && reply
                    .as_ref()
                    .is_err_and(|status| Reason::from_status(status) == Reason::Denied)
            {
                // It has no copies of tokens, or runs an older release. Try the caller's own token.
                reply = execute_remotely(
                    meta.token.clone(),
                    time_for(clock.left(), at + 1 == order.len()),
                )
                .await;
            }

            match reply {
                Ok(reply) if !reply.instances.is_empty() => {
                    return ExecuteReply { failovers, ..reply };
                }
                Ok(_) => {}
                Err(status) => {
                    failed = true;
                    tracing::debug!(datacenter = %dc, error = status.message(), "cannot run a prepared query in another datacenter");
                }
            }
        }
        ExecuteReply {
            failovers,
            unreachable: failed && here.instances.is_empty(),
            ..here
        }
    }

    /// The drained datacenters that one execution of a query for this service avoids.
    fn avoided_for(&self, service: &str) -> Vec<String> {
        let drains = self.drains.active(&self.store.state());
        if drains.is_empty() {
            return Vec::new();
        }
        let percentile = (self.random)() % 100;
        let is_avoided = |name: &String| {
            kept_percent(&drains, name, service).is_some_and(|kept| percentile >= kept.into())
        };
        drains
            .iter()
            .map(|drain| drain.datacenter.clone())
            .filter(is_avoided)
            .collect()
    }
}

/// A query for clients, without the secrets for its failover.
fn for_clients(query: &PreparedQuery) -> PreparedQuery {
    PreparedQuery {
        lent: BTreeMap::new(),
        ..query.clone()
    }
}

#[tonic::async_trait]
impl<L: Log> Queries for Service<L> {
    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ApplyReply>, Status> {
        let call = call_id(&request);
        let mut request = request.into_inner();
        let verb = request.verb();
        let mut query = request.query.take().unwrap_or_default();
        let state = self.store.state();
        query.origin.clear();
        query.lent.clear();

        let copied = state
            .query(&query.id)
            .0
            .filter(|old| !old.origin.is_empty());
        if let (Verb::Update | Verb::Delete, Some(old)) = (verb, copied) {
            return Err(Reason::Refused.status(format!(
                "prepared query {:?} is copied from {} (replicate_prepared_queries): change it there, with ?dc={}",
                old.name, old.origin, old.origin
            )));
        }

        match verb {
            Verb::Create if !query.id.is_empty() => {
                return Err(
                    Reason::Refused.status("ID must be empty when creating a new prepared query")
                );
            }
            Verb::Create => {
                let id = match call {
                    // A chosen idempotency key must not replace an existing query with that ID.
                    Some(named) => Some(v4_from_bits(named.id))
                        .filter(|id| state.query(id).0.is_none() || self.is_retry(call)),
                    None => (0..4)
                        .map(|_| v4_from_bits((self.random)()))
                        .find(|id| state.query(id).0.is_none()),
                };
                query.id =
                    id.ok_or_else(|| Reason::Internal.status("no free query ID found; try again"))?;
            }
            Verb::Update | Verb::Delete if query.id.len() != 36 => {
                return Err(
                    Reason::Refused.status(format!("Prepared Query lookup failed: {BAD_ID}"))
                );
            }
            Verb::Update | Verb::Delete
                if state.query(&query.id).0.is_none() && !self.is_retry(call) =>
            {
                return Err(not_there(&query.id));
            }
            Verb::Update | Verb::Delete => {}
            Verb::Unspecified => {
                return Err(Reason::Invalid.status("Unknown prepared query operation"));
            }
        }

        if DerivedToken::parse(&query.token).is_some() {
            let text = "the Token of a copied query holds in this datacenter alone: give the query a token of its own";
            return Err(Reason::Refused.status(text));
        }
        if verb != Verb::Delete {
            validate::check(&query).map_err(|error| Reason::Refused.status(error.to_string()))?;
        }

        let id = query.id.clone();
        request.query = Some(query);
        self.write(call, Command::Query(request)).await?;
        Ok(Response::new(ApplyReply { id }))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<QueriesReply>, Status> {
        let id = &request.get_ref().id;
        if id.len() != 36 {
            return Err(Reason::Refused.status(BAD_ID));
        }
        self.read_part(&request, &[Topic::Queries], |state| {
            let (query, index) = state.query(id);
            (
                QueriesReply {
                    queries: query.iter().map(|query| for_clients(query)).collect(),
                },
                index,
            )
        })
        .await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<QueriesReply>, Status> {
        let remote_caller = request
            .extensions()
            .get::<Neighbour>()
            .filter(|_| request.get_ref().copies);
        let successor = |state: &State| {
            let primary = state.promoted().map(|record| record.datacenter.clone());
            primary.filter(|primary| *primary != self.datacenter)
        };
        let mut response = self
            .read(&request, &[Topic::Queries], |state| {
                let (queries, index) = state.queries();
                let mut queries: Vec<_> = queries.iter().map(|query| for_clients(query)).collect();
                if remote_caller.is_some() {
                    let successor = successor(state);
                    for query in &mut queries {
                        // The next primary catches up with the queries that were handed to it.
                        if successor.as_ref() == Some(&query.origin) {
                            query.origin.clear();
                        }
                    }
                }
                (QueriesReply { queries }, index)
            })
            .await?;

        if let Some(caller) = remote_caller {
            let queries = &mut response.get_mut().queries;
            // Listing all datacenters for each of them would cost a hub quadratic time.
            let known = if queries.iter().any(lends_to_all) {
                self.log.others().await.ok_or_else(|| {
                    Reason::Unreachable.status(format!(
                        "cannot replicate queries with NearestN, because no gateway of {} lists the datacenters; check its gateways",
                        self.datacenter
                    ))
                })?
            } else {
                Vec::new()
            };
            for query in queries {
                prepare_copy(query, &caller.datacenter, &known);
            }
        }

        // A replica must not take the queries of a former primary for complete. This is checked
        // last, since a promotion also ends the blocking queries that began before it.
        match (remote_caller, successor(&self.store.state())) {
            (Some(caller), Some(primary)) if caller.datacenter != primary => Err(Reason::Refused
                .status(format!(
                    "{primary} is the primary datacenter now: replicate prepared queries from there"
                ))),
            _ => Ok(response),
        }
    }

    async fn execute(
        &self,
        request: Request<ExecuteRequest>,
    ) -> Result<Response<ExecuteReply>, Status> {
        let headers = request.metadata().as_ref();
        let meta = Meta::read(headers);
        let left = time_left(headers).map_or(EXECUTION_TIMEOUT, |left| left.min(EXECUTION_TIMEOUT));
        let ExecuteRequest {
            id_or_name,
            limit,
            near,
            agent,
            ip,
            ignores_drains,
            failed,
        } = request.get_ref();
        let query = self.resolved(id_or_name)?;
        let near = match (
            near.as_str(),
            query.service.as_ref().map_or("", |service| &service.near),
        ) {
            ("", own) => own,
            (requested, _) => requested,
        };
        let near = match near {
            "_agent" => agent.clone(),
            "_ip" => self.node_at(ip),
            node => node.to_owned(),
        };
        let mut reply = self.execute_here(&query, *limit, &near, failed);
        let avoided = if *ignores_drains
            || reply
                .instances
                .iter()
                .any(causeway_proto::drain::stays_local)
        {
            Vec::new()
        } else {
            self.avoided_for(&reply.service)
        };
        // Reading the rest of a definition takes a permission of its own.
        let conditions = query
            .service
            .clone()
            .map(|service| causeway_proto::query::ServiceQuery {
                failover: None,
                near: String::new(),
                ..service
            });
        // A caller in another datacenter has named this one.
        let is_drained = meta.from.is_none() && avoided.contains(&self.datacenter);
        if reply.instances.is_empty() || is_drained {
            reply = self
                .fail_over(&meta, left, query, *limit, reply, &avoided)
                .await;
        }
        // The agent needs them to give the result a virtual address.
        reply.query = conditions;
        reply.is_steered = !avoided.is_empty() && reply.datacenter != self.datacenter;
        Ok(self.answer(1).response(reply))
    }

    async fn execute_remote(
        &self,
        request: Request<ExecuteRemoteRequest>,
    ) -> Result<Response<ExecuteReply>, Status> {
        let ExecuteRemoteRequest { query, limit } = request.into_inner();
        Ok(self
            .answer(1)
            .response(self.execute_here(&query.unwrap_or_default(), limit, "", &[])))
    }

    async fn explain(
        &self,
        request: Request<ExecuteRequest>,
    ) -> Result<Response<ExplainReply>, Status> {
        let query = self.resolved(&request.get_ref().id_or_name)?;
        Ok(self.answer(1).response(ExplainReply {
            query: Some(for_clients(&query)),
        }))
    }
}
