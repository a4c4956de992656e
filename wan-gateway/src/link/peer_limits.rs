//! Limits on another datacenter's use of this gateway, with their names in logs, metrics and
//! refusals.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::rejection::limit_reached;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// Shortest interval between connectivity checks that one datacenter may request.
pub(crate) const CONNECTIVITY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Addresses remembered for the gateways of one datacenter.
pub(crate) const MAX_PEER_ADDRESSES: usize = 64;

/// Links of one datacenter to this gateway: a few for each of its gateways, and those that are
/// being replaced.
pub(crate) const MAX_LINKS_PER_DATACENTER: usize = 64;
/// Links of one datacenter with a large flow control window: those of its first gateways. The
/// others have the window of a single stream.
const MAX_WIDE_LINKS: usize = 8;
/// Bytes of gossip that one datacenter may send in a second, over all its links.
const GOSSIP_RATE: f64 = 262_144.0;
/// Burst of gossip in bytes; the largest directory has 18 MiB with signatures and certificates.
const GOSSIP_BURST: f64 = 25_165_824.0;
/// Rate and burst, in bytes, at which it is read: a frame delays calls while it is processed.
const GOSSIP_READ_RATE: f64 = 4_194_304.0;
const GOSSIP_READ_BURST: f64 = 1_048_576.0;
/// Least cost of a gossip frame, in bytes.
const MIN_FRAME_COST: usize = 1 << 10;
/// Least cost of a record in it; a signed record has about as many bytes.
const MIN_RECORD_COST: usize = 512;
/// Cost of an invalid signature: checking it takes longer than reading it.
const INVALID_SIGNATURE_COST: usize = 16 << 10;
/// Cost of a refused connectivity check: the refusal is a message of our own.
const REFUSED_CHECK_COST: usize = 16 << 10;
/// Longest wait before the next frame, so that a datacenter that sent too much is heard again.
const MAX_GOSSIP_DELAY: Duration = Duration::from_secs(16);
/// Size of a greeting, which holds one record and its certificate. It is read regardless of the
/// rate limit, since a link without one ends.
pub(crate) const MAX_GREETING_BYTES: usize = 32 << 10;

/// View updates sent singly to one datacenter in a second, for each view that it may have: twice
/// its heartbeats. Updates beyond that are merged.
const VIEW_UPDATE_RATE: f64 = 2.0;
/// Refusals sent to one datacenter in a second, and the burst. Beyond that, its next requests are
/// delayed.
const REFUSAL_RATE: f64 = 1000.0;
/// Longest such delay.
const MAX_REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// Interval between handshakes with an address that exceeded the limit of links, and how long that
/// lasts after the last excess.
const SLOWED_HANDSHAKE_INTERVAL: Duration = Duration::from_millis(250);
const SLOWDOWN_DURATION: Duration = Duration::from_secs(60);
/// Longest wait for such a handshake: others may share the address, and most dials time out after
/// one and a half seconds.
const MAX_HANDSHAKE_DELAY: Duration = Duration::from_secs(1);
/// Addresses remembered for that.
const MAX_SLOWED_ADDRESSES: usize = 1024;

/// Links that one datacenter may ask us to replace in a second, after its certificates changed, and
/// the burst: all links of all its gateways a few times.
const RENEWAL_RATE: f64 = 1.0;
const RENEWAL_BURST: f64 = 256.0;

/// Shortest interval between log lines about one limit and datacenter.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Cost of a gossip frame, in bytes: many small records cost more than their bytes.
pub(crate) fn cost_of_frame(bytes: usize, records: usize) -> usize {
    bytes.max(MIN_RECORD_COST * records)
}

/// A token bucket of bytes. Unlike [`causeway_util::rate::Bucket`], it takes many tokens at once,
/// and may go into debt, which its user turns into a delay.
#[derive(Debug)]
pub(crate) struct TokenBucket {
    rate: f64,
    burst: f64,
    bytes: f64,
    at: Instant,
}

#[allow(clippy::cast_precision_loss, reason = "bytes of one frame")]
impl TokenBucket {
    /// The limit for gossip of one datacenter.
    pub(crate) fn gossip(now: Instant) -> Self {
        Self {
            rate: GOSSIP_RATE,
            burst: GOSSIP_BURST,
            bytes: GOSSIP_BURST,
            at: now,
        }
    }

