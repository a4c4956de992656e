//! Joins the replies along a chain of CNAMEs into one. The resolver looks up each target, and hands
//! its reply to [`Chain::append`].
//!
//! A chain of services and nodes whose addresses are host names behaves as in Consul: it has at
//! most [`MAX_CATALOG_LINKS`] links, and a target that cannot be resolved just adds no records.
//!
//! Once a chain has passed a CNAME of a static zone, it stands for its last name (RFC 6604): the
//! response has the code, the SOA record, the extended error and the truncation of that name's
//! reply. So an unreachable datacenter is SERVFAIL, and never looks like a name without addresses.
//! A loop is SERVFAIL as well.

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;

use super::answer::{QueryContext, Setup};
use super::question::{Question, parse};
use super::recursor;
use crate::message::reply::Reply;

/// Maximum number of CNAMEs that are followed if none of them is in a static zone (as in Consul).
const MAX_CATALOG_LINKS: usize = 3;
/// Maximum number of CNAMEs that are followed otherwise.
const MAX_LINKS: usize = 16;

/// A reply whose CNAMEs are being followed.
pub(super) struct Chain<'a> {
    setup: &'a Setup,
    context: &'a QueryContext,
    reply: Reply,
    /// The targets that have been looked up.
    targets: Vec<Name>,
    /// Whether one of the CNAMEs is in a static zone.
    through_static_zone: bool,
}

impl<'a> Chain<'a> {
    /// Begins with the reply for the name in the question.
    pub(super) fn new(setup: &'a Setup, context: &'a QueryContext, reply: Reply) -> Self {
        Self {
            setup,
            context,
            reply,
            targets: Vec::new(),
            through_static_zone: false,
        }
    }

    /// The next query to resolve; `None`: the chain has ended.
    pub(super) fn next_query(&mut self) -> Option<QueryContext> {
        let target = self.reply.follow.take()?;
        let zones = &self.setup.config.zones;
        self.through_static_zone |=
            zones.contains(self.targets.last().unwrap_or(&self.context.owner));

        if self.through_static_zone {
            if self.targets.len() >= MAX_LINKS || self.targets.contains(&target) {
                self.reply = Reply::empty(ResponseCode::ServFail);
                return None;
            }
        } else if self.targets.len() >= MAX_CATALOG_LINKS {
            return None;
        }

        // Without recursors, a name of a foreign zone is left to the client.
        let is_foreign = matches!(
            parse(&target, self.context.qtype, &self.setup.domains),
            Question::Outside
        );
        if is_foreign && self.setup.config.recursors.is_empty() && !zones.contains(&target) {
            return None;
        }
        self.targets.push(target.clone());
        Some(QueryContext {
            owner: target,
            ..self.context.clone()
        })
    }

    /// Adds the reply to the query from [`Chain::next_query`].
    pub(super) fn append(&mut self, mut next: Reply) {
        if !self.through_static_zone {
            let is_small = self.context.udp.is_some() && !self.context.edns;
            let max_records = if is_small {
                recursor::MAX_CHAIN_RECORDS
            } else {
                usize::MAX
            };
            self.reply
                .answers
                .extend(next.answers.into_iter().take(max_records));
            self.reply.follow = next.follow;
            return;
        }

        if matches!(next.code, ResponseCode::NoError | ResponseCode::NXDomain) {
            // Glue without answers, as in a referral, belongs to the last CNAME.
            let offset = self
                .reply
                .answers
                .len()
                .saturating_sub(usize::from(next.answers.is_empty()));
            for (answer_index, _) in &mut next.glue {
                *answer_index += offset;
            }
            next.answers
                .splice(..0, std::mem::take(&mut self.reply.answers));
        }
        if next.ede.is_none() && next.code == ResponseCode::NoError {
            // An earlier link may be stale.
            next.ede = self.reply.ede;
            next.ede_text = std::mem::take(&mut self.reply.ede_text);
        }
        self.reply = Reply {
            // AA describes the first name, and AD would have to hold for all.
            authoritative: self.reply.authoritative,
            authentic: false,
            indivisible: next.is_indivisible(),
            by_client: self.reply.by_client || next.by_client,
            ..next
        };
    }

    pub(super) fn finish(self) -> Reply {
        self.reply
    }
}
