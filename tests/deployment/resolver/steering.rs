//! Drains, shares and the forecast of a loss, as `docs/resolving.md` and
//! `docs/reference/service-resolver.md` describe them.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use causeway_testkit::deployment::{Deployment, Machine, printed, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;

use super::{register, set_status, write_resolver};

const NAME: &str = "web.service.consul";

/// Waits until DNS, the health API and a prepared query on a machine all lead to this datacenter.
fn await_served_by(caller: &Machine, datacenter: &str) {
    let expected = format!("{datacenter}-agent");
    wait(
        &format!("{datacenter} to serve {}", caller.name),
        TEST_TIMEOUT,
        || {
            let listed = caller.get("/v1/health/service/web?passing", "").json()?;
            let listed = listed[0]["Node"]["Node"]
                .as_str()
                .unwrap_or_default()
                .to_owned();
            let found = [
                caller.connect(NAME)?,
                caller.connect("web.query.consul")?,
                listed,
            ];
            if found.iter().all(|name| *name == expected) {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        },
    );
}

/// Runs `federation` with these words on a server, and returns its exit code and its output.
fn federation(deployment: &Deployment, datacenter: &str, words: &str) -> (i32, String) {
    let args: Vec<&str> = ["federation"].into_iter().chain(words.split(' ')).collect();
    let output = deployment
        .server(datacenter)
        .cli_as(&deployment.token("dc1"), &args);
    (output.status.code().unwrap(), printed(&output))
}

/// Ends a thread's loop when dropped, also if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "needs root"]
fn a_drain_moves_every_way_of_asking_without_a_failed_request() {
    let deployment = super::start("drain");
    let (own, other) = (deployment.agent("dc2"), deployment.agent("dc3"));
    let order = json!({"Datacenters": ["dc2", "dc1"]});
    write_resolver(
        &deployment,
        json!({"Name": "web", "Failover": {"*": order}}),
    );
    let query = json!({"Name": "web", "Service": {"Service": "web", "Failover": order}});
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
    other.set_healthy("web", false);
    await_served_by(own, "dc2");
    await_served_by(other, "dc2");

    // This token sees no instance in the datacenter that takes over.
    let narrow = deployment.create_token(
        r#"service "web" { policy = "read" } node_prefix "dc2-" { policy = "read" }"#,
    );
    let narrow_list = || own.get("/v1/health/service/web?passing", &narrow.secret);
    wait("the new token", TEST_TIMEOUT, || narrow_list().ok());

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                own.connect(NAME).unwrap();
                other.connect(NAME).unwrap();
                assert!(narrow_list().text().contains("dc2-agent"));
                let result = own.get("/v1/query/web/execute", &narrow.secret).text();
                assert!(result.contains("dc2-agent"), "{result}");
                assert_ne!(
                    own.get("/v1/health/service/web?passing", "")
                        .ok()
                        .unwrap()
                        .text(),
                    "[]"
                );
            }
        });
        let commands = &code_block("drain-steps");
        let mut commands = commands
            .lines()
            .map(|line| deployment.server("dc1").shell(line).unwrap());
        let forecast = commands.next().unwrap();
        assert!(
            forecast.contains("web: from 1 healthy instances to 1 in web.service.dc1"),
            "{forecast}"
        );

        let index = own.get("/v1/health/service/web?passing", "").index();
        let path = format!("/v1/health/service/web?passing&index={index}&wait=10m");
        let watcher = scope.spawn(move || own.get(&path, "").text());
        assert_eq!(
            commands
                .next()
                .unwrap()
                .matches("avoids dc2 for 2h")
                .count(),
            3
        );
        assert!(watcher.join().unwrap().contains("dc1-agent"));
        await_served_by(own, "dc1");
        await_served_by(other, "dc1");
        assert_eq!(
            other.connect("web.service.dc2.consul").unwrap(),
            "dc2-agent"
        );
        assert_eq!(commands.next().unwrap().matches("new switches").count(), 3);

        assert_eq!(
            commands.next().unwrap().matches("uses dc2 again").count(),
            3
        );
        await_served_by(own, "dc2");
        await_served_by(other, "dc2");
    });

    // A drain never empties an answer, outlasts a restart, and ends by itself.
    assert_eq!(
        federation(&deployment, "dc3", "drain -service web dc2").0,
        0
    );
    let (_, text) = federation(&deployment, "dc1", "drain -undo dc2");
    assert!(text.contains("drain -undo -service web dc2"), "{text}");
    deployment.server("dc2").kill();
    deployment.server("dc2").start();
    await_served_by(own, "dc1");
    deployment.agent("dc1").set_healthy("web", false);
    await_served_by(own, "dc2");
    deployment.agent("dc1").set_healthy("web", true);
    await_served_by(own, "dc1");
    assert_eq!(
        federation(&deployment, "dc1", "drain -service web -for 1s dc2").0,
        0
    );
    await_served_by(own, "dc2");

    let reader = deployment.create_token(r#"operator = "read""#);
    let refused = deployment
        .server("dc1")
        .cli_as(&reader.secret, &["federation", "drain", "dc2"]);
    assert_eq!(refused.status.code(), Some(1), "{}", printed(&refused));
    assert!(printed(&refused).contains("-token-file"));
    let blind = deployment
        .server("dc1")
        .cli_as(&reader.secret, &["federation", "what-if", "dc2"]);
    assert_eq!(blind.status.code(), Some(2), "{}", printed(&blind));
    assert!(
        federation(&deployment, "dc1", "drain dc9")
            .1
            .contains("no datacenter \"dc9\"")
    );

    // The forecast of a cut comes true, and a drain needs no primary.
    let (code, forecast) = federation(&deployment, "dc3", "what-if dc1");
    assert!(
        code == 2 && forecast.contains("web, in dc3") && forecast.contains("dc2 | dc3"),
        "{forecast}"
    );
    assert!(
        forecast.contains("it is the primary") && forecast.contains("it is the only holder"),
        "{forecast}"
    );
    deployment.cut("dc1");
    wait("the loss of the name", TEST_TIMEOUT, || {
        match other.connect(NAME) {
            Ok(name) => Err(name),
            Err(_) => Ok(()),
        }
    });
    let (code, text) = federation(&deployment, "dc2", "drain dc1");
    assert!(
        code == 2 && text.contains("dc2: avoids dc1") && text.contains("dc1: failed"),
        "{text}"
    );
}

