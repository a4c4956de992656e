//! Simulates the use of tokens in virtual time, by seed: concurrent gateways that crash and have
//! jumping clocks, repeated requests, and lost responses.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::hmac;

use super::token_record::{JoinDecision, TokenRecord};
use super::wire::Refusal;

const START_SECS: u64 = 1_700_000_000;
const LIFETIME_SECS: u64 = 900;
const SECRET: &[u8] = b"the secret";

/// A datacenter that uses a token.
struct Joiner {
    secret: &'static [u8],
    name: &'static str,
    keys: Vec<u8>,
    answer: Option<Vec<u8>>,
    refusals: BTreeSet<String>,
}

/// A request in progress at a gateway: what it read, and what it is about to write.
struct PendingRequest {
    joiner: usize,
    index: u64,
    spent: Vec<u8>,
    answer: Vec<u8>,
}

struct World {
    seed: u64,
    rng: StdRng,
    now: u64,
    key: hmac::Key,
    /// The stored record and its index.
    stored: (Vec<u8>, u64),
    joiners: Vec<Joiner>,
    /// Clock skew of each gateway, and its requests in progress.
    gateways: Vec<(i64, Vec<PendingRequest>)>,
    /// Number of issued certificates, stored or not.
    issued: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"authority");
        let joiner = |secret, name, keys: &str| Joiner {
            secret,
            name,
            keys: keys.as_bytes().to_vec(),
            answer: None,
            refusals: BTreeSet::new(),
        };
        // Two have the same token, one guesses a secret, and one has another name.
        let joiners = vec![
            joiner(SECRET, "dc3", "one"),
            joiner(SECRET, "dc3", "two"),
            joiner(b"a guess", "dc3", "three"),
            joiner(SECRET, "dc4", "four"),
        ];
        let gateways = (0..rng.random_range(1..4))
            .map(|_| (rng.random_range(-300..=300), Vec::new()))
            .collect();
        let stored = (
            TokenRecord::new(SECRET, "dc3", START_SECS + LIFETIME_SECS).seal(&key),
            1,
        );
        Self {
            seed,
            rng,
            now: START_SECS,
            key,
            stored,
            joiners,
            gateways,
            issued: 0,
        }
    }

    fn clock(&self, gateway: usize) -> u64 {
        self.now.saturating_add_signed(self.gateways[gateway].0)
    }

    /// A gateway receives a request, and reads the record.
    fn receive_request(&mut self, joiner: usize, gateway: usize) {
        let now = self.clock(gateway);
        let requester = &self.joiners[joiner];
        let entry =
            TokenRecord::open(&self.stored.0, &self.key).expect("what gateways write is sealed");
        match entry.decide(now, requester.secret, requester.name, &requester.keys) {
            JoinDecision::Issue => {
                assert!(
                    now < START_SECS + LIFETIME_SECS,
                    "seed {}: issued after its time",
                    self.seed
                );
                self.issued += 1;
                let answer =
                    format!("certificate {} for {:?}", self.issued, requester.keys).into_bytes();
                let spent = entry
                    .used(now, &requester.keys, answer.clone())
                    .seal(&self.key);
                self.gateways[gateway].1.push(PendingRequest {
                    joiner,
                    index: self.stored.1,
                    spent,
                    answer,
                });
            }
            JoinDecision::Again(answer) => self.answered(joiner, answer),
            JoinDecision::Refuse(reason, _) => self.refused(joiner, reason),
        }
    }

    /// A gateway writes its decision, unless another one was faster; then it starts again.
    fn commit(&mut self, gateway: usize) {
        let Some(work) = self.gateways[gateway].1.pop() else {
            return;
        };
        if self.stored.1 == work.index {
            self.stored = (work.spent, work.index + 1);
            self.answered(work.joiner, work.answer);
        } else {
            self.receive_request(work.joiner, gateway);
        }
    }

    fn answered(&mut self, joiner: usize, answer: Vec<u8>) {
        // The response may be lost.
        if self.rng.random_bool(0.5) {
            return;
        }
        let before = self.joiners[joiner]
            .answer
            .get_or_insert_with(|| answer.clone());
        assert_eq!(
            *before, answer,
            "seed {}: the same keys were given two answers",
            self.seed
        );
        let holders = self.joiners.iter().filter(|s| s.answer.is_some()).count();
        assert_eq!(
            holders, 1,
            "seed {}: {holders} datacenters hold certificates of one token",
            self.seed
        );
    }

    fn refused(&mut self, joiner: usize, reason: Refusal) {
        self.joiners[joiner].refusals.insert(format!("{reason:?}"));
    }

    fn step(&mut self) {
        let gateway = self.rng.random_range(0..self.gateways.len());
        let joiner = self.rng.random_range(0..self.joiners.len());
        match self.rng.random_range(0..10) {
            0..4 => self.receive_request(joiner, gateway),
            4..8 => self.commit(gateway),
            8 => self.gateways[gateway].1.clear(),
            _ => {
                self.now += self.rng.random_range(0..600);
                self.gateways[gateway].0 = self.rng.random_range(-300..=300);
            }
        }
    }
}

/// Runs a seed; returns whether the token was redeemed.
fn check(seed: u64) -> bool {
    let mut world = World::new(seed);
    for _ in 0..world.rng.random_range(1..60) {
        world.step();
    }

    // The faults end: clocks are right, and datacenters without a response retry.
    for gateway in &mut world.gateways {
        *gateway = (0, Vec::new());
    }
    let in_time = world.now < START_SECS + LIFETIME_SECS;
    for _ in 0..24 {
        for joiner in 0..world.joiners.len() {
            world.receive_request(joiner, 0);
            world.commit(0);
        }
    }

    let holders: Vec<usize> = (0..world.joiners.len())
        .filter(|i| world.joiners[*i].answer.is_some())
        .collect();
    assert!(
        holders.iter().all(|i| *i < 2),
        "seed {seed}: {holders:?} hold certificates"
    );
    if in_time {
        assert_eq!(
            holders.len(),
            1,
            "seed {seed}: nobody could redeem the token"
        );
        let other = 1 - holders[0];
        assert!(
            world.joiners[other].refusals.contains("Used"),
            "seed {seed}: the second was not told that it is used"
        );
    }

    let refusals_of = |joiner: usize| {
        world.joiners[joiner]
            .refusals
            .iter()
            .map(String::as_str)
            .collect::<Vec<_>>()
    };
    assert_eq!(refusals_of(2), ["Unknown"], "seed {seed}");
    assert_eq!(refusals_of(3), ["OtherName"], "seed {seed}");
    let entry = TokenRecord::open(&world.stored.0, &world.key).expect("sealed");
    !entry.is_open(START_SECS)
}

#[test]
fn a_token_admits_one_datacenter_in_any_order_of_events() {
    let seeds: u64 = std::env::var("SEEDS")
        .ok()
        .and_then(|s| s.parse().ok())
        .unwrap_or(1000);
    let only = std::env::var("SEED").ok().and_then(|s| s.parse().ok());
    let redeemed = only
        .map_or(0..seeds, |seed| seed..seed + 1)
        .filter(|seed| check(*seed))
        .count() as u64;
    println!("{redeemed} of {seeds} tokens were redeemed, each by one datacenter");
    assert!(
        only.is_some() || (redeemed > 0 && redeemed < seeds),
        "some expire, some do not"
    );
}
