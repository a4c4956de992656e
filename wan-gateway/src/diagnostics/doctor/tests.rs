use causeway_proto::federation::v1::{Gateway, GatewayRecord};

use super::*;
use crate::transport::happy_eyeballs::is_private;

#[test]
fn an_old_peer_and_an_address_of_our_own_are_told_from_a_firewall_and_a_stopped_gateway() {
    let peer = |has_links| Address {
        text: "198.51.100.1:443".into(),
        has_links,
        ..Address::default()
    };
    let is_old = |has_links| {
        peer(has_links)
            .advice("UDP", Fault::Silent)
            .contains("gateway.peers")
    };
    assert!(is_old(true) && !is_old(false));
    let advice = |from: &str| {
        let text = "10.2.0.1:443".into();
        let datacenter = Some("dc2".into());
        Address {
            text,
            datacenter,
            private: true,
            from: from.into(),
            ..Address::default()
        }
        .advice("TCP", Fault::Refused)
    };
    assert!(advice("10.2.0.1").starts_with("this machine has that private address"));
    assert!(advice("10.2.0.7").contains("start it"));
}

#[test]
fn verdicts() {
    use Severity::{Failure as Fail, Pass, Unknown as Skip};
    assert_eq!(clock("dc2", None).severity(), Skip);
    assert_eq!(clock("dc2", Some(-1500)).severity(), Pass);
    assert_eq!(clock("dc2", Some(-600_000)).severity(), Fail);
    let names = ["gateway.dc1.consul".to_owned()];
    let day = Duration::from_secs(86_400);
    assert_eq!(
        certificate("dc1", &names, "gateway.dc1.consul", Some(day * 300), None).severity(),
        Pass
    );
    assert_eq!(
        certificate(
            "dc1",
            &names,
            "gateway.dc1.consul",
            Some(day * 3),
            Some("issue one")
        )
        .advice,
        "issue one"
    );
    assert_eq!(
        certificate("dc1", &names, "gateway.dc1.consul", None, None).severity(),
        Fail
    );
    assert_eq!(
        certificate("dc1", &names, "gateway.dc2.consul", Some(day * 300), None).severity(),
        Fail
    );
    let at = |text: &str| Address {
        text: text.into(),
        datacenter: Some("dc2".into()),
        ..Address::default()
    };
    let failed = |fault| Err(DialError::new(fault, "why"));
    assert_eq!(udp(&at("a:1"), &Ok(day)).severity(), Pass);
    assert_eq!(udp(&at("a:1"), &failed(Fault::Silent)).name, "udp");
    let far = Address {
        from: "10.1.0.2".into(),
        ..at("198.51.100.2:443")
    };
    let advice_text = udp(&far, &failed(Fault::Silent)).advice;
    assert!(
        advice_text.contains("UDP out from this gateway (10.1.0.2) to 198.51.100.2 port 443"),
        "{advice_text}"
    );
    assert_eq!(
        udp(&at("a:1"), &failed(Fault::Certificate)).name,
        "certificate"
    );
    assert_eq!(
        tcp(&at("a:1"), &failed(Fault::Refused), true).severity(),
        Skip
    );
    assert_eq!(
        tcp(&at("a:1"), &failed(Fault::Refused), false).severity(),
        Fail
    );
    assert_eq!(tcp(&at("a:1"), &Ok(day), false).severity(), Pass);
    let opened = tcp(&at("a:1"), &failed(Fault::Authority), true);
    assert!(
        opened.severity() == Fail && opened.advice.contains("exempt this address"),
        "{opened:?}"
    );
    assert!(
        proxy(&at("a:1"), "p:1", &failed(Fault::ProxyLogin), true)
            .advice
            .contains("password")
    );
    assert!(
        proxy(&at("a:1"), "p:1", &failed(Fault::ProxyScheme), true)
            .advice
            .contains("NTLM")
    );
    assert_eq!(
        proxy(&at("a:1"), "p:1", &failed(Fault::Refused), false).severity(),
        Skip
    );
    assert_eq!(
        (mtu("a:1", 1200).severity(), mtu("a:1", 1199).severity()),
        (Pass, Fail)
    );
    // Each failure includes advice.
    for finding in [
        clock("a", Some(i64::MAX)),
        udp(&at("a"), &failed(Fault::Other)),
        mtu("a", 0),
    ] {
        assert!(finding.severity() == Fail && !finding.advice.is_empty());
    }
}

