//! Address templates of Consul (go-sockaddr): `{{ GetPrivateIP }}`, `{{ GetAllInterfaces | include
//! "network" "10.0.0.0/8" | attr "address" }}`. The addresses are an argument; [`host`] returns
//! those of this machine.

use std::cmp::Ordering;
use std::net::IpAddr;

use causeway_util::network::Network;

/// An address and its interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Name of the interface.
    pub name: String,
    /// The address.
    pub ip: IpAddr,
    /// Prefix length of its network.
    pub bits: u8,
    /// Whether the interface is up.
    pub up: bool,
    /// Whether it has the default route.
    pub default: bool,
}

/// Error in a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// Syntax error.
    #[error("{0}")]
    Wrong(String),
    /// The result is empty on this machine.
    #[error("gives no address on this machine, which has {0}")]
    Nothing(String),
}

fn invalid<T>(what: impl Into<String>) -> Result<T, TemplateError> {
    Err(TemplateError::Wrong(what.into()))
}

/// The addresses of this machine. `outward`: source address of the default route, if any.
pub fn host(outward: Option<IpAddr>) -> Vec<Interface> {
    let mut found: Vec<Interface> = if_addrs::get_if_addrs()
        .unwrap_or_default()
        .into_iter()
        .map(|i| Interface {
            up: i.oper_status != if_addrs::IfOperStatus::Down,
            ip: i.ip(),
            bits: match &i.addr {
                if_addrs::IfAddr::V4(v4) => v4.prefixlen,
                if_addrs::IfAddr::V6(v6) => v6.prefixlen,
            },
            name: i.name,
            default: false,
        })
        .collect();

    let name = found
        .iter()
        .find(|i| Some(i.ip) == outward)
        .map(|i| i.name.clone());
    for interface in &mut found {
        interface.default = Some(&interface.name) == name.as_ref();
    }
    found
}

/// Expands the templates in a text.
pub fn expand(text: &str, interfaces: &[Interface]) -> Result<String, TemplateError> {
    let mut out = String::new();
    let left = expand_until_end(text, interfaces, interfaces, 0, &mut out)?;
    if left.is_some() {
        return invalid("has an {{ end }} without its {{ range }}");
    }
    let out = out.trim();
    if text.contains("{{") && out.is_empty() {
        let all: Vec<String> = interfaces
            .iter()
            .map(|i| format!("{} ({})", i.ip, i.name))
            .collect();
        return Err(TemplateError::Nothing(if all.is_empty() {
            "none".to_owned()
        } else {
            all.join(", ")
        }));
    }
    Ok(out.to_owned())
}

/// Maximum nesting of `range`.
const MAX_DEPTH: usize = 4;

/// Expands templates up to the matching `end`; returns the text after it, or `None` at the end of
/// the text. `dot`: value of `.`.
fn expand_until_end<'a>(
    text: &'a str,
    all: &[Interface],
    dot: &[Interface],
    depth: usize,
    out: &mut String,
) -> Result<Option<&'a str>, TemplateError> {
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        out.push_str(before);
        let Some((inner, after)) = after.split_once("}}") else {
            return invalid("has a {{ without }}");
        };
        let inner = inner.trim_matches('-').trim();
        rest = after;
        if inner == "end" {
            return Ok(Some(rest));
        }

        let Some(pipeline) = inner
            .strip_prefix("range")
            .filter(|pipeline| pipeline.starts_with(char::is_whitespace))
        else {
            out.push_str(&evaluate_to_text(inner, all, dot)?);
            continue;
        };

        if depth >= MAX_DEPTH {
            return invalid(format!(
                "has more than {MAX_DEPTH} {{{{ range }}}} in each other"
            ));
        }
        let Some(Item::Interfaces(each)) = evaluate(pipeline, all, dot)? else {
            return invalid("ranges over a text: it can be over interfaces");
        };

        let open = || TemplateError::Wrong("has a {{ range }} without its {{ end }}".to_owned());
        // A dry run finds the end, since there may be no interface.
        let behind =
            expand_until_end(rest, all, &[], depth + 1, &mut String::new())?.ok_or_else(open)?;
        for one in each {
            expand_until_end(rest, all, &[one], depth + 1, out)?;
        }
        rest = behind;
    }

    out.push_str(rest);
    Ok(None)
}

