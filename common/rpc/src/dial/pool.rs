//! Client connections: a pool of HTTP/2 connections for each target.
//!
//! A connection carries as many concurrent calls as the peer allows (4,096 here), and further ones
//! queue: blocking queries would starve all other calls of this process. So each connection gets up
//! to a thousand calls. Those beyond go to a spare connection, which closes with its last call.
//!
//! Not a tonic `Channel`: that reports a failed connect to one waiting call only, so that a hundred
//! calls to a host that drops packets would wait for a hundred connect timeouts in sequence; and it
//! adds a queue and a task between caller and connection.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the file that opens sockets and starts tasks for channels"
)]

use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::meta::grpc_timeout;
use causeway_proto::rejection::Reason;
use http::uri::{Authority, Scheme};
use http_body_util::BodyExt;
use hyper::client::conn::http2;
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tonic::body::Body;

use super::one_task::OneTask;
use super::{PING_INTERVAL, Target, connect_from, handshake_hint};
use crate::stream::{self, AnyStream, Controls};

/// Flow-control windows in bytes, for one response and for a connection: large enough that round
/// trips do not limit a snapshot or the first content of a view.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// Maximum calls before the peer's SETTINGS arrive.
const INITIAL_MAX_STREAMS: usize = 1024;

/// Maximum calls in flight on one connection: below the limit of our servers, which may see a call
/// end a moment later.
const MAX_CALLS_PER_CONNECTION: usize = 1000;
/// Maximum connections to one target.
const MAX_CONNECTIONS: usize = 32;

pub(super) fn channel(target: Target) -> Channel {
    let scheme = if target.tls.is_some() {
        Scheme::HTTPS
    } else {
        Scheme::HTTP
    };
    let authority = Authority::try_from(target.addr.to_string()).ok();
    let target = Arc::new(target);
    let entry = |is_spare| {
        let connector = Connector {
            target: target.clone(),
            scheme: scheme.clone(),
            authority: authority.clone(),
            established: ArcSwapOption::empty(),
            attempt: Mutex::new(None),
        };
        PoolEntry {
            connector: Arc::new(connector),
            calls: AtomicUsize::new(0),
            is_spare,
        }
    };

    let entries: Arc<[PoolEntry]> = (0..MAX_CONNECTIONS).map(|n| entry(n > 0)).collect();

    Channel::from_fn(move |request| {
        let slot = Slot::take(&entries).ok_or_else(|| {
            let text = format!(
                "{} calls to {} ({})",
                MAX_CONNECTIONS * MAX_CALLS_PER_CONNECTION,
                target.addr,
                target.name
            );
            Reason::Overloaded.status(format!("{text} are in flight; try again later"))
        });
        async move {
            let slot = match slot {
                Ok(slot) => slot,
                Err(full) => return Ok(full.into_http()),
            };
            let connector = slot.entry().connector.clone();
            let response = connector.call(request).await?;
            // The slot is held until the response body ends.
            Ok(response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    let _ = &slot;
                    frame
                }))
            }))
        }
    })
}

/// A connection and its calls in flight.
struct PoolEntry {
    connector: Arc<Connector>,
    calls: AtomicUsize,
    /// Whether it closes with its last call; the first connection stays open.
    is_spare: bool,
}

/// A call's slot on a connection; released when dropped.
struct Slot {
    entries: Arc<[PoolEntry]>,
    index: usize,
}

impl Slot {
    /// Takes a slot on the first connection below its limit; `None`: all are full.
    fn take(entries: &Arc<[PoolEntry]>) -> Option<Self> {
        let index = entries.iter().position(|entry| {
            let has_room = entry.calls.fetch_add(1, Ordering::Relaxed) < MAX_CALLS_PER_CONNECTION;
            if !has_room {
                entry.calls.fetch_sub(1, Ordering::Relaxed);
            }
            has_room
        })?;
        Some(Self {
            entries: entries.clone(),
            index,
        })
    }

    fn entry(&self) -> &PoolEntry {
        &self.entries[self.index]
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let entry = self.entry();
        // A call that takes a slot concurrently keeps the connection alive, or makes a new one.
        if entry.calls.fetch_sub(1, Ordering::Relaxed) == 1 && entry.is_spare {
            entry.connector.release();
        }
    }
}

/// An established connection.
struct Connection {
    sender: http2::SendRequest<Body>,
    /// Whether a response ever arrived on it. Until then a failure may be a rejection, which TLS
    /// 1.3 and HTTP/2 report only after the client considers itself connected.
    has_responded: AtomicBool,
}

