//! A catalog in memory that serves views, for tests.
#![allow(clippy::disallowed_methods, reason = "a test's clock and tasks")]

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use causeway_proto::catalog::catalog_server::{Catalog, CatalogServer};
use causeway_proto::catalog::*;
use causeway_proto::channel::Channel;
use causeway_proto::health::health_server::{Health, HealthServer};
use causeway_proto::health::*;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{self, Reason};
use causeway_proto::services::Services;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::views_server::{Views as ViewsService, ViewsServer};
use causeway_proto::view::{
    Heartbeat, NamesChange, NodeChange, ServiceHealthChange, SubscribeRequest, TopicKind, ViewEvent,
};
use tonic::{Request, Response, Status};

#[derive(Default)]
pub struct World {
    /// By datacenter, then node and service id.
    pub instances: BTreeMap<String, BTreeMap<(String, String), ServiceHealth>>,
    pub refuse: BTreeMap<String, Reason>,
    /// Age of the content that gateways have of refused datacenters; `None`: they have none.
    pub last_known: Option<Duration>,
    pub mute: bool,
    /// The datacenter that does not respond to subscriptions.
    pub held: Option<&'static str>,
    /// Whether refused datacenters were removed from the federation.
    pub removed: bool,
}

#[derive(Clone)]
pub struct Fake {
    pub world: Arc<Mutex<World>>,
    pub version: Arc<tokio::sync::watch::Sender<u64>>,
    /// Raised to break every stream.
    pub breaks: Arc<tokio::sync::watch::Sender<u64>>,
    pub streams: Arc<AtomicUsize>,
}

pub fn instance(node: &str, address: &str, id: &str, name: &str, port: i32) -> ServiceHealth {
    ServiceHealth {
        node: Some(Node {
            name: node.into(),
            address: address.into(),
            ..Node::default()
        }),
        service: Some(Service {
            id: id.into(),
            name: name.into(),
            port,
            ..Service::default()
        }),
        checks: vec![],
    }
}

pub fn check(status: &str) -> Check {
    Check {
        status: status.into(),
        ..Check::default()
    }
}

impl Default for Fake {
    fn default() -> Self {
        Self::new()
    }
}

impl Fake {
    pub fn new() -> Self {
        Self {
            world: Arc::default(),
            version: Arc::new(tokio::sync::watch::Sender::new(1)),
            breaks: Arc::new(tokio::sync::watch::Sender::new(0)),
            streams: Arc::default(),
        }
    }

    pub fn channel(&self) -> Channel {
        let services = Services::default().with(ViewsServer::new(self.clone()));
        let services = services.with(HealthServer::new(self.clone()));
        Channel::new(services.with(CatalogServer::new(self.clone())))
    }

    pub fn put(&self, dc: &str, instance: ServiceHealth) {
        let key = (
            instance.node.as_ref().unwrap().name.clone(),
            instance.service.as_ref().unwrap().id.clone(),
        );
        self.world
            .lock()
            .unwrap()
            .instances
            .entry(dc.into())
            .or_default()
            .insert(key, instance);
        self.version.send_modify(|v| *v += 1);
    }

    pub fn remove(&self, dc: &str, node: &str, id: &str) {
        self.world
            .lock()
            .unwrap()
            .instances
            .get_mut(dc)
            .unwrap()
            .remove(&(node.to_owned(), id.to_owned()));
        self.version.send_modify(|v| *v += 1);
    }

    pub fn refuse(&self, dc: &str, reason: Option<Reason>) {
        let mut world = self.world.lock().unwrap();
        match reason {
            Some(reason) => world.refuse.insert(dc.into(), reason),
            None => world.refuse.remove(dc),
        };
        drop(world);
        self.breaks.send_modify(|b| *b += 1);
    }

    /// Lets this datacenter not respond to subscriptions, and all others respond.
    pub fn hold(&self, dc: Option<&'static str>) {
        self.world.lock().unwrap().held = dc;
        self.breaks.send_modify(|b| *b += 1);
    }

