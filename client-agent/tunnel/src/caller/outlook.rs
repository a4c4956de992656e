//! Reviews the agent's decisions for operators: which names have moved, and which targets the programs
//! of this machine do not reach or could not reach. It opens no connection.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use causeway_agent::resolver::runtime::Followed;
use causeway_agent::resolver::{Assessment, Availability, Place, Target, Way};
use causeway_proto::findings::trouble::Blocked;

use super::{Inner, LocalPorts, Tunnel, sockets};
use crate::address::PROBE_ADDRESS;
use crate::exports::Exports;

/// The number of ports that a review tries, besides those of local services. It takes the lowest,
/// since a scheduler draws high ones that no other program wants.
const MAX_TRIED_PORTS: usize = 256;

/// A name that another datacenter answers for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moved {
    /// The service that is looked up.
    pub service: Arc<str>,
    /// The datacenter that answers.
    pub datacenter: Arc<str>,
    /// The state of the local instances: `down`, `absent`, or `healthy` as in a drain.
    pub local: &'static str,
}

/// The result of a review.
#[derive(Debug, Default)]
pub struct Outlook {
    /// The names that have moved.
    pub moved: BTreeSet<Moved>,
    /// The ports of targets that this machine cannot listen on.
    pub taken_ports: BTreeSet<u16>,
    /// Those of their ports that are exported for UDP, and at which this machine cannot take datagrams.
    pub taken_udp_ports: BTreeSet<u16>,
    /// The targets that lookups avoid, because connections to them fail.
    pub avoided: BTreeSet<Blocked>,
    /// The targets that lookups lead to, although programs do not reach them.
    pub stranded: BTreeSet<Blocked>,
}

/// Those of the ports that a review tries.
fn tried_ports(ports: BTreeSet<u16>, local: &LocalPorts) -> impl Iterator<Item = u16> {
    let numbered = ports.into_iter().enumerate();
    let tried = numbered.filter(|(at, port)| *at < MAX_TRIED_PORTS || local.contains_key(port));
    tried.map(|(_, port)| port)
}

impl Inner {
    /// Those of the ports at which the agent could not offer a virtual address.
    pub(super) async fn taken_ports(self: &Arc<Self>, ports: BTreeSet<u16>) -> BTreeSet<u16> {
        let local = (self.parts.local_ports)();
        let mut shared = self.state.lock().shared_ports.clone();
        let taken = BTreeSet::from_iter(tried_ports(ports, &local).filter(|port| {
            shared.is_reserved(&local, *port) || sockets::open(PROBE_ADDRESS, *port).is_err()
        }));
        if !taken.is_empty() {
            self.detect_redirect_rule().await;
        }
        // With the firewall rule, the agent needs no listener at these ports.
        if *self.redirected.borrow() {
            return BTreeSet::new();
        }
        taken
    }

    /// Those of the ports at which the agent could not take datagrams. No firewall rule helps there.
    fn taken_udp_ports(&self, ports: BTreeSet<u16>) -> BTreeSet<u16> {
        let local = (self.parts.local_ports)();
        let mut shared = self.state.lock().shared_ports.clone();
        let tried = tried_ports(ports, &local);
        BTreeSet::from_iter(tried.filter(|port| !shared.can_offer_udp(&local, *port)))
    }
}

/// The resolver's assessment of a target, if the lookup has considered it.
fn assessment_of<'a>(followed: &Followed<'a>, target: &Target) -> Option<&'a Assessment> {
    followed
        .considered
        .iter()
        .find(|assessment| assessment.target.id == target.id)
}

fn blocked(target: &Target, port: Option<u16>) -> Blocked {
    Blocked {
        datacenter: target.id.datacenter.to_string(),
        service: target.id.service.to_string(),
        port,
    }
}

/// The facts of one review.
struct Review<'a> {
    tunnel: &'a Tunnel,
    /// The exports of the datacenters to which this machine has no declared route.
    exports: BTreeMap<String, Arc<Exports>>,
    translates: bool,
    outlook: Outlook,
}

