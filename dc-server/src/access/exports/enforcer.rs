//! Applies `exports` to calls: filters responses, ends views whose rights changed, and limits the
//! rate of each datacenter.
#![allow(
    clippy::disallowed_methods,
    reason = "follows the streams of answers, and reads the clock"
)]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use causeway_proto::channel::Response;
use causeway_proto::meta::{FILTERED, direct_caller};
use causeway_proto::rejection::Reason;
use causeway_proto::status::Reader;
use causeway_util::rate::{Bucket, Rate};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use super::authorize;
use super::authorize::{Admission, Filter};
use super::in_force::{InForce, Sources};
use super::policy::{Family, Rights};
use super::readers::{self, Readers};
use super::sharing::Sharing;
use crate::access::frame::{put, take};
use crate::store::Store;

/// Upper bound on the datacenters whose calls are counted; no federation has more.
const MAX_DATACENTERS: usize = 4096;

/// The exports and imports that apply in this process, which can change at run time.
#[derive(Debug, Clone)]
pub struct Exports {
    sources: Arc<Mutex<Sources>>,
    /// Has the policy on which the servers have agreed; `None`: the files alone decide.
    store: Option<Arc<Store>>,
    in_force: Arc<watch::Sender<Arc<InForce>>>,
    /// Rate limits of the datacenters that have one.
    calls: Arc<Mutex<HashMap<String, Bucket>>>,
    readers: Arc<Mutex<Readers>>,
}

/// Registers another datacenter as a reader of a service until dropped.
#[derive(Debug)]
pub(crate) struct ReaderGuard {
    readers: Arc<Mutex<Readers>>,
    service: String,
    datacenter: String,
}

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        let mut readers = self.readers.lock();
        readers.end(Instant::now(), &self.service, &self.datacenter);
    }
}

impl Exports {
    /// Applies these files, whatever other processes have.
    pub fn new(files: Sharing) -> Self {
        let sources = Sources::new(files);
        Self {
            in_force: Arc::new(watch::Sender::new(Arc::new(sources.in_force()))),
            sources: Arc::new(Mutex::new(sources)),
            store: None,
            calls: Arc::default(),
            readers: Arc::default(),
        }
    }

    /// Applies the policy in a server's store, and these files while it has none.
    pub(crate) fn of_server(files: Sharing, store: Arc<Store>) -> Self {
        Self {
            store: Some(store),
            ..Self::new(files)
        }
    }

    /// Takes the files of a reload. What it changes takes effect at once, also for open views and
    /// blocking queries.
    pub fn reload(&self, files: Sharing) {
        self.update(|sources| sources.reload(files));
    }

    /// What applies, and notifications of its changes.
    pub fn watch(&self) -> watch::Receiver<Arc<InForce>> {
        // No call may meet data that is newer than the policy, as on a server that catches up.
        self.update(|_| false);
        self.in_force.subscribe()
    }

    /// What applies now.
    pub fn in_force(&self) -> Arc<InForce> {
        self.watch().borrow().clone()
    }

    /// What [`Self::in_force`] follows from.
    pub(crate) fn sources(&self) -> Sources {
        self.update(|_| false);
        self.sources.lock().clone()
    }

    /// Reads the stored policy, and publishes the result. `change` returns whether it has changed
    /// anything.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Sources) -> bool) {
        let mut sources = self.sources.lock();
        let mut has_changed = false;
        if let Some(store) = &self.store {
            has_changed = sources.set_stored(store.state().sharing_entry());
        }
        has_changed |= change(&mut sources);
        if !has_changed {
            return;
        }

        let new = sources.in_force();
        let old = self.in_force.borrow().clone();
        if *old == new {
            return;
        }
        if new.is_open() && !old.is_open() {
            tracing::warn!(
                "other datacenters may now read and write all data that their tokens allow, \
                 because no block of \"exports\" limits requests any more; blocks with only \
                 \"connect\" do not. To close this datacenter again, add a file with exports = []"
            );
        }
        self.in_force.send_replace(Arc::new(new));
    }

    /// Registers a reader of a service; `None`: the request is not about a service. `from`: the
    /// chain of [`causeway_proto::meta::FROM`], which begins with the original caller.
    pub(crate) fn register_reader(
        &self,
        from: &str,
        path: &str,
        request: &Bytes,
    ) -> Option<ReaderGuard> {
        let service = readers::service(path, request)?;
        let datacenter = from
            .split(',')
            .next()
            .unwrap_or_default()
            .trim()
            .to_ascii_lowercase();
        let mut readers = self.readers.lock();
        readers.begin(Instant::now(), &service, &datacenter);
        Some(ReaderGuard {
            readers: Arc::clone(&self.readers),
            service,
            datacenter,
        })
    }

    /// Datacenters that read a service from this server now, or did in the last minutes.
    pub(crate) fn readers(&self, service: &str) -> Vec<Reader> {
        self.readers.lock().of(Instant::now(), service)
    }

    /// Applies the rate limit to another datacenter's call. `from`: the chain of
    /// [`causeway_proto::meta::FROM`], which ends with our neighbour.
    pub fn count(&self, from: &str) -> Result<(), Status> {
        let datacenter = direct_caller(from).to_ascii_lowercase();
        let Some(rate) = self.in_force.borrow().rate(&datacenter) else {
            return Ok(());
        };
        let mut calls = self.calls.lock();
        if calls.len() >= MAX_DATACENTERS {
            calls.clear();
        }
        let configured = Rate::new(f64::from(rate), rate);
        let bucket = calls
            .entry(datacenter)
            .or_insert_with(|| Bucket::new(configured));
        bucket.set_rate(configured);
        if bucket.try_acquire(Instant::now()) {
            return Ok(());
        }
        metrics::counter!("causeway_exports_over_rate_total", "from" => direct_caller(from).to_owned()).increment(1);
        Err(Reason::Overloaded.status(format!(
            "{from} exceeds {rate} calls a second (exports.rate); try again later"
        )))
    }
}

