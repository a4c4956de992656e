//! Events of a remote topic: the last complete snapshot and the changes since. Has no clock and no
//! tasks.

use bytes::Bytes;
use tonic::Status;

use super::wire::{Event, WireError};

/// Bytes of changes from which a new snapshot is worthwhile.
const MIN_CHANGE_BYTES: usize = 64 << 10;

/// Position of a subscriber in the kept events.
#[derive(Debug, Clone, Copy, Default)]
pub struct Position {
    /// Number of the log, from 1.
    log: u64,
    /// Events of it that were returned.
    delivered: usize,
    /// Whether the subscriber has reached the end of that log.
    caught_up: bool,
    beats: u64,
}

/// Next item for a subscriber.
#[derive(Debug)]
pub enum Next {
    /// An event.
    Event {
        /// Its bytes as received.
        bytes: Bytes,
        /// Value for the event's field `complete`; `None`: unchanged. All kept events form one
        /// snapshot for a new subscriber, which must not take the old snapshot for the current
        /// content.
        complete: Option<bool>,
    },
    /// Nothing new.
    Wait,
    /// The view has ended.
    End(Status),
}

/// The events of a topic.
#[derive(Debug, Default)]
pub struct Topic {
    /// Number of the current log; subscribers of an older one start again.
    count: u64,
    /// Events, and whether each completes a snapshot.
    log: Vec<(Bytes, bool)>,
    bytes: usize,
    /// Size of the snapshot at the start of the log, in bytes, once it is complete.
    snapshot: Option<usize>,
    /// A newer snapshot that is still incomplete.
    coming: Option<(Vec<(Bytes, bool)>, usize)>,
    heartbeat: Bytes,
    beats: u64,
    end: Option<Status>,
}

impl Topic {
    /// Adds the next event of the remote stream.
    pub fn take(&mut self, event: Event) -> Result<(), WireError> {
        let Event { mark, bytes } = event;
        if mark.heartbeat.is_some() {
            self.heartbeat = bytes;
            self.beats += 1;
            return Ok(());
        }
        if mark.reset {
            // An incomplete snapshot is discarded at once; a complete one is used until the next
            // one is complete.
            if self.snapshot.is_none() {
                self.begin(Vec::new(), 0);
                self.coming = None;
            } else {
                self.coming = Some((Vec::new(), 0));
            }
        }

        let len = bytes.len();
        match &mut self.coming {
            Some((log, size)) => {
                log.push((bytes, mark.complete));
                *size += len;
                if mark.complete
                    && let Some((log, size)) = self.coming.take()
                {
                    self.begin(log, size);
                    self.snapshot = Some(size);
                }
            }
            None if self.count == 0 => return Err(WireError::NoSnapshot),
            None => {
                self.log.push((bytes, mark.complete));
                self.bytes += len;
                if mark.complete && self.snapshot.is_none() {
                    self.snapshot = Some(self.bytes);
                }
            }
        }
        Ok(())
    }

    fn begin(&mut self, log: Vec<(Bytes, bool)>, bytes: usize) {
        self.count += 1;
        self.log = log;
        self.bytes = bytes;
        self.snapshot = None;
    }

    /// Notes that the remote stream was reopened: an incomplete snapshot is useless.
    pub fn reopened(&mut self) {
        self.coming = None;
    }

    /// Ends the view for all subscribers.
    pub fn finish(&mut self, status: Status) {
        self.end.get_or_insert(status);
    }

    /// Whether the view has ended.
    pub fn is_over(&self) -> bool {
        self.end.is_some()
    }

    /// Whether there is a complete snapshot.
    pub fn has_content(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Whether a newer snapshot is arriving, which subscribers do not get yet.
    pub fn is_renewing(&self) -> bool {
        self.coming.is_some()
    }

    /// Memory for events, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes + self.coming.as_ref().map_or(0, |(_, size)| *size)
    }

    /// Whether a new snapshot is worthwhile: it crosses the WAN with fewer bytes than the changes
    /// did.
    pub fn is_long(&self) -> bool {
        self.coming.is_none()
            && self
                .snapshot
                .is_some_and(|size| self.bytes > size + MIN_CHANGE_BYTES.max(size * 2))
    }

