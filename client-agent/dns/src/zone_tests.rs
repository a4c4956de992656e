//! Tests of static zones over real sockets, together with the catalog and recursors.
#![allow(clippy::disallowed_methods, reason = "tests write files")]

use std::sync::Arc;

use causeway_agent::views::fake::instance;
use causeway_proto::rejection::Reason;
use hickory_proto::op::{Message, OpCode};
use hickory_proto::rr::{Record, RecordType};

use crate::tests::{Stage, config, ede, exchange, query, query_tcp, query_udp, recursor, stage};
use crate::zones::StaticZones;
use crate::{Config, response_limit};

const CORP: &str = "
web      CNAME web.service.consul.
remote   CNAME web.service.dc2.consul.
gone     CNAME nothing.service.consul.
cut-off  CNAME web.service.dc8.consul.
denied   CNAME web.service.dc9.consul.
*.apps   CNAME remote
host     A     192.0.2.7
dangling CNAME nothing
other    CNAME db.lab.corp.example.
outside  CNAME www.example.com.
ping     CNAME pong
pong     CNAME ping
circle   CNAME circle.service.consul.
child    NS    ns.example.com.
lab      NS    host
";

/// Loads zones by name, each with an SOA record and these records.
pub(crate) fn zones(zones: &[(&str, &str)]) -> Arc<StaticZones> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("zone");
    let mut loaded = StaticZones::default();
    for (name, records) in zones {
        std::fs::write(
            &path,
            format!("$TTL 300\n@ SOA ns hostmaster 1 1h 10m 1d 60\n{records}"),
        )
        .unwrap();
        loaded.load(name, &path, &["consul"]).unwrap();
    }
    Arc::new(loaded)
}

fn corp() -> Config {
    Config {
        zones: zones(&[
            ("corp.example", CORP),
            ("lab.corp.example", "db CNAME n7.node.consul."),
        ]),
        ..config()
    }
}

/// The code, the data of the answers, and the owner of the authority records.
fn summary(response: &Message) -> String {
    let answers = response
        .answers
        .iter()
        .map(|record| format!(" {}", record.data));
    let authorities = response
        .authorities
        .iter()
        .map(|record| format!(" ({} {})", record.record_type(), record.name));
    format!(
        "{:?}{}",
        response.metadata.response_code,
        answers.chain(authorities).collect::<String>()
    )
}

/// Checks a query over UDP and TCP. The first has to wait for its views, and the others are
/// answered from memory.
async fn expect(stage: &Stage, name: &str, qtype: RecordType, expected: &str) -> Message {
    assert_eq!(
        summary(&query_udp(stage.at, name, qtype, None).await),
        expected,
        "{name} {qtype} over UDP"
    );
    let over_tcp = query_tcp(stage.at, &[query(name, qtype, None)]).await;
    assert_eq!(summary(&over_tcp[0]), expected, "{name} {qtype} over TCP");
    let response = query_udp(stage.at, name, qtype, Some(1232)).await;
    assert_eq!(summary(&response), expected, "{name} {qtype} with EDNS");
    response
}

