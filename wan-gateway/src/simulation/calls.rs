//! A model of a caller. It sends a read on each link that the table of routes offers, and gives up
//! when the table says that none will come. It uses no siblings.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::World;
use super::network::{Payload, end_of};
use crate::link::State;
use crate::link::connection::handle::Link;
use crate::transport::traffic::Urgency;

/// The usual deadline of a call.
const DEADLINE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl World {
    /// Runs until a call has ended. Returns the gateway that answered it, or why none did.
    pub fn call(&mut self, from: usize, target: &str) -> Result<usize, String> {
        let deadline = self.now + DEADLINE;
        let answer = Rc::new(Cell::new(None));
        let mut sent: Vec<Arc<Link>> = Vec::new();
        let mut open_calls = Vec::new();
        while self.now < deadline {
            let routes = self.gateways[from].context.routes.load_full();
            let tried = Vec::from_iter(sent.iter().map(|link| link.id));
            if let Some(link) = routes.pick(target, &tried) {
                open_calls.push(link.traffic.open_call(Urgency::Foreground));
                link.count_call(Urgency::Foreground);
                self.send_call(end_of(&link), Rc::clone(&answer));
                sent.push(link);
            } else if sent.iter().all(|link| link.state() >= State::Lost) {
                routes.request_link(target, Urgency::Foreground);
                if routes.wait_for_link(self.now, target).is_none() {
                    self.carry_out(from);
                    return Err(routes.unreachable(self.now, target).message().to_owned());
                }
            }

            self.carry_out(from);
            self.go_on(self.now + POLL_INTERVAL, |_| false);
            if let Some(gateway) = answer.get() {
                return Ok(gateway);
            }
        }
        Err("the deadline has passed".into())
    }

    fn send_call(&mut self, end: usize, answer: Rc<Cell<Option<usize>>>) {
        let (_, callee, _) = self.between(end);
        self.send(
            end,
            Payload::signal(move |world| {
                drop(
                    world
                        .link(end ^ 1)
                        .unwrap()
                        .traffic
                        .open_call(Urgency::Foreground),
                );
                world.send(end ^ 1, Payload::signal(move |_| answer.set(Some(callee))));
            }),
        );
    }
}
