//! A model of Raft: terms, quorums, linearizable reads, log compaction, and disks that lose
//! unsynced writes. In `tests/federation` it replaces openraft, which cannot be advanced step by
//! step. The server's tests compare it with openraft.
//!
//! Time and randomness are arguments.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// Interval of a leader's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Election timeout; up to twice as long at random.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// Duration of a leader's lease.
pub const LEASE_DURATION: Duration = Duration::from_millis(400);
/// Entries in one message.
const MAX_BATCH_ENTRIES: usize = 32;

/// Known bugs of other implementations, which can be put into the model to show that the simulation
/// finds them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// The response to one message also acknowledges the next one, which may never have arrived
    /// (openraft 0.10.0-alpha.37 with several in flight).
    LateAnswer,
    /// Writes are acknowledged before they are synced.
    NoSync,
    /// A leader reads by its lease, without a quorum, also after it was paused or cut off.
    Lease,
    /// A server that lost its disk keeps its identity.
    LostLog,
}

impl Flaw {
    pub const ALL: [Self; 4] = [Self::LateAnswer, Self::NoSync, Self::Lease, Self::LostLog];
}

/// Cluster membership, by server ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    pub voters: BTreeSet<usize>,
    /// Receive the log, but do not vote.
    pub learners: BTreeSet<usize>,
}

/// An entry of the log. A leader's first one has no command.
#[derive(Debug)]
pub struct Entry<C> {
    pub term: u64,
    pub command: Option<Rc<C>>,
    /// Membership from this entry on.
    members: Option<Rc<Members>>,
}

impl<C> Entry<C> {
    /// An entry without a command.
    pub fn blank(term: u64) -> Self {
        Self {
            term,
            command: None,
            members: None,
        }
    }
}

impl<C> Clone for Entry<C> {
    fn clone(&self) -> Self {
        Self {
            term: self.term,
            command: self.command.clone(),
            members: self.members.clone(),
        }
    }
}

/// State of the log up to an entry.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub index: u64,
    pub term: u64,
    pub state: Rc<Vec<u8>>,
    members: Rc<Members>,
}

/// Everything that a server persists.
#[derive(Debug)]
pub struct Image<C> {
    term: u64,
    voted: Option<usize>,
    pub base: Snapshot,
    log: Vec<Entry<C>>,
}

impl<C> Clone for Image<C> {
    fn clone(&self) -> Self {
        Self {
            term: self.term,
            voted: self.voted,
            base: self.base.clone(),
            log: self.log.clone(),
        }
    }
}

impl<C> Default for Image<C> {
    fn default() -> Self {
        Self {
            term: 0,
            voted: None,
            base: Snapshot::default(),
            log: Vec::new(),
        }
    }
}

impl<C> Image<C> {
    /// A disk in this term, with a snapshot up to this index and term, and then blank entries of
    /// these terms.
    pub fn of(term: u64, base: (u64, u64), terms: &[u64], voters: BTreeSet<usize>) -> Self {
        let members = Rc::new(Members {
            voters,
            ..Members::default()
        });
        let base = Snapshot {
            index: base.0,
            term: base.1,
            members,
            ..Snapshot::default()
        };
        Self {
            term,
            voted: None,
            base,
            log: terms.iter().copied().map(Entry::blank).collect(),
        }
    }

    fn last(&self) -> u64 {
        self.base.index + self.log.len() as u64
    }

    fn entry(&self, index: u64) -> Option<&Entry<C>> {
        self.log
            .get(usize::try_from(index.checked_sub(self.base.index + 1)?).ok()?)
    }

