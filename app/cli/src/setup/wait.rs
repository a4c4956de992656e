//! Waits until the local agent is a healthy member, or until only other servers are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use causeway_api::documents::catalog::{Check, NodeServices};
use causeway_api::documents::operator::AutopilotState;
use causeway_certs::in_force;
use causeway_config::options::table as t;
use causeway_config::plan::sockaddr::is_private;
use causeway_config::plan::{Listen, Plan};
use causeway_node::datadir::history;
use causeway_node::{OtherServer, ask_other_servers};
use causeway_util::shell;

use super::resolver::on_this_machine;
use crate::args::print_out;
use crate::args::printable::printable;
use crate::client::{Api, ApiError, escape};

const INTERVAL: Duration = Duration::from_millis(250);
/// The time that a link to a running primary may take, before the primary counts as not set up.
const LINK_PATIENCE: Duration = Duration::from_secs(15);
/// The time in which an agent that has just started registers its services.
const RELOAD_PATIENCE: Duration = Duration::from_secs(2);
/// A reason for waiting is printed once it has lasted this long.
const QUIET_TIME: Duration = Duration::from_secs(3);

enum State {
    /// The wait is over, with this result.
    Done(String),
    /// The datacenter has a leader, but reaches no leader of this primary.
    Unlinked(String),
    /// The catalog lacks this service of the files.
    Unregistered(String),
    /// The wait goes on, for this reason.
    Pending(String),
}

/// A client for the local agent. `None`: it has no listener that this command can use.
fn connect(plan: &Plan) -> Result<Option<Api>, ApiError> {
    let token = plan.settings.optional_string(&t::ACL_TOKENS_AGENT);
    let token = token.filter(|token| !token.is_empty());
    if let Some(listener) = plan.http.first() {
        let address = match listener {
            Listen::Tcp(address) => format!("http://{}", on_this_machine(*address)),
            Listen::Unix(_) => listener.to_string(),
        };
        return Api::with_tls(&address, token, &|_, _| None).map(Some);
    }
    let (Some(address), Some(tls)) = (plan.https.first(), &plan.https_tls) else {
        return Ok(None);
    };
    let files = &tls.files;
    if files.cert.is_none() {
        return Ok(None);
    }
    let role = if plan.server { "server" } else { "client" };
    let choose = |flag: &str, _: &str| {
        let path = match flag {
            "tls-server-name" => {
                return Some(format!("{role}.{}.{}", plan.datacenter, plan.domain));
            }
            "ca-file" => files.ca.first(),
            "client-cert" => files.cert.as_ref(),
            "client-key" => files.key.as_ref(),
            _ => None,
        };
        path.map(|path| path.display().to_string())
    };
    let address = format!("https://{}", on_this_machine(*address));
    Api::with_tls(&address, token, &choose).map(Some)
}

/// Whether the catalog will refuse this agent, because it has no token and has not been given one to keep.
pub(super) fn lacks_token(plan: &Plan) -> bool {
    let settings = &plan.settings;
    let has = |key| !settings.string(key).is_empty();
    settings.bool(&t::ACL_ENABLED)
        && settings.string_or_default(&t::ACL_DEFAULT_POLICY) == "deny"
        && !has(&t::ACL_TOKENS_AGENT)
        && !has(&t::ACL_TOKENS_DEFAULT)
        && !settings.bool(&t::ACL_ENABLE_TOKEN_PERSISTENCE)
}

struct Observer<'a> {
    api: Api,
    plan: &'a Plan,
    directory: &'a Path,
    data_dir: &'a Path,
}

