//! Checks histories of locks and sessions: a lock has one holder, nobody acquires it during the
//! lock delay, and a renewed session lives for its TTL.
//!
//! [`linearizable`] judges complete histories, in which sessions end only by destruction.
//! [`exclusive`] handles sessions that may expire as well, by comparing the intervals in which each
//! holder certainly had the lock.

use std::collections::BTreeMap;

use super::search::{self, Model, OPEN, Op, Time, Verdict};

/// Number of a session; at most 64 for each lock.
pub type Session = u32;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    Create(Session),
    Renew(Session),
    Acquire(Session),
    Release(Session),
    Destroy(Session),
    /// Reads the holder.
    Holder,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Done(bool),
    /// The session does not exist.
    NoSession,
    Holder(Option<Session>),
    /// The server guarantees that nothing was done.
    Refused,
}

pub type Operation = Op<Call, Answer>;

/// One lock.
pub struct Lock;

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct State {
    holder: Option<Session>,
    /// Destroyed sessions, one bit each.
    dead: u64,
    /// A holder was destroyed, so a lock delay may be active. Its end is not modelled.
    delayed: bool,
}

impl State {
    fn is_dead(&self, session: Session) -> bool {
        self.dead & (1 << (session % 64)) != 0
    }
}

impl Model for Lock {
    type State = State;
    type Call = Call;
    type Answer = Answer;

    fn start() -> State {
        State::default()
    }

    fn step(state: &State, call: &Call, answer: Option<&Answer>) -> Option<State> {
        let same = || Some(state.clone());
        match (call, answer) {
            (_, Some(Answer::Refused)) => same(),
            (Call::Holder, Some(Answer::Holder(holder))) => {
                (state.holder == *holder).then(|| state.clone())
            }
            (Call::Acquire(session), answer) => {
                let free = state.holder.is_none_or(|holder| holder == *session);
                match answer {
                    Some(Answer::Done(true)) if state.is_dead(*session) || !free => None,
                    Some(Answer::Done(true)) => Some(State {
                        holder: Some(*session),
                        ..state.clone()
                    }),
                    Some(Answer::Done(false)) => (!free || state.delayed).then(|| state.clone()),
                    Some(_) => state.is_dead(*session).then(|| state.clone()),
                    None if free && !state.is_dead(*session) => Some(State {
                        holder: Some(*session),
                        ..state.clone()
                    }),
                    None => same(),
                }
            }
            (Call::Release(session), answer) => {
                let is_holder = state.holder == Some(*session);
                match answer {
                    Some(Answer::Done(done)) if *done != is_holder => None,
                    Some(Answer::NoSession) | Some(Answer::Holder(_)) => None,
                    _ if is_holder => Some(State {
                        holder: None,
                        ..state.clone()
                    }),
                    _ => same(),
                }
            }
            (Call::Destroy(session), _) => {
                let is_holder = state.holder == Some(*session);
                let holder = state.holder.filter(|_| !is_holder);
                let dead = state.dead | 1 << (session % 64);
                Some(State {
                    holder,
                    dead,
                    delayed: state.delayed || is_holder,
                })
            }
            (Call::Renew(session), Some(Answer::Done(true))) => {
                (!state.is_dead(*session)).then(|| state.clone())
            }
            (Call::Renew(session), Some(Answer::NoSession)) => {
                state.is_dead(*session).then(|| state.clone())
            }
            (Call::Create(_) | Call::Renew(_) | Call::Holder, _) => same(),
        }
    }
}

/// Judges the history of a lock whose sessions end only by destruction.
pub fn linearizable(history: &[Operation]) -> Result<(), String> {
    let is_reported = |op: &&Operation| {
        let unknown = op.answer.is_none()
            && matches!(op.call, Call::Holder | Call::Renew(_) | Call::Create(_));
        !unknown && op.answer != Some(Answer::Refused)
    };
    let mut history: Vec<Operation> = history.iter().filter(is_reported).cloned().collect();
    for op in history.iter_mut().filter(|op| op.answer.is_none()) {
        op.end = OPEN;
    }
    match search::check::<Lock>(&history) {
        Verdict::Linearizable => Ok(()),
        Verdict::Undecided => Err(format!(
            "not judged: too many orders of {} operations are possible",
            history.len()
        )),
        Verdict::Broken { order, stuck } => {
            let state = order.iter().fold(State::default(), |state, op| {
                Lock::step(&state, &history[*op].call, history[*op].answer.as_ref())
                    .unwrap_or(state)
            });
            let last: Vec<_> = order
                .iter()
                .rev()
                .take(8)
                .rev()
                .map(|op| &history[*op])
                .collect();
            Err(format!(
                "the lock is at {state:?} after {last:#?}, and this cannot come next: {:#?}",
                history[stuck]
            ))
        }
    }
}

/// An interval in which a session certainly held the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Hold {
    session: Session,
    /// Start of the acquisition.
    requested: Time,
    /// End of the acquisition.
    from: Time,
    until: Time,
}

