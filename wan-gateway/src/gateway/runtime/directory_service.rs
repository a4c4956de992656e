//! Serves `Directory` to the servers of our own datacenter: known datacenters, connectivity checks,
//! renewed certificates.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, waits for the far ends"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use causeway_certs::material::Material;
use causeway_proto::federation::v1::directory_server::Directory;
use causeway_proto::federation::v1::{
    DirectoryReply, DirectoryRequest, ExamineReply, ExamineRequest, GatewayState, GatewayStatus,
    RenewReply, RenewRequest,
};
use causeway_proto::findings::Kind;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::{Finding, Severity};
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::{Request, Response, Status};

use crate::calls::tunnel::connections::Tunnel;
use crate::config::Config;
use crate::diagnostics::doctor::probes::Doctor;
use crate::diagnostics::doctor::scope::Omitted;
use crate::diagnostics::doctor::{UnknownDatacenter, has_link};
use crate::diagnostics::history::History;
use crate::diagnostics::link_status::loss;
use crate::diagnostics::public_address::PublicAddresses;
use crate::directory::{self, Anomalies};
use crate::federation::membership::persistence::RemovedDatacenters;
use crate::federation::renewal::Renewal;
use crate::federation::shared_state::StoreError;
use crate::gateway::control::event_loop::Command;
use crate::transport::dialler::Dialler;

/// Time for the checks of another gateway.
const REMOTE_CHECK_TIMEOUT: Duration = Duration::from_secs(12);
/// Time for the link to an idle datacenter that is checked by name.
const LINK_TIMEOUT: Duration = Duration::from_secs(3);
/// Concurrent checks for servers.
pub(super) const MAX_EXAMINATIONS: usize = 2;

/// Checks the requirements of links from both ends.
#[derive(Debug, Clone)]
pub(super) struct Examiner {
    pub(super) config: Arc<Config>,
    pub(super) dialler: Dialler,
    pub(super) material: Arc<Material>,
    pub(super) statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    pub(super) history: watch::Receiver<History>,
    pub(super) anomalies: Arc<ArcSwap<Anomalies>>,
    pub(super) removals: Arc<RemovedDatacenters>,
    pub(super) commands: mpsc::Sender<Command>,
}

impl Examiner {
    /// Checks from here and, over existing links, from the other ends.
    pub(super) async fn examine(
        &self,
        datacenter: Option<String>,
    ) -> Result<Vec<Finding>, UnknownDatacenter> {
        let datacenter = datacenter.map(|name| name.to_ascii_lowercase());
        if let Some(name) = &datacenter {
            // If no link comes in time, the checks say that there is none.
            let _ = tokio::time::timeout(LINK_TIMEOUT, self.link_on_demand(name)).await;
        }
        let statuses = self.statuses.borrow().clone();
        let named = |s: &GatewayStatus| s.record.as_ref().map(|s| s.datacenter.clone());
        let omitted = Omitted::of(&statuses, datacenter.as_deref());
        let is_requested =
            |dc: &String| datacenter.as_ref().is_none_or(|d| d == dc) && !omitted.contains(dc);
        let others: Vec<String> = statuses
            .iter()
            .filter(|s| !s.local)
            .filter_map(named)
            .filter(is_requested)
            .collect();

        let doctor = Doctor {
            config: Arc::clone(&self.config),
            dialler: self.dialler.clone(),
            material: Arc::clone(&self.material),
            statuses: self.statuses.clone(),
            anomalies: self.anomalies.load_full(),
            removed: self.removals.removed().load_full(),
            peer_addresses: self.peer_addresses().await,
        };

        let far = futures::future::join_all(others.iter().map(|dc| self.remote_findings(dc)));
        let history = || self.history.borrow().changes(usize::MAX).0;
        let (here, there) =
            tokio::join!(Box::pin(doctor.examine(datacenter.clone(), history)), far);
        let mut found = here?;
        found.extend(there.into_iter().flatten());
        Ok(found)
    }