    fn change(&self, dc: &str, kind: TopicKind, key: &str) -> Change {
        let world = self.world.lock().unwrap();
        let all: Vec<&ServiceHealth> = world
            .instances
            .get(dc)
            .into_iter()
            .flat_map(|i| i.values())
            .collect();
        let name = |i: &ServiceHealth| i.service.as_ref().unwrap().name.clone();
        match kind {
            TopicKind::ServiceHealth => {
                let upsert = all
                    .into_iter()
                    .filter(|i| name(i) == key)
                    .cloned()
                    .collect();
                Change::ServiceHealth(ServiceHealthChange {
                    upsert,
                    remove: vec![],
                })
            }
            TopicKind::Node => {
                let node = all
                    .iter()
                    .filter_map(|i| i.node.as_ref())
                    .find(|n| n.name.eq_ignore_ascii_case(key));
                Change::Node(NodeChange {
                    node: node.cloned(),
                })
            }
            _ => Change::Names(NamesChange {
                upsert: all.into_iter().map(name).collect(),
                remove: vec![],
            }),
        }
    }
}

/// Turns a whole list of names into its difference from the one that was sent, if there is one.
fn as_difference(change: &mut Change, sent: &mut Option<BTreeSet<String>>) -> bool {
    let Change::Names(names) = change else {
        return false;
    };
    let now = BTreeSet::from_iter(names.upsert.clone());
    let Some(before) = sent.replace(now.clone()) else {
        return false;
    };
    names.upsert = now.difference(&before).cloned().collect();
    names.remove = before.difference(&now).cloned().collect();
    true
}

type Events = Pin<Box<dyn futures::Stream<Item = Result<ViewEvent, Status>> + Send>>;

#[tonic::async_trait]
impl ViewsService for Fake {
    type SubscribeStream = Events;

    /// Sends the whole topic as a snapshot after each change, and only the difference for the names.
    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<Events>, Status> {
        let meta = Meta::read(request.metadata().as_ref());
        let dc = meta.datacenter.unwrap_or_else(|| "dc1".into());
        self.streams.fetch_add(1, Ordering::SeqCst);
        let mut released = self.breaks.subscribe();
        while self.world.lock().unwrap().held == Some(&*dc) {
            released.changed().await.unwrap();
        }

        let (reason, copy_age, removed) = {
            let world = self.world.lock().unwrap();
            (
                world.refuse.get(&dc).copied(),
                world.last_known,
                world.removed,
            )
        };
        let request = request.into_inner();
        if let Some(reason) = reason {
            let refused = if removed {
                rejection::removed()
            } else {
                reason.status("refused by the test")
            };
            let copy_age =
                copy_age.filter(|age| meta.last_known.is_some_and(|max_age| *age <= max_age));
            let Some(age) = copy_age else {
                return Err(refused);
            };
            let change = Some(self.change(&dc, request.kind(), &request.key));
            let last = ViewEvent {
                filtered: false,
                index: 1,
                reset: true,
                complete: true,
                change,
            };
            let events: Events = Box::pin(futures::stream::iter([Ok(last), Err(refused)]));
            let mut answer = Response::new(events);
            let age = u64::try_from(age.as_millis()).unwrap();
            answer
                .metadata_mut()
                .insert("causeway-last-known-ms", age.into());
            return Ok(answer);
        }

        let fake = self.clone();
        let kind = request.kind();
        let (sender, receiver) = tokio::sync::mpsc::channel(16);
        let mut version = self.version.subscribe();
        let mut breaks = self.breaks.subscribe();
        breaks.mark_unchanged();
        tokio::spawn(async move {
            version.mark_changed();
            let mut sent_names = None;
            let mut beat = tokio::time::interval(Duration::from_millis(500));
            beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                let event = tokio::select! {
                    biased;
                    _ = breaks.changed() => return,
                    () = sender.closed() => return,
                    _ = version.changed() => {
                        let index = *version.borrow_and_update();
                        let mut change = fake.change(&dc, kind, &request.key);
                        let reset = !as_difference(&mut change, &mut sent_names);
                        ViewEvent { filtered: false, index, reset, complete: reset, change: Some(change) }
                    }
                    _ = beat.tick() => ViewEvent {
                        change: Some(Change::Heartbeat(Heartbeat::default())),
                        ..ViewEvent::default()
                    },
                };
                if fake.world.lock().unwrap().mute {
                    sent_names = None;
                    continue;
                }
                if sender.send(Ok(event)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(receiver),
        )))
    }
}