/// The result of a connect attempt; `Elapsed`: the peer was silent.
type Outcome = Result<Result<Arc<Connection>, TransportError>, Arc<Elapsed>>;

/// One target and its connection, if any.
struct Connector {
    target: Arc<Target>,
    scheme: Scheme,
    authority: Option<Authority>,
    established: ArcSwapOption<Connection>,
    /// The connect attempt in progress, shared by all waiting calls.
    attempt: Mutex<Option<watch::Receiver<Option<Outcome>>>>,
}

impl Connector {
    async fn call(self: Arc<Self>, request: Request) -> Result<Response, TransportError> {
        let timeout = grpc_timeout(request.headers());
        let Some(timeout) = timeout else {
            return self.send(request).await;
        };
        match tokio::time::timeout(timeout, self.send(request)).await {
            Ok(response) => response,
            Err(_) => {
                let text = format!(
                    "no answer from {} ({}) within {timeout:?}",
                    self.target.addr, self.target.name
                );
                Ok(Reason::Deadline.status(text).into_http())
            }
        }
    }

    async fn send(self: &Arc<Self>, mut request: Request) -> Result<Response, TransportError> {
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(self.scheme.clone());
        uri.authority = self.authority.clone();
        *request.uri_mut() = http::Uri::from_parts(uri)
            .map_err(|e| TransportError::unsent(self.target.error_message("a call to", &e, "")))?;
        *request.version_mut() = http::Version::HTTP_2;

        let mut may_retry = true;
        loop {
            let established = match self
                .established
                .load_full()
                .filter(|established| !established.sender.is_closed())
            {
                Some(established) => established,
                None => self.connected().await?,
            };
            match established.sender.clone().try_send_request(request).await {
                Ok(response) => {
                    established.has_responded.store(true, Ordering::Relaxed);
                    return Ok(response.map(Body::new));
                }
                Err(mut e) => {
                    let unsent = e.take_message();
                    let (operation, sent) = match unsent {
                        // The connection had closed unnoticed: retry once on a new one.
                        Some(unsent) if may_retry => {
                            may_retry = false;
                            request = unsent;
                            self.forget(&established);
                            continue;
                        }
                        Some(_) => ("connection lost before a call to", false),
                        None => ("a call to", true),
                    };
                    let hint = if established.has_responded.load(Ordering::Relaxed) {
                        ""
                    } else {
                        self.target.no_response_hint()
                    };
                    return Err(TransportError {
                        text: self.target.error_message(operation, e.error(), hint),
                        sent,
                    });
                }
            }
        }
    }

