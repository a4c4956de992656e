//! Ties views of other datacenters to the permissions of their token. While a datacenter is
//! reachable, its servers enforce those.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use causeway_proto::meta::Consistency;
use causeway_proto::rejection::Reason;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Inner, Topic, Views};
use crate::acl::{Acls, TokenState};
use crate::views::Inputs;
use crate::views::table::Slot;
use crate::views::view::Machine;

/// Timeout for a server to confirm a token. An answer is waiting for it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The calls that confirm a token, one at a time.
#[derive(Default)]
pub(super) struct Confirmations {
    /// The number of calls that have begun.
    begun: AtomicU64,
    /// The number of the last call, and the token's version or the reason why it has none.
    last: tokio::sync::Mutex<Option<(u64, Result<u64, Reason>)>>,
}

impl Views {
    /// Whether the servers know the token as it is followed here; `None`: they do not answer. Callers
    /// share a call only if it began after theirs.
    pub(crate) async fn confirm_token(&self, consistency: Consistency) -> Option<bool> {
        let Some(acls) = self.acls() else {
            return Some(true);
        };
        let version = match &*self.0.token_state.borrow() {
            TokenState::Valid(all) => Some(all.own_version),
            _ => None,
        };
        let calls = &self.0.confirmations[usize::from(consistency == Consistency::Stale)];
        let earlier = calls.begun.load(Ordering::SeqCst);
        let mut last = calls.last.lock().await;
        if last.is_none_or(|(number, _)| number <= earlier) {
            let number = calls.begun.fetch_add(1, Ordering::SeqCst) + 1;
            let token = self.0.token.load_full();
            let call = acls.version_of(token.as_deref().map(String::as_str), consistency);
            let result = match timeout(CONFIRM_TIMEOUT, call).await {
                Ok(result) => result.map_err(|status| Reason::from_status(&status)),
                Err(_) => Err(Reason::Deadline),
            };
            *last = Some((number, result));
        }
        match (*last)?.1 {
            Ok(now) => version.map(|version| version == now),
            Err(reason) => (reason == Reason::Denied).then_some(false),
        }
    }

    /// Follows the permissions of the token at this datacenter's servers, and serves only such
    /// copies as they allow. Call it once, before the first lookup.
    pub fn check_token_with(&self, acls: Acls) {
        let inner = Arc::clone(&self.0);
        let _ = inner.acls.set(acls.clone());
        self.follow_token(async move {
            loop {
                let secret = inner.token.load_full();
                tokio::select! {
                    () = inner.token_replaced.notified() => {}
                    () = acls.watch(secret.as_deref().map(String::as_str), &inner.token_state) => {}
                }
            }
        });
    }

    /// Runs `watch`, which keeps the state of the token current, and announces each change of it.
    fn follow_token(&self, watch: impl Future<Output = ()> + Send + 'static) {
        let inner = Arc::clone(&self.0);
        inner.token_state.send_replace(TokenState::Pending);
        let mut state = inner.token_state.subscribe();
        let follow = async move {
            let announce = async {
                while state.changed().await.is_ok() {
                    inner.permissions_version.invalidate();
                }
            };
            let both = futures::future::join(Box::pin(watch), announce);
            inner.stop.run_until_cancelled(both).await;
        };
        self.0.tasks.spawn_on(follow, &self.0.home);
    }

    /// Resolves the tokens of clients; `None`: access control is off.
    pub(crate) fn acls(&self) -> Option<&Acls> {
        self.0.acls.get()
    }

    /// Whether these views are read with this token.
    pub(crate) fn has_token(&self, token: Option<&str>) -> bool {
        self.0.token.load().as_deref().map(String::as_str) == token
    }

    /// What the servers have last said about the token. Adds its version to `inputs`.
    pub(crate) fn token_state(&self, inputs: &mut Inputs) -> TokenState {
        inputs.add(&self.0.permissions_version);
        self.0.token_state.borrow().clone()
    }

    /// Completes when the first answer about the token has come, or has timed out.
    pub(crate) async fn await_token_state(&self) {
        let mut state = self.0.token_state.subscribe();
        let known = state.wait_for(|state| *state != TokenState::Pending);
        self.0.stop.run_until_cancelled(known).await;
    }

    /// Separate views that are read with a client's token until `stop`. They follow the permissions
    /// of that token, and are saved, as the agent's own are.
    #[must_use]
    pub(crate) fn for_token(&self, token: Option<String>, stop: CancellationToken) -> Self {
        let agent: &Inner = &self.0;
        let views = Self::new(
            agent.channel.clone(),
            agent.datacenter.clone(),
            agent.limits.clone(),
            stop,
            Some((agent, token.as_deref())),
        );
        let mut clients = agent.clients.lock();
        clients.retain(|client| client.strong_count() > 0);
        clients.push(Arc::downgrade(&views.0));
        if let Some(acls) = self.acls().cloned() {
            let state = views.0.token_state.clone();
            views.follow_token(async move { acls.watch_client(token.as_deref(), &state).await });
        }
        views
    }

    /// Sets the state of the token in place of the servers.
    #[cfg(test)]
    pub(crate) fn set_token_state(&self, state: TokenState) {
        self.0.token_state.send_replace(state);
        self.0.permissions_version.invalidate();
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
    let content = || {
        machine
            .state()
            .value
            .and_then(|seen| Some(C::to_snapshot(&*seen.get()?)))
    };
    let is_allowed =
        !machine.has_content() || token.may_read_copy(dc, slot.reader().permissions, content);
    if is_allowed && let Some(version) = token.version() {
        slot.set_permissions(version);
    }
    is_allowed
}
