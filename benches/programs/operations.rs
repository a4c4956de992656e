//! The requests whose cost is measured.

use causeway_testkit::client::{Conn, at_once};
use causeway_testkit::harness::{Node, dns, http};
use hickory_proto::rr::RecordType;
use serde_json::json;

use crate::subject::{
    INSTANCES_PER_NODE, INSTANCES_PER_SERVICE, MANAGEMENT_TOKEN, OPERATIONS_PER_TRANSACTION,
    PROGRAM_TOKEN, Subject, set_key,
};

/// The place of a request in a run.
#[derive(Clone, Copy)]
struct Turn {
    /// No two requests of an operation have the same number, not even in different rounds.
    number: usize,
    size: usize,
}

impl Turn {
    fn key(self) -> usize {
        self.number % self.size
    }

    fn service(self) -> usize {
        self.number % (self.size / INSTANCES_PER_SERVICE)
    }
}

#[derive(Clone, Copy)]
enum Request {
    Get(fn(Turn) -> String),
    /// Returns the path and the body.
    Put(fn(Turn) -> (String, String)),
    /// Does anything else, and checks its result.
    Other(fn(&Node, Turn)),
}

pub struct Operation {
    pub name: &'static str,
    request: Request,
    /// The requests of a round. They take long enough for a clock that counts hundredths of a second.
    count: usize,
    clients: usize,
    target: Target,
    /// Set if each request is the first for its name, which needs an agent that has seen none: the
    /// number of instances for each such name.
    pub instances_per_name: Option<usize>,
    /// Runs for each request before the measurement.
    preparation: Option<fn(&Node, Turn)>,
}

#[derive(Clone, Copy)]
enum Target {
    Agent,
    Leader,
}

fn operation(name: &'static str, count: usize, request: Request) -> Operation {
    Operation {
        name,
        request,
        count,
        clients: 1,
        target: Target::Agent,
        instances_per_name: None,
        preparation: None,
    }
}

fn get(name: &'static str, count: usize, path: fn(Turn) -> String) -> Operation {
    operation(name, count, Request::Get(path))
}

fn put(name: &'static str, count: usize, request: fn(Turn) -> (String, String)) -> Operation {
    operation(name, count, Request::Put(request))
}

fn other(name: &'static str, count: usize, request: fn(&Node, Turn)) -> Operation {
    operation(name, count, Request::Other(request))
}

/// Sends a DNS query, and checks whether it has an answer.
fn dig(node: &Node, name: &str, kind: RecordType, exists: bool) {
    let reply = node.dig(name, kind).unwrap();
    assert_eq!(!reply.answers.is_empty(), exists, "{name}");
}

impl Operation {
    fn at_once(self, clients: usize) -> Self {
        Self { clients, ..self }
    }

    fn at_leader(self) -> Self {
        let target = Target::Leader;
        Self { target, ..self }
    }

    fn first(mut self, instances_per_name: usize) -> Self {
        self.instances_per_name = Some(instances_per_name);
        self
    }

    fn prepared_by(mut self, preparation: fn(&Node, Turn)) -> Self {
        self.preparation = Some(preparation);
        self
    }

    /// The CPU time of one request, in microseconds.
    pub fn cost(&self, subject: &Subject<'_>, round: usize) -> f64 {
        let size = subject.size;
        let count = match self.instances_per_name {
            Some(instances) => self.count.min(size / instances),
            None => self.count,
        };
        let numbers = round * count..(round + 1) * count;
        let node = match self.target {
            Target::Agent => subject.agent(),
            Target::Leader => subject.federation.node(&subject.federation.leader("dc1")),
        };
        let turns = numbers.clone().map(|number| Turn { number, size });
        if let Some(prepare) = self.preparation {
            turns.clone().for_each(|turn| prepare(node, turn));
        }
        if let Request::Other(request) = self.request {
            return subject.cost(count, || turns.for_each(|turn| request(node, turn)));
        }

        let client = |first: usize| {
            let numbers = numbers.clone().skip(first).step_by(self.clients);
            let turns = numbers.map(move |number| Turn { number, size });
            send(node.http, self.request, turns)
        };
        let runtime = crate::runtime();
        subject.cost(count, || {
            runtime.block_on(at_once(self.clients, client));
        })
    }
}

/// Sends requests over one connection. It returns no latencies, because only their cost counts.
async fn send(port: u16, request: Request, turns: impl Iterator<Item = Turn>) -> Vec<f64> {
    let mut conn = Conn::open(port).await.unwrap();
    for turn in turns {
        let (method, (path, body)) = match request {
            Request::Get(path) => ("GET", (path(turn), String::new())),
            Request::Put(request) => ("PUT", request(turn)),
            Request::Other(_) => unreachable!("it makes its own connections"),
        };
        let answer = conn.call(method, &path, body.as_bytes()).await.unwrap();
        assert_eq!(answer.code, 200, "{path}");
    }
    Vec::new()
}

