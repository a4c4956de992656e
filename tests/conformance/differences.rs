//! The list of intended differences from Consul; `docs/differences.md` is generated from it.
//!
//! A script step refers to a [`Difference`] and has the responses of both products. A general
//! difference affects so many responses that `client.rs` normalizes it everywhere instead. A
//! [`Design`] is one that scripts cannot show.

/// The subject of a difference; a section of the page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Area {
    Datacenters,
    Servers,
    Agents,
    Dns,
    Http,
    Access,
    Commands,
}

const AREAS: [(Area, &str); 7] = [
    (Area::Datacenters, "Datacenters"),
    (Area::Servers, "Servers"),
    (Area::Agents, "Agents"),
    (Area::Dns, "DNS"),
    (Area::Http, "HTTP and configuration"),
    (Area::Access, "Access control"),
    (Area::Commands, "Command line"),
];

/// A difference in behavior.
pub struct Difference {
    pub area: Area,
    /// The ID that scripts use.
    pub id: &'static str,
    /// Whether it is normalized in all responses, instead of being referred to by steps.
    pub general: bool,
    /// What Consul does.
    pub consul: &'static str,
    /// What Causeway does.
    pub ours: &'static str,
    /// The reason.
    pub reason: &'static str,
}

/// A difference by design, which scripts cannot show.
pub struct Design {
    area: Area,
    topic: &'static str,
    ours: &'static str,
}

const fn row(
    area: Area,
    id: &'static str,
    consul: &'static str,
    ours: &'static str,
    reason: &'static str,
) -> Difference {
    Difference {
        area,
        id,
        general: false,
        consul,
        ours,
        reason,
    }
}

const fn general(
    area: Area,
    id: &'static str,
    consul: &'static str,
    ours: &'static str,
    reason: &'static str,
) -> Difference {
    Difference {
        area,
        id,
        general: true,
        consul,
        ours,
        reason,
    }
}

const fn design(area: Area, topic: &'static str, ours: &'static str) -> Design {
    Design { area, topic, ours }
}

/// Generates the page, except for the list of tested clients.
pub fn page() -> String {
    let cell = |text: &str| text.replace('|', "\\|");
    let mut page = String::from(
        "# Differences from Consul\n\nCauseway follows Consul 1.8.7, and knows what clients of later versions send. It differs where \
         Consul is at fault, and in what follows. The conformance tests run the same steps against both products and accept no other \
         difference; this page is made of their list (`tests/conformance/differences.rs`).\n",
    );
    for (area, title) in AREAS {
        page.push_str(&format!("\n## {title}\n"));
        let mut designs = DESIGNS
            .iter()
            .filter(|design| design.area == area)
            .peekable();
        if designs.peek().is_some() {
            page.push_str("\n| topic | Causeway |\n|---|---|\n");
        }
        designs
            .for_each(|it| page.push_str(&format!("| {} | {} |\n", cell(it.topic), cell(it.ours))));
        let mut rows = DIFFERENCES.iter().filter(|row| row.area == area).peekable();
        if rows.peek().is_some() {
            page.push_str("\n| Consul 1.8.7 | Causeway | why |\n|---|---|---|\n");
        }
        rows.for_each(|it| {
            page.push_str(&format!(
                "| {} | {} | {} |\n",
                cell(it.consul),
                cell(it.ours),
                cell(it.reason)
            ))
        });
    }
    page
}

