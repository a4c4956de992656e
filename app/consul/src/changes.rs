//! Tells which services and nodes have changed, by one blocking query for the whole catalog.
//!
//! Consul has no endpoint that lists changes, so this keeps a digest of each service and node. The
//! query runs only while a watch has no connection of its own.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_api::documents::nullable;
use causeway_proto::meta::{Consistency, Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use super::client::{Blocking, Consul, MAX_QUERY_WAIT};
use super::connections::Place;
use super::read::{Read, Subject};

/// Minimum interval of queries for data that changes constantly.
pub(super) const MIN_QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// The rate at which a catalog that changes constantly is read, which limits the load on Consul.
const BYTES_PER_SECOND: f64 = 8e6;
/// The delay after a failure doubles from the first to the second.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// A response of a server that has not heard from its leader for this long may lack changes.
const MAX_LAST_CONTACT: Duration = Duration::from_secs(2);

/// The fields of an entry of `/v1/internal/ui/nodes` that show a change. A node has no index there.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedNode {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    #[serde(deserialize_with = "nullable")]
    tagged_addresses: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    meta: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    services: Vec<ListedService>,
    #[serde(deserialize_with = "nullable")]
    checks: Vec<ListedCheck>,
}

#[derive(Default, Deserialize, Hash)]
#[serde(rename_all = "PascalCase", default)]
struct ListedService {
    #[serde(rename = "ID")]
    id: String,
    service: String,
    modify_index: u64,
}

#[derive(Default, Deserialize, Hash)]
#[serde(rename_all = "PascalCase", default)]
struct ListedCheck {
    #[serde(rename = "CheckID")]
    id: String,
    /// Empty for a check of the node.
    #[serde(rename = "ServiceID")]
    service_id: String,
    modify_index: u64,
}

/// A digest of each subject in the catalog at one moment.
struct Digests {
    meta: ResponseMeta,
    by_subject: HashMap<Subject, u64>,
    /// The digests of nodes by [`id_start`].
    by_id_start: HashMap<String, u64>,
}

/// The shortest prefix of an ID by which Consul finds a node, if no node has that name.
fn id_start(id: &str) -> String {
    let digits = id.chars().filter(|c| *c != '-');
    digits.take(2).collect::<String>().to_lowercase()
}

impl Digests {
    /// Digests are sums, so that the order of Consul's lists does not matter.
    fn new(nodes: &[ListedNode], meta: ResponseMeta, hasher: &RandomState) -> Self {
        let mut by_subject = HashMap::new();
        let mut add = |subject: Subject, digest: u64| {
            let sum: &mut u64 = by_subject.entry(subject).or_default();
            *sum = sum.wrapping_add(digest);
        };
        // The list omits the nodes that the token may not read, but the names of their services are
        // visible elsewhere. Only the index shows that they changed.
        add(Subject::Catalog, hasher.hash_one(meta.index));

        let mut by_id_start: HashMap<String, u64> = HashMap::new();
        for node in nodes {
            // Consul compares the IDs of services without regard to case.
            let mut checks: HashMap<String, u64> = HashMap::new();
            for check in &node.checks {
                let sum = checks.entry(check.service_id.to_lowercase()).or_default();
                *sum = sum.wrapping_add(hasher.hash_one(check));
            }
            let fields = (
                &node.id,
                &node.node,
                &node.address,
                &node.tagged_addresses,
                &node.meta,
            );
            let of_node = hasher.hash_one((fields, checks.get("")));

            let mut with_services = of_node;
            for service in &node.services {
                let of_checks = checks.get(&service.id.to_lowercase());
                let instance = hasher.hash_one((of_node, service, of_checks));
                add(Subject::Service(service.service.to_lowercase()), instance);
                with_services = with_services.wrapping_add(instance);
            }
            add(Subject::Node(node.node.to_lowercase()), with_services);
            add(Subject::Catalog, with_services);
            let sum = by_id_start.entry(id_start(&node.id)).or_default();
            *sum = sum.wrapping_add(with_services);
        }
        Self {
            meta,
            by_subject,
            by_id_start,
        }
    }

    /// The digest of a subject; 0 if the catalog does not have it.
    fn of(&self, subject: &Subject) -> u64 {
        let by_id = || match subject {
            Subject::Node(name) => self.by_id_start.get(&id_start(name)),
            _ => None,
        };
        let found = self.by_subject.get(subject).or_else(by_id);
        found.copied().unwrap_or_default()
    }
}

/// The state that the task shares with the watches.
#[derive(Default)]
struct Shared {
    /// `None`: the catalog is not followed, or the last query failed.
    latest: watch::Sender<Option<Digests>>,
    /// The start of the pause between two queries; `None`: a query is running.
    paused_since: Mutex<Option<Instant>>,
    wanted: Notify,
}

/// Follows the catalog while a [`Change`] exists.
#[derive(Default)]
pub(super) struct Changes {
    shared: Arc<Shared>,
    task: OnceLock<JoinSet<()>>,
}

