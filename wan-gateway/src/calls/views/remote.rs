//! One stream of a view from another datacenter.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::{Channel, Request};
use causeway_proto::meta::{self, ResponseMeta};
use causeway_proto::rejection::{Reason, UNREACHABLE};
use causeway_rpc::view::standing::{MayStand, Pulse};
use causeway_rpc::view::{Content, Decoder, MAY_BUNDLE_LATER, Update};
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;

use super::memory::ByteCount;
use crate::calls::forward::LinkState;

/// A remote stream of events.
pub(super) struct Remote<'a> {
    body: Body,
    decoder: Decoder,
    memory: ByteCount<'a>,
    /// State of the link that carries it.
    pub(super) link: Option<LinkState>,
    /// The age of the source's data, as last reported.
    pub(super) lag: Duration,
    /// See [`MAY_BUNDLE_LATER`].
    pub(super) may_bundle: bool,
    /// Set if a bundle carries it.
    pulse: Option<Pulse>,
    /// Whether its last update was a standing heartbeat.
    stands: bool,
}

impl<'a> Remote<'a> {
    /// Subscribes to the part of a view that `base` lacks.
    pub(super) async fn open(
        away: &Channel,
        mut request: Request,
        base: Option<Arc<Content>>,
        memory: ByteCount<'a>,
    ) -> Result<Self, Status> {
        let digests = base.as_deref().map(Content::digests);
        request.extensions_mut().insert(digests.unwrap_or_default());
        request.extensions_mut().insert(MayStand);
        let response = away
            .call(request)
            .await
            .map_err(|broken| Reason::Unreachable.status(broken.to_string()))?;
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(status);
        }
        let (mut parts, body) = response.into_parts();
        // Another local gateway may answer from its own copy.
        let age = meta::last_known(&parts.headers).unwrap_or_default();
        Ok(Self {
            body,
            decoder: Decoder::new(base),
            memory,
            link: parts.extensions.remove(),
            pulse: parts.extensions.remove(),
            stands: false,
            lag: age.saturating_add(ResponseMeta::read(&parts.headers).last_contact),
            may_bundle: parts.headers.contains_key(MAY_BUNDLE_LATER),
        })
    }

    /// The pulse of its bundle, while that confirms it.
    pub(super) fn standing(&self) -> Option<Pulse> {
        self.pulse.clone().filter(|_| self.stands)
    }

    /// Reads the next update, or the error that ended the stream. Bytes that complete no event are
    /// an [`Update::Partial`], since one event may need many seconds. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Update, Status> {
        let mut update = self.decoder.take()?;
        if update.is_none() {
            let ended = || Reason::Unreachable.status(format!("{UNREACHABLE}: it ended the view"));
            let frame = self.body.frame().await.ok_or_else(ended)??;
            let data = frame.into_data().map_err(|frame| {
                let status = frame.trailers_ref().and_then(Status::from_header_map);
                let error = status.filter(|status| status.code() != tonic::Code::Ok);
                error.unwrap_or_else(ended)
            })?;
            self.decoder.push(&data);
            update = self.decoder.take()?;
        }
        self.stands = matches!(update, Some(Update::Standing(_)));
        if let Some(Update::Heartbeat(lag) | Update::Standing(lag)) = update {
            self.lag = lag;
        }
        self.memory.set(self.decoder.bytes())?;
        Ok(update.unwrap_or(Update::Partial))
    }
}
