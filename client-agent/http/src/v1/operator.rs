//! `/v1/operator/*`: Raft, usage, background jobs.

pub(crate) mod autopilot;
pub(crate) mod drain;
pub(crate) mod keyring;
pub(crate) mod moving;
pub(crate) mod rotate;

use std::collections::BTreeMap;
use std::time::Duration;

use causeway_api::documents::operator::{
    DatacenterUsage, JobReport, RaftConfiguration, RaftServer, Usage,
};
use causeway_proto::catalog::DatacentersRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::jobs;
use causeway_proto::meta::ResponseMeta;
use causeway_proto::operator::operator_client::OperatorClient;
use causeway_proto::operator::{RemovePeerRequest, TransferLeaderRequest, UsageRequest};
use causeway_proto::status::RaftConfigurationRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::clock::millis;

use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// `/v1/operator/raft/configuration`: the leader answers, unless `?stale` asks for what one server
/// has in its own log.
pub(crate) async fn raft_configuration(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut meta = call.meta()?;
    if !call.params.has("stale") {
        meta.consistency = causeway_proto::meta::Consistency::Consistent;
    }
    let (reply, _) = call_once!(
        call,
        meta,
        StatusClient<_>,
        raft_configuration,
        RaftConfigurationRequest {}
    )?;
    let servers = reply.servers.iter().map(|server| RaftServer {
        id: server.id.clone(),
        node: server.node.clone(),
        address: server.address.clone(),
        leader: server.leader,
        protocol_version: "3".to_owned(),
        voter: server.voter,
        last_index: server.last_index,
    });
    call.json(&RaftConfiguration {
        servers: servers.collect(),
        index: reply.index,
    })
}

/// `/v1/operator/raft/peer`: removes a server from the Raft configuration.
pub(crate) async fn remove_peer(call: &Call<'_>) -> Result<Reply, Failure> {
    let has_id = call.params.has("id");
    let has_address = call.params.has("address");
    if !has_id && !has_address {
        return Err(Failure::bad(
            "Bad request: Must specify either ?id with the server's ID or ?address with IP:port \
             of peer to remove",
        ));
    }
    if has_id && has_address {
        return Err(Failure::bad(
            "Bad request: Must specify only one of ?id or ?address",
        ));
    }
    let id = call.params.get("id").to_owned();
    let address = call.params.get("address").to_owned();
    if id.is_empty() && address.is_empty() {
        let what = if has_id { "id" } else { "address" };
        return Err(Failure::internal(format!(
            "{what} \"\" was not found in the Raft configuration"
        )));
    }
    let meta = call.meta()?;
    call_once!(
        call,
        meta,
        OperatorClient<_>,
        remove_peer,
        RemovePeerRequest { id, address }
    )?;
    Ok(Reply::empty())
}

/// `/v1/operator/features`: feature gates of Consul 2, of which there are none here.
pub(crate) fn features(call: &Call<'_>) -> Result<Reply, Failure> {
    Ok(call.json(&[(); 0])?.meta(&ResponseMeta {
        index: 1,
        known_leader: true,
        ..ResponseMeta::default()
    }))
}

/// `/v1/operator/feature/NAME`.
pub(crate) fn feature(call: &Call<'_>) -> Result<Reply, Failure> {
    Err(Failure::not_found(format!(
        "unknown feature gate {:?}: Causeway has none",
        call.rest
    )))
}

/// `/v1/operator/raft/transfer-leader`.
pub(crate) async fn transfer_leader(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let request = TransferLeaderRequest {
        id: call.params.get("id").to_owned(),
    };
    call_once!(call, meta, OperatorClient<_>, transfer_leader, request)?;
    call.json(&serde_json::json!({"Success": true}))
}

/// `/v1/operator/usage` of one datacenter or, with `global`, of all.
pub(crate) async fn usage(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let mut metas = vec![meta.clone()];
    if call.params.flag("global")? {
        let (all, _) = call_once!(
            call,
            meta,
            CatalogClient<_>,
            datacenters,
            DatacentersRequest {}
        )?;
        let own = &call.ctx.info.datacenter;
        metas = all
            .datacenters
            .into_iter()
            .map(|dc| {
                let datacenter = Some(dc).filter(|dc| dc != own);
                causeway_proto::meta::Meta {
                    datacenter,
                    ..meta.clone()
                }
            })
            .collect();
    }

    let mut usage = BTreeMap::new();
    let mut index = 0;
    let mut known_leader = true;
    for meta in metas {
        let (reply, answer) = call_once!(call, meta, OperatorClient<_>, usage, UsageRequest {})?;
        index = index.max(answer.index);
        known_leader &= answer.known_leader;
        let counts = DatacenterUsage {
            services: reply.services,
            service_instances: reply.instances,
            connect_service_instances: MESH.iter().map(|kind| ((*kind).to_owned(), 0)).collect(),
            billable_service_instances: reply.billable,
            nodes: reply.nodes,
        };
        usage.insert(reply.datacenter, counts);
    }

    call.json(&Usage {
        usage,
        index,
        last_contact: 0,
        known_leader,
        consistency_level: "leader".to_owned(),
        not_modified: false,
        backend: 0,
        results_filtered_by_acls: false,
    })
}

/// Kinds of instances in Consul's mesh, none of which exist here.
const MESH: &[&str] = &[
    "api-gateway",
    "connect-native",
    "connect-proxy",
    "ingress-gateway",
    "mesh-gateway",
    "terminating-gateway",
];

/// `/v1/operator/jobs`: background jobs of this process.
pub(crate) fn jobs(call: &Call<'_>) -> Result<Reply, Failure> {
    let ms = |time: Duration| millis(time);
    let list: Vec<JobReport> = jobs::list(call.now)
        .into_iter()
        .map(|job| {
            let (at, last_error) = job.last_error.unzip();
            JobReport {
                name: job.name.to_owned(),
                about: job.description.to_owned(),
                state: job.state.to_owned(),
                runs: job.runs,
                failures: job.failures,
                last_run_ms: job.last_run.map(ms),
                last_error: last_error.unwrap_or_default(),
                last_error_ms: at.map(ms),
                queue: job.queue,
                bound: job.max_queue_len,
            }
        })
        .collect();
    call.json(&list)
}