/// Value in a pipeline.
enum Item {
    Interfaces(Vec<Interface>),
    Text(String),
}

fn evaluate(
    text: &str,
    all: &[Interface],
    dot: &[Interface],
) -> Result<Option<Item>, TemplateError> {
    let mut item = None;
    for words in commands(text)? {
        item = Some(command(&words, item, all, dot)?);
    }
    Ok(item)
}

fn evaluate_to_text(
    text: &str,
    all: &[Interface],
    dot: &[Interface],
) -> Result<String, TemplateError> {
    match evaluate(text, all, dot)? {
        Some(Item::Text(text)) => Ok(text),
        Some(Item::Interfaces(_)) => {
            invalid("gives interfaces: end it with | attr \"address\" or | join \"address\" \" \"")
        }
        None => invalid("has an empty {{ }}"),
    }
}

/// Splits a pipeline into the words of each command, without quotes.
fn commands(text: &str) -> Result<Vec<Vec<String>>, TemplateError> {
    let mut out = vec![Vec::new()];
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let Some(last) = out.last_mut() else { break };
        match c {
            c if c.is_whitespace() => {}
            '|' => out.push(Vec::new()),
            '"' | '`' => {
                let mut word = String::new();
                loop {
                    match chars.next() {
                        Some(end) if end == c => break,
                        Some('\\') if c == '"' => match chars.next() {
                            Some(escaped @ ('"' | '\\')) => word.push(escaped),
                            // Part of a pattern, such as `\.`.
                            Some(other) => word.extend(['\\', other]),
                            None => return invalid("has a text without its end"),
                        },
                        Some(other) => word.push(other),
                        None => return invalid("has a text without its end"),
                    }
                }
                last.push(word);
            }
            c => {
                let mut word = String::from(c);
                while let Some(c) =
                    chars.next_if(|c| !c.is_whitespace() && !matches!(c, '|' | '"' | '`'))
                {
                    word.push(c);
                }
                last.push(word);
            }
        }
    }
    Ok(out)
}

