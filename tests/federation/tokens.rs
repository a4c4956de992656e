//! Tokens of the first datacenter, and a model of the two ends of their replication. It builds the
//! lists and the log entries itself; the form of a copy and the comparison are the product's code.

use causeway_proto::acl::item::Item as Of;
use causeway_proto::acl::{Change, Item, Kind as Table, Ref, Token};
use causeway_proto::command::command::Command;
use causeway_server::access::acl::Credential;
use causeway_server::access::acl::clock::Clock;
use causeway_server::access::acl::copies::{TokenCopy, changes, copy_for_datacenter};
use causeway_server::store::State;

/// The primary datacenter, whose tokens are valid everywhere.
pub(crate) const PRIMARY: &str = "dc0";
/// Lifetime of expiring tokens, milliseconds.
const TOKEN_LIFETIME_MS: u64 = 1000;

fn secret(number: u64) -> String {
    format!("secret of {number}")
}

fn accessor(number: u64) -> String {
    format!("token {number}")
}

/// Creates a token; `now_ms`: by the leader's clock. Every second one expires.
pub(crate) fn make(number: u64, now_ms: u64) -> Command {
    let expiration_time_ms = if number.is_multiple_of(2) {
        now_ms + TOKEN_LIFETIME_MS
    } else {
        0
    };
    let accessor_id = accessor(number);
    let secret_id = secret(number);
    let token = Token {
        accessor_id,
        secret_id,
        expiration_time_ms,
        ..Token::default()
    };
    Command::Acl(Change {
        set: vec![Item {
            item: Some(Of::Token(token)),
        }],
        ..Change::default()
    })
}

/// Deletes a token.
pub(crate) fn revoke(number: u64) -> Command {
    let reference = Ref {
        kind: Table::Token.into(),
        id: accessor(number),
    };
    Command::Acl(Change {
        delete: vec![reference],
        ..Change::default()
    })
}

/// Accessor IDs of the tokens that a change creates or updates.
pub(crate) fn set(change: &Change) -> impl Iterator<Item = &String> {
    change.set.iter().filter_map(|item| match &item.item {
        Some(Of::Token(token)) => Some(&token.accessor_id),
        _ => None,
    })
}

/// Whether the token is known by its secret, expired or not.
pub(crate) fn opens(state: &State, number: u64) -> bool {
    Credential::Secret(&secret(number)).find(state).is_some()
}

/// Whether the token is known and has not expired.
pub(crate) fn is_valid(state: &State, number: u64, clock: &Clock) -> bool {
    Credential::Secret(&secret(number))
        .find(state)
        .is_some_and(|token| !clock.has_expired(token))
}

fn items<'a>(tokens: impl Iterator<Item = &'a std::sync::Arc<Token>>) -> Vec<Item> {
    tokens
        .map(|token| Item {
            item: Some(Of::Token(Token::clone(token))),
        })
        .collect()
}

/// All tokens as another datacenter receives them.
pub(crate) fn list(state: &State, to: &str) -> Vec<Token> {
    let tokens = state.acl_tokens();
    tokens
        .map(|token| copy_for_datacenter(Token::clone(token), to, false))
        .collect()
}

/// Commands that make this datacenter's copies equal to such a list.
pub(crate) fn copy(state: &State, own: &str, theirs: Vec<Token>) -> Vec<Command> {
    let theirs: Vec<Item> = theirs
        .into_iter()
        .map(|token| Item {
            item: Some(Of::Token(token)),
        })
        .collect();
    let keep = TokenCopy::Derived(own);
    let (delete, set) = changes(PRIMARY, keep, &items(state.acl_tokens()), &theirs);
    let delete = (!delete.is_empty()).then(|| Change {
        delete,
        copied: true,
        ..Change::default()
    });
    let set = (!set.is_empty()).then(|| Change {
        set,
        copied: true,
        ..Change::default()
    });
    delete.into_iter().chain(set).map(Command::Acl).collect()
}