    /// `None`: the entry is compacted, or does not exist yet.
    fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            Some(self.base.term)
        } else {
            self.entry(index).map(|entry| entry.term)
        }
    }

    /// Membership after this entry, and the entry that set it.
    fn members_at(&self, index: u64) -> (u64, Rc<Members>) {
        let until = usize::try_from(index.saturating_sub(self.base.index))
            .unwrap_or(usize::MAX)
            .min(self.log.len());
        let last = self.log[..until].iter().enumerate().rev();
        let mut last = last.filter_map(|(n, entry)| {
            Some((self.base.index + 1 + n as u64, entry.members.clone()?))
        });
        last.next()
            .unwrap_or_else(|| (self.base.index, Rc::clone(&self.base.members)))
    }

    /// Removes all entries after this one.
    fn truncate(&mut self, index: u64) {
        self.log
            .truncate(usize::try_from(index.saturating_sub(self.base.index)).unwrap_or(usize::MAX));
    }
}

#[derive(Debug)]
pub enum Message<C> {
    /// Requests a vote; `last`: term and index of the candidate's last entry.
    Candidate {
        last: (u64, u64),
    },
    Vote,
    /// `before`: index and term of the entry before these. `sent`: by the leader's clock.
    /// `committed`: `None` while the leader does not know. `dated`: the time of sending that it
    /// states, which is that of its last quorum once its lease has expired.
    Append {
        before: (u64, u64),
        entries: Vec<Entry<C>>,
        committed: Option<u64>,
        round: u64,
        sent: Duration,
        dated: Duration,
    },
    /// `matches`: the log equals the leader's up to `index`; otherwise it differs and ends there.
    /// `round` and `sent`: of the request.
    Appended {
        matches: bool,
        index: u64,
        round: u64,
        sent: Option<Duration>,
    },
    Install {
        snapshot: Snapshot,
        round: u64,
        sent: Duration,
    },
}

impl<C> Clone for Message<C> {
    fn clone(&self) -> Self {
        match self {
            Self::Candidate { last } => Self::Candidate { last: *last },
            Self::Vote => Self::Vote,
            Self::Append {
                before,
                entries,
                committed,
                round,
                sent,
                dated,
            } => Self::Append {
                before: *before,
                entries: entries.clone(),
                committed: *committed,
                round: *round,
                sent: *sent,
                dated: *dated,
            },
            Self::Appended {
                matches,
                index,
                round,
                sent,
            } => Self::Appended {
                matches: *matches,
                index: *index,
                round: *round,
                sent: *sent,
            },
            Self::Install {
                snapshot,
                round,
                sent,
            } => Self::Install {
                snapshot: snapshot.clone(),
                round: *round,
                sent: *sent,
            },
        }
    }
}

/// A message with its sender's term.
pub type Envelope<C> = (u64, Message<C>);

/// What the caller has to do.
pub enum Effect<C> {
    Send(usize, Envelope<C>),
    /// Sync the disk, then call [`Raft::synced`].
    Sync(u64),
    Apply(u64, Entry<C>),
    Restore(Snapshot),
    /// The store has everything that this read must see.
    Readable(u64),
    /// A message of the current leader was accepted.
    Heard {
        leader: (u64, usize),
        sent: Duration,
        committed: Option<u64>,
    },
}

struct Follower {
    next: u64,
    matched: u64,
    round: u64,
    /// When the last request was sent that it has answered.
    acknowledged_request: Option<Duration>,
}

enum Role {
    Follower,
    /// Servers that voted for it.
    Candidate(BTreeSet<usize>),
    Leader {
        followers: BTreeMap<usize, Follower>,
        own: u64,
        since: u64,
    },
}

/// Actions that wait for a sync.
enum Waiting<C> {
    Send(usize, Envelope<C>),
    /// The leader's own log is synced up to here.
    Own(u64),
}

pub struct Raft<C> {
    id: usize,
    /// Current membership, and the index of the entry that set it.
    members: (u64, Rc<Members>),
    disk: Image<C>,
    /// Possible disk contents after a crash: the last synced state, then each write since.
    written: VecDeque<(u64, Image<C>)>,
    writes: u64,
    syncing: bool,
    waiting: VecDeque<(u64, Waiting<C>)>,
    role: Role,
    committed: u64,
    /// Up to where its log is known to equal that of the current leader, and the highest commit
    /// index that a leader has told it.
    matched: u64,
    leader_commit: u64,
    applied: u64,
    due: Duration,
    round: u64,
    /// Pending reads: number, round that must be acknowledged, entry that must be applied.
    reads: Vec<(u64, u64, u64)>,
    effects: Vec<Effect<C>>,
    flaw: Option<Flaw>,
}