/// Requests for another datacenter.
pub fn remote() -> Vec<Operation> {
    let read = |turn: Turn| format!("/v1/kv/keys/{}?dc=dc2", turn.key());
    // The agent has no response to compare with, as if each key were new or had changed.
    let read_new = |turn: Turn| format!("/v1/kv/keys/{}?dc=dc2&n={}", turn.key(), turn.number);
    let write = |turn: Turn| {
        let path = format!("/v1/kv/keys/{}?dc=dc2", turn.key());
        (path, format!("{:96}", turn.number))
    };
    vec![
        get("Remote: the first health read of a name", 1000, |turn| {
            format!("/v1/health/service/service-{}?dc=dc2", turn.service())
        })
        .first(INSTANCES_PER_SERVICE),
        other(
            "Remote: the first DNS query of a name",
            1000,
            |agent, turn| {
                let name = format!("service-{}.service.dc2.consul.", turn.service());
                dig(agent, &name, RecordType::A, true);
            },
        )
        .first(INSTANCES_PER_SERVICE),
        other("Remote: a repeated DNS query", 2000, |agent, _| {
            dig(agent, "service-1.service.dc2.consul.", RecordType::A, true);
        }),
        other(
            "Remote: a DNS query of a missing name",
            1500,
            |agent, turn| {
                let name = format!("missing-{}.service.dc2.consul.", turn.number);
                dig(agent, &name, RecordType::A, false);
            },
        ),
        get("Remote: read a new key", 1500, read_new),
        get("Remote: read the same key", 1500, |_| {
            "/v1/kv/keys/0?dc=dc2".to_owned()
        }),
        get("Remote: read keys, 16 at once", 5000, read).at_once(16),
        put("Remote: write a key", 600, write),
        put("Remote: write keys, 16 at once", 3000, write).at_once(16),
        get("Remote: a repeated health read", 1000, |_| {
            "/v1/health/service/service-1?dc=dc2".to_owned()
        }),
        get("Remote: health reads, 16 at once", 2000, |turn| {
            format!("/v1/health/service/service-{}?dc=dc2", turn.number % 16)
        })
        .at_once(16),
        get("Remote: health with ?cached", 4000, |_| {
            "/v1/health/service/service-1?dc=dc2&cached".to_owned()
        }),
        get("Remote: health with ?stale", 1500, |_| {
            "/v1/health/service/service-1?dc=dc2&stale".to_owned()
        }),
        get("Remote: catalog/service", 1000, |_| {
            "/v1/catalog/service/service-1?dc=dc2".to_owned()
        }),
        get("Remote: a prepared query", 1000, |_| {
            "/v1/query/query/execute?dc=dc2".to_owned()
        }),
        get("Remote: all keys with ?recurse", 40, |_| {
            "/v1/kv/keys/?dc=dc2&recurse".to_owned()
        }),
    ]
}

fn new_secret(turn: Turn) -> String {
    format!("11111111-2222-4333-8444-{:012}", turn.number)
}

fn snapshot(agent: &Node) -> Vec<u8> {
    let saved = agent.request("GET", "/v1/snapshot", MANAGEMENT_TOKEN, "");
    saved.ok().unwrap().body
}

