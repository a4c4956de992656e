//! Ties views of other datacenters to the permissions of their token. While a datacenter is
//! reachable, its servers enforce those.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::{Topic, Views};
use crate::acl::{Acls, TokenState};
use crate::views::table::Slot;
use crate::views::view::Machine;

impl Views {
    /// Follows the permissions of the token at this datacenter's servers, and serves only such
    /// copies as they allow. Call it once, before the first lookup.
    pub fn check_token_with(&self, acls: Acls) {
        let inner = Arc::clone(&self.0);
        inner.token_state.send_replace(TokenState::Pending);
        self.0.tasks.spawn(async move {
            loop {
                let secret = inner.token.load_full();
                tokio::select! {
                    () = inner.stop.cancelled() => return,
                    () = inner.token_replaced.notified() => {}
                    () = acls.watch(secret.as_deref().map(String::as_str), &inner.token_state) => {}
                }
            }
        });
    }

    /// Whether the token is known to read every instance of a service, or with `None` of all
    /// services, in every datacenter.
    pub fn reads_everywhere(&self, service: Option<&str>) -> bool {
        self.0.token_state.borrow().reads_everywhere(service)
    }

    /// Separate views that are read with a client's token until `stop`. They are neither saved nor
    /// checked against that token's permissions, so their content may be served only when a server
    /// has just authorised the read.
    #[must_use]
    pub(crate) fn for_token(&self, token: Option<String>, stop: CancellationToken) -> Self {
        let inner = &*self.0;
        let views = Self::new(
            inner.channel.clone(),
            inner.datacenter.clone(),
            inner.limits.clone(),
            stop,
            inner.home.clone(),
        );
        views.set_stale_limit(self.stale_limit());
        views.set_token(token);
        if let Some(observer) = inner.observer.get() {
            views.observe_with(observer.clone());
        }
        views
    }

    /// Sets the state of the token in place of the servers.
    #[cfg(test)]
    pub(crate) fn set_token_state(&self, state: TokenState) {
        self.0.token_state.send_replace(state);
    }
}

/// Checks the content of a view after its token has changed. `false`: it must not be served any
/// more.
pub(super) fn recheck<C: Topic>(
    token: &TokenState,
    dc: &str,
    slot: &Slot<C::Value>,
    machine: &Machine<C>,
) -> bool {
    let content = || machine.state().value.map(|seen| C::to_snapshot(&seen));
    let is_allowed =
        !machine.has_content() || token.may_read_copy(dc, slot.reader().permissions, content);
    if is_allowed && let Some(version) = token.version() {
        slot.set_permissions(version);
    }
    is_allowed
}
