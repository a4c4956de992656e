//! Keeps ACL tokens inside this datacenter: calls to another one carry a token derived for that
//! datacenter.
//!
//! Servers of the previous release know tokens by their secrets only. During an upgrade,
//! datacenters that still run it receive the tokens themselves, if they were known here before this
//! gateway was upgraded. A datacenter that ever supported derived tokens does not, whatever it
//! claims later: otherwise one could obtain secrets by pretending to be old.

pub(crate) mod store;

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::access::{ANONYMOUS_SECRET, DerivedToken};
use causeway_proto::meta::{DATACENTER, SECRETS, TOKEN};
use http::{HeaderMap, HeaderValue};
use prost::Message;

/// Datacenters remembered; more than a federation has.
const MAX_REMEMBERED_DATACENTERS: usize = 4096;

/// Known releases of other datacenters. The encoded message is the file.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Releases {
    /// Datacenters whose servers have ever accepted derived tokens.
    #[prost(string, repeated, tag = "1")]
    derived: Vec<String>,
    /// Datacenters known before this gateway supported derived tokens.
    #[prost(string, repeated, tag = "2")]
    before: Vec<String>,
}

impl Releases {
    /// Initial state after the upgrade; `known`: the datacenters known to the previous release.
    pub(crate) fn first(known: impl IntoIterator<Item = String>) -> Self {
        let before: BTreeSet<String> = known.into_iter().take(MAX_REMEMBERED_DATACENTERS).collect();
        Self {
            derived: Vec::new(),
            before: before.into_iter().collect(),
        }
    }

    /// Adds datacenters whose servers accept derived tokens; returns whether any is new.
    pub(crate) fn take(&mut self, datacenters: &BTreeSet<&str>) -> bool {
        let mut changed = false;
        for dc in datacenters {
            if self.derived.iter().any(|known| known == dc)
                || self.derived.len() >= MAX_REMEMBERED_DATACENTERS
            {
                continue;
            }
            self.derived.push((*dc).to_owned());
            self.before.retain(|known| known != dc);
            changed = true;
        }
        changed
    }

    /// Forgets removed datacenters; a later one with the same name is not the same.
    pub(crate) fn forget(&mut self, removed: &BTreeSet<String>) -> bool {
        let count = self.before.len();
        self.before.retain(|known| !removed.contains(known));
        self.before.len() != count
    }
}

/// Datacenters that receive tokens themselves, with warnings for operators.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Recipients {
    /// Datacenters that receive tokens themselves.
    pub(crate) secrets: BTreeSet<String>,
    /// Warnings by datacenter.
    pub(crate) warnings: BTreeMap<String, String>,
}

/// Computes the recipients. `known`: the other datacenters, and whether each currently accepts
/// derived tokens; `named`: `gateway.send_tokens_to`, if set.
pub(crate) fn recipients(
    releases: &Releases,
    known: &BTreeMap<&str, bool>,
    named: Option<&BTreeSet<String>>,
) -> Recipients {
    let mut all = Recipients::default();
    for (dc, derives) in known.iter().map(|(dc, derives)| (*dc, *derives)) {
        if derives {
            continue;
        }
        let once = releases.derived.iter().any(|known| known == dc);
        let sent = match named {
            Some(named) => named.contains(dc),
            None => releases.before.iter().any(|known| known == dc),
        };
        let warning = if sent {
            all.secrets.insert(dc.to_owned());
            format!(
                "{dc} runs an older release, or may go back to it, and is sent ACL tokens \
                 themselves: upgrade its servers and gateways and run `causeway operator \
                 feature-level -raise` there, or end it with gateway.send_tokens_to = []"
            )
        } else if once {
            // It is restarting, or was downgraded.
            continue;
        } else {
            format!(
                "{dc} runs an older release, which refuses calls with ACL tokens that are derived \
                 for it: upgrade its servers and gateways, or name it in gateway.send_tokens_to"
            )
        };
        all.warnings.insert(dc.to_owned(), warning);
    }
    all
}

/// Replaces the token of an outgoing call by the one derived for its datacenter.
pub(crate) fn derive(headers: &mut HeaderMap, secrets: &BTreeSet<String>) {
    let Some(token) = headers.get(TOKEN) else {
        return;
    };
    let to = headers
        .get(DATACENTER)
        .and_then(|dc| dc.to_str().ok())
        .unwrap_or_default();
    if token == ANONYMOUS_SECRET || secrets.contains(to) {
        return;
    }
    // A value that is no text is no token; its bytes must not leave either.
    let derived = DerivedToken::new(&String::from_utf8_lossy(token.as_bytes()), to).to_text();
    let mut value = HeaderValue::try_from(derived).unwrap_or(HeaderValue::from_static("derived:"));
    value.set_sensitive(true);
    headers.insert(TOKEN, value);
}