impl Changes {
    /// Starts to look for a change of a subject. It must be called before the subject is read.
    pub(super) fn next_of(&self, consul: &Arc<Consul>, subject: &Subject) -> Change {
        let mut latest = self.shared.latest.subscribe();
        self.shared.wanted.notify_one();
        self.task.get_or_init(|| {
            let mut task = JoinSet::new();
            task.spawn(follow(Arc::clone(consul), Arc::clone(&self.shared)));
            task
        });
        Change::after(&mut latest, subject)
    }

    /// The time up to which changes have been announced; `None`: there is no list.
    pub(super) fn announced_until(&self, now: Instant) -> Option<Instant> {
        let has_list = self.shared.latest.borrow().is_some();
        has_list.then(|| self.shared.paused_since.lock().unwrap_or(now))
    }

    /// The time since the server that lists the catalog last heard from its leader.
    pub(super) fn last_contact(&self) -> Duration {
        let latest = self.shared.latest.borrow();
        latest
            .as_ref()
            .map_or(Duration::ZERO, |digests| digests.meta.last_contact)
    }
}

/// The next change of one subject.
pub(super) struct Change {
    latest: watch::Receiver<Option<Digests>>,
    subject: Subject,
    /// The index of the catalog and the digest of the subject; `None`: they are not known.
    known: Option<(u64, u64)>,
}

impl Change {
    fn after(latest: &mut watch::Receiver<Option<Digests>>, subject: &Subject) -> Self {
        let known = latest
            .borrow_and_update()
            .as_ref()
            .map(|digests| (digests.meta.index, digests.of(subject)));
        Self {
            latest: latest.clone(),
            subject: subject.clone(),
            known,
        }
    }

    /// Notes the response to the read. The digest says nothing about a response that is newer: it
    /// may have an instance that is gone again when the catalog is listed next.
    pub(super) fn was_read(&mut self, response: &ResponseMeta) {
        self.known = self.known.filter(|(index, _)| {
            response.index <= *index && response.last_contact < MAX_LAST_CONTACT
        });
    }

    /// Waits until the subject may differ from what was read. Returns whether its digest changed,
    /// as opposed to being unknown.
    pub(super) async fn happened(&mut self) -> bool {
        while self.latest.changed().await.is_ok() {
            let now = self
                .latest
                .borrow_and_update()
                .as_ref()
                .map(|digests| digests.of(&self.subject));
            if now.is_none() || now != self.known.map(|(_, digest)| digest) {
                return now.is_some() && self.known.is_some();
            }
        }
        false
    }
}

async fn follow(consul: Arc<Consul>, shared: Arc<Shared>) {
    let hasher = RandomState::new();
    let mut retry_delay = MIN_RETRY_DELAY;
    loop {
        while shared.latest.receiver_count() == 0 {
            shared.latest.send_replace(None);
            shared.wanted.notified().await;
        }

        let index = shared
            .latest
            .borrow()
            .as_ref()
            .map(|digests| digests.meta.index);
        let pause = match list(&consul, index, hasher.clone()).await {
            Ok((digests, bytes)) => {
                shared.latest.send_replace(Some(digests));
                retry_delay = MIN_RETRY_DELAY;
                MIN_QUERY_INTERVAL.max(Duration::from_secs_f64(f64::from(bytes) / BYTES_PER_SECOND))
            }
            Err(error) => {
                tracing::warn!(
                    error = error.message(),
                    "cannot follow Consul's catalog; until that works again, changes of services \
                     and nodes may arrive 30 s late"
                );
                // Every watch now reads for itself, and so learns whether the agent is gone.
                shared.latest.send_replace(None);
                let pause = retry_delay;
                retry_delay = MAX_RETRY_DELAY.min(retry_delay * 2);
                pause
            }
        };
        *shared.paused_since.lock() = Some(Instant::now());
        tokio::time::sleep(pause).await;
        *shared.paused_since.lock() = None;
    }
}

