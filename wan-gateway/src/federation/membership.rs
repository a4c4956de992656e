//! Removed datacenters, and the signed notices about them.
//!
//! A removal or readmission counts everywhere if it is signed with the key of a trusted authority,
//! which is also the key that admits datacenters. Gateways with that key sign ([`Notice`]), and
//! every gateway verifies. The transport does not matter: gossip, the datacenter's own store, or a
//! file. Of two notices about a datacenter, the one with the higher version counts. A gateway
//! without the key can block a datacenter for itself only, if its operator asks for just that. No
//! notice ends such a block.
//!
//! A datacenter may be removed because a key was stolen, so a readmission includes a time:
//! certificates issued before it are refused. One signature covers the whole notice, and another,
//! which release 0.7.0 requires, omits that time. Of two notices with the same version, the one with
//! the later time counts, so that a copy without it replaces nothing. If the removal was a mistake, an operator may
//! restore the previous time ([`Bound`]).

pub(crate) mod persistence;

use std::collections::{BTreeMap, BTreeSet};

pub use causeway_proto::federation::v1::Notice;
use prost::Message;

/// Why the record of a gateway was not removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GatewayError {
    /// It is the gateway that was asked.
    #[error("{0} is this gateway itself: stop it with `causeway leave`, which removes its record")]
    Own(String),
    /// It is running.
    #[error("the gateway {0} is alive: stop it first, or its record comes back")]
    Alive(String),
    /// It is not a known gateway of our datacenter.
    #[error(
        "unknown gateway {0}: it has left or was removed already, or it belongs to another \
         datacenter; then run this at a gateway of its own datacenter"
    )]
    Unknown(String),
    /// There is no certificate to sign with.
    #[error("cannot sign the removal: this gateway needs a gateway certificate and its key")]
    Unsigned,
    /// This gateway is stopping.
    #[error("this gateway is shutting down; use another gateway")]
    Stopping,
}

/// Why a datacenter was not removed or readmitted.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    /// It is our own datacenter.
    #[error("{0} is this gateway's own datacenter: run `causeway leave` at its gateways instead")]
    Own(String),
    /// It is unknown.
    #[error(
        "unknown datacenter {0}, and no token for it was used: `causeway federation list` shows \
         the known ones"
    )]
    Unknown(String),
    /// It is not removed.
    #[error(
        "{0} is not removed. If its certificates are refused, since they are from before it was \
         readmitted, create others (`causeway federation token create -renew -datacenter {0}`), \
         or accept them again (`causeway federation remove -undo -old-certificates {0}`). If its \
         ACL tokens were lost, `causeway acl token list` in the primary datacenter names them, \
         described {0}-servers and {0}-replication, and `causeway acl token read -id ACCESSOR` \
         shows their secrets, for \"acl.tokens\" in the configuration of its servers; if there \
         are none, create tokens with the policies of these names"
    )]
    Member(String),
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] causeway_proto::name::NameError),
    /// A signed notice overrides the change.
    #[error(
        "what happened to {0} was signed with the CA key: undo that at a gateway that has the key \
         (\"gateway.ca_key_file\")"
    )]
    Signed(String),
    /// A removal for the whole federation cannot be signed here.
    #[error(
        "{0} was not removed, because this gateway does not have the CA key \
         (\"gateway.ca_key_file\"). Run `causeway federation remove {0}` on a gateway that has it. \
         To make only this gateway refuse {0}, add -local"
    )]
    NoKey(String),
    /// A removal for this gateway only was asked for, but its removals count everywhere.
    #[error(
        "{0} was not removed, because this gateway has the CA key, so its removals apply to the \
         whole federation. If you want that, repeat the command without -local"
    )]
    NotLocal(String),
    /// The change could not be saved.
    #[error("{0}; nothing was changed")]
    Disk(String),
}

/// Purpose that is signed with [`Notice::signature`].
pub(crate) const PURPOSE: &str = "membership";
/// Purpose that is signed with [`Notice::bound_signature`].
pub(crate) const BOUND_PURPOSE: &str = "age of certificates";
/// Datacenters with a notice.
pub(crate) const MAX_NOTICES: usize = 4096;

/// Which certificates to accept from a readmitted datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readmission {
    /// Those issued after the readmission.
    NewCertificates,
    /// Also those from before its last removal, which was a mistake. May be applied after a
    /// readmission without them.
    AllCertificates,
}

/// Earliest issue time of a datacenter's certificates, in Unix seconds; 0: any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bound {
    /// Current value.
    pub issued_after: u64,
    /// Value before the last readmission. Older ones are not kept, since an earlier removal may
    /// have been for a stolen key.
    pub before: u64,
}

impl Bound {
    /// Whether a wrong clock has dated it.
    pub fn is_in_future(self, now: u64) -> bool {
        self.issued_after > now + causeway_certs::verify::CLOCK_SKEW_TOLERANCE.as_secs()
    }