    /// Allows `rate` a second, and `burst` at once after a rest.
    fn of(now: Instant, rate: f64, burst: f64) -> Self {
        Self {
            rate,
            burst,
            bytes: burst,
            at: now,
        }
    }

    fn fill(&mut self, now: Instant) {
        let since = now.saturating_duration_since(self.at).as_secs_f64();
        self.at = now;
        self.bytes = (self.bytes + since * self.rate).min(self.burst);
    }

    /// Takes so many tokens, if there are enough.
    pub(crate) fn take(&mut self, now: Instant, bytes: usize) -> bool {
        self.fill(now);
        let enough = self.bytes >= bytes as f64;
        if enough {
            self.bytes -= bytes as f64;
        }
        enough
    }

    /// Takes tokens in any case, and returns how long to wait for them.
    fn debit(&mut self, now: Instant, bytes: usize) -> Duration {
        self.fill(now);
        self.bytes -= bytes as f64;
        self.debt()
    }

    /// Time until the balance is no longer negative.
    fn debt(&self) -> Duration {
        Duration::from_secs_f64((-self.bytes / self.rate).max(0.0))
    }
}

/// A token bucket whose bursts are spread over time, so that others need not wait for them.
#[derive(Debug)]
struct PacedBucket {
    all: TokenBucket,
    pace: TokenBucket,
}

#[allow(clippy::cast_precision_loss, reason = "bytes in a second")]
impl PacedBucket {
    fn gossip(now: Instant) -> Self {
        Self {
            all: TokenBucket::gossip(now),
            pace: TokenBucket::of(now, GOSSIP_READ_RATE, GOSSIP_READ_BURST),
        }
    }

    /// Allows the updates of so many views, and those of four seconds at twice the rate after a
    /// rest.
    fn view_writes(now: Instant, views: usize) -> Self {
        let rate = VIEW_UPDATE_RATE * views as f64;
        Self {
            all: TokenBucket::of(now, rate, rate * 4.0),
            pace: TokenBucket::of(now, rate * 2.0, rate / 128.0),
        }
    }

    /// Allows `rate` a second, an eighth of it at twice the rate after a rest.
    fn relayed(now: Instant, rate: usize) -> Self {
        let rate = rate as f64;
        Self {
            all: TokenBucket::of(now, rate, rate / 8.0),
            pace: TokenBucket::of(now, rate * 2.0, rate / 64.0),
        }
    }

    /// Takes tokens in any case. Returns how long to wait, and whether the limit itself was
    /// exceeded and not only its pace.
    fn debit(&mut self, now: Instant, bytes: usize) -> (Duration, bool) {
        let all = self.all.debit(now, bytes);
        let pace = self.pace.debit(now, bytes);
        (all.max(pace), !all.is_zero())
    }
}

/// Limits for one datacenter, over all its links.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LimitSettings {
    /// Streams for any purpose.
    pub(crate) streams: usize,
    /// Calls with a single response.
    pub(crate) calls: usize,
    /// Subscribed views.
    pub(crate) views: usize,
    /// Relayed links.
    pub(crate) relays: usize,
    /// Bytes on relayed links in a second.
    pub(crate) relayed_rate: usize,
}

/// Resources that one datacenter uses at this gateway.
#[derive(Debug)]
pub(crate) struct PeerBudget {
    datacenter: String,
    limits: LimitSettings,
    streams: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    views: Arc<Semaphore>,
    relays: Arc<Semaphore>,
    wide_links: Arc<Semaphore>,
    relayed: Mutex<PacedBucket>,
    gossip: Mutex<PacedBucket>,
    view_writes: Mutex<PacedBucket>,
    refusals: Mutex<TokenBucket>,
    renewals: Mutex<TokenBucket>,
    /// When each limit was last logged.
    logged: Mutex<BTreeMap<Bound, Instant>>,
}