/// Lists the catalog when it has changed since `index`. Returns the size of the list as well.
async fn list(
    consul: &Arc<Consul>,
    index: Option<u64>,
    hasher: RandomState,
) -> Result<(Digests, u32), Status> {
    let meta = Meta {
        consistency: Consistency::Stale,
        ..Meta::default()
    };
    let blocking = index.map(|index| Blocking {
        index,
        wait: MAX_QUERY_WAIT,
    });
    let read = Read::catalog("/v1/internal/ui/nodes");
    let found = consul
        .read_on(Place::for_changes(), &read, &meta, blocking)
        .await?;
    let Some(bytes) = found
        .content
        .as_ref()
        .map(|body| u32::try_from(body.len()).unwrap_or(u32::MAX))
    else {
        return Err(Reason::NotFound.status("the agent has no endpoint /v1/internal/ui/nodes"));
    };

    // Decoding megabytes must not delay the heartbeats of views.
    let consul = Arc::clone(consul);
    let decode = move || {
        let found = found.decode(|body| consul.parse::<Vec<ListedNode>>(body))?;
        Ok((Digests::new(&found.content, found.meta, &hasher), bytes))
    };
    tokio::task::spawn_blocking(decode)
        .await
        .map_err(|error| Reason::Internal.status(error.to_string()))?
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde_json::{Value, json};

    use super::*;

    fn at(index: u64) -> ResponseMeta {
        ResponseMeta {
            index,
            ..ResponseMeta::default()
        }
    }

    /// Two nodes, with the additional fields of Consul 1.22.
    fn catalog() -> Value {
        json!([
            {
                "ID": "", "Node": "A", "Partition": "default", "PeerName": "", "Address": "192.0.2.1", "TaggedAddresses": null, "Meta": {},
                "Services": [
                    {"ID": "web-1", "Service": "Web", "Proxy": {"Mode": ""}, "ModifyIndex": 3},
                    {"ID": "db-1", "Service": "db", "ModifyIndex": 4},
                ],
                "Checks": [
                    {"CheckID": "serfHealth", "ServiceID": "", "ModifyIndex": 2},
                    {"CheckID": "up", "ServiceID": "web-1", "ModifyIndex": 3},
                ],
            },
            {"Node": "b", "Services": [{"ID": "mail", "Service": "mail", "ModifyIndex": 5}], "Checks": null},
        ])
    }

    fn digests(catalog: Value, index: u64, hasher: &RandomState) -> Digests {
        Digests::new(
            &serde_json::from_value::<Vec<_>>(catalog).unwrap(),
            at(index),
            hasher,
        )
    }

    #[test]
    fn a_change_reaches_the_subjects_that_show_it_and_no_others() {
        let hasher = RandomState::new();
        let before = digests(catalog(), 5, &hasher);
        for (field, value, expected) in [
            ("/0/Checks/1/ModifyIndex", json!(6), vec!["web", "a"]),
            ("/0/Services/1/ModifyIndex", json!(6), vec!["db", "a"]),
            ("/0/Checks/0/ModifyIndex", json!(6), vec!["web", "db", "a"]),
            ("/0/Address", json!("192.0.2.2"), vec!["web", "db", "a"]),
            ("/1/Services", json!(null), vec!["mail", "b"]),
            (
                "/1/Services/0/Service",
                json!("new"),
                vec!["mail", "new", "b"],
            ),
        ] {
            let mut changed = catalog();
            *changed.pointer_mut(field).unwrap() = value;
            let after = digests(changed, 5, &hasher);
            let differs = |subject: &Subject| before.of(subject) != after.of(subject);
            let services = ["web", "db", "mail", "new"]
                .into_iter()
                .filter(|name| differs(&Subject::Service((*name).to_owned())));
            let nodes = ["a", "b"]
                .into_iter()
                .filter(|name| differs(&Subject::Node((*name).to_owned())));
            assert_eq!(
                services.chain(nodes).collect::<Vec<_>>(),
                expected,
                "{field}"
            );
            assert!(differs(&Subject::Catalog), "{field}");
        }
    }

    #[test]
    fn changes_are_found_by_node_id_in_any_case_and_on_hidden_nodes() {
        let hasher = RandomState::new();
        let id = "4f0c2a9e-0000-4000-8000-000000000001";
        let with_check_at = |index: u64| {
            let nodes = json!([{
                "ID": id, "Node": "a",
                "Services": [{"ID": "Web-1", "Service": "web"}],
                "Checks": [{"CheckID": "up", "ServiceID": "wEB-1", "ModifyIndex": index}],
            }]);
            digests(nodes, index, &hasher)
        };
        let (before, after) = (with_check_at(5), with_check_at(6));
        for (subject, differs) in [
            (Subject::Service("web".to_owned()), true),
            (Subject::Node(id.to_owned()), true),
            (Subject::Node("4f0c".to_owned()), true),
            (Subject::Node("5a".to_owned()), false),
        ] {
            assert_eq!(
                before.of(&subject) != after.of(&subject),
                differs,
                "{subject:?}"
            );
        }

        let all_hidden = |index| digests(json!([]), index, &hasher).of(&Subject::Catalog);
        assert_ne!(all_hidden(5), all_hidden(6));
    }

    #[test]
    fn an_unchanged_digest_ends_the_wait_only_if_it_does_not_describe_the_response() {
        let hasher = RandomState::new();
        let lagging = ResponseMeta {
            last_contact: MAX_LAST_CONTACT,
            ..at(3)
        };
        for (response, ends) in [(at(3), false), (at(6), true), (lagging, true)] {
            let (latest, mut receiver) = watch::channel(Some(digests(catalog(), 5, &hasher)));
            let mut change = Change::after(&mut receiver, &Subject::Service("web".to_owned()));
            change.was_read(&response);
            assert!(change.happened().now_or_never().is_none());
            latest.send_replace(Some(digests(catalog(), 7, &hasher)));
            assert_eq!(
                change.happened().now_or_never().is_some(),
                ends,
                "{response:?}"
            );
            latest.send_replace(None);
            assert!(
                change.happened().now_or_never().is_some(),
                "a failure ends every wait"
            );
        }
    }
}
