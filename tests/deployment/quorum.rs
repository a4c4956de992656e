//! Locks outlive a datacenter in a quorum that is set up as `docs/quorum.md` says.

mod patroni;
mod ten_years;
mod upkeep;

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use causeway_testkit::deployment::{
    Deployment, Machine, Options, PUBLIC, Uplink, copy_directory, printed,
};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

const DATACENTERS: [&str; 3] = ["dc1", "dc2", "dc3"];
/// The port of the members' API.
const PORT: u16 = 8510;

/// A federation with a running quorum.
struct Quorum {
    /// In the order of [`DATACENTERS`].
    members: [Machine; 3],
    /// The directory that the command wrote.
    directory: PathBuf,
    /// The token for programs.
    token: String,
    deployment: Deployment,
}

impl Drop for Quorum {
    fn drop(&mut self) {
        self.members.iter().for_each(Machine::kill);
    }
}

/// Copies the files of one member to where the manual says, and returns that member.
fn install(deployment: &Deployment, directory: &Path, host: &Machine) -> Machine {
    let own = directory.join(&host.datacenter);
    for server in deployment.servers(&host.datacenter) {
        copy_directory(&own.join("for-servers"), &server.config_dir);
        server.signal("HUP");
    }
    copy_directory(&own.join("for-agent"), &host.config_dir);
    host.signal("HUP");

    let member = host.beside("member", PORT);
    copy_directory(&own, &member.config_dir);
    member
}

impl Quorum {
    /// dc1 is behind a forwarded port, dc2 accepts links as well, and dc3 only dials out. Nothing
    /// is exported or published but what the manual says. `hosts` names the machines of the
    /// members.
    fn start(name: &str, hosts: [&str; 3], prepare_host: &dyn Fn(&Machine)) -> Self {
        Self::create(name, "", hosts, prepare_host)
    }

    /// `flags` go to `federation create`.
    fn create(name: &str, flags: &str, hosts: [&str; 3], prepare_host: &dyn Fn(&Machine)) -> Self {
        let mut deployment = Deployment::empty(name);
        let server = |number| [Ipv4Addr::new(10, number, 0, 1)];
        deployment.add_datacenter("dc1", &server(1), &Uplink::Forwarded(server(1).to_vec()));
        deployment.add_datacenter("dc2", &server(2), &Uplink::Routed);
        deployment.add_datacenter("dc3", &server(3), &Uplink::DialsOut);
        let prepare =
            |machine: &Machine| drop(fs::remove_file(machine.config_dir.join("exports.json")));
        let options = Options {
            published: false,
            prepare: &prepare,
        };
        deployment.create(
            &format!("causeway federation create {flags} -public dc1={PUBLIC} dc1=10.1.0.1 dc2=10.2.0.1 dc3=10.3.0.1"),
            &options,
        );
        deployment.start_agents(&options);

        let operator = deployment.server("dc1");
        wait("links between all datacenters", TEST_TIMEOUT, || {
            operator.shell(&code_block("quorum-create"))
        });
        operator.shell(&code_block("quorum-policy")).unwrap();

        let directory = operator.home.join("global");
        let members = hosts.map(|host| {
            let host = deployment.machine(host);
            prepare_host(host);
            install(&deployment, &directory, host)
        });
        let token = fs::read_to_string(directory.join("client.d/token"))
            .unwrap()
            .trim()
            .to_owned();
        let quorum = Self {
            members,
            directory,
            token,
            deployment,
        };
        quorum.members.iter().for_each(Machine::start);
        (0..3).for_each(|at| quorum.write(at, "ready", "yes"));
        quorum
    }

    fn put(&self, at: usize, path: &str, body: &str) -> Result<Value, String> {
        self.members[at].put(path, &self.token, body).json()
    }

    /// Waits until a member accepts a write.
    fn write(&self, at: usize, key: &str, value: &str) {
        wait(
            &format!("a write in {}", DATACENTERS[at]),
            TEST_TIMEOUT,
            || self.put(at, &format!("/v1/kv/{key}"), value),
        );
    }

    /// Waits until a member's own copy has a value.
    fn await_copy(&self, at: usize, key: &str, value: &str) {
        wait(
            &format!("{key} in {}", DATACENTERS[at]),
            TEST_TIMEOUT,
            || {
                let found = self.members[at]
                    .get(&format!("/v1/kv/{key}?raw&stale"), &self.token)
                    .ok()?
                    .text();
                if found == value { Ok(()) } else { Err(found) }
            },
        );
    }

    fn session(&self, at: usize, ttl: Duration) -> String {
        let body = json!({ "TTL": format!("{}s", ttl.as_secs()), "LockDelay": "1ms" }).to_string();
        let created = wait("a session", TEST_TIMEOUT, || {
            self.put(at, "/v1/session/create", &body)
        });
        created["ID"].as_str().unwrap().to_owned()
    }

    /// Waits until the command of the manual lists exactly three members, all of them voters.
    fn await_voters(&self, at: usize) {
        let command = code_block("quorum-check");
        let command = command.trim().lines().last().unwrap();
        wait("three voters", TEST_TIMEOUT, || {
            let peers = self.members[at].shell(command)?;
            let is_whole = peers.matches(" true ").count() == 3 && peers.lines().count() == 4;
            if is_whole { Ok(()) } else { Err(peers) }
        });
    }
}

