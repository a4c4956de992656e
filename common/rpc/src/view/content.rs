//! The content of a view as encoded items, and the digests by which two copies are compared.
//!
//! Keys, buckets and digests are part of the protocol, so no release may compute them differently.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use causeway_proto::view::InstanceKey;
use http::HeaderValue;
use prost::Message;
use ring::digest::{Context, SHA256};

use super::event::{Change, Event, EventError, Items};

/// One changed item causes its whole bucket to be sent, and each bucket costs a digest.
const ITEMS_PER_BUCKET: usize = 16;
const MAX_BUCKETS: usize = 256;
const DIGEST_BYTES: usize = 9;
/// An event of a snapshot takes no further items beyond this size.
const CHUNK_BYTES: usize = 128 << 10;
/// The memory of an item beyond its key and its bytes.
const ITEM_OVERHEAD_BYTES: usize = 96;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Instances,
    Names,
    Node,
}

/// The fields of a `ServiceHealth` that identify it.
#[derive(Message)]
struct Identity {
    #[prost(message, required, tag = "1")]
    node: NodeName,
    #[prost(message, required, tag = "2")]
    service: ServiceId,
}

#[derive(Message)]
struct NodeName {
    #[prost(string, tag = "2")]
    name: String,
}

#[derive(Message)]
struct ServiceId {
    #[prost(string, tag = "1")]
    id: String,
}

/// The catalog ignores the case of a node's name. The separator is no byte of UTF-8.
fn instance_key(node: &str, service_id: &str) -> Bytes {
    [
        node.to_lowercase().as_bytes(),
        &[0xff],
        service_id.as_bytes(),
    ]
    .concat()
    .into()
}

/// Chooses a bucket by FNV-1a.
fn bucket(key: &[u8], buckets: usize) -> usize {
    let hash = key.iter().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    });
    (hash ^ hash >> 16) as usize % buckets.max(1)
}

fn is_kept(key: &[u8], kept: &[u8]) -> bool {
    kept.get(bucket(key, kept.len())) == Some(&1)
}

/// The digest of each bucket of a copy. A subscriber without a copy has none.
///
/// As an extension of a request, it becomes the header [`super::HAVE`] where the request enters a
/// link. So it never reaches another local gateway, which may share the response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Digests(Vec<u8>);

impl Digests {
    /// The value of the header.
    pub fn to_header(&self) -> HeaderValue {
        HeaderValue::try_from(STANDARD_NO_PAD.encode(&self.0))
            .unwrap_or(HeaderValue::from_static(""))
    }

    /// Parses the header. One that is malformed names no copy.
    pub fn parse(header: &HeaderValue) -> Self {
        let bytes = STANDARD_NO_PAD.decode(header).unwrap_or_default();
        let is_valid =
            bytes.len().is_multiple_of(DIGEST_BYTES) && bytes.len() <= MAX_BUCKETS * DIGEST_BYTES;
        Self(if is_valid { bytes } else { Vec::new() })
    }
}

/// The instances, the names or the node that a view has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Content {
    index: u64,
    filtered: bool,
    kind: Option<Kind>,
    items: BTreeMap<Bytes, Bytes>,
    bytes: usize,
}

