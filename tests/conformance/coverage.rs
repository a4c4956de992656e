//! Coverage of the scripts: each row is a part of the interfaces of Consul (DNS names, HTTP API,
//! check types, commands), with text that the requests about it contain.

use std::fs;

use crate::script;

/// Section, row, and texts that must all occur in requests (or their bodies and headers). Snapshots
/// and blocking queries are not in the list, as they are tested in code ([`crate::snapshot`],
/// [`crate::blocking`]); neither is what versions after 1.8.7 added.
const ROWS: &[(&str, &str, &[&str])] = &[
    (
        "DNS",
        "<node>.node",
        &[
            "DIG n1.node.consul A",
            "DIG n1.node.dc1.consul A",
            "DIG nobody.node.consul A",
            "DIG n1.node.consul SRV",
            "DIG n.dot.node.consul A",
        ],
    ),
    (
        "DNS",
        "[<tag>.]<svc>.service",
        &[
            "DIG web.service.consul A",
            "DIG v1.web.service.consul A",
            "DIG web.service.consul SRV",
            "DIG prim.ary.web.service.consul A",
        ],
    ),
    ("DNS", "_<svc>._tcp", &["DIG _web._tcp", "_udp"]),
    (
        "DNS",
        "<name>.query",
        &["DIG tagged.query.consul SRV", "DIG none.query.consul A"],
    ),
    (
        "DNS",
        "<hex>.addr",
        &[".addr.consul A", ".addr.consul AAAA"],
    ),
    ("DNS", "PTR", &["in-addr.arpa", "ip6.arpa"]),
    ("DNS", "SOA and NS", &["consul SOA", "consul NS"]),
    ("DNS", "<dc>.dc", &["DIG web.service.dc1.dc.consul A"]),
    (
        "DNS",
        "mesh kinds",
        &["DIG web.connect.consul A", "DIG web.ingress.consul A"],
    ),
    (
        "DNS",
        "extra labels",
        &["DIG web.service.dc1.extra.consul A"],
    ),
    ("DNS", "bare domain, AXFR", &["DIG consul A", "AXFR"]),
    (
        "DNS",
        "health",
        &["\"Status\":\"critical\"", "\"Status\":\"warning\""],
    ),
    (
        "DNS",
        "SRV",
        &["DIG far.service.consul SRV", "DIG six.service.consul SRV"],
    ),
    (
        "DNS",
        "CNAME",
        &["DIG named.node.consul A", "DIG named.node.consul CNAME"],
    ),
    ("DNS", "TXT", &["DIG n1.node.consul TXT", "rfc1035-"]),
    (
        "DNS",
        "ANY",
        &["DIG n1.node.consul ANY", "DIG web.service.consul ANY"],
    ),
    (
        "DNS",
        "no data",
        &["DIG web.service.consul MX", "DIG web.service.consul AAAA"],
    ),
    (
        "DNS",
        "unknown datacenter",
        &["DIG web.service.nowhere.consul A"],
    ),
    ("DNS", "dns_config", &["@strict DIG"]),
    (
        "DNS",
        "size and transport",
        &[
            "DIG many.service.consul SRV tcp count",
            "DIG many.service.consul A edns=1232 count",
            "DIG many.service.consul A count",
        ],
    ),
    ("DNS", "client subnet", &["near=_ip"]),
    (
        "DNS",
        "recursors",
        &[
            "DIG silent.example.com A",
            "DIG refused.example.com A",
            "DIG large.example.com TXT tcp",
        ],
    ),
    ("HTTP", "status", &["/v1/status/leader", "/v1/status/peers"]),
    (
        "HTTP",
        "agent",
        &[
            "/v1/agent/self",
            "/v1/agent/members",
            "/v1/agent/host",
            "/v1/agent/metrics",
            "/v1/agent/monitor",
            "/v1/agent/reload",
            "/v1/agent/leave",
            "/v1/agent/maintenance",
            "/v1/agent/join/",
            "/v1/agent/force-leave/",
            "/v1/agent/token/",
        ],
    ),
    (
        "HTTP",
        "agent services",
        &[
            "/v1/agent/services",
            "/v1/agent/service/w1",
            "/v1/agent/service/register",
            "replace-existing-checks",
            "/v1/agent/service/deregister/",
            "/v1/agent/service/maintenance/",
            "hash=",
        ],
    ),
    (
        "HTTP",
        "agent checks",
        &[
            "/v1/agent/checks",
            "/v1/agent/check/register",
            "/v1/agent/check/deregister/",
            "/v1/agent/check/pass/",
            "/v1/agent/check/warn/",
            "/v1/agent/check/fail/",
            "/v1/agent/check/update/",
        ],
    ),
    (
        "HTTP",
        "agent health",
        &[
            "/v1/agent/health/service/id/",
            "/v1/agent/health/service/name/",
            "format=text",
        ],
    ),
    (
        "HTTP",
        "catalog",
        &[
            "PUT /v1/catalog/register",
            "PUT /v1/catalog/deregister",
            "/v1/catalog/datacenters",
            "/v1/catalog/nodes",
            "/v1/catalog/services",
            "/v1/catalog/service/",
            "/v1/catalog/node/",
            "/v1/catalog/node-services/",
            "node-meta=",
            "near=",
        ],
    ),
    (
        "HTTP",
        "health",
        &[
            "/v1/health/node/",
            "/v1/health/checks/",
            "/v1/health/service/",
            "/v1/health/state/any",
            "/v1/health/state/critical",
            "passing",
        ],
    ),
    (
        "HTTP",
        "kv",
        &[
            "GET /v1/kv/",
            "PUT /v1/kv/",
            "DELETE /v1/kv/",
            "recurse",
            "keys",
            "separator",
            "raw",
            "flags=",
            "cas=",
            "acquire=",
            "release=",
        ],
    ),
    (
        "HTTP",
        "session",
        &[
            "/v1/session/create",
            "/v1/session/destroy/",
            "/v1/session/renew/",
            "/v1/session/info/",
            "/v1/session/node/",
            "/v1/session/list",
            "LockDelay",
            "Behavior",
        ],
    ),
    (
        "HTTP",
        "txn",
        &[
            "PUT /v1/txn",
            "get-tree",
            "check-index",
            "check-session",
            "check-not-exists",
            "delete-tree",
            "delete-cas",
            "\"Node\"",
            "\"Service\"",
            "\"Check\"",
        ],
    ),
    (
        "HTTP",
        "event",
        &[
            "/v1/event/fire/",
            "/v1/event/list",
            "node=",
            "service=",
            "tag=",
        ],
    ),
    (
        "HTTP",
        "query",
        &[
            "POST /v1/query",
            "GET /v1/query",
            "PUT /v1/query/",
            "DELETE /v1/query/",
            "/execute",
            "/explain",
            "limit=",
        ],
    ),
    (
        "HTTP",
        "coordinate",
        &[
            "/v1/coordinate/datacenters",
            "/v1/coordinate/nodes",
            "/v1/coordinate/node/",
            "/v1/coordinate/update",
        ],
    ),
    (
        "HTTP",
        "acl, where it is off",
        &["/v1/acl/bootstrap", "/v1/acl/tokens"],
    ),
    (
        "HTTP",
        "operator",
        &[
            "/v1/operator/raft/configuration",
            "/v1/operator/raft/peer",
            "/v1/operator/keyring",
            "/v1/operator/autopilot/configuration",
            "/v1/operator/autopilot/health",
            "relay-factor",
            "local-only",
        ],
    ),
    (
        "HTTP",
        "config entries",
        &["PUT /v1/config", "GET /v1/config/", "DELETE /v1/config/"],
    ),
    (
        "HTTP",
        "internal",
        &[
            "/v1/internal/ui/nodes",
            "/v1/internal/ui/node/",
            "/v1/internal/ui/services",
            "/v1/internal/acl/authorize",
        ],
    ),
    (
        "HTTP",
        "root, other methods",
        &["GET /\n", "OPTIONS /v1/", "HEAD /v1/", "PATCH /v1/"],
    ),
    (
        "HTTP",
        "common parameters",
        &[
            "dc=",
            "pretty",
            "stale",
            "consistent",
            "cached",
            "index=",
            "wait=",
            "filter=",
            "X-Consul-Token",
            "Authorization: Bearer",
        ],
    ),
    (
        "checks",
        "types",
        &[
            "\"Args\"", "\"HTTP\"", "\"TCP\"", "\"GRPC\"", "\"TTL\"", "\"Alias", "Docker",
        ],
    ),
    (
        "checks",
        "common keys",
        &[
            "SuccessBeforePassing",
            "FailuresBeforeCritical",
            "DeregisterCriticalServiceAfter",
            "OutputMaxSize",
            "\"Notes\"",
            "\"Interval\"",
            "\"Timeout\"",
        ],
    ),
    ("CLI", "acl token", &["CLI acl token"]),
    ("CLI", "agent", &["CLI agent"]),
    ("CLI", "catalog nodes", &["CLI catalog nodes"]),
    ("CLI", "catalog services", &["CLI catalog services"]),
    ("CLI", "catalog datacenters", &["CLI catalog datacenters"]),
    ("CLI", "config", &["CLI config"]),
    ("CLI", "debug", &["CLI debug"]),
    ("CLI", "event", &["CLI event"]),
    ("CLI", "exec", &["CLI exec"]),
    ("CLI", "force-leave", &["CLI force-leave"]),
    ("CLI", "info", &["CLI info"]),
    ("CLI", "join", &["CLI join"]),
    ("CLI", "keygen", &["CLI keygen"]),
    ("CLI", "keyring -list", &["CLI keyring -list"]),
    ("CLI", "keyring -install", &["CLI keyring -install"]),
    ("CLI", "keyring -use", &["CLI keyring -use"]),
    ("CLI", "keyring -remove", &["CLI keyring -remove"]),
    ("CLI", "kv get", &["CLI kv get"]),
    ("CLI", "kv put", &["CLI kv put"]),
    ("CLI", "kv delete", &["CLI kv delete"]),
    ("CLI", "kv export", &["CLI kv export"]),
    ("CLI", "kv import", &["CLI kv import"]),
    ("CLI", "leave", &["CLI leave"]),
    ("CLI", "lock", &["CLI lock"]),
    ("CLI", "logout", &["CLI logout"]),
    ("CLI", "maint", &["CLI maint"]),
    ("CLI", "members", &["CLI members"]),
    ("CLI", "monitor", &["CLI monitor"]),
    ("CLI", "operator autopilot", &["CLI operator autopilot"]),
    ("CLI", "operator raft", &["CLI operator raft"]),
    ("CLI", "reload", &["CLI reload"]),
    ("CLI", "rtt", &["CLI rtt"]),
    ("CLI", "services register", &["CLI services register"]),
    ("CLI", "services deregister", &["CLI services deregister"]),
    ("CLI", "snapshot save", &["CLI snapshot save"]),
    ("CLI", "snapshot restore", &["CLI snapshot restore"]),
    ("CLI", "snapshot inspect", &["CLI snapshot inspect"]),
    ("CLI", "tls ca create", &["CLI tls ca create"]),
    ("CLI", "tls cert create", &["CLI tls cert create"]),
    ("CLI", "validate", &["CLI validate"]),
    ("CLI", "version", &["CLI version"]),
    ("CLI", "watch", &["CLI watch"]),
    (
        "CLI",
        "common flags and variables",
        &[
            "-http-addr=",
            "-token=",
            "-token-file=",
            "-datacenter=",
            "-stale",
            "-ca-file=",
            "CONSUL_HTTP_ADDR=",
            "CONSUL_HTTP_TOKEN=",
            "CONSUL_HTTP_SSL=",
        ],
    ),
];

#[test]
fn every_row_of_the_inventory_is_asked() {
    let dir = script::path("kv").parent().unwrap().to_owned();
    let mut requests = String::new();
    for entry in fs::read_dir(dir).unwrap() {
        for line in fs::read_to_string(entry.unwrap().path()).unwrap().lines() {
            // Skip the expected responses.
            if !["| ", "/ ", "#"].iter().any(|p| line.starts_with(p)) {
                requests.push_str(line);
                requests.push('\n');
            }
        }
    }
    let missing: Vec<String> = ROWS
        .iter()
        .flat_map(|(section, row, texts)| texts.iter().map(move |text| (section, row, text)))
        .filter(|(.., text)| !requests.contains(**text))
        .map(|(section, row, text)| format!("{section} {row}: nothing asks {text:?}"))
        .collect();
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}
