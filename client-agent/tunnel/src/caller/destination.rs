//! Decides where a connection to a port of a name goes, under the rules of that moment.
//!
//! Load balancers use an address for a moment after a deploy has withdrawn it. So the port of a
//! fallback stays open for [`WITHDRAWAL_GRACE`], and leads to another healthy instance of the same
//! selection. A withdrawn export still closes it at once. An instance that is dead before its check says
//! so has a substitute in the same way.
#![allow(clippy::disallowed_methods, reason = "draws random numbers")]

use std::time::Duration;

use causeway_proto::selector::{Selector, normalized};

use super::Inner;
use super::selected::SelectionError;
use crate::frame::Target;
use crate::host::{Host, Kind, Row};
use crate::instances::Place;

/// The time for which a port stays open after its last healthy instance has gone.
pub(super) const WITHDRAWAL_GRACE: Duration = Duration::from_secs(30);

fn add_tags(selector: &mut Selector, row: &Row) {
    selector.tags = normalized(selector.tags.iter().chain(&row.tags).map(String::as_str));
}

/// A selector as a [`Target`] carries it. The default one is left out.
pub(super) fn unless_default(selector: Selector) -> Option<Box<Selector>> {
    if selector == Selector::default() {
        return None;
    }
    Some(Box::new(selector))
}

impl Inner {
    /// The target of a flow to this port after the `refused` places have not accepted it. There is a substitute
    /// only if a plain name has led to the address. A list that names the datacenter has exact rows instead.
    pub(super) fn substitute(&self, host: &Host, port: u16, refused: &[Place]) -> Option<Target> {
        if !self.uses.is_fallback(host) || host.row().is_some_and(|row| row.is_exact) {
            return None;
        }
        let role = self.state.lock().hosts.get(host)?.roles.get(&port).cloned();
        let planned = self.selected(host)?.planned(&self.parts.resolver);
        let views = &self.parts.views;
        let role = role.unwrap_or_default();
        let place = planned.draw_substitute(views, &role, refused, &mut rand::rng())?;

        let mut selector = planned.selector().ok()?.clone();
        if let Some(row) = host.row() {
            add_tags(&mut selector, row);
        }
        let at_same_port = refused.iter().filter(|other| other.port == place.port);
        Some(Target {
            service: planned.service.to_string(),
            port: place.port.into(),
            from_node: self.parts.node.clone(),
            selector: unless_default(selector),
            avoided_nodes: at_same_port.map(|other| other.node.clone()).collect(),
            drawn_node: place.node,
            ..Target::default()
        })
    }

    /// The target of a flow to this port. `None`: the port is not exported.
    pub(super) fn destination(
        &self,
        host: &Host,
        port: u16,
        udp: bool,
    ) -> Option<Result<Target, SelectionError>> {
        let (exports, service, selected, role) = {
            let state = self.state.lock();
            let exports = state.datacenters.get(&host.datacenter)?.exports.clone()?;
            let remote = state.hosts.get(host)?;
            let listening = if udp { &remote.udp } else { &remote.tcp };
            let service = listening.ports.get(&port)?.clone();
            let role = remote.roles.get(&port).cloned().unwrap_or_default();
            (exports, service, remote.selected.clone(), role)
        };
        let mut target = Target {
            service: service.to_string(),
            port: port.into(),
            from_node: self.parts.node.clone(),
            udp,
            ..Target::default()
        };
        if host.kind == Kind::Node {
            target.node.clone_from(&host.name);
        }
        let Some(selected) = selected else {
            return Some(Ok(target));
        };

        let planned = selected.planned(&self.parts.resolver);
        let views = &self.parts.views;
        let mut selector = match planned.selector() {
            Ok(selector) => selector.clone(),
            Err(error) => return Some(Err(error)),
        };
        let is_withdrawn = !udp
            && !exports.ports(&planned.service).contains(&port)
            && selected.has_port(&planned, views, port) == Some(false)
            && self.uses.only_plain(host).is_some();
        let mut successor = None;
        if is_withdrawn {
            let places = planned.draw_places(views, &role, &mut rand::rng());
            successor = places.first().map(|place| place.port);
        }
        if let Some(row) = host.row() {
            if successor.is_some() {
                // Any instance that has the row's tags may stand in for the withdrawn one.
                add_tags(&mut selector, row);
            } else {
                target.node.clone_from(&row.node);
                selector = Selector::default();
            }
        }
        target.service = planned.service.to_string();
        target.port = successor.unwrap_or(port).into();
        target.selector = unless_default(selector);
        Some(Ok(target))
    }
}
