//! Finds this datacenter's gateways, and calls other datacenters through them.
#![allow(
    clippy::disallowed_methods,
    reason = "draws the gateway to begin with, and waits for answers"
)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::{Channel, MAX_MESSAGE_BYTES};
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::federation::{DirectoryRequest, GatewayStatus, open_flows};
use causeway_proto::member::{Member, MemberStatus, Members};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{Reason, UNREACHABLE};
use causeway_rpc::transfer::Transfer;
use futures::future::join_all;
use tokio::sync::watch;
use tonic::Status;

use super::{may_try_another, priority, rendezvous};

/// Timeout for a gateway to list what it knows.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(2);

/// The gateways of this datacenter.
#[derive(Clone)]
pub struct Gateways {
    /// LAN members, some of which are gateways.
    pub members: watch::Receiver<Members>,
    /// Creates the channel to a gateway.
    pub dial: Arc<dyn Fn(SocketAddr) -> Channel + Send + Sync>,
    /// The gateway in this process.
    pub local: Option<Channel>,
}

impl Gateways {
    /// Channels in the order to try: the gateway in this process, then the others, beginning at a
    /// random one.
    pub fn channels(&self) -> Vec<Channel> {
        let mut addresses: Vec<_> = self
            .members
            .borrow()
            .iter()
            .filter(|m| m.is_alive())
            .filter_map(|m| m.gateway_addr())
            .collect();
        if !addresses.is_empty() {
            let turn = rand::random_range(0..addresses.len());
            addresses.rotate_left(turn);
        }
        self.local
            .iter()
            .cloned()
            .chain(addresses.into_iter().map(|a| (self.dial)(a)))
            .collect()
    }

    /// Channels for a view of another datacenter: first the gateway that follows this topic for the
    /// whole datacenter.
    pub fn channels_for_view(&self, datacenter: &str, subscription: &[u8]) -> Vec<Channel> {
        let mut addresses: Vec<_> = self
            .members
            .borrow()
            .iter()
            .filter(|m| m.is_alive())
            .filter_map(|m| m.gateway_addr())
            .collect();
        // The gateway in this process is the only one.
        if addresses.len() < 2 && self.local.is_some() {
            return self.channels();
        }
        rendezvous::order(datacenter, subscription, &mut addresses);
        addresses
            .into_iter()
            .map(|a| (self.dial)(a))
            .chain(self.local.clone())
            .collect()
    }

    /// These gateways with each channel wrapped in another.
    #[must_use]
    pub fn with(&self, wrap: impl Fn(Channel) -> Channel + Clone + Send + Sync + 'static) -> Self {
        let dial = self.dial.clone();
        let outer = wrap.clone();
        Self {
            members: self.members.clone(),
            dial: Arc::new(move |address| outer(dial(address))),
            local: self.local.clone().map(wrap),
        }
    }

    /// Whether the datacenter has gateways at all, including unresponsive ones.
    pub fn exist(&self) -> bool {
        let is_gateway = |m: &Member| m.status != MemberStatus::Left && m.gateway_addr().is_some();
        self.local.is_some() || self.members.borrow().iter().any(is_gateway)
    }

    /// The datacenters known to a gateway; `None`: there are gateways, but none responds.
    pub(crate) async fn directory(&self) -> Option<Vec<GatewayStatus>> {
        for channel in self.channels() {
            let mut client = DirectoryClient::new(channel);
            let response =
                tokio::time::timeout(DIRECTORY_TIMEOUT, client.sites(DirectoryRequest::default()))
                    .await;
            let Ok(Ok(reply)) = response else { continue };
            return Some(reply.into_inner().gateways);
        }
        // Without gateways there are no other datacenters.
        (!self.exist()).then(Vec::new)
    }

    /// The flows that all live gateways carry; `None`: one of them does not say.
    pub(crate) async fn open_flows(&self) -> Option<Vec<open_flows::Count>> {
        let ask = |channel| async move {
            let mut client =
                DirectoryClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let request = DirectoryRequest {
                flows: true,
                ..DirectoryRequest::default()
            };
            let reply = tokio::time::timeout(DIRECTORY_TIMEOUT, client.sites(request)).await;
            let reply = reply.ok()?.ok()?.into_inner();
            Some((reply.gateway, reply.flows?.counts))
        };
        // The gateway in this process has two channels.
        let replies = join_all(self.channels().into_iter().map(ask)).await;
        let by_gateway: BTreeMap<_, _> = replies.into_iter().collect::<Option<_>>()?;
        Some(by_gateway.into_values().flatten().collect())
    }

    /// Calls another datacenter through one gateway after the other, until one returns a response.
    /// The call must be a read or a write with an idempotency key, since it is repeated if a
    /// gateway does not respond. `within` limits a read in the background only until its response
    /// begins. `call`: see [`client!`].
    pub(crate) async fn call<Q: Clone, T, F>(
        &self,
        meta: &Meta,
        within: Duration,
        request: Q,
        call: impl Fn(Channel, tonic::Request<Q>) -> F,
    ) -> Result<tonic::Response<T>, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let unreachable = || Reason::Unreachable.status(UNREACHABLE);
        let transfer = Transfer::default();
        let tries = async {
            let mut refused: Option<Status> = None;
            for channel in self.channels() {
                let mut request = meta.request(request.clone());
                request.set_timeout(within);
                let channel = match meta.is_background {
                    true => transfer.watch(channel),
                    false => channel,
                };
                let status = match call(channel, request).await {
                    Ok(reply) => return Ok(reply),
                    Err(status) => status,
                };
                match Reason::from_status(&status) {
                    Reason::Draining => {}
                    reason if may_try_another(reason, true) => {
                        if refused.as_ref().is_none_or(|earlier| {
                            priority(reason) >= priority(Reason::from_status(earlier))
                        }) {
                            refused = Some(status);
                        }
                    }
                    _ => return Err(status),
                }
            }
            Err(refused.unwrap_or_else(unreachable))
        };
        transfer
            .timeout(within, Box::pin(tries))
            .await
            .unwrap_or_else(|_| Err(unreachable()))
    }
}

/// Creates the `call` of [`Gateways::call`] from a method of a generated client.
macro_rules! client {
    ($client:ident::$method:ident) => {
        |channel, request| async move {
            let mut client = $client::new(channel)
                .max_decoding_message_size(causeway_proto::channel::MAX_MESSAGE_BYTES);
            client.$method(request).await
        }
    };
}

pub(crate) use client;
