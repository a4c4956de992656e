//! The table of endpoints: methods, required right, handler and limits of each. The reference page
//! is generated from it.

use http::{HeaderMap, Method, StatusCode};

use crate::call::Handler;
use crate::message::failure::Failure;
use crate::message::methods::{
    DELETE, GET, GET_DELETE, GET_POST, GET_POST_DELETE, GET_PUT, GET_PUT_DELETE, Methods, POST, PUT,
};
use crate::message::params::Params;
use crate::message::reply::Reply;
use crate::message::{access, params};
use crate::v1::internal::{connect, link_status, reach, resolve, ui};
use crate::v1::operator::{autopilot, drain, keyring, moving, rotate};
use crate::v1::{
    acl, agent, catalog, changes, config, coordinate, event, federation, health, internal, kv,
    mesh, operator, primary, query, session, snapshot, status, txn, verdict, what_if,
};

/// Support of an endpoint for blocking queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockingMode {
    No,
    /// Until the index differs from `index`, at most `wait`.
    Index,
    /// Until the content hash differs from `hash`, at most `wait`.
    Hash,
}

/// The right that a request needs if access control is on: read for GET, write for all other
/// methods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Right {
    /// None, as in Consul.
    Open,
    /// Checked by the servers. The agent adds no data of its own.
    Servers,
    /// A valid token. The handler checks its rights, or filters the response by them.
    Known,
    /// To this agent (`agent`).
    Agent,
    /// To the servers and the federation (`operator`).
    Operator,
    /// As [`Self::Operator`]. While no server can say what the anonymous token may do, the default
    /// policy decides.
    Doctor,
    /// To this node (`node`).
    Node,
    /// To the gossip keys (`keyring`).
    Keyring,
    /// Full access (`acl:write`), checked before a snapshot to restore is received. The servers
    /// check saves and restores.
    Snapshot,
}

/// Size limit of a request's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyLimit {
    /// `limits.kv_max_value_size`.
    Kv,
    /// `limits.txn_max_req_len`.
    Txn,
    /// For snapshots, of which few are in flight at a time.
    Archive,
    /// For all other endpoints.
    Other,
}

/// One HTTP endpoint.
pub(crate) struct Endpoint {
    /// A path that ends in `/` also matches longer paths.
    pub(crate) path: &'static str,
    pub(crate) methods: Methods,
    /// Methods by the rest of the path (still escaped), where they depend on it; `None`: no such
    /// path.
    below: Option<fn(&str) -> Option<Methods>>,
    pub(super) right: Right,
    pub(super) handler: Handler,
    /// For the reference page.
    pub(super) doc: &'static str,
    /// Parameters beyond those that all reads have.
    pub(super) params: &'static [&'static str],
    /// Whether it reads from the servers, in the modes `default`, `consistent` and `stale`.
    pub(crate) modes: bool,
    pub(super) waits: BlockingMode,
    /// Whether it has namespaces in Consul Enterprise. A request for one is refused.
    pub(crate) spaced: bool,
    /// Whether a failed read has Consul's headers of a read.
    pub(super) fails_as_read: bool,
    /// Status codes beyond those that all endpoints have.
    pub(super) codes: &'static [u16],
    pub(super) body: BodyLimit,
    /// Whether it lists a whole table.
    pub(super) large: bool,
    /// Whether the response depends on the client, so that equal reads are not coalesced.
    alone: bool,
}

/// The endpoint that matches a path.
#[derive(Clone, Copy)]
pub(super) struct EndpointMatch<'a> {
    pub(super) endpoint: &'static Endpoint,
    /// Its row in [`TABLE`].
    pub(super) row: usize,
    /// The rest of the path, still escaped.
    pub(super) rest: &'a str,
}

impl Endpoint {
    const fn spaced(self) -> Self {
        Self {
            spaced: true,
            ..self
        }
    }

    /// Reads from the servers: modes and blocking queries.
    const fn reads(self) -> Self {
        Self {
            modes: true,
            waits: BlockingMode::Index,
            ..self
        }
    }

    /// [`Self::reads`] with Consul's headers on failures, too.
    const fn read(self) -> Self {
        Self {
            fails_as_read: true,
            ..self.reads()
        }
    }

    /// Reads from the servers without blocking queries.
    const fn modes(self) -> Self {
        Self {
            modes: true,
            ..self
        }
    }

    const fn hash(self) -> Self {
        Self {
            waits: BlockingMode::Hash,
            ..self
        }
    }

    /// Blocks on an index of this agent's own.
    const fn index(self) -> Self {
        Self {
            waits: BlockingMode::Index,
            ..self
        }
    }

