//! A model of the gateways and their links. It delays calls, derives their tokens and names their
//! sender. A partition or a crash breaks the calls in flight, before or after their effect.
//!
//! It has no relays, and does not refuse clones as gateways do. So it shows what the servers make of
//! a clone whose original the other side cannot see.

use std::collections::BTreeMap;
use std::sync::Arc;

use causeway_proto::access::DerivedToken;
use causeway_proto::channel::{Channel, Request, Response};
use causeway_proto::federation::{DirectoryReply, GatewayRecord, GatewayStatus};
use causeway_proto::meta::{DATACENTER, FROM, TOKEN};
use causeway_proto::method::LIST_DATACENTERS;
use causeway_proto::rejection::{Reason, UNREACHABLE};
use http::HeaderValue;
use tokio::sync::watch;

use super::process::Process;
use super::runtime::{below, pause};
use super::{Dc, NAMES};
use crate::access::acl::resolver::filter::answer;
use crate::access::frame;

const MAX_DELAY_MS: u64 = 8;

#[derive(Default)]
struct Topology {
    servers: BTreeMap<Dc, Arc<Process>>,
    /// A datacenter, and the one that it cannot reach; `None`: it reaches none.
    cuts: Vec<(Dc, Option<Dc>)>,
    /// The clone that a datacenter reaches, by that datacenter and the cloned one.
    clones: BTreeMap<(Dc, Dc), Arc<Process>>,
}

impl Topology {
    fn route(&self, from: Dc, is_clone: bool, to: Dc) -> Option<&Arc<Process>> {
        let cuts = [(from, None), (to, None), (from, Some(to)), (to, Some(from))];
        if self.cuts.iter().any(|cut| cuts.contains(cut))
            || self.clones.contains_key(&(to, from)) != is_clone
        {
            return None;
        }
        self.clones.get(&(from, to)).or(self.servers.get(&to))
    }
}

#[derive(Default)]
pub(super) struct Network(watch::Sender<Topology>);

impl Network {
    pub(super) fn server(&self, dc: Dc) -> Arc<Process> {
        Arc::clone(&self.0.borrow().servers[&dc])
    }

    pub(super) fn reaches(&self, from: Dc, to: Dc) -> bool {
        from == to || self.0.borrow().route(from, false, to).is_some()
    }

    pub(super) fn replace(&self, server: Arc<Process>) {
        self.0.send_modify(|topology| {
            if let Some(old) = topology.servers.insert(server.dc, server) {
                old.kill();
            }
        });
    }

    /// Drops the servers, which refer to this network.
    pub(super) fn shut_down(&self) {
        self.0.send_replace(Topology::default());
    }

    pub(super) async fn partition(&self, dc: Dc, from: Option<Dc>, ms: u64) {
        self.0
            .send_modify(|topology| topology.cuts.push((dc, from)));
        pause(ms).await;
        self.0
            .send_modify(|topology| topology.cuts.retain(|cut| *cut != (dc, from)));
    }

    /// Links a datacenter to a clone instead of its original, for this long.
    pub(super) async fn mislead(&self, dc: Dc, clone: &Arc<Process>, ms: u64) {
        let link = (dc, clone.dc);
        self.0
            .send_modify(|topology| drop(topology.clones.insert(link, Arc::clone(clone))));
        pause(ms).await;
        self.0
            .send_modify(|topology| drop(topology.clones.remove(&link)));
    }

    /// The gateway of a server or of its clone.
    pub(super) fn gateway(self: Arc<Self>, from: Dc, is_clone: bool) -> Channel {
        Channel::from_fn(move |request: Request| {
            let network = Arc::clone(&self);
            async move {
                if request.uri().path() == LIST_DATACENTERS {
                    return Ok(directory());
                }
                let response = network.carry(from, is_clone, request).await;
                Ok(response.unwrap_or_else(|| Reason::Unreachable.status(UNREACHABLE).into_http()))
            }
        })
    }

    async fn carry(&self, from: Dc, is_clone: bool, mut request: Request) -> Option<Response> {
        let headers = request.headers_mut();
        let name = headers.get(DATACENTER).unwrap();
        let to = NAMES
            .iter()
            .position(|known| name.as_bytes() == known.as_bytes())
            .unwrap();
        let mut changes = self.0.subscribe();
        let target = Arc::clone(changes.borrow().route(from, is_clone, to)?);
        if let Some(token) = headers.get_mut(TOKEN) {
            *token = DerivedToken::new(token.to_str().unwrap(), NAMES[to])
                .to_text()
                .try_into()
                .unwrap();
        }
        headers.insert(FROM, HeaderValue::from_static(NAMES[from]));

        let exchange = async {
            pause(1 + below(MAX_DELAY_MS)).await;
            let response = Box::pin(target.answer(Some(from), request)).await;
            pause(1 + below(MAX_DELAY_MS)).await;
            response
        };
        let is_broken = |topology: &Topology| {
            topology
                .route(from, is_clone, to)
                .is_none_or(|now| !Arc::ptr_eq(now, &target))
        };
        tokio::select! {
            biased;
            () = async { drop(changes.wait_for(is_broken).await) } => None,
            response = exchange => Some(response),
        }
    }
}

fn directory() -> Response {
    let gateways = NAMES.map(|name| GatewayStatus {
        record: Some(GatewayRecord {
            datacenter: name.into(),
            ..GatewayRecord::default()
        }),
        ..GatewayStatus::default()
    });
    answer(frame::body(&DirectoryReply {
        gateways: gateways.into(),
        ..DirectoryReply::default()
    }))
}
