//! Documents of `/v1/coordinate`: network coordinates.

use causeway_proto::coordinate;
use serde::{Deserialize, Serialize, Serializer};

use super::nullable;

/// A number as Go writes it: integers without a decimal point.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub struct Number(pub f64);

impl Serialize for Number {
    #[allow(clippy::cast_possible_truncation, reason = "checked before")]
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        if self.0.fract() == 0.0 && self.0.abs() < 1e15 {
            s.serialize_i64(self.0 as i64)
        } else {
            s.serialize_f64(self.0)
        }
    }
}

/// A Vivaldi coordinate. Distances are in seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Coordinate {
    /// The position in the Euclidean space.
    #[serde(deserialize_with = "nullable")]
    pub vec: Vec<Number>,
    /// The confidence in it; lower is better.
    pub error: Number,
    /// An offset that is added to distances.
    pub adjustment: Number,
    /// The distance to the core of the network.
    pub height: Number,
}

/// The coordinate of a node: an entry of `/v1/coordinate/nodes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeCoordinate {
    /// The name of the node.
    pub node: String,
    /// The network segment. Only coordinates of the same one are comparable.
    pub segment: String,
    /// The coordinate.
    pub coord: Option<Coordinate>,
}

/// An entry of `/v1/coordinate/datacenters`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DatacenterCoordinates {
    /// The name of the datacenter.
    pub datacenter: String,
    /// The network area; `wan` here.
    #[serde(rename = "AreaID")]
    pub area_id: String,
    /// The coordinates of its servers.
    #[serde(deserialize_with = "nullable")]
    pub coordinates: Vec<NodeCoordinate>,
}

impl From<&coordinate::Coordinate> for Coordinate {
    fn from(message: &coordinate::Coordinate) -> Self {
        Self {
            vec: message.vec.iter().copied().map(Number).collect(),
            error: Number(message.error),
            adjustment: Number(message.adjustment),
            height: Number(message.height),
        }
    }
}

impl From<Coordinate> for coordinate::Coordinate {
    fn from(document: Coordinate) -> Self {
        Self {
            vec: document.vec.iter().map(|number| number.0).collect(),
            error: document.error.0,
            adjustment: document.adjustment.0,
            height: document.height.0,
        }
    }
}

impl From<&coordinate::NodeCoordinate> for NodeCoordinate {
    fn from(message: &coordinate::NodeCoordinate) -> Self {
        Self {
            node: message.node.clone(),
            segment: message.segment.clone(),
            coord: message.coord.as_ref().map(Coordinate::from),
        }
    }
}
