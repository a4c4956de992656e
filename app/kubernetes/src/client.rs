//! The client of the API server: lists, watches and Secrets.
#![allow(
    clippy::disallowed_methods,
    reason = "this module dates the API server's responses"
)]

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use hyper_util::client::proxy::matcher::Matcher;
use k8s_openapi::ByteString;
use k8s_openapi::api::{core::v1 as core_v1, discovery::v1 as discovery_v1};
use kube::api::{Api, ListParams, PostParams, WatchEvent, WatchParams};
use kube::core::{ListMeta, Request};
use kube::{Client, Config, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::mirror::{STALE_AFTER, Scope, SharedMirror, Source};
use crate::objects::Object;
use crate::{ApiServer, ClusterError, Files};

/// The timeout of a request, such as that for one page of a list.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The seconds after which the API server ends a watch. A quiet watch looks like a dead connection,
/// so only the next one shows that the API server is still there.
const WATCH_SECONDS: u32 = STALE_AFTER.as_secs() as u32 / 2;
/// The time after which the client gives a watch up.
const WATCH_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 5);
/// The pause after a failure, which doubles up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
const PAGE_SIZE: u32 = 500;

/// A client, and the runtime that owns its tasks.
pub(crate) struct Connection {
    client: Client,
    runtime: Runtime,
}

impl Connection {
    pub(crate) fn open() -> Result<Self, ClusterError> {
        let unusable = |error: std::io::Error| ClusterError::Settings(error.to_string());
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .map_err(unusable)?;
        for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
            let _context = runtime.enter();
            let mut signals = signal(kind).map_err(unusable)?;
            runtime.spawn(async move {
                if signals.recv().await.is_some() {
                    // An init container that is stopped must not count as finished.
                    std::process::exit(128 + kind.as_raw_value());
                }
            });
        }
        let client = runtime.block_on(Box::pin(client()));
        let client = client.map_err(|error| ClusterError::Settings(describe(&error)))?;
        Ok(Self { client, runtime })
    }

    fn with_secrets<T>(
        &self,
        action: String,
        request: impl AsyncFnOnce(Api<core_v1::Secret>) -> kube::Result<T>,
    ) -> Result<T, ClusterError> {
        let secrets = Api::default_namespaced(self.client.clone());
        self.runtime
            .block_on(Box::pin(within(REQUEST_TIMEOUT, request(secrets))))
            .map_err(|reason| ClusterError::Request { action, reason })
    }
}

impl ApiServer for Connection {
    fn follow(&self, mirror: &Arc<SharedMirror>) {
        for namespace in mirror.read(|mirror| Vec::from_iter(mirror.scopes.keys().cloned())) {
            let services = Follower {
                client: self.client.clone(),
                request: Request::new(core_v1::Service::url_path(&(), namespace.as_deref())),
                mirror: Arc::clone(mirror),
                namespace: namespace.clone(),
                source: |scope| &mut scope.services,
            };
            let path = discovery_v1::EndpointSlice::url_path(&(), namespace.as_deref());
            let slices = Follower {
                client: self.client.clone(),
                request: Request::new(path),
                mirror: Arc::clone(mirror),
                namespace,
                source: |scope| &mut scope.slices,
            };
            self.runtime.spawn(services.run());
            self.runtime.spawn(slices.run());
        }
    }

    fn read_secret(&self, name: &str) -> Result<Files, ClusterError> {
        self.with_secrets(format!("read the Secret {name}"), async |secrets| {
            Ok(files_of(&secrets.get(name).await?))
        })
    }

    fn write_secret(&self, name: &str, files: &Files) -> Result<bool, ClusterError> {
        self.with_secrets(format!("write the Secret {name}"), async |secrets| {
            let mut secret = secrets.get(name).await?;
            if files_of(&secret) == *files {
                return Ok(false);
            }
            let data = files.clone().into_iter();
            secret.data = Some(
                data.map(|(file, bytes)| (file, ByteString(bytes)))
                    .collect(),
            );
            let options = PostParams::default();
            secrets.replace(name, &options, &secret).await?;
            Ok(true)
        })
    }
}

