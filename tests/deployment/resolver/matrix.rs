//! Crosses each way of asking with each selector and each state, and compares with a model.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use causeway_testkit::deployment::container;
use causeway_testkit::deployment::{Deployment, Machine};
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{TEST_TIMEOUT, dns, wait};
use causeway_testkit::lab::Space;
use causeway_util::percent;
use hickory_proto::rr::{RData, RecordType};
use serde_json::{Value, json};

use super::{
    PORT, Responder, ask_by_tcp, ask_by_udp, register, set_status, udp_socket, write_resolver,
};

/// An instance of `pg`. Each datacenter has the same ones.
struct Instance {
    id: &'static str,
    role: &'static str,
    version: &'static str,
    status: &'static str,
    weight: u16,
    /// The last byte of its loopback address on the agent's machine; `None`: it runs on the server.
    host: Option<u8>,
}

#[rustfmt::skip]
const INSTANCES: [Instance; 4] = [
    Instance { id: "a", role: "primary", version: "1", status: "passing", weight: 1, host: Some(11) },
    Instance { id: "b", role: "replica", version: "1", status: "passing", weight: 4, host: None },
    Instance { id: "c", role: "replica", version: "2", status: "warning", weight: 1, host: Some(13) },
    Instance { id: "d", role: "primary", version: "2", status: "critical", weight: 1, host: Some(14) },
];

impl Instance {
    fn machine<'a>(&self, deployment: &'a Deployment, datacenter: &str) -> &'a Machine {
        match self.host {
            Some(_) => deployment.agent(datacenter),
            None => deployment.server(datacenter),
        }
    }

    fn address(&self, deployment: &Deployment, datacenter: &str) -> Ipv4Addr {
        self.host
            .map_or(deployment.server(datacenter).address, |host| {
                Ipv4Addr::new(127, 0, 0, host)
            })
    }
}

/// One selector in the words of each way of asking.
struct Selector {
    name: &'static str,
    dns_prefix: &'static str,
    http: String,
    query: Value,
    /// The model.
    selects: fn(&Instance) -> bool,
}

fn selectors() -> [Selector; 5] {
    let filter = format!(
        "filter={}",
        percent::encode("Service.Meta.version == 2", false)
    );
    let selector = |name, dns_prefix, http: &str, query, selects| Selector {
        name,
        dns_prefix,
        http: http.to_owned(),
        query,
        selects,
    };
    [
        selector("all", "", "", json!({}), |_| true),
        selector(
            "tag",
            "primary.",
            "tag=primary",
            json!({"Tags": ["!replica"]}),
            |one| one.role == "primary",
        ),
        selector(
            "filter",
            "v2.subset.",
            &filter,
            json!({"ServiceMeta": {"version": "2"}}),
            |one| one.version == "2",
        ),
        selector(
            "subset",
            "v1.subset.",
            "subset=v1",
            json!({"ServiceMeta": {"version": "1"}}),
            |one| one.version == "1",
        ),
        selector(
            "passing",
            "passing.subset.",
            "passing",
            json!({"OnlyPassing": true}),
            |one| one.status == "passing",
        ),
    ]
}

/// The lookups of one selector in one state.
struct Lookup<'a> {
    caller: &'a Machine,
    /// A container on the caller's machine.
    container: &'a Space,
    has_leader: bool,
    selector: &'a Selector,
    /// The datacenter that the lookups name, if any.
    named: Option<&'a str>,
    /// The datacenter that must answer.
    serving: &'a str,
}

type Names = BTreeSet<String>;
/// One way of asking for the instances.
type Way<'a> = &'a dyn Fn() -> Result<Names, String>;