#[tokio::test]
async fn cnames_are_followed_through_zones_and_the_catalog() {
    use RecordType::{A, AAAA, ANY, CNAME};
    let stage = stage(corp());
    stage.fake.put(
        "dc1",
        instance("z1", "host.corp.example", "legacy", "legacy", 80),
    );
    stage.fake.put(
        "dc1",
        instance("z2", "remote.corp.example", "alias", "alias", 80),
    );

    for (name, qtype, expected) in [
        ("HoSt.Corp.example.", A, "NoError 192.0.2.7"),
        ("host.corp.example.", AAAA, "NoError (SOA corp.example.)"),
        ("nothing.corp.example.", A, "NXDomain (SOA corp.example.)"),
        (
            "remote.corp.example.",
            A,
            "NoError web.service.dc2.consul. 10.2.0.1",
        ),
        (
            "remote.corp.example.",
            AAAA,
            "NoError web.service.dc2.consul. (SOA service.dc2.consul.)",
        ),
        (
            "remote.corp.example.",
            CNAME,
            "NoError web.service.dc2.consul.",
        ),
        (
            "remote.corp.example.",
            ANY,
            "NoError web.service.dc2.consul.",
        ),
        (
            "gone.corp.example.",
            A,
            "NXDomain nothing.service.consul. (SOA service.consul.)",
        ),
        (
            "A.b.apps.corp.example.",
            A,
            "NoError remote.corp.example. web.service.dc2.consul. 10.2.0.1",
        ),
        (
            "dangling.corp.example.",
            A,
            "NXDomain nothing.corp.example. (SOA corp.example.)",
        ),
        (
            "other.corp.example.",
            A,
            "NoError db.lab.corp.example. n7.node.consul. 10.0.0.7",
        ),
        ("outside.corp.example.", A, "NoError www.example.com."),
        (
            "legacy.service.consul.",
            A,
            "NoError host.corp.example. 192.0.2.7",
        ),
        (
            "alias.service.consul.",
            A,
            "NoError remote.corp.example. web.service.dc2.consul. 10.2.0.1",
        ),
    ] {
        let response = expect(&stage, name, qtype, expected).await;
        assert!(response.metadata.authoritative, "{name}");
        assert!(
            response
                .answers
                .first()
                .is_none_or(|record| record.name.to_ascii() == name),
            "{name}"
        );
    }

    let srv = "NoError web.service.dc2.consul. 1 1 80 r1.node.dc2.consul.";
    let response = expect(&stage, "remote.corp.example.", RecordType::SRV, srv).await;
    assert_eq!(
        Vec::from_iter(response.additionals.iter().map(Record::to_string)),
        ["r1.node.dc2.consul. 0 IN A 10.2.0.1"]
    );
    expect(
        &stage,
        "a.child.corp.example.",
        A,
        "NoError (NS child.corp.example.)",
    )
    .await;
    expect(&stage, "www.example.com.", A, "Refused").await;
}

#[tokio::test]
async fn a_cname_fails_as_its_target_does() {
    let stage = stage(corp());
    stage.fake.refuse("dc8", Some(Reason::Unreachable));
    stage.fake.refuse("dc9", Some(Reason::Denied));

    let unreachable = expect(&stage, "cut-off.corp.example.", RecordType::A, "ServFail").await;
    assert_eq!(ede(&unreachable), Some(22));
    let hidden = "NXDomain web.service.dc9.consul. (SOA service.dc9.consul.)";
    assert_eq!(
        ede(&expect(&stage, "denied.corp.example.", RecordType::A, hidden).await),
        Some(18)
    );
}

#[tokio::test]
async fn loops_and_endless_chains_are_servfail() {
    let links: String = (0..17)
        .map(|n| format!("c{n} CNAME c{}\n", n + 1))
        .collect();
    let stage = stage(Config {
        zones: zones(&[("corp.example", &format!("{CORP}{links}c17 A 192.0.2.1"))]),
        ..config()
    });
    stage.fake.put(
        "dc1",
        instance("z1", "circle.corp.example", "circle", "circle", 80),
    );

    for name in [
        "ping.corp.example.",
        "circle.corp.example.",
        "circle.service.consul.",
        "c0.corp.example.",
    ] {
        expect(&stage, name, RecordType::A, "ServFail").await;
    }
    assert_eq!(
        query_udp(stage.at, "c1.corp.example.", RecordType::A, Some(1232))
            .await
            .answers
            .len(),
        17
    );
}

#[tokio::test]
async fn recursors_resolve_foreign_targets_and_delegations_but_no_name_of_a_zone() {
    let working = stage(Config {
        recursors: vec![recursor(true, false).await],
        ..corp()
    });
    expect(
        &working,
        "outside.corp.example.",
        RecordType::A,
        "NoError www.example.com. 192.0.2.1",
    )
    .await;
    expect(
        &working,
        "a.child.corp.example.",
        RecordType::A,
        "NoError 192.0.2.1",
    )
    .await;
    expect(
        &working,
        "nothing.corp.example.",
        RecordType::A,
        "NXDomain (SOA corp.example.)",
    )
    .await;

    let failing = stage(Config {
        recursors: vec![recursor(false, false).await],
        ..corp()
    });
    expect(&failing, "outside.corp.example.", RecordType::A, "ServFail").await;
}