impl<C> Raft<C> {
    /// Starts a server from its disk. The store must already contain the disk's snapshot.
    pub fn new(id: usize, disk: Image<C>, now: Duration, random: f64) -> Self {
        Self {
            id,
            members: disk.members_at(disk.last()),
            written: VecDeque::from([(0, disk.clone())]),
            writes: 0,
            syncing: false,
            waiting: VecDeque::new(),
            role: Role::Follower,
            committed: disk.base.index,
            matched: 0,
            leader_commit: 0,
            applied: disk.base.index,
            disk,
            due: now + ELECTION_TIMEOUT.mul_f64(1.0 + random),
            round: 0,
            reads: Vec::new(),
            effects: Vec::new(),
            flaw: None,
        }
    }

    /// Puts a bug into the model.
    pub fn with(mut self, flaw: Option<Flaw>) -> Self {
        self.flaw = flaw;
        self
    }

    /// Gives it what a follower knows beside its disk: what it has committed and applied,
    /// [`Self::matched`] and [`Self::leader_commit`].
    pub fn with_progress(mut self, committed: u64, matched: u64, leader_commit: u64) -> Self {
        self.committed = self.committed.max(committed);
        (self.applied, self.matched, self.leader_commit) = (self.committed, matched, leader_commit);
        self
    }

    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// Terms of the entries after the snapshot.
    pub fn terms(&self) -> Vec<u64> {
        self.disk.log.iter().map(|entry| entry.term).collect()
    }

    /// The disk after a crash: it has any number of the unsynced writes, the last one possibly in
    /// part.
    pub fn crash(&self, random: f64) -> Image<C> {
        if self.flaw == Some(Flaw::LostLog) {
            let base = Snapshot {
                members: Rc::clone(&self.members.1),
                ..Snapshot::default()
            };
            return Image {
                base,
                ..Image::default()
            };
        }
        let place = random * self.written.len() as f64;
        let n = (place as usize).min(self.written.len() - 1);
        let mut image = self.written[n].1.clone();
        if let Some(before) = n.checked_sub(1).map(|n| &self.written[n].1)
            && image.base.index == before.base.index
            && image.last() > before.last()
        {
            let torn = ((image.last() - before.last()) as f64 * (place - n as f64)) as u64;
            image.truncate(before.last() + 1 + torn);
        }
        image
    }

    pub fn id(&self) -> usize {
        self.id
    }

    pub fn term(&self) -> u64 {
        self.disk.term
    }

    /// Index of the last entry in its log.
    pub fn last(&self) -> u64 {
        self.disk.last()
    }

    /// Membership as this server knows it.
    pub fn members(&self) -> &Members {
        &self.members.1
    }

    /// Replication progress of each follower, at the leader.
    pub fn matched(&self) -> impl Iterator<Item = (usize, u64)> {
        let followers = match &self.role {
            Role::Leader { followers, .. } => Some(followers),
            _ => None,
        };
        followers
            .into_iter()
            .flatten()
            .filter(|(_, it)| it.matched > 0)
            .map(|(id, it)| (*id, it.matched))
    }

    /// Bootstraps a cluster of these servers, which include this one.
    pub fn bootstrap(&mut self, now: Duration, voters: BTreeSet<usize>) {
        assert_eq!(
            self.disk.last(),
            0,
            "server {} begins a cluster, and is in one",
            self.id
        );
        let members = Members {
            voters,
            ..Members::default()
        };
        self.disk.log.push(Entry {
            term: 0,
            command: None,
            members: Some(Rc::new(members)),
        });
        self.write();
        self.due = now;
    }

