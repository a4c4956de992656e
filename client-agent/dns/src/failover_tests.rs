//! Tests that answers follow failover.
#![allow(clippy::disallowed_methods, reason = "a test's clock")]

use std::time::Instant;

use causeway_agent::resolver::runtime::fake::{entry, plain, stage};
use causeway_agent::views::fake::instance;
use hickory_proto::rr::{Name, RData, RecordType};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::lookup::answer::{QueryContext, Setup};
use crate::lookup::resolve;
use crate::{Config, TEST_TIMEOUT};

fn context(name: &str, qtype: RecordType) -> QueryContext {
    QueryContext {
        owner: Name::from_ascii(name).unwrap(),
        qtype,
        udp: None,
        edns: false,
        unix: 0,
        local: false,
        from: None,
        dnssec: Default::default(),
    }
}

#[tokio::test]
async fn answers_name_the_datacenter_that_failover_selects() {
    let s = stage();
    s.fake.put("dc1", instance("n2", "fd00::1", "db", "db", 1));
    s.fake.put("dc2", instance("n2", "10.0.0.2", "db", "db", 1));
    s.resolver.define(&[entry("web", &[], true, "0s")]);
    let zones = crate::zone_tests::zones(&[("corp.example", "web CNAME web.service.consul.")]);
    let setup = Setup::new(Config {
        datacenter: "dc1".into(),
        zones,
        ..Config::default()
    })
    .unwrap();
    let answer = async |name: &str, qtype| {
        let context = context(name, qtype);
        resolve::resolve(
            &setup,
            &s.views,
            Some(&s.resolver),
            &context,
            false,
            Instant::now() + TEST_TIMEOUT,
            Instant::now,
        )
        .await
    };
    let txt = |reply: &crate::message::reply::Reply| match reply.answers.first().map(|r| &r.data) {
        Some(RData::TXT(txt)) => txt.to_string(),
        other => format!("{other:?}"),
    };
    assert_eq!(
        txt(&answer("web.service.consul.", RecordType::TXT).await),
        "datacenter=dc1"
    );
    s.set("dc1", 81, "critical");
    s.until(plain("web"), "dc3").await;
    assert_eq!(
        txt(&answer("web.service.consul.", RecordType::TXT).await),
        "datacenter=dc3"
    );
    let srv = answer("_web._tcp.service.consul.", RecordType::SRV).await;
    let targets: Vec<_> = srv.answers.iter().map(|r| r.data.to_string()).collect();
    assert_eq!(targets, ["1 1 83 n1.node.dc3.consul."]);
    // Failover also applies behind the CNAME of a static zone.
    let aliased = answer("web.corp.example.", RecordType::SRV).await;
    let chain: Vec<_> = aliased.answers.iter().map(|r| r.data.to_string()).collect();
    assert_eq!(chain, ["web.service.consul.", "1 1 83 n1.node.dc3.consul."]);
    // A lookup that names a datacenter gets that one.
    assert!(
        answer("web.service.dc1.consul.", RecordType::A)
            .await
            .answers
            .is_empty()
    );
    assert_eq!(
        txt(&answer("web.service.any.consul.", RecordType::TXT).await),
        "datacenter=dc3"
    );
    // Answered from memory, only while the choice is valid.
    let mut rng = SmallRng::seed_from_u64(1);
    let a = context("web.service.consul.", RecordType::A);
    let ready = resolve::cached(
        &setup,
        &s.views,
        Some(&s.resolver),
        &a,
        Instant::now(),
        Some(0),
        &mut rng,
    )
    .unwrap();
    let source = ready.source.unwrap();
    assert!(source.is_current());
    s.set("dc1", 81, "passing");
    s.until(plain("web"), "own").await;
    assert!(
        !source.is_current(),
        "although the view that it was made from is the same"
    );

    // Only a datacenter with records of the requested type is drawn.
    let mut divided = entry("db", &["dc2"], false, "0s");
    divided.other = r#"{"Shares": {"dc1": 50, "dc2": 50}}"#.into();
    s.resolver.define(&[divided]);
    let end = Instant::now() + TEST_TIMEOUT;
    while s
        .decide(plain("db"))
        .await
        .split
        .is_none_or(|split| split.parts().len() < 2)
    {
        assert!(Instant::now() < end, "the lookups are not divided");
        tokio::task::yield_now().await;
    }
    for qtype in [RecordType::A, RecordType::AAAA].repeat(20) {
        assert_eq!(answer("db.service.consul.", qtype).await.answers.len(), 1);
        let query = context("db.service.consul.", qtype);
        let ready = resolve::cached(
            &setup,
            &s.views,
            Some(&s.resolver),
            &query,
            Instant::now(),
            None,
            &mut rng,
        );
        assert_eq!(ready.unwrap().reply.answers.len(), 1);
    }
}

#[tokio::test]
async fn a_name_whose_fallback_is_refused_by_a_limit_is_not_denied() {
    let s = stage();
    s.resolver.define(&[entry("new", &["dc2"], false, "0s")]);
    s.fake
        .put("dc2", instance("n2", "10.0.0.2", "new", "new", 1));
    s.fake
        .refuse("dc2", Some(causeway_proto::rejection::Reason::Overloaded));
    let config = Config {
        datacenter: "dc1".into(),
        ..Config::default()
    };
    let setup = Setup::new(config).unwrap();
    let context = context("new.service.consul.", RecordType::A);
    let (resolver, deadline) = (Some(&s.resolver), Instant::now() + TEST_TIMEOUT);
    let reply = resolve::resolve(
        &setup,
        &s.views,
        resolver,
        &context,
        false,
        deadline,
        Instant::now,
    );
    assert_eq!(reply.await.code, hickory_proto::op::ResponseCode::ServFail);
}
