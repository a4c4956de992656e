//! A model of what a gateway hears within its datacenter.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::channel::Channel;
use causeway_proto::member::{Member, MemberStatus, tag};
use tokio::sync::oneshot;

use super::World;
use crate::calls::siblings::Sibling;
use crate::gateway::control::event_loop::Command;

/// Longest wait of a query for a sibling's report.
const QUERY_WAIT: Duration = Duration::from_secs(5);

/// The last report of a sibling.
pub(super) struct Followed {
    at: Instant,
    digest: u64,
    /// The state and the path of each datacenter, a change of which ends the next query.
    states: Vec<(i32, String)>,
}

fn member(name: &str, tags: &[(&str, &str)]) -> Member {
    Member {
        name: name.to_owned(),
        addr: SocketAddr::from(([10, 0, 0, 1], 8301)),
        tags: tags
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect(),
        status: MemberStatus::Alive,
    }
}

impl World {
    /// Sets the members that a running gateway knows by LAN gossip.
    pub fn set_members(&mut self, i: usize, members: Vec<Member>) {
        self.gateways[i].members.send_replace(Arc::new(members));
        self.command(i, Command::MembersChanged);
    }

    /// Sets them to the gateways of its datacenter, and so many servers.
    pub fn list_members(&mut self, i: usize, servers: usize) {
        let plans = self.gateways.iter().map(|gateway| &gateway.plan);
        let gateways = plans
            .filter(|plan| plan.datacenter == self.gateways[i].plan.datacenter)
            .map(|plan| {
                member(
                    &plan.gateway,
                    &[
                        (tag::GATEWAY, "8302"),
                        (tag::GATEWAY_WAN, &plan.addresses.join(",")),
                    ],
                )
            });
        let servers = (0..servers).map(|n| member(&format!("s{n}"), &[(tag::ROLE, "consul")]));
        self.set_members(i, gateways.chain(servers).collect());
    }

    /// The sibling of this name, if it answers.
    pub(super) fn sibling(&self, i: usize, name: &str) -> Option<usize> {
        let own = &self.gateways[i];
        let found = self.gateways.iter().position(|other| {
            other.plan.datacenter == own.plan.datacenter && other.plan.gateway == name
        });
        found.filter(|other| self.runs(*other) && !own.is_lan_blocked)
    }

    pub(super) fn follow_siblings(&mut self, i: usize) {
        let members = Arc::clone(&self.gateways[i].members.borrow());
        for member in members
            .iter()
            .filter(|member| member.is_alive() && member.gateway_addr().is_some())
        {
            let name = &member.name;
            if *name == self.gateways[i].plan.gateway {
                continue;
            }
            let is_blocked = self.gateways[i].is_lan_blocked;
            if let Some(other) = self.sibling(i, name) {
                self.query_report(i, other, name);
            } else if self.gateways[i].siblings.remove(name).is_some() || is_blocked {
                self.command(
                    i,
                    Command::SiblingFailed {
                        name: name.clone(),
                        error: "no answer".into(),
                        is_blocked,
                    },
                );
            }
        }
    }

    fn query_report(&mut self, i: usize, other: usize, name: &str) {
        let statuses = Arc::clone(&self.gateways[other].context.statuses.borrow());
        let states = Vec::from_iter(
            statuses
                .iter()
                .map(|status| (status.state, status.path.clone())),
        );
        let last = self.gateways[i].siblings.get(name);
        if last.is_some_and(|last| last.states == states && self.now < last.at + QUERY_WAIT) {
            return;
        }

        let known_digest = last.map_or(0, |last| last.digest);
        let (done, mut report) = oneshot::channel();
        self.command(other, Command::Report { known_digest, done });
        let report = report.try_recv().unwrap();
        let notices = self.gateways[other].context.removals.notices();

        let gateway = &mut self.gateways[i];
        gateway.context.removals.apply_notices(&notices);
        gateway.save_removals();
        gateway.siblings.insert(
            name.to_owned(),
            Followed {
                at: self.now,
                digest: report.digest,
                states,
            },
        );
        let sibling = Sibling::new(name, &gateway.plan.datacenter, || {
            Channel::from_fn(|_| std::future::pending())
        });
        self.command(i, Command::SiblingReported(sibling, report));
    }
}