#[tokio::test]
async fn a_reverse_zone_leaves_unlisted_addresses_to_the_catalog() {
    let zones = zones(&[(
        "10.in-addr.arpa",
        "1.0.0 PTR router.corp.example.\n*.0.0 PTR dhcp.corp.example.",
    )]);
    let stage = stage(Config {
        zones,
        recursors: vec![recursor(true, false).await],
        ..config()
    });
    for (name, expected) in [
        ("1.0.0.10.in-addr.arpa.", "NoError router.corp.example."),
        ("7.0.0.10.in-addr.arpa.", "NoError n7.node.dc1.consul."),
        ("99.0.0.10.in-addr.arpa.", "NoError dhcp.corp.example."),
        ("1.9.0.10.in-addr.arpa.", "NoError s1.node.dc1.consul."),
        ("9.0.10.in-addr.arpa.", "NoError (SOA 10.in-addr.arpa.)"),
        ("2.9.0.10.in-addr.arpa.", "NXDomain (SOA 10.in-addr.arpa.)"),
    ] {
        expect(&stage, name, RecordType::PTR, expected).await;
    }
}

#[tokio::test]
async fn a_record_set_is_complete_or_marked_as_truncated() {
    let addresses: String = (0..50).map(|n| format!("many A 192.0.2.{n}\n")).collect();
    let texts: String = (0..4).map(|n| format!("texts TXT {n:0>200}\n")).collect();
    let zones = zones(&[(
        "corp.example",
        &format!("{CORP}{addresses}{texts}alias CNAME many"),
    )]);
    let stage = stage(Config {
        zones: zones.clone(),
        ..config()
    });
    let shape = |response: &Message| (response.metadata.truncation, response.answers.len());

    for (name, count) in [("many.corp.example.", 50), ("alias.corp.example.", 51)] {
        assert_eq!(
            shape(&query_udp(stage.at, name, RecordType::A, None).await),
            (true, 0),
            "{name}"
        );
        assert_eq!(
            shape(&query_udp(stage.at, name, RecordType::A, Some(1232)).await),
            (false, count),
            "{name}"
        );
        assert_eq!(
            shape(&query_tcp(stage.at, &[query(name, RecordType::A, None)]).await[0]),
            (false, count),
            "{name}"
        );
    }
    // The instances behind a CNAME are limited as in a direct query.
    assert_eq!(
        shape(&query_udp(stage.at, "web.corp.example.", RecordType::A, None).await),
        (false, 4)
    );

    // The limit on amplification applies to zones too.
    let udp = response_limit::Limits {
        trusted: Vec::new(),
        ..response_limit::Limits::default()
    };
    stage
        .dns
        .reload(Config {
            zones,
            udp,
            enable_truncate: true,
            ..config()
        })
        .unwrap();
    assert_eq!(
        shape(&query_udp(stage.at, "texts.corp.example.", RecordType::TXT, Some(1232)).await),
        (true, 1)
    );
    assert_eq!(
        shape(&query_udp(stage.at, "web.corp.example.", RecordType::A, None).await),
        (true, 4)
    );
}

#[tokio::test]
async fn updates_and_transfers_are_refused() {
    let stage = stage(Config {
        recursors: vec![recursor(true, false).await],
        ..corp()
    });
    for qtype in [RecordType::AXFR, RecordType::IXFR] {
        expect(&stage, "corp.example.", qtype, "Refused").await;
    }

    let mut update = query("corp.example.", RecordType::SOA, None);
    update.metadata.op_code = OpCode::Update;
    let mut record = query_udp(stage.at, "host.corp.example.", RecordType::A, None)
        .await
        .answers
        .remove(0);
    record.name = "new.corp.example.".parse().unwrap();
    update.add_authority(record);
    let response = exchange(stage.at, &update.to_vec().unwrap()).await.unwrap();
    assert_eq!(summary(&Message::from_vec(&response).unwrap()), "Refused");
    expect(
        &stage,
        "new.corp.example.",
        RecordType::A,
        "NXDomain (SOA corp.example.)",
    )
    .await;
}

#[tokio::test]
async fn a_reload_replaces_and_removes_zones() {
    let stage = stage(corp());
    expect(
        &stage,
        "host.corp.example.",
        RecordType::A,
        "NoError 192.0.2.7",
    )
    .await;
    stage
        .dns
        .reload(Config {
            zones: zones(&[("corp.example", "host A 192.0.2.8")]),
            ..config()
        })
        .unwrap();
    expect(
        &stage,
        "host.corp.example.",
        RecordType::A,
        "NoError 192.0.2.8",
    )
    .await;
    stage.dns.reload(config()).unwrap();
    expect(&stage, "host.corp.example.", RecordType::A, "Refused").await;
}