#[test]
fn a_rejected_certificate_means_a_wrong_clock_where_only_one_says_that_it_has_expired() {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let advice = |now, fault| {
        let valid_until = valid_until(at(1_700_000_000), at(now));
        let address = Address {
            own: "dc1".into(),
            valid_until,
            ..Address::default()
        };
        udp(&address, &Err(DialError::new(fault, "why"))).advice
    };
    let valid = 1_690_000_000;
    let expired = 1_700_000_001;
    let renew = needs_certificate("dc1");
    assert!(
        renew.contains("token create -renew -datacenter dc1") && !renew.contains("clock"),
        "{renew}"
    );
    assert_eq!(
        [
            advice(expired, Fault::Untimely),
            advice(valid, Fault::Distrusted)
        ],
        [renew.clone(), renew]
    );
    let clock = advice(valid, Fault::Untimely);
    assert!(
        clock.starts_with("a clock is wrong")
            && clock.contains("22:13:20")
            && clock.contains("NTP"),
        "{clock}"
    );
}

/// TLS inspection affects TCP, and not QUIC.
#[test]
fn two_authorities_are_distinguished_from_inspection() {
    let here = Address {
        own: "dc1".into(),
        datacenter: Some("dc3".into()),
        ..Address::default()
    };
    let advice = |address: &Address, fault| udp(address, &Err(DialError::new(fault, "why"))).advice;
    assert!(advice(&here, Fault::Authority).contains("(inspection)"));
    let unknown = advice(&here, Fault::TwoAuthorities);
    assert!(unknown.contains("dc1 and dc3 have different CAs") && !unknown.contains("inspection"));
    let behind = Address {
        is_behind: true,
        ..here
    };
    assert!(advice(&behind, Fault::TwoAuthorities).contains("token create -renew -datacenter dc3"));
    assert!(is_same(Fault::TwoAuthorities, Fault::Authority) && is_same(Fault::Time, Fault::Time));
    assert!(!is_same(Fault::Silent, Fault::Silent) && !is_same(Fault::Authority, Fault::Silent));
}

#[test]
fn an_intended_removal_is_no_fault_unless_it_is_asked_for() {
    assert_eq!(
        [removed("dc3", false), removed("dc3", true)].map(|f| f.severity()),
        [Severity::Unknown, Severity::Failure]
    );
}

