//! The methods of the service `Acl` that move the role of the primary datacenter; see
//! [`crate::primary`]. They also work without access control.

use std::collections::BTreeSet;

use causeway_proto::access::{ANONYMOUS, Access, DENIED, TokenKind};
use causeway_proto::acl::{
    AnnounceRequest, DescribeReply, DescribeRequest, Difference, MoveReply, MoveRequest,
    PrimaryRecord, SharedItem, Standing,
};
use causeway_proto::command::command::Command;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{Reason, is_not_exported};
use tonic::{Request, Status};

use super::{Log, Service, call_id};
use crate::access::acl::primary::{MoveError, published, ready};
use crate::access::acl::{Credential, identify};
use crate::access::neighbour::Neighbour;
use crate::primary::{Primary, inventory, record};
use crate::store::KeyedWrite;

/// Upper bound on the items that an error names.
const MAX_ITEMS_IN_ERROR: usize = 10;

fn refused(text: impl ToString) -> Status {
    Reason::Refused.status(text.to_string())
}

fn not_asked(datacenter: &str, status: &Status) -> Status {
    Reason::from_status(status).status(format!(
        "{datacenter} cannot be asked how its copy stands: {}",
        status.message()
    ))
}

/// Names the first items, for an error.
fn named(items: &[SharedItem]) -> String {
    let mut names: Vec<String> = items
        .iter()
        .take(MAX_ITEMS_IN_ERROR)
        .map(|item| format!("{} {:.100}", item.kind, item.name))
        .collect();
    if items.len() > names.len() {
        names.push(format!("and {} more", items.len() - names.len()));
    }
    names.join(", ")
}

/// Whether a datacenter follows the same line of primaries.
fn is_concerned(current: &PrimaryRecord, standing: &Standing) -> bool {
    standing
        .primary_record
        .as_ref()
        .is_some_and(|theirs| record::is_related(current, theirs))
}

/// Says what it means for a promotion that a datacenter refuses the question about its primary.
/// `announcement`: its entry in [`Standing::announcements`].
fn explain_refusal(standing: &mut Standing, announcement: Option<&String>, primary: &str) {
    match announcement.map(String::as_str) {
        Some("") => {
            standing.is_refused = false;
            standing.error = format!(
                "its exports refuse the question, but it follows {primary} or has a primary of its own"
            );
        }
        Some(refusal) => standing.error = format!("it refuses the promotion: {refusal}"),
        None => {
            standing.error = format!(
                "its exports refuse the question; `causeway federation primary` in {primary} \
                 shows whether it follows"
            );
        }
    }
}

fn moved(record: &PrimaryRecord, done: bool) -> MoveReply {
    MoveReply {
        primary_record: Some(published(record)),
        done,
        ..MoveReply::default()
    }
}

impl<L: Log> Service<L> {
    pub(super) fn primary(&self) -> Result<&Primary, Status> {
        self.primary
            .as_deref()
            .ok_or_else(|| refused("this server is not part of a federation"))
    }

    /// Makes a datacenter the primary.
    pub(super) async fn promote(&self, request: Request<MoveRequest>) -> Result<MoveReply, Status> {
        let meta = Meta::read(request.metadata().as_ref());
        let call = call_id(&request);
        let mut request = request.into_inner();
        if request.accept_source && request.to.is_empty() {
            return self.accept_source(request.accept_loss, &meta, call).await;
        }
        if request.to.is_empty() {
            return Err(Reason::Invalid.status(MoveError::Nowhere.to_string()));
        }
        request.to.make_ascii_lowercase();
        self.log.current().await?;
        if request.force {
            self.promote_by_force(&request, &meta, call).await
        } else {
            self.hand_over(request, &meta, call).await
        }
    }

