//! Keeps datacenter names unique.
//!
//! Certificates contain the name, and two clusters may have certificates for the same one: a copied
//! test environment, or a rebuilt datacenter whose old cluster still runs. So each datacenter also
//! has an identity, generated once, and stored by its servers and in their snapshots. While the
//! holder of a name is linked, here or with another datacenter, gateways with another identity are
//! refused, and learn why. Once the holder is gone the name is free, so that a datacenter that lost
//! its data can return.
//!
//! If two such datacenters were linked before the ones between them connected, the neighbours in
//! the gateways' records reveal it. Then each gateway linked with one of them publishes since when,
//! with a proof that it is alive ([`Contests`]), and all gateways cut off the one that was known
//! later.
//!
//! A rebuilt datacenter also has a new identity, and anyone may replay what the old one signed, and
//! claim to be linked with it. So proofs are renewed every few minutes, and an older one cuts
//! nobody off. Claims without a proof count for a moment only ([`UnprovenClaims`]).
//!
//! If clocks are wrong, a valid proof may look expired or premature. Then the verifying gateway
//! asks for a proof that contains its random number ([`Presence`]), which is fresh regardless of
//! clocks.

pub(crate) mod persistence;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use causeway_util::backoff;
use prost::Message;

/// Names remembered; more than a federation has.
const MAX_NAMES: usize = 4096;
/// Longest accepted identity; ours have 32 digits.
const MAX_IDENTITY_BYTES: usize = 64;
/// Time for which a name is reserved after its holder's last link: the holder dials again at once,
/// and must not be overtaken.
const NAME_RESERVATION_TIME: Duration = Duration::from_secs(5);
/// Time between detecting a conflict and cutting off a datacenter. Meanwhile, all gateways that
/// know one of the two publish since when, and the gateways of a datacenter with restored state
/// agree on its identity.
const CONTEST_SETTLE_TIME: Duration = Duration::from_secs(3);
/// Interval at which the proof of a name is renewed, in seconds.
const PROOF_RENEWAL_SECS: u64 = 300;
/// Validity of a proof, in seconds. Clocks must differ by less.
const PROOF_LIFETIME_SECS: u64 = 900;
/// Time within which gateways linked with the holder publish its proof; they check disputed names
/// every few seconds.
const PROOF_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a name stays disputed after the last report.
const DISPUTE_TTL: Duration = Duration::from_secs(60);
/// Shortest and longest interval between changes of our answers; the longest leaves time for proofs
/// to spread within [`PROOF_TIMEOUT`].
const MIN_ANSWER_INTERVAL: Duration = Duration::from_secs(1);
const MAX_ANSWER_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which an unproven claim is ignored afterwards.
const UNPROVEN_CLAIM_TTL: Duration = Duration::from_secs(3600);
/// Stands for the time since which a refused datacenter is known, so that the linked one always
/// counts as known before it.
pub(crate) const REFUSED_SINCE: u64 = u64::MAX;

/// Expiry of a proof signed now, in Unix seconds. Constant until the next renewal.
pub(crate) fn proven_until(time: u64) -> u64 {
    time - time % PROOF_RENEWAL_SECS + PROOF_LIFETIME_SECS
}

/// When a proof with this expiry was signed, or a little earlier.
pub(crate) fn proven_at(until: u64) -> u64 {
    until.saturating_sub(PROOF_LIFETIME_SECS)
}

/// Whether a proof with this expiry shows that its datacenter is alive.
pub(crate) fn is_alive_by_proof(until: u64, time: u64) -> bool {
    (time..=time.saturating_add(2 * PROOF_LIFETIME_SECS)).contains(&until)
}

/// Holders of datacenter names. The encoded message is the file.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Names {
    #[prost(btree_map = "string, string", tag = "1")]
    holders: BTreeMap<String, String>,
    /// Since when each holder is known, in Unix milliseconds.
    #[prost(btree_map = "string, uint64", tag = "2")]
    since: BTreeMap<String, u64>,
}

