//! The reference company: a deployment that stands for a middle-sized user. It needs root.
//!
//! | part | at scale 1 |
//! |---|---|
//! | hubs | dc1, the primary, with three servers; dc2, the standby |
//! | branches, which only dial out | dc3 behind 2 Mbit/s; dc4 behind 256 kbit/s and a proxy. Both round trips are 80 ms |
//! | catalog of each hub | 500 services of ten instances on 1,000 nodes, except that `s0` has 500 |
//! | shared data | a failover rule for `*`, 100 other rules, and 2 MB of random keys that the branches replicate |
//! | readers | a load balancer in dc1 that watches every service with its own token, and a small one in dc3; 100 names of dc1 by DNS in each branch, and two plain names in dc1 |
//! | background | one instance changes each second, and one name comes or goes |
//!
//! A test causes a fault with [`Company::endure`], which then runs the judge.

mod catalog;
mod judge;
mod readers;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

pub use self::catalog::Catalog;
pub use self::readers::Readers;
use self::readers::Watch;
use crate::deployment::{Deployment, Machine, Options, Uplink};
use crate::harness::http::{self, Answer};
use crate::harness::{TEST_TIMEOUT, wait};
use crate::lab::Space;

/// The rules of an application that reads the whole catalog.
pub const READS_CATALOG: &str =
    r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
/// The size of each replicated value.
pub const VALUE_BYTES: usize = 20_000;

/// The amounts of data.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    pub services: usize,
    /// The instances of each service, and those of `s0`.
    pub instances: usize,
    pub large: usize,
    pub nodes: usize,
    /// The services that each branch looks up.
    pub names: usize,
    pub rules: usize,
    pub keys: usize,
}

impl Size {
    pub fn at_scale(scale: f64) -> Self {
        let [services, large, nodes, names, rules, keys] =
            [500.0, 500.0, 1000.0, 100.0, 100.0, 100.0]
                .map(|count| (count * scale).ceil() as usize);
        Self {
            services,
            instances: 10,
            large,
            nodes,
            names,
            rules,
            keys,
        }
    }
}

/// A program with its token, beside a client agent. Unlike a [`Machine`], a thread can own it.
#[derive(Clone)]
pub struct Program {
    space: Arc<Space>,
    token: String,
}

impl Program {
    pub fn new(agent: &Machine, token: &str) -> Self {
        Self {
            space: agent.space.clone().unwrap(),
            token: token.to_owned(),
        }
    }

    pub fn request(&self, method: &str, path: &str, body: &str) -> Answer {
        let headers = [("X-Consul-Token", self.token.as_str())];
        self.space
            .within(|| http::request_with(8500, method, path, &headers, body.as_bytes()))
    }

    /// Repeats a write until it succeeds.
    pub fn write(&self, path: &str, body: &Value) {
        let body = body.to_string();
        wait(path, TEST_TIMEOUT, || self.request("PUT", path, &body).ok());
    }
}

/// A datacenter behind a thin line.
pub struct Branch {
    pub name: &'static str,
    pub kbit: u32,
    /// When the judge first found its line at rest: the bytes a second, and all bytes until then.
    at_rest: Option<(u64, u64)>,
}

pub struct Company {
    pub readers: Readers,
    /// The catalog of dc1.
    pub catalog: Catalog,
    pub branches: Vec<Branch>,
    /// The datacenter in which the load balancer should find its services.
    pub serving: &'static str,
    pub deployment: Deployment,
}