/// Calls `getaddrinfo` for [`NAME`] on a machine whose name server is its agent, and returns the
/// first address of each call.
fn getaddrinfo(machine: &Machine, calls: usize) -> Vec<IpAddr> {
    machine.space.as_ref().unwrap().nft(
        "add table ip dns
         add chain ip dns out { type nat hook output priority -100; }
         add rule ip dns out udp dport 53 redirect to :8600",
    );
    // The mounts exist only for this command. They also hide the socket of a cache of the host.
    let script = format!(
        "echo nameserver 127.0.0.1 >resolv.conf; echo hosts: dns >nsswitch.conf
         for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
         if [ -d /run/nscd ]; then mount -t tmpfs none /run/nscd; fi
         getent ahosts $(yes {NAME} | head -n {calls})"
    );
    let mut command = machine.command("unshare");
    command.args(["--mount", "sh", "-ec", &script]);
    let output = succeeded(&machine.within(|| command.output()).unwrap()).unwrap();
    // Only the first line of each result has the name.
    let first_lines = output.lines().filter(|line| line.contains(NAME));
    first_lines
        .map(|line| line.split(' ').next().unwrap().parse().unwrap())
        .collect()
}

#[test]
#[ignore = "needs root"]
fn shares_divide_the_answers_of_dns() {
    let deployment = super::start("shares");
    let caller = deployment.agent("dc3");
    let operator = deployment.server("dc1");
    let example = &code_block("resolver-split");
    std::fs::write(operator.home.join("web.hcl"), example).unwrap();
    operator.run(&["config", "write", "web.hcl"]);
    wait("the rule", TEST_TIMEOUT, || {
        let text = printed(&caller.cli_as(&deployment.token("dc1"), &["resolve", "web"]));
        if text.contains("80% to web.service.dc1, 20% to web.service.dc2") {
            Ok(())
        } else {
            Err(text)
        }
    });

    // Two points are five standard deviations of so many draws.
    let addresses = |name| caller.dig(name, RecordType::A).unwrap().answers;
    let [first, second] = ["web.service.dc1.consul", "web.service.dc2.consul"].map(addresses);
    let answers: Vec<_> = (0..10_000).map(|_| addresses(NAME)).collect();
    let count = |expected| answers.iter().filter(|answer| *answer == expected).count();
    assert!(
        (1800..=2200).contains(&count(&second)),
        "{}",
        count(&second)
    );
    assert_eq!(count(&first) + count(&second), answers.len());

    // The C library would prefer an address in the caller's own network, if an answer had both.
    let program = deployment.agent("dc2");
    let far = program.resolve("web.service.dc1.consul").unwrap().ip();
    wait("the rule in dc2", TEST_TIMEOUT, || {
        let found = program.resolve(NAME)?;
        (found.ip() == far)
            .then_some(())
            .ok_or_else(|| found.to_string())
    });
    let chosen = getaddrinfo(program, 10_000);
    let count = |expected: IpAddr| chosen.iter().filter(|found| **found == expected).count();
    let near = count(program.address.into());
    println!("getaddrinfo chose dc2 {near} times of {}", chosen.len());
    assert!((1800..=2200).contains(&near), "{near}");
    assert_eq!(count(far) + near, 10_000);

    register(
        &deployment,
        caller,
        "db",
        "critical",
        json!({"ID": "db", "Tags": ["primary"]}),
    );
    write_resolver(
        &deployment,
        json!({"Name": "db", "Meta": {"causeway-last-resort": "true"}}),
    );
    let await_code = |name: &str, expected| {
        wait(name, TEST_TIMEOUT, || {
            match caller.dig(name, RecordType::A)?.code {
                code if code == expected => Ok(()),
                code => Err(code.to_string()),
            }
        });
    };
    await_code("db.service.consul", ResponseCode::NoError);
    await_code("primary.db.service.consul", ResponseCode::NXDomain);
    set_status(&deployment, caller, "db", "pass");
    let path = "/v1/agent/service/maintenance/db?enable=true";
    caller.put(path, &deployment.token("dc3"), "").ok().unwrap();
    await_code("db.service.consul", ResponseCode::NXDomain);

    // A default policy of `allow` makes everybody an operator, so a drain needs an export then.
    let server = deployment.server("dc2");
    server.terminate();
    server.edit_config("server.json", |config| {
        config["acl"]["default_policy"] = "allow".into()
    });
    server.start();
    wait("the refusal", TEST_TIMEOUT, || {
        let body = json!({"Datacenter": "dc2", "Duration": "1h"}).to_string();
        let answer = operator.put("/v1/operator/drain?dc=dc2", "", &body);
        assert_ne!(answer.code, 200);
        if answer
            .text()
            .contains(r#"drains (methods = ["operator"], operations = ["read", "write"])"#)
        {
            Ok(())
        } else {
            Err(answer.text())
        }
    });
}