#[tonic::async_trait]
impl Catalog for Fake {
    async fn changes(
        &self,
        _: tonic::Request<causeway_proto::journal::ChangesRequest>,
    ) -> Result<tonic::Response<causeway_proto::journal::ChangesReply>, tonic::Status> {
        Err(tonic::Status::unimplemented("only gateways ask this"))
    }

    async fn summary(
        &self,
        _: tonic::Request<causeway_proto::catalog::SummaryRequest>,
    ) -> Result<tonic::Response<causeway_proto::catalog::SummaryReply>, tonic::Status> {
        Err(tonic::Status::unimplemented("only gateways ask this"))
    }

    async fn list_nodes(
        &self,
        _: Request<ListNodesRequest>,
    ) -> Result<Response<NodesReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn service_nodes(
        &self,
        _: Request<ServiceNodesRequest>,
    ) -> Result<Response<ServiceNodesReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn register(&self, _: Request<RegisterRequest>) -> Result<Response<WriteReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn deregister(
        &self,
        _: Request<DeregisterRequest>,
    ) -> Result<Response<WriteReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn list_services(
        &self,
        _: Request<ListServicesRequest>,
    ) -> Result<Response<ServicesReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn inventory(
        &self,
        _: Request<InventoryRequest>,
    ) -> Result<Response<InventoryReply>, Status> {
        // Like a server of 0.7.0, it ignores the address.
        let world = self.world.lock().unwrap();
        let mut rows = BTreeMap::<&String, NodeInventory>::new();
        for ((node, _), instance) in world.instances.get("dc1").into_iter().flatten() {
            let row = rows.entry(node).or_default();
            row.node.clone_from(&instance.node);
            row.services.extend(instance.service.clone());
            row.checks.extend(instance.checks.clone());
        }
        Ok(Response::new(InventoryReply {
            nodes: rows.into_values().collect(),
            ..InventoryReply::default()
        }))
    }
    async fn node_services(
        &self,
        request: Request<NodeServicesRequest>,
    ) -> Result<Response<NodeServicesReply>, Status> {
        let dc = Meta::read(request.metadata().as_ref())
            .datacenter
            .unwrap_or_else(|| "dc1".into());
        let node = request.into_inner().node;
        let world = self.world.lock().unwrap();
        let all = world.instances.get(&dc).into_iter().flatten();
        let matching: Vec<&ServiceHealth> = all
            .filter(|((name, _), _)| *name == node)
            .map(|(_, i)| i)
            .collect();
        let services = matching.iter().filter_map(|i| i.service.clone()).collect();
        Ok(Response::new(NodeServicesReply {
            node: matching.first().and_then(|i| i.node.clone()),
            services,
        }))
    }
    async fn datacenters(
        &self,
        _: Request<DatacentersRequest>,
    ) -> Result<Response<DatacentersReply>, Status> {
        Err(Status::unimplemented("test"))
    }
}

#[tonic::async_trait]
impl Health for Fake {
    async fn checks_in_state(
        &self,
        _: Request<ChecksInStateRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn service_health(
        &self,
        _: Request<ServiceHealthRequest>,
    ) -> Result<Response<ServiceHealthReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn node_checks(
        &self,
        _: Request<NodeChecksRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        Err(Status::unimplemented("test"))
    }
    async fn service_checks(
        &self,
        _: Request<ServiceChecksRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        Err(Status::unimplemented("test"))
    }
}