    const fn params(self, params: &'static [&'static str]) -> Self {
        Self { params, ..self }
    }

    const fn codes(self, codes: &'static [u16]) -> Self {
        Self { codes, ..self }
    }

    const fn body(self, body: BodyLimit) -> Self {
        Self { body, ..self }
    }

    const fn large(self) -> Self {
        Self {
            large: true,
            ..self
        }
    }

    const fn alone(self) -> Self {
        Self {
            alone: true,
            ..self
        }
    }

    const fn below(self, methods: fn(&str) -> Option<Methods>) -> Self {
        Self {
            below: Some(methods),
            ..self
        }
    }

    /// Whether equal reads at the same time are coalesced into one.
    pub(super) fn coalesces(&self, method: &Method) -> bool {
        *method == Method::GET && self.modes && self.waits == BlockingMode::Index && !self.alone
    }

    /// Whether `discovery_max_stale` applies to it.
    pub(super) fn discovery(&self) -> bool {
        self.path.starts_with("/v1/catalog/") || self.path.starts_with("/v1/health/")
    }

    /// Methods of the path with this rest; `None`: no such path.
    fn methods(&self, rest: &str) -> Option<Methods> {
        self.below.map_or(Some(self.methods), |below| below(rest))
    }

    fn allow(&self, rest: &str) -> String {
        let mut text = "OPTIONS".to_owned();
        for method in self.methods(rest).unwrap_or_default() {
            text.push(',');
            text.push_str(method);
        }
        text
    }
}

impl EndpointMatch<'_> {
    /// Parses the query, with the names that later releases of Consul give parameters.
    pub(super) fn params(&self, query: &str) -> Params {
        if query.is_empty() {
            return Params::default();
        }
        let long = [
            ("namespace", "ns"),
            ("ap", "partition"),
            ("sg", "sameness-group"),
        ];
        let params = long
            .into_iter()
            .fold(Params::parse(query), |params, (name, to)| {
                params.renamed(name, to)
            });
        if self.endpoint.params.contains(&"dc") {
            params.renamed("datacenter", "dc").with_peer()
        } else {
            params
        }
    }

    /// Checks method, parameters and headers, which need neither token nor body. `Some`: the
    /// response, which needs neither as well.
    pub(super) fn check(
        &self,
        method: &Method,
        params: &Params,
        headers: &HeaderMap,
    ) -> Result<Option<Reply>, Failure> {
        let Endpoint {
            path,
            params: own,
            spaced,
            ..
        } = self.endpoint;
        if *method == Method::OPTIONS {
            return Ok(Some(
                Reply::empty().header(http::header::ALLOW, &self.endpoint.allow(self.rest)),
            ));
        }
        // A malformed token is refused before anything else.
        params::token(params, headers)?;
        if !self
            .endpoint
            .methods(self.rest)
            .unwrap_or_default()
            .contains(&method.as_str())
        {
            return Err(Failure {
                allow: Some(self.endpoint.allow(self.rest)),
                ..Failure::new(
                    StatusCode::METHOD_NOT_ALLOWED,
                    format!("method {method} not allowed"),
                )
            });
        }
        if *spaced {
            access::no_namespace(params, headers)?;
        }
        access::known_parameters(path, own, params)?;
        Ok(None)
    }
}

/// Spring fires events with POST; Consul takes only PUT.
const PUT_POST: Methods = &["PUT", "POST"];
const KEYRING: Methods = &["GET", "POST", "PUT", "DELETE"];
const ANY: Methods = &["GET", "PUT", "POST", "DELETE"];

const fn row(
    path: &'static str,
    methods: Methods,
    right: Right,
    handler: Handler,
    doc: &'static str,
) -> Endpoint {
    Endpoint {
        path,
        methods,
        below: None,
        right,
        handler,
        doc,
        params: &[],
        modes: false,
        waits: BlockingMode::No,
        spaced: false,
        fails_as_read: false,
        codes: &[],
        body: BodyLimit::Other,
        large: false,
        alone: false,
    }
}

/// A handler that asks a server or waits.
macro_rules! later {
    ($answer:path) => {
        Handler::Later(|call| Box::pin($answer(call)))
    };
}

