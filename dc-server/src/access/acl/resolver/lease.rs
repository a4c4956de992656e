//! Watches a token once for all of its views.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use causeway_proto::acl::Kind;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::super::{Credential, Identity};
use super::Acls;

/// A token as it was presented, and whether by another datacenter (see [`Credential::new`]).
type Presented = (Option<String>, bool);

/// The leases that views hold.
pub(super) type Leases = Mutex<HashMap<Presented, Weak<Lease>>>;

/// The permissions of a token, until they change. Dropping it ends its task.
pub(super) struct Lease {
    pub(super) identity: Arc<Identity>,
    /// Cancelled when the permissions have changed.
    pub(super) lapsed: CancellationToken,
    acls: Acls,
    token: Presented,
    /// Index of the tables at the last check; `None`: the token is not in them.
    checked: Option<AtomicU64>,
}

impl Lease {
    /// The lease of a token that has just been resolved to this identity.
    pub(super) fn of(acls: &Acls, token: Presented, identity: Arc<Identity>) -> Arc<Self> {
        let known = acls.0.leases.lock().get(&token).and_then(Weak::upgrade);
        if let Some(lease) =
            known.filter(|lease| !lease.lapsed.is_cancelled() && lease.is(&identity))
        {
            return lease;
        }

        let credential = Credential::new(token.0.as_deref(), token.1);
        let is_stored = credential.find(&acls.0.store.state()).is_some();
        let lease = Arc::new(Self {
            identity: Arc::clone(&identity),
            lapsed: CancellationToken::new(),
            acls: acls.clone(),
            token: token.clone(),
            checked: is_stored.then(AtomicU64::default),
        });
        acls.0
            .leases
            .lock()
            .insert(token.clone(), Arc::downgrade(&lease));
        let (acls, lapsed) = (acls.clone(), lease.lapsed.clone());
        tokio::spawn(async move {
            let credential = Credential::new(token.0.as_deref(), token.1);
            let changed = Box::pin(acls.until_changed(credential, &identity));
            lapsed.run_until_cancelled(changed).await;
            lapsed.cancel();
        });
        lease
    }

    fn is(&self, identity: &Arc<Identity>) -> bool {
        Arc::ptr_eq(&self.identity, identity) || self.identity.is(identity)
    }

    /// Whether the permissions still apply. A change that follows a revocation in the log must not
    /// be sent, even if the task has not run yet.
    pub(super) fn holds(&self) -> bool {
        let Some(checked) = &self.checked else {
            return true;
        };
        let index = self.acls.0.store.state().acl_index(Kind::Unspecified);
        if checked.load(Ordering::Relaxed) == index {
            return true;
        }
        let credential = Credential::new(self.token.0.as_deref(), self.token.1);
        let holds = self
            .acls
            .local_identity(credential)
            .is_some_and(|now| self.is(&now));
        if holds {
            checked.store(index, Ordering::Relaxed);
        } else {
            self.lapsed.cancel();
        }
        holds
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.lapsed.cancel();
        let mut leases = self.acls.0.leases.lock();
        if leases
            .get(&self.token)
            .is_some_and(|lease| lease.strong_count() == 0)
        {
            leases.remove(&self.token);
        }
    }
}
