//! Service `Snapshots`.

use causeway_proto::command::command::Command;
use causeway_proto::rejection::Reason;
use causeway_proto::snapshot::snapshots_server::Snapshots;
use causeway_proto::snapshot::{Piece, RestoreReply, RestoreRequest, SaveRequest, SavedAt};
use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::{Log, Service, call_id, publishers};
use crate::store::MAX_CHUNK_BYTES;

#[tonic::async_trait]
impl<L: Log> Snapshots for Service<L> {
    type SaveStream = BoxStream<'static, Result<Piece, Status>>;

    async fn save(&self, _: Request<SaveRequest>) -> Result<Response<Self::SaveStream>, Status> {
        // An immutable state: later writes do not affect it.
        let state = self.store.state().without_move_source();
        let index = state.index();
        let first = Piece {
            at: Some(SavedAt {
                index,
                term: self.log.term(),
            }),
            ..Piece::default()
        };
        let chunks =
            futures::stream::iter([first]).chain(publishers::chunks(state, MAX_CHUNK_BYTES));
        let stream: Self::SaveStream = Box::pin(chunks.map(Ok));
        Ok(self.answer(index).response(stream))
    }

    async fn restore(
        &self,
        request: Request<RestoreRequest>,
    ) -> Result<Response<RestoreReply>, Status> {
        let call = call_id(&request);
        let request = request.into_inner();
        if request.id.is_empty() {
            return Err(Reason::Invalid.status("a restore needs an id"));
        }
        if request.bytes.len() > MAX_CHUNK_BYTES {
            return Err(Reason::TooLarge.status(format!(
                "a piece of a snapshot has {MAX_CHUNK_BYTES} bytes at most"
            )));
        }
        let outcome = self.write(call, Command::Restore(request)).await?;
        Ok(Response::new(RestoreReply {
            index: outcome.index,
        }))
    }
}
