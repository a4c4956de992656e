//! `/v1/coordinate/*`: network coordinates.

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::coordinate as documents;
use causeway_api::render::Seq;
use causeway_proto::coordinate::coordinates_client::CoordinatesClient;
use causeway_proto::coordinate::{
    Coordinate, DatacentersRequest, ListNodesRequest, NodeCoordinate, NodeRequest, UpdateRequest,
};
use http::StatusCode;

use crate::call::{Call, call_once, read};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Refuses if this agent has no coordinates.
fn enabled(call: &Call<'_>) -> Result<(), Failure> {
    match call.ctx.members.coordinate() {
        Some(_) => Ok(()),
        None => Err(Failure::new(
            StatusCode::UNAUTHORIZED,
            "Coordinate support disabled",
        )),
    }
}

/// `/v1/coordinate/datacenters`: coordinates from round trips between gateways. `dc` is ignored.
pub(crate) async fn datacenters(call: &Call<'_>) -> Result<Reply, Failure> {
    enabled(call)?;
    let meta = causeway_proto::meta::Meta {
        datacenter: None,
        ..call.meta()?
    };
    let (reply, _) = call_once!(
        call,
        meta,
        CoordinatesClient<_>,
        datacenters,
        DatacentersRequest {}
    )?;
    call.json(&Seq(reply.datacenters.iter().map(|datacenter| {
        documents::DatacenterCoordinates {
            datacenter: datacenter.datacenter.clone(),
            area_id: "wan".to_owned(),
            coordinates: datacenter
                .servers
                .iter()
                .map(documents::NodeCoordinate::from)
                .collect(),
        }
    })))
}

/// Whether a coordinate is in the requested segment, if any.
fn in_segment(call: &Call<'_>, node: &NodeCoordinate) -> bool {
    !call.params.has("segment") || call.params.get("segment") == node.segment
}

/// `/v1/coordinate/nodes`.
pub(crate) async fn nodes(call: &Call<'_>) -> Result<Reply, Failure> {
    enabled(call)?;
    let mut options = call.options()?;
    let (reply, answer) = read!(
        call,
        &mut options,
        CoordinatesClient<_>,
        list_nodes,
        ListNodesRequest {}
    )?;
    let shown = reply
        .nodes
        .iter()
        .filter(|node| in_segment(call, node))
        .map(documents::NodeCoordinate::from);
    Ok(call.json(&Seq(shown))?.meta(&answer))
}

/// `/v1/coordinate/node/NAME`: 404 if the node has no coordinate.
pub(crate) async fn node(call: &Call<'_>) -> Result<Reply, Failure> {
    enabled(call)?;
    let mut options = call.options()?;
    let request = NodeRequest {
        node: call.rest.clone(),
    };
    let (reply, answer) = read!(call, &mut options, CoordinatesClient<_>, node, request)?;
    let found: Vec<_> = reply
        .nodes
        .iter()
        .filter(|node| in_segment(call, node))
        .map(documents::NodeCoordinate::from)
        .collect();
    if found.is_empty() {
        return Ok(Reply::empty().status(StatusCode::NOT_FOUND));
    }
    Ok(call.json(&found)?.meta(&answer))
}

fn malformed(error: DecodeError) -> Failure {
    Failure::bad(format!("Request decode failed: {error}"))
}

pub(crate) fn decode_body(f: &Fields<'_>) -> Result<NodeCoordinate, DecodeError> {
    f.only(&[
        "Datacenter",
        "Node",
        "Segment",
        "Coord",
        "Token",
        "Partition",
    ])?;
    let coord = |f: Fields<'_>| {
        f.only(&["Vec", "Error", "Adjustment", "Height"])?;
        let vec = f
            .list("Vec")?
            .iter()
            .map(|value| decode::float(value, "Coord.Vec"))
            .collect::<Result<_, _>>()?;
        let number = |name| {
            f.get(name)
                .map_or(Ok(0.0), |value| decode::float(value, name))
        };
        Ok::<_, DecodeError>(Coordinate {
            vec,
            error: number("Error")?,
            adjustment: number("Adjustment")?,
            height: number("Height")?,
        })
    };
    Ok(NodeCoordinate {
        node: f.text("Node")?,
        segment: f.text("Segment")?,
        coord: f.object("Coord")?.map(coord).transpose()?,
    })
}

/// `PUT /v1/coordinate/update`: for nodes without an agent.
pub(crate) async fn update(call: &Call<'_>) -> Result<Reply, Failure> {
    enabled(call)?;
    let value = decode::parse(&call.body).map_err(malformed)?;
    let fields = Fields::of(&value, false).map_err(malformed)?;
    let update = decode_body(&fields).map_err(malformed)?;
    let named = match call.params.get("dc") {
        "" => fields.text("Datacenter").map_err(malformed)?,
        dc => dc.to_owned(),
    };
    let mut meta = call.meta()?;
    meta.datacenter = crate::message::params::datacenter(&named, &call.ctx.info.datacenter)?;
    call_once!(
        call,
        meta,
        CoordinatesClient<_>,
        update,
        UpdateRequest {
            update: Some(update)
        }
    )?;
    Ok(Reply::empty())
}
