//! Probe intervals and timeouts of links, each with its reason.

use std::time::Duration;

/// Interval between probes of an established connection.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// Time to answer a probe, or three smoothed round trips if that is longer.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Probe interval of a standby connection.
pub const STANDBY_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Probe interval of a relayed link with calls on it: if the relay dies, another path must be found
/// within a second.
pub const RELAY_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// [`PROBE_TIMEOUT`] of a relayed link.
pub const RELAY_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Missed probes in a row after which a connection is suspected and new calls avoid it.
pub const MISSES_TO_SUSPECT: u32 = 2;
/// Probe interval of a suspected connection, shorter so that it recovers sooner.
pub const SUSPECT_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Time from suspicion to [`State::Lost`](super::State::Lost), when calls in flight fail. Counted
/// from the first suspected connection to the same gateway. With the second until suspicion, it
/// outlasts a blackout of three seconds, the next probe and its round trip, on a busy machine too.
/// If the remote host reports the port closed, the link is closed at once (`link/connection.rs`). A
/// lost connection may still recover until QUIC times out.
pub const SUSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to answer a probe, or two round trips, after the TCP connection to the same gateway broke.
pub const TCP_CLOSED_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Shortest delay before the next probe then: the first answer may have been sent before the
/// gateway died.
pub(super) const TCP_CLOSED_PROBE_DELAY: Duration = Duration::from_millis(50);
/// Time after which a lost connection is closed, if QUIC has not timed out.
pub const LOST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timers that are later than this show that this process was paused: under load they are late by
/// less.
pub(super) const PROCESS_PAUSE_THRESHOLD: Duration = Duration::from_secs(1);
/// Timeout for the first gossip frame of the peer.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which calls wait for a new link after one behind a shared address broke: when a load
/// balancer or a gateway that forwards stops, all TCP links through it break. Dials reach the
/// gateway that died until the load balancer has noticed, so calls wait as long as for a silent
/// link.
pub const REDIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time in which calls wait for the first link to an idle datacenter, even if dials fail. The links
/// on its path may be idle too, so they have no standby and need some seconds to change from UDP to
/// TCP. A call with a deadline of five seconds still learns the cause.
pub const FIRST_LINK_TIMEOUT: Duration = Duration::from_millis(4500);
/// Time after which a draining connection is closed, counted from the last sign of a transfer on
/// it: bytes that were written may still be in buffers along the way.
pub const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which it is closed whatever it carries.
pub const MAX_DRAIN_TIME: Duration = Duration::from_secs(600);

/// Two connections dialled at once may be greeted in a different order at each end. If they came
/// within this time, the end that dialled them decides which one stays.
pub(super) const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(3);

/// Probe interval of a link to an idle datacenter. It is below the second after which QUIC sends a
/// keepalive of its own.
pub const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(900);
/// On an idle link only the end that dialled probes at that interval. The other end waits for each
/// probe this much longer than it should take, and then sends its own.
pub(super) const IDLE_PROBE_MARGIN: Duration = Duration::from_millis(100);
/// Longest time for which that end sends no probe, and so does not measure the round trip.
pub(super) const MAX_PROBE_PAUSE: Duration = Duration::from_secs(10);
/// Most that the probe timeout grows while the timers of this process fire late.
pub(super) const MAX_PATIENCE: Duration = Duration::from_secs(2);
/// The delay of timers that the control loop's own work causes on a large hub. Only a longer delay
/// extends the probe timeout of a link in use.
pub(super) const USUAL_TIMER_DELAY: Duration = Duration::from_millis(100);
/// Missed probes after which a large federation gives up the greeting on a relayed link. A hub that
/// has just restarted is slow, and another handshake would make it slower.
pub(super) const MISSES_FOR_RELAYED_GREETING: u32 = 5;
/// Shortest life of a link that is not needed. Up to three times as much is added at random, so
/// that gateways do not close links at the same time, each trusting in the link of the other.
pub(super) const MIN_LINK_LIFETIME: Duration = Duration::from_secs(5);
/// While nothing is in use, redials are spread over this time for each datacenter, up to the
/// maximum, so that a hub that restarts is not dialled by all at once.
pub(super) const REDIAL_SPREAD_PER_DATACENTER: Duration = Duration::from_millis(10);
pub(super) const MAX_REDIAL_SPREAD: Duration = Duration::from_secs(2);
