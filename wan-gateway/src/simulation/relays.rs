//! A model of the streams that carry a relayed link from one direct connection to the next.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::dials::HANDSHAKE_BYTES;
use super::network::{Payload, end_of};
use super::{Step, World};
use crate::calls::relay::pace::Pace;
use crate::calls::relay::{Refusal, RelayDecision, RelayRequest};
use crate::link::connection::handle::{Link, LinkEvent};
use crate::transport::traffic::Traffic;
use crate::transport::{DisconnectReason, TransportKind};

/// Bytes that TLS and the frames of a stream add to each piece.
const FRAMING_BYTES: usize = 30;

/// One hop of a relayed link.
pub(super) struct Stream {
    /// The end of the direct connection that is nearer to the dialler.
    near: usize,
    /// Make the links at both ends count the stream, until it ends.
    opened: Option<Traffic>,
    served: Option<Arc<Link>>,
    pace: Pace,
}

impl Stream {
    fn release(&mut self) {
        self.opened = None;
        if let Some(link) = self.served.take() {
            link.serving.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl World {
    pub(super) fn dial_relayed(
        &mut self,
        from: usize,
        link: Option<Arc<Link>>,
        target: String,
        attempt: u64,
        deadline: Duration,
    ) {
        // The gateway at the far end is filled in when the request gets there.
        let end = self.connect(from, from, TransportKind::Relay);
        self.ends[end].attempt = Some((target.clone(), attempt));
        if let Some(link) = &link {
            let passed = vec![self.gateways[from].plan.datacenter.clone()];
            self.request(end, link, RelayRequest { target, passed });
        }

        let deadline = link.map_or(Duration::ZERO, |_| deadline);
        self.after_in(self.process(from), deadline, move |world| {
            world.fail(end, "no answer".into())
        });
    }

    fn fail(&mut self, end: usize, reason: String) {
        if self.ends[end].attempt.is_some() {
            self.close(end, DisconnectReason::gone(reason));
        }
    }

    /// Extends the relayed link that `end` dials by a hop.
    fn request(&mut self, end: usize, link: &Link, request: RelayRequest) {
        let near = end_of(link);
        let served = self.link(near ^ 1).inspect(|far| {
            far.serving.fetch_add(1, Ordering::Relaxed);
        });
        self.ends[end].path.push(Stream {
            near,
            opened: Some(link.traffic.open_relayed_stream()),
            served,
            pace: Pace::new(self.now),
        });
        self.ends[near].carried.push(end);
        self.ends[near ^ 1].carried.push(end);

        self.send(
            near,
            Payload::signal(move |world| {
                if world.ends[end].attempt.is_some()
                    && let Err(refusal) = world.serve(end, near, request)
                {
                    assert!(
                        !matches!(refusal, Refusal::Loop(_)),
                        "{}: {refusal}",
                        world.at()
                    );
                    world.relay(end ^ 1, 1, move |world| {
                        world.fail(end, refusal.to_string())
                    });
                }
            }),
        );
    }

    /// Serves a request that was sent from `near`.
    fn serve(&mut self, end: usize, near: usize, request: RelayRequest) -> Result<(), Refusal> {
        let (from, at, _) = self.between(near);
        let [sender, own] = [from, at].map(|i| self.gateways[i].plan.datacenter.clone());
        let context = &self.gateways[at].context;
        request.check_members(&context.removed.load())?;
        let RelayDecision::Onward(request) = request.decide(&own, &sender, context.config.relay)?
        else {
            self.ends[end ^ 1].process = self.process(at);
            self.relay(end ^ 1, HANDSHAKE_BYTES, move |world| {
                world.establish(end, sender)
            });
            return Ok(());
        };

        let (link, sibling) = context
            .routes
            .load()
            .onward(&request.target, &request.passed);
        let link = link.or_else(|| {
            let sibling = self.sibling(at, &sibling?.name)?;
            self.gateways[sibling]
                .context
                .routes
                .load()
                .next(&request.target, &request.passed)
        });
        let target = request.target.clone();
        let link = link.ok_or(Refusal::NoPath { own, target })?;
        self.request(end, &link, request);
        Ok(())
    }

    /// Completes the handshake, at the dialler first.
    fn establish(&mut self, end: usize, last_relay: String) {
        let Some((target, attempt)) = self.ends[end].attempt.take() else {
            return;
        };
        let (from, to, _) = self.between(end);
        let hops = Vec::from_iter(self.ends[end].path.iter().map(|hop| self.between(hop.near)));
        let rtt = hops
            .iter()
            .map(|(near, far, _)| self.delays[*near][*far] * 2)
            .sum();

        let accepted = self.transport(end ^ 1, Some(last_relay), rtt);
        self.relay(end, HANDSHAKE_BYTES, move |world| {
            world.event(to, LinkEvent::Accepted(accepted))
        });
        let via = self.gateways[hops[0].1].plan.datacenter.clone();
        let result = Ok(self.transport(end, Some(via), rtt));
        self.event(
            from,
            LinkEvent::Relayed {
                target,
                attempt,
                result,
            },
        );
    }

    pub(super) fn send_relayed(&mut self, end: usize, payload: Payload) {
        self.relay(end, payload.bytes(), move |world| {
            world.arrive(end ^ 1, payload)
        });
    }

    /// Sends bytes from an end of a relayed link, and takes a step when they reach the other.
    fn relay(&mut self, end: usize, bytes: usize, step: impl FnOnce(&mut Self) + 'static) {
        self.pass_on(end, 0, bytes + FRAMING_BYTES, Box::new(step));
    }

    /// Goes on with that after `passed` hops.
    fn pass_on(&mut self, end: usize, passed: usize, bytes: usize, step: Step) {
        let path = &self.ends[end & !1].path;
        let side = end & 1;
        if passed == path.len() {
            return step(self);
        }

        let position = |passed: usize| {
            if side == 0 {
                passed
            } else {
                path.len() - 1 - passed
            }
        };
        let out = path[position(passed)].near ^ side;
        if passed > 0 {
            let incoming = path[position(passed - 1)].near ^ side ^ 1;
            let pace = &path[position(passed).max(position(passed - 1))].pace;
            let is_used = pace.count(self.now, bytes);
            for link in [incoming, out].into_iter().filter_map(|end| self.link(end)) {
                link.traffic.relay.sent(bytes);
                if is_used {
                    link.traffic.note_relayed_use();
                }
            }
        }
        if self.link(out).is_some() {
            self.send(
                out,
                Payload::Stream(
                    bytes,
                    Box::new(move |world| world.pass_on(end, passed + 1, bytes, step)),
                ),
            );
        }
    }

    /// Ends the streams of an end that has closed, and tells the relayed links that it carried.
    pub(super) fn break_streams(&mut self, closed: usize) {
        self.ends[closed & !1]
            .path
            .iter_mut()
            .for_each(Stream::release);
        for dialler in std::mem::take(&mut self.ends[closed].carried) {
            let path = &self.ends[dialler].path;
            let hop = path
                .iter()
                .position(|hop| hop.near / 2 == closed / 2)
                .unwrap();
            let (told, passed) = if path[hop].near == closed {
                (dialler, path.len() - hop)
            } else {
                (dialler ^ 1, hop + 1)
            };
            if self.ends[told].closed.is_none() {
                self.pass_on(
                    told ^ 1,
                    passed,
                    1,
                    Box::new(move |world| {
                        world.close(told, DisconnectReason::gone("the stream was reset"))
                    }),
                );
            }
        }
    }
}
