//! Tests of zone files as operators write them, and of lookups in them.
#![allow(clippy::disallowed_methods, reason = "tests write files")]

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const HEAD: &str = "$TTL 300\n@ IN SOA ns hostmaster 1 1h 10m 1d 60\n";

fn load(text: &[u8]) -> Result<StaticZones, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("corp.zone");
    std::fs::write(&path, text).unwrap();
    let mut zones = StaticZones::default();
    zones
        .load("corp.example", &path, &["consul"])
        .map_err(|error| error.to_string())?;
    Ok(zones)
}

fn zone(records: &str) -> StaticZones {
    load(format!("{HEAD}{records}").as_bytes()).unwrap()
}

fn lookup(zones: &StaticZones, prefix: &str, qtype: RecordType) -> Reply {
    let name = Name::from_labels(
        prefix
            .split('.')
            .chain(["corp", "example"])
            .filter(|l| !l.is_empty())
            .map(str::as_bytes),
    );
    zones.lookup(&name.unwrap(), qtype).unwrap().1
}

/// The TTL and data of each answer.
fn answers(zones: &StaticZones, prefix: &str, qtype: RecordType) -> Vec<String> {
    lookup(zones, prefix, qtype)
        .answers
        .iter()
        .map(|record| format!("{} {}", record.ttl, record.data))
        .collect()
}

fn strings(zones: &StaticZones, prefix: &str) -> Vec<Vec<u8>> {
    let RData::TXT(txt) = &lookup(zones, prefix, RecordType::TXT).answers[0].data else {
        panic!("{prefix}")
    };
    txt.txt_data.iter().map(|string| string.to_vec()).collect()
}

const BIND_FILE: &str = r#"; The zone of the company (with "quotes" and ü in a comment
$ttl 1h
$ORIGIN corp.example.
@	IN	SOA	ns1 john\.doe.corp.example. (
		2026010101 ; serial
		1d 2H      ; refresh, retry
		4w 1m30s )
	IN	NS	ns1
	MX	10 @

	A	192.0.2.1
ns1	60 IN	A	192.0.2.2
	IN 90	aaaa	2001:db8::2
www		CNAME	@
my_host		A	192.0.2.3;no blank
my_host	5	A	192.0.2.4
MY_HOST		A	192.0.2.3
key._domainkey	TXT	( "v=DKIM1; k=rsa; "
			  "p=a(b)" )
escapes		TXT	"say \"hi\"\059" plain ""
$ORIGIN lab
_ldap._tcp	SRV	0 5 389 ns1.corp.example.
0/25		PTR	host"#;

#[test]
fn a_file_for_bind_is_read_however_it_was_saved() {
    let latin_1: Vec<u8> = BIND_FILE
        .chars()
        .map(|c| u8::try_from(c).unwrap())
        .collect();
    for (variant, text) in [
        ("plain", BIND_FILE.into()),
        (
            "CRLF",
            format!("{BIND_FILE}\n").replace('\n', "\r\n").into_bytes(),
        ),
        ("CR", BIND_FILE.replace('\n', "\r").into_bytes()),
        ("BOM", format!("\u{feff}{BIND_FILE}").into_bytes()),
        (
            "spaces",
            BIND_FILE
                .replace('\t', "  ")
                .replace('\n', " \n")
                .into_bytes(),
        ),
        ("Latin-1", latin_1),
    ] {
        let zones = load(&text).unwrap_or_else(|error| panic!("{variant}: {error}"));
        for (prefix, qtype, expected) in [
            ("", RecordType::NS, &["3600 ns1.corp.example."][..]),
            ("", RecordType::MX, &["3600 10 corp.example."]),
            ("", RecordType::A, &["3600 192.0.2.1"]),
            ("ns1", RecordType::ANY, &["60 192.0.2.2", "90 2001:db8::2"]),
            ("www", RecordType::CNAME, &["3600 corp.example."]),
            (
                "my_host",
                RecordType::A,
                &["3600 192.0.2.3", "3600 192.0.2.4"],
            ),
            (
                "_ldap._tcp.lab",
                RecordType::SRV,
                &["3600 0 5 389 ns1.corp.example."],
            ),
            (
                "0/25.lab",
                RecordType::PTR,
                &["3600 host.lab.corp.example."],
            ),
        ] {
            assert_eq!(
                answers(&zones, prefix, qtype),
                expected,
                "{variant}: {prefix} {qtype}"
            );
        }
        assert_eq!(
            strings(&zones, "key._domainkey"),
            [&b"v=DKIM1; k=rsa; "[..], b"p=a(b)"],
            "{variant}"
        );
        assert_eq!(
            strings(&zones, "escapes"),
            [&b"say \"hi\";"[..], b"plain", b""],
            "{variant}"
        );

        let RData::SOA(soa) = &lookup(&zones, "", RecordType::SOA).answers[0].data else {
            panic!("{variant}")
        };
        assert_eq!(soa.rname.iter().next(), Some(&b"john.doe"[..]));
        assert_eq!(
            (soa.serial, soa.retry, soa.expire, soa.minimum),
            (2_026_010_101, 7200, 2_419_200, 90)
        );
    }
}

