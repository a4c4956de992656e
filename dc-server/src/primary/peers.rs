//! Calls to other datacenters about the primary.

use std::time::Duration;

use causeway_proto::access::TokenKind;
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{
    AnnounceRequest, DescribeReply, DescribeRequest, MoveReply, MoveRequest, PrimaryRecord,
    ReplicationReply, ReplicationRequest, SharedItem, Standing,
};
use causeway_proto::meta::Meta;
use causeway_proto::previous_release;
use causeway_proto::rejection::{Reason, is_not_exported};
use futures::StreamExt as _;
use tonic::Status;

use super::Primary;
use crate::gateways::client::client;
use crate::gateways::distance::by_distance;

/// Timeout for a read.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a command waits for another datacenter to take over; it succeeds without that, too.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a handover waits for its target to replicate the items that it lacks.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which both are checked.
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Datacenters that are asked at the same time.
pub(super) const MAX_CONCURRENT_CALLS: usize = 32;

/// A call without a token.
fn to(datacenter: &str) -> Meta {
    Meta {
        datacenter: Some(datacenter.to_owned()),
        hops: 1,
        ..Meta::default()
    }
}

impl Primary {
    /// The other datacenters.
    pub(crate) async fn others(&self) -> Result<Vec<String>, Status> {
        let known = self.parts.gateways.directory().await.ok_or_else(|| {
            Reason::Unreachable
                .status("no gateway of this datacenter answers: start one, and try again")
        })?;
        Ok(by_distance(known, &self.parts.datacenter))
    }

    /// Asks a datacenter about its replication and its standing.
    pub(crate) async fn ask(
        &self,
        datacenter: &str,
        baseline: bool,
    ) -> Result<(Standing, ReplicationReply), Status> {
        let request = ReplicationRequest {
            standing: true,
            baseline,
        };
        let token = self
            .acls()
            .and_then(|acls| acls.settings().tokens.get(TokenKind::Replication));
        let meta = Meta {
            // After a promotion this question is repeated forever, and must not keep all links in use.
            is_background: true,
            // Exports that limit requests let the question pass with this token. The other
            // datacenter gets only a derived value, which is useless elsewhere.
            token: token.map(|secret| String::from(&*secret)),
            ..to(datacenter)
        };
        let gateways = &self.parts.gateways;
        let call = gateways.call(
            &meta,
            READ_TIMEOUT,
            request,
            client!(AclClient::replication),
        );
        let mut reply = call.await?.into_inner();
        let Some(standing) = reply.standing.take() else {
            return Err(Reason::Refused.status(previous_release::too_old(datacenter)));
        };
        // Only this server says whom it asked, and why that failed.
        let standing = Standing {
            datacenter: datacenter.to_owned(),
            error: String::new(),
            is_refused: false,
            ..standing
        };
        Ok((standing, reply))
    }

    /// The standings of datacenters. One that cannot be asked has an error instead of a record.
    pub(crate) async fn survey(&self, datacenters: &[String]) -> Vec<Standing> {
        let ask = |datacenter: String| async move {
            match self.ask(&datacenter, false).await {
                Ok((standing, _)) => standing,
                Err(status) => Standing {
                    datacenter,
                    error: status.message().to_owned(),
                    is_refused: is_not_exported(&status),
                    ..Standing::default()
                },
            }
        };
        futures::stream::iter(datacenters.to_vec())
            .map(ask)
            .buffered(MAX_CONCURRENT_CALLS)
            .collect()
            .await
    }

    /// The shared items of datacenters, read with the caller's token.
    pub(crate) async fn items_of(
        &self,
        datacenters: Vec<String>,
        caller: &Meta,
    ) -> Vec<Result<DescribeReply, Status>> {
        let read = |datacenter: String| async move {
            if datacenter == self.parts.datacenter {
                return Ok(self.items());
            }
            let meta = Meta {
                token: caller.token.clone(),
                ..to(&datacenter)
            };
            let request = DescribeRequest { items: true };
            let reply = self
                .parts
                .gateways
                .call(
                    &meta,
                    READ_TIMEOUT,
                    request,
                    client!(AclClient::describe_primary),
                )
                .await?;
            Ok(reply.into_inner())
        };
        futures::stream::iter(datacenters)
            .map(read)
            .buffered(MAX_CONCURRENT_CALLS)
            .collect()
            .await
    }

    /// The shared items of this datacenter.
    pub(crate) fn items(&self) -> DescribeReply {
        super::inventory::describe(&self.parts.store.state(), self.source().is_none())
    }

    /// The items of this datacenter that the target of a handover still lacks after a short wait.
    pub(crate) async fn lacking_in(
        &self,
        target: &Standing,
        caller: &Meta,
    ) -> Result<Vec<SharedItem>, Status> {
        let before = self.items();
        let mut deadline = std::pin::pin!(tokio::time::sleep(CATCH_UP_TIMEOUT));
        loop {
            let theirs = self
                .items_of(vec![target.datacenter.clone()], caller)
                .await
                .pop()
                .transpose()?
                .unwrap_or_default();
            let lacking = super::inventory::lacking(
                &before,
                &self.items(),
                &theirs,
                target.has_acls,
                target.copies_queries,
            );
            if lacking.is_empty() {
                return Ok(lacking);
            }
            tokio::select! {
                biased;
                () = &mut deadline => return Ok(lacking),
                () = tokio::time::sleep(TAKEOVER_POLL_INTERVAL) => {}
            }
        }
    }

    /// Tells a datacenter of a record.
    pub(crate) async fn announce(
        &self,
        datacenter: &str,
        record: PrimaryRecord,
    ) -> Result<(), Status> {
        let request = AnnounceRequest {
            primary_record: Some(record),
        };
        let gateways = &self.parts.gateways;
        gateways
            .call(
                &to(datacenter),
                WRITE_TIMEOUT,
                request,
                client!(AclClient::announce_primary),
            )
            .await
            .map(drop)
    }

    /// Forwards a handover to the current primary.
    pub(crate) async fn forward_move(
        &self,
        meta: &Meta,
        request: MoveRequest,
    ) -> Result<MoveReply, Status> {
        let gateways = &self.parts.gateways;
        let reply = gateways
            .call(
                meta,
                WRITE_TIMEOUT,
                request,
                client!(AclClient::move_primary),
            )
            .await?;
        Ok(reply.into_inner())
    }

    /// Waits until a datacenter has taken over as the primary of this term; `false`: not yet, but
    /// it still may.
    pub(crate) async fn wait_for_takeover(&self, record: &PrimaryRecord) -> bool {
        let taken = async {
            loop {
                if let Ok((standing, _)) = self.ask(&record.datacenter, false).await
                    && standing
                        .primary_record
                        .is_some_and(|theirs| theirs.term >= record.term)
                {
                    return;
                }
                tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TAKEOVER_TIMEOUT, taken).await.is_ok()
    }
}
