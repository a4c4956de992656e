//! Moves a service whose virtual address and port collide with those of another name.
//!
//! | collision | who knows of it | result |
//! |---|---|---|
//! | two services of one datacenter | that datacenter, which reports the address with its exports | both get [`CONTESTED_SALT`] on all machines |
//! | any other | an agent that has both names ([`super::claims`]) | the second one gets a higher salt on that machine |
//!
//! A name never moves back, so its callers do not notice when the other service comes and goes. A node
//! never moves, because services see its address and connect back to it.

use std::sync::Arc;
use std::time::Duration;

use super::{Inner, State};
use crate::address;
use crate::host::{Host, Kind};

/// The salt on which all agents agree.
pub(super) const CONTESTED_SALT: u8 = 1;
const MAX_SALT: u8 = 8;
/// Time for which the address that a name has left still works, since load balancers poll.
const GRACE_TIME: Duration = Duration::from_secs(60);

impl Inner {
    /// Moves a plain name if its datacenter reports a collision.
    pub(super) fn leave_contested(self: &Arc<Self>, state: &mut State, host: &Host) {
        let exports = state
            .datacenters
            .get(&host.datacenter)
            .and_then(|known| known.exports.as_ref());
        if let (Some(exports), Some(remote)) = (exports, state.hosts.get(host))
            && host.kind == Kind::Service
            && host.scope.is_none()
            && remote.salt != CONTESTED_SALT
            && exports.is_contested(address::of(host))
            && (remote.salt == 0 || state.claims.is_free(address::salted(host, CONTESTED_SALT)))
        {
            self.resalt(state, host, CONTESTED_SALT);
        }
    }

    /// Moves a service until no other name has one of these ports at its address.
    pub(super) fn leave_taken(
        self: &Arc<Self>,
        state: &mut State,
        host: &Host,
        ports: &std::collections::BTreeSet<u16>,
    ) {
        while let Some(remote) = state.hosts.get(host)
            && host.kind == Kind::Service
            && remote.salt < MAX_SALT
            && !state.claims.taken(remote.address, host, ports).is_empty()
        {
            self.resalt(state, host, remote.salt.max(CONTESTED_SALT) + 1);
        }
    }

    fn resalt(self: &Arc<Self>, state: &mut State, host: &Host, salt: u8) {
        let Some(remote) = state.hosts.get_mut(host) else {
            return;
        };
        let from = std::mem::replace(&mut remote.address, address::salted(host, salt));
        (remote.salt, remote.exception) = (salt, None);
        tracing::info!(%host, %from, to = %remote.address, "a name has moved, because another one has the same virtual address and port");
        let sockets = [&mut remote.tcp.open, &mut remote.udp.open].map(std::mem::take);
        if std::mem::take(&mut remote.tcp.ports).is_empty() {
            sockets.iter().flatten().for_each(|(_, stop)| stop.cancel());
            return state.claims.release(from, host);
        }

        let (inner, host) = (self.clone(), host.clone());
        self.tasks.spawn(async move {
            inner
                .stop
                .run_until_cancelled(tokio::time::sleep(GRACE_TIME))
                .await;
            sockets.iter().flatten().for_each(|(_, stop)| stop.cancel());
            let state = &mut *inner.state.lock();

            if state
                .hosts
                .get(&host)
                .is_none_or(|remote| remote.address != from)
            {
                state.claims.release(from, &host);
            }
        });
    }
}