/// Marks an incoming call with whether its datacenter may replicate tokens with their secrets;
/// removes the caller's own claim.
pub(crate) fn mark_secrets(headers: &mut HeaderMap, from: &str, secrets: &BTreeSet<String>) {
    headers.remove(SECRETS);
    if secrets.contains(from) {
        headers.insert(SECRETS, HeaderValue::from_static("true"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "9f2b7c1e-0000-4000-8000-000000000001";

    #[test]
    fn who_ever_took_derived_tokens_gets_no_secret_again() {
        let mut releases = Releases::first(["dc2", "dc3"].map(str::to_owned));
        let secrets = |releases: &Releases, dc2: bool, dc3: bool, named: Option<&[&str]>| {
            let named = named.map(|named| named.iter().map(|dc| (*dc).to_owned()).collect());
            let known = BTreeMap::from([("dc2", dc2), ("dc3", dc3), ("new", false)]);
            let found = recipients(releases, &known, named.as_ref());
            let warned: Vec<String> = found.warnings.into_keys().collect();
            (
                found.secrets.into_iter().collect::<Vec<_>>().join(" "),
                warned.join(" "),
            )
        };
        let expected = |secrets: &str, warned: &str| (secrets.to_owned(), warned.to_owned());
        assert_eq!(
            secrets(&releases, false, false, None),
            expected("dc2 dc3", "dc2 dc3 new"),
            "one that comes later gets none"
        );
        assert_eq!(
            secrets(&releases, true, false, None),
            expected("dc3", "dc3 new")
        );
        assert!(
            releases.take(&BTreeSet::from(["dc2"])) && !releases.take(&BTreeSet::from(["dc2"]))
        );

        // Its later claims do not matter, even after restarts.
        let releases = Releases::decode(releases.encode_to_vec().as_slice()).unwrap();
        assert_eq!(
            secrets(&releases, false, false, None),
            expected("dc3", "dc3 new")
        );
        assert_eq!(
            secrets(&releases, false, false, Some(&[])),
            expected("", "dc3 new")
        );

        // An operator may decide otherwise, for a datacenter that was downgraded; but not while it
        // accepts derived tokens.
        assert_eq!(
            secrets(&releases, false, false, Some(&["dc2"])),
            expected("dc2", "dc2 dc3 new")
        );
        assert_eq!(
            secrets(&releases, true, false, Some(&["dc2"])),
            expected("", "dc3 new")
        );
        let mut releases = releases;
        assert!(releases.forget(&BTreeSet::from(["dc3".to_owned()])));
        assert_eq!(
            secrets(&releases, true, false, None),
            expected("", "dc3 new")
        );
    }

    #[test]
    fn tokens_leave_as_what_is_derived_of_them() {
        let older = BTreeSet::from(["old".to_owned()]);
        let sent = |to: &'static str, token: &'static [u8]| {
            let mut headers = HeaderMap::new();
            headers.insert(DATACENTER, HeaderValue::from_static(to));
            headers.append(TOKEN, HeaderValue::from_bytes(token).unwrap());
            headers.append(TOKEN, HeaderValue::from_static(SECRET));
            derive(&mut headers, &older);
            let tokens: Vec<_> = headers
                .get_all(TOKEN)
                .iter()
                .map(|v| v.to_str().unwrap_or("?").to_owned())
                .collect();
            tokens.join(" ")
        };
        assert_eq!(
            sent("dc2", SECRET.as_bytes()),
            DerivedToken::new(SECRET, "dc2").to_text()
        );
        assert!(sent("dc2", b"\xff").starts_with("derived:"));
        assert!(sent("old", SECRET.as_bytes()).contains(SECRET));

        // A token derived by another datacenter is not forwarded.
        let theirs = DerivedToken::new(SECRET, "dc3").to_text();
        let mut headers = HeaderMap::new();
        headers.insert(DATACENTER, HeaderValue::from_static("dc3"));
        headers.insert(TOKEN, HeaderValue::try_from(&theirs).unwrap());
        derive(&mut headers, &older);
        assert_ne!(headers[TOKEN], theirs);
    }

    #[test]
    fn who_may_copy_secrets_is_not_for_the_asker_to_say() {
        let older = BTreeSet::from(["old".to_owned()]);
        for (from, marked) in [("old", true), ("dc3", false)] {
            let mut headers = HeaderMap::new();
            headers.insert(SECRETS, HeaderValue::from_static("true"));
            mark_secrets(&mut headers, from, &older);
            assert_eq!(headers.contains_key(SECRETS), marked, "{from}");
        }
    }
}