/// Result of checking the identity that a gateway claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// It belongs to the holder of the name, or is missing, as with older releases.
    Known,
    /// The name was free, or its holder is gone.
    New,
    /// Another datacenter holds the name and is alive.
    Taken,
}

impl Names {
    /// Identity of the datacenter that holds this name.
    pub(crate) fn holder(&self, datacenter: &str) -> Option<&str> {
        self.holders.get(datacenter).map(String::as_str)
    }

    /// Since when the holder is known, in Unix milliseconds.
    pub(crate) fn since(&self, datacenter: &str) -> u64 {
        self.since.get(datacenter).copied().unwrap_or(0)
    }

    /// Assigns a name to an identity.
    pub(crate) fn assign(&mut self, datacenter: &str, identity: &str, unix_ms: u64) {
        self.holders
            .insert(datacenter.to_owned(), identity.to_owned());
        self.since.insert(datacenter.to_owned(), unix_ms);
    }

    /// Checks a claimed identity, and assigns the name if it is free. `linked`: identities of this
    /// datacenter's linked gateways; `elsewhere`: of those linked with other datacenters.
    pub(crate) fn claim<'a>(
        &mut self,
        datacenter: &str,
        identity: &str,
        mut linked: impl Iterator<Item = &'a str>,
        mut elsewhere: impl Iterator<Item = &'a str>,
        unix_ms: u64,
    ) -> Claim {
        if identity.is_empty() || identity.len() > MAX_IDENTITY_BYTES {
            return Claim::Known;
        }
        match self.holders.get(datacenter) {
            Some(holder) if holder == identity => return Claim::Known,
            Some(holder) if linked.any(|alive| alive == holder) => return Claim::Taken,
            _ if elsewhere.any(|alive| alive != identity) => return Claim::Taken,
            None if self.holders.len() >= MAX_NAMES => return Claim::Known,
            _ => {}
        }
        self.assign(datacenter, identity, unix_ms);
        Claim::New
    }
}

/// When the holder of each name was last linked.
#[derive(Debug)]
pub(crate) struct LastLinked(BTreeMap<String, Instant>);

impl LastLinked {
    /// After a start, the known holders get time to dial.
    pub(crate) fn new(now: Instant, names: &Names) -> Self {
        Self(
            names
                .holders
                .keys()
                .map(|name| (name.clone(), now))
                .collect(),
        )
    }

    pub(crate) fn linked(&mut self, now: Instant, datacenter: &str) {
        match self.0.get_mut(datacenter) {
            Some(last) => *last = now,
            None => {
                self.0.insert(datacenter.to_owned(), now);
            }
        }
    }

    /// Whether the holder may return shortly.
    pub(crate) fn is_expected(&self, now: Instant, datacenter: &str) -> bool {
        self.0
            .get(datacenter)
            .is_some_and(|last| now < *last + NAME_RESERVATION_TIME)
    }
}

/// A datacenter that claims a disputed name, as reported by one linked with it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder {
    /// Since when it is known there, in Unix milliseconds.
    pub(crate) since: u64,
    pub(crate) identity: String,
    /// Reporting datacenter.
    pub(crate) by: String,
    /// Whether a recent proof shows that it is alive.
    pub(crate) is_alive_by_proof: bool,
}

/// Datacenter names that are withheld because another claim to them is reported, but not proven
/// yet.
#[derive(Debug, Default)]
pub(crate) struct UnprovenClaims(BTreeMap<String, Instant>);

impl UnprovenClaims {
    /// Whether such a claim still counts.
    pub(crate) fn counts(&mut self, now: Instant, name: &str) -> bool {
        self.0.retain(|_, since| now < *since + UNPROVEN_CLAIM_TTL);
        now < *self.0.entry(name.to_owned()).or_insert(now) + PROOF_TIMEOUT
    }
}

/// Datacenters that proved to be alive by answering our questions, regardless of clocks. Not saved:
/// after a restart they answer again.
#[derive(Debug, Default)]
pub(crate) struct Presence {
    /// The current question, and since when it is asked.
    question: Option<(u32, Instant)>,
    /// By identity: when the last answered question was first asked.
    answered: BTreeMap<String, Instant>,
}

