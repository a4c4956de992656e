//! Faults that no simulation can detect, with the reason. All others are detected, and their
//! patches in `tests/mutations` say by which: this one (`found by: federation`), or that of the
//! real openraft (`found by: server consensus::simulation`).
//!
//! These known faults have no patch. Each is followed by the reason why no simulation detects it.
//!
//! * After a failed sync, a restart reads data that only the page cache holds. There is no kernel:
//!   a simulated sync never fails.
//! * A restarted server stands for election during the lease that it granted. It needs three faults
//!   within 0.4 s; the server's tests of consensus arrange them.
//! * Heartbeats wait behind entries if openraft changes how it sends them. It costs an election,
//!   and breaks no invariant.
//! * Appends reach openraft out of order under load. A simulation has one thread.
//! * A congestion controller misjudges a link. Simulated links have no bandwidth; the gateway's
//!   congestion control has a simulation of its own.
//! * An error shows openraft's own text. There is no HTTP.
//! * HTTP/2 closes a connection after a number of cancelled calls. Only the path of calls between
//!   datacenters is simulated.
//! * UDP responses from the wrong address; a proxy with several addresses; half-closed connections.
//!   There are no sockets.
//! * TLS refuses old certificates and cipher suites where nothing is to be verified; a CRL revokes
//!   certificates of another CA. There are no certificates.
//! * Options take precedence by kind instead of order, or reach only some parts. There is no
//!   configuration.
//! * A follower installs a snapshot more slowly than its leader's timeout, and gets it again and
//!   again. Installing takes no time.
//! * Leadership is transferred to a dead server. It costs a timeout, and breaks no invariant.
//! * A proxy's error taken for a wrong password; a recursor without DNSSEC signatures. There is
//!   nothing outside the federation.
//! * JWKS requests that bypass the proxy; negative gauges in StatsD. There is nothing outside the
//!   federation.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// What the simulation lacks, and the patches that it cannot detect for that reason.
const UNDETECTABLE: &[(&str, &[&str])] = &[
    (
        "addresses of instances, and the networks of exports",
        &["catalog-decides-address"],
    ),
    ("background jobs", &["jobs-without-a-past"]),
    (
        "calls between datacenters: only where they would go",
        &[
            "calls-of-one-site",
            "claims-to-be-old",
            "dials-that-wait",
            "early-call",
            "token-leaves",
        ],
    ),
    (
        "certificates and TLS",
        &[
            "any-certificate",
            "certificate-for-anybody",
            "certificate-of-another-datacenter",
            "certificates-from-before-a-removal",
            "expired-certificate",
            "memory-for-each-handshake",
            "rapid-reset",
            "recursor-of-any-name",
            "renewal-for-another-key",
            "renewal-without-a-voucher",
            "renewed-certificate",
            "revoked-certificate",
        ],
    ),
    ("checks of services", &["scripts-by-anybody"]),
    (
        "connections between datacenters: their ends see a network that is simulated",
        &["dials-inward", "streams-of-a-link", "wide-from-the-start"],
    ),
    ("connections of gossip", &["connections-of-a-stranger"]),
    ("datacenters that run Consul", &["consul-without-token"]),
    (
        "DNS: agents are asked for their views",
        &[
            "amplification",
            "cold-names-without-end",
            "encrypted-dns-for-all",
            "idle-dns",
            "open-resolver",
            "zone-transfers",
            "stalled-handshakes",
        ],
    ),
    ("encrypted gossip", &["altered-gossip"]),
    (
        "exports",
        &[
            "connect-without-export",
            "listener-for-everybody",
            "not-exported",
            "output-of-checks",
            "rotation-without-a-token",
            "ruled-by-another-site",
        ],
    ),
    (
        "files and the thread that syncs them; the model has the same fault as `FLAW=NoSync`",
        &["acknowledged-before-fsync", "log-completion-out-of-order"],
    ),
    (
        "files: simulated disks lose whole records, and damage none",
        &["damage-taken-for-a-torn-tail"],
    ),
    (
        "files; the model has the same fault as `FLAW=LostLog`",
        &["lost-log-keeps-its-name"],
    ),
    ("filters", &["large-patterns"]),
    ("frames as bytes", &["long-gossip"]),
    (
        "gateways that lie",
        &["handshakes-without-end", "lying-gateway", "word-of-others"],
    ),
    (
        "HTTP",
        &[
            "archives-that-lie",
            "certificates-for-operators",
            "endless-body",
            "event-by-a-reader",
            "late-clients",
            "memory-for-each-connection",
            "names-of-anything",
            "names-of-others",
            "newcomers-last",
            "page-without-policy",
            "pages-of-others",
            "strange-archives",
            "token-in-the-log",
        ],
    ),
    (
        "limits of calls",
        &[
            "answers-without-end",
            "endless-answers",
            "endless-calls",
            "forged-for-nothing",
            "large-reads",
            "no-part-for-each",
            "refusals-at-once",
            "requests-without-end",
            "unread-answers",
        ],
    ),
    (
        "more datacenters than are dialled at a time",
        &["dials-without-end"],
    ),
    (
        "more datacenters than fit into a directory",
        &["made-up-datacenters", "unsigned-without-end"],
    ),
    (
        "more than one service, and a count of the views",
        &["views-for-show"],
    ),
    ("no fault: this patch enables the others", &["the-switch"]),
    (
        "policies and roles, which have names",
        &["names-in-the-way"],
    ),
    (
        "promotions: the first datacenter stays the primary",
        &["primary-by-its-own-word"],
    ),
    ("quorums across datacenters", &["quorum-with-checks"]),
    (
        "replicated keys",
        &["copies-without-end", "news-without-end"],
    ),
    (
        "requests that are refused",
        &["federation-state-deleted", "long-keys"],
    ),
    (
        "rules: tokens here open all or nothing",
        &[
            "method-without-a-row",
            "readers-for-all",
            "write-without-a-right",
        ],
    ),
    (
        "rules: tokens here open all or nothing, and agents do not resolve them",
        &["copies-for-revoked-tokens"],
    ),
    ("signatures", &["clock-behind", "forged-record"]),
    (
        "sockets of connections, and the names that they ask for",
        &["connect-without-token", "made-up-services"],
    ),
    (
        "the executable",
        &[
            "consul-for-one",
            "core-dumps",
            "forged-lines",
            "no-rates",
            "open-by-default",
            "operators-everywhere",
            "secret-in-agent-self",
            "text-that-steers",
        ],
    ),
    (
        "tokens in calls to other datacenters",
        &["local-token-leaves", "replication-token"],
    ),
    (
        "two datacenters of one name",
        &[
            "a-name-for-two",
            "clocks-alone",
            "disputes-without-end",
            "old-proof-of-a-name",
            "taken-name",
            "two-established",
        ],
    ),
    (
        "user events, which the simulation of gossip has",
        &["event-again"],
    ),
    (
        "what a datacenter remembers of the primary one's answers",
        &["deleted-token", "lent-to-anybody", "unknown-token"],
    ),
    (
        "what operators are shown",
        &["doctor-for-others", "gateways-without-end"],
    ),
];

/// Prints a line for each patch.
#[test]
fn each_fault_is_found_or_cannot_be_seen() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/mutations");
    let mut patches: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    patches.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "patch")
    });
    patches.sort();
    assert!(patches.len() > 50, "{} patches", patches.len());

    let mut undetected = BTreeSet::new();
    for path in &patches {
        let name = path.file_stem().unwrap().to_str().unwrap();
        let text = fs::read_to_string(path).unwrap();
        if text.contains("\nfound by: federation ") {
            println!("{name}: found");
        } else if text.contains("\nfound by: server consensus::simulation::") {
            println!("{name}: found with the real openraft");
        } else {
            undetected.insert(name);
        }
    }

    for (reason, names) in UNDETECTABLE {
        for name in *names {
            assert!(
                undetected.remove(name),
                "{name} is no patch, or a simulation finds it: remove it from {}",
                file!()
            );
            println!("{name}: not simulated: {reason}");
        }
    }
    assert!(
        undetected.is_empty(),
        "no simulation finds these patches. Let one find them (`found by: federation no_fault_breaks_a_promise_of_the_federation`), \
         or say in {} what it lacks for that: {undetected:?}",
        file!()
    );
}
