//! Reads the recent changes of a service from the journal of its datacenter.

use std::time::Instant;

use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::journal::{Change, ChangesRequest, Kind};
use causeway_proto::meta::Consistency;
use tokio::time::timeout_at;

use super::{MAX_MESSAGE_BYTES, ViewError, Views};

impl Views {
    /// The changes that may have affected the health of a service, oldest first and without gaps.
    pub(crate) async fn history(
        &self,
        (dc, service): (&str, &str),
        has_leader: bool,
        deadline: Instant,
    ) -> Result<Vec<Change>, ViewError> {
        let (channel, mut meta) = self.local();
        meta.datacenter = (dc != self.datacenter()).then(|| dc.to_owned());
        // A follower may lag behind the view.
        if has_leader {
            meta.consistency = Consistency::Default;
        }
        let request = meta.request(ChangesRequest {
            kinds: vec![Kind::Health.into(), Kind::Registration.into()],
            service: service.to_owned(),
            ..ChangesRequest::default()
        });
        let mut client = CatalogClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let reply = timeout_at(deadline.into(), client.changes(request)).await;
        let mut reply = reply
            .map_err(|_| ViewError::Deadline)?
            .map_err(|status| ViewError::of(dc, &status))?
            .into_inner();
        // A server of an earlier release sends the changes of all services.
        reply
            .changes
            .retain(|change| change.index > reply.complete_after && change.may_affect(service));
        Ok(reply.changes)
    }
}