    /// Removes this connection, unless another has replaced it.
    fn forget(&self, established: &Arc<Connection>) {
        let current = self.established.load();
        if current
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, established))
        {
            self.established.compare_and_swap(&current, None);
        }
    }

    /// Waits for a connection. Callers tell a paused peer from a stopped one by the time until the
    /// failure, so a call that joins an attempt late spends the rest of its timeout on the next one.
    async fn connected(self: &Arc<Self>) -> Result<Arc<Connection>, TransportError> {
        let within = self.target.timeouts.connect;
        let deadline = tokio::time::Instant::now() + within;
        let mut outcome = self.join_attempt().await;
        if outcome.is_err() && tokio::time::Instant::now() < deadline {
            let next = tokio::time::timeout_at(deadline, self.join_attempt());
            outcome = next.await.unwrap_or(outcome);
        }
        outcome.map_err(|elapsed| {
            let hint = format!("no answer within {} s", within.as_secs());
            TransportError::unsent(self.target.error_message("connecting to", &*elapsed, &hint))
        })?
    }

    /// Waits for the connect attempt in progress, or starts one. It continues when a caller gives
    /// up, since others wait for it.
    async fn join_attempt(self: &Arc<Self>) -> Outcome {
        let mut outcome = {
            let mut attempt = self.attempt.lock();
            if let Some(established) = self
                .established
                .load_full()
                .filter(|established| !established.sender.is_closed())
            {
                return Ok(Ok(established));
            }
            // A finished attempt has an outcome; one whose sender is gone has lost its task.
            match attempt
                .as_ref()
                .filter(|a| a.borrow().is_none() && a.has_changed().is_ok())
            {
                Some(in_progress) => in_progress.clone(),
                None => {
                    let (sender, outcome) = watch::channel(None);
                    let connector = self.clone();
                    let connect = async move {
                        let result = connector.connect().await;
                        if let Ok(Ok(established)) = &result {
                            connector.established.store(Some(established.clone()));
                        }
                        sender.send_replace(Some(result));
                    };
                    // Bounded by the wait for a first certificate and the connect timeout.
                    match &self.target.runtime {
                        Some(runtime) => drop(runtime.spawn(connect)),
                        None => drop(tokio::spawn(connect)),
                    }
                    *attempt = Some(outcome.clone());
                    outcome
                }
            }
        };

        let cancelled = || {
            TransportError::unsent(format!(
                "connecting to {} ({}) was cancelled",
                self.target.addr, self.target.name
            ))
        };
        match outcome.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or_else(|| Ok(Err(cancelled()))),
            Err(_) => Ok(Err(cancelled())),
        }
    }

    /// Releases the connection, which closes after its last call.
    fn release(&self) {
        let mut attempt = self.attempt.lock();
        if attempt.as_ref().is_some_and(|a| a.borrow().is_some()) {
            *attempt = None;
        }
        self.established.store(None);
    }

    async fn connect(&self) -> Outcome {
        if let Some(tls) = self
            .target
            .tls
            .as_ref()
            .filter(|tls| tls.presents_certificate)
            && let Some(material) = &tls.material
        {
            let until = material.first_certificate_deadline(Instant::now());
            // On a timeout connect without one: the peer may not require it.
            let _ = tokio::time::timeout_at(until.into(), material.first_certificate()).await;
        }
        let result = tokio::time::timeout(self.target.timeouts.connect, self.handshakes()).await?;
        Ok(result.map(Arc::new))
    }

    async fn handshakes(&self) -> Result<Connection, TransportError> {
        let failed = |e: std::io::Error| {
            TransportError::unsent(self.target.error_message("connecting to", &e, ""))
        };
        let connected = connect_from(self.target.source, self.target.addr).await;
        let tcp = connected.map_err(failed)?;
        tcp.set_nodelay(true).map_err(failed)?;

        let never = std::future::pending();
        let Some(tls) = &self.target.tls else {
            let (stream, controls) = stream::socket(tcp);
            return self.http2(Box::new(stream), controls, never).await;
        };

        // A second descriptor, to shut the socket down while the TLS stream is owned elsewhere.
        let socket = tcp
            .as_fd()
            .try_clone_to_owned()
            .map(std::net::TcpStream::from)
            .map_err(failed)?;
        let (stream, controls) = stream::socket(tcp);
        let stream = tls.connector.connect(tls.name.clone(), stream).await;
        let stream = stream.map_err(|e| {
            TransportError::unsent(self.target.error_message(
                "connecting with TLS to",
                &e,
                handshake_hint(&e),
            ))
        })?;
        let Some(material) = &tls.material else {
            return self.http2(Box::new(stream), controls, never).await;
        };
        let revoked =
            material.wait_until_revoked(stream.get_ref().1.peer_certificates().unwrap_or_default());
        let cut = async move {
            revoked.await;
            let _ = socket.shutdown(Shutdown::Both);
        };
        self.http2(Box::new(stream), controls, cut).await
    }

    /// `revoked` completes when the peer's certificate was revoked and the socket shut down.
    async fn http2(
        &self,
        stream: AnyStream,
        controls: Controls,
        revoked: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Connection, TransportError> {
        let task = OneTask::default();
        let built = http2::Builder::new(task.clone())
            .timer(controls.timer)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(INITIAL_MAX_STREAMS)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(self.target.timeouts.ping)
            .keep_alive_while_idle(true)
            // By default h2 remembers 50 reset streams for a second, and closes the connection
            // after 1,024 responses to forgotten ones. Clients that time out together are no attack
            // by the server.
            .max_concurrent_reset_streams(MAX_CALLS_PER_CONNECTION)
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(stream))
            .await;
        let (sender, connection) = built.map_err(|e| {
            TransportError::unsent(self.target.error_message("connecting to", &e, ""))
        })?;

        let peer = self.target.addr.to_string();
        let name = self.target.name.to_string();
        // Ends when the connection fails, or when no channel holds the sender and all responses are
        // complete.
        task.execute(async move {
            tokio::select! {
                ended = connection => if let Err(error) = ended {
                    tracing::debug!(%peer, %name, %error, "connection ended");
                },
                () = revoked => tracing::warn!(%peer, %name, "closed a connection: the certificate of the peer is revoked"),
            }
        });
        tokio::spawn(controls.batches.drive(task.run()));
        Ok(Connection {
            sender,
            has_responded: AtomicBool::new(false),
        })
    }
}