impl Presence {
    /// Evaluates the answers in a datacenter's proof; returns whether it recently answered one of
    /// our questions.
    pub(crate) fn has_answered_recently(
        &mut self,
        now: Instant,
        identity: &str,
        answers: &[u32],
    ) -> bool {
        if let Some((_, asked_at)) = self
            .question
            .filter(|(question, _)| answers.contains(question))
            && (self.answered.len() < MAX_NAMES || self.answered.contains_key(identity))
        {
            self.answered.insert(identity.to_owned(), asked_at);
        }
        self.answered_within(now, identity, PROOF_LIFETIME_SECS)
    }

    /// Whether to ask a datacenter again, since its last answer expires soon, or there is none.
    pub(crate) fn is_in_doubt(&self, now: Instant, identity: &str) -> bool {
        !self.answered_within(now, identity, PROOF_RENEWAL_SECS)
    }

    fn answered_within(&self, now: Instant, identity: &str, seconds: u64) -> bool {
        self.answered
            .get(identity)
            .is_some_and(|asked_at| now < *asked_at + Duration::from_secs(seconds))
    }

    /// The question for datacenters whose proof is in doubt; 0: none, after `is_needed` has been
    /// false for a while. `random`: a new random number for it.
    pub(crate) fn question(&mut self, now: Instant, is_needed: bool, random: u32) -> u32 {
        self.answered
            .retain(|_, asked_at| now < *asked_at + Duration::from_secs(PROOF_LIFETIME_SECS));
        // The question outlives its need for a while: otherwise a peer that raises and withdraws
        // doubts could trigger an update to all gateways each second.
        let lifetime = if is_needed {
            Duration::from_secs(PROOF_RENEWAL_SECS)
        } else {
            DISPUTE_TTL
        };
        let current = self
            .question
            .filter(|(_, asked_at)| now < *asked_at + lifetime);
        self.question = current.or_else(|| is_needed.then(|| (random.max(1), now)));
        self.question.map_or(0, |(question, _)| question)
    }
}

/// The questions that our proof answers. A peer may ask a new one each second, and each new proof
/// is gossiped to all gateways, so changes back off. After a quiet period the next change is
/// immediate.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    current: Vec<u32>,
    /// Earliest time of the next change, and the number of changes without a quiet period.
    hold: Option<(Instant, u32)>,
}

impl Answers {
    /// The questions answered now.
    pub(crate) fn current(&self) -> &[u32] {
        &self.current
    }

    /// Updates the questions, unless they changed a moment ago.
    pub(crate) fn update(&mut self, now: Instant, questions: Vec<u32>) {
        let (until, changes) = self.hold.unwrap_or((now, 0));
        if questions == self.current || now < until {
            return;
        }
        let changes = if now >= until + DISPUTE_TTL {
            1
        } else {
            changes.saturating_add(1)
        };
        self.hold = Some((
            now + backoff::delay_without_jitter(MIN_ANSWER_INTERVAL, MAX_ANSWER_INTERVAL, changes),
            changes,
        ));
        self.current = questions;
    }
}

/// Names reported as disputed. Peers may report any names; each stays disputed for a while, so that
/// changing reports do not cause constant updates.
#[derive(Debug, Default)]
pub(crate) struct Disputes(BTreeMap<String, Instant>);

impl Disputes {
    /// Adds the names disputed now; returns all that were disputed recently.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        disputed: impl Iterator<Item = String>,
    ) -> BTreeSet<String> {
        self.0.extend(disputed.map(|name| (name, now)));
        self.0
            .retain(|_, reported_at| now < *reported_at + DISPUTE_TTL);
        self.0.keys().cloned().collect()
    }
}

/// Names with a proven conflict.
#[derive(Debug, Default)]
pub(crate) struct Contests(BTreeMap<String, Contest>);

#[derive(Debug)]
struct Contest {
    noticed: Instant,
    settled: bool,
    /// The first known one comes first.
    holders: Vec<Holder>,
}