    /// Whether the log has grown too long without a new snapshot, so that the view must end.
    pub fn is_too_long(&self) -> bool {
        self.snapshot
            .is_some_and(|size| self.bytes > size + 8 * MIN_CHANGE_BYTES.max(size * 2))
    }

    /// Position of a new subscriber: before the snapshot, after the last heartbeat.
    pub fn subscribe(&self) -> Position {
        Position {
            beats: self.beats,
            ..Position::default()
        }
    }

    /// Returns the next item at a position.
    pub fn next(&self, position: &mut Position) -> Next {
        // All events are returned before the end.
        if position.log != self.count {
            position.log = self.count;
            position.delivered = 0;
            position.caught_up = false;
        }
        if let Some((bytes, says)) = self.log.get(position.delivered) {
            position.delivered += 1;
            let bytes = bytes.clone();
            if position.caught_up {
                return Next::Event {
                    bytes,
                    complete: None,
                };
            }
            let complete = self.has_content() && position.delivered == self.log.len();
            position.caught_up = complete;
            return Next::Event {
                bytes,
                complete: (complete != *says).then_some(complete),
            };
        }
        if let Some(status) = &self.end {
            return Next::End(status.clone());
        }
        if position.beats < self.beats {
            position.beats = self.beats;
            return Next::Event {
                bytes: self.heartbeat.clone(),
                complete: None,
            };
        }
        Next::Wait
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use causeway_proto::rejection::Reason;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::wire::EventFlags;
    use super::*;

    fn event(reset: bool, complete: bool, text: &str) -> Event {
        Event {
            mark: EventFlags {
                reset,
                complete,
                heartbeat: None,
            },
            bytes: Bytes::copy_from_slice(text.as_bytes()),
        }
    }
    fn beat() -> Event {
        Event {
            mark: EventFlags {
                reset: false,
                complete: false,
                heartbeat: Some(Duration::ZERO),
            },
            bytes: Bytes::from_static(b"beat"),
        }
    }
    fn all(topic: &Topic, position: &mut Position) -> Vec<String> {
        let mut out = Vec::new();
        loop {
            match topic.next(position) {
                Next::Event { bytes, complete } => {
                    let mark = complete.map_or("", |complete| if complete { "!" } else { "~" });
                    out.push(format!("{}{mark}", std::str::from_utf8(&bytes).unwrap()));
                }
                Next::Wait => return out,
                Next::End(status) => {
                    out.push(format!("end: {}", status.message()));
                    return out;
                }
            }
        }
    }

    #[test]
    fn who_comes_late_gets_the_same() {
        let mut t = Topic::default();
        let mut early = t.subscribe();
        assert!(all(&t, &mut early).is_empty());
        t.take(event(true, false, "a")).unwrap();
        assert_eq!(all(&t, &mut early), ["a"]);
        assert!(!t.has_content());
        t.take(event(false, true, "b")).unwrap();
        t.take(event(false, true, "+c")).unwrap();
        t.take(beat()).unwrap();
        let mut late = t.subscribe();
        assert_eq!(all(&t, &mut early), ["b~", "+c", "beat"]);
        assert_eq!(
            all(&t, &mut late),
            ["a", "b~", "+c"],
            "whole with the change, not before it"
        );
        t.take(event(false, true, "-c")).unwrap();
        t.finish(Reason::Unreachable.status("gone"));
        for position in [&mut early, &mut late] {
            assert_eq!(all(&t, position), ["-c", "end: gone"]);
        }
    }

    #[test]
    fn a_new_snapshot_takes_over_when_it_is_whole() {
        let mut t = Topic::default();
        t.take(event(true, true, "a")).unwrap();
        let mut quick = t.subscribe();
        let mut slow = t.subscribe();
        assert_eq!(all(&t, &mut quick), ["a"]);
        t.take(event(false, true, "+b")).unwrap();
        t.take(event(true, false, "A")).unwrap();
        assert_eq!(all(&t, &mut quick), ["+b"], "half of it is not shown");
        t.reopened();
        t.take(event(true, false, "A")).unwrap();
        t.take(event(false, true, "B")).unwrap();
        t.take(event(false, true, "+c")).unwrap();
        assert_eq!(all(&t, &mut quick), ["A", "B~", "+c"]);
        assert_eq!(
            all(&t, &mut slow),
            ["A", "B~", "+c"],
            "who is slow skips what is over"
        );
        assert_eq!(t.bytes(), 4);
    }

    #[test]
    fn half_a_first_snapshot_is_forgotten() {
        let mut t = Topic::default();
        assert_eq!(t.take(event(false, true, "x")), Err(WireError::NoSnapshot));
        let mut position = t.subscribe();
        t.take(event(true, false, "a")).unwrap();
        assert_eq!(all(&t, &mut position), ["a"]);
        t.reopened();
        t.take(event(true, true, "A")).unwrap();
        assert_eq!(all(&t, &mut position), ["A"]);
    }

    #[test]
    fn a_long_log_wants_a_new_snapshot() {
        let mut t = Topic::default();
        t.take(event(true, true, &"s".repeat(1000))).unwrap();
        let change = "c".repeat(1000);
        let mut taken = 0;
        while !t.is_long() {
            t.take(event(false, true, &change)).unwrap();
            taken += 1;
        }
        assert_eq!(taken, MIN_CHANGE_BYTES / 1000 + 1);
        assert!(!t.is_too_long());
        t.take(event(true, false, "s")).unwrap();
        assert!(!t.is_long(), "one is coming");
        t.take(event(false, true, "s")).unwrap();
        assert!(!t.is_long() && t.bytes() == 2);
    }

    /// Subscribers of any speed end with the same content as one that received every event,
    /// whatever the stream did.
    #[test]
    fn everybody_ends_with_the_same_content() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut t = Topic::default();
            let mut truth = BTreeSet::new();
            let mut others: Vec<(Position, BTreeSet<String>, BTreeSet<String>)> = Vec::new();

            // An event adds a key; a snapshot sets all keys.
            let apply =
                |content: &mut BTreeSet<String>, building: &mut BTreeSet<String>, text: &str| {
                    let (kind, keys) = text.split_at(1);
                    let keys = keys.split(',').filter(|k| !k.is_empty()).map(str::to_owned);
                    match kind {
                        "r" => *building = keys.collect(),
                        "R" => *content = keys.collect(),
                        "m" => building.extend(keys),
                        "C" => {
                            building.extend(keys);
                            *content = std::mem::take(building);
                        }
                        "+" => content.extend(keys),
                        _ => keys.for_each(|k| _ = content.remove(&k)),
                    }
                };

            for step in 0..rng.random_range(1..120) {
                let key = format!("{}", rng.random_range(0..9));
                match rng.random_range(0..10) {
                    0 if step > 0 => {
                        t.reopened();
                        let keys: Vec<&str> = truth.iter().map(String::as_str).collect();
                        let (one, two) = keys.split_at(keys.len() / 2);
                        t.take(event(true, false, &format!("r{}", one.join(","))))
                            .unwrap();
                        // Sometimes cut off in the middle.
                        if rng.random_bool(0.7) {
                            t.take(event(false, true, &format!("C{}", two.join(","))))
                                .unwrap();
                        } else {
                            t.reopened();
                            t.take(event(true, true, &format!("R{}", keys.join(","))))
                                .unwrap();
                        }
                    }
                    _ if step == 0 => t.take(event(true, true, "R")).unwrap(),
                    1..6 => {
                        truth.insert(key.clone());
                        t.take(event(false, true, &format!("+{key}"))).unwrap();
                    }
                    6..9 => {
                        truth.remove(&key);
                        t.take(event(false, true, &format!("-{key}"))).unwrap();
                    }
                    _ => t.take(beat()).unwrap(),
                }

                if rng.random_bool(0.2) {
                    others.push((t.subscribe(), BTreeSet::new(), BTreeSet::new()));
                }
                let count = others.len();
                if let Some((position, content, building)) =
                    others.get_mut(rng.random_range(0..count.max(1)))
                {
                    for _ in 0..rng.random_range(0..4) {
                        if let Next::Event { bytes, .. } = t.next(position)
                            && *bytes != *b"beat"
                        {
                            apply(content, building, std::str::from_utf8(&bytes).unwrap());
                        }
                    }
                }
            }

            for (position, content, building) in &mut others {
                for text in all(&t, position).iter().filter(|t| *t != "beat") {
                    apply(content, building, text.trim_end_matches(['~', '!']));
                }
                assert_eq!(*content, truth, "seed {seed}");
            }
        }
    }
}