/// Filters a complete response.
pub async fn filtered(
    response: Response,
    admitted: &Admission,
    rights: &Rights,
    store: &Store,
) -> Result<Response, Status> {
    if admitted.is_whole() {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let whole = body.collect().await?;
    let trailers = whole.trailers().cloned();
    let mut buffer = BytesMut::from(whole.to_bytes().as_ref());
    let mut out = BytesMut::with_capacity(buffer.len());
    let state = store.state();
    while let Some(message) = take(&mut buffer)? {
        let before = message.len();
        let seen = authorize::filter_reply(admitted, rights, message, &state)?;
        // A replica of config entries must not take hidden ones for deleted.
        if admitted.filter == Filter::Configs && seen.len() < before {
            parts
                .headers
                .insert(FILTERED, HeaderValue::from_static("true"));
        }
        put(&mut out, &seen);
    }
    let body = Full::new(out.freeze()).with_trailers(async move { trailers.map(Ok) });
    Ok(Response::from_parts(parts, Body::new(body)))
}

struct FilteredStream {
    body: Body,
    buffer: BytesMut,
    admitted: Admission,
    rights: Rights,
    changes: watch::Receiver<Arc<InForce>>,
    store: Arc<Store>,
    /// Whether the view's node was exported when it began.
    saw: bool,
    over: bool,
}

/// Filters a view. It ends when the exports change, so that the client subscribes again.
pub fn follow(
    response: Response,
    admitted: Admission,
    rights: Rights,
    changes: watch::Receiver<Arc<InForce>>,
    store: Arc<Store>,
) -> Response {
    response.map(|body| {
        let saw = is_visible(&admitted, &rights, &store);
        let buffer = BytesMut::new();
        let following = FilteredStream {
            body,
            buffer,
            admitted,
            rights,
            changes,
            store,
            saw,
            over: false,
        };
        Body::new(StreamBody::new(futures::stream::unfold(
            following,
            |mut following| async move {
                let frame = following.next().await?;
                Some((frame, following))
            },
        )))
    })
}

fn is_visible(admitted: &Admission, rights: &Rights, store: &Store) -> bool {
    admitted
        .node
        .as_ref()
        .is_none_or(|node| authorize::sees_node(&store.state(), rights, Family::View, node))
}

impl FilteredStream {
    async fn next(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        while !self.over {
            let frame = tokio::select! {
                biased;
                Ok(()) = self.changes.changed() => return Some(self.end("the exports changed; retry")),
                frame = self.body.frame() => frame?,
            };
            let data = match frame.map(Frame::into_data) {
                Ok(Ok(data)) => data,
                Ok(Err(other)) => return Some(Ok(other)),
                Err(status) => return Some(Err(status)),
            };
            if is_visible(&self.admitted, &self.rights, &self.store) != self.saw {
                return Some(self.end("the exports of the node changed; retry"));
            }
            if self.admitted.is_whole() {
                return Some(Ok(Frame::data(data)));
            }

            self.buffer.extend_from_slice(&data);
            match self.messages() {
                Ok(out) if out.is_empty() => {}
                Ok(out) => return Some(Ok(Frame::data(out))),
                Err(status) => return Some(Err(status)),
            }
        }
        None
    }

    fn messages(&mut self) -> Result<Bytes, Status> {
        let mut out = BytesMut::new();
        let state = self.store.state();
        while let Some(message) = take(&mut self.buffer)? {
            put(
                &mut out,
                &authorize::filter_reply(&self.admitted, &self.rights, message, &state)?,
            );
        }
        Ok(out.freeze())
    }

    /// An error that makes the client subscribe again.
    fn end(&mut self, reason: &str) -> Result<Frame<Bytes>, Status> {
        self.over = true;
        let mut trailers = HeaderMap::new();
        // Fails only for text that is invalid in a header.
        let _ = Reason::Draining.status(reason).add_header(&mut trailers);
        Ok(Frame::trailers(trailers))
    }
}
