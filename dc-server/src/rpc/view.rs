//! States of a view's subject, and the changes between them. Pure; [`super::publishers`]
//! has the tasks. Public for `tests/federation`.

use std::ops::Bound;
use std::sync::Arc;

use causeway_proto::catalog::{Node, ServiceHealth};
use causeway_proto::rejection::Reason;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{
    Heartbeat, InstanceKey, NamesChange, NodeChange, ServiceHealthChange, SubscribeRequest,
    TopicKind, ViewEvent,
};
use causeway_util::clock::millis;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use prost::Message;
use tonic::Status;

use crate::store::{Instance, State, Topic, fold};

/// Upper bound on the chunks of snapshots and large deltas, bytes, unless a single instance is
/// larger.
const MAX_CHUNK_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The health of a service, by folded name.
    Service(Arc<str>),
    /// All service names.
    Names,
    /// A node, by folded name.
    Node(Arc<str>),
}

impl Subject {
    pub fn parse(request: &SubscribeRequest) -> Result<Self, Status> {
        match (request.kind(), request.key.as_str()) {
            (TopicKind::ServiceNames, _) => Ok(Self::Names),
            (TopicKind::ServiceHealth | TopicKind::Node, "") => {
                Err(Reason::Invalid.status("a view of a service or node needs its name in \"key\""))
            }
            (TopicKind::ServiceHealth, name) => Ok(Self::Service(fold(name))),
            (TopicKind::Node, name) => Ok(Self::Node(fold(name))),
            (TopicKind::Unspecified, _) => Err(Reason::Invalid
                .status("this server does not know the kind of view; ask one of a newer version")),
        }
    }

    pub fn topic(&self) -> Topic {
        match self {
            Self::Service(name) => Topic::Service(Arc::clone(name)),
            Self::Names => Topic::ServiceNames,
            Self::Node(name) => Topic::Node(Arc::clone(name)),
        }
    }
}

type Instances = OrdMap<(Arc<str>, Arc<str>), Arc<Instance>>;

#[derive(Debug, Clone)]
enum Content {
    Service(Instances),
    Names(OrdMap<Arc<str>, Arc<str>>),
    Node(Option<Arc<Node>>),
}

/// A subject's state at an index; shares its data with the store.
#[derive(Debug, Clone)]
pub struct SubjectState {
    pub index: u64,
    content: Content,
}

impl SubjectState {
    pub fn at(state: &State, subject: &Subject) -> Self {
        match subject {
            Subject::Service(name) => Self {
                index: state.service_index(name),
                content: Content::Service(
                    state
                        .service(name)
                        .map_or_else(OrdMap::new, |row| row.instances().clone()),
                ),
            },
            Subject::Names => {
                let (names, index) = state.service_names();
                Self {
                    index,
                    content: Content::Names(names.clone()),
                }
            }
            Subject::Node(name) => {
                let node = state.node(name).map(|row| Arc::clone(row.node()));
                let index = node
                    .as_ref()
                    .map_or_else(|| state.index(), |node| node.modify_index)
                    .max(1);
                Self {
                    index,
                    content: Content::Node(node),
                }
            }
        }
    }

    /// Whether its snapshot usually is a single event.
    pub(super) fn is_small(&self) -> bool {
        match &self.content {
            Content::Service(instances) => instances.len() <= MAX_CHUNK_BYTES / 1024,
            Content::Names(names) => names.len() <= MAX_CHUNK_BYTES / 64,
            Content::Node(_) => true,
        }
    }

    /// The state as events. They are created on demand, so that a thousand simultaneous subscribers
    /// of a large service share the store's data.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            state: self.clone(),
            after: Cursor::Start,
        }
    }

    /// The events that lead from an earlier state of the same subject to this one; empty if nothing
    /// visible changed. Costs as much as has changed.
    pub fn since(&self, before: &Self) -> Vec<ViewEvent> {
        let changes = match (&before.content, &self.content) {
            (Content::Service(old), Content::Service(new)) => {
                let mut upsert = Vec::new();
                let mut remove = Vec::new();
                // The key has the node's name as the view received it.
                let key = |id: &str, gone: &Instance| InstanceKey {
                    node: gone.node.name.clone(),
                    service_id: id.to_owned(),
                };
                for item in old.diff(new) {
                    match item {
                        DiffItem::Add(_, value) => upsert.push(value.to_message()),
                        DiffItem::Update {
                            old: ((_, id), old),
                            new: (_, new),
                        } => {
                            // ACL rules, and agents of earlier releases, tell spellings apart.
                            if (&old.node.name, &old.service.name)
                                != (&new.node.name, &new.service.name)
                            {
                                remove.push(key(id, old));
                            }
                            upsert.push(new.to_message());
                        }
                        DiffItem::Remove((_, id), gone) => remove.push(key(id, gone)),
                    }
                }
                // Changes that cancel out still raise the index, for which blocking queries wait.
                let has_new_index = self.index > before.index && !new.is_empty();
                if upsert.is_empty() && remove.is_empty() && !has_new_index {
                    Vec::new()
                } else {
                    health_chunks(upsert, remove)
                }
            }
            (Content::Names(old), Content::Names(new)) => {
                let mut upsert = Vec::new();
                let mut remove = Vec::new();
                for item in old.diff(new) {
                    match item {
                        DiffItem::Add(_, name) => upsert.push(name.to_string()),
                        DiffItem::Remove(_, name) => remove.push(name.to_string()),
                        // The name was removed and added again with another spelling.
                        DiffItem::Update {
                            old: (_, old),
                            new: (_, new),
                        } => {
                            remove.push(old.to_string());
                            upsert.push(new.to_string());
                        }
                    }
                }
                if upsert.is_empty() && remove.is_empty() {
                    Vec::new()
                } else {
                    name_chunks(upsert, remove)
                }
            }
            (Content::Node(old), Content::Node(new)) if old == new => Vec::new(),
            (_, Content::Node(new)) => vec![Change::Node(NodeChange {
                node: new.as_deref().cloned(),
            })],
            // States of one subject are of the same kind.
            (_, Content::Service(_) | Content::Names(_)) => Vec::new(),
        };
        // A reader must not take a part of the change for the state at the new index.
        let count = changes.len();
        let event = |(change, number)| ViewEvent {
            filtered: false,
            index: if number == count {
                self.index
            } else {
                before.index
            },
            reset: false,
            complete: true,
            change: Some(change),
        };
        changes.into_iter().zip(1..).map(event).collect()
    }
}

