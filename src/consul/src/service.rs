//! Implements the gRPC services of a gateway that fronts Consul.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use causeway_api::documents::catalog::{
    Check, Node, NodeInventory, NodeServices, QueryResult, ServiceHealth, ServiceNode,
};
use causeway_api::documents::kv::Entry;
use causeway_api::documents::operator::{RaftConfiguration, RaftServer};
use causeway_proto::catalog::catalog_server::Catalog;
use causeway_proto::catalog::{self, StringList};
use causeway_proto::health::health_server::Health;
use causeway_proto::health::{
    ChecksInStateRequest, ChecksReply, NodeChecksRequest, ServiceChecksRequest, ServiceHealthReply,
    ServiceHealthRequest,
};
use causeway_proto::journal::{ChangesReply, ChangesRequest};
use causeway_proto::kv::kv_server::Kv;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::query::queries_server::Queries;
use causeway_proto::rejection::Reason;
use causeway_proto::status::status_server::Status as StatusMethods;
use causeway_proto::view::views_server::Views;
use causeway_proto::view::{SubscribeRequest, ViewEvent};
use causeway_proto::{kv, query, status};
use causeway_util::percent::encode as escape;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::client::{Consul, ConsulResponse, Query};
use super::health::matches_query;
use super::{refused, view};

/// Implements the generated service traits.
#[derive(Clone)]
pub(super) struct Service(pub(super) Arc<Consul>);

fn meta<Q>(request: &Request<Q>) -> Meta {
    Meta::read(request.metadata().as_ref())
}

fn all<T, U: From<T>>(list: Vec<T>) -> Vec<U> {
    list.into_iter().map(U::from).collect()
}

/// Adds `node-meta=key:value` for each pair.
fn node_meta<'a>(
    query: Query,
    params: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Query {
    params.into_iter().fold(query, |query, (key, value)| {
        query.add("node-meta", &format!("{key}:{value}"))
    })
}

fn path(of: &str, name: &str) -> String {
    format!("{of}{}", escape(name, false))
}

impl Service {
    fn refused<T>(&self) -> Result<Response<T>, Status> {
        Err(refused(&self.0.datacenter))
    }

    async fn checks(
        &self,
        path: &str,
        query: Query,
        meta: &Meta,
    ) -> Result<Response<ChecksReply>, Status> {
        let answer: ConsulResponse<Vec<Check>> = self.0.get(path, query, meta).await?;
        Ok(answer.response(|checks| ChecksReply {
            checks: all(checks),
        }))
    }

    fn entries(&self, list: Vec<Entry>) -> Result<Vec<kv::Entry>, Status> {
        let damaged =
            |e| Reason::Internal.status(format!("a key's value is not as Consul encodes it: {e}"));
        list.into_iter()
            .map(|entry| entry.try_into().map_err(damaged))
            .collect()
    }
}

#[tonic::async_trait]
impl Catalog for Service {
    async fn list_nodes(
        &self,
        request: Request<catalog::ListNodesRequest>,
    ) -> Result<Response<catalog::NodesReply>, Status> {
        let meta = meta(&request);
        let params = request.get_ref();
        let query = node_meta(
            Query::default().add_nonempty("near", &params.near),
            &params.node_meta,
        );
        let answer: ConsulResponse<Vec<Node>> =
            self.0.get("/v1/catalog/nodes", query, &meta).await?;
        Ok(answer.response(|nodes| catalog::NodesReply { nodes: all(nodes) }))
    }

    async fn list_services(
        &self,
        request: Request<catalog::ListServicesRequest>,
    ) -> Result<Response<catalog::ServicesReply>, Status> {
        let meta = meta(&request);
        let params = request.get_ref();
        let query = node_meta(Query::default(), &params.node_meta);
        let answer: ConsulResponse<HashMap<String, Option<Vec<String>>>> =
            self.0.get("/v1/catalog/services", query, &meta).await?;
        Ok(answer.response(|services| {
            let tags = |(name, tags): (String, Option<Vec<String>>)| {
                let mut values = tags.unwrap_or_default();
                values.sort();
                (name, StringList { values })
            };
            catalog::ServicesReply {
                services: services.into_iter().map(tags).collect(),
            }
        }))
    }

