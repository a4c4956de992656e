//! `/v1/operator/move`: the move of this datacenter from Consul.

use causeway_api::decode::{self, DecodeError, Fields};
use causeway_api::documents::operator::{MoveMachine, MovePhase, MoveStatus};
use causeway_proto::moving::set_move_request::Action;
use causeway_proto::moving::{GetMoveRequest, Machine, Order, Phase, SetMoveRequest, Source};
use causeway_proto::operator::operator_client::OperatorClient;
use http::Method;

use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

fn decode_body(body: &[u8]) -> Result<Action, DecodeError> {
    let value = decode::parse(body)?;
    let fields = Fields::of(&value, false)?;
    let order = || -> Result<Order, DecodeError> {
        fields.only(&["Action", "Force"])?;
        let force = fields.flag("Force")?;
        Ok(Order { force })
    };
    match fields.text("Action")?.as_str() {
        "start" => {
            fields.only(&[
                "Action",
                "Addresses",
                "Token",
                "CA",
                "Cert",
                "Key",
                "ServerName",
            ])?;
            Ok(Action::Start(Source {
                addresses: fields.texts("Addresses")?,
                token: fields.text("Token")?,
                ca_pem: fields.text("CA")?,
                cert_pem: fields.text("Cert")?,
                key_pem: fields.text("Key")?,
                server_name: fields.text("ServerName")?,
            }))
        }
        "finish" => order().map(Action::Finish),
        "abort" => order().map(Action::Abort),
        _ => Err(DecodeError(
            "Action must be \"start\", \"finish\" or \"abort\"".to_owned(),
        )),
    }
}

pub(crate) async fn moving(call: &Call<'_>) -> Result<Reply, Failure> {
    // Only the leader knows the state of the mirror, so there are no stale reads.
    let meta = call.meta()?;
    if call.method == Method::PUT {
        let action = decode_body(&call.body).map_err(|error| {
            Failure::bad(format!("Bad request: Error parsing the order: {error}"))
        })?;
        let request = SetMoveRequest {
            action: Some(action),
        };
        call_once!(call, meta, OperatorClient<_>, set_move, request)?;
        return call.json(&true);
    }

    let (status, _) = call_once!(call, meta, OperatorClient<_>, get_move, GetMoveRequest {})?;
    let machine = |it: Machine| MoveMachine {
        name: it.name,
        runs_consul: it.runs_consul,
        server: it.is_server,
        status: it.status,
    };
    call.json(&MoveStatus {
        phase: match status.phase() {
            Phase::None => MovePhase::None,
            Phase::Mirroring => MovePhase::Mirroring,
            Phase::Copying | Phase::Holding => MovePhase::Finishing,
            Phase::Finished => MovePhase::Finished,
            Phase::Aborting => MovePhase::Aborting,
        },
        addresses: status.addresses,
        mirror_age_ms: status.mirror_age_ms,
        error: status.error,
        machines: status.machines.into_iter().map(machine).collect(),
        obstacles: status.obstacles,
        failure: status.failure,
        held_ms: status.held_ms,
        warnings: status.warnings,
    })
}
