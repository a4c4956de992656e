//! Consul's servers, as Causeway's servers use them during a move.

pub mod items;
mod json;
mod locks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use causeway_api::documents::acl::Token;
use causeway_api::documents::agent::{AgentSelf, Member};
use causeway_api::documents::catalog::NodeServices;
use causeway_api::documents::kv::Entry as EntryJson;
use causeway_proto::access::GLOBAL_MANAGEMENT_ID;
use causeway_proto::catalog::{DeregisterRequest, Node, RegisterRequest};
use causeway_proto::consul::{ConsulCatalog, ConsulItems, ConsulServers, Indexed, Sessions};
use causeway_proto::kv::{ApplyRequest, Entry, KeysRequest, Verb};
use causeway_proto::member::{MemberStatus, tag};
use causeway_proto::meta::{Consistency, Meta, ResponseMeta};
use causeway_proto::moving::{Machine, Source};
use causeway_proto::rejection::Reason;
use causeway_proto::session::Session;
use causeway_proto::txn::{TxnReply, TxnRequest};
use causeway_util::percent::encode as escape;
use http::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::Status;

use super::client::{Consul, RESPONSE_TIMEOUT, refusal, response_meta};
use super::read::Read;
use super::watch::Watches;

/// Timeout for the list of members, so that a server that hangs does not delay the mirror much.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the client of a move; see [`causeway_proto::consul::Connect`].
pub fn connect(datacenter: &str, source: &Source) -> Result<Arc<dyn ConsulServers>, Status> {
    let consul = Arc::new(Consul::of_servers(datacenter, source)?);
    Ok(Arc::new(Servers {
        addresses: BTreeSet::from_iter(&source.addresses).len(),
        watches: Arc::new(Watches::new(Arc::clone(&consul))),
        consul,
    }))
}

fn is_server(member: &Member) -> bool {
    member.tag(tag::ROLE) == "consul"
}

struct Servers {
    /// The number of different addresses of the source.
    addresses: usize,
    consul: Arc<Consul>,
    watches: Arc<Watches>,
}

impl Servers {
    /// Reads a document. A list from which Consul has removed something is an error.
    async fn read<T: DeserializeOwned + Default>(&self, meta: &Meta, read: Read) -> Indexed<T> {
        let found = self.watches.answer(read, meta).await?;
        if found.is_incomplete {
            return Err(Reason::Refused.status(
                "Consul hides data from the token of the move; repeat `causeway move start` with \
                 a token that has the policy global-management",
            ));
        }
        Ok((self.consul.parse(found.content)?, found.meta))
    }

    /// The members that any server knows, each with the most active status that one reports. A
    /// server that missed the pruning of a member removes its node every minute while it leads.
    async fn members(&self) -> Result<Vec<Member>, Status> {
        let lists =
            self.consul
                .of_each::<Vec<Member>>(Method::GET, "/v1/agent/members", MEMBERS_TIMEOUT);
        let mut all: Vec<Member> = lists
            .await?
            .into_iter()
            .flat_map(|(_, list)| list)
            .collect();
        all.sort_by_key(|member| match member.status() {
            Some(MemberStatus::Left) => 0,
            Some(MemberStatus::Failed) => 1,
            _ => 2,
        });
        // The last entry of each name stays.
        let mut by_name = BTreeMap::new();
        for member in all {
            by_name.insert(member.name.clone(), member);
        }
        Ok(by_name.into_values().collect())
    }

    async fn entries(&self, meta: &Meta, read: Read) -> Indexed<Vec<Entry>> {
        let (found, meta): (Vec<EntryJson>, _) = self.read(meta, read).await?;
        let entries = found.into_iter().map(json::entry);
        Ok((entries.collect::<Result<_, _>>()?, meta))
    }

    /// Sends a write, and decodes the response. `also`: a further status that is no error.
    async fn write<T: DeserializeOwned + Default>(
        &self,
        method: Method,
        target: &str,
        body: impl Into<Bytes>,
        also: Option<StatusCode>,
    ) -> Indexed<T> {
        let (head, body) = self.consul.send(method, target, body.into()).await?;
        let body = match head.status {
            StatusCode::NOT_FOUND if also == Some(head.status) => None,
            status if status == StatusCode::OK || also == Some(status) => {
                Some(body).filter(|body| !body.is_empty())
            }
            status => return Err(refusal(status, &body)),
        };
        Ok((self.consul.parse(body)?, response_meta(&head)))
    }

    async fn put(&self, target: &str, body: Bytes) -> Result<(), Status> {
        let written: Indexed<Value> = self.write(Method::PUT, target, body, None).await;
        written.map(drop)
    }

