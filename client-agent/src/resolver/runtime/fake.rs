//! A resolver over the fake catalogs of three datacenters, for tests.

use std::time::{Duration, Instant};

use causeway_proto::config::{Entry, Failover, ServiceResolver};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Resolver, Selection};
use crate::resolver::{KnownDatacenter, Request};
use crate::views::fake::{Fake, check, instance};
use crate::views::{Limits, Views};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Stage {
    pub fake: Fake,
    pub views: Views,
    pub resolver: Resolver,
    _stop: tokio_util::sync::DropGuard,
}

pub fn site(dc: &str, rtt_us: u64) -> KnownDatacenter {
    KnownDatacenter {
        datacenter: dc.into(),
        rtt_us: Some(rtt_us),
        linked: true,
    }
}

pub fn entry(name: &str, dcs: &[&str], nearest: bool, hysteresis: &str) -> Entry {
    let datacenters = dcs.iter().map(|dc| (*dc).to_owned()).collect();
    let failover = Some(Failover {
        datacenters,
        nearest,
    });
    let resolver = ServiceResolver {
        failover,
        hysteresis: hysteresis.into(),
        ..ServiceResolver::default()
    };
    Entry {
        kind: "service-resolver".into(),
        name: name.into(),
        resolver: Some(resolver),
        ..Entry::default()
    }
}

pub fn stage() -> Stage {
    let fake = Fake::new();
    let stop = CancellationToken::new();
    let views = Views::start(
        fake.channel(),
        "dc1".into(),
        Limits::default(),
        stop.clone(),
    );
    let resolver = Resolver::idle(fake.channel(), views.clone(), stop.clone());
    resolver.set_datacenters(vec![site("dc2", 80_000), site("dc3", 5_000)]);
    for (dc, port) in [("dc1", 81), ("dc2", 82), ("dc3", 83)] {
        fake.put(dc, instance("n1", "10.0.0.1", "w", "web", port));
    }
    Stage {
        fake,
        views,
        resolver,
        _stop: stop.drop_guard(),
    }
}

pub fn plain(name: &str) -> Request {
    Request::plain(name)
}

pub fn at(selection: &Selection) -> &str {
    if selection.is_fallback {
        &selection.target.id.datacenter
    } else {
        "own"
    }
}

impl Stage {
    pub async fn decide(&self, request: Request) -> Selection {
        self.resolver
            .decide(&request, Instant::now() + TEST_TIMEOUT)
            .await
            .unwrap()
    }

    /// Waits until the lookup selects this datacenter.
    pub async fn until(&self, request: Request, datacenter: &str) {
        let end = Instant::now() + TEST_TIMEOUT;
        loop {
            let now = Instant::now();
            let selection = self.decide(request.clone()).await;
            self.resolver.check_invariants();
            if at(&selection) == datacenter {
                return;
            }
            assert!(now < end, "not from {datacenter}: {selection:?}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    pub fn set(&self, dc: &str, port: i32, status: &str) {
        let mut changed = instance("n1", "10.0.0.1", "w", "web", port);
        changed.checks.push(check(status));
        self.fake.put(dc, changed);
    }
}