fn command(
    words: &[String],
    input: Option<Item>,
    all: &[Interface],
    dot: &[Interface],
) -> Result<Item, TemplateError> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let ips = |list: Vec<Interface>| Item::Text(join(&list, |i| i.ip.to_string(), " "));
    let first = |list: Vec<Interface>| {
        Item::Text(list.first().map(|i| i.ip.to_string()).unwrap_or_default())
    };

    let source = match *words.as_slice() {
        ["GetAllInterfaces"] => Some(Item::Interfaces(all.to_vec())),
        ["."] => Some(Item::Interfaces(dot.to_vec())),
        ["GetDefaultInterfaces"] => Some(Item::Interfaces(
            all.iter().filter(|i| i.default).cloned().collect(),
        )),
        ["GetPrivateInterfaces"] => Some(Item::Interfaces(forwardable_interfaces(all, true))),
        ["GetPublicInterfaces"] => Some(Item::Interfaces(forwardable_interfaces(all, false))),
        ["GetPrivateIP"] => Some(first(forwardable_interfaces(all, true))),
        ["GetPrivateIPs"] => Some(ips(forwardable_interfaces(all, true))),
        ["GetPublicIP"] => Some(first(forwardable_interfaces(all, false))),
        ["GetPublicIPs"] => Some(ips(forwardable_interfaces(all, false))),
        ["GetInterfaceIP", name] => Some(first(interfaces_named(all, name)?)),
        ["GetInterfaceIPs", name] => Some(ips(interfaces_named(all, name)?)),
        [] => return invalid("has an empty step"),
        _ => None,
    };
    if let Some(source) = source {
        return if input.is_none() {
            Ok(source)
        } else {
            invalid(format!("has {} after a |", words.join(" ")))
        };
    }

    let mut list = match input {
        Some(Item::Interfaces(list)) => list,
        Some(Item::Text(_)) => {
            return invalid(format!(
                "gives text to {}, which takes interfaces",
                words.join(" ")
            ));
        }
        None => {
            return invalid(format!(
                "begins with {}, which Causeway does not know",
                words.join(" ")
            ));
        }
    };

    let count = |n: &str| {
        n.parse::<usize>()
            .map_err(|_| TemplateError::Wrong(format!("has {n:?} for a number")))
    };
    Ok(Item::Interfaces(match *words.as_slice() {
        ["attr", name] => {
            let attribute = attribute(name)?;
            return Ok(Item::Text(list.first().map(attribute).unwrap_or_default()));
        }
        ["join", name, between] => return Ok(Item::Text(join(&list, attribute(name)?, between))),
        ["include", by, what] => {
            let keep = selector(by, what)?;
            list.retain(|i| keep(i));
            list
        }
        ["exclude", by, what] => {
            let drop = selector(by, what)?;
            list.retain(|i| !drop(i));
            list
        }
        ["sort", by] => {
            sort(&mut list, by)?;
            list
        }
        ["limit", n] => {
            list.truncate(count(n)?);
            list
        }
        ["offset", n] => {
            let n = count(n)?.min(list.len());
            list.split_off(n)
        }
        ["unique", by] => {
            let attribute = attribute(by)?;
            list.dedup_by_key(|i| attribute(i));
            list
        }
        _ => {
            return invalid(format!(
                "has {}; after a | come include, exclude, sort, limit, offset, unique, attr and \
                 join",
                words.join(" ")
            ));
        }
    }))
}

fn join(list: &[Interface], what: impl Fn(&Interface) -> String, between: &str) -> String {
    list.iter().map(what).collect::<Vec<_>>().join(between)
}

/// Forwardable addresses, either private or public. Sorted by default route, IPv4 before IPv6,
/// large networks first.
fn forwardable_interfaces(all: &[Interface], private: bool) -> Vec<Interface> {
    let is_match =
        |i: &&Interface| i.up && forwardable(i.ip) && is_reserved_by("6890", i.ip) == Some(private);
    let mut list: Vec<Interface> = all.iter().filter(is_match).cloned().collect();
    list.sort_by(|a, b| {
        b.default
            .cmp(&a.default)
            .then(a.ip.is_ipv6().cmp(&b.ip.is_ipv6()))
            .then_with(|| by_size(a, b))
    });
    list
}

fn interfaces_named(all: &[Interface], name: &str) -> Result<Vec<Interface>, TemplateError> {
    let matcher = pattern(name)?;
    let mut list: Vec<Interface> = all
        .iter()
        .filter(|i| matcher.is_match(&i.name) && forwardable_or_only(all, i, &matcher))
        .cloned()
        .collect();
    list.sort_by(|a, b| {
        a.ip.is_ipv6()
            .cmp(&b.ip.is_ipv6())
            .then_with(|| by_size(a, b))
    });
    Ok(list)
}

/// Excludes addresses that are not forwardable, unless the interface has no others, such as
/// loopback.
fn forwardable_or_only(all: &[Interface], one: &Interface, matcher: &regex::Regex) -> bool {
    forwardable(one.ip)
        || !all
            .iter()
            .any(|i| matcher.is_match(&i.name) && forwardable(i.ip))
}

fn by_size(a: &Interface, b: &Interface) -> Ordering {
    if a.ip.is_ipv4() == b.ip.is_ipv4() {
        a.bits.cmp(&b.bits)
    } else {
        Ordering::Equal
    }
}

