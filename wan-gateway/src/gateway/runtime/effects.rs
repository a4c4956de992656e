//! Carries out the effects of the control loop with sockets, tasks and files.
#![allow(clippy::disallowed_methods, reason = "draws the identifiers of links")]

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::peer::Peer;

use crate::calls::accept::handler::{CallHandler, calls};
use crate::calls::relay::streams::{self, RelayHandler};
use crate::calls::tunnel::connections::Tunnel;
use crate::diagnostics::doctor::probes::Doctor;
use crate::directory::persistence;
use crate::federation::identity;
use crate::gateway::control::event_loop::{Context, Effect, File};
use crate::link::connection;
use crate::link::connection::handle::{Link, LinkEvent};
use crate::link::connection::message::{LinkMessage, Report};
use crate::link::peer_limits::PeerBudget;
use crate::transport::TransportKind;
use crate::transport::dialler::Dialler;
use crate::transport::fault::{DialError, Fault};

/// Starts a task of the gateway for each effect that has to wait, so that the loop never does.
pub(super) struct EffectRunner {
    pub(super) context: Arc<Context>,
    pub(super) dialler: Dialler,
    pub(super) servers: Channel,
    pub(super) tunnel: Tunnel,
}

impl EffectRunner {
    pub(super) fn run(&self, effects: Vec<Effect>) {
        let tasks = &self.dialler.context.tasks;
        for effect in effects {
            match effect {
                Effect::Dial {
                    key,
                    attempt,
                    target,
                } => {
                    let dialler = self.dialler.clone();
                    self.report(async move {
                        let result = Box::pin(dialler.dial(&target)).await;
                        LinkEvent::Dialled {
                            key,
                            attempt,
                            result,
                        }
                    });
                }
                Effect::DialRelayed {
                    link,
                    target,
                    via,
                    attempt,
                    deadline,
                } => self.dial_relayed(link, target, via, attempt, deadline),
                Effect::Serve(link, budget) => {
                    let handler = self.call_handler(&link, &budget);
                    let calls = calls(Arc::clone(&link), handler, tasks.clone());
                    tasks.spawn(connection::run(
                        link,
                        budget,
                        calls,
                        self.context.events.clone(),
                    ));
                }
                Effect::Send {
                    link,
                    messages,
                    receipt,
                } => {
                    tasks.spawn(async move {
                        connection::send(link, messages, receipt.is_some()).await;
                        drop(receipt);
                    });
                }
                Effect::Examine {
                    link,
                    nonce,
                    addresses,
                } => self.examine(link, nonce, addresses),
                Effect::Save {
                    file,
                    is_retry,
                    done,
                } => {
                    let dir = self.context.config.data_dir.clone();
                    // A gateway that stops does not wait for it, since the file is replaced whole.
                    tokio::task::spawn_blocking(move || {
                        // The loop may have ended.
                        let _ = done.send(dir.is_none_or(|dir| save(&dir, file, is_retry)));
                    });
                }
                Effect::SaveRemovals => {
                    let removals = Arc::clone(&self.context.removals);
                    tasks.spawn_blocking(move || removals.save_or_log());
                }
                Effect::DialTunnel(link, gateway) => self.tunnel.dial_for(link, gateway),
                Effect::EndFlows(datacenter) => self.tunnel.cut_off(&datacenter),
                Effect::EndUntrustedFlows(datacenter) => self.tunnel.end_untrusted(&datacenter),
            }
        }
    }

    /// Passes the result of a dial to the loop, unless the gateway stops first.
    fn report(&self, dial: impl Future<Output = LinkEvent> + Send + 'static) {
        let events = self.context.events.clone();
        let stop = self.dialler.context.stop.clone();
        self.dialler.context.tasks.spawn(async move {
            if let Some(event) = stop.run_until_cancelled(dial).await {
                // Sending fails when the gateway stops.
                let _ = events.send(event).await;
            }
        });
    }

