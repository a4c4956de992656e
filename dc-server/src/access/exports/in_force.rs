//! Decides which exports and imports a server applies. Pure.
//!
//! | situation | what applies |
//! |---|---|
//! | The servers have stored a policy | That policy, whatever this server's files say |
//! | A reload has since changed this server's files | What both the stored policy and the files allow |
//! | This server has run 0.7.0 since, so the policy may be any age | The same |
//! | There is no stored policy, or a server of 0.7.0 has been alive beside this one since | The files |
//!
//! A start withdraws nothing, because a server that was rebuilt from old files looks just like one
//! whose files were edited. A reload that changes the blocks is an operator's order.

mod common;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use causeway_proto::config::Imports;
use causeway_proto::kv::Entry;
use causeway_proto::status::{ExportsReply, SharingPolicy};
use prost::Message;

use super::policy::{Connect, Policy, Rights};
use super::sharing::Sharing;

/// The exports and imports that a process applies.
#[derive(Debug, Clone, PartialEq)]
pub struct InForce {
    policy: Policy,
    /// The exports of a reload that other servers do not have yet. They must allow each call too.
    reloaded: Option<Policy>,
    /// The connections that both allow.
    pub(crate) connect: Vec<Connect>,
    /// The imports that both allow.
    pub(crate) imports: Option<Imports>,
}

impl From<Policy> for InForce {
    fn from(policy: Policy) -> Self {
        Self {
            connect: policy.connect.clone(),
            policy,
            reloaded: None,
            imports: None,
        }
    }
}

impl InForce {
    fn of(sharing: &Sharing) -> Self {
        Self {
            imports: sharing.imports.clone(),
            ..Self::from(sharing.exports.clone())
        }
    }

    /// What both allow. Limits and other settings stay those of `stored`.
    fn of_both(stored: &Sharing, files: &Sharing) -> Self {
        Self {
            policy: stored.exports.clone(),
            reloaded: Some(files.exports.clone()),
            connect: common::connect(&stored.exports.connect, &files.exports.connect),
            imports: common::imports(stored.imports.as_ref(), files.imports.as_ref()),
        }
    }

    /// See [`Policy::rights`].
    pub fn rights(&self, from: &str, own: &str) -> Rights {
        let rights = self.policy.rights(from, own);
        match &self.reloaded {
            Some(reloaded) => rights.and(reloaded.rights(from, own)),
            None => rights,
        }
    }

    /// See [`Policy::rate`].
    pub fn rate(&self, datacenter: &str) -> Option<u32> {
        self.policy.rate(datacenter)
    }

    /// See [`Policy::shows_catalog`].
    pub fn shows_catalog(&self) -> bool {
        self.policy.shows_catalog() && self.reloaded.as_ref().is_none_or(Policy::shows_catalog)
    }

    /// Whether this server's files narrow the stored policy until the others have them too.
    pub(crate) fn awaits_agreement(&self) -> bool {
        self.reloaded.is_some()
    }

    /// Whether no block limits requests.
    pub fn is_open(&self) -> bool {
        self.policy.rules.is_none() && self.reloaded.as_ref().is_none_or(|it| it.rules.is_none())
    }

    /// See [`Policy::to_reply`]. Agents enforce the blocks for connections, so those are exact. The
    /// others only inform, and are those of the stored policy unless that has none.
    pub fn to_reply(&self, own: &str, from: Option<&str>) -> ExportsReply {
        let mut rules = self.policy.rules.clone();
        if rules.is_none()
            && let Some(reloaded) = &self.reloaded
        {
            rules.clone_from(&reloaded.rules);
        }
        let shown = Policy {
            rules,
            connect: self.connect.clone(),
        };
        ExportsReply {
            implies_replication: from.is_some_and(|it| self.rights(it, own).implies_replication()),
            ..shown.to_reply(own, from)
        }
    }
}

/// Exports and imports, with their [digest](Sharing::digest).
#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub(crate) sharing: Arc<Sharing>,
    pub(crate) digest: Vec<u8>,
}

impl Version {
    fn new(sharing: Sharing) -> Self {
        Self {
            digest: sharing.digest(),
            sharing: Arc::new(sharing),
        }
    }
}

/// Everything from which a server derives what it applies. Each method that changes it returns
/// whether the result may differ.
#[derive(Debug, Clone)]
pub(crate) struct Sources {
    /// The files that it has last loaded.
    pub(crate) files: Version,
    /// The stored policy; `None`: there is none that counts.
    pub(crate) stored: Option<Version>,
    /// The index of the entry that was last read, so that each one is decoded once.
    stored_index: Option<u64>,
    /// Whether a reload has changed the files since they last equalled the stored policy.
    has_reloaded: bool,
    /// Whether the stored policy is from before a rollback of this server.
    pub(crate) is_in_doubt: bool,
    /// Whether a live server runs a release that applies its own files.
    pub(crate) has_old_server: bool,
}

impl Sources {
    pub(super) fn new(files: Sharing) -> Self {
        Self {
            files: Version::new(files),
            stored: None,
            stored_index: None,
            has_reloaded: false,
            is_in_doubt: false,
            has_old_server: false,
        }
    }

    pub(super) fn reload(&mut self, files: Sharing) -> bool {
        let files = Version::new(files);
        // Other settings are reloaded too, and that must not put an old copy into effect.
        if files.digest == self.files.digest {
            return false;
        }
        self.files = files;
        self.is_in_doubt &= !self.are_files_stored();
        self.narrow()
    }

    /// Ends the grants that the files lack, until they are stored.
    pub(crate) fn narrow(&mut self) -> bool {
        self.has_reloaded = !self.are_files_stored();
        true
    }

    /// Does the same for a policy that this server has found after a rollback, until the leader
    /// stores any other.
    pub(crate) fn doubt_stored(&mut self) -> bool {
        self.is_in_doubt = self.stored.is_some() && !self.are_files_stored();
        true
    }

    pub(super) fn set_stored(&mut self, entry: Option<&Entry>) -> bool {
        let index = entry.map(|entry| entry.modify_index);
        if index == self.stored_index {
            return false;
        }
        self.stored_index = index;
        self.stored = None;
        self.is_in_doubt = false;
        if let Some(entry) = entry
            && !self.has_old_server
            && let Ok(message) = SharingPolicy::decode(entry.value.as_slice())
        {
            self.stored = Some(Version::new(Sharing::from_message(message)));
        }
        if self.are_files_stored() {
            self.has_reloaded = false;
        }
        true
    }

    /// Servers of 0.7.0 leave the stored policy as it is when their files change. So after a
    /// rollback it may be any age, and counts no more until a leader writes it anew.
    pub(crate) fn set_has_old_server(&mut self, has_old_server: bool) -> bool {
        self.has_old_server = has_old_server;
        has_old_server && self.stored.take().is_some()
    }

    /// Whether the files equal the stored policy.
    pub(crate) fn are_files_stored(&self) -> bool {
        let stored = self.stored.as_ref();
        stored.is_some_and(|stored| stored.digest == self.files.digest)
    }

    /// Whether the files limit the stored policy.
    pub(crate) fn is_narrowed(&self) -> bool {
        (self.has_reloaded || self.is_in_doubt) && self.stored.is_some()
    }

    pub(super) fn in_force(&self) -> InForce {
        let Some(stored) = &self.stored else {
            return InForce::of(&self.files.sharing);
        };
        if self.is_narrowed() {
            return InForce::of_both(&stored.sharing, &self.files.sharing);
        }
        InForce::of(&stored.sharing)
    }
}