/// A server's clock was moved forward.
#[derive(Debug, Clone, Copy)]
pub struct Jump {
    /// Start of the change.
    pub from: Time,
    /// End of the change.
    pub until: Time,
    /// Distance.
    pub by: Time,
}

/// Compares the intervals in which sessions certainly held the lock. `ttl`: a session lives for
/// this long after each acknowledged renewal; `None`: until it is destroyed. `delay`: nobody may
/// acquire the lock for this long after its holder was destroyed, by the leader's clock. Moving
/// that clock forward during a delay shortens it.
pub fn exclusive(
    history: &[Operation],
    ttl: Option<Time>,
    delay: Time,
    jumps: &[Jump],
) -> Result<usize, String> {
    let mut renewed: BTreeMap<Session, Vec<Time>> = BTreeMap::new();
    let mut ends: BTreeMap<Session, Vec<Time>> = BTreeMap::new();
    // Sessions destroyed while they certainly held the lock, with start and end of the destruction.
    let mut lost: Vec<(Session, Time, Time)> = Vec::new();
    for op in history {
        match (&op.call, &op.answer) {
            (Call::Create(session) | Call::Renew(session), Some(Answer::Done(true))) => {
                renewed.entry(*session).or_default().push(op.start);
            }
            // From the start of the request, whatever its outcome.
            (Call::Release(session) | Call::Destroy(session), answer)
                if *answer != Some(Answer::Refused) =>
            {
                ends.entry(*session).or_default().push(op.start);
            }
            _ => {}
        }
    }

    let alive_until = |session: Session, at: Time| {
        let Some(ttl) = ttl else { return OPEN };
        // Each renewal extends the life if the previous one had not expired.
        let mut until = 0;
        for start in renewed.get(&session).into_iter().flatten() {
            if until == 0 || *start <= until.max(at) {
                until = until.max(start + ttl);
            }
        }
        until
    };

    for op in history {
        let (Call::Renew(session) | Call::Acquire(session), Some(Answer::NoSession)) =
            (&op.call, &op.answer)
        else {
            continue;
        };
        let last = renewed
            .get(session)
            .into_iter()
            .flatten()
            .filter(|start| **start < op.start)
            .max();
        let until = last.map_or(0, |last| ttl.map_or(OPEN, |ttl| last + ttl));
        if op.end < until && ends_before(history, *session, op.end).is_none() {
            return Err(format!(
                "session {session} was alive until {until}, and was gone: {op:?}"
            ));
        }
    }

    let mut holds: Vec<Hold> = Vec::new();
    for op in history {
        let (Call::Acquire(session), Some(Answer::Done(true))) = (&op.call, &op.answer) else {
            continue;
        };
        let end = ends
            .get(session)
            .into_iter()
            .flatten()
            .filter(|end| **end >= op.start)
            .min()
            .copied()
            .unwrap_or(OPEN);
        let until = end.min(alive_until(*session, op.end));
        holds.push(Hold {
            session: *session,
            requested: op.start,
            from: op.end,
            until,
        });
    }

    for op in history {
        let (Call::Destroy(session), Some(Answer::Done(true))) = (&op.call, &op.answer) else {
            continue;
        };
        let alive = alive_until(*session, op.start) >= op.end;
        // Only this destruction ended the hold.
        if alive
            && holds
                .iter()
                .any(|h| h.session == *session && h.from <= op.start && h.until == op.start)
        {
            lost.push((*session, op.start, op.end));
        }
    }

    for (i, a) in holds.iter().enumerate() {
        for b in holds[i + 1..].iter().filter(|b| b.session != a.session) {
            let from = a.from.max(b.from);
            let until = a.until.min(b.until);
            // It was acquired, however briefly, while another session certainly held it.
            let within = |a: &Hold, b: &Hold| a.from <= b.requested && b.from <= a.until;
            if from < until || within(a, b) || within(b, a) {
                return Err(format!(
                    "two had the lock from {from} to {until}: {a:?} and {b:?}"
                ));
            }
        }
        for (session, requested, answered) in
            lost.iter().filter(|(session, ..)| *session != a.session)
        {
            let jumped = jumps
                .iter()
                .filter(|j| j.from <= a.from && j.until >= *requested)
                .map(|j| j.by)
                .sum();
            if a.requested > *answered && a.from < requested + delay.saturating_sub(jumped) {
                return Err(format!(
                    "session {session} lost the lock between {requested} and {answered}, and within its lock delay of {delay} had: {a:?}"
                ));
            }
        }
    }
    Ok(holds.len())
}