impl PeerBudget {
    pub(crate) fn new(now: Instant, datacenter: &str, limits: LimitSettings) -> Self {
        let semaphore = |size| Arc::new(Semaphore::new(size));
        Self {
            datacenter: datacenter.to_owned(),
            limits,
            streams: semaphore(limits.streams),
            calls: semaphore(limits.calls),
            views: semaphore(limits.views),
            relays: semaphore(limits.relays),
            wide_links: semaphore(MAX_WIDE_LINKS),
            relayed: Mutex::new(PacedBucket::relayed(now, limits.relayed_rate)),
            gossip: Mutex::new(PacedBucket::gossip(now)),
            view_writes: Mutex::new(PacedBucket::view_writes(now, limits.views)),
            refusals: Mutex::new(TokenBucket::of(now, REFUSAL_RATE, REFUSAL_RATE)),
            renewals: Mutex::new(TokenBucket::of(now, RENEWAL_RATE, RENEWAL_BURST)),
            logged: Mutex::default(),
        }
    }

    /// Takes a permit for a stream, whose purpose is not known yet.
    pub(crate) fn stream(&self, now: Instant) -> Result<OwnedSemaphorePermit, Status> {
        self.acquire(now, &self.streams, Bound::Streams)
    }

    /// Takes a permit for a call or a view.
    pub(crate) fn call(&self, now: Instant, is_view: bool) -> Result<OwnedSemaphorePermit, Status> {
        let (semaphore, bound) = if is_view {
            (&self.views, Bound::Views)
        } else {
            (&self.calls, Bound::Calls)
        };
        self.acquire(now, semaphore, bound)
    }

    /// Takes a permit for a relayed link.
    pub(crate) fn relay(&self, now: Instant) -> Result<OwnedSemaphorePermit, Status> {
        self.acquire(now, &self.relays, Bound::Relays)
    }

    /// Takes a permit for a large window, if there is one. It is no refusal if not.
    pub(crate) fn wide_link(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.wide_links).try_acquire_owned().ok()
    }

    fn acquire(
        &self,
        now: Instant,
        semaphore: &Arc<Semaphore>,
        bound: Bound,
    ) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(semaphore).try_acquire_owned().map_err(|_| {
            self.refusals.lock().debit(now, 1);
            self.count_and_log(now, bound);
            limit_reached(&self.datacenter, bound.as_str(), "gateway")
        })
    }

    /// How long to delay the next request of this datacenter. Without a delay, immediate retries
    /// after refusals would keep this gateway busy.
    pub(crate) fn refusal_delay(&self, now: Instant) -> Duration {
        let mut refusals = self.refusals.lock();
        refusals.fill(now);
        refusals.debt().min(MAX_REFUSAL_DELAY)
    }

    /// How long to delay bytes of a relayed link.
    pub(crate) fn relay_delay(&self, now: Instant, bytes: usize) -> Duration {
        let (wait, is_over) = self.relayed.lock().debit(now, bytes);
        if is_over {
            self.count_and_log(now, Bound::Relayed);
        }
        wait
    }

    /// How long to delay the next update of a view after this one; changes in the meantime are
    /// merged.
    pub(crate) fn view_delay(&self, now: Instant) -> Duration {
        let (wait, is_over) = self.view_writes.lock().debit(now, 1);
        if is_over {
            self.count_and_log(now, Bound::ViewWrites);
        }
        wait
    }

    /// How long to wait before reading the next gossip frame, after one with this cost.
    pub(crate) fn gossip(&self, now: Instant, cost: usize) -> Duration {
        self.gossip
            .lock()
            .debit(now, cost.max(MIN_FRAME_COST))
            .0
            .min(MAX_GOSSIP_DELAY)
    }

    /// Charges for invalid signatures that this datacenter sent.
    pub(crate) fn charge_invalid_signatures(&self, now: Instant, signatures: usize) {
        self.gossip
            .lock()
            .debit(now, signatures.saturating_mul(INVALID_SIGNATURE_COST));
    }

    /// Charges for a connectivity check that was refused: the next message of this datacenter is
    /// read later.
    pub(crate) fn charge_refused_check(&self, now: Instant) {
        self.gossip.lock().debit(now, REFUSED_CHECK_COST);
    }

    /// Whether the datacenter may ask for another replacement of a link.
    pub(crate) fn take_renewal(&self, now: Instant) -> bool {
        let may = self.renewals.lock().take(now, 1);
        if !may {
            self.count_and_log(now, Bound::Dials);
        }
        may
    }

    /// Whether no call or view is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.calls.available_permits() >= self.limits.calls
            && self.views.available_permits() >= self.limits.views
    }

    /// Counts a limit that was reached, and logs it once a minute.
    fn count_and_log(&self, now: Instant, bound: Bound) {
        let datacenter = &self.datacenter;
        count(datacenter, bound);
        let mut logged = self.logged.lock();
        if logged
            .get(&bound)
            .is_none_or(|at| now.saturating_duration_since(*at) >= LOG_INTERVAL)
        {
            logged.insert(bound, now);
            tracing::warn!(
                datacenter,
                limit = bound.as_str(),
                subject = bound.subject(),
                "another datacenter reached a limit of this gateway; logged once a minute"
            );
        }
    }
}