    /// Whether the membership that this server knows is committed.
    pub fn is_agreed(&self) -> bool {
        self.members.0 <= self.committed
    }

    /// Changes the membership, by one voter and one change at a time. Returns whether the change
    /// was started.
    pub fn change(&mut self, now: Duration, members: Members) -> bool {
        if !self.is_ready() || !self.is_agreed() {
            return false;
        }
        let changed = self
            .members
            .1
            .voters
            .symmetric_difference(&members.voters)
            .count();
        assert!(changed <= 1, "{changed} voters change at a time");
        self.append(None, Some(members));
        self.replicate(now);
        true
    }

    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Whether this server leads, and has applied everything that earlier leaders committed.
    pub fn is_ready(&self) -> bool {
        matches!(&self.role, Role::Leader { since, .. } if self.applied >= *since)
    }

    /// Time since a leader sent what a quorum has acknowledged, as `last_quorum_acked` of openraft.
    /// `None` on followers, and while the store of a new leader may lack what earlier ones
    /// committed.
    pub fn since_quorum_contact(&self, now: Duration) -> Option<Duration> {
        let Role::Leader { followers, .. } = &self.role else {
            return None;
        };
        let acknowledged_request = self
            .reached(
                followers,
                |follower| follower.acknowledged_request,
                Some(now),
            )
            .filter(|_| self.is_ready())?;
        Some(now.saturating_sub(acknowledged_request))
    }

    /// Entries in the log after the snapshot.
    pub fn log_length(&self) -> usize {
        self.disk.log.len()
    }

    pub fn wakeup(&self) -> Duration {
        self.due
    }

    pub fn effects(&mut self) -> Vec<Effect<C>> {
        std::mem::take(&mut self.effects)
    }

    fn quorum(&self) -> usize {
        self.members.1.voters.len() / 2 + 1
    }

    /// The highest value that a quorum has reached; `own`: this server's value.
    fn reached<T: Ord + Copy + Default>(
        &self,
        followers: &BTreeMap<usize, Follower>,
        read_field: fn(&Follower) -> T,
        own: T,
    ) -> T {
        let reached = |id: &usize| {
            if *id == self.id {
                own
            } else {
                followers.get(id).map(read_field).unwrap_or_default()
            }
        };
        let mut all: Vec<T> = self.members.1.voters.iter().map(reached).collect();
        all.sort_unstable_by(|a, b| b.cmp(a));
        all[self.quorum() - 1]
    }

    /// All other members.
    fn others(&self) -> Vec<usize> {
        let Members { voters, learners } = &*self.members.1;
        voters
            .union(learners)
            .copied()
            .filter(|other| *other != self.id)
            .collect()
    }

    /// Records a write to the disk.
    fn write(&mut self) {
        self.members = self.disk.members_at(self.disk.last());
        self.writes += 1;
        self.written.push_back((self.writes, self.disk.clone()));
        self.sync();
    }

    fn sync(&mut self) {
        if !self.syncing && self.written.len() > 1 {
            self.syncing = true;
            self.effects.push(Effect::Sync(self.writes));
        }
    }

    /// All writes up to this one are synced.
    pub fn synced(&mut self, write: u64) {
        self.syncing = false;
        while self.written.len() > 1 && self.written[1].0 <= write {
            self.written.pop_front();
        }
        self.release_waiting(write);
        self.sync();
    }

    /// Runs the actions that waited for this write.
    fn release_waiting(&mut self, write: u64) {
        while self
            .waiting
            .front()
            .is_some_and(|(after, _)| *after <= write)
        {
            match self.waiting.pop_front() {
                Some((_, Waiting::Send(to, letter))) => self.effects.push(Effect::Send(to, letter)),
                Some((_, Waiting::Own(index))) => {
                    if let Role::Leader { own, .. } = &mut self.role {
                        *own = index.max(*own);
                    }
                    self.commit();
                }
                None => {}
            }
        }
    }