    /// Adds the proofs that the caller's token ordered the move. A token that another datacenter
    /// forwarded has no secret to make them with.
    async fn sign(
        &self,
        next: &mut PrimaryRecord,
        meta: &Meta,
        others: &[String],
    ) -> Result<(), Status> {
        if let (Some(acls), credential @ Credential::Secret(secret)) =
            (&self.acls, Credential::of(meta))
        {
            let identity = acls.resolve(credential).await?;
            record::sign(next, &identity.accessor, secret, others);
        }
        Ok(())
    }

    /// Moves the role with the help of the current primary, so that no write is lost.
    async fn hand_over(
        &self,
        request: MoveRequest,
        meta: &Meta,
        call: Option<KeyedWrite>,
    ) -> Result<MoveReply, Status> {
        let primary = self.primary()?;
        let (own, to) = (&self.datacenter, &request.to);
        let current = primary.record();
        if current.datacenter == *to {
            if current.term > 0 && !current.governs_all {
                return Err(refused(format!(
                    "release 0.2.0 moved only the tokens, policies and roles to {to}: add -force \
                     to move config entries and prepared queries, too"
                )));
            }
            let done = to == own || primary.wait_for_takeover(&current).await;
            return Ok(moved(&current, done));
        }
        if current.datacenter != *own {
            return self
                .forward_handover(&current.datacenter, request, meta)
                .await;
        }

        self.require_followed()?;
        let (target, replication) = primary
            .ask(to, false)
            .await
            .map_err(|status| not_asked(to, &status))?;
        let others = primary.others().await?;
        let mut concerned = primary.survey(&others).await;
        concerned.retain(|standing| is_concerned(&current, standing));
        concerned.push(primary.standing(false));

        if let Some(acls) = &self.acls {
            if acls.settings().tokens.get(TokenKind::Replication).is_none() {
                return Err(refused(MoveError::NoToken {
                    to: to.clone(),
                    own: own.clone(),
                }));
            }
            ready(to, own, &replication).map_err(refused)?;
        } else if target.has_acls
            || target
                .primary_record
                .as_ref()
                .is_none_or(|theirs| theirs.datacenter != *own)
        {
            return Err(refused(format!(
                "{to} does not replicate from {own}: its servers need primary_datacenter = \
                 {own:?}, and the same acl.enabled"
            )));
        }
        if !target.copies_queries && concerned.iter().any(|standing| standing.copies_queries) {
            return Err(refused(format!(
                "{to} has no copies of prepared queries, which would be deleted everywhere: set \
                 replicate_prepared_queries = true on its servers"
            )));
        }
        self.require_complete_copy(&target, meta).await?;

        let mut next = record::next(to, false, &[&current]);
        self.sign(&mut next, meta, &others).await?;
        self.write(call, Command::Acl(primary.change_for(&next, true)))
            .await?;
        tracing::info!(
            primary = to,
            term = next.term,
            "moving the primary datacenter"
        );
        Ok(moved(&next, primary.wait_for_takeover(&next).await))
    }

    /// Refuses a handover to a datacenter that lacks items of this one.
    async fn require_complete_copy(&self, target: &Standing, meta: &Meta) -> Result<(), Status> {
        let (own, to) = (&self.datacenter, &target.datacenter);
        let mut reader = meta.clone();
        // The key of a forwarded command is valid only here, and must not leave this datacenter.
        if matches!(Credential::of(meta), Credential::Derived(_)) {
            reader.token = self
                .acls
                .as_ref()
                .and_then(|acls| acls.settings().tokens.get(TokenKind::Replication))
                .map(|secret| String::from(&*secret));
        }
        let lacking = self
            .primary()?
            .lacking_in(target, &reader)
            .await
            .map_err(|status| {
                Reason::from_status(&status).status(format!(
                    "the copies in {to} cannot be compared: {}. Run the command in {own}; with \
                     access control, use a token that has acl:write in both",
                    status.message()
                ))
            })?;
        if lacking.is_empty() {
            return Ok(());
        }
        Err(refused(format!(
            "{to} lacks the current form of these items, which would be lost everywhere: {}. \
             Check its replication, the `exports` of {own}, and whether it has queries of the \
             same names. A token whose secret {own} does not have must be replaced",
            named(&lacking)
        )))
    }