impl Observer<'_> {
    fn state(&self) -> Result<State, ApiError> {
        let Plan {
            datacenter,
            node_name: node,
            ..
        } = self.plan;
        let leader = self.api.read::<String>("/v1/status/leader");
        if self.plan.server && leader.as_ref().is_ok_and(String::is_empty) {
            return self.without_leader();
        }
        if matches!(leader, Err(ApiError::Refused { code: 500, .. })) {
            return Ok(State::Pending(format!(
                "the agent reaches no server of {datacenter}. It needs their ports {} and {}, the latter for UDP and TCP",
                self.plan.rpc_port,
                self.plan.gossip_bind.port()
            )));
        }
        if leader?.is_empty() {
            return Ok(State::Pending(format!("{datacenter} has no leader")));
        }
        if self.plan.server && lacks_token(self.plan) {
            return Ok(State::Done(format!(
                "{node} runs, and {datacenter} has a leader. It still needs acl.tokens.agent, after \
                 `causeway acl bootstrap` if that has not been run."
            )));
        }
        match self.missing_from_catalog() {
            Ok(None) => {}
            Ok(Some(state)) => return Ok(state),
            Err(error) => return self.unlinked()?.ok_or(error),
        }
        if !self.plan.server {
            return Ok(State::Done(format!(
                "{node} is a healthy member of {datacenter}."
            )));
        }
        self.as_voter()
    }

    /// A datacenter gets its tokens from the primary, so it refuses all until it has a link.
    fn unlinked(&self) -> Result<Option<State>, ApiError> {
        if !self.plan.server {
            return Ok(None);
        }
        let Some(primary) = &self.plan.primary_datacenter else {
            return Ok(None);
        };
        let answer = self
            .api
            .get_as("", &format!("/v1/status/leader?dc={primary}"))?;
        let is_missing = match answer.document::<String>() {
            Ok(leader) => leader.is_empty(),
            // Only a primary that answers can refuse the question.
            Err(error) => !error.is_denied(),
        };
        if is_missing && *primary != self.plan.datacenter {
            return Ok(Some(State::Unlinked(primary.clone())));
        }
        Ok(None)
    }

    /// What the catalog lacks of this node, as the agent's own token sees it.
    fn missing_from_catalog(&self) -> Result<Option<State>, ApiError> {
        let pending = |reason: &str| Ok(Some(State::Pending(reason.to_owned())));
        let name = escape(&self.plan.node_name, false);
        let answer = self
            .api
            .request("GET", &format!("/v1/catalog/node/{name}"), "")?;
        let is_filtered = answer.is_filtered;
        let entry: NodeServices = answer.document()?;
        let Some(node) = entry.node else {
            return pending("the catalog does not show this node to the agent's token");
        };
        if Some(&node.id) != history::node_id(self.data_dir).as_ref() {
            return pending(&format!(
                "the catalog has another machine under this name, at {}",
                node.address
            ));
        }
        let checks: Vec<Check> = self.api.read(&format!("/v1/health/node/{name}"))?;
        if !checks
            .iter()
            .any(|check| check.check_id == "serfHealth" && check.status == "passing")
        {
            return pending("the servers do not see this node alive in gossip");
        }
        // A service that the token may not read would look as if it were missing. A server's
        // services need tokens, which can only be created once the servers are set up.
        if is_filtered || self.plan.server {
            return Ok(None);
        }
        for defined in &self.plan.definitions.services {
            let is_registered = entry.services.values().any(|instance| {
                instance.service == defined.name
                    && (defined.port == 0 || instance.port == defined.port)
            });
            if !is_registered {
                return Ok(Some(State::Unregistered(defined.name.clone())));
            }
        }
        Ok(None)
    }

    fn as_voter(&self) -> Result<State, ApiError> {
        let Plan {
            datacenter,
            node_name: node,
            ..
        } = self.plan;
        let file = in_force::read(self.directory.join("token")).unwrap_or_default();
        let answer = self
            .api
            .get_as(file.trim(), "/v1/operator/autopilot/state")?;
        let state = match answer.document::<AutopilotState>() {
            Err(error) if error.is_denied() => {
                return Ok(State::Done(format!(
                    "{node} is a live server of {datacenter}. No token here may see whether it votes, so \
                     check `causeway operator autopilot state`."
                )));
            }
            state => state?,
        };
        let own = history::node_id(self.data_dir).and_then(|id| state.servers.get(&id));
        if own.is_some_and(|server| server.healthy && server.status != "non-voter") {
            return Ok(State::Done(format!(
                "{node} is a healthy voter of {datacenter}."
            )));
        }
        Ok(State::Pending(
            "the leader does not count this server as a healthy voter".to_owned(),
        ))
    }

    /// Tells a server that waits for others from one that they shut out. Without a leader, no token
    /// works, so it asks the others themselves.
    fn without_leader(&self) -> Result<State, ApiError> {
        let others = self.api.block_on(ask_other_servers(self.plan));
        let others = others.map_err(|error| ApiError::Settings(error.to_string()))?;
        let voters: Vec<String> = self.api.read("/v1/status/peers")?;
        let needed = match (voters.len(), self.plan.bootstrap_expect) {
            (0, _) if self.plan.bootstrap => 1,
            // It joins a datacenter that others start.
            (0, 0) => 2,
            (0, expected) => expected,
            (count, _) => count / 2 + 1,
        };
        Ok(judge(self.plan, &others, needed))
    }
}