/// Client addresses that exceeded the limit of links. Each attempt costs a handshake before the
/// certificate shows the datacenter, so these handshakes are rate limited.
#[derive(Debug, Default)]
pub(crate) struct SlowedAddresses(Mutex<BTreeMap<IpAddr, SlowedAddress>>);

#[derive(Debug)]
struct SlowedAddress {
    refused: Instant,
    /// Earliest start of the next handshake.
    next: Instant,
}

impl SlowedAddresses {
    /// Notes that a link from this address was refused.
    pub(crate) fn refused(&self, now: Instant, from: IpAddr) {
        let mut slowed = self.0.lock();
        slowed.retain(|_, slowed| now < slowed.refused + SLOWDOWN_DURATION);
        if let Some(known) = slowed.get_mut(&from.to_canonical()) {
            known.refused = now;
        } else if slowed.len() < MAX_SLOWED_ADDRESSES {
            slowed.insert(
                from.to_canonical(),
                SlowedAddress {
                    refused: now,
                    next: now + SLOWED_HANDSHAKE_INTERVAL,
                },
            );
        }
    }

    /// Reserves the next handshake with this address, and returns how long to wait for it.
    pub(crate) fn delay(&self, now: Instant, from: IpAddr) -> Duration {
        let mut slowed = self.0.lock();
        let known = slowed
            .get_mut(&from.to_canonical())
            .filter(|slowed| now < slowed.refused + SLOWDOWN_DURATION);
        let Some(known) = known else {
            return Duration::ZERO;
        };
        let turn = known.next.clamp(now, now + MAX_HANDSHAKE_DELAY);
        known.next = turn + SLOWED_HANDSHAKE_INTERVAL;
        turn - now
    }
}

/// Counts an excess over a limit. `datacenter`: that of the client's certificate, or the one that
/// was called.
pub(crate) fn count(datacenter: &str, bound: Bound) {
    let labels = [
        ("datacenter", datacenter.to_owned()),
        ("limit", bound.as_str().to_owned()),
    ];
    metrics::counter!("causeway_gateway_refused_total", &labels).increment(1);
}

/// A limit for another datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Bound {
    /// Bytes of a gossip frame.
    Frame,
    /// Format and bytes of a gossip record.
    Record,
    /// Gateways of one datacenter, and gateways of others known through one datacenter only.
    Records,
    /// Records whose signature is not by a gateway of their datacenter, or whose validity is too
    /// long.
    Signature,
    /// Requests for connectivity checks.
    Examine,
    /// Links to this gateway.
    Links,
    /// Gossip rate.
    Gossip,
    /// Streams for calls, views and relayed links.
    Streams,
    /// Calls in flight.
    Calls,
    /// Subscribed views.
    Views,
    /// Rate of view updates; further ones are delayed.
    ViewWrites,
    /// Memory for views of this datacenter.
    ViewBytes,
    /// Relayed links.
    Relays,
    /// Rate of relayed bytes; further ones are delayed.
    Relayed,
    /// Dials to its gateways; further ones are delayed.
    Dials,
    /// Connections that carry flows of programs.
    FlowLinks,
    /// Streams on these connections.
    FlowStreams,
}

