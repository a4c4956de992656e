//! Recorded requests and responses of release 0.1.0: this release decodes them, and encodes them
//! identically.

use prost::Message;

use crate::{
    acl, catalog, config, coordinate, health, kv, operator, query, raft, session, snapshot, status,
    txn, view,
};

const RECORDED: &str = include_str!("../../../tests/upgrade/0.1.0.messages");

/// A field of a later release.
const LATER: [u8; 6] = [0xc2, 0x3e, 3, b'n', b'e', b'w'];

/// Re-encoding gives the same bytes, so no field is lost or changes its meaning; fields of later
/// releases are ignored.
fn is_read<M: Message + Default + PartialEq + std::fmt::Debug>(method: &str, bytes: &[u8]) {
    let message = M::decode(bytes).unwrap_or_else(|error| panic!("{method}: {error}"));
    assert_eq!(message.encode_to_vec(), bytes, "{method}: {message:?}");
    assert_eq!(
        M::decode([bytes, &LATER].concat().as_slice()).as_ref(),
        Ok(&message),
        "{method}"
    );
}

macro_rules! methods {
    ($($path:literal: $request:ty => $reply:ty,)*) => {
        fn check(path: &str, is_reply: bool, bytes: &[u8]) {
            match path {
                $($path if is_reply => is_read::<$reply>(path, bytes),
                $path => is_read::<$request>(path, bytes),)*
                _ => panic!("{path} is not asked any more: releases that ask it are still there"),
            }
        }
    };
}

methods! {
    "/causeway.acl.v1.Acl/Get": acl::GetRequest => acl::ItemReply,
    "/causeway.acl.v1.Acl/List": acl::ListRequest => acl::ItemsReply,
    "/causeway.acl.v1.Acl/Own": acl::OwnRequest => acl::ItemReply,
    "/causeway.acl.v1.Acl/Replication": acl::ReplicationRequest => acl::ReplicationReply,
    "/causeway.acl.v1.Acl/Resolve": acl::ResolveRequest => acl::ResolveReply,
    "/causeway.acl.v1.Acl/Set": acl::SetRequest => acl::ItemReply,
    "/causeway.catalog.v1.Catalog/Datacenters": catalog::DatacentersRequest => catalog::DatacentersReply,
    "/causeway.catalog.v1.Catalog/Deregister": catalog::DeregisterRequest => catalog::WriteReply,
    "/causeway.catalog.v1.Catalog/ListServices": catalog::ListServicesRequest => catalog::ServicesReply,
    "/causeway.catalog.v1.Catalog/NodeServices": catalog::NodeServicesRequest => catalog::NodeServicesReply,
    "/causeway.catalog.v1.Catalog/Register": catalog::RegisterRequest => catalog::WriteReply,
    "/causeway.catalog.v1.Catalog/ServiceNodes": catalog::ServiceNodesRequest => catalog::ServiceNodesReply,
    "/causeway.config.v1.Config/Apply": config::ApplyRequest => config::ApplyReply,
    "/causeway.config.v1.Config/List": config::ListRequest => config::EntriesReply,
    "/causeway.coordinate.v1.Coordinates/Datacenters": coordinate::DatacentersRequest => coordinate::DatacentersReply,
    "/causeway.coordinate.v1.Coordinates/ListNodes": coordinate::ListNodesRequest => coordinate::NodesReply,
    "/causeway.coordinate.v1.Coordinates/Update": coordinate::UpdateRequest => coordinate::UpdateReply,
    "/causeway.health.v1.Health/ChecksInState": health::ChecksInStateRequest => health::ChecksReply,
    "/causeway.health.v1.Health/NodeChecks": health::NodeChecksRequest => health::ChecksReply,
    "/causeway.health.v1.Health/ServiceChecks": health::ServiceChecksRequest => health::ChecksReply,
    "/causeway.health.v1.Health/ServiceHealth": health::ServiceHealthRequest => health::ServiceHealthReply,
    "/causeway.kv.v1.Kv/Apply": kv::ApplyRequest => kv::ApplyReply,
    "/causeway.kv.v1.Kv/Get": kv::GetRequest => kv::GetReply,
    "/causeway.kv.v1.Kv/Keys": kv::KeysRequest => kv::KeysReply,
    "/causeway.kv.v1.Kv/List": kv::ListRequest => kv::ListReply,
    "/causeway.operator.v1.Operator/GetAutopilot": operator::GetAutopilotRequest => operator::Autopilot,
    "/causeway.operator.v1.Operator/Health": operator::HealthRequest => operator::HealthReply,
    "/causeway.query.v1.Queries/Apply": query::ApplyRequest => query::ApplyReply,
    "/causeway.query.v1.Queries/Execute": query::ExecuteRequest => query::ExecuteReply,
    "/causeway.query.v1.Queries/Explain": query::ExecuteRequest => query::ExplainReply,
    "/causeway.query.v1.Queries/Get": query::GetRequest => query::QueriesReply,
    "/causeway.query.v1.Queries/List": query::ListRequest => query::QueriesReply,
    "/causeway.raft.v1.Raft/Append": raft::AppendRequest => raft::AppendReply,
    "/causeway.raft.v1.Raft/Appends": raft::AppendRequest => raft::AppendReply,
    "/causeway.raft.v1.Raft/Transfer": raft::TransferRequest => raft::TransferReply,
    "/causeway.raft.v1.Raft/Vote": raft::VoteRequest => raft::VoteReply,
    "/causeway.session.v1.Sessions/Create": session::CreateRequest => session::CreateReply,
    "/causeway.session.v1.Sessions/Destroy": session::DestroyRequest => session::DestroyReply,
    "/causeway.session.v1.Sessions/Get": session::GetRequest => session::SessionsReply,
    "/causeway.session.v1.Sessions/List": session::ListRequest => session::SessionsReply,
    "/causeway.session.v1.Sessions/Renew": session::RenewRequest => session::SessionsReply,
    "/causeway.snapshot.v1.Snapshots/Restore": snapshot::RestoreRequest => snapshot::RestoreReply,
    "/causeway.snapshot.v1.Snapshots/Save": snapshot::SaveRequest => snapshot::Piece,
    "/causeway.status.v1.Status/Leader": status::LeaderRequest => status::LeaderReply,
    "/causeway.status.v1.Status/Peers": status::PeersRequest => status::PeersReply,
    "/causeway.status.v1.Status/RaftConfiguration": status::RaftConfigurationRequest => status::RaftConfigurationReply,
    "/causeway.status.v1.Status/Stats": status::StatsRequest => status::StatsReply,
    "/causeway.txn.v1.Txn/Apply": txn::TxnRequest => txn::TxnReply,
    "/causeway.txn.v1.Txn/Read": txn::TxnRequest => txn::TxnReply,
    "/causeway.view.v1.Views/Subscribe": view::SubscribeRequest => view::ViewEvent,
}

#[test]
fn calls_of_the_first_release_are_read() {
    let mut count = 0;
    for line in RECORDED.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [kind @ ("request" | "reply"), path, hex] = words[..] else {
            continue;
        };
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        check(
            path,
            kind == "reply",
            &(0..hex.len()).step_by(2).map(byte).collect::<Vec<_>>(),
        );
        count += 1;
    }
    assert!(count > 60, "{count}");
}