/// A timeout has many causes, each with its own advice.
#[test]
fn a_silent_address_is_not_always_the_firewall() {
    let silent = Err(DialError::new(Fault::Silent, "timed out"));
    let address = Address {
        text: "10.1.0.2:443".into(),
        datacenter: Some("dc2".into()),
        ..Address::default()
    };
    let advice = |address: &Address| udp(address, &silent).advice;
    assert!(advice(&address).starts_with("ask the firewall's administrators"));
    let private = Address {
        private: is_private([10, 1, 0, 2].into()),
        ..address.clone()
    };
    assert!(
        advice(&private).contains("set gateway.advertise there"),
        "{}",
        advice(&private)
    );
    let no_route = Err(DialError::new(
        timeout_cause(Some(Fault::NoRoute)),
        "no answer within 3s",
    ));
    let unrouted = udp(&private, &no_route).advice;
    assert!(
        unrouted
            .starts_with("look at this machine's interfaces and routes (`ip route get 10.1.0.2`)")
    );
    assert!(
        !unrouted.contains("firewall") && !unrouted.contains("advertise"),
        "{unrouted}"
    );
    // Its gateway is linked at another address: this machine's connection works.
    let elsewhere = Address {
        is_linked: true,
        is_requested: true,
        ..private.clone()
    };
    assert!(
        udp(&elsewhere, &no_route)
            .advice
            .contains("set gateway.advertise there")
    );
    // That is a fault only if the datacenter is asked for: many have one public address and
    // several private ones.
    let optional = Address {
        is_requested: false,
        ..elsewhere.clone()
    };
    let over_tcp = Err(DialError::new(Fault::NoRoute, "no route"));
    let verdicts = |address: &Address| {
        [udp(address, &no_route), tcp(address, &over_tcp, false)].map(|f| f.severity())
    };
    assert_eq!(verdicts(&optional), [Severity::Unknown; 2]);
    assert_eq!(verdicts(&elsewhere), [Severity::Failure; 2]);
    assert_eq!(
        verdicts(&Address {
            is_linked: false,
            ..optional
        }),
        [Severity::Failure; 2]
    );
    // An address that was linked is correct.
    let proven = Address {
        is_proven: true,
        ..private.clone()
    };
    assert!(
        advice(&proven).starts_with("ask the firewall's administrators"),
        "{}",
        advice(&proven)
    );
    // If the port is closed, both protocols have the same advice.
    let stopped = |address: &Address| {
        let refused = DialError::new(timeout_cause(Some(Fault::Refused)), "no answer within 3s");
        let over_udp = udp(address, &Err(refused)).advice;
        assert_eq!(
            over_udp,
            tcp(
                address,
                &Err(DialError::new(Fault::Refused, "refused")),
                false
            )
            .advice
        );
        over_udp
    };
    assert_eq!(
        stopped(&proven),
        "the host answers, and no gateway listens there: start it in dc2"
    );
    assert!(stopped(&private).ends_with("start it, or correct gateway.advertise at dc2"));
    let configured = Address {
        datacenter: None,
        ..address.clone()
    };
    assert!(stopped(&configured).ends_with("remove the address from gateway.peers here"));
    assert_eq!(
        [timeout_cause(None), timeout_cause(Some(Fault::BrokenOff))],
        [Fault::Silent; 2]
    );
    let retired = Address {
        retired: true,
        gateway: Some("s2".into()),
        ..private
    };
    assert!(
        advice(&retired).contains("causeway federation gateway remove s2"),
        "{}",
        advice(&retired)
    );
    let with_space = Address {
        gateway: Some("rack 2".into()),
        ..retired
    };
    assert!(advice(&with_space).contains("`causeway federation gateway remove 'rack 2'`"));
    assert!(is_private([100, 64, 0, 1].into()) && !is_private([198, 51, 100, 1].into()));
    // Any answer, even a refusal, shows that our connection works.
    let to_results = |results: &[Result<(), Fault>]| -> Vec<DialResult> {
        results
            .iter()
            .map(|result| (Some("dc2".to_owned()), *result))
            .collect()
    };
    let nobody = BTreeSet::new();
    let dark = to_results(&[Err(Fault::Silent), Err(Fault::NoRoute)]);
    assert!(uplink(&dark, &nobody).is_some_and(|f| f.advice.contains("cable")));
    for answers in [Err(Fault::Refused), Err(Fault::Mute), Ok(())] {
        assert_eq!(
            uplink(&to_results(&[Err(Fault::Silent), answers]), &nobody),
            None
        );
    }
    // So does a link to another datacenter.
    assert_eq!(uplink(&dark, &BTreeSet::from(["dc3".to_owned()])), None);
    assert!(split("dc2", "g1 (s1), g2 (s9)").summary.contains("g2 (s9)"));
}