/// Differences that scripts cannot show.
#[rustfmt::skip]
const DESIGNS: &[Design] = &[
    design(Area::Datacenters, "WAN", "Gateways link datacenters over one port. There is no WAN gossip pool; `retry_join_wan` and its like are accepted with a warning"),
    design(Area::Datacenters, "LAN", "RPC is gRPC, and gossip a protocol of its own: a datacenter is all Causeway or all Consul. Clients and files need no change"),
    design(Area::Datacenters, "unreachable datacenter", "A read that must be current fails at once with `Remote DC has no server currently reachable` and the header `X-Causeway-Reason`; DNS goes on from the view (extended error 3, stale answer). Consul waits 10 s and longer"),
    design(Area::Datacenters, "`any`", "`web.service.any.consul` and `?dc=any` ask for the nearest datacenter that has a healthy instance"),
    design(Area::Datacenters, "user events", "As Consul's in shape, index and size. `?dc=` fires in that datacenter alone, if its `exports` grant `services` `*` to be written (alone: `methods` `event`)"),
    design(Area::Datacenters, "prepared queries", "One whose datacenters cannot be reached answers SERVFAIL, or 200 with `X-Causeway-Reason: unreachable`; Consul says NXDOMAIN. `Connect: true` is refused. Those of the primary datacenter are replicated to the others, and can be changed only in the primary; in Consul each datacenter has its own"),
    design(Area::Datacenters, "coordinates", "Serf's (Vivaldi), carried in gossip's probes; between datacenters they come from the gateways' round trips, the same for all servers of a datacenter. `coordinate/update` without `Coord` is refused (it ends a server of Consul 1.8.7)"),
    design(Area::Servers, "`performance.raft_multiplier`", "1 by default: a leader is replaced in under a second, or later while servers run late"),
    design(Area::Servers, "autopilot", "As in Consul (`/v1/operator/autopilot/*`, `operator autopilot get-config`, `set-config`, `state`). A dead server is removed 10 s after another took its place, and after 200 s without one, never below `min_quorum`. Silence within the leader's lease (400 ms by `raft_multiplier`) is no illness, whatever `last_contact_threshold` says. Upgrade and zone keys are kept without effect, and the response says so"),
    design(Area::Servers, "changes to the servers of another datacenter", "`PUT /v1/operator/autopilot/configuration?dc=` and changes below `/v1/operator/raft` need `methods = [\"operator\"]` and the operation `write` in the `exports` of that datacenter, besides the token"),
    design(Area::Servers, "`operator raft remove-peer`", "Refuses what would leave no living quorum; a leader hands over before it is removed. A removed server that still runs is taken in again, after 60 s or by the next leader, and until then asks for elections that nobody heeds: stop it"),
    design(Area::Servers, "a server that lost data", "A server's ID among the voters is made with its `raft` directory. One that lost the directory (or whose damaged one was moved away, as its last line says) joins as a new voter, and the old one is removed. A directory that lost a part is refused"),
    design(Area::Servers, "data directory", "Belongs to one node name: starting another name on it is refused"),
    design(Area::Servers, "reads without `stale` or `consistent`", "As current as `consistent` ones: a leader that was replaced does not answer them. They rest on clocks whose speeds differ by less than a tenth; where a hypervisor stops the clocks of a machine, ask with `consistent`"),
    design(Area::Servers, "`X-Consul-LastContact`, `max_stale`", "How old the answer may be: it has everything that was committed before that time. Consul says when the leader was last heard, which a server that was cut off does before it has caught up. After a start the age is unknown: 9223372036854"),
    design(Area::Servers, "a list of keys with more than 64 MiB", "413, and what to do: read it by longer prefixes, or the names alone with `?keys`"),
    design(Area::Servers, "snapshots", "`causeway snapshot save`, `restore`, `inspect` and `/v1/snapshot` use Consul's archives with a state of our own: its tools save, verify and restore ours on our agents, and Consul's state is refused by name. Never give ours to a server of Consul: 1.8.7 ends with a panic. A restore is all or nothing"),
    design(Area::Servers, "`limits.request_limits` (Consul 1.15)", "Counts reads and writes at each server that they reach; beyond the limit all are 429 (Consul: 503 for what only the leader can do)"),
    design(Area::Servers, "`default_query_time`, `max_query_time`", "Those of the agent that is asked (Consul: of its servers)"),
    design(Area::Agents, "`watches`", "Run in the agent and as `causeway watch`. A reload leaves unchanged ones running (Consul restarts each, and so runs its handler again); a running handler is killed with its watch. `connect_*` is refused with a warning"),
    design(Area::Agents, "checks", "Types of later Consuls run as well: `udp`, `h2ping`, `os_service` (by `systemctl`), `tcp_use_tls`, `tls_server_name`, `failures_before_warning`. TLS checks trust the system's authorities, `ca_file` and the file in `SSL_CERT_FILE`. Checks inside containers ask Docker at `DOCKER_HOST`, if that is a socket, else `/var/run/docker.sock`"),
    design(Area::Agents, "health over a restart", "A check keeps what it said last, whatever status it was registered with, and runs at once when the agent starts (Consul: critical until it has run). An agent whose service's token was deleted reports with its own token that the service fails (Consul: it stays passing)"),
    design(Area::Agents, "`advertise_addr`", "Where it is not set and `bind_addr` is a wildcard, the address of the default route, else the host's only private one, followed while it changes; IPv6 alone will do. Never loopback"),
    design(Area::Agents, "`tls_skip_verify`", "Any certificate passes. A server that speaks no TLS 1.2, or has only RSA key exchange or CBC cipher suites, fails the check"),
    design(Area::Agents, "`exec`", "Runs on agents with `disable_remote_exec = false` only (off by default, as in Consul): whoever may write keys and fire events runs anything there as the agent's user. At most 16 jobs at a time and 16 MiB of output each; a job is killed when its caller is gone (Consul lets it run on)"),
    design(Area::Agents, "`lock`, `debug`", "`lock` kills all processes that its child started, not the child alone; `debug` takes no profiles of our agents (pprof is Go's)"),
    design(Area::Agents, "`keyring` (`/v1/operator/keyring`)", "Changes the gossip key of its datacenter, one member after the other over an encrypted connection. There is no WAN pool in the list, and any agent may be asked (Consul: servers). A list shows what is known, with `Messages` and `Error` for members that did not answer, and `Away` for those that are down or have left (Consul: 500 for all of it; our command prints both, and ends with 1). A relay factor is for members that do not answer: they are asked through so many others."),
    design(Area::Agents, "`keyring` and other datacenters", "Each datacenter has gossip keys of its own, which others must not learn. Changes and `-rotate` are for the agent's datacenter, or the one that `-datacenter` (`?dc=`) names; so are lists with a token. A list without one has all datacenters whose `exports` name `keyring`. `causeway federation rotate gossip` has each datacenter make a new one"),
    design(Area::Agents, "certificates of other datacenters", "RPC and HTTPS refuse a certificate of another datacenter (`client.dc1.consul` in dc2); Consul takes any of its authority. An agent with such a certificate logs it at its start: `causeway tls cert create -client -dc dc2` makes the right one"),
    design(Area::Agents, "gossip keys", "24-byte keys (AES-192) are refused; 16 and 32 bytes work"),
    design(Area::Agents, "`serf_lan_allowed_cidrs`", "Applies to the source of packets and connections, not to members that others report"),
    design(Area::Agents, "certificates", "Verified by name on every link, so `verify_server_hostname` has no effect. Clocks may differ by up to an hour"),
    design(Area::Agents, "`auto_encrypt`", "An agent finds the servers by gossip, proves that it knows the gossip key, and gets a certificate of an authority that the servers make for agents alone (it is in their log and snapshots; no server or gateway is accepted by it). `auto_config` is refused"),
    design(Area::Dns, "encryption", "DNS over TLS, HTTPS and QUIC, and recursors over TLS and HTTPS: [DNS](dns.md). Consul speaks DNS in clear"),
    design(Area::Dns, "an agent that is cut off", "SERVFAIL for names that it does not know, as Consul; for those it knows, their last answer"),
    design(Area::Dns, "UDP to other machines (all but `dns_config.udp_trusted`)", "At most ten bytes for one of the query, 500 answers a second to a /24 or /56, 1232 bytes, no ANY; beyond that the answer is truncated. A DNS cookie lifts the first two and the last (`causeway reference dns`)"),
    design(Area::Dns, "TCP", "512 connections, 128 for one address (`dns_config.tcp_max_connections`, `tcp_max_connections_per_client`, `tcp_idle_timeout`); beyond it the longest idle one is closed"),
    design(Area::Dns, "negative answers", "A PTR query without an answer is NXDOMAIN (Consul: SERVFAIL); TXT or MX of a service is an empty answer with SOA"),
    design(Area::Http, "web browsers", "Requests by pages of other origins are refused, unless `http_config.response_headers` has `Access-Control-Allow-Origin`; so is a `Host` that is no address, `localhost`, name without a dot, or in `http_config.allowed_hosts`. Other clients may use any name"),
    design(Area::Http, "configuration", "What Consul 1.8 takes is taken. Beyond it, numbers and switches may be text, one text may stand for a list of one, `ports {} ports {}` adds up, keys of services need no underscores, and files may begin with a byte order mark. Cloud joins (`provider=aws`) and CBC cipher suites are ignored with a warning; address templates have no `math`"),
    design(Area::Http, "`validate`", "Reads certificates too, where the files are there, and checks services and checks as an agent would"),
    design(Area::Http, "HTTP parameters of later Consuls", "`filter`, `sameness-group`, `expanded` and `servicename` are refused with 400 by endpoints that do not have them, `peer` by those without `dc`"),
    design(Area::Http, "`ports.https` without a certificate", "A warning, and no HTTPS (Consul listens, and refuses every client)"),
    design(Area::Http, "later Consuls", "Feature gates, exported and imported services are empty lists. Keys that Consul 1.22 refuses are written, with a warning (`X-Consul-KV-Warning`). DNS leaves out the metadata `consul-version`. `BuildDate` is that of packages; other builds have none"),
    design(Area::Http, "blocking queries", "End when the client closes its side of the connection, also if it goes on reading (`nc -N`); Consul answers"),
    design(Area::Http, "blocking queries after a restore", "A client whose index is from before the restore gets the restored data at once, with the index of the restore in `X-Consul-Index`. Consul wakes only the queries that are waiting, and gives them a lower index"),
    design(Area::Http, "HTTP/2", "Offered on HTTPS, with 250 streams on a connection. A client may have 20 requests in flight and 512 KiB of request bodies for each connection that `limits.http_max_conns_per_client` allows; more get 429"),
    design(Area::Http, "`translate_wan_addrs`", "Translates a service's address and port together (Consul 1.8 may give the port of the one with the address of the other)"),
    design(Area::Http, "`/v1/agent/metrics`", "Consul's names for what both measure (`consul.raft.apply`, `consul.kvs.apply`, `consul.http.GET.v1.kv._`; no standard deviations), `causeway_*` for the rest; `runtime.num_goroutines` counts tasks"),
    design(Area::Http, "versions", "`agent/members` and `agent/self` say `1.8.7`, with our own version as the revision. `DebugConfig` of `agent/self` lacks ten names of Consul's own machinery (`ConsulRaft*`, `ConsulCoordinate*` and the like). `agent/host` has values on Linux only"),
    design(Area::Http, "`?ns=`, `?partition=` and their headers", "Refused with Consul's words where anything could be read or written for one, transactions too"),
    design(Area::Http, "`?cached`", "`catalog/datacenters` answers at most 3 s old; `max-age=0` asks the servers anew on any cached list"),
    design(Area::Http, "service mesh", "None. Reads get what Consul answers with an empty mesh (`catalog/connect`, `connect/intentions`, `discovery-chain`, `connect/ca/roots`, whose root signs nothing), so that its UI and clients work. Changes are refused by name; `Connect` and `Proxy` of services are accepted and not kept, with a notice in the header `X-Causeway-Notice` and in the log"),
    design(Area::Http, "cluster peering", "A linked datacenter is a peer: `?peer=dc2`, `web.service.dc2.peer.consul`, `/v1/peerings`. `causeway federation` links them"),
    design(Area::Http, "`Subsets`, `DefaultSubset`, `Redirect` and `Failover` of a `service-resolver`", "they apply to [DNS, `/v1/health/service` and connections](resolving.md), not to proxies. Namespaces, partitions and sameness groups are refused"),
    design(Area::Http, "config entries of the mesh", "`service-defaults`, `proxy-defaults`, `service-intentions` and the other kinds are kept and returned unchecked, and have no effect. A write says so in the header `X-Causeway-Notice`, in the output of `config write` and in the agent's log, as it does for the proxy settings of a `service-resolver`"),
    design(Area::Commands, "flags without effect", "Are refused: another `-datacenter` for `services register`, `services deregister`, `acl set-agent-token`, `catalog datacenters` and `watch -type event`; `-modify-index` without `-cas`; `kv put -session` without `-acquire` or `-release`; `kv get -separator` without `-keys`. Consul ignores them"),
];