    /// Applies an operator's decision. `removed`: whether the datacenter was removed; `now`: Unix
    /// seconds.
    #[must_use]
    pub fn after(self, readmission: Option<Readmission>, removed: bool, now: u64) -> Self {
        match (readmission, removed) {
            (None, _) => self,
            (Some(Readmission::NewCertificates), _) if self.is_in_future(now) => Self {
                issued_after: now,
                before: self.before.min(now),
            },
            (Some(Readmission::NewCertificates), _) => Self {
                issued_after: now.max(self.issued_after),
                before: self.issued_after,
            },
            (Some(Readmission::AllCertificates), true) => Self {
                before: self.issued_after,
                ..self
            },
            (Some(Readmission::AllCertificates), false) => Self {
                issued_after: self.before,
                ..self
            },
        }
    }
}

/// The bytes signed by [`Notice::signature`].
pub(crate) fn body(notice: &Notice) -> Vec<u8> {
    let Notice {
        datacenter,
        removed,
        version,
        ..
    } = notice.clone();
    Notice {
        datacenter,
        removed,
        version,
        ..Notice::default()
    }
    .encode_to_vec()
}

/// The bytes signed by [`Notice::bound_signature`].
pub(crate) fn bound_body(notice: &Notice) -> Vec<u8> {
    Notice {
        scheme: 0,
        signature: Vec::new(),
        bound_signature: Vec::new(),
        ..notice.clone()
    }
    .encode_to_vec()
}

/// All removals and readmissions. The encoded message is the file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Membership {
    /// Datacenters blocked by this gateway only.
    #[prost(string, repeated, tag = "1")]
    pub local: Vec<String>,
    /// Signed notices.
    #[prost(message, repeated, tag = "2")]
    pub notices: Vec<Notice>,
    /// Readmissions by this gateway only: see [`Notice::issued_after`].
    #[prost(btree_map = "string, uint64", tag = "3")]
    pub issued_after: BTreeMap<String, u64>,
    /// The same for [`Notice::issued_after_before`].
    #[prost(btree_map = "string, uint64", tag = "4")]
    pub issued_after_before: BTreeMap<String, u64>,
}

impl Membership {
    /// Datacenters that are refused.
    pub fn removed(&self) -> BTreeSet<String> {
        let signed = self
            .notices
            .iter()
            .filter(|n| n.removed)
            .map(|n| &n.datacenter);
        self.local.iter().chain(signed).cloned().collect()
    }

    fn notice(&self, datacenter: &str) -> Option<&Notice> {
        self.notices.iter().find(|n| n.datacenter == datacenter)
    }

    /// Version of the notice about a datacenter; 0: none.
    pub fn version(&self, datacenter: &str) -> u64 {
        self.notice(datacenter).map_or(0, |n| n.version)
    }

    /// Whether an operator ever removed or readmitted a datacenter.
    pub fn remembers(&self, datacenter: &str) -> bool {
        self.notice(datacenter).is_some() || self.issued_after.contains_key(datacenter)
    }

    /// Signed bound on a datacenter's certificates.
    pub fn bound(&self, datacenter: &str) -> Bound {
        let bound_in = |n: &Notice| Bound {
            issued_after: n.issued_after,
            before: n.issued_after_before,
        };
        self.notice(datacenter).map(bound_in).unwrap_or_default()
    }

    /// Local bound on a datacenter's certificates.
    pub fn local_bound(&self, datacenter: &str) -> Bound {
        let bound_in =
            |all: &BTreeMap<String, u64>| all.get(datacenter).copied().unwrap_or_default();
        Bound {
            issued_after: bound_in(&self.issued_after),
            before: bound_in(&self.issued_after_before),
        }
    }

    /// Effective bounds for all datacenters, signed and local.
    pub fn bounds(&self) -> BTreeMap<String, u64> {
        let mut all = self.issued_after.clone();
        for notice in self.notices.iter().filter(|n| n.issued_after > 0) {
            let bound = all.entry(notice.datacenter.clone()).or_default();
            *bound = notice.issued_after.max(*bound);
        }
        all
    }

    /// Applies a notice if it is newer and `is_verified` holds for it; returns whether it was
    /// applied.
    pub fn apply_notice(
        &mut self,
        notice: &Notice,
        is_verified: impl FnOnce(&Notice) -> bool,
    ) -> bool {
        let named = causeway_proto::name::datacenter(&notice.datacenter)
            .is_ok_and(|name| name == notice.datacenter);
        let known = (
            self.version(&notice.datacenter),
            self.bound(&notice.datacenter).issued_after,
        );
        if !named || (notice.version, notice.issued_after) <= known {
            return false;
        }
        let position = self
            .notices
            .iter()
            .position(|n| n.datacenter == notice.datacenter);
        if position.is_none() && self.notices.len() >= MAX_NOTICES || !is_verified(notice) {
            return false;
        }
        match position.and_then(|at| self.notices.get_mut(at)) {
            Some(old) => *old = notice.clone(),
            None => self.notices.push(notice.clone()),
        }
        true
    }

    /// Sets the local bound on a datacenter's certificates.
    pub fn set_local_bound(&mut self, datacenter: &str, bound: Bound) {
        let times = [
            (&mut self.issued_after, bound.issued_after),
            (&mut self.issued_after_before, bound.before),
        ];
        for (all, time) in times {
            all.remove(datacenter);
            if time > 0 {
                all.insert(datacenter.to_owned(), time);
            }
        }
    }

