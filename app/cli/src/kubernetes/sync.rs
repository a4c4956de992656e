//! `kubernetes sync`: copies Services into the catalog, and a server's files into their Secret.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_kubernetes::catalog::{HttpCatalog, Response};
use causeway_kubernetes::{ApiServer, Mirror, Reconciler, SharedMirror};
use causeway_proto::name;

use super::files;
use crate::args::{Command, Input, Rest, fail, flag};
use crate::client::Api;

/// The command.
pub static COMMAND: Command = Command {
    name: "kubernetes sync",
    operands: "",
    rest: Rest::Flags,
    about: "Keep the marked Services of a Kubernetes cluster in the catalog",
    more: "Each endpoint of a Service with the annotation consul.hashicorp.com/service-sync=true \
           becomes an instance, with its readiness\nas its health. The command uses KUBECONFIG or \
           the pod's service account, and runs until it is stopped. Its token needs\nnode:write \
           for the node, and service:write for all services. It needs an executable with the \
           cargo feature \"kubernetes\",\nwhich the packages and the image have.",
    flags: &[
        flag(
            "node",
            "name",
            "Node of the catalog that holds the instances. Each cluster needs its own. Required.",
        ),
        flag(
            "from-namespace",
            "name",
            "Namespace whose Services are synced; repeatable. Default: all.",
        ),
        flag(
            "while-leader",
            "ip",
            "Write only while the server with this address is the leader, so that a sync can run \
             beside each server.",
        ),
        flag(
            "secret",
            "name",
            "Secret that is kept equal to the files in -dir, so that a new volume gets renewed \
             certificates and rotated secrets.",
        ),
        flag("dir", "path", "Directory that `kubernetes init` prepared."),
    ],
    http: true,
    run: |input| {
        let Err(error) = run(input);
        fail(&format!("Error starting the sync: {error}"))
    },
};

/// The longest and the shortest time between two rounds. Changes that come close together share a
/// round.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const SECRET_INTERVAL: Duration = Duration::from_secs(10);

fn run(input: &Input) -> Result<Infallible, String> {
    let cluster = causeway_kubernetes::connect().map_err(|error| error.to_string())?;
    if !input.operands.is_empty() {
        return Err("the command takes only flags".to_owned());
    }
    let node = input.value("node").ok_or("-node is required")?;
    name::node(node).map_err(|error| error.to_string())?;
    let server = input.value("while-leader").map(str::parse).transpose();
    let server = server.map_err(|_| "-while-leader must be an IP address")?;
    let namespaces = input.values("from-namespace");
    if let Some(bad) = namespaces.iter().find(|text| !name::is_dns(text)) {
        return Err(format!("-from-namespace {bad:?} is not a namespace"));
    }
    if input.value("secret").is_some() != input.value("dir").is_some() {
        return Err("-secret and -dir need each other".to_owned());
    }
    Api::new(input).map_err(|error| error.to_string())?;

    // The client would log each failure a second time, without its cause.
    tracing_subscriber::fmt()
        .with_env_filter("info,kube_client=off")
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_target(false)
        .init();
    let mirror = Arc::new(SharedMirror::new(Mirror::new(namespaces, Instant::now())));
    cluster.follow(&mirror);
    let sync = Worker {
        input,
        node,
        server,
        mirror: &mirror,
        is_active: AtomicBool::new(false),
    };
    std::thread::scope(|scope| {
        if let Some((secret, dir)) = input.value("secret").zip(input.value("dir")) {
            let (sync, cluster) = (&sync, &*cluster);
            scope.spawn(move || sync.keep_secret(cluster, secret, Path::new(dir)));
        }
        sync.keep_catalog()
    })
}

/// A running sync.
struct Worker<'a> {
    input: &'a Input,
    node: &'a str,
    /// The server that must lead; `None`: this is the only sync.
    server: Option<IpAddr>,
    mirror: &'a SharedMirror,
    /// Whether this sync is the one that writes.
    is_active: AtomicBool,
}

impl Worker<'_> {
    /// No failure ends the process, because the server's pod would count as not ready.
    fn keep_catalog(&self) -> ! {
        let mut reconciler = Reconciler::default();
        let mut logged = None;
        loop {
            // A new client reads the token and the certificates again, which rotations replace.
            let error = match Api::new(self.input) {
                Ok(api) => loop {
                    if let Err(error) = self.round(&api, &mut reconciler) {
                        break error;
                    }
                    if logged.take().is_some() {
                        tracing::info!("the sync works again");
                    }
                },
                Err(error) => error.to_string(),
            };
            reconciler.forget();
            if logged.as_ref() != Some(&error) {
                tracing::warn!(%error, "cannot sync the catalog; retrying");
                logged = Some(error);
            }
            std::thread::sleep(MAX_INTERVAL);
        }
    }

    fn round(&self, api: &Api, reconciler: &mut Reconciler) -> Result<(), String> {
        self.mirror.wait(MAX_INTERVAL);
        let leads = self.leads(api);
        let is_active = leads == Ok(true);
        if self.is_active.swap(is_active, Ordering::Relaxed) != is_active {
            tracing::info!(is_active, "the role of this sync changed");
        }
        if !leads? {
            reconciler.forget();
            std::thread::sleep(MAX_INTERVAL);
            return Ok(());
        }

        let mut catalog = HttpCatalog {
            node: self.node.to_owned(),
            request: |method: &str, path: &str, body: String| {
                let answer = api.request(method, path, body).map_err(|e| e.to_string())?;
                Ok(Response {
                    code: answer.code,
                    is_filtered: answer.is_filtered,
                    body: answer.body.into(),
                })
            },
        };
        let now = Instant::now();
        let knowledge = self.mirror.read(|mirror| mirror.knowledge(now));
        let reconciled = reconciler.reconcile(knowledge, &mut catalog, now);
        std::thread::sleep(MIN_INTERVAL);
        reconciled.map_err(|error| error.to_string())
    }

    fn leads(&self, api: &Api) -> Result<bool, String> {
        let Some(own) = self.server else {
            return Ok(true);
        };
        let leader: String = api.read("/v1/status/leader").map_err(|e| e.to_string())?;
        Ok(leader.parse().is_ok_and(|at: SocketAddr| at.ip() == own))
    }

    fn keep_secret(&self, cluster: &dyn ApiServer, secret: &str, dir: &Path) {
        loop {
            std::thread::sleep(SECRET_INTERVAL);
            if !self.is_active.load(Ordering::Relaxed) {
                continue;
            }
            let write = |all| {
                cluster
                    .write_secret(secret, &all)
                    .map_err(|e| e.to_string())
            };
            match files::read(dir).and_then(write) {
                Ok(true) => tracing::info!(secret, "updated the Secret"),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "cannot update the Secret; retrying"),
            }
        }
    }
}
