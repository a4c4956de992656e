//! Properties of address templates, on machines with any addresses.

use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

const SELECTORS: &[&str] = &[
    r#""name" "^eth""#,
    r#""address" "^10""#,
    r#""network" "10.0.0.0/9|fd00::/8""#,
    r#""rfc" "1918|6598""#,
    r#""type" "IPv6""#,
    r#""size" "24""#,
    r#""flag" "forwardable""#,
    r#""flags" "down|loopback""#,
];
const SORT_KEY: &str = "[-+]?(address|default|name|private|size|type)";
const TOKENS: &[&str] = &[
    "{{",
    "}}",
    "{{ range GetAllInterfaces }}",
    "{{ range . }}",
    "{{ end }}",
    "{{ GetAllInterfaces | ",
    "{{ . | ",
    "attr name }}",
    " | ",
    " ",
    "-",
    "\"",
    "`",
    "\\",
    "é",
    "GetPrivateIP",
    "GetInterfaceIP ",
    "include ",
    "sort ",
    "limit ",
    "offset ",
    "unique ",
    "join ",
    "name ",
    "network ",
    "1 ",
    "99999999999999999999 ",
];

fn interfaces(max: usize) -> impl Strategy<Value = Vec<Interface>> {
    let v4 = (select(&[8_u8, 10, 100, 127][..]), any::<u8>())
        .prop_map(|(a, b)| IpAddr::from(Ipv4Addr::new(a, b, 0, 1)));
    let v6 = (select(&[0x2600_u16, 0xfd00, 0xfe80][..]), any::<u16>())
        .prop_map(|(a, b)| IpAddr::from(Ipv6Addr::new(a, 0, 0, 0, 0, 0, 0, b)));
    let names = select(&["lo", "eth0", "eth1", "docker0"][..]);
    let interface = (
        names,
        prop_oneof![v4, v6],
        select(&[8_u8, 16, 24, 32][..]),
        any::<bool>(),
        any::<bool>(),
    )
        .prop_map(|(name, ip, bits, up, default)| Interface {
            name: name.to_owned(),
            ip,
            bits,
            up,
            default,
        });
    prop::collection::vec(interface, 0..max)
}

/// The addresses that remain after one step of a pipeline.
fn addresses_after(step: &str, interfaces: &[Interface]) -> Vec<IpAddr> {
    match expand(
        &format!(r#"{{{{ GetAllInterfaces | {step} | join "address" " " }}}}"#),
        interfaces,
    ) {
        Ok(text) => text.split(' ').map(|ip| ip.parse().unwrap()).collect(),
        Err(TemplateError::Nothing(_)) => Vec::new(),
        Err(error) => panic!("{step}: {error}"),
    }
}

fn sorted(addresses: impl IntoIterator<Item = IpAddr>) -> Vec<IpAddr> {
    let mut addresses = Vec::from_iter(addresses);
    addresses.sort();
    addresses
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(19),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases(200))]

    #[test]
    fn include_and_exclude_divide_the_addresses(interfaces in interfaces(10), selector in select(SELECTORS)) {
        let included = addresses_after(&format!("include {selector}"), &interfaces);
        let excluded = addresses_after(&format!("exclude {selector}"), &interfaces);
        prop_assert_eq!(sorted([included, excluded].concat()), sorted(interfaces.iter().map(|interface| interface.ip)));
    }

    #[test]
    fn limit_and_offset_divide_the_addresses(interfaces in interfaces(10), count in 0..12_usize) {
        let head = addresses_after(&format!("limit {count}"), &interfaces);
        let tail = addresses_after(&format!("offset {count}"), &interfaces);
        prop_assert_eq!(head.len(), count.min(interfaces.len()));
        prop_assert_eq!([head, tail].concat(), Vec::from_iter(interfaces.iter().map(|interface| interface.ip)));
    }

    /// The standard library panics on an inconsistent order, but only for more than twenty items.
    #[test]
    fn sorting_by_any_keys_loses_no_address(interfaces in interfaces(40), keys in prop::collection::vec(SORT_KEY, 1..4)) {
        let all = sorted(interfaces.iter().map(|interface| interface.ip));
        prop_assert_eq!(&sorted(addresses_after(&format!("sort {:?}", keys.join(",")), &interfaces)), &all);
        prop_assert_eq!(addresses_after("sort address", &interfaces), all);
    }

    #[test]
    fn text_without_templates_is_only_trimmed(text in "[^{]{0,20}") {
        prop_assert_eq!(expand(&text, &[]), Ok(text.trim().to_owned()));
    }
}

proptest! {
    #![proptest_config(cases(5000))]

    #[test]
    fn no_text_causes_a_panic(tokens in prop::collection::vec(select(TOKENS), 0..10), interfaces in interfaces(3)) {
        let _ = expand(&tokens.concat(), &interfaces);
    }
}