    /// Runs an action once all writes so far are synced.
    fn after_sync(&mut self, what: Waiting<C>) {
        self.waiting.push_back((self.writes, what));
        if self.written.len() == 1 || self.flaw == Some(Flaw::NoSync) {
            self.release_waiting(self.writes);
        }
    }

    fn send(&mut self, to: usize, message: Message<C>) {
        let letter = (self.disk.term, message);
        self.after_sync(Waiting::Send(to, letter));
    }

    fn follow(&mut self, term: u64) {
        if term > self.disk.term {
            (self.disk.term, self.disk.voted, self.matched) = (term, None, 0);
            self.write();
        }
        self.role = Role::Follower;
        self.reads.clear();
        self.waiting
            .retain(|(_, what)| matches!(what, Waiting::Send(..)));
    }

    pub fn tick(&mut self, now: Duration, random: f64) {
        if now < self.due {
            return;
        }
        if self.leads() {
            self.due = now + HEARTBEAT_INTERVAL;
            return self.replicate(now);
        }
        self.due = now + ELECTION_TIMEOUT.mul_f64(1.0 + random);
        if !self.members.1.voters.contains(&self.id) {
            return;
        }
        self.follow(self.disk.term + 1);
        self.disk.voted = Some(self.id);
        self.write();
        self.role = Role::Candidate(BTreeSet::from([self.id]));
        let last = (
            self.disk.term_at(self.disk.last()).unwrap_or_default(),
            self.disk.last(),
        );
        let own = self.id;
        let members = Rc::clone(&self.members.1);
        for other in members.voters.iter().copied().filter(|other| *other != own) {
            self.send(other, Message::Candidate { last });
        }
        self.elected(now);
    }

    fn elected(&mut self, now: Duration) {
        if !matches!(&self.role, Role::Candidate(votes) if votes.len() >= self.quorum()) {
            return;
        }
        self.role = Role::Leader {
            followers: BTreeMap::new(),
            own: 0,
            since: self.disk.last() + 1,
        };
        self.append(None, None);
        self.due = now + HEARTBEAT_INTERVAL;
        self.replicate(now);
    }

    fn append(&mut self, command: Option<Rc<C>>, members: Option<Members>) -> (u64, u64) {
        self.disk.log.push(Entry {
            term: self.disk.term,
            command,
            members: members.map(Rc::new),
        });
        self.write();
        let index = self.disk.last();
        self.after_sync(Waiting::Own(index));
        (self.disk.term, index)
    }

    /// Appends a command at the leader. Returns its term and index.
    pub fn propose(&mut self, now: Duration, command: Rc<C>) -> Option<(u64, u64)> {
        if !self.leads() {
            return None;
        }
        let place = self.append(Some(command), None);
        self.replicate(now);
        Some(place)
    }

    /// Confirms the leadership with a quorum; [`Effect::Readable`] follows once the store has
    /// everything acknowledged before. Returns whether this server leads.
    pub fn read(&mut self, now: Duration, number: u64) -> bool {
        let Role::Leader { since, .. } = &self.role else {
            return false;
        };
        // A leader knows what earlier ones committed once an entry of its own is committed.
        let index = self.committed.max(*since);
        if self.flaw == Some(Flaw::Lease) && self.applied >= index {
            self.effects.push(Effect::Readable(number));
            return true;
        }
        self.round += 1;
        self.reads.push((number, self.round, index));
        self.replicate(now);
        true
    }

