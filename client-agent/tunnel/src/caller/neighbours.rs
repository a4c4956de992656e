//! Keeps a plain name from leading to an unrelated machine of this datacenter.
//!
//! The private networks of two datacenters may overlap. Without a declared route, the address of a
//! remote instance that a live member of this datacenter has too leads to that member.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use causeway_agent::resolver::runtime::Selection;
use causeway_agent::views::{Lookup, ServiceView};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::member::{Members, lan_addresses};

use super::ways::address;
use super::{Addressing, Asker, EXPORTS_TIMEOUT, Inner, Tunnel};

/// The live members of this datacenter.
#[derive(Default)]
pub(super) struct Neighbours {
    table: ArcSwap<Table>,
    /// Whether an answer has depended on the table.
    is_used: AtomicBool,
}

#[derive(Default)]
struct Table {
    members: Members,
    names: HashMap<IpAddr, Vec<String>>,
}

/// A target of which no instance is left.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "its address {address} in {datacenter} belongs to a machine of this datacenter; export it with \
     \"connect\" in {datacenter}, or add {datacenter} to \"federation.routed_datacenters\" if that is the \
     same machine"
)]
pub struct Overlap {
    datacenter: Arc<str>,
    address: String,
}

impl Inner {
    /// Takes up the current members.
    pub(super) fn update_neighbours(&self) {
        let members = self.parts.members.borrow().clone();
        let before = self.neighbours.table.load();
        if Arc::ptr_eq(&before.members, &members) {
            return;
        }
        let mut names = HashMap::<_, Vec<_>>::new();
        for (address, member) in lan_addresses(&members) {
            names.entry(address).or_default().push(member.name.clone());
        }
        let has_changed = names != before.names;
        self.neighbours
            .table
            .store(Arc::new(Table { members, names }));
        if has_changed && self.neighbours.is_used.load(Ordering::Relaxed) {
            self.view_version.invalidate();
            self.exports_version.invalidate();
        }
    }
}

impl Tunnel {
    /// Whether a member has the address of one of these instances, and it is not known yet whether it
    /// registers their service.
    pub(super) fn awaits_local_view<'a>(
        &self,
        datacenter: &str,
        service: &str,
        mut instances: impl Iterator<Item = &'a ServiceHealth>,
        translates: bool,
    ) -> bool {
        let views = &self.0.parts.views;
        matches!(
            views.cached_service(views.datacenter(), service),
            Lookup::Cold
        ) && instances.any(|one| {
            self.leads_to_neighbour(datacenter, one, translates)
                .is_some()
        })
    }

    /// Opens the local view of a service. If that fails, no member counts as registering it.
    pub(super) async fn read_local_view(&self, service: &str) {
        let deadline = Instant::now() + EXPORTS_TIMEOUT;
        // Boxed to keep the future of other queries small.
        let _ = Box::pin(self.0.parts.views.service(None, service, deadline)).await;
    }

    /// Whether the address of an instance leads to a member that does not register its service.
    /// `None`: no member has that address, or a route to its datacenter is declared.
    pub(super) fn leads_to_neighbour(
        &self,
        datacenter: &str,
        instance: &ServiceHealth,
        translates: bool,
    ) -> Option<bool> {
        let neighbours = &self.0.neighbours;
        let views = &self.0.parts.views;
        if datacenter == views.datacenter() || self.has_route(datacenter) {
            return None;
        }
        neighbours.is_used.store(true, Ordering::Relaxed);
        let address: IpAddr = address(instance, translates).parse().ok()?;
        let table = neighbours.table.load();
        let names = table.names.get(&address.to_canonical())?;

        let service = instance.service.as_ref()?.name.to_lowercase();
        views.prefetch(views.datacenter(), Some(&service));
        let local = views.peek_service(views.datacenter(), &service);
        let instances = local.iter().flat_map(|view| &view.instances);
        let mut nodes = instances.filter_map(|one| one.node.as_ref());
        let is_registered = nodes.any(|node| {
            names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(&node.name))
        });
        Some(!is_registered)
    }
}

impl<'a> Asker<'a> {
    /// The tunnel, if the agent has chosen this target and gives the addresses of its catalog.
    fn guessing(&self, to: &Selection, addressing: &Addressing) -> Option<&'a Tunnel> {
        let is_guess = to.is_chosen() && *addressing == Addressing::Direct;
        if !is_guess {
            return None;
        }
        let tunnel = self.tunnel?;
        tunnel.0.update_neighbours();
        Some(tunnel)
    }

    /// Whether [`Self::without_neighbours`] depends on a local view that has not been read yet.
    pub fn awaits_local_view(&self, to: &Selection, view: &ServiceView) -> bool {
        let id = &to.target.id;
        let instances = view.instances.iter().map(|one| &**one);
        self.guessing(to, &Addressing::Direct)
            .is_some_and(|tunnel| {
                tunnel.awaits_local_view(&id.datacenter, &id.service, instances, self.translates)
            })
    }

    /// Waits for that view, if it is needed.
    pub async fn read_local_view(&self, to: &Selection, view: &ServiceView) {
        if let Some(tunnel) = self.tunnel
            && self.awaits_local_view(to, view)
        {
            tunnel.read_local_view(&to.target.id.service).await;
        }
    }

    /// The addresses of a target's instances that [`Self::without_neighbours`] leaves out.
    pub fn omitted_addresses(&self, to: &Selection, addressing: &Addressing) -> BTreeSet<String> {
        let mut omitted = BTreeSet::new();
        let Some(tunnel) = self.guessing(to, addressing) else {
            return omitted;
        };
        let id = &to.target.id;
        let views = &tunnel.0.parts.views;
        let view = views.peek_service(&id.datacenter, &id.service);
        for one in view.iter().flat_map(|view| &view.instances) {
            if tunnel.leads_to_neighbour(&id.datacenter, one, self.translates) == Some(true) {
                omitted.insert(address(one, self.translates).to_owned());
            }
        }
        omitted
    }

    /// The instances of a target without those that would lead this caller to an unrelated machine.
    /// `None`: no member has the address of any. Any other result also depends on the local view of
    /// the service.
    pub fn without_neighbours(
        &self,
        to: &Selection,
        view: &ServiceView,
        addressing: &Addressing,
    ) -> Option<Result<ServiceView, Overlap>> {
        let tunnel = self.guessing(to, addressing)?;
        let datacenter = &to.target.id.datacenter;
        let judge =
            |one: &ServiceHealth| tunnel.leads_to_neighbour(datacenter, one, self.translates);
        if view.instances.iter().all(|one| judge(one).is_none()) {
            return None;
        }

        let mut rest = view.clone();
        rest.instances.retain(|one| judge(one) != Some(true));
        let matcher = to.plan.answer_matcher(&to.target, view);
        let is_left = matcher.select(datacenter, &rest).next().is_some();
        if !is_left && let Some(lost) = matcher.select(datacenter, view).next() {
            return Some(Err(Overlap {
                datacenter: datacenter.clone(),
                address: address(lost.instance, self.translates).to_owned(),
            }));
        }
        Some(Ok(rest))
    }
}