/// Most datacenters are behind firewalls that block incoming packets.
#[test]
fn a_gateway_that_dials_us_need_not_be_reachable() {
    let link = |dialled, transport: &str| LinkStatus {
        gateway: "g".into(),
        transport: transport.into(),
        state: "up".into(),
        dialled,
        ..LinkStatus::default()
    };
    let status = |links: &[LinkStatus]| GatewayStatus {
        links: links.to_vec(),
        ..GatewayStatus::default()
    };
    assert!(dials_us(
        &status(&[link(true, "tcp"), link(false, "quic")]),
        "g"
    ));
    assert!(!dials_us(
        &status(&[link(true, "quic"), link(false, "tcp")]),
        "g"
    ));
    assert!(!dials_us(&status(&[link(false, "quic")]), "other"));
    let address = Address {
        text: "198.51.100.2:443".into(),
        dials_us: true,
        ..Address::default()
    };
    let judge = |fault| udp(&address, &Err(DialError::new(fault, "why"))).severity();
    assert_eq!(
        [judge(Fault::Silent), judge(Fault::Removed)],
        [Severity::Unknown, Severity::Failure]
    );
}

/// Whatever the other checks report, a datacenter without a link never passes.
#[test]
fn a_datacenter_without_a_link_never_passes() {
    let gateway = |addresses: &[&str]| Gateway {
        name: "g".into(),
        addresses: addresses
            .iter()
            .map(|address| (*address).to_owned())
            .collect(),
    };
    let status = |state: GatewayState, addresses: &[&str]| GatewayStatus {
        record: Some(GatewayRecord {
            datacenter: "dc2".into(),
            gateways: vec![gateway(addresses)],
            ..GatewayRecord::default()
        }),
        state: state.into(),
        since_ms: 31_000,
        path: "quic".into(),
        ..GatewayStatus::default()
    };
    let linked = BTreeSet::from(["dc3".to_owned()]);
    let judge =
        |status: &GatewayStatus, results: &[Result<(), Fault>], linked: &BTreeSet<String>| {
            let results: Vec<DialResult> = results
                .iter()
                .map(|result| (Some("dc2".to_owned()), *result))
                .collect();
            let found = link("dc1", status, &results, linked).unwrap();
            format!(
                "{} {} -> {}",
                found.severity().result(),
                found.summary,
                found.advice
            )
        };
    assert_eq!(
        judge(&status(GatewayState::Linked, &["a:1"]), &[], &linked),
        "PASS up, by quic -> "
    );
    assert!(
        judge(&status(GatewayState::Left, &["a:1"]), &[], &linked)
            .starts_with("SKIP its gateways left")
    );
    let cut = status(GatewayState::Unreachable, &["a:1"]);
    let silent = judge(&cut, &[Err(Fault::Silent), Err(Fault::Silent)], &linked);
    assert!(
        silent.starts_with("FAIL none for 31s: its gateway does not answer, while links to dc3"),
        "{silent}"
    );
    assert!(silent.contains("is its network up?"), "{silent}");
    assert!(
        judge(&cut, &[Err(Fault::Silent), Err(Fault::Mute)], &linked)
            .contains("whether its gateway hangs")
    );
    for (results, words) in [
        (
            &[Err(Fault::Silent), Err(Fault::Refused)][..],
            "see the failed checks",
        ),
        (&[Err(Fault::Silent), Ok(())][..], "answers now"),
        (&[][..], "see the failed checks"),
    ] {
        let found = judge(&cut, results, &linked);
        assert!(
            found.starts_with("FAIL none for 31s ->") && found.contains(words),
            "{found}"
        );
    }
    assert!(
        judge(&cut, &[Err(Fault::Silent)], &BTreeSet::new()).starts_with("FAIL none for 31s ->")
    );
    let outbound = judge(&status(GatewayState::Unreachable, &[]), &[], &linked);
    assert!(
        outbound.starts_with("FAIL") && outbound.contains("`causeway federation doctor dc1`"),
        "{outbound}"
    );
}
