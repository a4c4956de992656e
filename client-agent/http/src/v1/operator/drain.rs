//! `/v1/operator/drain`: the drains that one datacenter follows.

use causeway_api::decode::{self, DecodeError, Fields};
use causeway_api::documents::operator::Drain as DrainJson;
use causeway_proto::config::Drain;
use causeway_proto::meta::Consistency;
use causeway_proto::operator::operator_client::OperatorClient;
use causeway_proto::operator::{ListDrainsRequest, SetDrainRequest};
use causeway_proto::rejection::Reason;
use http::{Method, StatusCode};

use crate::call::{Call, call_once, read};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

fn decode_body(body: &[u8]) -> Result<Drain, DecodeError> {
    let value = decode::parse(body)?;
    let fields = Fields::of(&value, false)?;
    fields.only(&["Datacenter", "Service", "Reason", "KeepPercent", "Duration"])?;
    let remaining_ms = u64::try_from(fields.duration("Duration")?.as_millis()).unwrap_or(u64::MAX);
    if remaining_ms == 0 {
        return Err(DecodeError(
            "Duration is required, such as \"2h\"".to_owned(),
        ));
    }
    Ok(Drain {
        datacenter: fields.text("Datacenter")?,
        service: fields.text("Service")?,
        reason: fields.text("Reason")?,
        keep_percent: u32::try_from(fields.unsigned("KeepPercent")?).unwrap_or(u32::MAX),
        remaining_ms,
        ..Drain::default()
    })
}

/// Whether a server may still answer by itself. A leader that has just lost its quorum leaves the
/// outcome of a write open.
fn lacks_leader(failure: &Failure) -> bool {
    [Reason::NoLeader, Reason::OutcomeUnknown, Reason::Deadline]
        .iter()
        .any(|reason| failure.reason == Some(reason.as_str()))
}

async fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let (reply, _) = loop {
        match read!(
            call,
            &mut options,
            OperatorClient<_>,
            list_drains,
            ListDrainsRequest {}
        ) {
            Err(failure)
                if lacks_leader(&failure)
                    && options.meta.consistency == Consistency::Default
                    && options.max_stale.is_none() =>
            {
                options.meta.consistency = Consistency::Stale;
            }
            result => break result?,
        }
    };
    let document = |drain: Drain| DrainJson {
        datacenter: drain.datacenter,
        service: drain.service,
        reason: drain.reason,
        keep_percent: drain.keep_percent,
        remaining_ms: drain.remaining_ms,
        open_connections: drain.open_flows,
    };
    call.json(&reply.drains.into_iter().map(document).collect::<Vec<_>>())
}

pub(crate) async fn drain(call: &Call<'_>) -> Result<Reply, Failure> {
    let drain = match *call.method {
        Method::PUT => decode_body(&call.body).map_err(|error| {
            Failure::bad(format!("Bad request: Error parsing the drain: {error}"))
        })?,
        Method::DELETE => Drain {
            datacenter: call.params.get("drained").to_owned(),
            service: call.params.get("service").to_owned(),
            ..Drain::default()
        },
        _ => return list(call).await,
    };
    let mut meta = call.meta()?;
    meta.consistency = Consistency::Default;
    let request = SetDrainRequest {
        drain: Some(drain),
        now_ms: 0,
    };
    let ((reply, _), status) =
        match call_once!(call, meta, OperatorClient<_>, set_drain, request.clone()) {
            Err(failure) if lacks_leader(&failure) => {
                meta.consistency = Consistency::Stale;
                let held = call_once!(call, meta, OperatorClient<_>, set_drain, request);
                (held.map_err(|_| failure)?, StatusCode::ACCEPTED)
            }
            written => (written?, StatusCode::OK),
        };
    Ok(call
        .json(&(call.method == Method::PUT || reply.existed))?
        .status(status))
}
