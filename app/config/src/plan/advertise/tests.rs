//! Tables of hosts, and of the addresses that a node advertises while its host changes.

use std::time::{Duration, Instant};

use super::Basis::*;
use super::reach::{Finding, Reach};
use super::records::{self, MACHINE_FILE, PROOFS_FILE};
use super::*;

fn ips(text: &str) -> Vec<IpAddr> {
    let parse = |ip: &str| ip.parse().unwrap();
    text.split_whitespace().map(parse).collect()
}

/// A host with the addresses in `text`. A `*` marks the source of a default route, `~` a temporary address,
/// and `@` precedes the name of an interface. An address has a route to those that begin with the same six
/// characters, and to the one after a `>`. The first route counts.
fn host(text: &str, targets: &[IpAddr]) -> Host {
    let start = |ip: IpAddr| String::from_iter(ip.to_string().chars().take(6));
    let (mut addresses, mut near, mut defaults) = (Vec::new(), Vec::new(), Vec::new());
    for word in text.split_whitespace() {
        let (word, routed) = word.split_once('>').unwrap_or((word, ""));
        let (marked, interface) = word.split_once('@').unwrap_or((word, "eth0"));
        let ip = ips(marked.trim_start_matches(['*', '~']))[0];
        near.extend(
            [ip].into_iter()
                .chain(ips(routed))
                .map(|to| (start(to), ip)),
        );
        defaults.extend(marked.contains('*').then_some(ip));
        addresses.push(Address {
            ip,
            interface: interface.to_owned(),
            kind: match marked.contains('~') {
                true => Kind::Temporary,
                // The kernel marks it as point-to-point.
                false if interface == "ppp0" => Kind::Tunnel,
                false => Kind::of_interface(interface),
            },
            is_default: false,
        });
    }
    Host::new(addresses, targets, |to| {
        let near = near.iter().find(|(network, _)| *network == start(to));
        let default = defaults.iter().find(|it| it.is_ipv4() == to.is_ipv4());
        near.map(|(_, ip)| ip).or(default).copied()
    })
}

fn witnesses(hints: &Hints) -> Vec<IpAddr> {
    [&hints.members[..], &hints.servers, &hints.clients].concat()
}

fn host_for(hints: &Hints, text: &str) -> Host {
    host(text, &witnesses(hints))
}

fn chosen(text: &str, hints: &Hints) -> Option<(String, Basis)> {
    choose(hints, &host_for(hints, text)).map(|it| (it.ip.to_string(), it.basis))
}

fn with_servers(text: &str) -> Hints {
    Hints {
        servers: ips(text),
        ..Hints::default()
    }
}

fn with_clients(text: &str) -> Hints {
    Hints {
        clients: ips(text),
        ..Hints::default()
    }
}

/// Starts a node on the first host, and reviews its address on each of the others. A host that ends with
/// `!` is one on which the packets of all members arrive at the address of the step before. With `?`, a
/// probe from an address that the routes bypass fails, and with `-` no member answers at all. Each step takes
/// 20 seconds.
#[track_caller]
#[allow(clippy::disallowed_methods, reason = "any instant will do")]
fn check(mut hints: Hints, steps: &[(&str, &str)]) {
    let mut current: Option<Choice> = None;
    let (mut reach, mut now) = (Reach::default(), Instant::now());
    for (number, (text, expected)) in steps.iter().enumerate() {
        let host = host_for(&hints, text.trim_end_matches(['!', '?', '-']));
        let mut visitors = witnesses(&hints);
        visitors.retain(|_| text.ends_with('!'));
        let choice = match &current {
            Some(current) => {
                now += Duration::from_secs(20);
                reach.watch(now, current, &hints, &host);
                if reach.due(now).is_some() {
                    let finding = match text.chars().last() {
                        Some('?') => Finding::Unreached,
                        Some('-') => Finding::Unknown,
                        _ => Finding::Reached,
                    };
                    reach.note(now, finding);
                }
                hints.unreached = reach.unreached();
                hints.review(current, &visitors, &host)
            }
            None => {
                let first = choose(&hints, &host).unwrap();
                hints.begin(&first, &host);
                first
            }
        };
        assert_eq!(choice.ip.to_string(), *expected, "step {number}: {text}");
        current = Some(choice);
    }
}