    async fn forward_handover(
        &self,
        current: &str,
        request: MoveRequest,
        meta: &Meta,
    ) -> Result<MoveReply, Status> {
        let primary = self.primary()?;
        if request.handed_on || matches!(Credential::of(meta), Credential::Derived(_)) {
            return Err(refused(format!(
                "{} takes {current} for the primary datacenter: run the command there",
                self.datacenter
            )));
        }
        // A failure of the move itself would leave its outcome open, and that of a question does not.
        let explain = |status: Status| {
            let advice = if is_not_exported(&status) {
                format!("Run the command in {current}")
            } else {
                "If it is lost, add -force".to_owned()
            };
            Reason::from_status(&status).status(format!(
                "the primary datacenter {current} cannot be asked for a handover: {}. {advice}",
                status.message()
            ))
        };
        primary.ask(current, false).await.map_err(explain)?;
        let meta = Meta {
            datacenter: Some(current.to_owned()),
            hops: meta.hops + 1,
            ..meta.clone()
        };
        let request = MoveRequest {
            handed_on: true,
            ..request
        };
        match primary.forward_move(&meta, request).await {
            Err(status) if is_not_exported(&status) => Err(explain(status)),
            result => result,
        }
    }

    /// Moves the role without the current primary.
    async fn promote_by_force(
        &self,
        request: &MoveRequest,
        meta: &Meta,
        call: Option<KeyedWrite>,
    ) -> Result<MoveReply, Status> {
        let primary = self.primary()?;
        let (own, to) = (&self.datacenter, &request.to);
        if self.acls.is_some() && matches!(Credential::of(meta), Credential::Derived(_)) {
            return Err(refused(format!(
                "a token that another datacenter forwarded cannot prove a promotion by force: run \
                 the command at an agent of {own}"
            )));
        }
        let current = primary.record();
        let target = if to == own {
            primary.standing(false)
        } else {
            primary
                .ask(to, true)
                .await
                .map_err(|status| not_asked(to, &status))?
                .0
        };
        if target.has_acls != self.acls.is_some() {
            return Err(refused(format!(
                "{to} and {own} differ in acl.enabled, so neither can be the primary of the other"
            )));
        }

        let others = primary.others().await?;
        let mut standings = primary.survey(&others).await;
        standings.push(primary.standing(false));
        standings.retain(|standing| standing.datacenter != *to);
        let (mut concerned, mut unknown): (Vec<_>, Vec<_>) = standings
            .into_iter()
            .partition(|standing| standing.error.is_empty());
        concerned.retain(|standing| is_concerned(&current, standing));
        let theirs = target.primary_record.unwrap_or_default();
        let mut known: Vec<&PrimaryRecord> = concerned
            .iter()
            .filter_map(|standing| standing.primary_record.as_ref())
            .collect();

        // The datacenter is the primary already, and this one only has to follow.
        if theirs.datacenter == *to && record::prevails(&theirs, &known) {
            if to == own {
                self.require_followed()?;
                return self.sign_again(&theirs, meta, &others, call).await;
            }
            if record::is_news(&theirs, &current) {
                self.write(call, Command::Acl(primary.change_for(&theirs, false)))
                    .await?;
                tracing::warn!(
                    primary = to,
                    term = theirs.term,
                    "following another primary datacenter by force"
                );
            }
            return Ok(moved(&theirs, true));
        }

        known.push(&theirs);
        let mut next = record::next(to, true, &known);
        if !request.accept_split {
            let names = concerned.iter().map(|standing| &standing.datacenter);
            self.require_accepted_token(meta, &current, names.chain([to]))?;
        }
        // The few items of an empty primary are no loss. It lists them itself when it yields.
        concerned.retain(|standing| !standing.awaits_restore);
        // Nor are those of a primary that has gone back to before its promotion, since this
        // datacenter has replicated later ones from it. One that was the primary before, too, may
        // have accepted writes since.
        if self.store.state().has_followed_promotion() {
            concerned.retain(|standing| {
                let theirs = standing.primary_record.as_ref();
                standing.datacenter != current.datacenter
                    || theirs.is_some_and(|theirs| {
                        theirs.term >= current.term || theirs.datacenter == current.datacenter
                    })
            });
        }
        let names = concerned.iter().map(|standing| standing.datacenter.clone());
        let mut items = primary
            .items_of(names.chain([to.clone()]).collect(), meta)
            .await;
        let kept = items
            .pop()
            .transpose()
            .map_err(|status| not_asked(to, &status))?
            .unwrap_or_default();
        let mut differences = Vec::new();
        let unreachable = unknown.len();
        for (standing, items) in concerned.into_iter().zip(items) {
            match items {
                Ok(items) => differences.extend(inventory::losses(
                    &standing.datacenter,
                    &items,
                    standing.has_acls,
                    &kept,
                )),
                Err(status) => unknown.push(Standing {
                    error: status.message().to_owned(),
                    ..standing
                }),
            }
        }
        if !differences.is_empty() && !request.accept_loss {
            return Ok(MoveReply {
                differences,
                not_compared: unknown,
                ..MoveReply::default()
            });
        }
        if !request.accept_loss
            && let Some(unread) = unknown.get(unreachable)
        {
            return Err(refused(format!(
                "Nothing was changed. {} answers, but its copies cannot be compared with those of \
                 {to}: {}. Use a token that has acl:write there, or add -accept-loss",
                unread.datacenter, unread.error
            )));
        }

        self.sign(&mut next, meta, &others).await?;
        if to != own {
            next.baseline = inventory::fingerprints(kept.items.iter().chain(&kept.local_items));
            primary.announce(to, next.clone()).await?;
        }
        let written = self
            .write(call, Command::Acl(primary.change_for(&next, false)))
            .await;
        // The announcement of the new primary may have been faster.
        if primary.record() != published(&next) {
            written?;
        }
        tracing::warn!(
            primary = to,
            term = next.term,
            "primary datacenter moved by force"
        );
        Ok(MoveReply {
            differences,
            not_compared: unknown,
            ..moved(&next, true)
        })
    }