#[test]
fn a_quorum_that_depends_on_one_datacenter_is_refused() {
    let deployment = Deployment::shared();
    let operator = deployment.server("dc1");
    let refusal = wait("the links to be known", TEST_TIMEOUT, || {
        let output = operator.cli(&["federation", "quorum", "create", "dc1", "dc2", "dc3"]);
        assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
        Some(printed(&output))
            .filter(|text| !text.contains("unreachable"))
            .ok_or_else(|| printed(&output))
    });
    assert!(
        refusal.contains("the loss of dc1 would end the quorum"),
        "{refusal}"
    );
    assert!(!operator.home.join("global").exists());
    assert!(
        !operator
            .run(&["acl", "token", "list"])
            .contains("quorum-global")
    );
}

#[test]
#[ignore = "needs root"]
fn a_lock_outlives_the_datacenter_of_its_holder() {
    const TTL: Duration = Duration::from_secs(10);
    let quorum = Quorum::start(
        "quorum",
        ["dc1-server-1", "dc2-agent", "dc3-agent"],
        &|_| {},
    );
    let (deployment, members) = (&quorum.deployment, &quorum.members);
    quorum.await_voters(0);
    crate::verdict::await_green(deployment);

    let refusal = |token: &str, path, body| members[1].put(path, token, body).ok().err().unwrap();
    assert!(refusal("", "/v1/kv/lock", "").contains("403"));
    assert!(refusal(&deployment.token("dc1"), "/v1/kv/lock", "").contains("403"));
    assert!(refusal(&quorum.token, "/v1/session/create", "{}").contains("need a TTL"));
    let with_check = r#"{"TTL": "10s", "Checks": ["disk"]}"#;
    assert!(refusal(&quorum.token, "/v1/session/create", with_check).contains("session_ttl_only"));

    let rival = quorum.session(1, Duration::from_secs(3600));
    let acquire = |at, session: &str| quorum.put(at, &format!("/v1/kv/lock?acquire={session}"), "");
    let (holder, created) = wait("the lock", TEST_TIMEOUT, || {
        let created = Instant::now();
        let holder = quorum.session(0, TTL);
        match acquire(0, &holder)? {
            Value::Bool(true) => Ok((holder, created)),
            other => Err(other.to_string()),
        }
    });
    let info = members[1]
        .get(&format!("/v1/session/info/{rival}"), &quorum.token)
        .json()
        .unwrap();
    assert_eq!(info[0]["Node"], "dc2");
    assert!(!info.to_string().contains("serfHealth"), "{info}");

    // The members that are left must reach each other while their machines are in maintenance.
    for (own, other) in [("dc2", "dc3"), ("dc3", "dc2")] {
        let token = deployment.token(own);
        deployment
            .agent(own)
            .put("/v1/agent/maintenance?enable=true", &token, "")
            .ok()
            .unwrap();
        let path = format!("/v1/health/service/quorum-global-peer?passing&dc={own}");
        wait("a peer in maintenance", TEST_TIMEOUT, || {
            match deployment.agent(other).get(&path, "").ok()?.text() {
                found if found.contains("_node_maintenance") => Ok(()),
                found => Err(found),
            }
        });
    }

    // dc1 is the federation's primary as well.
    deployment.cut("dc1");
    let cut = Instant::now();
    quorum.write(2, "during", "the cut");
    println!("the others wrote again after {:?}", cut.elapsed());
    wait("the lock to move", TEST_TIMEOUT, || {
        match acquire(1, &rival)? {
            Value::Bool(true) => Ok(()),
            other => Err(other.to_string()),
        }
    });
    println!("the lock moved after {:?}", cut.elapsed());
    assert!(
        created.elapsed() >= TTL,
        "the holder could still rely on its TTL"
    );
    assert!(
        quorum
            .put(0, &format!("/v1/session/renew/{holder}"), "")
            .is_err()
    );

    crate::verdict::await_finding(
        deployment.server("dc1"),
        &deployment.token("dc1"),
        "quorum",
        "failure",
    );
    deployment.heal("dc1");
    quorum.await_copy(0, "during", "the cut");
    assert_eq!(
        wait("an answer in dc1", TEST_TIMEOUT, || acquire(
            0,
            &quorum.session(0, TTL)
        )),
        false
    );

    let of_replaced = quorum.session(2, Duration::from_secs(3600));
    // A new machine has neither the member's data nor the agent's.
    let host = deployment.agent("dc3");
    members[2].kill();
    host.terminate();
    for machine in [host, &members[2]] {
        fs::remove_dir_all(machine.config_dir.join("data")).unwrap();
        machine.start();
    }
    quorum.await_copy(2, "during", "the cut");
    wait("the new member to vote", TEST_TIMEOUT, || {
        let id = fs::read_to_string(members[2].config_dir.join("data/node-id")).unwrap();
        let peers = members[0].shell("causeway operator raft list-peers")?;
        if peers.contains(id.trim()) {
            Ok(())
        } else {
            Err(peers)
        }
    });
    quorum.await_voters(0);
    quorum
        .put(2, &format!("/v1/session/renew/{of_replaced}"), "")
        .unwrap();
    deployment.cut("dc2");
    quorum.write(2, "with", "the new member");
    deployment.heal("dc2");

    members.iter().for_each(Machine::kill);
    let path = "/v1/health/service/web?dc=dc2";
    wait(
        "the catalogs without the quorum",
        TEST_TIMEOUT,
        || match host.get(path, &deployment.token("dc1")).ok()?.text() {
            found if found.contains("dc2-agent") => Ok(()),
            found => Err(found),
        },
    );
}