/// A request to destroy the session that started before `at`.
fn ends_before(history: &[Operation], session: Session, at: Time) -> Option<&Operation> {
    history.iter().find(|op| {
        op.call == Call::Destroy(session) && op.start <= at && op.answer != Some(Answer::Refused)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(start: Time, end: Time, call: Call, answer: Answer) -> Operation {
        Op {
            client: 0,
            start,
            end,
            call,
            answer: Some(answer),
        }
    }

    fn acquire(start: Time, end: Time, session: Session, got: bool) -> Operation {
        op(start, end, Call::Acquire(session), Answer::Done(got))
    }

    fn done(start: Time, end: Time, call: Call) -> Operation {
        op(start, end, call, Answer::Done(true))
    }

    fn open(start: Time, call: Call) -> Operation {
        Op {
            client: 0,
            start,
            end: OPEN,
            call,
            answer: None,
        }
    }

    #[test]
    fn good_histories() {
        let passed_on = [
            acquire(0, 10, 1, true),
            acquire(5, 15, 2, false),
            op(16, 17, Call::Holder, Answer::Holder(Some(1))),
            done(20, 30, Call::Release(1)),
            acquire(21, 40, 2, true),
            done(50, 60, Call::Destroy(2)),
            op(61, 62, Call::Acquire(2), Answer::NoSession),
            acquire(63, 64, 3, false),
            acquire(170, 180, 3, true),
        ];
        linearizable(&passed_on).unwrap();
        assert_eq!(exclusive(&passed_on, None, 100, &[]), Ok(3));
        // It is unknown whether the release arrived, but another session acquired the lock.
        let doubtful = [
            acquire(0, 10, 1, true),
            open(11, Call::Release(1)),
            acquire(20, 30, 2, true),
        ];
        linearizable(&doubtful).unwrap();
        assert_eq!(exclusive(&doubtful, None, 100, &[]), Ok(2));
    }

    #[test]
    fn bad_histories() {
        let two = [acquire(0, 10, 1, true), acquire(11, 20, 2, true)];
        assert!(linearizable(&two).is_err() && exclusive(&two, None, 0, &[]).is_err());
        let free = [
            acquire(0, 10, 1, true),
            done(11, 20, Call::Release(1)),
            acquire(21, 30, 2, false),
        ];
        assert!(linearizable(&free).is_err(), "a free lock was not given");
        let wrong = [
            acquire(0, 10, 1, true),
            op(11, 20, Call::Release(2), Answer::Done(true)),
        ];
        assert!(linearizable(&wrong).is_err(), "another's lock was released");
        let dead = [done(0, 10, Call::Destroy(1)), acquire(11, 20, 1, true)];
        assert!(linearizable(&dead).is_err(), "the dead have nothing");
        let unseen = [
            acquire(0, 10, 1, true),
            op(11, 20, Call::Holder, Answer::Holder(None)),
        ];
        assert!(linearizable(&unseen).is_err());
        let soon = [
            acquire(0, 10, 1, true),
            done(20, 30, Call::Destroy(1)),
            acquire(40, 50, 2, true),
        ];
        assert!(
            exclusive(&soon, None, 100, &[]).is_err(),
            "within the lock delay"
        );
        assert_eq!(exclusive(&soon, None, 10, &[]), Ok(2));
        let jump = |from, by| {
            [Jump {
                from,
                until: from + 1,
                by,
            }]
        };
        assert_eq!(
            exclusive(&soon, None, 100, &jump(25, 80)),
            Ok(2),
            "the clock that it ran by was moved on"
        );
        assert!(
            exclusive(&soon, None, 100, &jump(25, 60)).is_err(),
            "not so far"
        );
        assert!(
            exclusive(&soon, None, 100, &jump(10, 80)).is_err(),
            "before it ran"
        );
        assert!(
            exclusive(&soon, None, 100, &jump(55, 80)).is_err(),
            "after the lock was given"
        );
    }

    #[test]
    fn a_session_lives_for_its_time_after_each_renewal() {
        let mut history = vec![
            done(0, 1, Call::Create(1)),
            acquire(2, 3, 1, true),
            done(50, 51, Call::Renew(1)),
            acquire(120, 130, 2, true),
        ];
        assert!(
            exclusive(&history, Some(100), 0, &[]).is_err(),
            "it was renewed at 50"
        );
        history[3] = acquire(140, 160, 2, true);
        assert_eq!(exclusive(&history, Some(100), 0, &[]), Ok(2));
        let gone = op(141, 142, Call::Renew(1), Answer::NoSession);
        let with = |more: Operation| [history.clone(), vec![more]].concat();
        assert!(
            exclusive(&with(gone), Some(100), 0, &[]).is_err(),
            "it was to live until 150"
        );
        let gone = op(151, 152, Call::Renew(1), Answer::NoSession);
        assert_eq!(exclusive(&with(gone), Some(100), 0, &[]), Ok(2));
        // A renewal without a response is no guarantee.
        history[2] = open(50, Call::Renew(1));
        history[3] = acquire(120, 130, 2, true);
        assert_eq!(exclusive(&history, Some(100), 0, &[]), Ok(2));
    }
}