impl Review<'_> {
    /// Whether a target is exported; `None`: connections to it take a route.
    fn is_exported(&self, target: &Target) -> Option<bool> {
        let exports = self.exports.get(&*target.id.datacenter)?;
        if exports.is_empty() {
            return None;
        }
        Some(exports.allow(&target.id.service))
    }

    /// Whether the address of every instance leads to an unrelated machine of this datacenter.
    fn overlaps(&self, target: &Target) -> bool {
        let (id, views) = (&target.id, &self.tunnel.0.parts.views);
        let view = views.peek_service(&id.datacenter, &id.service);
        let view = view.unwrap_or_default();
        let mut instances = target.select(&view).peekable();
        instances.peek().is_some()
            && instances.all(|one| {
                self.tunnel
                    .leads_to_neighbour(&id.datacenter, one.instance, self.translates)
                    == Some(true)
            })
    }

    /// The port on which the agent listens when a target answers.
    fn port(&self, assessment: &Assessment) -> Option<u16> {
        let port = assessment.port?;
        if self.is_exported(&assessment.target) != Some(true) {
            return None;
        }
        Some(port)
    }

    /// The same port, if it is exported for UDP too.
    fn udp_port(&self, assessment: &Assessment) -> Option<u16> {
        let id = &assessment.target.id;
        let port = self.port(assessment)?;
        let exported = self.exports.get(&*id.datacenter)?.udp_ports(&id.service);
        exported.get(&port).copied()
    }

    /// A target's UDP port, if this machine cannot take datagrams there. Lookups do not say which
    /// protocol they are for, so such a port does not affect [`Self::way`].
    fn taken_udp_port(&self, followed: &Followed<'_>, target: &Target) -> Option<u16> {
        let port = self.udp_port(assessment_of(followed, target)?)?;
        self.outlook.taken_udp_ports.get(&port).copied()
    }

    /// A target's port, if this machine cannot listen on it.
    fn taken_port(&self, followed: &Followed<'_>, target: &Target) -> Option<u16> {
        let port = self.port(assessment_of(followed, target)?)?;
        self.outlook.taken_ports.get(&port).copied()
    }

    /// Whether the programs of this machine can reach a target.
    fn way(&self, followed: &Followed<'_>, target: &Target) -> Way {
        let has_no_route = self.exports.contains_key(&*target.id.datacenter);
        match self.is_exported(target) {
            None | Some(false) if has_no_route && self.overlaps(target) => Way::Closed,
            None if has_no_route && !self.translates => Way::Assumed,
            Some(false) if !self.translates => Way::Doubtful,
            _ if self.taken_port(followed, target).is_some() => Way::Closed,
            _ => Way::Open,
        }
    }

    /// Adds the findings about one lookup to the outlook.
    fn add(&mut self, followed: &Followed<'_>) {
        let way = |to: &Arc<Target>| Ok::<_, Infallible>(self.way(followed, to));
        let Ok(target) = match followed.steering {
            Some(steering) if followed.has_local_caller => steering.choose(followed.target, way),
            _ => Ok(followed.target),
        };
        for assessment in followed.considered {
            if assessment.availability != Some(Availability::Failing) {
                continue;
            }
            let failing = blocked(&assessment.target, None);
            if assessment.target.id == target.id {
                self.outlook.stranded.insert(failing);
            } else {
                self.outlook.avoided.insert(failing);
            }
        }

        let plan = followed.plan;
        let Some(first) = followed.considered.first() else {
            return;
        };
        if plan.is_own(&target.id.datacenter) || plan.request.place != Place::Default {
            return;
        }
        // The entry for all services also leads to those that were never meant for this datacenter.
        // A redirect is in use all the time, so it evidently has a route.
        let is_stranded = match self.way(followed, target) {
            Way::Doubtful => !plan.is_for_all() && target.id != first.target.id,
            way => way == Way::Closed,
        };
        let udp_port = self.taken_udp_port(followed, target);
        if (is_stranded || udp_port.is_some()) && followed.has_local_caller {
            let port = self.taken_port(followed, target).or(udp_port);
            self.outlook.stranded.insert(blocked(target, port));
        }
        if target.id != first.target.id {
            self.outlook.moved.insert(Moved {
                service: plan.request.service.clone(),
                datacenter: target.id.datacenter.clone(),
                local: match first.availability {
                    _ if first.is_down => "down",
                    Some(Availability::Drained | Availability::Yes) => "healthy",
                    _ => "absent",
                },
            });
        }
    }
}

impl Tunnel {
    /// Reviews all decisions. `translates`: whether `translate_wan_addrs` is set.
    pub async fn outlook(&self, translates: bool) -> Outlook {
        let mut review = Review {
            tunnel: self,
            exports: BTreeMap::new(),
            translates,
            outlook: Outlook::default(),
        };
        for (name, known) in &self.0.state.lock().datacenters {
            if let Some(exports) = &known.exports
                && !self.has_route(name)
            {
                let exports = exports.of_node(Some(&self.0.parts.node));
                review.exports.insert(name.clone(), exports);
            }
        }

        let resolver = &self.0.parts.resolver;
        let mut ports = BTreeSet::new();
        let mut udp_ports = BTreeSet::new();
        resolver.for_each_followed(|followed| {
            if !followed.has_local_caller {
                return;
            }
            for assessment in followed.considered {
                ports.extend(review.port(assessment));
                udp_ports.extend(review.udp_port(assessment));
            }
        });
        review.outlook.taken_ports = self.0.taken_ports(ports).await;
        review.outlook.taken_udp_ports = self.0.taken_udp_ports(udp_ports);
        resolver.for_each_followed(|followed| review.add(&followed));
        review.outlook
    }
}
