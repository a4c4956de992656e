//! Simulates the use of tokens in virtual time, by seed: concurrent gateways that crash and have jumping clocks, repeated requests, and
//! lost responses.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::hmac;

use super::token_record::{JoinDecision, TokenRecord};
use super::wire::Refusal;

const BEGAN: u64 = 1_700_000_000;
const VALID: u64 = 900;
const SECRET: &[u8] = b"the secret";

/// A datacenter that uses a token.
struct GatewayRecord {
    secret: &'static [u8],
    name: &'static str,
    keys: Vec<u8>,
    answer: Option<Vec<u8>>,
    refusals: BTreeSet<String>,
}

/// A request in progress at a gateway: what it read, and what it is about to write.
struct Work {
    site: usize,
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
    kept: (Vec<u8>, u64),
    sites: Vec<GatewayRecord>,
    /// Clock skew of each gateway, and its requests in progress.
    gateways: Vec<(i64, Vec<Work>)>,
    /// Number of issued certificates, stored or not.
    made: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"authority");
        let site = |secret, name, keys: &str| GatewayRecord {
            secret,
            name,
            keys: keys.as_bytes().to_vec(),
            answer: None,
            refusals: BTreeSet::new(),
        };
        // Two have the same token, one guesses a secret, and one has another name.
        let sites = vec![
            site(SECRET, "dc3", "one"),
            site(SECRET, "dc3", "two"),
            site(b"a guess", "dc3", "three"),
            site(SECRET, "dc4", "four"),
        ];
        let gateways = (0..rng.random_range(1..4)).map(|_| (rng.random_range(-300..=300), Vec::new())).collect();
        let kept = (TokenRecord::new(SECRET, "dc3", BEGAN + VALID).sealed(&key), 1);
        Self { seed, rng, now: BEGAN, key, kept, sites, gateways, made: 0 }
    }

    fn clock(&self, gateway: usize) -> u64 {
        self.now.saturating_add_signed(self.gateways[gateway].0)
    }

    /// A gateway receives a request, and reads the record.
    fn asked(&mut self, site: usize, gateway: usize) {
        let now = self.clock(gateway);
        let asks = &self.sites[site];
        let entry = TokenRecord::opened(&self.kept.0, &self.key).expect("what gateways write is sealed");
        match entry.decide(now, asks.secret, asks.name, &asks.keys) {
            JoinDecision::Issue => {
                assert!(now < BEGAN + VALID, "seed {}: issued after its time", self.seed);
                self.made += 1;
                let answer = format!("certificate {} for {:?}", self.made, asks.keys).into_bytes();
                let spent = entry.used(now, &asks.keys, answer.clone()).sealed(&self.key);
                self.gateways[gateway].1.push(Work { site, index: self.kept.1, spent, answer });
            }
            JoinDecision::Again(answer) => self.answered(site, answer),
            JoinDecision::Refuse(reason, _) => self.refused(site, reason),
        }
    }

    /// A gateway writes its decision, unless another one was faster; then it starts again.
    fn kept(&mut self, gateway: usize) {
        let Some(work) = self.gateways[gateway].1.pop() else { return };
        if self.kept.1 == work.index {
            self.kept = (work.spent, work.index + 1);
            self.answered(work.site, work.answer);
        } else {
            self.asked(work.site, gateway);
        }
    }

    fn answered(&mut self, site: usize, answer: Vec<u8>) {
        // The response may be lost.
        if self.rng.random_bool(0.5) {
            return;
        }
        let before = self.sites[site].answer.get_or_insert_with(|| answer.clone());
        assert_eq!(*before, answer, "seed {}: the same keys were given two answers", self.seed);
        let holders = self.sites.iter().filter(|s| s.answer.is_some()).count();
        assert_eq!(holders, 1, "seed {}: {holders} sites hold certificates of one token", self.seed);
    }

    fn refused(&mut self, site: usize, reason: Refusal) {
        self.sites[site].refusals.insert(format!("{reason:?}"));
    }

    fn step(&mut self) {
        let gateway = self.rng.random_range(0..self.gateways.len());
        let site = self.rng.random_range(0..self.sites.len());
        match self.rng.random_range(0..10) {
            0..4 => self.asked(site, gateway),
            4..8 => self.kept(gateway),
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
    let in_time = world.now < BEGAN + VALID;
    for _ in 0..24 {
        for site in 0..world.sites.len() {
            world.asked(site, 0);
            world.kept(0);
        }
    }

    let holders: Vec<usize> = (0..world.sites.len()).filter(|i| world.sites[*i].answer.is_some()).collect();
    assert!(holders.iter().all(|i| *i < 2), "seed {seed}: {holders:?} hold certificates");
    if in_time {
        assert_eq!(holders.len(), 1, "seed {seed}: nobody could redeem the token");
        let other = 1 - holders[0];
        assert!(world.sites[other].refusals.contains("Used"), "seed {seed}: the second was not told that it is used");
    }

    let told = |site: usize| world.sites[site].refusals.iter().map(String::as_str).collect::<Vec<_>>();
    assert_eq!(told(2), ["Unknown"], "seed {seed}");
    assert_eq!(told(3), ["OtherName"], "seed {seed}");
    let entry = TokenRecord::opened(&world.kept.0, &world.key).expect("sealed");
    !entry.is_open(BEGAN)
}

#[test]
fn a_token_buys_one_site_one_answer_in_any_order_of_things() {
    let seeds: u64 = std::env::var("SEEDS").ok().and_then(|s| s.parse().ok()).unwrap_or(1000);
    let only = std::env::var("SEED").ok().and_then(|s| s.parse().ok());
    let redeemed = only.map_or(0..seeds, |seed| seed..seed + 1).filter(|seed| check(*seed)).count() as u64;
    println!("{redeemed} of {seeds} tokens were redeemed, each by one site");
    assert!(only.is_some() || (redeemed > 0 && redeemed < seeds), "some expire, some do not");
}