    /// Runs a transaction. One whose condition failed has errors in its reply.
    async fn transact(&self, query: &str, operations: Value) -> Indexed<TxnReply> {
        let (target, body) = (format!("/v1/txn{query}"), operations.to_string());
        let (reply, meta): (json::TxnReplyJson, ResponseMeta) = self
            .write(Method::PUT, &target, body, Some(StatusCode::CONFLICT))
            .await?;
        Ok((reply.try_into()?, meta))
    }
}

#[tonic::async_trait]
impl ConsulServers for Servers {
    async fn verify(&self) -> Result<(), Status> {
        let refuse = |text: String| Err(Reason::Refused.status(text));
        let target = "/v1/acl/token/self";
        let (head, body) = self.consul.send(Method::GET, target, Bytes::new()).await?;
        let is_management = match head.status {
            // ACLs are disabled.
            StatusCode::UNAUTHORIZED => true,
            StatusCode::FORBIDDEN => false,
            StatusCode::OK => {
                let token: Token = self.consul.parse(Some(body))?;
                let mut policies = token.policies.iter();
                policies.any(|policy| policy.id == GLOBAL_MANAGEMENT_ID)
            }
            status => return Err(refusal(status, &body)),
        };
        if !is_management {
            return refuse(
                "the token for Consul lacks the policy global-management; give `causeway move \
                 start` one that has it"
                    .to_owned(),
            );
        }

        let own = &self.consul.datacenter;
        let agents =
            self.consul
                .of_each::<AgentSelf>(Method::GET, "/v1/agent/self", RESPONSE_TIMEOUT);
        for (address, agent) in agents.await? {
            let config = agent.config;
            if config.revision.starts_with("causeway") || !config.server {
                return refuse(format!(
                    "{address} is not a server of Consul; name its servers, since they run until \
                     the move is finished"
                ));
            }
            if !config.datacenter.eq_ignore_ascii_case(own) {
                return refuse(format!(
                    "{address} belongs to the datacenter {}, and these servers to {own}; machines \
                     keep their configuration, so both need the same name",
                    config.datacenter
                ));
            }
        }

        let mut servers = self.members().await?;
        servers.retain(|it| is_server(it) && it.status() == Some(MemberStatus::Alive));
        if servers.len() > self.addresses {
            let names: Vec<_> = servers.into_iter().map(|it| it.name).collect();
            return refuse(format!(
                "Consul has the servers {}, and the move knows only {} of them; repeat `causeway \
                 move start` with one -from for each, since every server must forget the switched \
                 machines",
                names.join(", "),
                self.addresses
            ));
        }
        Ok(())
    }

    async fn items(&self, has_acls: bool) -> Result<ConsulItems, Status> {
        items::list(&self.consul, has_acls).await
    }

    async fn catalog(&self) -> Result<ConsulCatalog, Status> {
        // A server that has just become the leader may not have applied its log yet. The mirror
        // would remove the nodes that it lacks, and the takeover would lose them.
        let meta = Meta {
            consistency: Consistency::Consistent,
            ..Meta::default()
        };
        let (nodes, answer): (Vec<json::NodeJson>, _) = self
            .read(&meta, Read::catalog("/v1/internal/ui/nodes"))
            .await?;
        let members = self.members().await?;
        // Consul 1.8 does not say when it filters a list, and these always have its servers.
        if nodes.is_empty() || members.is_empty() {
            return Err(Reason::Refused.status(
                "Consul lists no nodes or no members; check that the token of the move still has \
                 the policy global-management",
            ));
        }

        let machine = |member: Member| Machine {
            runs_consul: true,
            is_server: is_server(&member),
            status: member.status().map_or("alive", |it| it.as_str()).to_owned(),
            name: member.name,
        };
        Ok(ConsulCatalog {
            nodes: nodes
                .into_iter()
                .filter(|node| node.peer_name.is_empty())
                .map(Into::into)
                .collect(),
            members: members.into_iter().map(machine).collect(),
            index: answer.index,
        })
    }

    async fn register(&self, request: &RegisterRequest) -> Result<(), Status> {
        let body = json::registration(&self.consul.datacenter, request);
        self.put("/v1/catalog/register", body.to_string().into())
            .await
    }

    async fn deregister(&self, request: &DeregisterRequest) -> Result<(), Status> {
        let body = json!({"Node": request.node, "ServiceID": request.service_id, "CheckID": request.check_id});
        self.put("/v1/catalog/deregister", body.to_string().into())
            .await
    }

    async fn remove_node(&self, node: &Node) -> Result<(), Status> {
        // The list of all nodes lacks their indexes. An agent that registers the node replaces its
        // metadata.
        let read = Read::node("/v1/catalog/node/", &node.name);
        let (found, _): (NodeServices, _) = self.read(&Meta::default(), read).await?;
        let Some(found) = found.node.filter(|found| found.meta == node.meta) else {
            return Ok(());
        };
        let node = json!({"Node": node.name, "ModifyIndex": found.modify_index});
        let operations = json!([{"Node": {"Verb": "delete-cas", "Node": node}}]);
        self.transact("", operations).await.map(drop)
    }