    /// Opens a link to a datacenter that is linked on demand, and waits for it.
    async fn link_on_demand(&self, datacenter: &str) {
        let is_missing = |statuses: &[GatewayStatus]| {
            statuses.iter().any(|status| {
                status
                    .record
                    .as_ref()
                    .is_some_and(|r| r.datacenter == datacenter)
                    && !status.local
                    && status.state() == GatewayState::Linked
                    && !has_link(status)
            })
        };
        let mut statuses = self.statuses.clone();
        if is_missing(&statuses.borrow()) {
            // Both fail when the gateway stops.
            let command = Command::RequestLink(datacenter.to_owned());
            let _ = self.commands.send(command).await;
            let _ = statuses.wait_for(|statuses| !is_missing(statuses)).await;
        }
    }

    /// Addresses with which links were established, by datacenter; empty while the gateway stops.
    async fn peer_addresses(&self) -> BTreeMap<String, BTreeSet<IpAddr>> {
        let (done, wait) = tokio::sync::oneshot::channel();
        let query = async {
            self.commands
                .send(Command::PeerAddresses { done })
                .await
                .ok()?;
            wait.await.ok()
        };
        tokio::time::timeout(REMOTE_CHECK_TIMEOUT, query)
            .await
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    /// Findings of a gateway of that datacenter.
    async fn remote_findings(&self, datacenter: &str) -> Vec<Finding> {
        let (done, wait) = tokio::sync::oneshot::channel();
        let command = Command::Examine {
            datacenter: datacenter.to_owned(),
            done,
        };
        let report = match self.commands.send(command).await {
            Ok(()) => tokio::time::timeout(REMOTE_CHECK_TIMEOUT, wait).await,
            Err(_) => return Vec::new(),
        };

        let own = &self.config.datacenter;
        let reason = match report {
            Ok(Ok(report)) => match report.findings(datacenter) {
                Ok(found) => return found,
                Err(refusal) => refusal.to_string(),
            },
            Ok(Err(_)) => "no link to ask it over".to_owned(),
            Err(_) => format!(
                "its gateway did not answer within {} s",
                REMOTE_CHECK_TIMEOUT.as_secs()
            ),
        };

        let advice = format!("in {datacenter}: causeway federation doctor {own}");
        vec![
            Finding::new(Kind::FarEnd, Severity::Unknown, own, reason)
                .advises(advice)
                .found_at(datacenter),
        ]
    }
}

/// The gRPC service `Directory`.
pub(super) struct DirectoryService {
    pub(super) statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    pub(super) history: watch::Receiver<History>,
    pub(super) gateway: String,
    pub(super) public_addresses: Arc<PublicAddresses>,
    pub(super) renewal: Renewal,
    pub(super) stored_roster: super::roster::StoredRoster,
    pub(super) tunnel: Tunnel,
    pub(super) examiner: Examiner,
    pub(super) examinations: Arc<Semaphore>,
}

fn answer(index: u64, reply: DirectoryReply) -> Response<DirectoryReply> {
    ResponseMeta {
        index,
        known_leader: true,
        last_contact: Duration::ZERO,
        filtered: false,
        token_version: None,
    }
    .response(reply)
}

impl DirectoryService {
    /// Fails until this gateway lists every member that its servers have stored.
    async fn require_all_members(&self) -> Result<(), Status> {
        let statuses = self.statuses.borrow().clone();
        let removed = self.examiner.removals.removed().load_full();
        let listed = std::collections::BTreeSet::from_iter(
            statuses
                .iter()
                .flat_map(|status| &status.record)
                .map(|record| &*record.datacenter),
        );
        let text = match self
            .stored_roster
            .unknown(|name| listed.contains(name) || removed.contains(name))
            .await
        {
            Ok(None) => return Ok(()),
            // A gateway whose token may not read the list has never stored one.
            Err(StoreError::Request(status)) if Reason::from_status(&status) == Reason::Denied => {
                return Ok(());
            }
            Ok(Some(name)) => format!("the gateway has not taken up the member {name} yet"),
            Err(error) => format!("the servers do not tell the members of the federation: {error}"),
        };
        Err(Reason::Unreachable.status(text))
    }

