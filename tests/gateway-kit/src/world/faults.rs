//! Faults of the simulated network and of gateways, and their end.

use std::rc::Rc;
use std::time::Duration;

use causeway_gateway::transport::CloseCode;
use causeway_proto::federation::v1::Notice;
use rand::RngExt;

use super::{EPOCH_MS, Payload, SimEvent, World, pair};
use crate::station::SimGateway;

impl World {
    pub fn cut(&mut self, a: usize, b: usize, time: Duration) {
        self.cut_one_way(a, b, time);
        self.cut_one_way(b, a, time);
    }

    /// Blocks one direction only.
    pub fn cut_one_way(&mut self, from: usize, to: usize, time: Duration) {
        *self.cut.entry((from, to)).or_default() += 1;
        self.schedule(self.now + time, SimEvent::Heal { a: from, b: to });
    }

    pub fn block_udp(&mut self, a: usize, b: usize, time: Duration) {
        *self.no_udp.entry(pair(a, b)).or_default() += 1;
        self.schedule(self.now + time, SimEvent::Unblock { a, b });
    }

    pub fn storm(&mut self, time: Duration) {
        self.storm += 1;
        self.schedule(self.now + time, SimEvent::Calm);
    }

    /// Pauses the process, which then continues as if nothing had happened. Packets wait for it.
    pub fn pause(&mut self, i: usize, time: Duration) {
        if self.gateways[i].alive {
            self.paused[i].0 = self.paused[i].0.max(self.now + time);
            self.schedule(self.paused[i].0, SimEvent::Resume(i));
        }
    }

    pub(super) fn resume(&mut self, i: usize) {
        if !self.runs(i) {
            return;
        }
        for what in std::mem::take(&mut self.paused[i].1) {
            self.schedule(self.now, what);
        }
        self.wakes[i] = Some(self.now);
    }

    pub fn kill(&mut self, i: usize, back: Option<Duration>) {
        self.gateways[i].alive = false;
        self.wakes[i] = None;
        self.paused[i] = (self.now, Vec::new());
        if let Some(back) = back {
            self.schedule(self.now + back, SimEvent::Revive(i));
        }
    }

    /// Stops a gateway gracefully: it informs the others first.
    pub fn stop(&mut self, i: usize, leave: bool, back: Option<Duration>) {
        let ends: Vec<(usize, usize)> = self.gateways[i]
            .connections
            .values()
            .map(|h| (h.wire, h.end))
            .collect();
        if leave {
            self.gateways[i].directory.leave();
        }
        let last =
            Rc::new(self.gateways[i].frame_of(vec![self.gateways[i].directory.own().clone()]));
        for (wire, end) in ends {
            if leave {
                let load = Payload::Frame(Rc::clone(&last));
                self.send(wire, 1 - end, load, 0);
            }
            self.send(wire, 1 - end, Payload::Drain, 0);
            self.schedule(
                self.now + Duration::from_millis(600),
                SimEvent::Arrive {
                    wire,
                    to: 1 - end,
                    load: Payload::Gone(Some(CloseCode::Stopping)),
                },
            );
        }
        self.kill(i, back);
    }

    /// Removes a gateway's datacenter, signed at the gateway `by`.
    pub fn remove(&mut self, i: usize, by: usize) {
        let datacenter = self.gateways[i].plan.datacenter.clone();
        let gateways = self.gateways.iter().enumerate();
        self.removed.extend(
            gateways
                .filter(|(_, it)| it.plan.datacenter == datacenter)
                .map(|(i, _)| i),
        );
        let notice = Notice {
            datacenter,
            removed: true,
            version: 1,
            ..Notice::default()
        };
        self.gateways[by].apply_removals(self.now, &[notice]);
        self.settle(by);
    }

    /// Starts a datacenter outside of the federation.
    #[allow(dead_code, reason = "for tests/federation")]
    pub fn leave_outside(&mut self, i: usize) {
        self.outside.insert(i);
        self.kill(i, None);
    }

    /// Replaces a gateway that is down by another machine with a new name and no files. Its servers
    /// tell it the removals.
    #[allow(dead_code, reason = "for tests/federation")]
    pub fn replace(&mut self, i: usize, name: &str) {
        let gateway = &mut self.gateways[i];
        assert!(!gateway.alive, "a gateway that is replaced is down");
        name.clone_into(&mut gateway.plan.gateway);
        gateway.disk.clear();
    }

    pub fn revive(&mut self, i: usize) {
        if self.gateways[i].alive || self.outside.contains(&i) {
            return;
        }
        let old = &self.gateways[i];
        let plan = old.plan.clone();
        let incarnation = old.incarnation + 1;
        let clock = old.clock;
        let signs = old.signs;
        let membership = old.membership.clone();
        let disk = if self.rng.random_bool(0.7) {
            old.disk.clone()
        } else {
            Vec::new()
        };
        let wall = EPOCH_MS + clock + i64::try_from((self.now - self.start).as_millis()).unwrap();
        let seed = self.rng.random();
        self.gateways[i] = SimGateway::new(plan, self.now, wall, incarnation, seed, disk);
        self.gateways[i]
            .directory
            .forget_hearsay_from(&membership.removed());
        if signs {
            self.gateways[i].sign_records();
        }
        self.gateways[i].clock = clock;
        self.gateways[i].membership = membership;
        self.wakes[i] = Some(self.now);
    }

    pub fn heal_all(&mut self) {
        self.cut.clear();
        self.no_udp.clear();
        self.storm = 0;
        for i in 0..self.gateways.len() {
            self.revive(i);
            self.paused[i].0 = self.paused[i].0.min(self.now);
            self.resume(i);
        }
    }
}