/// Differences that scripts show.
pub const DIFFERENCES: &[Difference] = &[
    general(
        Area::Http,
        "rpc-prefix",
        "error texts begin with `rpc error making call: ` once for each server that handed the call on",
        "the bare text, from every agent",
        "clients look at how the text begins (Patroni: `Invalid Session TTL`), which on Consul fails as soon as a client agent is asked",
    ),
    general(
        Area::Http,
        "times",
        "nodes, services, checks and keys have the index of their last change alone",
        "and its time (`ModifyTime`; `StatusTime` of a check: since when it has its status), where that is known",
        "the cause of an outage is found by time, which an index does not show",
    ),
    general(
        Area::Http,
        "json-reason",
        "a body that is no JSON is refused with the words of Go's decoder",
        "the same beginning, then our decoder's words",
        "a decoder's message only helps a person to find the place",
    ),
    row(
        Area::Http,
        "no-redirect",
        "paths with `//` or `..` are redirected (301) to a cleaned path, so such keys cannot be written; `/v1/kv` is redirected",
        "the path is taken as it is; such keys are keys; `/v1/kv` is not an endpoint",
        "many clients drop the body of a redirected PUT",
    ),
    row(
        Area::Http,
        "event-post",
        "an event is fired by PUT alone",
        "by POST, too",
        "Spring Cloud Consul posts",
    ),
    row(
        Area::Http,
        "raw-characters",
        "accepts `<`, `>` and `\"` bare in a request line",
        "400: they must be percent-encoded",
        "RFC 3986; no client library sends them bare",
    ),
    row(
        Area::Http,
        "txn-newer-verbs",
        "1.8.7 knows neither `get-or-empty` nor session operations in a transaction",
        "both are there, as in later versions",
        "today's clients use them",
    ),
    general(
        Area::Dns,
        "glue-once",
        "repeats a record in the additional section for each instance it belongs to",
        "each record once",
        "repeated records waste space in a small packet",
    ),
    row(
        Area::Http,
        "error-texts",
        "some errors have an empty body (404 of an unknown path, 400 of a path with unprintable characters)",
        "the same code, and a line that says what is wrong",
        "an error should say what to do",
    ),
    general(
        Area::Dns,
        "soa-owner",
        "the SOA of a negative answer is that of `consul.`, whatever was asked",
        "that of the zone that may be forwarded: `service.consul.`, `node.dc2.consul.`, `0.0.10.in-addr.arpa.`",
        "BIND refuses a SOA from above the zone that it forwards, and answers SERVFAIL",
    ),
    row(
        Area::Dns,
        "above-others",
        "`consul`, `service.consul`, `node.consul` and datacenters, below which names stand, are NXDOMAIN",
        "NOERROR without records",
        "RFC 8020: a resolver that asks for one label at a time looks no further below a name that does not exist",
    ),
    row(
        Area::Dns,
        "ns-below",
        "gives the name servers of `consul.` for any name below it",
        "NOERROR without records, with SOA",
        "a resolver that asks for one label at a time takes them for a refusal, or for those of another zone",
    ),
    row(
        Area::Dns,
        "service-txt",
        "answers a TXT question for a service with A records",
        "NOERROR without records, with SOA",
        "resolvers drop records of other types than the one queried, or fail",
    ),
    row(
        Area::Dns,
        "dc-label",
        "1.8.7 does not know `<name>.service.<dc>.dc.<domain>`",
        "the same as without `.dc`",
        "later versions know it, and today's clients use it",
    ),
    row(
        Area::Dns,
        "srv-host-glue",
        "resolves the target of an SRV record that is a name, in its own domain or by a recursor, and adds the addresses",
        "the SRV record alone; the client asks for its target",
        "one answer stays one lookup; resolvers ask for the target anyway",
    ),
    row(
        Area::Dns,
        "recursor-tcp",
        "an answer that a recursor cut is handed on as it is (TC), where the client asked over UDP",
        "it is asked again over TCP, and the whole is given as far as the client takes it",
        "one question less for the client, and a recursor's limit need not be the client's",
    ),
    row(
        Area::Http,
        "query-allow",
        "`Allow` of a 405 about one prepared query leaves OPTIONS out",
        "OPTIONS is in it, as everywhere else",
        "it is answered",
    ),
    row(
        Area::Dns,
        "cname-asked",
        "answers nothing to a CNAME question for a node whose address is a name",
        "the CNAME record",
        "it is there",
    ),
    row(
        Area::Dns,
        "ptr-miss",
        "1.8.7 answers SERVFAIL when no instance has an address and there are no recursors",
        "NXDOMAIN with SOA, as later versions",
        "it is no failure (hashicorp/consul#20413)",
    ),
    row(
        Area::Dns,
        "own-ttl",
        "a record found on the way (glue, the target of a CNAME) has the TTL of the service asked for",
        "each record has the TTL of its own name",
        "the same record should not live longer by the way it was found",
    ),
    row(
        Area::Agents,
        "check-tags",
        "a check keeps the tags its service had when the check was registered",
        "a check shows the tags its service has",
        "clients that select checks by tag (fabio) would follow deleted tags",
    ),
    row(
        Area::Agents,
        "first-result",
        "the first result of a check sets its status, whatever `success_before_passing` and `failures_before_critical` say",
        "the thresholds apply from the first run on",
        "a new instance gets no traffic before it has passed as often as its check demands",
    ),
    row(
        Area::Agents,
        "alias-itself",
        "an alias check that belongs to no service counts among the checks it mirrors, and so stays critical for ever",
        "it mirrors the others",
        "a fault of 1.8.7",
    ),
    row(
        Area::Http,
        "partition-refused",
        "1.8.7 does not know `?partition=` and applies the request to the common data",
        "400, in the words of later versions",
        "data for a partition must not be written where all clients read it",
    ),
    row(
        Area::Http,
        "txn-namespace",
        "a transaction with `?ns=` is done without a namespace",
        "400, as for a key alone",
        "the same: nothing is written silently elsewhere",
    ),
    row(
        Area::Http,
        "ui-overview",
        "1.8.7 does not know `/v1/internal/ui/catalog-overview`",
        "it is there, as in later versions",
        "today's dashboards ask for it",
    ),
    row(
        Area::Commands,
        "cli-no-effect",
        "`config write` reports only that an entry of the mesh was written",
        "it also warns that the entry has no effect",
        "an operator must not rely on an intention or a splitter that does nothing",
    ),
    row(
        Area::Commands,
        "cli-words",
        "the command line gives the words of Go for what a file, a socket or TLS could not do",
        "the words of the system, and what to do where that is known",
        "`dial tcp` does not say what to do",
    ),
    row(
        Area::Commands,
        "cli-reason",
        "`kv get` of an unknown datacenter says a number",
        "the number, and what the agent said",
        "it is the cause",
    ),
    row(
        Area::Commands,
        "cli-cas-zero",
        "`kv put -cas -modify-index=0` is refused",
        "it writes if the key is not there, as the API does",
        "there is no other way to ask for that",
    ),
    row(
        Area::Commands,
        "cli-base64",
        "`kv put -base64` of what is no base64 says so, writes an empty value, and ends with 0",
        "it says so, writes nothing, and ends with 1",
        "a key was emptied by a mistyped value",
    ),
    row(
        Area::Commands,
        "cli-ca",
        "a CA file that cannot be read is an error where nothing is encrypted, too",
        "it is read where it is needed",
        "the environment of a machine need not fit each command",
    ),
    row(
        Area::Commands,
        "cli-config-read",
        "`config read` adds empty fields of the mesh",
        "the entry as it was written",
        "there is no mesh",
    ),
    row(
        Area::Commands,
        "cli-keyring",
        "`keyring` is for servers, and lists the pool of the WAN besides",
        "any agent is asked; there is no such pool",
        "gossip stays within a datacenter",
    ),
    row(
        Area::Commands,
        "cli-join-wan",
        "`join -wan` is for servers",
        "it is refused, and says how datacenters are linked",
        "gateways link datacenters",
    ),
    row(
        Area::Commands,
        "cli-version",
        "`version` names Consul",
        "ours, and what we speak",
        "scripts that ask for the version get the one of what runs",
    ),
    row(
        Area::Commands,
        "cli-gateway",
        "knows no certificates of gateways",
        "`tls cert create -gateway`",
        "gateways prove what they are",
    ),
    row(
        Area::Http,
        "wan-members",
        "an agent that is no server knows no members of the WAN",
        "it lists the servers of all datacenters, as a server does",
        "every agent gives the same answer",
    ),
    general(
        Area::Agents,
        "agent-exit",
        "an agent that ends by SIGINT or SIGTERM without leaving exits with 1",
        "with 0",
        "a supervisor takes 1 for a failure, and starts the agent again",
    ),
    general(
        Area::Agents,
        "validate-data-dir",
        "`validate` refuses files without `data_dir`",
        "accepts them, and checks the rest",
        "the directory is often given by a flag",
    ),
    general(
        Area::Commands,
        "kv-delete-all",
        "`kv delete -recurse` without a key removes all keys",
        "refuses",
        "a forgotten argument must not empty the store",
    ),
    general(
        Area::Http,
        "txn-check-type",
        "a check that a transaction sets has no `Type` unless it says one",
        "has the one that its definition shows",
        "as where the agent sets it",
    ),
    general(
        Area::Dns,
        "dns-empty",
        "an answer without data for a node has no additional records; an EDNS size below 512 is taken as it is",
        "it has the node's metadata as TXT; the size is 512 at least",
        "RFC 6891, 6.2.3",
    ),
    general(
        Area::Access,
        "acl-hash",
        "the `Hash` of a token, policy or role is Blake2b over fields as Consul orders them",
        "SHA-256 over the same fields as ours are ordered",
        "a hash shows whether two items are equal; hashes of two products are never compared",
    ),
    general(
        Area::Access,
        "acl-refused-index",
        "403 of some reads has the index of what was refused",
        "403 has no index",
        "it would reveal changes to clients that may not see them",
    ),
    row(
        Area::Access,
        "absent-policy",
        "reading a policy that does not exist gives 403",
        "404, as in later versions; the text still ends with `ACL not found`",
        "today's clients tell a missing policy from a refusal by the status",
    ),
    row(
        Area::Access,
        "acl-legacy",
        "1.8.7 still answers the ACL endpoints of Consul before 1.4 (`list`, `info`, `create`, `update`, `destroy`, `clone`, `rules/translate`)",
        "410, as from Consul 1.11 on",
        "tokens that hold rules of their own are gone since",
    ),
    row(
        Area::Access,
        "acl-words",
        "of a rule that cannot be, or a service that is not there, shows a Go structure, with 500",
        "says what it is, with the code that it has without access control",
        "`{\"x\" {}}` does not say what to do",
    ),
    row(
        Area::Access,
        "login-words",
        "refuses a JWT with the names of its libraries (`square/go-jose/jwt: …`); an unreadable one, or one of an unknown algorithm, counts as one whose key is not known",
        "the same without those names; what cannot be read, and which algorithm is not taken, is said",
        "the holder of the token learns what to change",
    ),
    row(
        Area::Access,
        "login-algorithms",
        "an auth method with `JWTValidationPubKeys` or `JWKSURL` takes every algorithm that its keys can verify, whatever `JWTSupportedAlgs` says",
        "only those in `JWTSupportedAlgs`",
        "the setting must have an effect",
    ),
    row(
        Area::Access,
        "login-keys",
        "an auth method takes keys of the curve P-521 (`ES512`), RSA keys of less than 2048 bits, and key URLs with `http://` of any host; redirects are followed, tokens may be of any length",
        "P-256, P-384, Ed25519, RSA of 2048 to 8192 bits; `https://`, or `http://` of this very machine; no redirects; 64 KiB",
        "keys fetched unencrypted can be replaced on the way; our cryptography has no P-521",
    ),
    row(
        Area::Access,
        "login-leeways",
        "the leeways of an auth method are whole nanoseconds",
        "or a duration: `\"90s\"`",
        "its own documentation says so",
    ),
    general(
        Area::Access,
        "permission",
        "a refusal says `Permission denied`, for registrations also what is missing",
        "it names the token and the missing permission in the words of Consul from 1.12 on",
        "it is the first question after a refusal",
    ),
    row(
        Area::Access,
        "acl-event-code",
        "an event that may not be fired is refused with 500",
        "with 403, as everything else",
        "later versions do, too",
    ),
    general(
        Area::Http,
        "later-fields",
        "lists of tokens have no secrets, those of auth methods no `MaxTokenTTL` and `TokenLocality`; there is no policy `global-read-only`; a service of an agent does not name its datacenter, nor `agent/self` the primary one and the date of the build, nor the metadata of a node the version of its agent; a refusal does not say that access control is not bootstrapped",
        "all of that is there; secrets only for tokens that may write access control",
        "today's clients read it",
    ),
];