#[test]
#[rustfmt::skip]
fn the_route_to_the_servers_decides_and_then_the_kind_of_address() {
    for (host, servers, expected, basis) in [
        ("*8.8.4.4 10.1.0.9", "10.1.0.1", "10.1.0.9", Route),
        ("*10.0.2.15 10.1.0.9", "10.1.0.1", "10.1.0.9", Route),
        ("*8.8.4.4 10.1.0.9", "9.9.9.9", "8.8.4.4", DefaultRoute),
        ("*8.8.4.4 10.1.0.9", "9.9.9.9 10.1.0.1", "10.1.0.9", Route),
        ("*8.8.4.4 10.1.0.9", "9.9.9.8 9.9.9.9 10.1.0.1", "8.8.4.4", DefaultRoute),
        ("*10.0.0.1 fd00:1::9", "fd00:1::1", "fd00:1::9", Route),
        ("*8.8.4.4 10.1.0.9", "", "10.1.0.9", OnlyOfItsKind),
        ("127.0.0.1 10.0.0.1 fe80::1 ::1 *fd00::1", "", "10.0.0.1", OnlyOfItsKind),
        ("::1 fe80::1 fd00::1 *2001:4860::7", "", "fd00::1", OnlyOfItsKind),
        ("10.1.0.9 *10.0.2.15", "", "10.0.2.15", Guess),
        ("10.0.0.1 192.168.0.1", "9.9.9.9", "10.0.0.1", Guess),
        // Bridges and VPNs.
        ("*8.8.4.4 172.17.0.1@docker0 172.18.0.1@br-0123456789ab", "", "8.8.4.4", OnlyOfItsKind),
        ("*8.8.4.4 172.26.64.1@nomad 10.7.0.1@incusbr0 10.8.0.1@tunl0", "", "8.8.4.4", OnlyOfItsKind),
        ("*8.8.4.4 10.8.0.1@wg0", "", "8.8.4.4", OnlyOfItsKind),
        ("*8.8.4.4 10.8.0.9@wg0", "10.8.0.1", "10.8.0.9", Route),
        ("*10.1.0.9 172.17.0.1@docker0", "172.17.0.2", "10.1.0.9", OnlyOfItsKind),
        ("172.17.0.1@docker0 10.7.0.1@virbr0", "10.7.0.2", "10.7.0.1", Route),
        ("172.17.0.1@docker0 *10.0.0.1@lxdbr0", "", "10.0.0.1", OnlyOfItsKind),
        ("*8.8.4.4 10.1.0.9@br-mgmt", "10.1.0.1", "10.1.0.9", Route),
        // Shared addresses, and a host that routes.
        ("10.96.0.7@kube-ipvs0 *10.1.0.9", "10.96.0.7", "10.1.0.9", OnlyOfItsKind),
        ("10.5.0.1@lo:1 *8.8.4.4", "", "8.8.4.4", OnlyOfItsKind),
        ("10.5.0.1@lo>10.1.0.1 10.6.0.1", "10.1.0.1", "10.5.0.1", Route),
        // Temporary addresses.
        ("*~fd00:1::abc fd00:1::9", "", "fd00:1::9", OnlyOfItsKind),
        ("*~fd00:1::abc fd00:2::9 fd00:1::9", "fd00:7::1", "fd00:1::9", DefaultRoute),
        ("*~fd00:1::abc", "fd00:1::1", "fd00:1::abc", DefaultRoute),
    ] {
        let expected = Some((expected.to_owned(), basis));
        assert_eq!(chosen(host, &with_servers(servers)), expected, "{host}; {servers}");
    }
}