impl Bound {
    /// Value of the label `limit`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Frame => "gossip_frame",
            Self::Record => "gossip_record",
            Self::Records => "gossip_records",
            Self::Signature => "gossip_signature",
            Self::Examine => "doctor",
            Self::Links => "links",
            Self::Gossip => "gossip_bytes",
            Self::Streams => "streams",
            Self::Calls => "calls",
            Self::Views => "views",
            Self::ViewWrites => "view_changes",
            Self::ViewBytes => "view_bytes",
            Self::Relays => "relayed_links",
            Self::Relayed => "relayed_bytes",
            Self::Dials => "dials",
            Self::FlowLinks => "flow_links",
            Self::FlowStreams => "flow_streams",
        }
    }

    /// What is refused or delayed beyond this limit, for logs.
    pub(crate) fn subject(self) -> &'static str {
        match self {
            Self::Frame => "gossip frames that are too long",
            Self::Record => "gossip records that are invalid or too long",
            Self::Records => "gossip records of too many gateways",
            Self::Signature => "gossip records without a valid signature",
            Self::Examine => "connectivity checks",
            Self::Links => "links",
            Self::Gossip => "gossip",
            Self::Streams => "streams",
            Self::Calls => "calls",
            Self::Views => "views",
            Self::ViewWrites | Self::ViewBytes => "updates of views",
            Self::Relays => "relayed links",
            Self::Relayed => "bytes of relayed links",
            Self::Dials => "dials to its gateways",
            Self::FlowLinks => "links for programs",
            Self::FlowStreams => "connections of programs",
        }
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::rejection::Reason;

    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn a_datacenter_may_send_so_much_and_no_more() {
        let start = Instant::now();
        let mut allowance = TokenBucket::gossip(start);
        let sent = |allowance: &mut TokenBucket, at: u64| {
            (0..1000)
                .filter(|_| allowance.take(start + Duration::from_secs(at), 64 << 10))
                .count()
        };
        assert_eq!(
            [
                sent(&mut allowance, 0),
                sent(&mut allowance, 1),
                sent(&mut allowance, 11)
            ],
            [384, 4, 40]
        );
        assert_eq!(
            sent(&mut allowance, 3600),
            384,
            "rest is not saved up without end"
        );
        assert_eq!(
            (cost_of_frame(80_000, 100), cost_of_frame(80_000, 2000)),
            (80_000, 1_024_000)
        );
        assert!(
            allowance.take(start + Duration::from_secs(3601), 100),
            "a small frame passes where a large one does not"
        );
    }
    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn each_limit_has_a_room_of_its_own_and_a_name() {
        let start = Instant::now();
        let limits = LimitSettings {
            streams: 3,
            calls: 1,
            views: 1,
            relays: 1,
            relayed_rate: 64_000,
        };
        let budget = PeerBudget::new(start, "dc3", limits);
        let permits = [
            budget.call(start, false),
            budget.call(start, true),
            budget.relay(start),
            budget.stream(start),
        ];
        assert!(permits.iter().all(Result::is_ok) && !budget.is_idle());

        let refused = [
            budget.call(start, false),
            budget.call(start, true),
            budget.relay(start),
        ];
        for (refused, name) in refused.iter().zip(["calls", "views", "relayed_links"]) {
            let status = refused.as_ref().unwrap_err();
            assert_eq!(Reason::from_status(status), Reason::Overloaded);
            assert!(
                status
                    .message()
                    .contains(&format!("dc3 has reached the limit {name:?}")),
                "{status}"
            );
        }
        let subjects = [Bound::Links, Bound::Examine, Bound::Gossip].map(Bound::subject);
        assert_eq!(
            subjects,
            ["links", "connectivity checks", "gossip"],
            "not all of these are records"
        );

        drop(permits);
        assert!(budget.is_idle() && budget.call(start, false).is_ok());
        let wide: Vec<_> = (0..MAX_LINKS_PER_DATACENTER)
            .filter_map(|_| budget.wide_link())
            .collect();
        assert_eq!(wide.len(), MAX_WIDE_LINKS);

        drop(wide);
        assert!(budget.wide_link().is_some());
        // 1,000 bytes at once, 8,000 at twice the rate, and 64,000 a second.
        assert_eq!(budget.relay_delay(start, 1000), Duration::ZERO);
        assert_eq!(budget.relay_delay(start, 1280), Duration::from_millis(10));
        assert_eq!(
            budget.relay_delay(start, 37_720),
            Duration::from_millis(500)
        );
        assert_eq!(
            budget.relay_delay(start + Duration::from_secs(1), 1000),
            Duration::ZERO
        );

        // A large directory is read completely, but spread over time; after it, even an empty frame
        // has to wait.
        assert_eq!(budget.gossip(start, 1 << 20), Duration::ZERO);
        assert_eq!(budget.gossip(start, 23 << 20), Duration::from_millis(5750));
        let later = start + Duration::from_secs(6);
        assert_eq!(budget.gossip(later, 3 << 19), Duration::from_millis(125));
        assert_eq!(
            budget.gossip(later + Duration::from_secs(1), (1 << 18) + (1 << 20)),
            Duration::from_secs(4)
        );
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn whoever_asks_again_at_once_is_answered_ever_later() {
        let start = Instant::now();
        let after = |ms: u64| start + Duration::from_millis(ms);
        let limits = LimitSettings {
            streams: 1,
            calls: 1,
            views: 4096,
            relays: 1,
            relayed_rate: 1000,
        };
        let budget = PeerBudget::new(start, "dc3", limits);
        let permits = budget.call(start, false);
        let refused = |times: usize| {
            (0..times)
                .filter(|_| budget.call(start, false).is_err())
                .count()
        };
        let busy = (refused(1000), budget.refusal_delay(start));
        assert_eq!(
            busy,
            (1000, Duration::ZERO),
            "a datacenter that is busy is told so"
        );
        assert_eq!(
            (refused(100), budget.refusal_delay(start)),
            (100, Duration::from_millis(100))
        );
        assert_eq!(budget.refusal_delay(after(100)), Duration::ZERO);
        assert_eq!(
            (refused(9000), budget.refusal_delay(after(100))),
            (9000, MAX_REFUSAL_DELAY),
            "it is heard again"
        );

        drop(permits);
        // Views that change all the time are delayed.
        assert_eq!(
            (0..40_000)
                .take_while(|_| budget.view_delay(start).is_zero())
                .count(),
            64
        );

        // After a rest they may change twice as often for a while.
        let all_written = |ms: u64| (0..15).all(|_| budget.view_delay(after(ms)).is_zero());
        assert!((1..=4500).all(all_written));
        assert!(!(4501..=5500).all(all_written));

        // Frames with invalid signatures are delayed: 16 of them cost as much as a quarter of a
        // megabyte.
        let frame = || budget.gossip(start, 1000);
        assert_eq!([frame(), frame()], [Duration::ZERO; 2]);
        (0..8).for_each(|_| budget.charge_invalid_signatures(start, 16));
        assert!((200..300).contains(&frame().as_millis()));

        (0..800).for_each(|_| budget.charge_invalid_signatures(start, 16));
        assert_eq!(frame(), MAX_GOSSIP_DELAY);
        // So are further requests after connectivity checks that were refused: 64 of them cost a
        // megabyte.
        let requester = PeerBudget::new(start, "dc4", limits);
        (0..128).for_each(|_| requester.charge_refused_check(start));
        assert!((250..260).contains(&requester.gossip(start, 20).as_millis()));

        // A datacenter that may have few views may change them as seldom.
        let few = PeerBudget::new(start, "dc5", LimitSettings { views: 4, ..limits });
        assert_eq!(
            (0..100).map(|_| few.view_delay(start)).max(),
            Some(Duration::from_millis(8500))
        );

        // Links are replaced only as often as certificates may change.
        assert_eq!(
            (0..1000).filter(|_| budget.take_renewal(start)).count(),
            256
        );
        assert!(budget.take_renewal(after(1000)) && !budget.take_renewal(after(1000)));

        // Handshakes with an address that had too many links are delayed.
        let (slowed, [greedy, other]) = (
            SlowedAddresses::default(),
            [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from),
        );
        assert_eq!(slowed.delay(start, greedy), Duration::ZERO);
        slowed.refused(start, greedy);
        assert_eq!(
            [0, 0, 600].map(|ms| slowed.delay(after(ms), greedy).as_millis()),
            [250, 500, 150]
        );
        assert!((0..100).all(|_| slowed.delay(start, greedy) <= MAX_HANDSHAKE_DELAY));
        assert_eq!(slowed.delay(start, other), Duration::ZERO);
        assert_eq!(
            slowed.delay(start + SLOWDOWN_DURATION, greedy),
            Duration::ZERO
        );
    }
}