impl Company {
    /// Starts the hubs with their data, but no branch and no reader. `prepare`: see [`Options`].
    pub fn start(name: &str, size: Size, prepare: &dyn Fn(&Machine)) -> Self {
        let mut deployment = Deployment::empty(name);
        for (datacenter, network, count) in [("dc1", 1, 3), ("dc2", 2, 1)] {
            let servers: Vec<_> = (1..=count)
                .map(|host| Ipv4Addr::new(10, network, 0, host))
                .collect();
            deployment.add_datacenter(datacenter, &servers, &Uplink::Forwarded(servers.clone()));
        }
        let prepare = &|machine: &Machine| {
            // As in Consul, a program that watches hundreds of services needs this.
            machine.write_config(
                "limits.json",
                &json!({"limits": {"http_max_conns_per_client": 0}}),
            );
            // The catalog's instances have no agents.
            if machine.is_server() {
                machine.edit_config("exports.json", |config| {
                    config["exports"]["networks"] = json!(["192.0.2.0/24", "198.18.0.0/24"]);
                });
            }
            prepare(machine);
        };
        let options = Options {
            prepare,
            ..Options::default()
        };
        deployment.create(
            "causeway federation create -standby dc2 -public dc1=198.51.100.1 -public dc2=198.51.100.5 \
             dc1=10.1.0.1,10.1.0.2,10.1.0.3 dc2=10.2.0.1",
            &options,
        );
        deployment.start_agents(&options);

        Catalog::fill(&deployment, "dc2", size);
        let company = Self {
            readers: Readers::default(),
            catalog: Catalog::fill(&deployment, "dc1", size),
            branches: Vec::new(),
            serving: "dc1",
            deployment,
        };
        for name in (0..size.rules)
            .map(|n| format!("other-{n}"))
            .chain(["*".to_owned()])
        {
            let failover = json!({"*": {"Datacenters": ["dc2", "dc3"]}});
            let rule = json!({"Kind": "service-resolver", "Name": name, "Failover": failover});
            company.catalog.operator.write("/v1/config", &rule);
        }
        let query = json!({"Name": "s1", "Service": {"Service": "s1", "OnlyPassing": true}});
        let created = company
            .catalog
            .operator
            .request("POST", "/v1/query", &query.to_string());
        created.ok().unwrap();
        company.write_keys(size.keys);
        company
    }

    /// Writes this many of the keys that the branches replicate.
    pub fn write_keys(&self, count: usize) {
        let mut rng = StdRng::seed_from_u64(1);
        for number in 0..count {
            let mut value = vec![0_u8; VALUE_BYTES];
            rng.fill(&mut value[..]);
            let set = json!({"Verb": "set", "Key": format!("shared/{number}"), "Value": STANDARD.encode(value)});
            self.catalog
                .operator
                .write("/v1/txn", &json!([{"KV": set}]));
        }
    }

    /// Lets the empty branch dc3 or dc4 join.
    pub fn open_branch(&mut self, name: &'static str, prepare: &dyn Fn(&Machine)) {
        let (network, kbit) = if name == "dc3" { (3, 2000) } else { (4, 256) };
        let round_trip = Duration::from_millis(80);
        let deployment = &mut self.deployment;
        deployment.add_datacenter(
            name,
            &[Ipv4Addr::new(10, network, 0, 1)],
            &Uplink::Line { kbit, round_trip },
        );
        let mut join = "causeway federation join TOKEN".to_owned();
        if name == "dc4" {
            let proxy = Ipv4Addr::new(10, network, 0, 100);
            deployment.namespaces().require_proxy(name, proxy);
            join = format!("causeway federation join -proxy http://{proxy}:3128 TOKEN");
        }

        let token = deployment
            .create_token(r#"key_prefix "shared/" { policy = "read" } operator = "read""#);
        let prepare = &|machine: &Machine| {
            if machine.is_server() {
                let replica = json!({"from": "dc1", "prefix": "shared/", "token": token.secret});
                machine.write_config("replica.json", &json!({"kv_replication": replica}));
            }
            prepare(machine);
        };
        let options = Options {
            prepare,
            ..Options::default()
        };
        deployment.join(name, &join, &options);
        deployment.start_agent(name, &options);
        self.branches.push(Branch {
            name,
            kbit,
            at_rest: None,
        });
    }

    /// Starts load balancers in a datacenter, each of which watches this many services. `may_fail`:
    /// whether that datacenter will lose its servers.
    pub fn watch(
        &self,
        datacenter: &'static str,
        programs: usize,
        services: usize,
        may_fail: bool,
    ) {
        let token = self.deployment.create_token(READS_CATALOG);
        let at = Program::new(self.deployment.agent(datacenter), &token.secret);
        for program in 0..programs {
            for service in 0..services {
                let watch = Watch {
                    datacenter,
                    service,
                    program,
                };
                self.readers.watch(&at, watch, "", may_fail);
            }
        }
    }

    /// Starts the programs in dc1 that use the plain names of [`Catalog::losable`].
    pub fn look_up_plain_names(&self) {
        for service in self.catalog.losable() {
            let name = format!("s{service}.service.consul");
            self.readers.look_up(self.deployment.agent("dc1"), name);
        }
    }

    /// Starts the programs that use services of dc1 in a branch.
    pub fn look_up_names(&self, branch: &str) {
        for service in 0..self.catalog.size.names {
            let name = format!("s{service}.service.dc1.consul");
            self.readers.look_up(self.deployment.agent(branch), name);
        }
    }
}
