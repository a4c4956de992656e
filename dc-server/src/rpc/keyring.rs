//! Service `Keyrings`: passes other agents' and datacenters' requests to the agent in this process,
//! which has the gossip keys.

use causeway_proto::channel::Channel;
use causeway_proto::keyring::keyrings_client::KeyringsClient;
use causeway_proto::keyring::keyrings_server::Keyrings as Service;
use causeway_proto::keyring::{OperateReply, OperateRequest, ReplaceRequest, RotateRequest};
use causeway_proto::rejection::Reason;
use tonic::{Request, Response, Status};

/// The service; `None`: this process does not take part in gossip.
pub(crate) struct Keyring(pub(crate) Option<Channel>);

impl Keyring {
    fn agent(&self) -> Result<KeyringsClient<Channel>, Status> {
        let alone = || {
            Reason::Unreachable
                .status("this server does not take part in gossip: it has no keyring")
        };
        self.0.clone().map(KeyringsClient::new).ok_or_else(alone)
    }
}

#[tonic::async_trait]
impl Service for Keyring {
    async fn operate(
        &self,
        request: Request<OperateRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        self.agent()?.operate(request).await
    }

    async fn replace(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        self.agent()?.replace(request).await
    }

    async fn rotate(
        &self,
        request: Request<RotateRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        self.agent()?.rotate(request).await
    }
}