/// Every endpoint, sorted by path.
#[rustfmt::skip]
pub(crate) const TABLE: &[Endpoint] = &[
    row("/", GET, Right::Open, Handler::Now(|_| Ok(Reply::text("Consul Agent"))), "The text `Consul Agent`."),
    row("/v1/acl/", ANY, Right::Servers, later!(acl::answer), "Access control: tokens, policies, roles, auth methods, binding rules, `bootstrap`, `login`, `logout`, `replication`, `primary` (as `PUT /v1/federation/primary`). 401 `ACL support disabled` where it is off. Endpoints of Consul before 1.4 answer 410.").below(acl::path::methods).params(&["accept-loss", "accept-source", "accept-split", "authmethod", "dc", "expanded", "force", "policy", "role", "servicename", "to", "verbatim"]).modes().codes(&[401, 404, 409, 410]),
    row("/v1/acl/templated-policies", GET, Right::Known, Handler::Now(acl::templates::list), "Templated policies, by name.").codes(&[401]),
    row("/v1/acl/templated-policy/name/", GET, Right::Known, Handler::Now(acl::templates::one), "A templated policy.").codes(&[401]),
    row("/v1/acl/templated-policy/preview/", POST, Right::Known, Handler::Now(acl::templates::preview), "The policy that a templated one gives with the `Name` of the body.").codes(&[401]),
    row("/v1/agent/check/deregister/", PUT, Right::Known, later!(agent::checks::deregister), "Removes a check of this agent.").spaced().codes(&[500]),
    row("/v1/agent/check/fail/", PUT, Right::Known, later!(agent::checks::fail), "Sets a TTL check to `critical`.").params(&["note"]).spaced().codes(&[404, 500]),
    row("/v1/agent/check/pass/", PUT, Right::Known, later!(agent::checks::pass), "Sets a TTL check to `passing`.").params(&["note"]).spaced().codes(&[404, 500]),
    row("/v1/agent/check/register", PUT, Right::Known, later!(agent::checks::register), "Adds a check to this node, or to the service that `ServiceID` names.").spaced(),
    row("/v1/agent/check/run/", PUT, Right::Known, later!(agent::checks::run), "Runs a check of this agent now, and gives the `Status` and `Output` of this run. 400 if it is not one that the agent runs, as with a TTL.").spaced().codes(&[404, 500]),
    row("/v1/agent/check/update/", PUT, Right::Known, later!(agent::checks::update), "Sets the `Status` and `Output` of a TTL check.").spaced().codes(&[404, 500]),
    row("/v1/agent/check/warn/", PUT, Right::Known, later!(agent::checks::warn), "Sets a TTL check to `warning`.").params(&["note"]).spaced().codes(&[404, 500]),
    row("/v1/agent/checks", GET, Right::Known, Handler::Now(agent::checks::list), "Checks of this agent, by ID.").params(&["filter"]).spaced(),
    row("/v1/agent/connect/authorize", POST, Right::Known, later!(mesh::refuse), "Service mesh: refused."),
    row("/v1/agent/connect/ca/leaf/", GET, Right::Known, later!(mesh::refuse), "Service mesh: refused."),
    row("/v1/agent/connect/ca/roots", GET, Right::Open, later!(mesh::roots), "Service mesh: a root certificate that signs nothing.").reads(),
    row("/v1/agent/force-leave/", PUT, Right::Operator, later!(agent::members::force_leave), "Marks a failed member as left; `prune` forgets it.").params(&["prune", "wan"]),
    row("/v1/agent/health/service/id/", GET, Right::Known, Handler::Now(agent::health::by_id), "Health of a service of this agent. The code is 200 for passing, 429 for warning, 503 for critical.").params(&["format"]).spaced().codes(&[404, 429, 503]),
    row("/v1/agent/health/service/name/", GET, Right::Known, Handler::Now(agent::health::by_name), "Health of all instances of a service on this agent. The code is that of the worst.").params(&["format"]).spaced().codes(&[404, 429, 503]),
    row("/v1/agent/host", GET, Right::Operator, later!(agent::host::show), "The machine: memory, CPUs, disk."),
    row("/v1/agent/join/", PUT, Right::Agent, later!(agent::members::join), "Joins the member at this address.").params(&["wan"]),
    row("/v1/agent/leave", PUT, Right::Agent, later!(agent::node::leave), "Leaves the datacenter and stops the agent."),
    row("/v1/agent/maintenance", PUT, Right::Node, later!(agent::node::maintenance), "Puts the node into maintenance, or ends that.").params(&["enable", "reason"]),
    row("/v1/agent/members", GET, Right::Known, later!(agent::members::list), "Members of the datacenter, as gossip knows them.").params(&["wan", "segment", "filter"]),
    row("/v1/agent/metrics", GET, Right::Agent, Handler::Now(agent::metrics::show), "Metrics of the last ten seconds; with `format=prometheus` totals since the start.").params(&["format"]),
    row("/v1/agent/metrics/stream", GET, Right::Agent, Handler::Now(agent::metrics::stream), "The metrics of each interval of ten seconds, a JSON object a line."),
    row("/v1/agent/monitor", GET, Right::Agent, Handler::Now(agent::monitor::follow), "Follows the log, a line each.").params(&["loglevel", "logjson"]),
    row("/v1/agent/reload", PUT, Right::Agent, later!(agent::node::reload), "Reloads the configuration. 500 and the reason if it is invalid; nothing changes then.").codes(&[500]),
    row("/v1/agent/self", GET, Right::Agent, later!(agent::node::this), "This agent: `Config`, `DebugConfig`, `Coord`, `Member`, `Stats`, `Meta`."),
    row("/v1/agent/service/", GET, Right::Known, later!(agent::services::one), "A service of this agent, with its `ContentHash`.").params(&["hash", "wait"]).spaced().hash().codes(&[404]),
    row("/v1/agent/service/deregister/", PUT, Right::Known, later!(agent::services::deregister), "Removes a service of this agent with its checks.").spaced(),
    row("/v1/agent/service/maintenance/", PUT, Right::Known, later!(agent::services::maintenance), "Puts a service into maintenance, or ends that.").params(&["enable", "reason"]).spaced().codes(&[404]),
    row("/v1/agent/service/register", PUT, Right::Known, later!(agent::services::register), "Adds a service to this agent, with its checks.").params(&["replace-existing-checks"]).spaced(),
    row("/v1/agent/services", GET, Right::Known, Handler::Now(agent::services::list), "Services of this agent, by ID.").params(&["filter"]).spaced(),
    row("/v1/agent/token/", PUT, Right::Agent, later!(acl::agent_token), "Sets a token that the agent uses: `default`, `agent`, `agent_master` (`agent_recovery`), `replication`, `dns`, `config_file_service_registration`.").codes(&[401, 404]),
    row("/v1/agent/version", GET, Right::Agent, Handler::Now(agent::node::version), "Version and revision of this agent."),
    row("/v1/catalog/connect/", GET, Right::Known, later!(mesh::nothing), "Service mesh: no proxies.").params(&["dc", "filter", "near", "node-meta", "tag"]).spaced().read(),
    row("/v1/catalog/datacenters", GET, Right::Open, later!(catalog::datacenters), "All known datacenters, the nearest first.").params(&["cached"]),
    row("/v1/catalog/deregister", PUT, Right::Servers, later!(catalog::deregister), "Removes a node, service or check from the catalog.").params(&["dc"]).spaced(),
    row("/v1/catalog/gateway-services/", GET, Right::Known, later!(mesh::nothing), "Service mesh: no gateways.").params(&["dc"]).spaced().read(),
    row("/v1/catalog/node-services/", GET, Right::Servers, later!(catalog::node_services), "A node with its services, as a list.").params(&["dc", "filter"]).spaced().read(),
    row("/v1/catalog/node/", GET, Right::Servers, later!(catalog::node), "A node with its services, by ID.").params(&["dc", "filter"]).spaced().read(),
    row("/v1/catalog/nodes", GET, Right::Servers, later!(catalog::nodes), "All nodes.").params(&["dc", "near", "node-meta", "filter"]).read().large(),
    row("/v1/catalog/register", PUT, Right::Servers, later!(catalog::register), "Adds a node, service or checks to the catalog. With `verbatim`, as for a copy, it accepts addresses and ports that lookups cannot use.").params(&["dc", "verbatim"]).spaced(),
    row("/v1/catalog/service/", GET, Right::Servers, later!(catalog::service), "Instances of a service.").params(&["dc", "tag", "near", "node-meta", "filter"]).spaced().read(),
    row("/v1/catalog/services", GET, Right::Servers, later!(catalog::services), "Names of services with their tags. Without `dc`, it includes those that a `service-resolver` keeps `Listed`. A filter selects by the fields of `catalog/service`.").params(&["dc", "node-meta", "cached", "filter"]).spaced().read().large(),
    row("/v1/changes", GET, Right::Servers, later!(changes::list), "Recent changes, oldest first; `index`: only later ones. `kind` is `health`, `registration`, `key`, `leader`, `acl`, `config` or `drain`, or `link` alone: its index is that of the gateway which answers. Without `kind`, the first four kinds are listed, and `all` adds the next three. `limit` keeps the newest. Changes up to the index `CompleteAfter` may be missing. With `acl:read`, each change has its `Author`.").params(&["dc", "kind", "all", "limit"]).spaced().read(),
    row("/v1/config", PUT, Right::Servers, later!(config::write), "Writes a config entry.").params(&["dc", "cas"]).spaced(),
    row("/v1/config/", GET_DELETE, Right::Servers, later!(config::one), "A config entry, or all of a kind without a name; DELETE removes one.").params(&["dc", "cas"]).spaced().reads().codes(&[404]),
    row("/v1/connect/ca/configuration", GET_PUT, Right::Operator, later!(mesh::refuse), "Service mesh: refused.").params(&["dc"]),
    row("/v1/connect/ca/roots", GET, Right::Open, later!(mesh::roots), "Service mesh: a root certificate that signs nothing.").params(&["dc"]).reads(),
    row("/v1/connect/intentions", GET_POST, Right::Known, later!(mesh::intentions), "Service mesh: no intentions; POST is refused.").params(&["dc", "filter"]).spaced().reads(),
    row("/v1/connect/intentions/", GET_PUT_DELETE, Right::Known, later!(mesh::intention), "Service mesh: `match` finds no intention, `check` the default of access control; changes are refused.").params(&["by", "dc", "destination", "name", "source"]).spaced().codes(&[404]),
    row("/v1/coordinate/datacenters", GET, Right::Open, later!(coordinate::datacenters), "Network coordinates of all datacenters, from round trips between their gateways.").codes(&[401]),
    row("/v1/coordinate/node/", GET, Right::Servers, later!(coordinate::node), "Network coordinates of a node.").params(&["dc", "segment"]).read().codes(&[401, 404]),
    row("/v1/coordinate/nodes", GET, Right::Servers, later!(coordinate::nodes), "Network coordinates of all nodes.").params(&["dc", "segment"]).read().codes(&[401]).large(),
    row("/v1/coordinate/update", PUT, Right::Servers, later!(coordinate::update), "Sets the coordinates of a node without an agent.").params(&["dc"]).codes(&[401]),
    row("/v1/discovery-chain/", GET, Right::Known, later!(mesh::chain), "Service mesh: the service itself.").params(&["compile-dc", "dc"]).spaced().read(),
    row("/v1/event/fire/", PUT_POST, Right::Known, later!(event::fire), "Fires a user event; the body is its payload.").params(&["dc", "node", "service", "tag"]),
    row("/v1/event/list", GET, Right::Known, later!(event::list), "The last 256 user events that this agent received. The index is that of the last one.").params(&["name", "index", "wait"]).index(),
    row("/v1/exported-services", GET, Right::Known, later!(mesh::nothing), "Service mesh: no exported services. `exports` of the configuration says what other datacenters may read.").params(&["dc"]).reads(),
    row("/v1/federation/doctor/", GET, Right::Doctor, later!(federation::doctor), "Checks what links to other datacenters need, at each end.").codes(&[404]),
    row("/v1/federation/gateway/remove/", PUT, Right::Operator, later!(federation::remove_gateway), "Removes a gateway of this datacenter that is gone, in every datacenter.").codes(&[404]),
    row("/v1/federation/machine-tokens", GET_PUT_DELETE, Right::Servers, later!(federation::machine_tokens::answer), "The join tokens for this datacenter's machines. PUT creates one (`Node`, `Services`, `Expires`, `Addresses`). DELETE revokes that with `id`, also in another datacenter. With `all`, it revokes all, replaces the CA for `auto_encrypt`, and deletes the ACL tokens of joined machines that are not running. With `lock-out` and a machine's name, it ends that machine's tokens and certificates, for `causeway federation lock-out`.").params(&["all", "dc", "id", "lock-out"]).codes(&[404]),
    row("/v1/federation/primary", GET_PUT, Right::Servers, later!(primary::answer), "The primary as each datacenter knows it, and the writes that this datacenter lost when another one was promoted. PUT promotes `to`; with `force`, without the current primary. 409 lists the writes that would be lost, unless `accept-loss` is given. `accept-split` promotes although others will not follow. `accept-source`, in place of `to`, makes the replicas that hold follow this datacenter.").params(&["accept-loss", "accept-source", "accept-split", "dc", "force", "to"]).codes(&[409]),
    row("/v1/federation/readmit/", PUT, Right::Operator, later!(federation::readmit), "Readmits a datacenter that was removed. Certificates issued before are refused; `old-certificates` accepts them again, also later. Needs `acl:write`, too.").params(&["old-certificates"]).codes(&[404]),
    row("/v1/federation/remove/", PUT, Right::Operator, later!(federation::remove), "Removes a datacenter from the federation, everywhere, which needs the CA key. With `local`, a gateway without that key removes it for itself only. The current primary needs `force`.").params(&["force", "local"]).codes(&[404]),
    row("/v1/federation/sites", GET, Right::Operator, later!(federation::datacenters), "Datacenters that this gateway knows.").codes(&[404]),
    row("/v1/federation/token", PUT, Right::Operator, later!(federation::token), "Creates a join token. Needs `acl:write`, too; for another datacenter, in the primary one.").codes(&[404]),
    row("/v1/health/checks/", GET, Right::Servers, later!(health::checks), "Checks of a service.").params(&["dc", "near", "node-meta", "filter"]).spaced().read(),
    row("/v1/health/connect/", GET, Right::Known, later!(mesh::nothing), "Service mesh: no proxies.").params(&["dc", "filter", "near", "node-meta", "passing", "tag"]).spaced().read(),
    row("/v1/health/ingress/", GET, Right::Known, later!(mesh::nothing), "Service mesh: no gateways.").params(&["dc", "filter", "near", "node-meta", "passing", "tag"]).spaced().read(),
    row("/v1/health/node/", GET, Right::Servers, later!(health::node), "Checks of a node.").params(&["dc", "filter"]).spaced().read(),
    row("/v1/health/service/", GET, Right::Servers, later!(health::service), "Instances of a service with their checks. The service's `service-resolver` applies: its redirect, its default subset or the one in `subset`, and its failover. `subset=*` ignores that entry.").params(&["dc", "subset", "tag", "near", "node-meta", "passing", "filter"]).spaced().read(),
    row("/v1/health/services", GET, Right::Servers, later!(ui::services), "Services with their tags and nodes, and counts of instances, and of checks by status. `ModifyTime`: when the registration of an instance changed last. With `brief`, only the numbers of instances by health.").params(&["brief", "dc", "filter"]).spaced().read().large(),
    row("/v1/health/state/", GET, Right::Servers, later!(health::state), "Checks in a state; `any` for all.").params(&["dc", "near", "node-meta", "filter"]).spaced().read().large(),
    row("/v1/health/verdict", GET, Right::Servers, later!(verdict::answer), "The state and the findings of every datacenter, or of `dc`. `checks` adds the checks that are not passing. `failovers` adds notes on the obstacles to failovers that seem intended.").params(&["checks", "dc", "failovers"]),
    row("/v1/imported-services", GET, Right::Known, later!(mesh::nothing), "Service mesh: no imported services.").params(&["dc"]).reads(),
    row("/v1/internal/acl/authorize", POST, Right::Known, later!(acl::authorize), "Rights of the token here or in `dc`: a list of `Resource`, `Access` and `Segment`, each answered with `Allow`.").params(&["dc"]).codes(&[401]),
    row("/v1/internal/connect/", POST, Right::Known, later!(connect::rehearse), "Opens and closes one connection from this machine to a service in `dc`, as `causeway federation what-if -connect` does. Needs `operator:read`, and the right to read the service and its nodes.").params(&["dc", "subset"]),
    row("/v1/internal/elsewhere", GET, Right::Known, later!(internal::elsewhere), "Services that another datacenter answers for now: those of config entries of kind `service-resolver`, and those that this agent was asked for lately. Of those that nobody asked for, 32 at most are looked for at other datacenters; the header `X-Causeway-Unasked` counts the others."),
    row("/v1/internal/exports", GET, Right::Operator, later!(internal::exports), "Rights of other datacenters in this one. `pending` adds the changes that only some servers have in their files.").params(&["pending"]),
    row("/v1/internal/federation", GET, Right::Operator, later!(link_status::federation), "Status of each link of the gateway, with the reason; of a gateway of `dc`, where that datacenter grants `status`. `changes` adds so many of the last changes of how other datacenters were reached, of a day at most.").params(&["changes", "dc"]).reads(),
    row("/v1/internal/federation-state/", GET, Right::Operator, Handler::Now(ui::federation_state), "State of Consul's mesh gateways: none.").codes(&[404]),
    row("/v1/internal/federation-states", GET, Right::Operator, Handler::Now(ui::federation_states), "States of Consul's mesh gateways: none."),
    row("/v1/internal/federation-states/mesh-gateways", GET, Right::Operator, Handler::Now(ui::mesh_gateways), "Consul's mesh gateways: none."),
    row("/v1/internal/reach", GET, Right::Operator, Handler::Now(reach::list), "Services of other datacenters that programs of this machine connect to."),
    row("/v1/internal/readers/", GET, Right::Operator, later!(internal::readers), "Other datacenters that read a service, now or in the last 10 minutes.").params(&["dc"]),
    row("/v1/internal/rehearsal/", GET, Right::Operator, later!(what_if::rehearsal), "The connections that `causeway federation what-if -connect` tries for the loss of a datacenter, or without a name for all failovers of this one."),
    row("/v1/internal/replication", GET, Right::Servers, later!(internal::replication), "Key prefixes replicated from other datacenters, with their lag."),
    row("/v1/internal/resolve/", GET, Right::Operator, later!(resolve::explain), "The rules, targets and instances behind the name of a service, as `causeway resolve` prints them.").params(&["dc", "subset", "tag", "node-meta", "passing", "filter"]),
    row("/v1/internal/service-virtual-ip", PUT, Right::Known, later!(mesh::refuse), "Service mesh: refused."),
    row("/v1/internal/ui/catalog-overview", GET, Right::Servers, later!(ui::overview), "Counts of nodes, services and checks by health, for a UI.").params(&["dc"]).large(),
    row("/v1/internal/ui/gateway-intentions/", GET, Right::Known, later!(mesh::nothing), "Service mesh: no intentions.").params(&["dc"]).spaced().read(),
    row("/v1/internal/ui/gateway-services-nodes/", GET, Right::Known, later!(mesh::nothing), "Service mesh: no gateways.").params(&["dc"]).spaced().read(),
    row("/v1/internal/ui/node/", GET, Right::Servers, later!(ui::node), "A node with services and checks, for a UI.").params(&["dc"]).spaced().read(),
    row("/v1/internal/ui/nodes", GET, Right::Servers, later!(ui::nodes), "All nodes with services and checks, for a UI.").params(&["dc", "filter"]).spaced().read().large(),
    row("/v1/internal/ui/service-topology/", GET, Right::Known, later!(mesh::topology), "Service mesh: no upstreams or downstreams.").params(&["dc", "kind"]).spaced().read(),
    row("/v1/internal/ui/services", GET, Right::Servers, later!(ui::services), "Services with counts by health, for a UI.").params(&["dc", "filter"]).spaced().read().large(),
    row("/v1/internal/what-if/", GET, Right::Operator, later!(what_if::forecast), "The consequences of the loss or the drain of a datacenter, as `causeway federation what-if` prints them, and the warnings of `causeway federation drain`. `service` limits the moves and the warnings to one service.").params(&["service"]),
    row("/v1/kv/", GET_PUT_DELETE, Right::Servers, later!(kv::entry), "A key; with `recurse` or `keys` those below it. PUT writes, DELETE removes; the answer is `true` if that was done.").params(&["dc", "recurse", "keys", "separator", "raw", "flags", "cas", "acquire", "release"]).spaced().reads().codes(&[404, 413]).body(BodyLimit::Kv),
    row("/v1/operator/autopilot/configuration", GET_PUT, Right::Servers, later!(autopilot::configuration), "Configuration of autopilot; PUT changes it.").params(&["dc", "cas"]).reads(),
    row("/v1/operator/autopilot/health", GET, Right::Servers, later!(autopilot::health), "Health of each server; 429 where one is unhealthy.").params(&["dc"]).codes(&[429]),
    row("/v1/operator/autopilot/state", GET, Right::Servers, later!(autopilot::state), "Health of each server, with roles and times.").params(&["dc"]),
    row("/v1/operator/drain", GET_PUT_DELETE, Right::Servers, later!(drain::drain), "The drains that one datacenter follows. PUT starts or replaces one (`Datacenter`, `Duration`, `Service`, `Reason`, `KeepPercent`). DELETE ends that of `drained` and `service`, and answers `false` if there was none. Status 202: there is no leader, and the servers hold the change in memory.").params(&["dc", "drained", "service"]),
    row("/v1/operator/feature-level", GET_PUT, Right::Servers, later!(autopilot::feature_level), "Feature level of the datacenter and of each server; PUT raises it, to `level` or to the highest that all know.").params(&["dc", "level"]),
    row("/v1/operator/feature/", GET_PUT, Right::Operator, Handler::Now(operator::feature), "A feature gate of Consul 2: there is none.").params(&["dc"]).codes(&[404]),
    row("/v1/operator/features", GET, Right::Operator, Handler::Now(operator::features), "Feature gates of Consul 2: none.").params(&["dc"]),
    row("/v1/operator/jobs", GET, Right::Operator, Handler::Now(operator::jobs), "Background jobs of this agent: state, runs, last error, queue and its limit."),
    row("/v1/operator/keyring", KEYRING, Right::Keyring, later!(keyring::keyring), "Gossip keys of all datacenters, or of `dc`; POST installs a key, PUT makes it the primary one, DELETE removes it.").params(&["dc", "local-only", "relay-factor"]),
    row("/v1/operator/move", GET_PUT, Right::Servers, later!(moving::moving), "The move of this datacenter from Consul. PUT takes the `Action` `start` (with `Addresses`, `Token`, `ServerName`, and `CA`, `Cert` and `Key` in PEM), `finish` or `abort` (with `Force`)."),
    row("/v1/operator/raft/configuration", GET, Right::Operator, later!(operator::raft_configuration), "Servers in the Raft configuration.").params(&["dc", "stale"]),
    row("/v1/operator/raft/peer", DELETE, Right::Servers, later!(operator::remove_peer), "Removes a server from the Raft configuration.").params(&["dc", "id", "address"]),
    row("/v1/operator/raft/transfer-leader", POST, Right::Servers, later!(operator::transfer_leader), "Transfers leadership to another server.").params(&["id"]),
    row("/v1/operator/rotate/", PUT, Right::Known, later!(rotate::rotate), "New secrets for the datacenter `dc`: `gossip` makes a gossip key there and removes the others, and does not give it to the member `without` if the servers run 0.7.0; `secrets` and `authority` are for `causeway federation rotate`. 500 and the members that failed if one did; 409 if they say what to do by hand.").params(&["dc", "without"]).codes(&[404, 409, 500]),
    row("/v1/operator/usage", GET, Right::Servers, later!(operator::usage), "Counts of nodes, services and instances.").params(&["dc", "global"]),
    row("/v1/peering/", GET_POST_DELETE, Right::Operator, later!(federation::peering), "A linked datacenter in the form of Consul's cluster peering. Links are made by `causeway federation`.").codes(&[404]),
    row("/v1/peerings", GET, Right::Operator, later!(federation::peerings), "Linked datacenters in the form of Consul's cluster peering."),
    row("/v1/query", GET_POST, Right::Servers, later!(query::all), "All prepared queries; POST creates one.").params(&["dc"]).reads().large(),
    row("/v1/query/", GET_PUT_DELETE, Right::Servers, later!(query::one), "A prepared query; `/execute` runs it, `/explain` shows it after templates; PUT changes it, DELETE removes it.").params(&["dc", "limit", "near"]).reads().codes(&[404]).alone(),
    row("/v1/session/create", PUT, Right::Servers, later!(session::create), "Creates a session.").params(&["dc"]).spaced(),
    row("/v1/session/destroy/", PUT, Right::Servers, later!(session::destroy), "Destroys a session.").params(&["dc"]).spaced(),
    row("/v1/session/info/", GET, Right::Servers, later!(session::info), "A session.").params(&["dc"]).spaced().read(),
    row("/v1/session/list", GET, Right::Servers, later!(session::list), "All sessions.").params(&["dc"]).spaced().read().large(),
    row("/v1/session/node/", GET, Right::Servers, later!(session::node), "Sessions of a node.").params(&["dc"]).spaced().read(),
    row("/v1/session/renew/", PUT, Right::Servers, later!(session::renew), "Renews the TTL of a session.").params(&["dc"]).spaced().codes(&[404]),
    row("/v1/snapshot", GET_PUT, Right::Snapshot, later!(snapshot::snapshot), "An archive of the whole state; PUT restores one, whole or not at all. `summary` returns what changed. `force` lets another cluster's snapshot replace the data of a datacenter that belongs to a federation.").params(&["dc", "force", "summary"]).modes().codes(&[413]).body(BodyLimit::Archive),
    row("/v1/snapshot/dry-run", PUT, Right::Snapshot, later!(snapshot::dry_run), "The changes that a restore of the archive in the body would make.").params(&["dc", "force"]).codes(&[413]).body(BodyLimit::Archive),
    row("/v1/status/health", GET, Right::Open, later!(status::health), "For an HTTP check of this process: 503 without a leader, and 429 while its certificates need an operator.").codes(&[429, 503]),
    row("/v1/status/leader", GET, Right::Open, later!(status::leader), "Address of the leader.").params(&["dc"]),
    row("/v1/status/peers", GET, Right::Open, later!(status::peers), "Addresses of the servers.").params(&["dc"]),
    row("/v1/txn", PUT, Right::Servers, later!(txn::apply), "Applies up to 128 operations on keys, nodes, services and checks, all or none; 409 and the errors if none.").params(&["dc"]).spaced().modes().codes(&[409, 413]).body(BodyLimit::Txn),
];