    async fn prune(&self, member: &str) -> Result<(), Status> {
        let target = format!("/v1/agent/force-leave/{}?prune=1", escape(member, false));
        // Gossip does not always reach every server. Those that have already forgotten the member
        // may refuse.
        let pruned = self
            .consul
            .of_each::<Value>(Method::PUT, &target, RESPONSE_TIMEOUT);
        pruned.await.map(drop)
    }

    async fn get(&self, meta: &Meta, key: &str) -> Indexed<Option<Entry>> {
        let (mut entries, meta) = self.entries(meta, Read::keys(key)).await?;
        Ok((entries.pop(), meta))
    }

    async fn list(&self, meta: &Meta, prefix: &str) -> Indexed<Vec<Entry>> {
        self.entries(meta, Read::keys(prefix).with("recurse", ""))
            .await
    }

    async fn keys(&self, meta: &Meta, request: &KeysRequest) -> Indexed<Vec<String>> {
        let read = Read::keys(&request.prefix).with("keys", "");
        self.read(meta, read.with_nonempty("separator", &request.separator))
            .await
    }

    async fn apply(&self, request: &ApplyRequest) -> Result<bool, Status> {
        if request.verb() == Verb::Lock
            && let Some(done) = self.acquire(request).await?
        {
            return Ok(done);
        }
        let (flags, index) = (request.flags, request.index);
        let session = escape(&request.session, false);
        let (method, query) = match request.verb() {
            Verb::Set => (Method::PUT, format!("?flags={flags}")),
            Verb::Cas => (Method::PUT, format!("?flags={flags}&cas={index}")),
            Verb::Lock => (Method::PUT, format!("?flags={flags}&acquire={session}")),
            Verb::Unlock => (Method::PUT, format!("?flags={flags}&release={session}")),
            Verb::Delete => (Method::DELETE, String::new()),
            Verb::DeleteCas => (Method::DELETE, format!("?cas={index}")),
            Verb::DeleteTree => (Method::DELETE, "?recurse".to_owned()),
            Verb::Unspecified => return Err(Reason::Refused.status("Invalid KVS operation")),
        };
        let target = format!("/v1/kv/{}{query}", escape(&request.key, true));
        let value = request.value.clone();
        Ok(self.write(method, &target, value, None).await?.0)
    }

    async fn txn(&self, meta: &Meta, request: &TxnRequest) -> Indexed<TxnReply> {
        if let Some(result) = self.transact_with_locks(request).await {
            return result;
        }
        let query = match meta.consistency {
            Consistency::Default => "",
            Consistency::Consistent => "?consistent",
            Consistency::Stale => "?stale",
        };
        self.transact(query, json::operations(request)).await
    }

    async fn has_lock_delay(&self, key: &str) -> Result<bool, Status> {
        // Both operations fail, so nothing changes. A lock delay fails the first one before the
        // transaction runs, and the second one then has no error.
        let operations = json!([
            {"KV": {"Verb": "lock", "Key": key, "Session": "00000000-0000-0000-0000-000000000000"}},
            {"KV": {"Verb": "check-index", "Key": key, "Index": 1_u64 << 62}},
        ]);
        let (reply, _) = self.transact("", operations).await?;
        Ok(!reply.errors.iter().any(|error| error.op_index == 1))
    }

    async fn sessions(&self, meta: &Meta, which: Sessions<'_>) -> Indexed<Vec<Session>> {
        let read = match which {
            Sessions::All => Read::sessions("/v1/session/list", ""),
            Sessions::OfNode(node) => Read::sessions("/v1/session/node/", node),
            Sessions::WithId(id) => Read::sessions("/v1/session/info/", id),
        };
        let (found, meta) = self.read(meta, read).await?;
        Ok((json::sessions(found)?, meta))
    }

    async fn create_session(&self, session: &Session) -> Result<String, Status> {
        let body = json::new_session(session).to_string();
        let (created, _): (json::SessionJson, _) = self
            .write(Method::PUT, "/v1/session/create", body, None)
            .await?;
        Ok(created.id)
    }

    async fn renew_session(&self, id: &str) -> Result<Vec<Session>, Status> {
        let target = format!("/v1/session/renew/{}", escape(id, false));
        let gone = Some(StatusCode::NOT_FOUND);
        json::sessions(self.write(Method::PUT, &target, "", gone).await?.0)
    }

    async fn destroy_session(&self, id: &str) -> Result<(), Status> {
        let target = format!("/v1/session/destroy/{}", escape(id, false));
        self.put(&target, Bytes::new()).await
    }
}