#[derive(Debug)]
enum Cursor {
    Start,
    Instance((Arc<str>, Arc<str>)),
    Name(Arc<str>),
    End,
}

/// Events of a snapshot: the first resets the view, the last completes it.
#[derive(Debug)]
pub struct Snapshot {
    state: SubjectState,
    after: Cursor,
}

impl Iterator for Snapshot {
    type Item = ViewEvent;

    fn next(&mut self) -> Option<ViewEvent> {
        let reset = match self.after {
            Cursor::Start => true,
            Cursor::End => return None,
            Cursor::Instance(_) | Cursor::Name(_) => false,
        };
        let mut place = Cursor::End;
        let change = match &self.state.content {
            Content::Service(instances) => {
                let from = match &self.after {
                    Cursor::Instance(key) => Bound::Excluded(key.clone()),
                    _ => Bound::Unbounded,
                };
                let mut upsert = Vec::new();
                let mut bytes = 0;
                let mut last = None;
                for (key, instance) in
                    instances.range::<_, (Arc<str>, Arc<str>)>((from, Bound::Unbounded))
                {
                    let instance = instance.to_message();
                    bytes += instance.encoded_len() + 8;
                    if let Some(last) = last.take_if(|_| bytes > MAX_CHUNK_BYTES) {
                        place = Cursor::Instance(last);
                        break;
                    }
                    last = Some(key.clone());
                    upsert.push(instance);
                }
                Change::ServiceHealth(ServiceHealthChange {
                    upsert,
                    remove: Vec::new(),
                })
            }
            Content::Names(names) => {
                let from = match &self.after {
                    Cursor::Name(key) => Bound::Excluded(key.clone()),
                    _ => Bound::Unbounded,
                };
                let mut upsert = Vec::new();
                let mut bytes = 0;
                let mut last = None;
                for (key, name) in names.range::<_, Arc<str>>((from, Bound::Unbounded)) {
                    bytes += name.len() + 8;
                    if let Some(last) = last.take_if(|_| bytes > MAX_CHUNK_BYTES) {
                        place = Cursor::Name(last);
                        break;
                    }
                    last = Some(Arc::clone(key));
                    upsert.push(name.to_string());
                }
                Change::Names(NamesChange {
                    upsert,
                    remove: Vec::new(),
                })
            }
            Content::Node(node) => Change::Node(NodeChange {
                node: node.as_deref().cloned(),
            }),
        };

        self.after = place;
        let complete = matches!(self.after, Cursor::End);
        Some(ViewEvent {
            filtered: false,
            index: self.state.index,
            reset,
            complete,
            change: Some(change),
        })
    }
}

/// Removals come first: an instance whose node's name is spelled differently now is removed, then
/// added.
fn health_chunks(
    upsert: impl IntoIterator<Item = ServiceHealth>,
    remove: Vec<InstanceKey>,
) -> Vec<Change> {
    let mut chunks = Vec::new();
    let mut chunk = ServiceHealthChange {
        upsert: Vec::new(),
        remove,
    };
    let mut bytes = chunk.encoded_len();
    for instance in upsert {
        let more = instance.encoded_len() + 8;
        if bytes + more > MAX_CHUNK_BYTES && bytes > 0 {
            chunks.push(Change::ServiceHealth(std::mem::take(&mut chunk)));
            bytes = 0;
        }
        bytes += more;
        chunk.upsert.push(instance);
    }
    chunks.push(Change::ServiceHealth(chunk));
    chunks
}

fn name_chunks(upsert: impl IntoIterator<Item = String>, remove: Vec<String>) -> Vec<Change> {
    let mut chunks = Vec::new();
    let mut chunk = NamesChange {
        upsert: Vec::new(),
        remove,
    };
    let mut bytes = chunk.encoded_len();
    for name in upsert {
        let more = name.len() + 8;
        if bytes + more > MAX_CHUNK_BYTES && bytes > 0 {
            chunks.push(Change::Names(std::mem::take(&mut chunk)));
            bytes = 0;
        }
        bytes += more;
        chunk.upsert.push(name);
    }
    chunks.push(Change::Names(chunk));
    chunks
}

pub fn heartbeat(index: u64, last_contact: std::time::Duration) -> ViewEvent {
    let last_contact_ms = millis(last_contact);
    ViewEvent {
        filtered: false,
        index,
        reset: false,
        complete: false,
        change: Some(Change::Heartbeat(Heartbeat {
            last_contact_ms,
            ..Default::default()
        })),
    }
}