fn sort(list: &mut [Interface], by: &str) -> Result<(), TemplateError> {
    let mut names: Vec<(bool, &str)> = Vec::new();
    for key in by.split(',').map(str::trim) {
        names.push(match key.strip_prefix('-') {
            Some(name) => (true, name),
            None => (false, key.strip_prefix('+').unwrap_or(key)),
        });
    }

    // Addresses and sizes have an order only within a family. So families go first, since `sort_by`
    // may panic without a total order.
    let first = |keys: &[&str]| {
        names
            .iter()
            .position(|(_, name)| keys.iter().any(|key| name.eq_ignore_ascii_case(key)))
    };
    let family = first(&["type"]);
    let within = first(&["address", "size"]);
    if let Some(at) = within.filter(|at| family.is_none_or(|family| family > *at)) {
        let key = family.map_or((false, "type"), |family| names[family]);
        names.insert(at, key);
    }

    let mut keys = Vec::new();
    for (down, name) in names {
        let compare: fn(&Interface, &Interface) -> Ordering =
            match name.to_ascii_lowercase().as_str() {
                "address" => |a, b| {
                    if a.ip.is_ipv4() == b.ip.is_ipv4() {
                        a.ip.cmp(&b.ip)
                    } else {
                        Ordering::Equal
                    }
                },
                "default" => |a, b| b.default.cmp(&a.default),
                "name" => |a, b| a.name.cmp(&b.name),
                "private" => |a, b| is_reserved_by("6890", b.ip).cmp(&is_reserved_by("6890", a.ip)),
                "size" => by_size,
                "type" => |a, b| a.ip.is_ipv6().cmp(&b.ip.is_ipv6()),
                _ => {
                    return invalid(format!(
                        "sorts by {name:?}; it can be address, default, name, private, size or \
                         type"
                    ));
                }
            };
        keys.push((down, compare));
    }

    list.sort_by(|a, b| {
        let each = keys
            .iter()
            .map(|(down, compare)| if *down { compare(b, a) } else { compare(a, b) });
        each.fold(Ordering::Equal, Ordering::then)
    });
    Ok(())
}

type Attribute = fn(&Interface) -> String;

fn attribute(name: &str) -> Result<Attribute, TemplateError> {
    Ok(match name.to_ascii_lowercase().as_str() {
        "address" | "host" => |i| i.ip.to_string(),
        "name" => |i| i.name.clone(),
        "type" => |i| if i.ip.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned(),
        "mask_bits" => |i| i.bits.to_string(),
        "network" => |i| {
            Network::new(i.ip, i.bits)
                .map(|own| own.trunc().to_string())
                .unwrap_or_default()
        },
        "string" => |i| format!("{}/{}", i.ip, i.bits),
        _ => {
            return invalid(format!(
                "asks for {name:?}; it can be address, name, network, mask_bits, string or type"
            ));
        }
    })
}

type Selector = Box<dyn Fn(&Interface) -> bool>;

