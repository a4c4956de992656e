//! Reads the records of join tokens and lock-outs, and finds the ACL tokens of joined machines.
//!
//! The records lie among the facts of the federation, so a restore keeps them. That of a lock-out has the
//! form of a join token, so that every release stores it:
//!
//! | field | content |
//! |---|---|
//! | `id` | begins with [`LOCK_OUT`] |
//! | `hash` | the hashes of the ACL tokens that have ended |
//! | `node` | the name that is locked out; empty after a revocation of all join tokens, and from release 0.7.0 |
//! | `services` | the same name, if that machine had joined |

use std::collections::BTreeSet;
use std::sync::Arc;

use causeway_proto::acl::{MachineToken, Token};
use causeway_proto::machines::{acl_accessor, token_hash};
use prost::Message;

use super::acl;
use super::state::{State, Writer};

/// The keys of the records begin with this. Not even a gateway may use them as keys.
pub(crate) const PREFIX: &str = "causeway/federation/machines/";
/// The ID of a record that is no join token begins with this.
pub(crate) const LOCK_OUT: &str = "lock-out-";

/// The records whose IDs begin with this.
pub(crate) fn stored(state: &State, id_prefix: &str) -> impl Iterator<Item = MachineToken> + use<> {
    let entries = state.federation_list(&format!("{PREFIX}{id_prefix}")).0;
    let entries = entries.into_iter();
    entries.filter_map(|entry| MachineToken::decode(entry.value.as_slice()).ok())
}

/// The name that a record locks out.
pub(crate) fn locked_name(record: &MachineToken) -> &str {
    record.services.first().unwrap_or(&record.node)
}

/// Tells whether a lock-out or a revocation has ended an ACL token.
pub(crate) fn ended(state: &State) -> impl Fn(&Token) -> bool + use<> {
    let mut hashes = BTreeSet::new();
    for record in stored(state, LOCK_OUT) {
        hashes.extend(record.hash.as_chunks::<32>().0.iter().copied());
    }
    move |token| !hashes.is_empty() && hashes.contains(&token_hash(token.secret_id.as_bytes()))
}

/// The ACL token of a joined machine.
pub(crate) fn token_of<'a>(state: &'a State, node: &str) -> Option<&'a Arc<Token>> {
    state
        .acl_token(&acl_accessor(state.datacenter(), node))
        .filter(|token| token.local)
}

/// Removes locked-out machines from a state that is about to replace `live`, so that no request and no
/// lookup ever finds them.
pub(super) fn drop_locked_out(new: &mut State, live: &State) {
    drop_ended_tokens(new, live);
    let mut nodes = Vec::new();
    for record in stored(new, LOCK_OUT) {
        let name = locked_name(&record);
        // One that was set up by hand has no token that would show its readmission.
        let is_back =
            token_of(new, name).is_some() || record.readmitted && record.services.is_empty();
        if !is_back && live.node(name).is_none() {
            nodes.push(name.to_owned());
        }
    }
    let index = new.index();
    let mut writer = Writer::new(new, index, 0);
    for node in nodes {
        writer.delete_node(&node);
    }
    writer.flush();
}

fn drop_ended_tokens(new: &mut State, live: &State) {
    let is_ended = ended(new);
    let local = new.acl_tokens().filter(|token| token.local);
    let mut tokens = Vec::from_iter(local.filter(|token| is_ended(token)).cloned());
    // No hash covers a token that was replaced or deleted before the lock-out.
    for record in stored(new, LOCK_OUT) {
        let name = locked_name(&record);
        let is_earlier = |token: &&Arc<Token>| {
            token.create_time_ns / 1_000_000 <= record.created_ms
                && token_of(live, name).is_none_or(|current| current.secret_id != token.secret_id)
        };
        tokens.extend(token_of(new, name).filter(is_earlier).cloned());
    }
    for token in tokens {
        new.unlink_acl(&acl::reference(&acl::token(Token::clone(&token))));
    }
}