impl Content {
    /// The index of its last change, or a higher one of a heartbeat.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Its memory, which is 0 without items.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn insert(&mut self, key: Bytes, item: Bytes) {
        self.remove(&key);
        self.bytes += key.len() + item.len() + ITEM_OVERHEAD_BYTES;
        self.items.insert(key, item);
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(item) = self.items.remove(key) {
            self.bytes -= key.len() + item.len() + ITEM_OVERHEAD_BYTES;
        }
    }

    /// Applies a change, or a part of a snapshot. After an error, the content must not be used.
    pub fn apply(&mut self, event: Event) -> Result<(), EventError> {
        self.index = self.index.max(event.index);
        self.filtered |= event.filtered;
        let (kind, items) = match event.change {
            Some(Change::Instances(items)) => (Kind::Instances, items),
            Some(Change::Names(items)) => (Kind::Names, items),
            Some(Change::Node(items)) => (Kind::Node, items),
            Some(Change::Heartbeat(_)) | None => return Ok(()),
        };
        // The changes of a restore have a lower index.
        self.index = event.index;
        if *self.kind.get_or_insert(kind) != kind {
            return Err(EventError::Malformed);
        }

        if kind == Kind::Node {
            self.remove(&[]);
        }
        for mut key in items.remove {
            if kind == Kind::Instances {
                let gone = InstanceKey::decode(key).map_err(|_| EventError::Malformed)?;
                key = instance_key(&gone.node, &gone.service_id);
            }
            self.remove(&key);
        }
        for item in items.upsert {
            let key = match kind {
                Kind::Instances => {
                    let named = Identity::decode(&*item).map_err(|_| EventError::Malformed)?;
                    instance_key(&named.node.name, &named.service.id)
                }
                Kind::Names => item.clone(),
                Kind::Node => Bytes::new(),
            };
            self.insert(key, item);
        }
        Ok(())
    }

    /// Describes this copy to a server. A node is too small to be worth that.
    pub fn digests(&self) -> Digests {
        if self.kind == Some(Kind::Node) {
            return Digests::default();
        }
        self.digests_in(self.items.len().div_ceil(ITEMS_PER_BUCKET).min(MAX_BUCKETS))
    }

    fn digests_in(&self, buckets: usize) -> Digests {
        let mut hashes = vec![Context::new(&SHA256); buckets];
        for (key, item) in &self.items {
            if let Some(hash) = hashes.get_mut(bucket(key, buckets)) {
                hash.update(&(item.len() as u64).to_be_bytes());
                hash.update(item);
            }
        }
        let mut digests = Vec::new();
        for hash in hashes {
            digests.extend(hash.finish().as_ref().iter().take(DIGEST_BYTES));
        }
        Digests(digests)
    }

    /// The items of the buckets that a snapshot leaves out.
    pub(super) fn kept(&self, kept: &[u8]) -> Self {
        let mut content = Self {
            kind: self.kind,
            ..Self::default()
        };
        for (key, item) in self.items.iter().filter(|(key, _)| is_kept(key, kept)) {
            content.insert(key.clone(), item.clone());
        }
        content
    }

    /// The encoded events of a snapshot, for a subscriber whose copy has these digests.
    pub fn snapshot<'a>(&'a self, have: &Digests) -> impl Iterator<Item = Bytes> + use<'a> {
        let own = self.digests_in(have.0.len() / DIGEST_BYTES);
        let pairs = own.0.chunks(DIGEST_BYTES).zip(have.0.chunks(DIGEST_BYTES));
        let kept: Vec<u8> = pairs.map(|(own, other)| u8::from(own == other)).collect();
        let mut rest = self.items.iter();
        let mut is_first = true;

        std::iter::from_fn(move || {
            let reset = std::mem::take(&mut is_first);
            if !reset && rest.len() == 0 {
                return None;
            }
            let (mut items, mut bytes) = (Items::default(), 0);
            while bytes < CHUNK_BYTES
                && let Some((key, item)) = rest.next()
            {
                if !is_kept(key, &kept) {
                    bytes += item.len() + 2;
                    items.upsert.push(item.clone());
                }
            }
            let event = Event {
                index: self.index,
                reset,
                complete: rest.len() == 0,
                change: self.kind.map(|kind| match kind {
                    Kind::Instances => Change::Instances(items),
                    Kind::Names => Change::Names(items),
                    Kind::Node => Change::Node(items),
                }),
                filtered: self.filtered,
                kept: if reset { kept.clone() } else { Vec::new() },
            };
            Some(event.to_bytes())
        })
    }
}