    /// All datacenters with their links and the last changes; a blocking query if the request has
    /// an index.
    async fn links(&self, meta: &Meta, changes: usize) -> Response<DirectoryReply> {
        let mut history = self.history.clone();
        if meta.min_index > 0 {
            // Each gateway has indexes of its own, so a client with a higher one waits only for the
            // next change.
            let current = history.borrow().index();
            let known = if meta.await_higher {
                meta.min_index.min(current)
            } else {
                meta.min_index
            };
            let changed = history.wait_for(|history| history.index() != known);
            // On timeout the current state is sent, with current round trip times.
            let _ = tokio::time::timeout(meta.wait_time(rand::random()), changed).await;
        }

        let (index, (changes, changes_since_ms)) = {
            let history = history.borrow();
            (history.index(), history.changes(changes))
        };
        // Read after the index, so that the data is never older than it.
        let statuses = self.statuses.borrow().as_ref().clone();
        answer(
            index,
            DirectoryReply {
                gateways: statuses,
                gateway: self.gateway.clone(),
                changes,
                changes_since_ms,
                ..DirectoryReply::default()
            },
        )
    }
}

#[tonic::async_trait]
impl Directory for DirectoryService {
    async fn examine(
        &self,
        request: Request<ExamineRequest>,
    ) -> Result<Response<ExamineReply>, Status> {
        let Ok(_permit) = self.examinations.try_acquire() else {
            return Err(
                Reason::Overloaded.status("the gateway looks already; ask again in a few seconds")
            );
        };

        let datacenter = Some(request.into_inner().datacenter).filter(|name| !name.is_empty());
        Ok(Response::new(
            match Box::pin(self.examiner.examine(datacenter)).await {
                Ok(found) => ExamineReply {
                    findings: found.into_iter().map(Into::into).collect(),
                    unknown: String::new(),
                },
                Err(unknown) => ExamineReply {
                    findings: Vec::new(),
                    unknown: unknown.to_string(),
                },
            },
        ))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        self.renewal
            .renew(request.get_ref(), SystemTime::now())
            .map(Response::new)
    }

    async fn sites(
        &self,
        request: Request<DirectoryRequest>,
    ) -> Result<Response<DirectoryReply>, Status> {
        let meta = Meta::read(request.metadata().as_ref());
        if request.get_ref().links {
            if meta.consistency == causeway_proto::meta::Consistency::Consistent {
                Box::pin(self.require_all_members()).await?;
            }
            return Ok(self.links(&meta, request.get_ref().changes as usize).await);
        }

        let mut receiver = self.statuses.clone();
        if meta.min_index > 0 {
            let changed =
                receiver.wait_for(|statuses| directory::index(statuses) != meta.min_index);
            // On timeout the current state is sent, with current round trip times.
            let _ = tokio::time::timeout(meta.wait_time(rand::random()), changed).await;
        }

        let mut statuses = receiver.borrow().as_ref().clone();
        let index = directory::index(&statuses);
        let mut findings = self.public_addresses.findings();
        for status in &mut statuses {
            findings.extend(loss::finding(&self.examiner.config.datacenter, status));
            status.links.clear();
        }
        let removed = self.examiner.removals.removed().load_full();
        let mut lost_at_ms = self.history.borrow().lost();
        lost_at_ms.retain(|name, _| !removed.contains(name));
        let notice = self.examiner.material.expiry_notice(SystemTime::now());
        Ok(answer(
            index,
            DirectoryReply {
                lost_at_ms,
                saved_ms: 0,
                findings,
                flows: request.get_ref().flows.then(|| self.tunnel.open_flows()),
                certificate_notice: notice.unwrap_or_default(),
                gateways: statuses,
                gateway: self.gateway.clone(),
                ..DirectoryReply::default()
            },
        ))
    }
}