/// The endpoint of a path. The longest match wins.
pub(super) fn find(path: &str) -> Option<EndpointMatch<'_>> {
    // The table is sorted, so that the longest prefix of a path is the last one before it.
    let before = TABLE.partition_point(|endpoint| endpoint.path <= path);
    let found = TABLE
        .iter()
        .enumerate()
        .take(before)
        .rev()
        .find_map(|(row, endpoint)| {
            let rest = path.strip_prefix(endpoint.path)?;
            let longer = endpoint.path.ends_with('/') && endpoint.path.len() > 1;
            (rest.is_empty() || longer).then_some(EndpointMatch {
                endpoint,
                row,
                rest,
            })
        });
    found.filter(|found| found.endpoint.methods(found.rest).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_find_their_rows() {
        assert!(TABLE.windows(2).all(|w| w[0].path < w[1].path));
        for (path, expected) in [
            ("/", Some(("/", ""))),
            ("/v1/kv/a/b", Some(("/v1/kv/", "a/b"))),
            ("/v1/kv/", Some(("/v1/kv/", ""))),
            (
                "/v1/agent/service/register",
                Some(("/v1/agent/service/register", "")),
            ),
            ("/v1/agent/service/web", Some(("/v1/agent/service/", "web"))),
            (
                "/v1/agent/service/deregister/web",
                Some(("/v1/agent/service/deregister/", "web")),
            ),
            ("/v1/acl/tokens", Some(("/v1/acl/", "tokens"))),
            ("/v1/acl/nope", None),
            ("/v1/agent/selfx", None),
            ("/v1/foo", None),
            ("/foo", None),
            ("", None),
        ] {
            let found = find(path);
            assert_eq!(
                found.map(|found| (found.endpoint.path, found.rest)),
                expected,
                "{path}"
            );
            assert!(found.is_none_or(|found| TABLE[found.row].path == found.endpoint.path));
        }
    }

    fn check(method: Method, path: &str, query: &str) -> Result<Option<Reply>, Failure> {
        let found = find(path).unwrap();
        found.check(&method, &found.params(query), &HeaderMap::new())
    }

    #[test]
    fn methods() {
        assert!(check(Method::PUT, "/v1/kv/a", "").unwrap().is_none());
        let failure = check(Method::POST, "/v1/kv/a", "").unwrap_err();
        assert_eq!(
            (failure.code.as_u16(), failure.text.as_str()),
            (405, "method POST not allowed")
        );
        assert_eq!(failure.allow.as_deref(), Some("OPTIONS,GET,PUT,DELETE"));
        let options = check(Method::OPTIONS, "/v1/kv/a", "").unwrap().unwrap();
        assert_eq!(options.headers["allow"], "OPTIONS,GET,PUT,DELETE");
    }

    #[test]
    fn parameters_that_would_change_the_answer_are_not_ignored() {
        for (path, query, refused) in [
            ("/v1/health/service/web", "filter=a&_=17&near=n", None),
            ("/v1/catalog/nodes", "peer=other", None),
            ("/v1/catalog/nodes", "datacenter=other", None),
            ("/v1/catalog/nodes", "sg=all", Some("sameness-group")),
            ("/v1/agent/services", "peer=other", Some("peer")),
            ("/v1/agent/services", "peer=", None),
            ("/v1/kv/a", "filter=Key==a", Some("filter")),
            ("/v1/event/list", "filter=(", None),
            ("/v1/acl/token/x", "expanded=true", None),
            ("/v1/agent/services", "expanded=true", Some("expanded")),
            ("/v1/acl/token/x", "expanded=false", None),
            ("/v1/acl/tokens", "servicename=web", None),
        ] {
            let text = check(Method::GET, path, query)
                .err()
                .map(|failure| failure.text);
            let expected = refused.map(|name| {
                let path = find(path).unwrap().endpoint.path;
                format!("Bad request: Invalid query parameter: {name:?} - {path} does not know it")
            });
            assert_eq!(text, expected, "{path}?{query}");
        }
    }
}