/// The state of a server without a leader, whose election needs this many servers.
fn judge(plan: &Plan, others: &BTreeMap<IpAddr, OtherServer>, needed: usize) -> State {
    const IF_OUTDATED: &str = "If these files are from before a rotation, stop the service, remove them \
                               with their data, and use `causeway export-config` of that server";
    let node = &plan.node_name;
    let datacenter = &plan.datacenter;
    let gossip_port = plan.gossip_bind.port();
    let mut running = Vec::new();
    let mut silent = Vec::new();
    for (ip, other) in others {
        match other {
            OtherServer::Silent => silent.push(ip.to_string()),
            OtherServer::HasNoLeader => running.push(*ip),
            OtherServer::HasLeader => {
                return State::Pending(format!(
                    "the server {ip} has a leader, which has not taken this one in. Gossip needs port \
                     {gossip_port}, for UDP and TCP. {IF_OUTDATED}"
                ));
            }
            OtherServer::Refuses(reason) => {
                return State::Pending(format!(
                    "the server {ip} does not accept this one ({reason}). {IF_OUTDATED}"
                ));
            }
        }
    }
    // A public address may be forwarded to this machine.
    let has_counted_itself = !silent.is_empty() && running.iter().any(|ip| !is_private(*ip));
    if running.len() + usize::from(!has_counted_itself) >= needed {
        return State::Pending(format!(
            "{datacenter} has no leader yet. Its servers need port {gossip_port} of each other, for UDP and TCP"
        ));
    }
    let mut text = format!("{node} runs, and waits for other servers of {datacenter}.");
    if !silent.is_empty() {
        text += &format!(
            " Set up {} next, with the same directory or with `causeway export-config` of this server. If \
             that is done, check that port {} is open.",
            silent.join(", "),
            plan.rpc_port
        );
    }
    State::Done(text)
}

/// Returns the node's state as a sentence. The error says what was missing in the end. It calls `reload`
/// if a service of a client stays unregistered. A server's reload could change its exports.
pub(super) fn until_member(
    plan: &Plan,
    directory: &Path,
    limit: Duration,
    reload: impl FnOnce() -> Result<(), String>,
) -> Result<String, String> {
    let node = &plan.node_name;
    let datacenter = &plan.datacenter;
    let api = connect(plan).map_err(|error| error.to_string())?;
    let (Some(api), Some(data_dir)) = (api, plan.data_dir.as_deref()) else {
        return Ok(format!(
            "{node} runs, but has no HTTP listener at which to ask it. Check `causeway members` on a server."
        ));
    };
    let observer = Observer {
        api,
        plan,
        directory,
        data_dir,
    };
    let start = Instant::now();
    let mut current = String::new();
    let mut since = start;
    let mut printed = BTreeSet::new();
    let mut reload = if plan.server { None } else { Some(reload) };
    loop {
        let reason = match observer.state() {
            Ok(State::Done(text)) => return Ok(text),
            Ok(State::Unlinked(primary)) => {
                let reason = format!("{datacenter} reaches no leader of the primary {primary}");
                if reason == current && since.elapsed() >= LINK_PATIENCE {
                    return Ok(format!(
                        "{node} runs, and {datacenter} has a leader. It waits for the servers of {primary}, so set \
                         those up next. If that is done, run `causeway federation doctor` there."
                    ));
                }
                reason
            }
            Ok(State::Unregistered(service)) => {
                let reason = format!(
                    "the service {service} is not registered as its file says. A joined machine needs a join token \
                     with -service {}, or a valid token in the definition",
                    shell::word(&service)
                );
                if reason == current
                    && since.elapsed() >= RELOAD_PATIENCE
                    && let Some(reload) = reload.take()
                {
                    reload()?;
                }
                reason
            }
            Ok(State::Pending(reason)) => reason,
            Err(ApiError::Refused { code: 403, body }) => {
                format!("{datacenter} does not accept the agent's token yet ({body})")
            }
            Err(error) => error.to_string(),
        };
        let reason = printable(&reason).into_owned();
        if start.elapsed() >= limit {
            return Err(format!(
                "{node} is installed, but is not a healthy member of {datacenter} after {} s: {reason}.\nIts \
                 agent keeps trying. Remove the cause, and run this command again.",
                limit.as_secs()
            ));
        }
        if reason != current {
            current = reason;
            since = Instant::now();
        } else if since.elapsed() >= QUIET_TIME && printed.insert(reason) {
            print_out(&format!("Waiting: {current}\n"));
        }
        std::thread::sleep(INTERVAL);
    }
}
