//! Holds the [model](causeway_testkit::raft_model) to what openraft does: each recorded
//! [step](super::steps) of the real servers must be one that the model takes from the same state:
//! granted votes, elections, appends, and commits of a leader's own term.
//!
//! Not compared, and left to the simulation of the real servers: time, with pre-votes and leases;
//! pipelined appends; snapshots; reads; changes of the membership; a commit index that a follower
//! writes only after its response.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use causeway_proto::raft::append_reply::Outcome;
use causeway_testkit::raft_model::{Effect, Entry, Flaw, Image, Message, Raft};

use super::faults::plan;
use super::steps::{Exchange, Recorder, State, Step};
use super::{number, run};

type Model = Raft<()>;

/// Later than any election timeout.
const NOW: Duration = Duration::from_secs(60);
/// IDs of the model's server and of the sender, where they do not matter.
const OWN: usize = 0;
const SENDER: usize = 1;

/// Syncs the model's disk. Returns its responses, and whether it sent them before a sync that it
/// asked for.
fn settle(model: &mut Model) -> (Vec<Message<()>>, bool) {
    let mut sent = Vec::new();
    let mut is_early = false;
    loop {
        let mut sync = None;
        for effect in model.effects() {
            match effect {
                Effect::Send(_, (_, message)) => sent.push(message),
                Effect::Sync(write) => sync = Some(write),
                _ => {}
            }
        }
        let Some(write) = sync else {
            return (sent, is_early);
        };
        is_early |= !sent.is_empty();
        model.synced(write);
    }
}

fn same<T: PartialEq + std::fmt::Debug>(what: &str, model: T, real: T) -> Result<(), String> {
    if model == real {
        Ok(())
    } else {
        Err(format!(
            "{what}: the model has {model:?}, openraft {real:?}"
        ))
    }
}

fn answer(
    model: &mut Model,
    term: u64,
    exchange: &Exchange,
    after: &State,
    is_synced: bool,
) -> Result<(), String> {
    let message = match exchange {
        Exchange::Vote {
            last: (index, term),
        } => Message::Candidate {
            last: (*term, *index),
        },
        Exchange::Append {
            before,
            terms,
            committed,
            ..
        } => {
            let entries = terms.iter().copied().map(Entry::blank).collect();
            Message::Append {
                before: *before,
                entries,
                committed: Some(*committed),
                round: 0,
                sent: NOW,
                dated: NOW,
            }
        }
    };

    let before = (model.term(), model.terms());
    model.handle(NOW, SENDER, (term, message), 0.0);
    let (sent, is_early) = settle(model);
    let outcome = match sent[..] {
        [Message::Vote] | [Message::Appended { matches: true, .. }] => Outcome::Success,
        [Message::Appended { sent: Some(_), .. }] => Outcome::Conflict,
        [Message::Appended { sent: None, .. }] => Outcome::HigherVote,
        _ => Outcome::Unspecified,
    };
    let real = if let Exchange::Append { outcome, .. } = exchange {
        *outcome
    } else {
        Outcome::Success
    };
    same("response", outcome, real)?;
    same(
        "term and log",
        (model.term(), &model.terms()),
        (after.term, &after.terms),
    )?;
    if outcome == Outcome::Success && before != (after.term, model.terms()) {
        same("synced before the response", !is_early, is_synced)?;
    }
    // openraft writes its commit index later.
    same(
        "commit index",
        model.committed(),
        model.committed().max(after.committed),
    )
}

/// A candidate among these voters, whose log ends at `last`, with the votes of those others.
fn candidate(
    id: u64,
    voters: &BTreeSet<u64>,
    last: u64,
    granted: &BTreeSet<u64>,
    flaw: Option<Flaw>,
) -> Model {
    let disk = Image::of(
        0,
        (last, 0),
        &[],
        voters.iter().map(|id| *id as usize).collect(),
    );
    let mut model = Model::new(id as usize, disk, Duration::ZERO, 0.0).with(flaw);
    model.tick(NOW, 0.0);
    for voter in granted.intersection(voters) {
        model.handle(NOW, *voter as usize, (model.term(), Message::Vote), 0.0);
    }
    model
}

/// Makes the model take a step. The error says how it differs.
fn replay(step: &Step, flaw: Option<Flaw>) -> Result<(), String> {
    match step {
        Step::Answered {
            before,
            known,
            term,
            exchange,
            after,
            is_synced,
        } => {
            let disk = Image::of(before.term, before.base, &before.terms, BTreeSet::new());
            let mut model = Model::new(OWN, disk, NOW, 0.0).with(flaw).with_progress(
                before.committed,
                known.matched,
                known.sent_commit,
            );
            answer(&mut model, *term, exchange, after, *is_synced)
        }
        Step::Elected {
            id,
            voters,
            granted,
        } => same(
            "leads",
            candidate(*id, voters, 0, granted, flaw).leads(),
            true,
        ),
        Step::Committed {
            id,
            voters,
            index,
            synced,
        } => {
            // Its first entry is the committed one.
            let mut model = candidate(*id, voters, index - 1, voters, flaw);
            for (server, synced) in synced.iter().filter(|(_, synced)| *synced >= index) {
                if server == id {
                    settle(&mut model);
                } else {
                    let response = Message::Appended {
                        matches: true,
                        index: *synced.min(index),
                        round: 0,
                        sent: None,
                    };
                    model.handle(NOW, *server as usize, (model.term(), response), 0.0);
                }
            }
            same("commit index", model.committed(), *index)
        }
    }
}

fn kind(step: &Step) -> &'static str {
    match step {
        Step::Answered {
            exchange: Exchange::Vote { .. },
            ..
        } => "votes",
        Step::Answered { before, after, .. } if !after.terms.starts_with(&before.terms) => {
            "truncations"
        }
        Step::Answered {
            exchange:
                Exchange::Append {
                    outcome: Outcome::Success,
                    ..
                },
            ..
        } => "appends",
        Step::Answered { .. } => "rejections",
        Step::Elected { .. } => "elections",
        Step::Committed { .. } => "commits",
    }
}

#[test]
fn the_model_takes_each_step_of_openraft() {
    let time = Duration::from_secs(number("SECONDS").unwrap_or(2));
    let seeds = super::seeds();
    let (mut counts, mut tells_a_flaw) = (BTreeMap::<_, u64>::new(), false);
    for seed in seeds {
        let recorder = Recorder::default();
        run(seed, &plan(seed, time), Some(&recorder))
            .unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
        for step in recorder.take() {
            replay(&step, None)
                .unwrap_or_else(|reason| panic!("seed {seed}: {reason}\nin {step:?}"));
            tells_a_flaw = tells_a_flaw || replay(&step, Some(Flaw::NoSync)).is_err();
            *counts.entry(kind(&step)).or_default() += 1;
        }
    }
    println!("the model took all steps: {counts:?}");
    assert!(
        ["votes", "elections", "appends", "commits"]
            .iter()
            .all(|kind| counts.contains_key(kind)),
        "{counts:?}"
    );
    assert!(
        tells_a_flaw,
        "a model that answers before its sync takes the same steps"
    );
}
