//! The requests whose cost is measured.

use causeway_testkit::client::{Conn, at_once};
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
    /// Returns the name.
    Dns(RecordType, fn(Turn) -> String),
}

pub struct Operation {
    pub name: &'static str,
    request: Request,
    /// The requests of a round. They take long enough for a clock that counts hundredths of a second.
    count: usize,
    clients: usize,
    target: Target,
    /// Whether each request is the first for its name, which needs an agent that has seen none.
    pub is_first: bool,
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
        is_first: false,
    }
}

fn get(name: &'static str, count: usize, path: fn(Turn) -> String) -> Operation {
    operation(name, count, Request::Get(path))
}

fn put(name: &'static str, count: usize, request: fn(Turn) -> (String, String)) -> Operation {
    operation(name, count, Request::Put(request))
}

fn dns(name: &'static str, count: usize, query: fn(Turn) -> String) -> Operation {
    operation(name, count, Request::Dns(RecordType::A, query))
}

impl Operation {
    fn at_once(self, clients: usize) -> Self {
        Self { clients, ..self }
    }

    fn at_leader(self) -> Self {
        let target = Target::Leader;
        Self { target, ..self }
    }

    fn first(self) -> Self {
        let is_first = true;
        Self { is_first, ..self }
    }

    /// The CPU time of one request, in microseconds.
    pub fn cost(&self, subject: &Subject<'_>, round: usize) -> f64 {
        let size = subject.size;
        let count = match self.is_first {
            true => self.count.min(size / INSTANCES_PER_NODE),
            false => self.count,
        };
        let numbers = round * count..(round + 1) * count;
        let node = match self.target {
            Target::Agent => subject.agent(),
            Target::Leader => subject.federation.node(&subject.federation.leader("dc1")),
        };
        if let Request::Dns(kind, name) = self.request {
            return subject.cost(count, || {
                for number in numbers {
                    let name = name(Turn { number, size });
                    let reply = node.dig(&name, kind).unwrap();
                    // The reverse lookups are for addresses that nothing has.
                    assert_eq!(reply.answers.is_empty(), kind == RecordType::PTR, "{name}");
                }
            });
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
            Request::Dns(..) => unreachable!("queries are sent by UDP"),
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
        .first(),
        dns("Remote: the first DNS query of a name", 1000, |turn| {
            format!("service-{}.service.dc2.consul.", turn.service())
        })
        .first(),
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
        get("Remote: health with ?stale", 1000, |_| {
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

/// Requests in a datacenter with one server.
pub fn local() -> Vec<Operation> {
    let reverse = |turn: Turn| {
        let number = turn.number;
        format!("{}.{}.18.198.in-addr.arpa.", number % 250, number / 250)
    };
    vec![
        operation(
            "A reverse lookup of a new, unknown address",
            500,
            Request::Dns(RecordType::PTR, reverse),
        ),
        dns("The first DNS query of a node", 1000, |turn| {
            let node = turn.number % (turn.size / INSTANCES_PER_NODE);
            format!("node-{node}.node.consul.")
        })
        .first(),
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
