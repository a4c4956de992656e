//! The list of intended differences from Consul; `docs/reference/differences.md` is generated from it.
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
        "# Differences from Consul\n\nCauseway behaves like Consul 1.8.7, and also accepts the requests that clients of later versions send. \
         This page lists the differences, which are design decisions or fixes for bugs in Consul. It is generated from \
         `tests/conformance/differences.rs`. The conformance tests run the same steps against both products, and fail on any other difference.\n",
    );
    for (area, title) in AREAS {
        page.push_str(&format!("\n## {title}\n"));
        let mut designs = DESIGNS
            .iter()
            .filter(|design| design.area == area)
            .peekable();
        if designs.peek().is_some() {
            page.push_str("\n| Topic | Causeway |\n|---|---|\n");
        }
        designs
            .for_each(|it| page.push_str(&format!("| {} | {} |\n", cell(it.topic), cell(it.ours))));
        let mut rows = DIFFERENCES.iter().filter(|row| row.area == area).peekable();
        if rows.peek().is_some() {
            page.push_str("\n| Consul 1.8.7 | Causeway | Reason |\n|---|---|---|\n");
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
    design(Area::Datacenters, "WAN", "Gateways link datacenters over one port. There is no WAN gossip pool, so `retry_join_wan` and related keys are ignored with a warning"),
    design(Area::Datacenters, "LAN", "RPC uses gRPC, and gossip uses Causeway's own protocol, so Causeway and Consul agents cannot join each other. Client programs and configuration files need no change"),
    design(Area::Datacenters, "Unreachable datacenter", "A read that must be current fails immediately, with `Remote DC has no server currently reachable` and the header `X-Causeway-Reason`. Consul waits 10 s or longer. DNS keeps answering from the agent's local view, and marks the answer as stale (extended error 3)"),
    design(Area::Datacenters, "`any`", "`web.service.any.consul` and `?dc=any` select the nearest datacenter that has a healthy instance"),
    design(Area::Datacenters, "User events", "Events have the same format, index and size limit as in Consul. `?dc=` fires an event only in that datacenter. If its `exports` restrict requests, they must grant `write` on `services = [\"*\"]`. Add `methods = [\"event\"]` to that block to grant only events"),
    design(Area::Datacenters, "Prepared queries", "If a query's datacenters are unreachable, DNS returns SERVFAIL and HTTP returns 200 with `X-Causeway-Reason: unreachable`. Consul returns NXDOMAIN. `Connect: true` is rejected. The primary datacenter's queries are replicated to the others, and can be changed only in the primary. In Consul, each datacenter has only its own queries"),
    design(Area::Datacenters, "Network coordinates", "Within a datacenter, gossip probes carry the same Vivaldi coordinates as in Serf. Between datacenters, coordinates come from the gateways' round-trip times, and all servers of a datacenter have the same one. `coordinate/update` without `Coord` is rejected. That request crashes a Consul 1.8.7 server"),
    design(Area::Servers, "`performance.raft_multiplier`", "The default is 1, so a failed leader is replaced in under a second. The replacement takes longer while the servers are overloaded"),
    design(Area::Servers, "Autopilot", "`/v1/operator/autopilot/*` and `operator autopilot get-config`, `set-config` and `state` work as in Consul. A dead server is removed 10 s after another one has replaced it, or after 200 s without a replacement, but never if that would leave fewer than `min_quorum` servers. A server that is silent for less than the leader's lease (400 ms times `raft_multiplier`) stays healthy, regardless of `last_contact_threshold`. The settings for upgrades and zones are stored but have no effect, and the response says so"),
    design(Area::Servers, "Changes to another datacenter's servers", "With `?dc=`, `PUT /v1/operator/autopilot/configuration` and changes under `/v1/operator/raft` need more than a token. That datacenter's `exports` must also have `methods = [\"operator\"]` and the operation `write`"),
    design(Area::Servers, "`operator raft remove-peer`", "The command fails if the remaining live servers would have no quorum. A leader transfers its leadership before it is removed. Stop a server that you remove, because it is otherwise added again after 60 s or by the next leader. Until then, the other servers ignore its requests for an election"),
    design(Area::Servers, "A server that lost data", "A server's voter ID is created with its `raft` directory. A server that has lost this directory joins as a new voter, and the old voter is removed. The same happens after you move a damaged directory away, as the server's last log line tells you to. A server does not start if only a part of the directory is missing"),
    design(Area::Servers, "Data directory", "A data directory belongs to one node name and datacenter, and an agent with others refuses to use it. A client may follow a change of its host name, and may take any name until it has met another member"),
    design(Area::Servers, "Reads without `stale` or `consistent`", "These reads are as current as `consistent` reads, because a leader that has been replaced does not answer them. This guarantee needs clocks whose speeds differ by less than 10%. Use `consistent` if a hypervisor may stop a machine's clocks"),
    design(Area::Servers, "`X-Consul-LastContact`, `max_stale`", "The value is the maximum age of the response, which includes everything that was committed before that time. Consul reports when the server last heard from the leader, even if the server has not caught up after a partition. After a start, the age is unknown and is reported as 9223372036854"),
    design(Area::Servers, "A list of KV entries above 64 MiB", "The response is 413. It advises you to read longer prefixes, or only the names with `?keys`"),
    design(Area::Servers, "Snapshots", "`causeway snapshot save`, `restore`, `inspect` and `/v1/snapshot` use Consul's archive format, but the state in the archive has Causeway's own format. Consul's tools can save, verify and restore these snapshots through Causeway's agents. A snapshot of Consul is rejected with an error that says so. Never restore a Causeway snapshot on a Consul server, because Consul 1.8.7 panics. A restore is atomic"),
    design(Area::Servers, "`limits.request_limits` (Consul 1.15)", "Each server counts the reads and writes that reach it. Every request above the limit gets 429. Consul returns 503 for requests that only the leader can handle"),
    design(Area::Servers, "`default_query_time`, `max_query_time`", "The settings of the agent that receives the request apply. Consul uses the servers' settings"),
    design(Area::Agents, "`watches`", "Watches run in the agent and with `causeway watch`. A reload leaves unchanged watches running, whereas Consul restarts each watch and runs its handler again. A running handler is killed when its watch ends. The `connect_*` types are rejected with a warning"),
    design(Area::Agents, "Checks", "Checks also support these keys of later Consul versions: `udp`, `h2ping`, `os_service` (through `systemctl`), `tcp_use_tls`, `tls_server_name` and `failures_before_warning`. TLS checks trust the system's CAs, `ca_file` and the file in `SSL_CERT_FILE`. Docker checks use `DOCKER_HOST` if it names a socket, and otherwise `/var/run/docker.sock`"),
    design(Area::Agents, "Health after a restart", "After a graceful restart of up to 15 seconds, a check keeps its last status, regardless of the status that it was registered with, and runs as soon as the agent starts. In Consul, the check is critical until it has run. If a service's token has been deleted, the agent uses its own token to report that the service fails. In Consul, that service stays passing"),
    design(Area::Agents, "`advertise_addr`", "If this key is unset and `bind_addr` is a wildcard, the agent advertises [the address from which it reaches its datacenter](addresses.md), and follows changes of it. Consul takes the only private address, and refuses to start if there are several"),
    design(Area::Agents, "`0.0.0.0`", "This wildcard listens on IPv4 only, whereas Consul's includes IPv6. Write `::` for both. Gossip, RPC and a gateway also listen on IPv6 if they advertise such an address"),
    design(Area::Agents, "`tls_skip_verify`", "The check accepts any certificate. It still fails if the server supports only versions before TLS 1.2, only RSA key exchange, or only CBC cipher suites"),
    design(Area::Agents, "`exec`", "As in Consul, remote execution is off unless an agent has `disable_remote_exec = false`. Anyone who may write KV entries and fire events can then run any command as the agent's user. An agent runs up to 16 jobs at a time, with up to 16 MiB of output each. A job is killed when its caller is gone, whereas Consul lets it continue"),
    design(Area::Agents, "`lock`, `debug`", "`lock` kills its child and all processes that the child started. `debug` collects no profiles from Causeway's agents, because pprof is specific to Go"),
    design(Area::Agents, "`keyring` (`/v1/operator/keyring`)", "The gossip key changes on one member of the datacenter after another, over encrypted connections. Any agent accepts the request, whereas Consul requires a server, and the list has no WAN pool. If members are missing, the list still shows what is known, whereas Consul returns 500. `Messages` and `Error` report the members that did not respond, and `Away` those that are down or have left. The command prints both and exits with 1. The relay factor is the number of other members through which an unresponsive member is contacted"),
    design(Area::Agents, "`keyring` and other datacenters", "Each datacenter has its own gossip keys, which the others must not learn. Changes, `-rotate` and lists with a token apply to the agent's datacenter, or to the one in `-datacenter` (`?dc=`). A list without a token covers all datacenters whose `exports` name `keyring`. `causeway federation rotate gossip` makes each datacenter generate a new key"),
    design(Area::Agents, "Certificates of other datacenters", "RPC and HTTPS reject a certificate of another datacenter, such as `client.dc1.consul` in dc2. Consul accepts any certificate from its CA. An agent with such a certificate logs the problem when it starts. Create the right one with `causeway tls cert create -client -dc dc2`"),
    design(Area::Agents, "Gossip keys", "Keys must have 16 or 32 bytes. Keys of 24 bytes (AES-192) are rejected"),
    design(Area::Agents, "`serf_lan_allowed_cidrs`", "The list applies to the source addresses of packets and connections. It does not apply to members that other members report"),
    design(Area::Agents, "Certificates", "The name in a certificate is verified on every connection, so `verify_server_hostname` has no effect. Clocks may differ by up to an hour"),
    design(Area::Agents, "`auto_encrypt`", "An agent finds the servers by gossip, proves that it knows the gossip key, and receives a certificate. The servers create a separate CA for these certificates, and store it in the Raft log and in snapshots. That CA is never trusted for a server or gateway. `auto_config` is rejected in favour of join tokens for machines"),
    design(Area::Dns, "Encryption", "Agents serve [DNS over TLS, HTTPS and QUIC](../dns.md), and can query recursors over TLS and HTTPS. Consul supports only unencrypted DNS"),
    design(Area::Dns, "An agent that is cut off", "The agent returns its last answer for names that it knows. For other names it returns SERVFAIL, as Consul does"),
    design(Area::Dns, "UDP clients outside `dns_config.udp_trusted`", "An answer is truncated if it is more than ten times as large as the query, if it exceeds 500 answers per second to one /24 or /56 network, if it is larger than 1232 bytes, or if the query has the type ANY. With a DNS cookie, only the limit of 1232 bytes applies. See `causeway reference dns`"),
    design(Area::Dns, "TCP", "An agent accepts 512 connections, and 128 from one public address. At either limit, it closes the connection that has been idle longest. The settings are `dns_config.tcp_max_connections`, `tcp_max_connections_per_client` and `tcp_idle_timeout`"),
    design(Area::Dns, "Negative answers", "A PTR query without an answer gets NXDOMAIN, whereas Consul returns SERVFAIL. A TXT or MX query for a service gets an empty answer with an SOA record"),
    design(Area::Http, "Web browsers", "Cross-origin requests are rejected unless `http_config.response_headers` has `Access-Control-Allow-Origin`. A browser's `Host` header must be an IP address, `localhost`, a name without a dot, or a name in `http_config.allowed_hosts`. Other clients may use any name"),
    design(Area::Http, "Configuration", "Causeway accepts what Consul 1.8 accepts. In addition, numbers and booleans may be strings, a string may replace a list of one element, repeated blocks such as `ports {} ports {}` are merged, keys in service definitions need no underscores, and files may begin with a byte order mark. Cloud auto-join (`provider=aws`) and CBC cipher suites are ignored with a warning. Address templates do not support `math`"),
    design(Area::Http, "Repeated keys", "In a file or a request, a key that has two different values is an error. Consul keeps one of them. Blocks and lists that HCL repeats add up"),
    design(Area::Http, "`validate`", "The command also reads the certificate files that exist, and validates services and checks as an agent would"),
    design(Area::Http, "HTTP parameters of later Consul versions", "An endpoint that does not support `filter`, `sameness-group`, `expanded` or `servicename` rejects the parameter with 400. An endpoint that does not support `dc` also rejects `peer`"),
    design(Area::Http, "`ports.https` without a certificate", "The agent logs a warning and does not open the port. Consul listens, and rejects every client"),
    design(Area::Http, "Features of later Consul versions", "Feature gates, exported services and imported services are empty lists. KV keys that Consul 1.22 rejects are written, with a warning in `X-Consul-KV-Warning`. DNS omits the `consul-version` metadata. Only packaged builds have a `BuildDate`. A check of the type `session` is stored, but its status does not follow the session"),
    design(Area::Http, "Blocking queries", "A query ends when the client closes its side of the connection, even if the client keeps reading (`nc -N`). Consul still responds"),
    design(Area::Http, "Blocking queries after a restore", "A client whose index is from before the restore gets the restored data immediately, with the index of the restore in `X-Consul-Index`. Consul wakes only the queries that are waiting, and gives them a lower index"),
    design(Area::Http, "HTTP/2", "HTTPS offers HTTP/2, with 250 streams per connection. For each connection that `limits.http_max_conns_per_client` allows, a client may have 20 requests and 512 KiB of request bodies in flight. Further requests get 429"),
    design(Area::Http, "`translate_wan_addrs`", "A service's address and port are translated together. Consul 1.8 may translate only one of the two"),
    design(Area::Http, "`/v1/agent/metrics`", "Metrics that both products have use Consul's names, such as `consul.raft.apply`, `consul.kvs.apply` and `consul.http.GET.v1.kv._`, but have no standard deviations. The other metrics are named `causeway_*`. `runtime.num_goroutines` counts tasks"),
    design(Area::Http, "Versions", "`agent/members` and `agent/self` report `1.8.7`, with Causeway's version as the revision. `DebugConfig` in `agent/self` lacks ten fields that describe Consul's internals, such as `ConsulRaft*` and `ConsulCoordinate*`. `agent/host` has values only on Linux"),
    design(Area::Http, "`?ns=`, `?partition=` and their headers", "Every request that could read or write data in a namespace or partition is rejected with Consul's error message. That includes transactions"),
    design(Area::Http, "`?cached`", "A cached response of `catalog/datacenters` is at most 3 s old. With `max-age=0`, any cached list is read from the servers again"),
    design(Area::Http, "Service mesh", "There is no service mesh. `catalog/connect`, `connect/intentions`, `discovery-chain` and `connect/ca/roots` respond as Consul does with an empty mesh, so that Consul's UI and clients work. The root certificate signs nothing. Changes are rejected with an error that names the feature. The `Connect` and `Proxy` fields of a service are accepted but not stored, with a notice in the header `X-Causeway-Notice` and in the log"),
    design(Area::Http, "Cluster peering", "Every linked datacenter acts as a peer, so `?peer=dc2`, `web.service.dc2.peer.consul` and `/v1/peerings` work. Use `causeway federation` to link datacenters"),
    design(Area::Http, "`Subsets`, `DefaultSubset`, `Redirect` and `Failover` of a `service-resolver`", "These fields apply to [DNS, `/v1/health/service` and connections](service-resolver.md#subsets-and-redirects) instead of proxies. Namespaces, partitions and sameness groups are rejected"),
    design(Area::Http, "Config entries of the mesh", "`service-defaults`, `proxy-defaults`, `service-intentions` and the other kinds are stored and returned without validation, and have no effect. A write says so in the header `X-Causeway-Notice`, in the output of `config write` and in the agent's log. The proxy settings of a `service-resolver` get the same notice"),
    design(Area::Commands, "Flags without effect", "Causeway rejects these flags, which Consul ignores: `-modify-index` without `-cas`; `kv put -session` without `-acquire` or `-release`; `kv get -separator` without `-keys`; and a remote `-datacenter` for `services register`, `services deregister`, `acl set-agent-token`, `catalog datacenters` and `watch -type event`"),
    design(Area::Access, "Rules without effect", "A new policy is [rejected](../access.md#write-rules) if a part of it would have no effect, and is stored with its keywords in lower case. Consul ignores unknown keywords"),
];

/// Differences that scripts show.
pub const DIFFERENCES: &[Difference] = &[
    general(
        Area::Http,
        "rpc-prefix",
        "An error message begins with `rpc error making call: `, once for each server that forwarded the request",
        "Every agent returns the message without a prefix",
        "Clients match the beginning of the message, as Patroni does with `Invalid Session TTL`. With Consul, that fails on client agents",
    ),
    general(
        Area::Http,
        "times",
        "Nodes, services, checks and KV entries have only the index of their last change",
        "They also have its time in `ModifyTime`, if the time is known. A check's `StatusTime` says when its status last changed",
        "Operators look for the cause of an outage by time",
    ),
    general(
        Area::Http,
        "json-reason",
        "Invalid JSON is rejected with the message of Go's decoder",
        "The message begins the same way, and continues with the text of Causeway's decoder",
        "The decoder's text only helps a person to find the mistake",
    ),
    row(
        Area::Http,
        "no-redirect",
        "A path with `//` or `..` is redirected (301) to a cleaned path, so such keys cannot be written. `/v1/kv` is also redirected",
        "The path is used as it is, so such keys are valid. `/v1/kv` is not an endpoint",
        "Many clients drop the body of a redirected PUT",
    ),
    row(
        Area::Http,
        "event-post",
        "Only PUT fires an event",
        "POST also fires an event",
        "Spring Cloud Consul uses POST",
    ),
    row(
        Area::Http,
        "raw-characters",
        "A request line may contain unencoded `<`, `>` and `\"`",
        "The response is 400 unless these characters are percent-encoded",
        "RFC 3986 requires the encoding, and client libraries apply it",
    ),
    row(
        Area::Http,
        "txn-newer-verbs",
        "Transactions support neither `get-or-empty` nor session operations",
        "Transactions support both, as in later Consul versions",
        "Current clients use them",
    ),
    general(
        Area::Dns,
        "glue-once",
        "The additional section repeats a record for each instance that it belongs to",
        "Each record appears once",
        "Repeated records waste space in a small packet",
    ),
    row(
        Area::Http,
        "definition-fields",
        "An unknown field in the `Definition` of a catalog's check is ignored",
        "The response is 400",
        "A misspelt field would leave the check without its address or its interval",
    ),
    row(
        Area::Http,
        "error-texts",
        "Some errors have an empty body, such as the 404 for an unknown path and the 400 for a path with unprintable characters",
        "The status is the same, and the body says what is wrong",
        "An error should say what to do",
    ),
    general(
        Area::Dns,
        "soa-owner",
        "Every negative answer has the SOA record of `consul.`",
        "The SOA record belongs to the zone that a resolver may forward, such as `service.consul.`, `node.dc2.consul.` or `0.0.10.in-addr.arpa.`",
        "BIND rejects an SOA record from above the zone that it forwards, and returns SERVFAIL",
    ),
    row(
        Area::Dns,
        "above-others",
        "`consul`, `service.consul`, `node.consul` and the names of datacenters get NXDOMAIN, although there are names below them",
        "These names get NOERROR without records",
        "A resolver that queries one label at a time stops at a name that does not exist (RFC 8020)",
    ),
    row(
        Area::Dns,
        "ns-below",
        "An NS query for any name below `consul.` returns the name servers of `consul.`",
        "The answer is NOERROR with only an SOA record",
        "A resolver that queries one label at a time mistakes these records for a refusal, or for the name servers of another zone",
    ),
    row(
        Area::Dns,
        "service-txt",
        "A TXT query for a service returns A records",
        "The answer is NOERROR with only an SOA record",
        "Resolvers drop records of a type that they did not query, or fail",
    ),
    row(
        Area::Dns,
        "dc-label",
        "`<name>.service.<dc>.dc.<domain>` is not supported",
        "The name resolves as it does without `.dc`",
        "Later Consul versions support it, and current clients use it",
    ),
    row(
        Area::Dns,
        "srv-host-glue",
        "If the target of an SRV record is a host name, Consul resolves it in its own domain or through a recursor, and adds the addresses",
        "The answer has only the SRV record, and the client resolves the target",
        "Each answer takes one lookup, and resolvers query the target anyway",
    ),
    row(
        Area::Dns,
        "recursor-tcp",
        "A recursor's truncated answer (TC) is passed on to a UDP client unchanged",
        "The agent repeats the query over TCP, and returns as much as the client accepts",
        "The client saves a query, and its size limit may be higher than the recursor's",
    ),
    row(
        Area::Http,
        "query-allow",
        "The `Allow` header of a 405 for a single prepared query omits OPTIONS",
        "The header includes OPTIONS, as it does for other endpoints",
        "The endpoint supports OPTIONS",
    ),
    row(
        Area::Dns,
        "cname-asked",
        "A CNAME query for a node whose address is a host name returns no record",
        "The query returns the CNAME record",
        "The record exists",
    ),
    row(
        Area::Dns,
        "ptr-miss",
        "The answer is SERVFAIL if no instance has the queried address and there are no recursors",
        "The answer is NXDOMAIN with an SOA record, as in later Consul versions",
        "An unknown address is not a failure of the server (hashicorp/consul#20413)",
    ),
    row(
        Area::Dns,
        "own-ttl",
        "Glue records and the targets of CNAME records have the TTL of the queried service",
        "Each record has the TTL of its own name",
        "A record's lifetime should not depend on the query that found it",
    ),
    row(
        Area::Agents,
        "check-tags",
        "A check keeps the tags that its service had when the check was registered",
        "A check shows the current tags of its service",
        "Clients that select checks by tag, such as fabio, would follow deleted tags",
    ),
    row(
        Area::Agents,
        "first-result",
        "The first result of a check sets its status, regardless of `success_before_passing` and `failures_before_critical`",
        "The thresholds apply from the first run",
        "A new instance should get no traffic until it has passed as often as its check requires",
    ),
    row(
        Area::Agents,
        "alias-itself",
        "An alias check without a service mirrors itself along with the other checks, so it stays critical forever",
        "The alias check mirrors only the other checks",
        "This is a bug in Consul 1.8.7",
    ),
    row(
        Area::Http,
        "partition-refused",
        "`?partition=` is ignored, and the request applies to the shared data",
        "The response is 400, with the message of later Consul versions",
        "Data for a partition must not be written where all clients can read it",
    ),
    row(
        Area::Http,
        "txn-hidden-get",
        "`get` in a transaction omits an object that the token may not read, and fails if that object is missing",
        "A key is omitted in both cases. For a node, service or check, the operation is denied in both",
        "The response must not reveal whether a hidden object exists",
    ),
    row(
        Area::Http,
        "txn-namespace",
        "A transaction ignores `?ns=`",
        "The response is 400, as it is for a single KV entry",
        "Data must not be written to another place silently",
    ),
    row(
        Area::Http,
        "ui-overview",
        "`/v1/internal/ui/catalog-overview` does not exist",
        "The endpoint exists, as in later Consul versions",
        "Current dashboards use it",
    ),
    row(
        Area::Commands,
        "cli-no-effect",
        "`config write` reports only that an entry of the mesh was written",
        "The command also warns that the entry has no effect",
        "An operator must not rely on an intention or a splitter that does nothing",
    ),
    row(
        Area::Commands,
        "cli-words",
        "File, socket and TLS errors have Go's messages",
        "These errors have the system's messages, with advice if there is any",
        "`dial tcp` does not say what to do",
    ),
    row(
        Area::Commands,
        "cli-reason",
        "`kv get` prints only a status code for an unknown datacenter",
        "The command also prints the agent's message",
        "The message names the cause",
    ),
    row(
        Area::Commands,
        "cli-cas-zero",
        "`kv put -cas -modify-index=0` is rejected",
        "The command writes the key if it does not exist, as the API does",
        "The command line has no other way to do that",
    ),
    row(
        Area::Commands,
        "cli-base64",
        "With invalid input, `kv put -base64` prints an error, writes an empty value and exits with 0",
        "The command prints an error, writes nothing and exits with 1",
        "A mistyped value must not empty a key",
    ),
    row(
        Area::Commands,
        "cli-ca",
        "An unreadable CA file is an error even without TLS",
        "The file is read only when it is needed",
        "A machine's environment variables may not suit every command",
    ),
    row(
        Area::Commands,
        "cli-config-read",
        "`config read` adds empty fields of the mesh",
        "The command prints the entry as it was written",
        "There is no mesh",
    ),
    row(
        Area::Commands,
        "cli-keyring",
        "`keyring` requires a server, and also lists the WAN pool",
        "The command works with any agent, and lists no WAN pool",
        "Gossip stays within a datacenter",
    ),
    row(
        Area::Commands,
        "cli-join-wan",
        "`join -wan` works on servers",
        "The command fails, and explains how to link datacenters",
        "Gateways link datacenters",
    ),
    row(
        Area::Commands,
        "cli-version",
        "`version` prints Consul's version",
        "The command prints Causeway's version, and the Consul version that it is compatible with",
        "Scripts should get the version of the program that is running",
    ),
    row(
        Area::Commands,
        "cli-gateway",
        "There are no gateway certificates",
        "`tls cert create -gateway` creates one",
        "A gateway must prove its role",
    ),
    row(
        Area::Http,
        "unusable-values",
        "A registration may have a port out of range, an address with a port, a URL as its address, two checks with one ID, or a check of two kinds",
        "The registration is refused with 400",
        "DNS would give a wrong answer or none, or a check would never run",
    ),
    row(
        Area::Http,
        "wan-members",
        "A client agent lists no WAN members",
        "A client agent lists the servers of all datacenters, as a server does",
        "Every agent should give the same response",
    ),
    general(
        Area::Agents,
        "agent-exit",
        "An agent that stops on SIGINT or SIGTERM without leaving exits with 1",
        "The agent exits with 0",
        "A supervisor treats 1 as a failure, and restarts the agent",
    ),
    general(
        Area::Agents,
        "validate-data-dir",
        "`validate` rejects a configuration without `data_dir`",
        "The command accepts it, and validates the rest",
        "A flag often sets the directory",
    ),
    general(
        Area::Commands,
        "kv-delete-all",
        "`kv delete -recurse` without a key deletes all keys",
        "The command fails",
        "A forgotten argument must not empty the store",
    ),
    general(
        Area::Http,
        "txn-check-type",
        "A check that a transaction sets has no `Type` unless the transaction names one",
        "The type is derived from the check's definition",
        "An agent sets the type in the same way",
    ),
    general(
        Area::Dns,
        "dns-empty",
        "An empty answer for a node has no additional records. An EDNS size below 512 is used as it is",
        "The answer has the node's metadata as additional TXT records. The size is at least 512",
        "RFC 6891, section 6.2.3, sets this minimum",
    ),
    general(
        Area::Access,
        "acl-hash",
        "The `Hash` of a token, policy or role is a Blake2b hash of its fields",
        "The `Hash` is a SHA-256 hash of the same fields, in Causeway's own order",
        "A hash only shows whether two items are equal, and hashes of the two products are never compared",
    ),
    general(
        Area::Access,
        "acl-refused-index",
        "For some reads, a 403 includes the index of the denied data",
        "A 403 has no index",
        "The index would reveal changes to clients that may not see them",
    ),
    row(
        Area::Access,
        "absent-policy",
        "Reading a policy that does not exist returns 403",
        "The response is 404, as in later Consul versions. The message still ends with `ACL not found`",
        "Current clients use the status to distinguish a missing policy from a denied request",
    ),
    row(
        Area::Access,
        "acl-legacy",
        "The ACL endpoints from before Consul 1.4 still work (`list`, `info`, `create`, `update`, `destroy`, `clone` and `rules/translate`)",
        "These endpoints return 410, as they do since Consul 1.11",
        "That version removed tokens with embedded rules",
    ),
    row(
        Area::Access,
        "acl-words",
        "An invalid rule or a missing service gets 500, with a Go structure as the message",
        "The message describes the problem, and the status is the same as without ACLs",
        "`{\"x\" {}}` does not say what to do",
    ),
    row(
        Area::Access,
        "login-words",
        "The error for a rejected JWT names Consul's libraries (`square/go-jose/jwt: …`). A malformed JWT or an unknown algorithm is reported as an unknown key",
        "The error omits the libraries, and names the malformed part or the rejected algorithm",
        "The holder of the token learns what to change",
    ),
    row(
        Area::Access,
        "login-algorithms",
        "An auth method with `JWTValidationPubKeys` or `JWKSURL` accepts every algorithm that its keys can verify, regardless of `JWTSupportedAlgs`",
        "The auth method accepts only the algorithms in `JWTSupportedAlgs`",
        "The setting must have an effect",
    ),
    row(
        Area::Access,
        "login-keys",
        "An auth method accepts P-521 keys (`ES512`), RSA keys below 2048 bits, and `http://` key URLs on any host. It follows redirects, and accepts tokens of any length",
        "Keys must be P-256, P-384, Ed25519, or RSA with 2048 to 8192 bits. URLs must use `https://`, unless they name the local machine. Redirects are not followed, and a token may have up to 64 KiB",
        "Keys that are fetched without encryption can be replaced in transit. Causeway's cryptography library does not support P-521",
    ),
    row(
        Area::Access,
        "login-leeways",
        "The leeways of an auth method must be integers, in nanoseconds",
        "A leeway may also be a duration, such as `\"90s\"`",
        "Consul's documentation describes them as durations",
    ),
    general(
        Area::Access,
        "permission",
        "A denied request gets `Permission denied`. Only registrations also name the missing permission",
        "The message names the token and the missing permission, as it does since Consul 1.12",
        "An operator needs both to fix the problem",
    ),
    row(
        Area::Access,
        "acl-event-code",
        "Firing an event without permission returns 500",
        "The response is 403, as for every other denied request",
        "Later Consul versions also return 403",
    ),
    general(
        Area::Http,
        "later-fields",
        "These are missing: secrets in lists of tokens; `MaxTokenTTL` and `TokenLocality` in lists of auth methods; the policy `global-read-only`; the datacenter of an agent's service; the primary datacenter and the build date in `agent/self`; the agent's version in a node's metadata; and the error that says that ACLs are not bootstrapped",
        "All of these exist. Only tokens that may write ACLs see the secrets",
        "Current clients read them",
    ),
];
