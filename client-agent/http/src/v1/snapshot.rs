//! `/v1/snapshot`: saves and restores the state of a datacenter.

use causeway_agent::acl::AclError;
use causeway_api::archive;
use causeway_api::archive::{MAX_STATE_BYTES, Meta, Origin};
use causeway_api::documents::snapshot::{RestoreChange, RestoreSummary};
use causeway_proto::access::ANONYMOUS_SECRET;
use causeway_proto::acl::item::Item;
use causeway_proto::command::SnapshotRecord;
use causeway_proto::command::snapshot_record::Record;
use causeway_proto::method::RESTORE_TIMEOUT;
use causeway_proto::rejection::Reason;
use causeway_proto::snapshot::snapshots_client::SnapshotsClient;
use causeway_proto::snapshot::{RestoreRequest, SaveRequest, SavedAt, Summary};
use causeway_proto::status::LeaderRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::time;
use http::{HeaderValue, Method, header};
use prost::Message as _;

use crate::call::{Call, acl_failure, call_once, once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Size of the pieces in which a state is restored.
const RESTORE_CHUNK_BYTES: usize = 512 << 10;

pub(crate) async fn snapshot(call: &Call<'_>) -> Result<Reply, Failure> {
    if call.method != Method::PUT {
        return save(call).await;
    }
    let wants_summary = call.params.flag("summary")?;
    match restore(call, false).await? {
        Some(summary) if wants_summary => call.json(&document(summary)),
        _ => Ok(Reply::empty()),
    }
}

/// Has a path of its own, because an agent of an earlier release would ignore a parameter, and
/// restore the snapshot.
pub(crate) async fn dry_run(call: &Call<'_>) -> Result<Reply, Failure> {
    let summary = restore(call, true).await?;
    call.json(&document(summary.ok_or_else(|| {
        Failure::internal("the leader did not describe the restore; retry")
    })?))
}

fn document(summary: Summary) -> RestoreSummary {
    let changes = summary.tables.into_iter().map(|it| RestoreChange {
        kind: it.table,
        added: it.added,
        changed: it.changed,
        removed: it.removed,
    });
    RestoreSummary {
        changes: changes.collect(),
        revived_tokens: summary.revived_tokens,
        tokens_without_secrets: summary.tokens_without_secrets,
        deleted_tokens: summary.deleted_tokens,
        holding_datacenters: summary.holding_datacenters,
        skipped_items: summary.skipped_items,
    }
}

async fn save(call: &Call<'_>) -> Result<Reply, Failure> {
    let options = call.options()?;
    let mut client = SnapshotsClient::new(call.channel());
    let (mut chunks, answer) = once(
        &options.meta,
        client.save(options.meta.request(SaveRequest {})),
    )
    .await?;
    let remote = options.meta.datacenter.is_some();

    let mut state = Vec::new();
    let mut at = SavedAt::default();
    let mut whole = false;
    loop {
        // The timeout applies to each piece.
        let chunk = once(&options.meta, async {
            chunks.message().await.map(tonic::Response::new)
        })
        .await;
        let Some(chunk) = chunk.map(|(chunk, _)| chunk)? else {
            break;
        };
        state.extend_from_slice(&chunk.bytes);
        at = chunk.at.unwrap_or(at);
        whole |= chunk.size == state.len() as u64 && chunk.size > 0;
        if state.len() as u64 > MAX_STATE_BYTES {
            return Err(Failure::internal(
                "the state is larger than a snapshot may be (1 GiB)",
            ));
        }
    }

    if !whole {
        let cut = Reason::Unreachable.status("the server's response is incomplete; retry");
        return Err(Failure::from_status(&cut, remote));
    }

    let mut meta = Meta::new(at.index, at.term, state.len() as u64);
    meta.origin = (at.time_ms > 0).then(|| Origin {
        time: time::format((at.time_ms / 1000).saturating_mul(1_000_000_000)),
        identity: at.identity,
        primary: at.primary,
    });
    let packed = tokio::task::spawn_blocking(move || archive::pack(&meta, &state)).await;
    let failed =
        |reason: String| Failure::internal(format!("the snapshot could not be packed: {reason}"));
    let body = packed
        .map_err(|e| failed(e.to_string()))?
        .map_err(|e| failed(e.to_string()))?;

    let mut reply = Reply {
        body: body.into(),
        ..Reply::empty()
    }
    .meta(&answer);
    reply.headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/x-gzip"),
    );
    Ok(reply)
}

