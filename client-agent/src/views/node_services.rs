//! Services of a node. No view follows them, so each request asks a server.

use std::time::Instant;

use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{NodeServicesRequest, Service};
use causeway_proto::meta::Meta;
use tokio::time::timeout_at;

use super::{MAX_MESSAGE_BYTES, ViewError, Views};

impl Views {
    /// The services registered on a node; empty if there is no such node.
    pub async fn node_services(
        &self,
        dc: &str,
        node: &str,
        deadline: Instant,
    ) -> Result<Vec<Service>, ViewError> {
        let (channel, meta) = self.local();
        let datacenter = Some(dc.to_owned()).filter(|dc| dc != self.datacenter());
        let meta = Meta { datacenter, ..meta };
        let mut client = CatalogClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let request = meta.request(NodeServicesRequest {
            node: node.to_owned(),
        });
        match timeout_at(deadline.into(), client.node_services(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner().services),
            Ok(Err(status)) => Err(ViewError::of(dc, &status)),
            Err(_) => Err(ViewError::Deadline),
        }
    }
}