    /// Sends each follower the entries that it lacks.
    fn replicate(&mut self, now: Duration) {
        let others = self.others();
        let next = self.disk.last();
        let dated = now
            - self
                .since_quorum_contact(now)
                .filter(|silence| *silence >= LEASE_DURATION)
                .unwrap_or_default();
        let Role::Leader {
            followers, since, ..
        } = &mut self.role
        else {
            return;
        };
        followers.retain(|id, _| others.contains(id));
        for id in others {
            followers.entry(id).or_insert(Follower {
                next,
                matched: 0,
                round: 0,
                acknowledged_request: None,
            });
        }
        let disk = &self.disk;
        let round = self.round;
        let committed = (self.committed >= *since).then_some(self.committed);
        let letter = |(to, follower): (&usize, &Follower)| {
            let before = follower.next - 1;
            let message = match disk.term_at(before) {
                Some(term) => {
                    let entries = (follower.next..=disk.last())
                        .take(MAX_BATCH_ENTRIES)
                        .filter_map(|index| disk.entry(index).cloned());
                    let entries = entries.collect();
                    Message::Append {
                        before: (before, term),
                        entries,
                        committed,
                        round,
                        sent: now,
                        dated,
                    }
                }
                None => Message::Install {
                    snapshot: disk.base.clone(),
                    round,
                    sent: now,
                },
            };
            Effect::Send(*to, (disk.term, message))
        };

        // Sent before the leader's own sync: its disk counts towards the quorum only afterwards.
        let letters: Vec<_> = followers.iter().map(letter).collect();
        self.effects.extend(letters);
    }

    pub fn handle(
        &mut self,
        now: Duration,
        from: usize,
        (term, message): Envelope<C>,
        random: f64,
    ) {
        if term < self.disk.term {
            // A sender with an old term learns of the new one, and nothing else.
            if matches!(
                message,
                Message::Append { .. } | Message::Install { .. } | Message::Candidate { .. }
            ) {
                self.send(
                    from,
                    Message::Appended {
                        matches: false,
                        index: self.disk.last(),
                        round: 0,
                        sent: None,
                    },
                );
            }
            return;
        }

        if term > self.disk.term {
            self.follow(term);
        }
        match message {
            Message::Candidate { last } => {
                let own = (
                    self.disk.term_at(self.disk.last()).unwrap_or_default(),
                    self.disk.last(),
                );
                if last >= own && self.disk.voted.is_none_or(|voted| voted == from) {
                    if self.disk.voted.is_none() {
                        self.disk.voted = Some(from);
                        self.write();
                    }
                    self.due = now + ELECTION_TIMEOUT.mul_f64(1.0 + random);
                    self.send(from, Message::Vote);
                }
            }
            Message::Vote => {
                if let Role::Candidate(votes) = &mut self.role {
                    votes.insert(from);
                    self.elected(now);
                }
            }
            Message::Append {
                before,
                entries,
                committed,
                round,
                sent,
                dated,
            } => {
                self.reset_election_timer(now, random);
                let (matches, index) = self.take(before, entries);
                self.leader_commit = self.leader_commit.max(committed.unwrap_or_default());
                self.committed = self.committed.max(self.leader_commit.min(self.matched));
                self.apply();
                if matches {
                    self.effects.push(Effect::Heard {
                        leader: (term, from),
                        sent: dated,
                        committed,
                    });
                }
                self.send(
                    from,
                    Message::Appended {
                        matches,
                        index,
                        round,
                        sent: Some(sent),
                    },
                );
            }
            Message::Install {
                snapshot,
                round,
                sent,
            } => {
                self.reset_election_timer(now, random);
                let index = snapshot.index;
                if index > self.committed {
                    let rest = if self.disk.term_at(index) == Some(snapshot.term) {
                        (index + 1..=self.disk.last())
                            .filter_map(|index| self.disk.entry(index).cloned())
                            .collect()
                    } else {
                        Vec::new()
                    };
                    (self.disk.base, self.disk.log) = (snapshot.clone(), rest);
                    (self.committed, self.applied) = (index, index);
                    self.write();
                    self.effects.push(Effect::Restore(snapshot));
                }
                self.send(
                    from,
                    Message::Appended {
                        matches: true,
                        index,
                        round,
                        sent: Some(sent),
                    },
                );
            }
            Message::Appended {
                matches,
                index,
                round,
                sent,
            } => {
                let is_late =
                    self.flaw == Some(Flaw::LateAnswer) && matches && index == self.disk.last();
                let round = if is_late { self.round } else { round };
                let Role::Leader { followers, .. } = &mut self.role else {
                    return;
                };
                let Some(follower) = followers.get_mut(&from) else {
                    return;
                };
                follower.round = follower.round.max(round);
                follower.acknowledged_request = follower.acknowledged_request.max(sent);
                if matches {
                    follower.matched = follower.matched.max(index);
                    follower.next = follower.next.max(follower.matched + 1);
                } else {
                    follower.next = (index + 1).min(follower.next - 1).max(follower.matched + 1);
                }
                let lacks = follower.next <= self.disk.last();
                self.commit();
                self.answer_reads();
                if lacks && !matches {
                    self.replicate(now);
                }
            }
        }
    }