async fn restore(call: &Call<'_>, is_dry_run: bool) -> Result<Option<Summary>, Failure> {
    let mut meta = call.meta()?;
    let force = call.params.flag("force")?;

    // The archive is verified before anything is sent.
    let body = call.body.clone();
    let unpacked = tokio::task::spawn_blocking(move || archive::unpack_ours(&body[..])).await;
    let unpacked = unpacked
        .map_err(|e| Failure::internal(format!("the snapshot could not be unpacked: {e}")))?;
    let state = match unpacked {
        Ok((_, state)) => state,
        Err(error) => {
            // An unreachable datacenter matters more than a damaged file.
            if meta.datacenter.is_some() {
                call_once!(call, meta, StatusClient<_>, leader, LeaderRequest {})?;
            }
            return Err(Failure::internal(error.to_string()));
        }
    };

    if let Some(datacenter) = &meta.datacenter {
        check_secrets(call, datacenter, &state).await?;
    }

    let (id, dry_run_id) = if is_dry_run {
        (String::new(), call.trace_id())
    } else {
        (call.trace_id(), String::new())
    };
    let mut summary = None;
    let count = state.len().div_ceil(RESTORE_CHUNK_BYTES);
    for (i, bytes) in state.chunks(RESTORE_CHUNK_BYTES).enumerate() {
        let offset = (i * RESTORE_CHUNK_BYTES) as u64;
        let last = i + 1 == count;
        let request = RestoreRequest {
            id: id.clone(),
            offset,
            bytes: bytes.to_vec(),
            last,
            dry_run_id: dry_run_id.clone(),
            force,
        };
        if last {
            meta.timeout = Some(RESTORE_TIMEOUT);
        }
        summary = call_once!(call, meta, SnapshotsClient<_>, restore, request)?
            .0
            .summary;
    }
    if count == 0 {
        return Err(Failure::internal(
            "failed to read snapshot file: state.bin is empty",
        ));
    }
    Ok(summary)
}

/// Refuses to send another datacenter the secrets of this one: tokens, and the key that signs
/// certificates of agents.
async fn check_secrets(call: &Call<'_>, to: &str, mut state: &[u8]) -> Result<(), Failure> {
    let own = &call.ctx.info.datacenter;
    let mut origin = String::new();

    // The servers report a damaged record.
    while let Ok(SnapshotRecord {
        record: Some(record),
    }) = SnapshotRecord::decode_length_delimited(&mut state)
    {
        let is_secret = match record {
            Record::Header(header) if header.datacenter.eq_ignore_ascii_case(to) => return Ok(()),
            Record::Header(header) => {
                origin = header.datacenter;
                false
            }
            Record::End(_) => break,
            Record::Authority(_) => !origin.is_empty(),
            Record::Acl(item) => match item.item {
                Some(Item::Token(token))
                    if !matches!(token.secret_id.as_str(), "" | ANONYMOUS_SECRET) =>
                {
                    // Earlier releases do not say whose snapshot it is.
                    !origin.is_empty() || is_valid_here(call, &token.secret_id).await?
                }
                _ => false,
            },
            _ => false,
        };
        if is_secret {
            return Err(Failure::bad(format!(
                "the snapshot has secrets of {}, and is not sent to {to}: restore it through an \
                 agent of {to}",
                if origin.is_empty() { own } else { &origin }
            )));
        }
    }
    Ok(())
}

async fn is_valid_here(call: &Call<'_>, secret: &str) -> Result<bool, Failure> {
    let Some(acls) = &call.ctx.acls else {
        return Ok(false);
    };
    match Box::pin(acls.resolve(Some(secret))).await {
        Ok(_) => Ok(true),
        Err(AclError::NotFound | AclError::NotBootstrapped | AclError::Disabled) => Ok(false),
        Err(error) => Err(acl_failure(error)),
    }
}
