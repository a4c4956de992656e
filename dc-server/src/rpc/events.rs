//! Service `Events`: passes events that another datacenter fires here to the gossip of the agent in
//! this process.

use causeway_proto::channel::Channel;
use causeway_proto::event::events_client::EventsClient;
use causeway_proto::event::events_server::Events as Service;
use causeway_proto::event::{FireReply, FireRequest};
use causeway_proto::rejection::Reason;
use tonic::{Request, Response, Status};

/// The service; `None`: this process does not take part in gossip.
pub(crate) struct Events(pub(crate) Option<Channel>);

#[tonic::async_trait]
impl Service for Events {
    async fn fire(&self, request: Request<FireRequest>) -> Result<Response<FireReply>, Status> {
        match &self.0 {
            Some(channel) => EventsClient::new(channel.clone()).fire(request).await,
            None => Err(Reason::Unreachable
                .status("this server does not take part in gossip: it cannot fire events")),
        }
    }
}