    async fn service_nodes(
        &self,
        request: Request<catalog::ServiceNodesRequest>,
    ) -> Result<Response<catalog::ServiceNodesReply>, Status> {
        let meta = meta(&request);
        let params = request.get_ref();
        let query = Query::default()
            .add_nonempty("near", &params.near)
            .add_each("tag", params.tags.iter().map(String::as_str));
        let query = node_meta(query, &params.node_meta);
        let answer: ConsulResponse<Vec<ServiceNode>> = self
            .0
            .get(&path("/v1/catalog/service/", &params.service), query, &meta)
            .await?;
        Ok(answer.response(|rows| catalog::ServiceNodesReply {
            instances: all(rows),
        }))
    }

    async fn node_services(
        &self,
        request: Request<catalog::NodeServicesRequest>,
    ) -> Result<Response<catalog::NodeServicesReply>, Status> {
        let path = path("/v1/catalog/node/", &request.get_ref().node);
        let answer: ConsulResponse<NodeServices> =
            self.0.get(&path, Query::default(), &meta(&request)).await?;
        Ok(answer.response(|found| catalog::NodeServicesReply {
            node: found.node.map(Into::into),
            services: found.services.into_values().map(Into::into).collect(),
        }))
    }

    async fn inventory(
        &self,
        request: Request<catalog::InventoryRequest>,
    ) -> Result<Response<catalog::InventoryReply>, Status> {
        let meta = meta(&request);
        let reply = |nodes| catalog::InventoryReply {
            nodes,
            counts: None,
        };
        if request.get_ref().node.is_empty() {
            let answer: ConsulResponse<Vec<NodeInventory>> = self
                .0
                .get("/v1/internal/ui/nodes", Query::default(), &meta)
                .await?;
            return Ok(answer.response(|nodes| reply(all(nodes))));
        }
        let path = path("/v1/internal/ui/node/", &request.get_ref().node);
        let answer: ConsulResponse<Option<NodeInventory>> =
            self.0.get(&path, Query::default(), &meta).await?;
        Ok(answer.response(|node| reply(node.into_iter().map(Into::into).collect())))
    }

    async fn datacenters(
        &self,
        _: Request<catalog::DatacentersRequest>,
    ) -> Result<Response<catalog::DatacentersReply>, Status> {
        Ok(Response::new(catalog::DatacentersReply {
            datacenters: vec![self.0.datacenter.clone()],
        }))
    }

    async fn register(
        &self,
        _: Request<catalog::RegisterRequest>,
    ) -> Result<Response<catalog::WriteReply>, Status> {
        self.refused()
    }

    async fn deregister(
        &self,
        _: Request<catalog::DeregisterRequest>,
    ) -> Result<Response<catalog::WriteReply>, Status> {
        self.refused()
    }

    async fn changes(&self, _: Request<ChangesRequest>) -> Result<Response<ChangesReply>, Status> {
        self.refused()
    }

    async fn summary(
        &self,
        _: Request<catalog::SummaryRequest>,
    ) -> Result<Response<catalog::SummaryReply>, Status> {
        self.refused()
    }
}

#[tonic::async_trait]
impl Health for Service {
    async fn service_health(
        &self,
        request: Request<ServiceHealthRequest>,
    ) -> Result<Response<ServiceHealthReply>, Status> {
        let meta = meta(&request);
        let params = request.get_ref();
        let query = Query::default()
            .add_nonempty("near", &params.near)
            .add_each("tag", params.tags.iter().map(String::as_str));
        let query = node_meta(query, &params.node_meta);
        let answer: ConsulResponse<Vec<ServiceHealth>> = self
            .0
            .get(&path("/v1/health/service/", &params.service), query, &meta)
            .await?;
        Ok(answer.response(|instances| ServiceHealthReply {
            instances: all(instances),
        }))
    }

    async fn node_checks(
        &self,
        request: Request<NodeChecksRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        self.checks(
            &path("/v1/health/node/", &request.get_ref().node),
            Query::default(),
            &meta(&request),
        )
        .await
    }