    /// The leader of the current term is alive.
    fn reset_election_timer(&mut self, now: Duration, random: f64) {
        self.role = Role::Follower;
        self.due = now + ELECTION_TIMEOUT.mul_f64(1.0 + random);
    }

    /// Appends entries. Returns whether the log now equals the leader's, and up to which index.
    fn take(&mut self, before: (u64, u64), entries: Vec<Entry<C>>) -> (bool, u64) {
        if before.0 >= self.disk.base.index && self.disk.term_at(before.0) != Some(before.1) {
            // As in openraft, the entry that differs is removed at once.
            if before.0 <= self.disk.last() {
                assert!(
                    before.0 > self.committed,
                    "the model takes back entry {}, which is committed",
                    before.0
                );
                self.disk.truncate(before.0 - 1);
                self.write();
            }
            return (false, self.disk.last().min(before.0.saturating_sub(1)));
        }

        let mut index = before.0;
        let mut wrote = false;
        for entry in entries {
            index += 1;
            // Entries in the snapshot were committed and are equal.
            if index <= self.disk.base.index || self.disk.term_at(index) == Some(entry.term) {
                continue;
            }
            assert!(
                index > self.committed,
                "the model takes back entry {index}, which is committed"
            );
            self.disk.truncate(index - 1);
            self.disk.log.push(entry);
            wrote = true;
        }

        if wrote {
            self.write();
        }
        self.matched = self.matched.max(index);
        (true, index)
    }

    /// Commits what a quorum has synced.
    fn commit(&mut self) {
        let Role::Leader {
            followers,
            own,
            since,
        } = &self.role
        else {
            return;
        };
        let index = self.reached(followers, |follower| follower.matched, *own);
        // Raft, section 5.4.2: entries of earlier terms are committed only together with one of
        // this term.
        if index >= *since && index > self.committed {
            self.committed = index;
            self.apply();
            self.answer_reads();
        }
    }

    fn apply(&mut self) {
        while self.applied < self.committed {
            let Some(entry) = self.disk.entry(self.applied + 1).cloned() else {
                return;
            };
            self.applied += 1;
            self.effects.push(Effect::Apply(self.applied, entry));
        }
    }

    fn answer_reads(&mut self) {
        let Role::Leader { followers, .. } = &self.role else {
            return;
        };
        let acknowledged_request = self.reached(followers, |follower| follower.round, self.round);
        let applied = self.applied;
        let effects = &mut self.effects;
        self.reads.retain(|(number, round, index)| {
            let waits = *round > acknowledged_request || *index > applied;
            if !waits {
                effects.push(Effect::Readable(*number));
            }
            waits
        });
    }

    /// Compacts the log to a snapshot of everything applied.
    pub fn compact(&mut self, state: Vec<u8>) {
        let index = self.applied;
        let Some(term) = self.disk.term_at(index) else {
            return;
        };
        let (_, members) = self.disk.members_at(index);
        let rest = (index + 1..=self.disk.last())
            .filter_map(|index| self.disk.entry(index).cloned())
            .collect();
        (self.disk.base, self.disk.log) = (
            Snapshot {
                index,
                term,
                state: Rc::new(state),
                members,
            },
            rest,
        );
        self.write();
    }
}
