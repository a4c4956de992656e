//! Faults that no simulation can detect, with the reason. All others are detected, and their patches in `tests/mutations` say by which: this
//! one (`found by: federation`), or that of the real openraft (`found by: server consensus::simulation`).
//!
//! Known faults without a patch:
//!
//! | fault | why no simulation sees it |
//! |---|---|
//! | after a failed sync, a restart reads data that only the page cache holds | there is no kernel: a simulated sync never fails |
//! | a restarted server stands for election during the lease that it granted | it needs three faults within 0.4 s; `cluster_tests.rs` arranges them |
//! | heartbeats wait behind entries if openraft changes how it sends them | it costs an election, and breaks no invariant |
//! | appends reach openraft out of order under load | a simulation has one thread |
//! | a congestion controller misjudges a link | simulated links have no bandwidth; `wan-gateway/src/transport/congestion` has its own |
//! | an error shows openraft's own text | there is no HTTP |
//! | HTTP/2 closes a connection after a number of cancelled calls | only the path of calls between datacenters is simulated |
//! | UDP responses from the wrong address; a proxy with several addresses; half-closed connections | there are no sockets |
//! | TLS refuses old certificates and cipher suites where nothing is to be verified; a CRL revokes certificates of another CA | there are no certificates |
//! | options take precedence by kind instead of order, or reach only some parts | there is no configuration |
//! | a follower installs a snapshot more slowly than its leader's timeout, and gets it again and again | installing takes no time |
//! | leadership is transferred to a dead server | it costs a timeout, and breaks no invariant |
//! | a proxy's error taken for a wrong password; a recursor without DNSSEC signatures | there is nothing outside the federation |
//! | JWKS requests that bypass the proxy; negative gauges in StatsD | there is nothing outside the federation |

/// A path, or the name of a patch, and what the simulation lacks for it. The longest match applies.
const UNSEEN: &[(&str, &str)] = &[
    ("certs/", "certificates and TLS"),
    ("client-agent/src/acl/", "rules: tokens here open all or nothing, and agents do not resolve them"),
    ("client-agent/dns/src/", "DNS: agents are asked for their views"),
    ("client-agent/gossip/src/runtime.rs", "connections of gossip"),
    ("client-agent/gossip/src/envelope.rs", "encrypted gossip"),
    ("client-agent/gossip/src/event.rs", "user events, which the simulation of gossip has"),
    ("client-agent/http/src/", "HTTP"),
    ("client-agent/src/tunnel/destination.rs", "addresses of instances, and the networks of exports"),
    ("client-agent/src/tunnel/runtime/", "sockets of connections, and the names that they ask for"),
    ("client-agent/src/tunnel/grants.rs", "exports"),
    ("client-agent/src/registry/", "checks of services"),
    ("client-agent/src/servers/answers.rs", "limits of calls"),
    ("dc-server/src/access/acl/authorize.rs", "rules: tokens here open all or nothing"),
    ("dc-server/src/access/acl/copy_plan.rs", "policies and roles, which have names"),
    ("dc-server/src/access/acl/resolver.rs", "what a datacenter remembers of the primary one's answers"),
    ("dc-server/src/access/acl/outbound.rs", "tokens in calls to other datacenters"),
    ("dc-server/src/access/bridge/", "datacenters that run Consul"),
    ("dc-server/src/access/exports/", "exports"),
    ("dc-server/src/access/signing/", "certificates and TLS"),
    ("dc-server/src/consensus/node/files.rs", "files; the model has the same fault as `FLAW=LostLog`"),
    (
        "dc-server/src/consensus/log/writer/",
        "files and the thread that syncs them; the model has the same fault as `FLAW=NoSync`",
    ),
    ("dc-server/src/consensus/log/format.rs", "files: simulated disks lose whole records, and damage none"),
    ("dc-server/src/replicate/", "replicated keys"),
    ("dc-server/src/route/", "limits of calls"),
    ("dc-server/src/rpc/", "requests that are refused"),
    ("proto/util/src/filter.rs", "filters"),
    ("proto/src/jobs.rs", "background jobs"),
    ("proto/src/limits/", "limits of calls"),
    ("src/", "the executable"),
    ("wan-gateway/src/calls/", "calls between datacenters: only where they would go"),
    ("wan-gateway/src/diagnostics/", "what operators are shown"),
    ("wan-gateway/src/directory/queries.rs", "more datacenters than fit into a directory"),
    ("wan-gateway/src/federation/identity/", "two datacenters of one name"),
    ("wan-gateway/src/federation/renewal.rs", "certificates and TLS"),
    ("wan-gateway/src/federation/signed_record.rs", "signatures"),
    ("wan-gateway/src/gateway/control/event_loop/", "gateways that lie"),
    ("wan-gateway/src/link/connection/", "frames as bytes"),
    ("wan-gateway/src/link/peer_limits.rs", "limits of calls"),
    ("wan-gateway/src/transport/", "connections between datacenters: their ends see a network that is simulated"),
    ("dials-without-end", "more datacenters than are dialled at a time"),
    ("handshakes-without-end", "gateways that lie"),
    ("news-without-end", "replicated keys"),
    ("views-for-show", "more than one service, and a count of the views"),
    ("word-of-others", "gateways that lie"),
    // Enables the other mutations.
    ("the-switch", "no fault"),
];

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// What the simulation lacks for a patch with this name and these files; `None`: nothing.
    fn unseen(name: &str, files: &[&str]) -> Option<&'static str> {
        let of = |what: &str| {
            let rows = UNSEEN.iter().filter(|(of, _)| what.starts_with(of));
            rows.max_by_key(|(of, _)| of.len()).map(|(_, reason)| *reason)
        };
        of(name).or_else(|| files.iter().find_map(|file| of(file)))
    }

    /// Prints a line for each patch.
    #[test]
    fn each_fault_is_found_or_cannot_be_seen() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/mutations");
        let mut patches: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
        patches.retain(|path| path.extension().is_some_and(|end| end == "patch"));
        patches.sort();
        assert!(patches.len() > 50, "{} patches", patches.len());
        let mut wrong = Vec::new();
        for path in patches {
            let (name, text) = (path.file_stem().unwrap().to_string_lossy(), fs::read_to_string(&path).unwrap());
            let files: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("+++ b/")).collect();
            if text.contains("\nfound by: federation ") {
                println!("{name}: found");
            } else if text.contains("\nfound by: server consensus::simulation::") {
                println!("{name}: found with the real openraft");
            } else if let Some(reason) = unseen(&name, &files) {
                println!("{name}: not seen, not here: {reason}");
            } else {
                wrong.push(format!("{name} changes {}", files.join(", ")));
            }
        }
        assert!(
            wrong.is_empty(),
            "no simulation finds these patches. Let one find them (`found by: federation no_fault_breaks_a_promise_of_the_federation`), \
             or say in tests/federation/unseen.rs what it lacks for that:\n{}",
            wrong.join("\n")
        );
    }
}
