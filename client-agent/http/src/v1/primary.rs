//! `/v1/federation/primary`, and its older name `/v1/acl/primary`: shows and moves the role of the
//! primary datacenter. Consul has no such endpoint.

use causeway_api::documents::acl::{LostWrite, PrimaryMove, PrimaryStatus, PrimaryView};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{DescribeRequest, Difference, MoveRequest, SharedItem, Standing};
use causeway_proto::previous_release;
use http::{Method, StatusCode};
use tonic::metadata::MetadataValue;

use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

fn lost_write(item: SharedItem) -> LostWrite {
    let change = match item.difference() {
        Difference::Added => "added",
        Difference::Changed | Difference::Unspecified => "changed",
        Difference::Deleted => "deleted",
    };
    LostWrite {
        datacenter: item.datacenter,
        change: change.to_owned(),
        kind: item.kind,
        name: item.name,
    }
}

fn view(standing: Standing) -> PrimaryView {
    let record = standing.primary_record.unwrap_or_default();
    PrimaryView {
        datacenter: standing.datacenter,
        primary: record.datacenter,
        term: record.term,
        error: standing.error,
        problem: standing.problem,
        refuses: standing.is_refused,
    }
}

pub(crate) async fn answer(call: &Call<'_>) -> Result<Reply, Failure> {
    if *call.method == Method::PUT {
        return promote(call).await;
    }
    let meta = call.meta()?;
    let (reply, _) = call_once!(
        call,
        meta,
        AclClient<_>,
        describe_primary,
        DescribeRequest::default()
    )?;
    call.json(&PrimaryStatus {
        datacenters: reply.datacenters.into_iter().map(view).collect(),
        dropped: reply.dropped.into_iter().map(lost_write).collect(),
    })
}

pub(super) async fn promote(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let request = MoveRequest {
        to: call.params.get("to").to_owned(),
        force: call.params.flag("force")?,
        accept_loss: call.params.flag("accept-loss")?,
        accept_split: call.params.flag("accept-split")?,
        accept_source: call.params.flag("accept-source")?,
        handed_on: false,
    };
    let mut request = meta.request(request);
    request.metadata_mut().insert(
        previous_release::READS_REFUSALS,
        MetadataValue::from_static("true"),
    );
    let mut client =
        AclClient::new(call.channel()).max_decoding_message_size(crate::call::MAX_RESPONSE_BYTES);
    let (reply, _) = crate::call::once(&meta, client.move_primary(request)).await?;
    let status = if reply.primary_record.is_some() {
        StatusCode::OK
    } else {
        StatusCode::CONFLICT
    };
    let primary = reply.primary_record.unwrap_or_default();
    let moved = call.json(&PrimaryMove {
        datacenter: primary.datacenter,
        term: primary.term,
        done: reply.done,
        losses: reply.differences.into_iter().map(lost_write).collect(),
        not_compared: reply.not_compared.into_iter().map(view).collect(),
    })?;
    Ok(moved.status(status))
}
