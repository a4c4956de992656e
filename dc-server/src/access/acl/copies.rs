//! Copies of tokens, policies and roles in secondary datacenters: what the primary sends, and what
//! they store. Pure.
//!
//! A copy of a token contains no secret. The primary derives a key for the requesting datacenter
//! ([`DerivedToken`]), by which that finds the token when a client presents the secret. Only a
//! standby, or a datacenter that is to become the primary, gets secrets, which it needs to derive
//! keys for others. Any other datacenter that takes over by force has no secrets: the others keep
//! their copies, and ask it about tokens that they do not know.

use std::collections::BTreeMap;

use causeway_proto::access::{ANONYMOUS, ANONYMOUS_SECRET, DerivedToken};
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{Item, Ref, Token};

use crate::store::{acl_reference, same_acl};

/// The copy of a token for another datacenter. `secret`: whether it includes the secret.
pub fn copy_for_datacenter(token: Token, to: &str, secret: bool) -> Token {
    let derived = match token.secret_id.as_str() {
        // A primary that was promoted by force has no secrets, but this one is well known.
        "" if token.accessor_id == ANONYMOUS => {
            DerivedToken::new(ANONYMOUS_SECRET, to).as_bytes().to_vec()
        }
        "" => Vec::new(),
        secret => DerivedToken::new(secret, to).as_bytes().to_vec(),
    };
    let secret_id = if secret {
        token.secret_id
    } else {
        String::new()
    };
    Token {
        derived,
        secret_id,
        ..token
    }
}

/// The form in which a token is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenCopy<'a> {
    /// With the key derived for this datacenter.
    Derived(&'a str),
    /// With the secret: this datacenter is a standby, or is to become the primary.
    Secret,
}

/// The copy of a token to store. `ours`: the existing copy. `None`: it has neither secret nor
/// derived key, so it could not be found.
fn copy_to_store(keep: TokenCopy<'_>, mut token: Token, ours: Option<&Token>) -> Option<Token> {
    match keep {
        TokenCopy::Derived(own) if !token.secret_id.is_empty() => {
            token.derived = DerivedToken::new(&token.secret_id, own).as_bytes().to_vec();
            token.secret_id.clear();
        }
        TokenCopy::Secret if !token.secret_id.is_empty() => token.derived.clear(),
        _ => {}
    }
    if token.secret_id.is_empty() && token.derived.is_empty() {
        let ours = ours?;
        token.secret_id.clone_from(&ours.secret_id);
        token.derived.clone_from(&ours.derived);
    }
    Some(token)
}