    fn dial_relayed(
        &self,
        link: Option<Arc<Link>>,
        target: String,
        via: String,
        attempt: u64,
        deadline: Duration,
    ) {
        let dialler = self.dialler.clone();
        let own = self.context.config.datacenter.clone();
        self.report(async move {
            let result = match link {
                None => Err(DialError::new(Fault::NoRoute, format!("no link to {via}"))),
                Some(link) => {
                    let dial = Box::pin(streams::dial(&dialler, &own, &link, &target));
                    let late =
                        || DialError::new(Fault::Silent, format!("no answer within {deadline:?}"));
                    tokio::time::timeout(deadline, dial)
                        .await
                        .unwrap_or_else(|_| Err(late()))
                }
            };
            LinkEvent::Relayed {
                target,
                attempt,
                result,
            }
        });
    }

    /// Builds the handler for the calls that arrive over a link.
    fn call_handler(&self, link: &Link, budget: &Arc<PeerBudget>) -> CallHandler {
        let context = &self.context;
        let remote = link.conn.remote();
        let peer = Peer {
            addr: Some(SocketAddr::new(remote.ip().to_canonical(), remote.port())),
            identities: self.dialler.tls.identities(&link.conn.chain()),
            verified: true,
        };
        let relay = (link.conn.kind() != TransportKind::Relay).then(|| RelayHandler {
            config: Arc::clone(&context.config),
            tls: self.dialler.tls.clone(),
            context: self.dialler.context.clone(),
            events: context.events.clone(),
            routes: Arc::clone(&context.routes),
            removed: Arc::clone(&context.removed),
            from: link.datacenter.as_str().into(),
            remote,
            budget: Arc::clone(budget),
        });
        let views = context.config.limits.views_in;
        CallHandler {
            bundle_link: format!("{views};{:x}", rand::random::<u64>()).parse().ok(),
            own: context.config.datacenter.as_str().into(),
            servers: self.servers.clone(),
            peer,
            from: link.datacenter.as_str().into(),
            budget: Arc::clone(budget),
            request_limit: context.config.limits.request_bytes,
            flows: self.tunnel.clone(),
            relay,
            traffic: Arc::clone(&link.traffic),
        }
    }

    fn examine(&self, link: Arc<Link>, nonce: u64, addresses: Option<BTreeSet<IpAddr>>) {
        let context = &self.context;
        let doctor = Doctor {
            config: Arc::clone(&context.config),
            dialler: self.dialler.clone(),
            material: Arc::clone(self.dialler.tls.material()),
            statuses: context.statuses.subscribe(),
            anomalies: context.anomalies.load_full(),
            removed: context.removed.load_full(),
            peer_addresses: addresses
                .map(|addresses| (link.datacenter.clone(), addresses))
                .into_iter()
                .collect(),
        };
        let examine = Box::pin(async move {
            let findings = Box::pin(doctor.examine_for(&link.datacenter)).await;
            let report = LinkMessage::Report(Report::of(nonce, findings));
            connection::send(link, vec![report], false).await;
        });
        let stop = self.dialler.context.stop.clone();
        self.dialler.context.tasks.spawn(async move {
            stop.run_until_cancelled(examine).await;
        });
    }
}

/// Writes a file, and returns whether that succeeded. It blocks.
fn save(dir: &Path, file: File, is_retry: bool) -> bool {
    let path = dir.display();
    let written = match file {
        File::Directory(records) => persistence::save(dir, records).inspect_err(|error| {
            if !is_retry {
                tracing::warn!(%path, %error, "cannot save the known datacenters; after a restart this gateway needs gateway.peers; retrying");
            }
        }),
        File::Names(names) => identity::persistence::save(dir, &names).inspect_err(|error| {
            if !is_retry {
                tracing::warn!(%path, %error, "cannot save which datacenter owns which name; retrying");
            }
        }),
    };
    written.is_ok()
}