    async fn service_checks(
        &self,
        request: Request<ServiceChecksRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        let params = request.get_ref();
        let query = node_meta(
            Query::default().add_nonempty("near", &params.near),
            &params.node_meta,
        );
        self.checks(
            &path("/v1/health/checks/", &params.service),
            query,
            &meta(&request),
        )
        .await
    }

    async fn checks_in_state(
        &self,
        request: Request<ChecksInStateRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        let params = request.get_ref();
        let query = node_meta(
            Query::default().add_nonempty("near", &params.near),
            &params.node_meta,
        );
        self.checks(
            &path("/v1/health/state/", &params.state),
            query,
            &meta(&request),
        )
        .await
    }
}

#[tonic::async_trait]
impl Kv for Service {
    async fn get(
        &self,
        request: Request<kv::GetRequest>,
    ) -> Result<Response<kv::GetReply>, Status> {
        let path = format!("/v1/kv/{}", escape(&request.get_ref().key, true));
        let answer = self.0.get(&path, Query::default(), &meta(&request)).await?;
        Ok(answer
            .decode(|found| self.entries(found))?
            .response(|mut found| kv::GetReply { entry: found.pop() }))
    }

    async fn list(
        &self,
        request: Request<kv::ListRequest>,
    ) -> Result<Response<kv::ListReply>, Status> {
        let path = format!("/v1/kv/{}", escape(&request.get_ref().prefix, true));
        let answer = self
            .0
            .get(&path, Query::default().add("recurse", ""), &meta(&request))
            .await?;
        Ok(answer
            .decode(|found| self.entries(found))?
            .response(|entries| kv::ListReply { entries }))
    }

    async fn keys(
        &self,
        request: Request<kv::KeysRequest>,
    ) -> Result<Response<kv::KeysReply>, Status> {
        let kv::KeysRequest { prefix, separator } = request.get_ref();
        let path = format!("/v1/kv/{}", escape(prefix, true));
        let query = Query::default()
            .add("keys", "")
            .add_nonempty("separator", separator);
        let answer: ConsulResponse<Vec<String>> = self.0.get(&path, query, &meta(&request)).await?;
        Ok(answer.response(|keys| kv::KeysReply { keys }))
    }

    async fn apply(
        &self,
        _: Request<kv::ApplyRequest>,
    ) -> Result<Response<kv::ApplyReply>, Status> {
        self.refused()
    }
}

#[tonic::async_trait]
impl Queries for Service {
    async fn execute(
        &self,
        request: Request<query::ExecuteRequest>,
    ) -> Result<Response<query::ExecuteReply>, Status> {
        let params = request.get_ref();
        let path = format!("{}/execute", path("/v1/query/", &params.id_or_name));
        let limit = if params.limit > 0 {
            params.limit.to_string()
        } else {
            String::new()
        };
        // Special values such as `_agent` refer to the client's agent, not to this one.
        let near = if params.near.starts_with('_') {
            ""
        } else {
            params.near.as_str()
        };
        let query = Query::default()
            .add_nonempty("limit", &limit)
            .add_nonempty("near", near);
        let Some(answer) = self.0.bytes(&path, query, &meta(&request)).await? else {
            return Err(Reason::NotFound.status("Query not found"));
        };
        let answer = answer.decode(|body| self.0.parse::<QueryResult>(&body))?;
        Ok(answer.response(|found| query::ExecuteReply {
            query: None,
            service: found.service,
            instances: all(found.nodes),
            dns_ttl: found.dns.ttl,
            datacenter: found.datacenter,
            failovers: found.failovers,
            unreachable: false,
        }))
    }