/// Changes that make the copies equal to the primary's items. `ours`: all items here, as written;
/// local tokens stay. [`super::copy_plan::CopyPlan`] orders them.
pub fn changes(
    primary: &str,
    keep: TokenCopy<'_>,
    ours: &[Item],
    theirs: &[Item],
) -> (Vec<Ref>, Vec<Item>) {
    let key = |item: &Item| {
        let target = acl_reference(item);
        (target.kind, target.id)
    };
    let local = |item: &Item| matches!(&item.item, Some(AclItem::Token(token)) if token.local);
    let ours: BTreeMap<_, _> = ours
        .iter()
        .filter(|item| !local(item))
        .map(|i| (key(i), i))
        .collect();
    let mut desired = BTreeMap::new();

    for item in theirs.iter().filter(|item| !local(item)) {
        let key = key(item);
        let stored = match item.item.clone() {
            Some(AclItem::Token(token)) => {
                let old = ours.get(&key).and_then(|item| match &item.item {
                    Some(AclItem::Token(old)) => Some(old),
                    _ => None,
                });
                let Some(token) = copy_to_store(keep, token, old) else {
                    continue;
                };
                AclItem::Token(Token {
                    origin: primary.to_owned(),
                    ..token
                })
            }
            Some(AclItem::Policy(mut policy)) => {
                primary.clone_into(&mut policy.origin);
                AclItem::Policy(policy)
            }
            Some(AclItem::Role(mut role)) => {
                primary.clone_into(&mut role.origin);
                AclItem::Role(role)
            }
            // These always belong to their own datacenter.
            Some(AclItem::AuthMethod(_) | AclItem::BindingRule(_)) | None => continue,
        };
        desired.insert(key, Item { item: Some(stored) });
    }

    let gone = ours
        .iter()
        .filter(|(key, _)| !desired.contains_key(*key))
        .map(|(_, item)| acl_reference(item))
        .collect();
    let set = desired
        .into_iter()
        .filter(|(key, new)| !ours.get(key).is_some_and(|old| same_acl(old, new)));
    // Policies first, since the other items refer to them.
    let mut set: Vec<Item> = set.map(|(_, item)| item).collect();
    set.sort_by_key(|item| match &item.item {
        Some(AclItem::Policy(_)) => 0,
        Some(AclItem::Role(_)) => 1,
        _ => 2,
    });
    (gone, set)
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::{Change, Policy};
    use causeway_proto::command::{Command, command};

    use super::super::write::{anonymous, global_management, management};
    use super::*;
    use crate::store::{State, Store};

    const HERE: TokenCopy<'static> = TokenCopy::Derived("dc2");

    fn all(state: &State) -> Vec<Item> {
        state.acl_items().collect()
    }

    fn apply(store: &Store, set: Vec<Item>) {
        let change = Change {
            set,
            copied: true,
            ..Change::default()
        };
        let applied = store.apply(
            5,
            &Command {
                call: None,
                command: Some(command::Command::Acl(change)),
            },
        );
        assert_eq!(applied.outcome.error, "");
    }

    fn token(accessor: &str, secret: &str) -> Token {
        Token {
            accessor_id: accessor.into(),
            secret_id: secret.into(),
            ..Token::default()
        }
    }

    fn item(token: Token) -> Item {
        Item {
            item: Some(AclItem::Token(token)),
        }
    }

    #[test]
    fn copies_follow_the_primary_and_local_tokens_stay() {
        let store = Store::of("dc2");
        let policy = Policy {
            id: "p".into(),
            name: "kv".into(),
            ..Policy::default()
        };
        let local = item(Token {
            local: true,
            ..token("l", "local")
        });
        apply(
            &store,
            vec![
                Item {
                    item: Some(AclItem::Policy(policy)),
                },
                local,
                global_management(),
                anonymous(1),
            ],
        );
        let theirs = vec![
            global_management(),
            management("a".into(), "s".into(), "m", 1),
        ];
        let (gone, set) = changes("dc1", HERE, &all(&store.state()), &theirs);
        let gone: Vec<_> = gone.iter().map(|target| target.id.as_str()).collect();
        assert_eq!(
            gone,
            [causeway_proto::access::ANONYMOUS, "p"],
            "not the local token"
        );
        assert_eq!(set.len(), 2, "the policy has another origin now");
        assert!(matches!(&set[0].item, Some(AclItem::Policy(policy)) if policy.origin == "dc1"));
        let other = Store::of("dc2");
        apply(&other, set);
        assert_eq!(
            changes("dc1", HERE, &all(&other.state()), &theirs),
            (vec![], vec![])
        );
        // Local tokens of the primary are never copied.
        let more = [
            theirs,
            vec![item(Token {
                local: true,
                ..token("x", "t")
            })],
        ]
        .concat();
        assert_eq!(
            changes("dc1", HERE, &all(&other.state()), &more),
            (vec![], vec![])
        );
    }

    /// Whatever its source is, a copied token is found by its secret but does not contain it.
    #[test]
    fn copies_hold_no_secret_and_are_found_by_it() {
        let secret = "9f2b7c1e-0000-4000-8000-000000000001";
        let of_this_release = copy_for_datacenter(token("a", secret), "dc2", false);
        assert_eq!(of_this_release.secret_id, "");
        for theirs in [of_this_release.clone(), token("a", secret)] {
            let store = Store::of("dc2");
            // The copy of an earlier release is replaced.
            apply(
                &store,
                vec![item(Token {
                    origin: "dc1".into(),
                    ..token("a", secret)
                })],
            );
            let (gone, set) = changes("dc1", HERE, &all(&store.state()), &[item(theirs.clone())]);
            assert!(gone.is_empty() && set.len() == 1 && !format!("{set:?}").contains(secret));
            apply(&store, set);
            let state = store.state();
            assert_eq!(state.acl_by_secret(secret).unwrap().accessor_id, "a");
            assert!(state.acl_by_secret("another").is_none());
            assert_eq!(
                changes("dc1", HERE, &all(&state), &[item(theirs)]),
                (vec![], vec![])
            );
            let mut bytes = Vec::new();
            Store::write_snapshot(&state, &mut bytes).unwrap();
            assert!(
                !bytes
                    .windows(secret.len())
                    .any(|window| window == secret.as_bytes())
            );
            let restored = Store::of("dc2");
            restored.restore(&mut bytes.as_slice()).unwrap();
            assert!(restored.state().acl_by_secret(secret).is_some());
        }

        // A datacenter cannot use a copy made for another one.
        let elsewhere = Store::of("dc3");
        apply(&elsewhere, vec![item(of_this_release)]);
        assert!(elsewhere.state().acl_by_secret(secret).is_none());
    }

    /// After a takeover by force the new primary only has keys derived for itself.
    #[test]
    fn a_primary_without_secrets_takes_no_token_away() {
        let ours = copy_for_datacenter(token("a", "s"), "dc3", false);
        let store = Store::of("dc3");
        apply(
            &store,
            vec![item(Token {
                origin: "dc1".into(),
                ..ours.clone()
            })],
        );
        let copy = copy_for_datacenter(token("a", "s"), "dc2", false);
        let theirs = [
            item(copy_for_datacenter(copy, "dc3", false)),
            item(copy_for_datacenter(token("new", "n"), "dc3", false)),
        ];
        let (gone, set) = changes(
            "dc2",
            TokenCopy::Derived("dc3"),
            &all(&store.state()),
            &theirs,
        );
        assert!(gone.is_empty());
        apply(&store, set);
        for secret in ["s", "n"] {
            assert_eq!(store.state().acl_by_secret(secret).unwrap().origin, "dc2");
        }
        // Without an existing copy none can be made: the datacenter asks the primary about the
        // token.
        assert_eq!(
            changes("dc2", TokenCopy::Derived("dc4"), &[], &theirs[..1]),
            (vec![], vec![])
        );
    }

    #[test]
    fn the_next_primary_gets_secrets_and_keeps_them() {
        let store = Store::of("dc2");
        apply(
            &store,
            vec![item(Token {
                origin: "dc1".into(),
                ..copy_for_datacenter(token("a", "s"), "dc2", false)
            })],
        );
        let theirs = [item(copy_for_datacenter(token("a", "s"), "dc2", true))];
        let (_, set) = changes("dc1", TokenCopy::Secret, &all(&store.state()), &theirs);
        apply(&store, set);
        assert_eq!(store.state().acl_by_secret("s").unwrap().secret_id, "s");
    }
}
