//! Decides whether a possible relay path counts as a link in the status of a datacenter.
//!
//! In a large federation relayed links are opened on demand, so a path has to count. But when a
//! gateway dies, the records of its other neighbours promise paths to it for a moment longer. After
//! the loss of a link, only an established one is therefore believed, unless the datacenter is
//! idle and no direct link to it has failed.

use std::collections::BTreeMap;

/// How a datacenter was reached when its status was last published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reached {
    /// Over a direct link.
    Directly,
    /// Over a relayed link, established or on demand.
    ByRelay,
    /// Not at all.
    Not,
}

/// The last state of each datacenter that was ever reached.
#[derive(Debug, Default)]
pub(crate) struct Outages(BTreeMap<String, Reached>);

impl Outages {
    /// Whether a datacenter without an established link counts as linked if there is a relay path
    /// to it.
    pub(crate) fn believes_path(&self, datacenter: &str) -> bool {
        self.0
            .get(datacenter)
            .is_none_or(|last| *last == Reached::ByRelay)
    }

    /// Records the published state of all known datacenters.
    pub(crate) fn record<'a>(&mut self, states: impl Iterator<Item = (&'a str, Reached)>) {
        let was_reached = |(datacenter, state): &(&str, Reached)| {
            *state != Reached::Not || self.0.contains_key(*datacenter)
        };
        self.0 = states
            .filter(was_reached)
            .map(|(datacenter, state)| (datacenter.to_owned(), state))
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::Reached::{ByRelay, Directly, Not};
    use super::*;

    #[test]
    fn a_path_is_believed_unless_a_link_was_lost() {
        for (states, expected) in [
            (&[][..], true),
            (&[Not], true),
            (&[Not, ByRelay], true),
            (&[Directly], false),
            (&[Directly, Not, Not], false),
            (&[ByRelay, Not], false),
            (&[Directly, Not, ByRelay], true),
        ] {
            let mut outages = Outages::default();
            states
                .iter()
                .for_each(|state| outages.record([("dc2", *state)].into_iter()));
            assert_eq!(outages.believes_path("dc2"), expected, "{states:?}");
        }
    }
}
