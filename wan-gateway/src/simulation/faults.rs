//! Faults of the network and of machines, the actions of operators, and their end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use causeway_proto::federation::v1::Notice;
use rand::RngExt;
use tokio::sync::oneshot;

use super::{Machine, World};
use crate::gateway::control::event_loop::Command;
use crate::transport::CloseCode;
use crate::transport::simulated::Action;

/// Time for calls in flight to finish when a gateway stops.
const DRAIN_TIME: Duration = Duration::from_millis(600);

impl World {
    pub fn cut(&mut self, a: usize, b: usize, time: Duration) {
        self.cut_one_way(a, b, time);
        self.cut_one_way(b, a, time);
    }

    /// Blocks one direction only.
    pub fn cut_one_way(&mut self, from: usize, to: usize, time: Duration) {
        let until = self.cut.entry((from, to)).or_insert(self.now);
        *until = (self.now + time).max(*until);
    }

    pub fn block_udp(&mut self, a: usize, b: usize, time: Duration) {
        let until = self.no_udp.entry((a.min(b), a.max(b))).or_insert(self.now);
        *until = (self.now + time).max(*until);
    }

    /// Loses three packets in ten.
    pub fn storm(&mut self, time: Duration) {
        self.storm_until = self.storm_until.max(self.now + time);
    }

    /// Pauses the process, which then continues as if nothing had happened. Packets wait for it.
    pub fn pause(&mut self, i: usize, time: Duration) {
        let until = &mut self.gateways[i].paused_until;
        *until = (self.now + time).max(*until);
        self.after(time, move |world| world.resume(i));
    }

    fn resume(&mut self, i: usize) {
        let process = self.process(i);
        for step in std::mem::take(&mut self.gateways[i].postponed) {
            self.run_in(process, step);
        }
    }

    /// Switches a machine off, and on again after `back`.
    pub fn kill(&mut self, i: usize, back: Option<Duration>) {
        self.gateways[i].alive = false;
        if let Some(back) = back {
            self.after(back, move |world| world.revive(i));
        }
    }

    /// Stops a gateway gracefully: it informs the others first.
    pub fn stop(&mut self, i: usize, leave: bool, back: Option<Duration>) {
        if !self.runs(i) {
            return self.kill(i, back);
        }

        let (done, _) = oneshot::channel();
        self.command(i, Command::Drain { leave, done });
        self.after_in(self.process(i), DRAIN_TIME, move |world| {
            for end in world.gateways[i].ends.clone() {
                world.act(end, Action::Close(CloseCode::Stopping));
            }
            world.kill(i, back);
        });
    }

    /// Gives a running gateway a new certificate.
    pub fn renew_certificate(&mut self, i: usize) {
        self.gateways[i].keys.serial.fetch_add(1, Ordering::Relaxed);
        self.command(i, Command::CertificatesChanged);
    }

    /// Removes a gateway's datacenter, signed at the gateway `by`.
    pub fn remove(&mut self, i: usize, by: usize) {
        let datacenter = self.gateways[i].plan.datacenter.clone();
        let all = 0..self.gateways.len();
        self.removed
            .extend(all.filter(|i| self.gateways[*i].plan.datacenter == datacenter));
        let notice = Notice {
            datacenter,
            removed: true,
            version: 1,
            ..Notice::default()
        };
        self.gateways[by].context.removals.apply_notices(&[notice]);
        self.gateways[by].save_removals();
        self.carry_out(by);
    }

    /// Starts a datacenter outside of the federation.
    pub fn leave_outside(&mut self, i: usize) {
        self.outside.insert(i);
        self.kill(i, None);
    }

    /// Replaces a gateway that is down by another machine with a new name and no files.
    pub fn replace(&mut self, i: usize, name: &str) {
        let gateway = &mut self.gateways[i];
        assert!(!gateway.alive, "a gateway that is replaced is down");
        name.clone_into(&mut gateway.plan.gateway);
        gateway.disk.wipe();
    }

    /// Starts a gateway that is down, three times in ten without its files.
    pub fn revive(&mut self, i: usize) {
        let old = &mut self.gateways[i];
        if old.alive || self.outside.contains(&i) {
            return;
        }
        if self.rng.random_bool(0.3) {
            old.disk.wipe();
        }

        let new = Machine::start(
            old.plan.clone(),
            old.disk.clone(),
            Arc::clone(&old.clock),
            self.rng.random(),
        );
        *old = Machine {
            restarts: old.restarts + 1,
            ..new
        };
        self.wake_at(i, self.now);
    }

    pub fn heal_all(&mut self) {
        self.cut.clear();
        self.no_udp.clear();
        self.storm_until = self.now;
        for i in 0..self.gateways.len() {
            self.revive(i);
            self.gateways[i].paused_until = self.now;
            self.resume(i);
        }
    }
}