#[test]
#[rustfmt::skip]
fn an_inherited_or_named_address_wins_while_the_host_has_it() {
    let hints = Hints {
        inherited: Some(ips("8.8.4.4")[0]),
        named: ips("9.9.9.1 9.9.9.2"),
        proofs: vec![Proof { ip: ips("10.2.0.9")[0], interface: "eth1".to_owned() }],
        ..with_servers("10.1.0.1")
    };
    for (host, expected, basis) in [
        ("10.1.0.9 10.2.0.9 9.9.9.2 *8.8.4.4", "8.8.4.4", Inherited),
        ("10.1.0.9 10.2.0.9 9.9.9.2 *8.8.4.5", "9.9.9.2", Named),
        ("10.1.0.9 9.9.9.2@virbr0", "9.9.9.2", Named),
        ("10.1.0.9 10.2.0.9 9.9.9.3 *8.8.4.5", "10.2.0.9", Proven),
        ("10.1.0.9 9.9.9.1@kube-ipvs0 9.9.9.2@lo", "10.1.0.9", Route),
    ] {
        assert_eq!(chosen(host, &hints), Some((expected.to_owned(), basis)), "{host}");
    }
}

#[test]
#[rustfmt::skip]
fn a_route_of_its_own_to_the_configured_members_beats_what_they_advertise() {
    for (configured, servers, clients, expected) in [
        ("10.1.0.1", "10.2.0.1", "", "10.1.0.9"),
        ("9.9.9.8 9.9.9.9", "10.2.0.1", "10.1.0.7", "10.2.0.9"),
        ("9.9.9.9", "", "10.2.0.7", "10.2.0.9"),
        ("9.9.9.9", "", "", "8.8.4.4"),
    ] {
        let hints = Hints { members: ips(configured), clients: ips(clients), ..with_servers(servers) };
        assert_eq!(chosen("*8.8.4.4 10.1.0.9 10.2.0.9", &hints).unwrap().0, expected, "{configured}");
    }
}

#[test]
fn no_address_is_chosen_that_others_cannot_reach() {
    let ipv4_only = Hints {
        is_ipv4_only: true,
        ..with_servers("fd00::2")
    };
    assert_eq!(chosen("*fd00::1", &ipv4_only), None);
    for host in ["", "127.0.0.1 ::1 fe80::1 169.254.7.7"] {
        assert_eq!(chosen(host, &Hints::default()), None);
    }
}