    async fn execute_remote(
        &self,
        request: Request<query::ExecuteRemoteRequest>,
    ) -> Result<Response<query::ExecuteReply>, Status> {
        let meta = meta(&request);
        let query::ExecuteRemoteRequest { query, limit } = request.into_inner();
        let query = query.unwrap_or_default();
        let params = query.service.unwrap_or_default();
        let answer: ConsulResponse<Vec<ServiceHealth>> = self
            .0
            .get(
                &path("/v1/health/service/", &params.service),
                Query::default(),
                &meta,
            )
            .await?;
        let limit = usize::try_from(limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        Ok(answer.response(|found| {
            let found = found.into_iter().map(catalog::ServiceHealth::from);
            query::ExecuteReply {
                instances: found
                    .filter(|instance| matches_query(instance, &params))
                    .take(limit)
                    .collect(),
                service: params.service.clone(),
                dns_ttl: query.dns_ttl,
                datacenter: self.0.datacenter.clone(),
                ..query::ExecuteReply::default()
            }
        }))
    }

    async fn apply(
        &self,
        _: Request<query::ApplyRequest>,
    ) -> Result<Response<query::ApplyReply>, Status> {
        self.refused()
    }

    async fn get(
        &self,
        _: Request<query::GetRequest>,
    ) -> Result<Response<query::QueriesReply>, Status> {
        self.refused()
    }

    async fn list(
        &self,
        _: Request<query::ListRequest>,
    ) -> Result<Response<query::QueriesReply>, Status> {
        self.refused()
    }

    async fn explain(
        &self,
        _: Request<query::ExecuteRequest>,
    ) -> Result<Response<query::ExplainReply>, Status> {
        self.refused()
    }
}

#[tonic::async_trait]
impl StatusMethods for Service {
    async fn leader(
        &self,
        request: Request<status::LeaderRequest>,
    ) -> Result<Response<status::LeaderReply>, Status> {
        let answer: ConsulResponse<String> = self
            .0
            .get("/v1/status/leader", Query::default(), &meta(&request))
            .await?;
        Ok(answer.response(|address| status::LeaderReply { address }))
    }

    async fn peers(
        &self,
        request: Request<status::PeersRequest>,
    ) -> Result<Response<status::PeersReply>, Status> {
        let answer: ConsulResponse<Vec<String>> = self
            .0
            .get("/v1/status/peers", Query::default(), &meta(&request))
            .await?;
        Ok(answer.response(|addresses| status::PeersReply { addresses }))
    }

    async fn raft_configuration(
        &self,
        request: Request<status::RaftConfigurationRequest>,
    ) -> Result<Response<status::RaftConfigurationReply>, Status> {
        let answer: ConsulResponse<RaftConfiguration> = self
            .0
            .get(
                "/v1/operator/raft/configuration",
                Query::default(),
                &meta(&request),
            )
            .await?;
        let server = |s: RaftServer| status::RaftServer {
            id: s.id,
            node: s.node,
            address: s.address,
            leader: s.leader,
            voter: s.voter,
            last_index: 0,
        };
        Ok(answer.response(|found| status::RaftConfigurationReply {
            servers: found.servers.into_iter().map(server).collect(),
            index: found.index,
            ..status::RaftConfigurationReply::default()
        }))
    }

    async fn exports(
        &self,
        _: Request<status::ExportsRequest>,
    ) -> Result<Response<status::ExportsReply>, Status> {
        self.refused()
    }

    async fn replication(
        &self,
        _: Request<status::ReplicationRequest>,
    ) -> Result<Response<status::ReplicationReply>, Status> {
        Ok(Response::new(status::ReplicationReply {
            datacenter: self.0.datacenter.clone(),
            copies: Vec::new(),
        }))
    }

    async fn stats(
        &self,
        _: Request<status::StatsRequest>,
    ) -> Result<Response<status::StatsReply>, Status> {
        let raft: BTreeMap<String, String> = BTreeMap::new();
        Ok(Response::new(status::StatsReply {
            raft: raft.into_iter().collect(),
            ..status::StatsReply::default()
        }))
    }
}

#[tonic::async_trait]
impl Views for Service {
    type SubscribeStream = BoxStream<'static, Result<ViewEvent, Status>>;

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let from = meta(&request).from;
        let stream = view::follow(Arc::clone(&self.0), request.into_inner(), from)?;
        Ok(ResponseMeta {
            known_leader: true,
            ..ResponseMeta::default()
        }
        .response(stream))
    }
}
