//! The content of each kind of view, and how changes apply to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::catalog::{Node, ServiceHealth};
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{NodeChange, ServiceHealthChange, TopicKind, ViewEvent};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len, message};

use super::stored::{Pack, Stored};

/// The number of the field [`ServiceHealthChange::upsert`].
const UPSERT_TAG: u32 = 1;
/// The number of the field [`Change::ServiceHealth`].
const SERVICE_HEALTH_TAG: u32 = 4;

/// The instances of one service with their nodes and checks.
#[derive(Debug, Default, Clone)]
pub struct ServiceView {
    /// Sorted by node name in lower case, then service ID.
    pub instances: Vec<Arc<ServiceHealth>>,
}

fn shared(mut instance: ServiceHealth) -> Arc<ServiceHealth> {
    // Decoding leaves room for four checks, which takes more memory than all the rest.
    instance.checks.shrink_to_fit();
    Arc::new(instance)
}

impl Pack for ServiceView {
    fn weight(&self) -> usize {
        self.instances.len()
    }

    /// The field of a snapshot, so that a saved copy needs no bytes of its own.
    fn pack(&self) -> Bytes {
        let length = |one: &Arc<ServiceHealth>| message::encoded_len(UPSERT_TAG, &**one);
        let length: usize = self.instances.iter().map(length).sum();
        let prefix = key_len(SERVICE_HEALTH_TAG) + encoded_len_varint(length as u64);
        let mut bytes = Vec::with_capacity(prefix + length);
        encode_key(SERVICE_HEALTH_TAG, WireType::LengthDelimited, &mut bytes);
        encode_varint(length as u64, &mut bytes);
        for instance in &self.instances {
            message::encode(UPSERT_TAG, &**instance, &mut bytes);
        }
        bytes.into()
    }

    fn unpack(bytes: &[u8]) -> Option<Self> {
        let Change::ServiceHealth(all) = ViewEvent::decode(bytes).ok()?.change? else {
            return None;
        };
        Some(Self {
            instances: all.upsert.into_iter().map(shared).collect(),
        })
    }
}

#[derive(Debug, Default, Clone)]
pub struct NodeView {
    /// `None`: the node does not exist.
    pub node: Option<Arc<Node>>,
}

/// Content of a view: how changes apply to it, and the value that readers get.
pub trait Content: Default + Clone + Send + 'static {
    type Value: Send + Sync + 'static;
    const KIND: TopicKind;
    /// Applies one change. `false`: the change belongs to another topic.
    fn apply(&mut self, change: Change) -> bool;
    /// The current value for readers.
    fn value(&self) -> Stored<Self::Value>;
    /// Whether the subject does not exist, so that its stream can be closed.
    fn is_absent(&self) -> bool;
    /// The change that turns empty content into this value.
    fn to_snapshot(value: &Self::Value) -> Change;

    /// That change as the encoded field of an event.
    fn encode_snapshot(stored: &Stored<Self::Value>) -> Option<Bytes> {
        Some(encoded(&Self::to_snapshot(&*stored.get()?)))
    }
}

/// A change as the field of an event.
pub(super) fn encoded(change: &Change) -> Bytes {
    let mut field = Vec::with_capacity(change.encoded_len());
    change.encode(&mut field);
    field.into()
}

/// Content of a service's view; `None`: it has no instances.
#[derive(Debug, Default, Clone)]
pub struct ServiceContent(Option<Stored<ServiceView>>);

/// The node name and the service ID. The catalog ignores the case of the former.
fn key_of(instance: &ServiceHealth) -> (String, String) {
    let node = instance.node.as_ref().map(|node| node.name.to_lowercase());
    let id = instance.service.as_ref().map(|service| service.id.clone());
    (node.unwrap_or_default(), id.unwrap_or_default())
}

impl Content for ServiceContent {
    type Value = ServiceView;
    const KIND: TopicKind = TopicKind::ServiceHealth;

    fn apply(&mut self, change: Change) -> bool {
        let Change::ServiceHealth(change) = change else {
            return false;
        };
        let mut changes = BTreeMap::new();
        for gone in change.remove {
            changes.insert((gone.node.to_lowercase(), gone.service_id), None);
        }
        for instance in change.upsert {
            changes.insert(key_of(&instance), Some(shared(instance)));
        }

        let Some(before) = self.value().get() else {
            return false;
        };
        let (mut rest, mut instances) = (before.instances.as_slice(), Vec::new());
        for (key, instance) in changes {
            let found = rest.binary_search_by(|other| key_of(other).cmp(&key));
            let (Ok(position) | Err(position)) = found;
            instances.extend(rest.iter().take(position).cloned().chain(instance));
            rest = rest
                .get(position + usize::from(found.is_ok())..)
                .unwrap_or_default();
        }
        instances.extend_from_slice(rest);
        self.0 = (!instances.is_empty()).then(|| Stored::packable(ServiceView { instances }));
        true
    }

    fn value(&self) -> Stored<ServiceView> {
        self.0
            .clone()
            .unwrap_or_else(|| ServiceView::default().into())
    }

    fn is_absent(&self) -> bool {
        self.0.is_none()
    }

    fn encode_snapshot(stored: &Stored<ServiceView>) -> Option<Bytes> {
        stored.packed().or_else(|| Some(stored.get()?.pack()))
    }

    fn to_snapshot(value: &ServiceView) -> Change {
        let upsert = value
            .instances
            .iter()
            .map(|instance| ServiceHealth::clone(instance))
            .collect();
        Change::ServiceHealth(ServiceHealthChange {
            upsert,
            remove: Vec::new(),
        })
    }
}

#[derive(Debug, Default, Clone)]
pub struct NodeContent(Option<Arc<Node>>);

impl Content for NodeContent {
    type Value = NodeView;
    const KIND: TopicKind = TopicKind::Node;

    fn apply(&mut self, change: Change) -> bool {
        let Change::Node(change) = change else {
            return false;
        };
        self.0 = change.node.map(Arc::new);
        true
    }

    fn value(&self) -> Stored<NodeView> {
        Stored::from(NodeView {
            node: self.0.clone(),
        })
    }

    fn is_absent(&self) -> bool {
        self.0.is_none()
    }

    fn to_snapshot(value: &NodeView) -> Change {
        Change::Node(NodeChange {
            node: value.node.as_deref().cloned(),
        })
    }
}
