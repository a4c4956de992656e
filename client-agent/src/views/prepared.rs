//! Prepared queries for DNS. No view follows them, so each request asks a server.

use std::time::Instant;

use causeway_proto::meta::Meta;
use causeway_proto::query::queries_client::QueriesClient;
use causeway_proto::query::{ExecuteReply, ExecuteRequest};
use causeway_proto::rejection::Reason;
use tokio::time::timeout_at;

use super::{MAX_MESSAGE_BYTES, ViewError, Views};

impl Views {
    /// Executes a prepared query in a datacenter; `None` if there is none of that name.
    pub async fn prepared(
        &self,
        dc: Option<&str>,
        request: ExecuteRequest,
        now: Instant,
        deadline: Instant,
    ) -> Result<Option<ExecuteReply>, ViewError> {
        let (channel, meta) = self.local();
        let meta = Meta {
            datacenter: dc.map(str::to_owned),
            ..meta
        };
        let mut client = QueriesClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let mut request = meta.request(request);
        // The server gets less time, so that its response arrives before the deadline even if it is
        // an error.
        request.set_timeout(deadline.saturating_duration_since(now).mul_f64(0.9));
        match timeout_at(deadline.into(), client.execute(request)).await {
            Ok(Ok(reply)) => Ok(Some(reply.into_inner())),
            Ok(Err(status)) if Reason::from_status(&status) == Reason::NotFound => Ok(None),
            Ok(Err(status)) => Err(ViewError::of(dc.unwrap_or_default(), &status)),
            Err(_) => Err(ViewError::Deadline),
        }
    }
}