fn selector(by: &str, what: &str) -> Result<Selector, TemplateError> {
    let each = || what.split('|').map(|w| w.trim().to_ascii_lowercase());
    Ok(match by.to_ascii_lowercase().as_str() {
        "name" => {
            let matcher = pattern(what)?;
            Box::new(move |i| matcher.is_match(&i.name))
        }
        "address" => {
            let matcher = pattern(what)?;
            Box::new(move |i| {
                matcher.is_match(&format!("{}/{}", i.ip, i.bits))
                    || matcher.is_match(&i.ip.to_string())
            })
        }
        "network" => {
            let nets: Vec<Network> = each().map(|net| network(&net)).collect::<Result<_, _>>()?;
            Box::new(move |i| nets.iter().any(|net| net.contains(&i.ip)))
        }
        "rfc" | "rfcs" => {
            let rfcs: Vec<String> = each().collect();
            if let Some(unknown) = rfcs.iter().find(|rfc| networks_of(rfc).is_none()) {
                return invalid(format!(
                    "names RFC {unknown:?}; it can be 1918, 3927, 4193, 6598 or 6890"
                ));
            }
            Box::new(move |i| {
                rfcs.iter()
                    .any(|rfc| is_reserved_by(rfc, i.ip) == Some(true))
            })
        }
        "type" => {
            let types: Vec<String> = each().collect();
            if let Some(unknown) = types
                .iter()
                .find(|t| !matches!(t.as_str(), "ip" | "ipv4" | "ipv6" | "unix"))
            {
                return invalid(format!(
                    "names the type {unknown:?}; it can be ip, ipv4 or ipv6"
                ));
            }
            let own = |i: &Interface| if i.ip.is_ipv4() { "ipv4" } else { "ipv6" };
            Box::new(move |i| types.iter().any(|t| t == "ip" || t == own(i)))
        }
        "size" => {
            let bits: u8 = what
                .parse()
                .or_else(|_| invalid(format!("has {what:?} for the bits of a network")))?;
            Box::new(move |i| i.bits == bits)
        }
        "flag" | "flags" => {
            let tests = each()
                .map(|flag| flag_test(&flag))
                .collect::<Result<Vec<_>, _>>()?;
            Box::new(move |i| tests.iter().any(|test| test(i)))
        }
        _ => {
            return invalid(format!(
                "selects by {by:?}; it can be address, flag, name, network, rfc, size or type"
            ));
        }
    })
}

fn flag_test(flag: &str) -> Result<fn(&Interface) -> bool, TemplateError> {
    Ok(match flag {
        "up" => |i| i.up,
        "down" => |i| !i.up,
        "loopback" => |i| i.ip.is_loopback(),
        "forwardable" => |i| forwardable(i.ip),
        "link-local unicast" => |i| link_local(i.ip),
        "global unicast" => |i| {
            !(i.ip.is_loopback()
                || i.ip.is_unspecified()
                || i.ip.is_multicast()
                || link_local(i.ip))
        },
        _ => {
            return invalid(format!(
                "names the flag {flag:?}; it can be up, down, loopback, forwardable, global \
                 unicast or link-local unicast"
            ));
        }
    })
}

fn pattern(text: &str) -> Result<regex::Regex, TemplateError> {
    regex::RegexBuilder::new(text)
        .size_limit(1 << 20)
        .build()
        .or_else(|_| invalid(format!("has {text:?}, which is no regular expression")))
}

/// A single address is a network of its own.
fn network(text: &str) -> Result<Network, TemplateError> {
    let alone = text.parse::<IpAddr>().ok().map(Network::from);
    let found = alone.or_else(|| causeway_util::network::parse(text));
    found.ok_or_else(|| {
        TemplateError::Wrong(format!("has {text:?}; write a network as \"10.0.0.0/8\""))
    })
}

/// Whether an address is private (RFC 1918, RFC 4193).
pub fn is_private(ip: IpAddr) -> bool {
    ["1918", "4193"]
        .iter()
        .any(|rfc| is_reserved_by(rfc, ip) == Some(true))
}

/// Whether an address is link-local.
pub fn link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// Networks of RFC 6890 that are not forwardable.
const NOT_FORWARDED: &[&str] = &[
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "224.0.0.0/4",
    "240.0.0.0/4",
    "::/128",
    "::1/128",
    "::ffff:0:0/96",
    "2001:db8::/32",
    "2001:10::/28",
    "fe80::/10",
    "ff00::/8",
];