    /// Refuses to begin a term, which voids the replicas' positions, while they reject this data.
    fn require_followed(&self) -> Result<(), Status> {
        let continuity = &self.primary()?.continuity;
        if continuity
            .holders()
            .iter()
            .all(|holder| holder.progress.term.is_none())
        {
            return Ok(());
        }
        Err(refused(format!(
            "Nothing was changed in {}: {}",
            self.datacenter,
            continuity.problem().unwrap_or_default()
        )))
    }

    /// Refuses a promotion that the current primary or these datacenters would not follow, as far as
    /// the caller's token and its policies here show that.
    fn require_accepted_token<'a>(
        &self,
        meta: &Meta,
        current: &'a PrimaryRecord,
        others: impl Iterator<Item = &'a String>,
    ) -> Result<(), Status> {
        let state = self.store.state();
        let (Some(acls), Some(token)) = (&self.acls, Credential::of(meta).find(&state)) else {
            return Ok(());
        };
        let may_order = |datacenter: &str| {
            !token.local
                && identify(&state, token, datacenter, acls.settings().default)
                    .is_ok_and(|identity| identity.authorizer.acl(Access::Write))
        };
        let all = others.chain([&current.datacenter]).map(String::as_str);
        let refusing: BTreeSet<&str> = all
            .filter(|name| *name != self.datacenter && !may_order(name))
            .collect();
        if refusing.is_empty() {
            return Ok(());
        }
        Err(refused(format!(
            "Nothing was changed. The token lacks 'acl:write' in {}, which would not follow, so \
             there would be two primaries. Use a token that has this permission in all \
             datacenters, or add -accept-split and repeat the command in each of them",
            Vec::from_iter(refusing).join(", ")
        )))
    }

    /// Repeats this datacenter's promotion if the caller has another token than the one that ordered
    /// it, whose proofs some datacenters may not accept.
    async fn sign_again(
        &self,
        current: &PrimaryRecord,
        meta: &Meta,
        others: &[String],
        call: Option<KeyedWrite>,
    ) -> Result<MoveReply, Status> {
        let primary = self.primary()?;
        let mut next = record::next(&self.datacenter, true, &[current]);
        self.sign(&mut next, meta, others).await?;
        if next.accessor_id.is_empty() || next.accessor_id == current.accessor_id {
            return Ok(moved(current, true));
        }
        let mut change = primary.change_for(&next, false);
        // The old primary finds its dropped writes by what this one had when it first took over.
        if let (Some(stored), Some(first)) = (
            change.primary_record.as_mut(),
            primary.standing(true).primary_record,
        ) {
            stored.baseline = first.baseline;
        }
        self.write(call, Command::Acl(change)).await?;
        tracing::info!(
            term = next.term,
            "repeated the promotion with another token"
        );
        Ok(moved(&next, true))
    }

    /// Whether the record proves that a token with `acl:write` in this datacenter ordered the move.
    fn is_ordered(&self, next: &PrimaryRecord) -> bool {
        let state = self.store.state();
        // An empty primary has created the first token again, under another accessor ID.
        let first =
            || state.acl_by_secret(&self.acls.as_ref()?.settings().initial_management.get()?.0);
        let token = state.acl_token(&next.accessor_id).or_else(first).cloned();
        token
            // Everybody knows its secret.
            .filter(|token| token.accessor_id != ANONYMOUS)
            .and_then(|token| record::proven_key(next, &token, &self.datacenter))
            .and_then(|key| self.acls.as_ref()?.local_identity(Credential::Derived(key)))
            .is_some_and(|identity| identity.authorizer.acl(Access::Write))
    }

    /// Applies a record that another datacenter announces.
    pub(super) async fn receive_announcement(
        &self,
        request: Request<AnnounceRequest>,
    ) -> Result<(), Status> {
        let primary = self.primary()?;
        let own = &self.datacenter;
        let from = request
            .extensions()
            .get::<Neighbour>()
            .map(|caller| caller.datacenter.clone());
        let from =
            from.ok_or_else(|| Reason::Denied.status("only other datacenters announce a primary"))?;
        let next = request.into_inner().primary_record.unwrap_or_default();
        if !next.governs_all
            || next.term == 0
            || (next.datacenter != from && next.datacenter != *own)
        {
            return Err(Reason::Invalid.status(
                "the announcement names neither its sender nor its receiver as the primary",
            ));
        }

        self.log.current().await?;
        let current = primary.record();
        if !record::is_related(&current, &next) {
            return Err(Reason::NotFound.status(format!(
                "{own} follows {}, which this promotion does not replace",
                current.datacenter
            )));
        }
        if !record::is_news(&next, &current) {
            if next.term == current.term && next.datacenter == current.datacenter {
                return Ok(());
            }
            return Err(refused(format!(
                "{own} follows {} since move {}: run the command again",
                current.datacenter, current.term
            )));
        }

        if next.datacenter == *own && !next.forced {
            // With access control, its replication ends the handover once it has all tokens.
            if self.acls.is_some() {
                return Ok(());
            }
            if from != current.datacenter {
                return Err(Reason::Denied.status(format!(
                    "{DENIED}: only the primary datacenter {} hands its role over",
                    current.datacenter
                )));
            }
            let propose = |command| async move {
                // Failed writes show up as differences.
                let _ = self.log.propose(command).await;
            };
            primary.take_over(&next, propose).await?;
            tracing::info!(term = next.term, "this datacenter became the primary");
            return Ok(());
        }

        // Without access control, `exports` has decided. The current primary writes all tokens.
        if self.acls.is_some() && from != current.datacenter && !self.is_ordered(&next) {
            primary.note_rival(&next);
            return Err(Reason::Denied.status(format!(
                "{DENIED}: the token of the promotion is unknown in {own}, or lacks 'acl:write' \
                 there. In {own}, run `causeway federation promote -force {}`",
                next.datacenter
            )));
        }
        if next.datacenter == *own {
            primary.require_compared_items(&next)?;
        }
        self.write(None, Command::Acl(primary.change_for(&next, false)))
            .await?;
        tracing::info!(
            primary = next.datacenter,
            term = next.term,
            "recorded a new primary datacenter"
        );
        Ok(())
    }

    /// Lists the shared items, or the standing of each datacenter and the writes dropped here.
    pub(super) async fn describe(
        &self,
        request: &Request<DescribeRequest>,
    ) -> Result<DescribeReply, Status> {
        let primary = self.primary()?;
        if request.get_ref().items {
            return Ok(primary.items());
        }

        let current = primary.record();
        let mut datacenters = vec![primary.standing(false)];
        // Another datacenter does not learn through this one what third ones say.
        if request.extensions().get::<Neighbour>().is_none() {
            let mut others = primary.others().await?;
            others.sort();
            datacenters.extend(primary.survey(&others).await);
        }
        // Only the new primary knows how its announcements have fared.
        let announcements = if current.datacenter == self.datacenter {
            primary.announcements()
        } else {
            let of_primary = datacenters
                .iter()
                .find(|standing| standing.datacenter == current.datacenter);
            of_primary
                .map(|standing| standing.announcements.clone())
                .unwrap_or_default()
        };
        for standing in &mut datacenters {
            standing.announcements.clear();
            let announcement = announcements.get(&standing.datacenter);
            // The refusal advises an export, which a third datacenter neither needs nor should have.
            let is_between_others =
                ![&self.datacenter, &standing.datacenter].contains(&&current.datacenter);
            if standing.is_refused && (current.governs_all || is_between_others) {
                explain_refusal(standing, announcement, &current.datacenter);
            } else if let Some(theirs) = &standing.primary_record
                && record::is_news(&current, theirs)
            {
                standing.error = announcement.cloned().unwrap_or_default();
            }
            if let Some(theirs) = &standing.primary_record
                && standing.problem.is_empty()
                && !theirs.datacenter.is_empty()
                && theirs.datacenter != current.datacenter
                && record::is_related(&current, theirs)
            {
                standing.problem = record::two_primaries(&current.datacenter, &theirs.datacenter);
            }
        }
        let mut dropped = self
            .store
            .state()
            .promoted()
            .map(|record| record.dropped.clone())
            .unwrap_or_default();
        // Only the primary has all deleted items: a token without its secret is not replicated.
        let is_deleted = |item: &SharedItem| item.difference() == Difference::Deleted;
        if dropped.iter().any(is_deleted) {
            let meta = Meta::read(request.metadata().as_ref());
            for items in primary
                .items_of(vec![current.datacenter.clone()], &meta)
                .await
            {
                match items {
                    Ok(items) => inventory::name_deleted(&mut dropped, &items.items),
                    Err(status) => {
                        dropped
                            .iter_mut()
                            .filter(|item| is_deleted(item))
                            .for_each(|item| {
                                "unknown".clone_into(&mut item.kind);
                                item.name = format!(
                                    "cannot ask {}: {}",
                                    current.datacenter,
                                    status.message()
                                );
                            })
                    }
                }
            }
        }
        Ok(DescribeReply {
            datacenters,
            dropped,
            ..DescribeReply::default()
        })
    }
}