    /// Blocks or unblocks a datacenter locally; returns whether that changed.
    pub fn set_local(&mut self, datacenter: &str, removed: bool) -> bool {
        let before = self.local.len();
        self.local.retain(|dc| dc != datacenter);
        if removed {
            self.local.push(datacenter.to_owned());
        }
        before != self.local.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice(dc: &str, removed: bool, version: u64) -> Notice {
        Notice {
            datacenter: dc.into(),
            removed,
            version,
            ..Notice::default()
        }
    }

    #[test]
    fn the_newest_verified_notice_counts_in_any_order() {
        let notices = [
            notice("b", true, 1),
            notice("b", false, 2),
            notice("b", true, 3),
            notice("c", true, 7),
        ];
        for turn in 0..notices.len() {
            let mut all = Membership::default();
            for i in 0..notices.len() {
                all.apply_notice(&notices[(i + turn) % notices.len()], |_| true);
            }
            assert_eq!(
                all.removed(),
                BTreeSet::from(["b".to_owned(), "c".to_owned()]),
                "{turn}"
            );
            assert!(!all.apply_notice(&notices[2], |_| panic!("not new")));
            assert!(!all.apply_notice(&notice("b", false, 9), |_| false));
            assert!(
                all.apply_notice(&notice("b", false, 9), |_| true) && !all.removed().contains("b")
            );
        }
        assert!(!Membership::default().apply_notice(&notice("A.b", true, 1), |_| true));
    }

    #[test]
    fn a_readmission_corrects_a_bound_from_the_future_but_not_one_of_a_slightly_fast_clock() {
        let repeated = |issued_after| {
            Bound {
                issued_after,
                before: 5,
            }
            .after(Some(Readmission::NewCertificates), true, 100)
            .issued_after
        };
        assert_eq!([160, 86_400].map(repeated), [160, 100]);
    }

    #[test]
    fn a_readmission_bounds_the_age_of_certificates_whoever_repeats_it() {
        let bounded = |version, issued_after| Notice {
            issued_after,
            ..notice("b", false, version)
        };
        let mut all = Membership::default();
        assert!(all.apply_notice(&notice("b", true, 1), |_| true) && all.bounds().is_empty());
        assert!(
            all.apply_notice(&notice("b", false, 2), |_| true),
            "by a relay that has removed the time"
        );
        assert!(all.apply_notice(&bounded(2, 100), |_| true));
        assert!(
            !all.apply_notice(&notice("b", false, 2), |_| panic!("not new")),
            "nor does it take the time back"
        );
        let local = |issued_after| Bound {
            issued_after,
            before: 0,
        };
        all.set_local_bound("b", local(70));
        all.set_local_bound("c", local(50));
        let all = Membership::decode(all.encode_to_vec().as_slice()).unwrap();
        assert_eq!(
            all.bounds(),
            BTreeMap::from([("b".to_owned(), 100), ("c".to_owned(), 50)])
        );
        // The first signature covers the notice without the time, as release 0.7.0 verifies it. The
        // second covers the time too.
        assert_eq!(
            body(&bounded(2, 100)),
            notice("b", false, 2).encode_to_vec()
        );
        assert_ne!(bound_body(&bounded(2, 100)), bound_body(&bounded(2, 99)));
    }

    #[test]
    fn an_operator_may_go_back_to_the_certificates_before_the_last_removal_and_no_further() {
        use Readmission::{AllCertificates, NewCertificates};
        let bound = |issued_after, before| Bound {
            issued_after,
            before,
        };
        let removed =
            |from: Bound, how, now| from.after(None, false, now).after(Some(how), true, now);
        // Readmitted at 100 without its old certificates, which are restored later; repeating that
        // changes nothing.
        let stolen = removed(Bound::default(), NewCertificates, 100);
        assert_eq!(stolen, bound(100, 0));
        let taken_back = stolen.after(Some(AllCertificates), false, 150);
        assert_eq!(
            (
                taken_back,
                taken_back.after(Some(AllCertificates), false, 160)
            ),
            (bound(0, 0), bound(0, 0))
        );
        // Certificates refused before another removal stay refused, however often that one is
        // undone.
        let mistake = removed(stolen, AllCertificates, 200);
        assert_eq!(
            (mistake, mistake.after(Some(AllCertificates), false, 210)),
            (bound(100, 100), bound(100, 100))
        );
        let again = removed(stolen, NewCertificates, 200);
        assert_eq!(
            (again, again.after(Some(AllCertificates), false, 210)),
            (bound(200, 100), bound(100, 100))
        );
    }

    #[test]
    fn what_one_gateway_shuts_out_stays_out_until_it_says_so() {
        let mut all = Membership::default();
        assert!(all.set_local("b", true) && !all.set_local("b", true));
        all.apply_notice(&notice("b", false, 5), |_| true);
        assert!(all.removed().contains("b"));
        let all = Membership::decode(all.encode_to_vec().as_slice()).unwrap();
        let mut all = all;
        assert!(all.set_local("b", false) && all.removed().is_empty());
    }
}