/// Creates a client that obeys `NO_PROXY`. `kube` compares that list with the proxy's host, and not
/// with the API server's.
async fn client() -> kube::Result<Client> {
    let mut config = Config::infer().await.map_err(kube::Error::InferConfig)?;
    let is_from_environment = ["HTTPS_PROXY", "https_proxy"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .any(|url| url.parse().ok() == config.proxy_url);
    if is_from_environment && Matcher::from_env().intercept(&config.cluster_url).is_none() {
        config.proxy_url = None;
    }
    Client::try_from(config)
}

fn files_of(secret: &core_v1::Secret) -> Files {
    let data = secret.data.iter().flatten();
    data.map(|(file, bytes)| (file.clone(), bytes.0.clone()))
        .collect()
}

/// One page of a list.
#[derive(Deserialize)]
struct Page<T> {
    metadata: ListMeta,
    items: Vec<Object<T>>,
}

/// Keeps one [`Source`] of the mirror current.
struct Follower<T> {
    client: Client,
    request: Request,
    mirror: Arc<SharedMirror>,
    namespace: Option<String>,
    source: fn(&mut Scope) -> &mut Source<T>,
}

impl<T: Clone + DeserializeOwned + Send + 'static> Follower<T> {
    /// Every failure leads to a new list, also status 410, which says that events were missed.
    async fn run(self) {
        let mut delay = MIN_RETRY_DELAY;
        loop {
            let started = Instant::now();
            let Err(error) = Box::pin(self.list_and_watch()).await;
            tracing::warn!(path = self.request.url_path, %error, "cannot watch the API server; listing again");
            self.update(|source| source.failed(error));
            delay = if started.elapsed() > STALE_AFTER {
                MIN_RETRY_DELAY
            } else {
                (delay * 2).min(MAX_RETRY_DELAY)
            };
            sleep(delay).await;
        }
    }

    async fn list_and_watch(&self) -> Result<std::convert::Infallible, String> {
        let mut version = self.list().await?;
        loop {
            let earliest = tokio::time::Instant::now() + MIN_RETRY_DELAY;
            within(WATCH_TIMEOUT, self.watch(&mut version)).await?;
            tokio::time::sleep_until(earliest).await;
        }
    }

    /// Lists all objects, and returns their version. The mirror never sees a part of a list. The
    /// request names no version, so the list cannot come from a cache that lags.
    async fn list(&self) -> Result<String, String> {
        let mut objects = Vec::new();
        let mut options = ListParams::default().limit(PAGE_SIZE);
        loop {
            let request = self.request.list(&options).map_err(|e| describe(&e))?;
            let page: Page<T> = within(REQUEST_TIMEOUT, self.client.request(request)).await?;
            objects.extend(page.items);
            options.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if options.continue_token.is_none() {
                tracing::info!(
                    path = self.request.url_path,
                    objects = objects.len(),
                    "listed all objects"
                );
                self.update(|source| source.replace(objects));
                return Ok(page.metadata.resource_version.unwrap_or_default());
            }
        }
    }

    /// Applies the events after `version` until the API server ends the watch.
    async fn watch(&self, version: &mut String) -> kube::Result<()> {
        let options = WatchParams::default().timeout(WATCH_SECONDS);
        let request = self.request.watch(&options, version);
        let request = request.map_err(kube::Error::BuildRequest)?;
        let mut events = Box::pin(self.client.request_events::<Object<T>>(request).await?);
        self.update(|source| source.watched(Instant::now()));
        while let Some(event) = events.next().await {
            match event? {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                    version.clone_from(&object.metadata.resource_version);
                    self.update(|source| source.insert(object));
                }
                WatchEvent::Deleted(object) => {
                    version.clone_from(&object.metadata.resource_version);
                    self.update(|source| source.remove(&object));
                }
                WatchEvent::Bookmark(bookmark) => *version = bookmark.metadata.resource_version,
                WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
            }
        }
        Ok(())
    }

    fn update(&self, change: impl FnOnce(&mut Source<T>)) {
        self.mirror.update(|mirror| {
            if let Some(scope) = mirror.scopes.get_mut(&self.namespace) {
                change((self.source)(scope));
            }
        });
    }
}

async fn within<T>(
    limit: Duration,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, String> {
    match timeout(limit, request).await {
        Ok(Err(kube::Error::Api(status))) => {
            Err(format!("status {}: {}", status.code, status.message))
        }
        Ok(result) => result.map_err(|error| describe(&error)),
        Err(_) => Err(format!("no response within {} s", limit.as_secs())),
    }
}

/// An error with its first cause, such as "Connection refused", which `kube` leaves out.
fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    match causes.last() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
