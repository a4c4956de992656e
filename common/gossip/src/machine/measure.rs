//! Round trip times of probes, and the network coordinates derived from them.

use std::time::Duration;

use causeway_proto::coordinate::Coordinate;
use causeway_proto::vivaldi::Vivaldi;
use rand::RngExt;

use super::{MAX_PAYLOAD_BYTES, Machine};
use crate::wire::{Id, Item};

impl Machine {
    /// Our coordinate; `None` if disabled.
    pub fn coordinate(&self) -> Option<&Coordinate> {
        self.vivaldi.as_ref().map(Vivaldi::coordinate)
    }

    /// Whether the coordinate changed since the last call.
    pub fn take_coordinate_change(&mut self) -> bool {
        std::mem::take(&mut self.moved)
    }

    /// How often the coordinate was reset.
    pub fn coordinate_resets(&self) -> u64 {
        self.vivaldi.as_ref().map_or(0, Vivaldi::resets)
    }

    /// Updates our coordinate with the round trip time of a probe and the other member's
    /// coordinate.
    pub(super) fn update_coordinate(&mut self, from: &Id, place: &Coordinate, rtt: Duration) {
        let Some(vivaldi) = &mut self.vivaldi else {
            return;
        };
        match vivaldi.update(&from.name, place, rtt, || self.rng.random()) {
            Ok(()) => self.moved = true,
            Err(error) => tracing::debug!(member = %from.name, %error, "round trip"),
        }
    }
}

/// Appends our coordinate to an answer if there is room.
pub(super) fn add_place(packet: &mut Vec<u8>, place: &Coordinate) {
    let item = Item::Place(place.clone()).encode();
    if packet.len() + 2 + item.len() <= MAX_PAYLOAD_BYTES
        && let Ok(len) = u16::try_from(item.len())
    {
        packet.extend_from_slice(&len.to_be_bytes());
        packet.extend_from_slice(&item);
    }
}