#[test]
#[rustfmt::skip]
fn a_guess_follows_the_routes_and_a_proven_address_does_not() {
    // The network comes late.
    check(with_servers("10.1.0.1"), &[
        ("*10.0.2.15", "10.0.2.15"),
        ("*10.0.2.15 10.1.0.9@eth1", "10.1.0.9"),
        ("*10.0.2.15 10.1.0.9@eth1!", "10.1.0.9"),
    ]);
    // A second network, and a route over a VPN.
    check(with_servers("10.1.0.1"), &[
        ("*10.2.0.9", "10.2.0.9"),
        ("*10.2.0.9!", "10.2.0.9"),
        ("*10.2.0.9 10.1.0.9@eth1!", "10.2.0.9"),
        ("*10.2.0.9 100.101.0.5@tailscale0>10.1.0.1", "10.2.0.9"),
        ("10.2.0.9 *10.3.0.9@eth1", "10.2.0.9"),
    ]);
    // Without a proof, the node returns when the route goes.
    check(with_servers("10.1.0.1"), &[
        ("*10.2.0.9 100.101.0.5@tailscale0>10.1.0.1", "100.101.0.5"),
        ("*10.2.0.9 100.101.0.5@tailscale0", "10.2.0.9"),
    ]);
    // Without members, only a better kind of address moves it.
    check(Hints::default(), &[
        ("172.17.0.1@docker0", "172.17.0.1"),
        ("172.17.0.1@docker0 10.8.0.1@wg0", "10.8.0.1"),
        ("172.17.0.1@docker0 10.8.0.1@wg0 *8.8.4.4", "8.8.4.4"),
        ("*8.8.4.4 10.1.0.9@eth1", "8.8.4.4"),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_node_waits_for_a_lost_address_or_returns_to_it() {
    check(with_servers("10.1.0.1"), &[
        ("*10.1.0.9", "10.1.0.9"),
        ("*10.1.0.9!", "10.1.0.9"),
        ("", "10.1.0.9"),
        ("172.17.0.1@docker0>10.1.0.1 10.96.0.7@kube-ipvs0 ~fd00:1::abc 10.8.0.9@wg0", "10.1.0.9"),
        // Not even a proven stand-in keeps it, and that is forgotten afterwards.
        ("*10.2.0.9@eth1", "10.2.0.9"),
        ("*10.2.0.9@eth1!", "10.2.0.9"),
        ("*10.2.0.9@eth1>10.1.0.1 10.1.0.9!", "10.1.0.9"),
        ("10.1.0.9 *10.2.0.9@eth1!", "10.1.0.9"),
        ("10.2.0.9@eth1 *10.3.0.9@eth2", "10.3.0.9"),
    ]);
    // A start waits too, but a bridge that was all there was is not waited for.
    let restarted = Hints { previous: Some((ips("10.1.0.9")[0], Remembered)), ..Hints::default() };
    check(restarted, &[("172.17.0.1@docker0", "10.1.0.9"), ("172.17.0.1@docker0 10.1.0.8", "10.1.0.8")]);
    check(with_servers("172.17.0.2"), &[
        ("172.17.0.1@docker0", "172.17.0.1"),
        ("172.17.0.1@docker0!", "172.17.0.1"),
        ("172.18.0.1@docker1", "172.18.0.1"),
        ("172.17.0.1@docker0 10.1.0.9", "10.1.0.9"),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_address_that_the_members_fail_to_reach_is_left_while_the_routes_bypass_it() {
    let (first, second) = ("10.2.0.9", "10.1.0.9");
    let proven = [("*10.2.0.9", first), ("*10.2.0.9!", first)];
    let [works, fails, silent] = ["", "?", "-"].map(|mark| format!("*10.2.0.9 10.1.0.9@eth1{mark}"));
    let (works, fails, silent) = (&*works, &*fails, &*silent);
    let (visited, routed) = ("*10.2.0.9 10.1.0.9@eth1!", "*10.2.0.9>10.1.0.1 10.1.0.9@eth1");
    let left = [(fails, first), (fails, second)];
    // A client in the first network reaches the node, but the servers count.
    let hints = Hints { clients: ips("10.2.0.7"), ..with_servers("10.1.0.1") };
    for steps in [
        // A short loss, a loss of all members, and a firewall without a second route move nothing.
        &[(works, first), (works, first), (fails, first), (fails, first), (works, first)][..],
        &[(fails, first), (silent, first), (silent, first), (fails, first), (works, first)],
        &[("*10.2.0.9 10.3.0.9@eth2?", first); 4],
        // A long loss does.
        &[(works, first), (works, first), (fails, first), (fails, first), (fails, second)],
        // The node returns when a probe succeeds, or when its route has the address again.
        &[&left[..], &[(fails, second), (silent, second), (fails, second), (works, first)]].concat(),
        &[&left[..], &[(routed, first)]].concat(),
        // It also does if the other address has been proven meanwhile.
        &[&left[..], &[(visited, second), (routed, first)]].concat(),
        &[&left[..], &[(visited, second), (works, first)]].concat(),
    ] {
        check(hints.clone(), &[&proven, steps].concat());
    }

    // All clients come through a VPN, and the public address is closed to them.
    let (hub, closed) = ("*8.8.4.4 10.8.0.1@wg0", "*8.8.4.4 10.8.0.1@wg0?");
    check(with_clients("10.8.0.9"), &[(hub, "8.8.4.4"), (closed, "8.8.4.4"), (closed, "10.8.0.1")]);
    check(with_clients("10.8.0.9 9.9.9.9"), &[(hub, "8.8.4.4"), (closed, "8.8.4.4"), (closed, "8.8.4.4")]);
    // The servers are virtual machines in an isolated network.
    let host = "*10.2.0.9 10.7.0.1@virbr0?";
    check(with_servers("10.7.0.2"), &[(host, first), (host, first), (host, "10.7.0.1"), (host, "10.7.0.1")]);
    let named = Hints { named: ips(first), ..with_servers("10.7.0.2") };
    check(named, &[(host, first); 4]);
}

#[test]
#[rustfmt::skip]
fn the_address_of_an_upgraded_node_may_come_late() {
    let upgraded = Hints { previous: Some((ips("10.1.0.9")[0], Remembered)), ..with_servers("10.1.0.1") };
    check(upgraded, &[
        ("*10.2.0.9", "10.2.0.9"),
        ("*10.2.0.9!", "10.2.0.9"),
        ("*10.2.0.9 10.1.0.9@eth1", "10.1.0.9"),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_renumbering_is_followed() {
    check(with_servers("10.1.0.1"), &[
        ("*10.2.0.9", "10.2.0.9"),
        ("*10.2.0.9!", "10.2.0.9"),
        ("*10.2.0.8", "10.2.0.8"),
        ("*10.2.0.8!", "10.2.0.8"),
        // The new address is as firm as the old one.
        ("*10.2.0.8 10.1.0.9", "10.2.0.8"),
        // Another network stands in until the next lease comes.
        ("*10.3.0.9@eth1", "10.3.0.9"),
        ("*10.3.0.9@eth1!", "10.3.0.9"),
        ("*10.2.0.7 10.3.0.9@eth1", "10.2.0.7"),
        ("*10.2.0.7 10.3.0.9@eth1!", "10.2.0.7"),
        ("10.2.0.7 *10.3.0.9@eth1", "10.2.0.7"),
    ]);
    // A host whose only line is a tunnel.
    check(Hints::default(), &[("*8.8.4.4@tun0", "8.8.4.4"), ("*8.8.4.5@tun0", "8.8.4.5")]);

    let mut hints = Hints::default();
    for lease in 1..20 {
        let host = host(&format!("10.2.0.{lease}"), &[]);
        hints.prove(&host.addresses[0], &host);
    }
    assert_eq!(hints.proofs.len(), MAX_PROOFS);
    assert_eq!(hints.proofs[MAX_PROOFS - 1].ip, ips("10.2.0.19")[0]);
}

#[test]
#[rustfmt::skip]
fn clients_correct_a_server_but_not_towards_a_bridge_or_a_vpn() {
    let host = "*10.0.2.15 10.1.0.1@eth1 172.17.0.1@docker0 10.8.0.1@wg0";
    for (clients, expected) in [
        ("10.1.0.9", "10.1.0.1"),
        ("172.17.0.2", "10.0.2.15"),
        ("10.8.0.9", "10.0.2.15"),
        ("10.1.0.9 172.17.0.2 172.17.0.3 10.8.0.8 10.8.0.9", "10.1.0.1"),
    ] {
        assert_eq!(chosen(host, &with_clients(clients)).unwrap().0, expected, "{clients}");
    }
    // Neither a container nor a client on the same host proves the guess.
    check(with_clients("172.17.0.2 10.0.2.15 10.1.0.9"), &[
        ("10.0.2.15 172.17.0.1@docker0", "10.0.2.15"),
        ("10.0.2.15 172.17.0.1@docker0!", "10.0.2.15"),
        (host, "10.1.0.1"),
    ]);
    // A server that is on a VPN already stays with most of its clients, and one on a bridge does not.
    for (previous, expected) in [("10.8.0.1", "10.8.0.1"), ("172.17.0.1", "10.1.0.1")] {
        let hints = Hints {
            previous: Some((ips(previous)[0], Remembered)),
            ..with_clients("10.1.0.9 10.8.0.8 10.8.0.9 172.17.0.2 172.17.0.3")
        };
        check(hints, &[(host, expected)]);
    }
}

#[test]
#[rustfmt::skip]
fn a_named_address_that_comes_late_replaces_only_a_guess() {
    let named = |hints| Hints { named: ips("10.5.0.1"), ..hints };
    check(named(Hints::default()), &[("*10.0.2.15", "10.0.2.15"), ("*10.0.2.15 10.5.0.1", "10.5.0.1")]);
    check(named(with_servers("10.1.0.1")), &[
        ("10.1.0.9", "10.1.0.9"),
        ("10.1.0.9!", "10.1.0.9"),
        ("10.1.0.9 10.5.0.1", "10.1.0.9"),
    ]);
    check(named(with_servers("10.1.0.1")), &[
        ("10.1.0.9 10.5.0.1", "10.5.0.1"),
        ("10.1.0.9", "10.1.0.9"),
        ("10.1.0.9!", "10.1.0.9"),
        ("10.1.0.9 10.5.0.1", "10.5.0.1"),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_gateway_announces_the_address_of_its_node_or_a_public_one() {
    for (text, basis, peers, expected) in [
        ("10.1.0.9 *8.8.4.4", Proven, "9.9.9.9", "8.8.4.4"),
        ("10.1.0.9 *8.8.4.4", Proven, "", "8.8.4.4"),
        ("10.1.0.9 8.8.4.4", Proven, "9.9.9.9", "8.8.4.4"),
        ("10.1.0.9 *8.8.4.4", Proven, "10.1.0.1", "10.1.0.9"),
        ("10.1.0.9 *8.8.4.4", Named, "9.9.9.9", "10.1.0.9"),
        ("10.1.0.9 *10.2.0.9", Proven, "9.9.9.9", "10.1.0.9"),
        ("10.1.0.9 100.101.0.5@tailscale0>9.9.9.9", Proven, "9.9.9.9", "10.1.0.9"),
        ("10.1.0.9 *8.8.4.4@ppp0", Proven, "9.9.9.9", "8.8.4.4"),
        ("10.1.0.9 8.8.4.4@ppp0>9.9.9.9", Proven, "9.9.9.9", "10.1.0.9"),
        ("10.1.0.9 *8.8.4.4@tun0", Proven, "9.9.9.9", "10.1.0.9"),
        ("10.1.0.9 *2001:4860::7", Proven, "", "10.1.0.9"),
        ("172.17.0.1@docker0", Proven, "9.9.9.9", "10.1.0.9"),
    ] {
        let node = Choice { ip: ips("10.1.0.9")[0], basis, is_awaited: false, others: Vec::new() };
        let peers = ips(peers);
        assert_eq!(for_gateway(&node, &peers, &host(text, &peers)).to_string(), expected, "{text}");
    }
}

#[test]
fn the_files_of_every_release_keep_their_meaning() {
    let (directory, ip) = (tempfile::tempdir().unwrap(), ips("8.8.4.4")[0]);
    let write = |name, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    assert_eq!(records::load(directory.path()), Hints::default());
    // These are all the forms that earlier releases write and read.
    for (basis, text, loaded) in [
        (Some(Inherited), "id 8.8.4.4\n", Some(Inherited)),
        (Some(Proven), "id 8.8.4.4 confirmed\n", Some(Remembered)),
        (Some(Route), "id 8.8.4.4 confirmed\n", Some(Remembered)),
        (Some(OnlyOfItsKind), "id 8.8.4.4 unconfirmed\n", None),
        (None, "id 8.8.4.4 unconfirmed\n", None),
    ] {
        assert_eq!(records::machine_text("id", ip, basis), text);
        write(MACHINE_FILE, text);
        let expected = Hints {
            inherited: (loaded == Some(Inherited)).then_some(ip),
            previous: loaded.map(|basis| (ip, basis)),
            ..Hints::default()
        };
        assert_eq!(records::load(directory.path()), expected);
    }

    let text = "10.1.0.9 eth0\nfd00::9 eth1\n";
    write(PROOFS_FILE, &format!("{text}damaged line\n"));
    let loaded = records::load(directory.path());
    assert_eq!(records::proofs_text(&loaded.proofs), text);
    assert_eq!(loaded.previous, Some((ips("10.1.0.9")[0], Proven)));
}
