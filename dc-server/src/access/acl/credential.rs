//! Credentials of a call: a token's secret, or a key that another datacenter derived from it for
//! this one.

use std::sync::Arc;

use causeway_proto::access::{ANONYMOUS_SECRET, DerivedToken};
use causeway_proto::acl::Token;
use causeway_proto::meta::Meta;

use crate::store::State;

/// A credential as presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential<'a> {
    /// None: the anonymous token.
    Anonymous,
    /// A token's secret.
    Secret(&'a str),
    /// Key derived for this datacenter by another one, to which the secret was presented.
    Derived(DerivedToken),
}

impl<'a> Credential<'a> {
    /// Parses a token. Derived keys are accepted only from other datacenters (`foreign`): otherwise
    /// a stolen copy of this datacenter's tables would grant access.
    pub fn new(token: Option<&'a str>, foreign: bool) -> Self {
        match token {
            None | Some(ANONYMOUS_SECRET) => Self::Anonymous,
            Some(text) => match DerivedToken::parse(text).filter(|_| foreign) {
                Some(derived) => Self::Derived(derived),
                None => Self::Secret(text),
            },
        }
    }

    /// The credential of a call. The router refuses derived keys in calls that did not arrive
    /// through a gateway.
    pub fn of(meta: &'a Meta) -> Self {
        Self::new(meta.token.as_deref(), meta.from.is_some())
    }

    /// The token in this store, expired or not.
    pub fn find(self, state: &State) -> Option<&Arc<Token>> {
        match self {
            Self::Anonymous => state.acl_by_secret(ANONYMOUS_SECRET),
            Self::Secret(secret) => state.acl_by_secret(secret),
            Self::Derived(derived) => state.acl_by_derived(&derived),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_tokens_are_for_other_datacenters() {
        let derived = DerivedToken::new("s", "dc1");
        let text = derived.to_text();
        assert_eq!(
            Credential::new(Some(&text), true),
            Credential::Derived(derived)
        );
        assert_eq!(
            Credential::new(Some(&text), false),
            Credential::Secret(&text)
        );
        assert_eq!(
            Credential::new(Some("s"), true),
            Credential::Secret("s"),
            "an older release shows the secret"
        );
        assert_eq!(
            [None, Some("anonymous")].map(|none| Credential::new(none, true)),
            [Credential::Anonymous; 2]
        );
    }
}