impl Lookup<'_> {
    fn selected(&self) -> impl Iterator<Item = &'static Instance> {
        INSTANCES
            .iter()
            .filter(|one| one.status != "critical" && (self.selector.selects)(one))
    }

    fn expected(&self) -> Names {
        self.selected()
            .map(|one| format!("{}/{}", self.serving, one.id))
            .collect()
    }

    fn is_remote(&self) -> bool {
        self.serving != self.caller.datacenter
    }

    /// Fails at once for an instance that the selector excludes. Only the datacenter may lag.
    fn accept(&self, name: String) -> String {
        let is_selected = self
            .selected()
            .any(|one| name.ends_with(&format!("/{}", one.id)));
        assert!(is_selected, "{} led to {name:?}", self.selector.name);
        name
    }

    /// Asks until each expected instance has answered, and often enough to meet a wrong one.
    fn sample(&self, ask: impl Fn() -> Result<String, String>) -> Result<Names, String> {
        let expected = self.expected();
        let mut found = Names::new();
        for count in 0..200 {
            found.insert(self.accept(ask()?));
            if !found.is_subset(&expected) || count >= 6 && found == expected {
                break;
            }
        }
        Ok(found)
    }

    /// The instances that answer at the addresses of a DNS name, by TCP or by UDP.
    fn by_dns(&self, name: &str, is_udp: bool) -> Result<Names, String> {
        let name = format!(
            "{name}{}.consul",
            self.named
                .map(|named| format!(".{named}"))
                .unwrap_or_default()
        );
        let ports = self.caller.dig(&name, RecordType::SRV)?.ports();
        if ports.is_empty() || ports.iter().any(|port| *port != PORT) {
            return Err(format!("{name} has the ports {ports:?}"));
        }
        let ask = |ip: Ipv4Addr| match is_udp {
            true => ask_by_udp(&udp_socket(self.caller), (ip, PORT).into()),
            false => ask_by_tcp(self.caller, (ip, PORT).into()),
        };

        let mut found = Names::new();
        for record in self.caller.dig(&name, RecordType::A)?.answers {
            let RData::A(address) = record else {
                panic!("{name}: {record:?}")
            };
            let is_virtual = address.octets()[0] == 127 && address.octets()[1] >= 64;
            assert!(
                is_virtual || self.named.is_none(),
                "{name} has the real address {address}"
            );
            match is_virtual {
                true => found.extend(self.sample(|| ask(address.0))?),
                false if self.is_remote() => return Err(format!("{name} is at {address}")),
                false => found.extend([self.accept(ask(address.0)?)]),
            }
        }
        Ok(found)
    }

    /// The instances whose addresses a container gets. It cannot use virtual ones.
    fn in_container(&self, name: &str) -> Result<Names, String> {
        let name = [Some(name), self.named, Some("consul")]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(".");
        let bridge = SocketAddr::from(([172, 17, 0, 1], 8600));
        let reply = self
            .container
            .within(|| dns::query_at(bridge, &name, RecordType::SRV, TEST_TIMEOUT))?;
        let names = reply.glue.iter().map(|(target, address)| {
            let is_at = |one: &&Instance| {
                one.host.map_or(!address.is_loopback(), |host| {
                    address.octets() == [127, 0, 0, host]
                })
            };
            let one = INSTANCES
                .iter()
                .find(is_at)
                .unwrap_or_else(|| panic!("{name} is at {address}"));
            self.accept(format!(
                "{}/{}",
                target.to_string().rsplit('.').nth(2).unwrap(),
                one.id
            ))
        });
        Ok(names.collect())
    }

    fn get(&self, path: &str, params: &[&str]) -> Answer {
        let named = self
            .named
            .map(|named| format!("dc={named}"))
            .unwrap_or_default();
        let params: Vec<&str> = params
            .iter()
            .copied()
            .chain([named.as_str()])
            .filter(|param| !param.is_empty())
            .collect();
        self.caller.get(&format!("{path}?{}", params.join("&")), "")
    }

    /// The healthy instances in a list. Its virtual address must lead to the same ones.
    fn by_list(&self, list: &Value) -> Result<Names, String> {
        let is_healthy = |entry: &&Value| {
            entry["Checks"]
                .as_array()
                .unwrap()
                .iter()
                .all(|check| check["Status"] != "critical")
        };
        let entries: Vec<&Value> = list
            .as_array()
            .ok_or("no list")?
            .iter()
            .filter(is_healthy)
            .collect();
        let name = |entry: &&Value| {
            self.accept(format!(
                "{}/{}",
                entry["Node"]["Datacenter"].as_str().unwrap(),
                entry["Service"]["ID"].as_str().unwrap()
            ))
        };
        let listed: Names = entries.iter().map(name).collect();
        if !self.is_remote() || listed != self.expected() {
            return Ok(listed);
        }

        let address = entries[0]["Service"]["TaggedAddresses"]["virtual"]["Address"]
            .as_str()
            .ok_or("no virtual address")?;
        let address = SocketAddr::new(address.parse::<IpAddr>().unwrap(), PORT);
        self.sample(|| ask_by_tcp(self.caller, address))
    }

    fn check(&self, state: &str) {
        let service = format!("{}pg.service", self.selector.dns_prefix);
        let query = format!("pg-{}", self.selector.name);
        let health = |mode: &str| {
            self.by_list(
                &self
                    .get("/v1/health/service/pg", &[&self.selector.http, mode])
                    .json()?,
            )
        };
        let execute = |mode: &str| {
            self.by_list(
                &self
                    .get(&format!("/v1/query/{query}/execute"), &[mode])
                    .json()?["Nodes"],
            )
        };
        let ways: [(&str, Way<'_>); 11] = [
            ("DNS in a container", &|| self.in_container(&service)),
            ("query in a container", &|| {
                self.in_container(&format!("{query}.query"))
            }),
            ("DNS and TCP", &|| self.by_dns(&service, false)),
            ("DNS and UDP", &|| self.by_dns(&service, true)),
            ("health", &|| health("")),
            ("blocking health", &|| {
                let first = self
                    .get("/v1/health/service/pg", &[&self.selector.http])
                    .ok()?;
                health(&format!("index={}&wait=50ms", first.index()))
            }),
            ("stale health", &|| health("stale")),
            ("cached health", &|| health("cached")),
            ("query by DNS", &|| {
                self.by_dns(&format!("{query}.query"), false)
            }),
            ("query by HTTP", &|| execute("")),
            ("stale query", &|| execute("stale")),
        ];
        for (way, ask) in ways {
            // As in Consul, these ask for current data, which only a leader has.
            if !self.has_leader && ["health", "blocking health", "query by HTTP"].contains(&way) {
                continue;
            }
            let what = format!(
                "{state}, {}, {way}: {:?}",
                self.selector.name,
                self.expected()
            );
            wait(&what, TEST_TIMEOUT, || match ask()? {
                found if found == self.expected() => Ok(()),
                found => Err(format!("{found:?}")),
            });
        }
    }

    /// `b` has four of six shares. With equal weights, it would get 100 of 300 connections.
    fn check_weights(&self) {
        let name = format!("pg.service.{}.consul", self.serving);
        let address = self.caller.resolve(&name).unwrap();
        let answers = (0..300).map(|_| ask_by_tcp(self.caller, address).unwrap());
        let count = answers.filter(|name| name.ends_with("/b")).count();
        assert!(
            (150..250).contains(&count),
            "b got {count} of 300 connections"
        );

        let answers = self.caller.dig(&name, RecordType::SRV).unwrap().answers;
        assert!(
            matches!(&answers[..], [RData::SRV(record)] if record.weight == 6),
            "{answers:?}"
        );
    }
}

