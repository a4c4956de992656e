//! Hides the authors in the journal from readers who may not read access control.

use causeway_proto::journal::{Authors, ChangesReply};

/// Removes the authors from a response, which then says that they are hidden.
pub(super) fn hide_authors(reply: &mut ChangesReply) {
    reply.set_authors(Authors::Hidden);
    for change in &mut reply.changes {
        change.author = None;
    }
}