/// Requests in a datacenter with one server.
pub fn local() -> Vec<Operation> {
    vec![
        other("A reverse lookup of a new address", 500, |agent, turn| {
            let (low, high) = (turn.number % 250, turn.number / 250);
            let name = format!("{low}.{high}.18.198.in-addr.arpa.");
            dig(agent, &name, RecordType::PTR, false);
        }),
        other("The first DNS query of a node", 1000, |agent, turn| {
            let node = turn.number % (turn.size / INSTANCES_PER_NODE);
            dig(
                agent,
                &format!("node-{node}.node.consul."),
                RecordType::A,
                true,
            );
        })
        .first(INSTANCES_PER_NODE),
        other("A DNS query for SRV records", 1500, |agent, _| {
            dig(agent, "service-1.service.consul.", RecordType::SRV, true);
        }),
        other("A DNS query on a new TCP connection", 1500, |agent, _| {
            let reply = dns::query_over_tcp(agent.dns, "service-1.service.consul.", RecordType::A);
            assert!(!reply.unwrap().answers.is_empty());
        }),
        other("DNS recursion", 2000, |agent, _| {
            dig(agent, "a.example.com.", RecordType::A, true);
        }),
        other("A prepared query by DNS", 800, |agent, _| {
            dig(agent, "query.query.consul.", RecordType::A, true);
        }),
        get("Read a key", 2500, |turn| {
            format!("/v1/kv/keys/{}", turn.key())
        }),
        get("status/leader", 2500, |_| "/v1/status/leader".to_owned()),
        get("health/state/critical", 2000, |_| {
            "/v1/health/state/critical".to_owned()
        }),
        get("health/state/any", 40, |_| {
            "/v1/health/state/any".to_owned()
        }),
        get("agent/metrics", 1500, |_| "/v1/agent/metrics".to_owned()),
        get("catalog/nodes with a filter", 400, |_| {
            r#"/v1/catalog/nodes?filter=Node=="node-7""#.replace('"', "%22")
        }),
        get("catalog/services", 200, |_| {
            "/v1/catalog/services".to_owned()
        }),
        get("kv?keys", 200, |_| "/v1/kv/keys/?keys".to_owned()),
        get("kv?recurse", 60, |_| "/v1/kv/keys/?recurse".to_owned()),
        get("A prepared query", 1000, |_| {
            "/v1/query/query/execute".to_owned()
        }),
        put("A transaction of 64 operations", 150, |_| {
            let keys = 0..OPERATIONS_PER_TRANSACTION;
            let operations = Vec::from_iter(keys.map(|key| set_key(&format!("keys/{key}"))));
            ("/v1/txn".to_owned(), json!(operations).to_string())
        }),
        put("Create a token", 400, |_| {
            let path = format!("/v1/acl/token?token={MANAGEMENT_TOKEN}");
            (path, json!({"Policies": [{"Name": "program"}]}).to_string())
        }),
        put("Create a policy", 300, |turn| {
            let path = format!("/v1/acl/policy?token={MANAGEMENT_TOKEN}");
            let rules = r#"key "one" { policy = "read" }"#;
            let name = format!("policy-{}", turn.number);
            (path, json!({"Name": name, "Rules": rules}).to_string())
        }),
        other("A token's first use", 400, |agent, turn| {
            let read = agent.request("GET", "/v1/kv/keys/0", &new_secret(turn), "");
            read.ok().unwrap();
        })
        .prepared_by(|agent, turn| {
            let token = json!({"SecretID": new_secret(turn), "Policies": [{"Name": "program"}]});
            let created =
                agent.request("PUT", "/v1/acl/token", MANAGEMENT_TOKEN, &token.to_string());
            created.ok().unwrap();
        }),
        other("A lock's whole cycle", 120, |agent, _| {
            let session = agent.put("/v1/session/create", "{}").json().unwrap();
            let id = session["ID"].as_str().unwrap();
            for path in [
                format!("/v1/kv/lock?acquire={id}"),
                format!("/v1/kv/lock?release={id}"),
                format!("/v1/session/destroy/{id}"),
            ] {
                assert_eq!(agent.put(&path, "").json(), Ok(json!(true)), "{path}");
            }
        }),
        other("Save a snapshot", 8, |agent, _| drop(snapshot(agent))),
        other("Save and restore a snapshot", 3, |agent, _| {
            let path = format!("/v1/snapshot?token={MANAGEMENT_TOKEN}");
            let restored = http::request(agent.http, "PUT", &path, &snapshot(agent));
            restored.ok().unwrap();
        }),
        put("Register at the agent", 400, |turn| {
            let service = json!({"Name": "own", "Port": 1 + turn.number});
            ("/v1/agent/service/register".to_owned(), service.to_string())
        }),
    ]
}

/// Requests for keys in a datacenter with three servers.
pub fn keys() -> Vec<Operation> {
    let read = |turn: Turn| format!("/v1/kv/keys/{}", turn.key());
    let write = |turn: Turn| {
        let path = format!("/v1/kv/keys/{}", turn.key());
        (path, format!("{:96}", turn.number))
    };
    let read_at_leader = |turn: Turn| format!("/v1/kv/keys/{}?token={}", turn.key(), PROGRAM_TOKEN);
    let write_at_leader = |turn: Turn| {
        let path = format!("/v1/kv/keys/{}?token={}", turn.key(), PROGRAM_TOKEN);
        (path, format!("{:96}", turn.number))
    };
    vec![
        get("Three servers: read a key", 3000, read),
        get("Three servers: read keys, 16 at once", 10_000, read).at_once(16),
        put("Three servers: write a key", 600, write),
        put("Three servers: write keys, 16 at once", 3000, write).at_once(16),
        get(
            "At the leader: read keys, 64 at once",
            30_000,
            read_at_leader,
        )
        .at_once(64)
        .at_leader(),
        put(
            "At the leader: write keys, 64 at once",
            6000,
            write_at_leader,
        )
        .at_once(64)
        .at_leader(),
    ]
}