fn populate(deployment: &Deployment) -> Vec<Responder> {
    let mut responders = Vec::new();
    for datacenter in deployment.datacenters() {
        for one in &INSTANCES {
            let (machine, address) = (
                one.machine(deployment, datacenter),
                one.address(deployment, datacenter),
            );
            responders.push(Responder::start(
                machine,
                address,
                &format!("{datacenter}/{}", one.id),
            ));
            let fields = json!({
                "ID": one.id, "Address": address, "Tags": [one.role], "Meta": {"version": one.version},
                "Weights": {"Passing": if one.status == "warning" { 50 } else { one.weight }, "Warning": one.weight},
            });
            register(deployment, machine, "pg", one.status, fields);
        }
    }

    write_resolver(
        deployment,
        json!({
            "Name": "pg", "Hysteresis": "0s", "Failover": {"*": {"Datacenters": ["dc2", "dc1"]}},
            "Subsets": {"v1": {"Filter": "Service.Meta.version == 1"}, "v2": {"Filter": "Service.Meta.version == 2"}, "passing": {"OnlyPassing": true}},
        }),
    );
    for selector in selectors() {
        let mut service = selector.query;
        service["Service"] = "pg".into();
        service["Failover"] = json!({"Datacenters": ["dc2", "dc1"]});
        let query = json!({"Name": format!("pg-{}", selector.name), "Service": service});
        deployment
            .server("dc1")
            .http(
                "POST",
                "/v1/query",
                &deployment.token("dc1"),
                &query.to_string(),
            )
            .ok()
            .unwrap();
    }
    responders
}

#[test]
#[ignore = "needs root"]
fn every_way_of_asking_leads_to_the_same_instances() {
    let deployment = super::start_with("matrix", super::serve_containers);
    let _responders = populate(&deployment);
    let caller = deployment.agent("dc3");
    let selectors = selectors();
    let inside = container(caller, 17);
    let lookup = |selector, named, serving| Lookup {
        caller,
        container: &inside,
        has_leader: true,
        selector,
        named,
        serving,
    };
    let check = |state, named, serving| {
        selectors
            .iter()
            .for_each(|selector| lookup(selector, named, serving).check(state))
    };

    check("local", None, "dc3");
    check("remote", Some("dc1"), "dc1");
    check("relayed", Some("dc2"), "dc2");
    lookup(&selectors[0], Some("dc2"), "dc2").check_weights();

    for one in &INSTANCES {
        set_status(&deployment, one.machine(&deployment, "dc3"), one.id, "fail");
    }
    check("failed over", None, "dc2");

    for (machine, state) in [
        (caller, "the agent restarted"),
        (deployment.server("dc2"), "the gateway restarted"),
    ] {
        machine.kill();
        machine.start();
        check(state, Some("dc2"), "dc2");
    }

    deployment.cut("dc2");
    check("the link is cut", None, "dc1");

    let caller = deployment.agent("dc1");
    let inside = container(caller, 17);
    let check = |state, has_leader| {
        for selector in &selectors {
            Lookup {
                caller,
                container: &inside,
                has_leader,
                selector,
                named: None,
                serving: "dc1",
            }
            .check(state);
        }
    };
    check("before the loss of the leader", true);
    deployment.servers("dc1")[1..]
        .iter()
        .for_each(|server| server.kill());
    super::callers::until("", || caller.get("/v1/status/leader", "").json());
    check("no leader", false);
}