impl Contests {
    /// Updates the holders of each name; a name is contested if it has two.
    pub(crate) fn update(&mut self, now: Instant, mut found: BTreeMap<String, Vec<Holder>>) {
        let two = |holders: &Vec<Holder>| {
            holders
                .iter()
                .map(|h| &h.identity)
                .collect::<BTreeSet<_>>()
                .len()
                > 1
        };
        found.retain(|_, holders| two(holders));
        self.0.retain(|name, _| found.contains_key(name));
        for (name, mut holders) in found {
            holders.sort();
            let contest = self.0.entry(name).or_insert_with(|| Contest {
                noticed: now,
                settled: false,
                holders: Vec::new(),
            });
            contest.settled = now >= contest.noticed + CONTEST_SETTLE_TIME;
            contest.holders = holders;
        }
    }

    /// Contested names with their holders, the first known one first.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&str, &[Holder])> {
        self.0
            .iter()
            .map(|(name, contest)| (name.as_str(), contest.holders.as_slice()))
    }

    /// Whether a name is contested.
    pub(crate) fn is_contested(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The rightful holder of a contested name: the first known one that is alive. If only one is
    /// alive, and an older one may be gone, that is undecided. One that nobody is linked with never
    /// holds the name, because its refusal is still reported for a while after it is gone.
    pub(crate) fn first(&self, name: &str) -> Option<&Holder> {
        let holders = &self.0.get(name).filter(|contest| contest.settled)?.holders;
        let alive: BTreeSet<&str> = holders
            .iter()
            .filter(|h| h.is_alive_by_proof)
            .map(|h| h.identity.as_str())
            .collect();
        let first = holders
            .iter()
            .filter(|holder| holder.since != REFUSED_SINCE)
            .find(|holder| alive.contains(holder.identity.as_str()))?;
        let is_oldest = holders
            .first()
            .is_some_and(|oldest| oldest.identity == first.identity);
        (is_oldest || alive.len() > 1).then_some(first)
    }

    /// Whether the datacenter `by` should cut off this identity, since another one was known first.
    pub(crate) fn is_second(&self, name: &str, identity: &str, by: &str) -> bool {
        // Until our own claim is included, it might be the oldest.
        let is_weighed = |contest: &Contest| {
            contest
                .holders
                .iter()
                .any(|h| h.identity == identity && h.by == by)
        };
        self.first(name)
            .is_some_and(|first| first.identity != identity)
            && self.0.get(name).is_some_and(is_weighed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_comes_second_is_refused_while_the_first_is_there() {
        let mut names = Names::default();
        let none = || std::iter::empty::<&str>();
        let mut claim = |identity: &str, linked: &[&str]| {
            names.claim("dc2", identity, linked.iter().copied(), none(), 5)
        };
        assert_eq!(claim("", &[]), Claim::Known, "an older release has none");
        assert_eq!(claim("one", &[]), Claim::New);
        assert_eq!(claim("one", &["one"]), Claim::Known);
        assert_eq!(claim("two", &["one"]), Claim::Taken);
        assert_eq!(claim(&"x".repeat(65), &["one"]), Claim::Known);
        // The first one is gone, and returns too late.
        assert_eq!(claim("two", &["", "other"]), Claim::New);
        assert_eq!(claim("one", &["two"]), Claim::Taken);
        // The same after a restart.
        let mut names = Names::decode(names.encode_to_vec().as_slice()).unwrap();
        assert_eq!(
            names.claim("dc2", "one", ["two"].into_iter(), none(), 6),
            Claim::Taken
        );
        assert_eq!(names.claim("dc3", "one", none(), none(), 6), Claim::New);
        assert_eq!(
            (names.since("dc2"), names.since("dc3"), names.since("dc4")),
            (5, 6, 0)
        );
        // A datacenter linked elsewhere holds the name too; the one linked here keeps it.
        assert_eq!(
            names.claim("dc4", "two", none(), ["one"].into_iter(), 7),
            Claim::Taken
        );
        assert_eq!(
            names.claim("dc4", "one", none(), ["one"].into_iter(), 7),
            Claim::New
        );
        assert_eq!(
            names.claim("dc2", "two", none(), ["one"].into_iter(), 7),
            Claim::Known
        );
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn a_name_waits_for_its_holder_for_a_moment() {
        let now = Instant::now();
        let mut names = Names::default();
        names.assign("dc2", "one", 5);
        let mut last = LastLinked::new(now, &names);
        assert!(
            last.is_expected(now + NAME_RESERVATION_TIME / 2, "dc2")
                && !last.is_expected(now + NAME_RESERVATION_TIME, "dc2")
        );
        assert!(!last.is_expected(now, "dc3"));
        last.linked(now + NAME_RESERVATION_TIME, "dc2");
        last.linked(now + NAME_RESERVATION_TIME, "dc3");
        assert!(
            ["dc2", "dc3"]
                .iter()
                .all(|name| last.is_expected(now + NAME_RESERVATION_TIME, name))
        );
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn of_two_that_were_linked_already_the_one_that_was_known_first_stays() {
        let now = Instant::now();
        let holder = |since, identity: &str, by: &str| Holder {
            since,
            identity: identity.to_owned(),
            by: by.to_owned(),
            is_alive_by_proof: true,
        };
        let found = |holders: &[Holder]| BTreeMap::from([("dc2".to_owned(), holders.to_vec())]);
        let one = holder(10, "one", "dc1");
        let two = holder(20, "two", "dc3");
        let mut contests = Contests::default();
        // One datacenter that several others know is no conflict.
        contests.update(now, found(&[one.clone(), holder(5, "one", "dc4")]));
        assert_eq!(contests.all().count(), 0);
        contests.update(now, found(&[two.clone(), one.clone()]));
        assert_eq!(
            contests.all().collect::<Vec<_>>(),
            [("dc2", &[one.clone(), two.clone()][..])]
        );
        assert!(
            contests.first("dc2").is_none(),
            "somebody may know one of them for longer"
        );
        let later = now + CONTEST_SETTLE_TIME;
        contests.update(later, found(&[two.clone(), one.clone()]));
        assert_eq!(contests.first("dc2"), Some(&one));
        assert!(
            contests.is_second("dc2", "two", "dc3") && !contests.is_second("dc2", "one", "dc1")
        );
        assert!(
            !contests.is_second("dc2", "two", "dc5"),
            "its own claim was not weighed yet"
        );
        // Wherever it was known first.
        contests.update(later, found(&[two, one.clone(), holder(1, "two", "dc5")]));
        assert!(
            contests.is_second("dc2", "one", "dc1") && !contests.is_second("dc2", "two", "dc3")
        );
        contests.update(later, found(&[one]));
        assert!(contests.first("dc2").is_none() && !contests.is_second("dc2", "one", "dc1"));

        // A datacenter started empty, was refused for a moment, and now returns from a backup.
        let [empty, restored] = ["empty", "restored"].map(|it| holder(REFUSED_SINCE, it, "dc1"));
        for at in [now, later] {
            contests.update(at, found(&[empty.clone(), restored.clone()]));
        }
        assert!(contests.is_contested("dc2"));
        assert_eq!(contests.first("dc2"), None, "neither of them is linked");
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn a_name_is_disputed_for_a_while() {
        let now = Instant::now();
        let mut disputes = Disputes::default();
        let mut look = |seconds, names: &[&str]| {
            let names = names.iter().map(|name| (*name).to_owned());
            Vec::from_iter(disputes.update(now + Duration::from_secs(seconds), names)).join(" ")
        };
        let seen = [
            look(0, &["a"]),
            look(1, &["b"]),
            look(2, &["a"]),
            look(61, &[]),
            look(62, &[]),
        ];
        assert_eq!(seen, ["a", "a b", "a b", "a", ""]);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn who_asks_something_else_each_second_is_answered_seldom() {
        let now = Instant::now();
        let mut answers = Answers::default();
        let mut changes = 0;
        for second in 0..60 {
            answers.update(now + Duration::from_secs(second.into()), vec![second]);
            changes += usize::from(answers.current() == [second]);
        }
        assert_eq!(
            changes, 9,
            "after 0, 1, 3, 7, 15, 25, 35, 45 and 55 seconds"
        );
        for second in [200, 201] {
            answers.update(now + Duration::from_secs(second.into()), vec![second]);
            assert_eq!(answers.current(), [second], "at once after a rest");
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn an_old_proof_cuts_nobody_off() {
        let now = Instant::now();
        let time = 1_800_000_123;
        let proven = |until, since, identity: &str, by: &str| Holder {
            since,
            identity: identity.to_owned(),
            by: by.to_owned(),
            is_alive_by_proof: is_alive_by_proof(until, time),
        };
        let new = proven(proven_until(time), 20, "new", "dc1");
        let first = |holders: &[Holder]| {
            let mut contests = Contests::default();
            for at in [now, now + CONTEST_SETTLE_TIME] {
                contests.update(at, BTreeMap::from([("dc2".to_owned(), holders.to_vec())]));
            }
            assert!(
                contests.is_contested("dc2"),
                "operators are told in any case"
            );
            (
                contests.first("dc2").map(|first| first.identity.clone()),
                contests.is_second("dc2", "new", "dc1"),
            )
        };
        let old = |signed| proven(proven_until(signed), 10, "old", "dc3");
        assert_eq!(
            first(&[old(time - PROOF_RENEWAL_SECS), new.clone()]),
            (Some("old".into()), true)
        );
        for signed in [
            time - PROOF_LIFETIME_SECS - PROOF_RENEWAL_SECS,
            time + 3 * PROOF_LIFETIME_SECS,
        ] {
            assert_eq!(first(&[old(signed), new.clone()]), (None, false));
        }
        // Nor does it take the name from the first of two others.
        let third = proven(proven_until(time), 40, "third", "dc4");
        assert_eq!(
            first(&[old(time - 2 * PROOF_LIFETIME_SECS), new.clone(), third]),
            (Some("new".into()), false)
        );
        // Another datacenter may prove that it is alive.
        let seen = proven(proven_until(time), 30, "old", "dc4");
        assert_eq!(
            first(&[old(time - 2 * PROOF_LIFETIME_SECS), new, seen]),
            (Some("old".into()), true)
        );
        // With a wrong clock all proofs look old. An answer to a recent question shows that a
        // datacenter is alive, for as long as a proof would.
        let mut presence = Presence::default();
        let after = |seconds| now + Duration::from_secs(seconds);
        assert_eq!(presence.question(now, false, 7), 0, "nobody needs it");
        assert_eq!(
            (
                presence.question(now, true, 7),
                presence.question(after(PROOF_RENEWAL_SECS - 1), true, 8)
            ),
            (7, 7)
        );
        assert!(
            !presence.has_answered_recently(after(1), "old", &[6, 8])
                && presence.is_in_doubt(after(1), "old")
        );
        assert!(
            presence.has_answered_recently(after(1), "old", &[6, 7])
                && !presence.is_in_doubt(after(1), "old")
        );
        assert!(
            presence.is_in_doubt(after(PROOF_RENEWAL_SECS), "old")
                && !presence.has_answered_recently(now, "new", &[])
        );
        assert_eq!(presence.question(after(PROOF_RENEWAL_SECS), true, 8), 8);
        let quiet =
            [1, 61].map(|seconds| presence.question(after(PROOF_RENEWAL_SECS + seconds), false, 9));
        assert_eq!(
            quiet,
            [8, 0],
            "not another one each time that somebody brings up a doubt"
        );
        // A replay of the same answer.
        assert!(presence.has_answered_recently(after(PROOF_LIFETIME_SECS - 1), "old", &[7]));
        assert!(!presence.has_answered_recently(after(PROOF_LIFETIME_SECS), "old", &[7]));
        let mut unproven_claims = UnprovenClaims::default();
        assert!(
            unproven_claims.counts(now, "dc2")
                && unproven_claims.counts(now + PROOF_TIMEOUT / 2, "dc2")
        );
        assert!(
            !unproven_claims.counts(now + PROOF_TIMEOUT, "dc2")
                && unproven_claims.counts(now + PROOF_TIMEOUT, "dc4")
        );
    }
}