/// Networks reserved by an RFC.
fn networks_of(rfc: &str) -> Option<&'static [&'static str]> {
    Some(match rfc {
        "1918" => &["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"],
        "3927" => &["169.254.0.0/16"],
        "4193" => &["fc00::/7"],
        "6598" => &["100.64.0.0/10"],
        "6890" => &[
            "0.0.0.0/8",
            "10.0.0.0/8",
            "100.64.0.0/10",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "172.16.0.0/12",
            "192.0.0.0/24",
            "192.0.2.0/24",
            "192.88.99.0/24",
            "192.168.0.0/16",
            "198.18.0.0/15",
            "198.51.100.0/24",
            "203.0.113.0/24",
            "240.0.0.0/4",
            "::/128",
            "::1/128",
            "64:ff9b::/96",
            "::ffff:0:0/96",
            "100::/64",
            "2001::/23",
            "2001:db8::/32",
            "2002::/16",
            "fc00::/7",
            "fe80::/10",
        ],
        _ => return None,
    })
}

fn is_in_any(networks: &[&str], ip: IpAddr) -> bool {
    networks
        .iter()
        .filter_map(|net| network(net).ok())
        .any(|net| net.contains(&ip))
}

fn forwardable(ip: IpAddr) -> bool {
    !is_in_any(NOT_FORWARDED, ip)
}

fn is_reserved_by(rfc: &str, ip: IpAddr) -> Option<bool> {
    Some(is_in_any(networks_of(rfc)?, ip))
}

