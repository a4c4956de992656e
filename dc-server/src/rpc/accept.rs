//! The state of a datacenter whose replicas [hold](crate::continuity), and its acceptance by an
//! operator.

use causeway_proto::acl::{Difference, MoveReply, SharedItem, Standing};
use causeway_proto::command::command::Command;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use tonic::Status;

use super::{Handlers, Log, Service};
use crate::primary::inventory;
use crate::store::KeyedWrite;

impl<L: Log> Handlers<L> {
    /// Refuses a write for all datacenters in an empty primary. It would reach none of them, and the
    /// restore would undo it.
    pub(super) fn check_not_awaiting_restore(&self, command: &Command) -> Result<(), Status> {
        let is_for_all = match command {
            Command::Acl(change) => self.store.state().acl_is_for_all(change),
            Command::Config(_) | Command::Query(_) => true,
            _ => false,
        };
        match &self.primary {
            Some(primary) if is_for_all && primary.awaits_restore() => {
                Err(Reason::Refused.status(format!(
                    "{} is waiting for a restore, and accepts no writes for other datacenters: {}",
                    self.datacenter,
                    primary.continuity.problem().unwrap_or_default()
                )))
            }
            _ => Ok(()),
        }
    }
}

impl<L: Log> Service<L> {
    /// Lists what the replicas that hold would lose by following this datacenter. With
    /// `accept_loss`, also makes them follow.
    pub(super) async fn accept_source(
        &self,
        accept_loss: bool,
        meta: &Meta,
        call: Option<KeyedWrite>,
    ) -> Result<MoveReply, Status> {
        let primary = self.primary()?;
        if self.acls.is_some() && meta.from.is_some() {
            return Err(Reason::Refused.status(format!(
                "a token that another datacenter forwarded cannot read the replicas: run the \
                 command at an agent of {}",
                self.datacenter
            )));
        }
        self.log.current().await?;
        let holders = primary.continuity.holders();
        if holders.is_empty() && !primary.started_empty() && !self.is_retry(call) {
            return Err(Reason::Refused.status(format!(
                "no reachable replica of {} holds, so there is nothing to accept. If another \
                 datacenter has lost data, run the command there",
                self.datacenter
            )));
        }

        let mut reply = MoveReply::default();
        let mut secondaries = Vec::new();
        for holder in holders {
            match holder.progress.term {
                Some(_) => secondaries.push(holder.datacenter),
                None => reply.differences.push(SharedItem {
                    kind: "replicated prefix".to_owned(),
                    name: holder.progress.list,
                    difference: Difference::Changed.into(),
                    datacenter: holder.datacenter,
                    fingerprint: None,
                }),
            }
        }
        secondaries.dedup();
        let kept = primary.items();
        for (items, datacenter) in primary
            .items_of(secondaries.clone(), meta)
            .await
            .into_iter()
            .zip(secondaries)
        {
            match items {
                Ok(items) => reply.differences.extend(inventory::losses(
                    &datacenter,
                    &items,
                    self.acls.is_some(),
                    &kept,
                )),
                Err(status) => reply.not_compared.push(Standing {
                    datacenter,
                    error: status.message().to_owned(),
                    ..Standing::default()
                }),
            }
        }
        if !accept_loss {
            return Ok(reply);
        }

        let state = self.store.state();
        let mut history = state.history();
        history.accept(primary.continuity.next_generation());
        if let Some(command) = state.write_history(&history).command {
            reply.done = self.write(call, command).await?.done;
        }
        if !reply.done {
            return Err(Reason::Refused
                .status("an election or a restore came between; run the command again"));
        }
        tracing::warn!(
            differences = reply.differences.len(),
            "an operator made the replicas follow this datacenter's data"
        );
        Ok(MoveReply {
            primary_record: Some(primary.record()),
            ..reply
        })
    }
}