#[test]
fn a_file_without_a_default_ttl_is_read_as_by_bind() {
    let zones = load(b"@ SOA ns hostmaster 1 1 1 1 77\na 5 A 192.0.2.1\nb A 192.0.2.2").unwrap();
    assert_eq!(answers(&zones, "b", RecordType::A), ["77 192.0.2.2"]);
    let zones = load(b"@ 9 SOA ns hostmaster 1 1 1 1 77\na 5 A 192.0.2.1\nb A 192.0.2.2").unwrap();
    assert_eq!(answers(&zones, "b", RecordType::A), ["5 192.0.2.2"]);
}

#[test]
fn rarer_record_types_have_their_wire_format() {
    use hickory_proto::serialize::binary::BinEncodable;
    for (qtype, data, expected) in [
        (
            RecordType::CAA,
            r#"128 issue "ca; a=b""#,
            &b"\x80\x05issueca; a=b"[..],
        ),
        (RecordType::HINFO, r#""a b" c"#, b"\x03a b\x01c"),
        (
            RecordType::NAPTR,
            r#"1 2 "u" "sip" "!\\1!" ."#,
            b"\0\x01\0\x02\x01u\x03sip\x04!\\1!\0",
        ),
        (
            RecordType::SSHFP,
            "4 2 ( 0aFF\n 10 )",
            b"\x04\x02\x0a\xff\x10",
        ),
        (RecordType::TLSA, "3 1 1 0a ff", b"\x03\x01\x01\x0a\xff"),
        (RecordType::TXT, r"\# 4 0361 6263", b"\x03abc"),
        (
            RecordType::SVCB,
            "1 . mandatory=port,alpn port=1 alpn=h2 dohpath=/q",
            b"\0\x01\0\0\0\0\x04\0\x01\0\x03\0\x01\0\x03\x02h2\0\x03\0\x02\0\x01\0\x07\0\x02/q",
        ),
        (RecordType::SVCB, "0 lb", b"\0\0\x02lb\x04corp\x07example\0"),
        (
            RecordType::HTTPS,
            r#"1 . port=443 alpn="h2,h3""#,
            b"\0\x01\0\0\x01\0\x06\x02h2\x02h3\0\x03\0\x02\x01\xbb",
        ),
    ] {
        let reply = lookup(&zone(&format!("a {qtype} {data}")), "a", qtype);
        assert_eq!(
            reply.answers[0].data.to_bytes().unwrap(),
            expected,
            "{qtype}"
        );
    }
}

#[test]
fn errors_name_the_file_and_the_line() {
    let long_string = format!("a TXT {}", "x".repeat(256));
    let long_label = format!("{} A 192.0.2.1", "x".repeat(64));
    let large_set: String = (0..300).map(|n| format!("a TXT {n:0>255}\n")).collect();
    for (records, expected) in [
        ("a A 192.0.2", r#"3: "192.0.2" is not an IPv4 address"#),
        (
            "\r\n; comment\r\na AAAA 192.0.2.1",
            r#"5: "192.0.2.1" is not an IPv6 address"#,
        ),
        ("a SRV ( 1\n 2\n 70000 b )", r#"5: "70000" is not a number"#),
        ("a MX 10", "3: the entry lacks a domain name"),
        ("a", "3: the entry lacks a record type"),
        ("a A 192.0.2.1 192.0.2.2", r#"3: unexpected "192.0.2.2""#),
        ("a A 192.0.2.1 # web", "comments begin with ;"),
        (
            "a 3000000000 A 192.0.2.1",
            r#"3: "3000000000" is not a time"#,
        ),
        ("a..b A 192.0.2.1", r#"3: "a..b" is not a domain name"#),
        (&long_label, "is not a domain name"),
        (
            "bücher A 192.0.2.1",
            "3: a character outside of quotes is not printable ASCII",
        ),
        ("a TXT “v=spf1 -all”", "use plain quotes"),
        (
            "a TXT \"open\nb TXT \"x\"",
            "3: a quoted string is not closed",
        ),
        ("a TXT ( x\nb TXT ( y )", "3: this ( is not closed"),
        ("a TXT x )", "3: this ) closes no ("),
        ("a TXT \"\\256\"", "valid escapes"),
        (&long_string, "3: a string is longer than 255 bytes"),
        (
            &large_set,
            "241: a.corp.example. has more records of one type than fit",
        ),
        ("a SSHFP 1 1 abc", "3: invalid record data"),
        ("$INCLUDE other.zone", "3: $INCLUDE is not supported"),
        (
            "$GENERATE 1-9 host$ A 192.0.2.$",
            "3: $GENERATE is not supported",
        ),
        ("a CH TXT x", "3: the class CH is not supported"),
        ("a DNAME b", "3: the record type DNAME is not supported"),
        (
            "a RRSIG A 13 2",
            "3: the record type RRSIG is not supported",
        ),
        (
            "a TYPE999 \\# 0",
            "3: the record type TYPE999 is not supported",
        ),
        (" www A 192.0.2.1", "at the very start of its line"),
        (
            "a.other.example. A 192.0.2.1",
            "3: a.other.example. is outside of the zone",
        ),
        (
            "a A 192.0.2.1\nA CNAME b",
            "4: A.corp.example. has a CNAME and another record",
        ),
        (
            "a CNAME b\na TXT x",
            "4: a.corp.example. has a CNAME and another record",
        ),
        (
            "a CNAME b\na CNAME c",
            "4: a.corp.example. has a CNAME and another record",
        ),
        (
            "@ CNAME b",
            "3: corp.example. has a CNAME and another record",
        ),
        (
            "@ SOA ns hostmaster 2 1 1 1 1",
            "3: corp.example. has a second SOA record",
        ),
        (
            "a SOA ns hostmaster 2 1 1 1 1",
            "3: a.corp.example. has an SOA record, but",
        ),
        ("* NS ns", "is a wildcard"),
        (
            "db CNAME db.service.consul",
            "3: db.service.consul.corp.example. is the target, because",
        ),
    ] {
        let error = load(format!("{HEAD}{records}").as_bytes()).expect_err(records);
        assert!(
            error.contains("corp.zone:") && error.contains(expected),
            "{records}: {error}"
        );
    }

    let utf_16: Vec<u8> = format!("\u{feff}{HEAD}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for (text, expected) in [
        (&b""[..], "corp.zone:1: corp.example. has no SOA record"),
        (b"\na A 192.0.2.1", "corp.zone:2: the record has no TTL"),
        (
            b" 5 A 192.0.2.1",
            "corp.zone:1: the first record needs a name",
        ),
        (&utf_16, "corp.zone:1: the file is UTF-16"),
    ] {
        let error = load(text).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn files_and_names_of_zones_are_checked() {
    let mut text = HEAD.as_bytes().to_vec();
    text.resize(usize::try_from(MAX_FILE_BYTES).unwrap(), b';');
    let mut zones = load(&text).unwrap();
    text.push(b';');
    assert!(
        load(&text)
            .unwrap_err()
            .ends_with("corp.zone is larger than the limit of 4 MiB")
    );

    let dir = tempfile::tempdir().unwrap();
    for (name, expected) in [
        ("lab", "it is not a regular file"),
        ("Corp.Example.", "is defined twice"),
        ("CONSUL", "overlaps \"consul.\""),
        ("service.consul", "overlaps \"consul.\""),
        ("a.sd.test", "overlaps \"sd.test.\""),
        (".", "is not the name of a zone"),
        ("*.lab", "is not the name of a zone"),
    ] {
        let error = zones
            .load(name, dir.path(), &["consul", "sd.test"])
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{name}: {error}");
    }
}

/// The example zone of RFC 4592, section 2.2.1, with its cases.
#[test]
fn wildcards_and_negative_responses_follow_rfc_4592() {
    let zones = zone(
        "* TXT wild\n* MX 10 host1\nsub.* TXT not-wild\nhost1 A 192.0.2.1\n\
         _ssh._tcp.host1 SRV 0 0 22 host1\n_ssh._tcp.host2 SRV 0 0 22 host2\nsubdel NS ns.example.com.",
    );
    for (prefix, qtype, code, count) in [
        ("host3", RecordType::MX, ResponseCode::NoError, 1),
        ("host3", RecordType::A, ResponseCode::NoError, 0),
        ("Foo.bar", RecordType::TXT, ResponseCode::NoError, 1),
        ("*", RecordType::TXT, ResponseCode::NoError, 1),
        ("host1", RecordType::MX, ResponseCode::NoError, 0),
        ("host2", RecordType::MX, ResponseCode::NoError, 0),
        ("sub.*", RecordType::MX, ResponseCode::NoError, 0),
        (
            "_telnet._tcp.host1",
            RecordType::SRV,
            ResponseCode::NXDomain,
            0,
        ),
        ("ghost.*", RecordType::MX, ResponseCode::NXDomain, 0),
    ] {
        let reply = lookup(&zones, prefix, qtype);
        assert_eq!(
            (reply.code, reply.answers.len(), reply.authoritative),
            (code, count, true),
            "{prefix} {qtype}"
        );
        assert!(
            reply
                .answers
                .iter()
                .all(|record| record.name.to_ascii() == format!("{prefix}.corp.example."))
        );

        let authorities: Vec<_> = reply
            .authorities
            .iter()
            .map(|record| (record.record_type(), record.ttl))
            .collect();
        assert_eq!(
            authorities,
            Vec::from_iter((count == 0).then_some((RecordType::SOA, 60))),
            "{prefix} {qtype}"
        );
    }
    assert!(!lookup(&zones, "host.subdel", RecordType::A).authoritative);
}

#[test]
fn targets_and_delegations_come_with_their_own_addresses() {
    let zones = zone(
        "@ MX 10 mail\nmail A 192.0.2.1\n* AAAA 2001:db8::1\nlab NS ns.lab\nns.lab A 192.0.2.2",
    );
    let glue = |reply: &Reply| {
        reply
            .glue
            .iter()
            .map(|(_, record)| record.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        glue(&lookup(&zones, "", RecordType::MX)),
        ["mail.corp.example. 300 IN A 192.0.2.1"]
    );

    for prefix in ["lab", "ns.lab", "a.b.lab"] {
        let reply = lookup(&zones, prefix, RecordType::A);
        assert!(
            reply.code == ResponseCode::NoError && reply.answers.is_empty() && !reply.authoritative,
            "{prefix}"
        );
        assert_eq!(
            reply.authorities[0].to_string(),
            "lab.corp.example. 300 IN NS ns.lab.corp.example."
        );
        assert_eq!(glue(&reply), ["ns.lab.corp.example. 300 IN A 192.0.2.2"]);
    }
}

/// A worker answers many queries without yielding, and so uses up the budget of its task.
#[tokio::test]
async fn lookups_do_not_depend_on_the_budget_of_the_task() {
    let zones = zone("a A 192.0.2.1");
    for _ in 0..1000 {
        assert_eq!(answers(&zones, "a", RecordType::A), ["300 192.0.2.1"]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_damaged_file_is_read_or_refused_with_one_of_its_lines(
        edits in prop::collection::vec(
            (0..BIND_FILE.len(), prop_oneof![any::<u8>(), prop::sample::select(&b"\\\"();\n\r .@$=*09"[..])]),
            1..5,
        ),
        length in 1..BIND_FILE.len() * 2,
    ) {
        let mut text = BIND_FILE.as_bytes().to_vec();
        for (offset, byte) in edits {
            text[offset] = byte;
        }
        text.truncate(length);

        let apex = Name::from_ascii("corp.example.").unwrap();
        let lines = text.split(|byte| b"\r\n".contains(byte)).count();
        match parser::parse(&text, &apex, &[]) {
            Ok(sets) => prop_assert!(sets.values().all(|set| apex.zone_of(set.name()) && !set.is_empty())),
            Err(error) => prop_assert!((1..=lines).contains(&error.line), "{error:?}"),
        }
    }
}