#[cfg(test)]
mod property_tests;

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> Vec<Interface> {
        [
            ("lo", "127.0.0.1", 8, false),
            ("lo", "::1", 128, false),
            ("eth0", "10.1.2.3", 16, true),
            ("eth0", "fd00::3", 64, true),
            ("eth0", "fe80::3", 64, true),
            ("eth1", "192.168.7.3", 24, false),
            ("eth2", "8.8.4.4", 29, false),
            ("docker0", "172.17.0.1", 16, false),
        ]
        .map(|(name, ip, bits, default)| Interface {
            name: name.to_owned(),
            ip: ip.parse().unwrap(),
            bits,
            up: true,
            default,
        })
        .to_vec()
    }

    /// The standard library panics on an inconsistent order, but only for more than twenty items.
    #[test]
    fn many_addresses_of_both_families_are_sorted() {
        let ip = |n: u8| {
            if n.is_multiple_of(2) {
                format!("10.0.{}.1", n % 37)
            } else {
                format!("fd00::{}", n % 41)
            }
        };
        let many = (0..100_u8).map(|n| Interface {
            ip: ip(n).parse().unwrap(),
            ..machine()[0].clone()
        });
        let many: Vec<_> = many.collect();
        for (by, first) in [
            ("address", "10.0.0.1"),
            ("-address", "10.0.36.1"),
            ("-address,-type", "fd00::40"),
        ] {
            let template = format!("{{{{ GetAllInterfaces | sort {by:?} | attr \"address\" }}}}");
            assert_eq!(expand(&template, &many), Ok(first.to_owned()), "{by}");
        }
    }

    #[test]
    fn what_files_of_the_field_say() {
        for (template, expected) in [
            ("10.0.0.1", "10.0.0.1"),
            ("{{ GetPrivateIP }}", "10.1.2.3"),
            ("{{GetPublicIP}}", "8.8.4.4"),
            (
                "{{ GetPrivateIPs }}",
                "10.1.2.3 fd00::3 172.17.0.1 192.168.7.3",
            ),
            ("127.0.0.1 {{ GetPrivateIP }}", "127.0.0.1 10.1.2.3"),
            (r#"{{ GetInterfaceIP "eth0" }}"#, "10.1.2.3"),
            (r#"{{ GetInterfaceIPs "eth0" }}"#, "10.1.2.3 fd00::3"),
            (r#"{{ GetInterfaceIP "lo" }}"#, "127.0.0.1"),
            (
                r#"{{ GetAllInterfaces | include "network" "192.168.0.0/16" | attr "address" }}"#,
                "192.168.7.3",
            ),
            (
                r#"{{ GetAllInterfaces | include "name" "^eth1$" | attr "address" }}"#,
                "192.168.7.3",
            ),
            (
                r#"{{ GetAllInterfaces | include "name" `^docker\d` | attr "name" }}"#,
                "docker0",
            ),
            (
                r#"{{ GetPrivateInterfaces | exclude "name" "docker.*" | join "address" " " }}"#,
                "10.1.2.3 fd00::3 192.168.7.3",
            ),
            (
                r#"{{ GetPrivateInterfaces | include "type" "IPv4" | sort "-size" | limit 1 | attr "address" }}"#,
                "192.168.7.3",
            ),
            (
                r#"{{ GetPrivateInterfaces | exclude "type" "ipv6" | sort "-address" | offset 1 | attr "address" }}"#,
                "172.17.0.1",
            ),
            (
                r#"{{ GetDefaultInterfaces | include "rfc" "1918|6598" | attr "network" }}"#,
                "10.1.0.0/16",
            ),
            (
                r#"{{ GetAllInterfaces | include "flags" "loopback" | sort "type,name" | attr "string" }}"#,
                "127.0.0.1/8",
            ),
            (
                r#"{{ GetAllInterfaces | exclude "flag" "forwardable" | unique "name" | join "name" "," }}"#,
                "lo,eth0",
            ),
            (r#"{{ . | include "size" "29" | attr "mask_bits" }}"#, "29"),
            (
                r#"{{range GetPrivateInterfaces | include "type" "IPv4" }}{{. | attr "address" }} {{end}}"#,
                "10.1.2.3 172.17.0.1 192.168.7.3",
            ),
            (
                r#"a {{ range GetPublicInterfaces }}{{ range . }}{{ . | attr "name" }}{{ end }}{{ end }} b"#,
                "a eth2 b",
            ),
        ] {
            assert_eq!(
                expand(template, &machine()).as_deref(),
                Ok(expected),
                "{template}"
            );
        }
    }

    #[test]
    fn what_cannot_be_filled_in_says_why() {
        for (template, expected) in [
            ("{{ GetPrivateIP", "without }}"),
            ("{{ }}", "empty"),
            ("{{ GetFoo }}", "GetFoo"),
            ("{{ GetAllInterfaces }}", "attr"),
            (r#"{{ GetAllInterfaces | include "nme" "x" }}"#, "nme"),
            (
                r#"{{ GetAllInterfaces | include "name" "(" }}"#,
                "regular expression",
            ),
            (
                r#"{{ GetAllInterfaces | include "network" "10.0.0.0/40" }}"#,
                "10.0.0.0/8",
            ),
            (r#"{{ GetAllInterfaces | include "rfc" "1" }}"#, "1918"),
            (r#"{{ GetAllInterfaces | sort "x" }}"#, "default"),
            (r#"{{ GetAllInterfaces | limit x }}"#, "number"),
            (r#"{{ GetAllInterfaces | attr "addres" }}"#, "addres"),
            (r#"{{ GetAllInterfaces | attr "x }}"#, "without its end"),
            (r#"{{ GetPrivateIP | attr "address" }}"#, "text"),
            ("{{ GetAllInterfaces | GetPrivateIP }}", "after a |"),
            ("{{ range GetAllInterfaces }}x", "without its {{ end }}"),
            ("{{ range GetPrivateIP }}x{{ end }}", "over interfaces"),
            ("x{{ end }}", "without its {{ range }}"),
            (r#"{{ GetInterfaceIP "eth9" }}"#, "10.1.2.3 (eth0)"),
        ] {
            let error = expand(template, &machine()).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains('\n'),
                "{template}: {error}"
            );
        }
        assert!(
            expand("{{ GetPublicIP }}", &[])
                .unwrap_err()
                .to_string()
                .ends_with("has none")
        );
    }

    #[test]
    fn this_machine_has_loopback() {
        let host = host(None);
        assert!(host.iter().any(|i| i.ip.is_loopback() && i.up), "{host:?}");
        assert!(host.iter().all(|i| !i.default));
    }
}
