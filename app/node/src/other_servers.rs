//! Asks the servers in `retry_join` for their leader, on behalf of a server that has none.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use causeway_certs::material::LoadError;
use causeway_config::plan::{Plan, sockaddr};
use causeway_gossip::runtime::join;
use causeway_proto::peer::Role;
use causeway_proto::status::LeaderRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_rpc::dial::Dialer;
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::certificates;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// What another server's address has shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OtherServer {
    /// It accepts no connection.
    Silent,
    HasNoLeader,
    HasLeader,
    /// It accepts connections, but the call has failed for this reason.
    Refuses(String),
}

async fn ask(dialer: &Dialer, address: SocketAddr) -> OtherServer {
    if !matches!(
        timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await,
        Ok(Ok(_))
    ) {
        return OtherServer::Silent;
    }
    let mut client = StatusClient::new(dialer.channel(address, Role::Server));
    match timeout(ANSWER_TIMEOUT, client.leader(LeaderRequest {})).await {
        Ok(Ok(reply)) if reply.get_ref().address.is_empty() => OtherServer::HasNoLeader,
        Ok(Ok(_)) => OtherServer::HasLeader,
        Ok(Err(status)) => OtherServer::Refuses(status.message().to_owned()),
        Err(_) => OtherServer::Refuses("no response in time".to_owned()),
    }
}

/// Leaves out the addresses of this machine.
pub async fn ask_other_servers(plan: &Plan) -> Result<BTreeMap<IpAddr, OtherServer>, LoadError> {
    let material = plan
        .tls
        .as_ref()
        .map(|files| certificates::load(plan, files));
    let dialer = Dialer::new(material.transpose()?, &plan.datacenter, &plan.domain);
    let own = sockaddr::host(None);
    let mut others = BTreeSet::from_iter(join::find(&plan.join).await);
    others.retain(|ip| *ip != plan.advertise && own.iter().all(|address| address.ip != *ip));
    let answers = others
        .iter()
        .map(|ip| ask(&dialer, SocketAddr::new(*ip, plan.rpc_port)));
    let answers = join_all(answers).await;
    Ok(others.into_iter().zip(answers).collect())
}
