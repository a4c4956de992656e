//! One federation takes each of its datacenters through a drain, a cut and its permanent loss,
//! under load. A new datacenter replaces each one, so none of the first three is left at the end.
//! `--nocapture` prints the times.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Instant;

use causeway_certs::certificates::Kind;
use causeway_testkit::deployment::{Deployment, Options, Uplink, printed, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::manual::code_block;
use serde_json::{Value, json};

use super::load::{Load, Outcome, PORT, Probe, Way};
use super::{
    CA_KEY, add_standby, await_renewal, bring_token, current_authority, rotate_secrets, with_names,
};
use crate::manual::private;

/// A service with an instance in every datacenter.
const EVERYWHERE: &str = "everywhere";
/// A service that prefers its instance in the victim, and has another one in the spare.
const PAIR: &str = "pair";
/// A service with its only instance in the victim.
const SINGLE: &str = "single";

/// The turn of one datacenter.
struct Round<'a> {
    deployment: &'a Deployment,
    /// The token with permissions everywhere.
    token: &'a str,
    victim: &'a str,
    spare: &'a str,
    /// The datacenter that has no instance of [`PAIR`].
    third: &'a str,
}

impl Round<'_> {
    /// Takes the victim through all stages. `recover` runs after its loss, and still under load.
    fn run(&self, recover: impl FnOnce()) {
        self.place_services();
        let agents = [self.victim, self.spare, self.third].map(|name| self.deployment.agent(name));
        Load::during(&agents, &[EVERYWHERE, PAIR, SINGLE], |load| {
            self.await_usual(load, "the start", Instant::now());
            let began = Instant::now();
            self.drain(load);
            let count = load.assert_no_failure("the drain", began, |_| true);
            println!("{}: none of {count} requests failed", self.victim);

            let forecast = self.forecast();
            let moved = self.lose(load, "cut", &forecast, || self.deployment.cut(self.victim));
            let healed = Instant::now();
            self.deployment.heal(self.victim);
            self.await_usual(load, "the end of the cut", healed);
            load.assert_no_failure("the cut", began, |probe| !self.depends_on_victim(probe));
            load.assert_no_failure("the failover", moved, |probe| probe.service == PAIR);

            load.stop_in(self.victim);
            let moved = self.lose(load, "loss", &forecast, || self.destroy());
            recover();
            load.assert_no_failure("the recovery", moved, |probe| probe.service != SINGLE);
            load.assert_no_failure("the loss", began, |probe| !self.depends_on_victim(probe));
        });
    }

    fn place_services(&self) {
        let Self {
            deployment,
            token,
            victim,
            spare,
            third,
        } = *self;
        let nearest = json!({ "Nearest": true });
        for (service, places, failover) in [
            (EVERYWHERE, &[victim, spare, third][..], &nearest),
            (
                PAIR,
                &[victim, spare],
                &json!({ "Datacenters": [victim, spare] }),
            ),
            (SINGLE, &[victim], &nearest),
        ] {
            let rule = json!({ "Kind": "service-resolver", "Name": service, "Failover": { "*": failover }, "Hysteresis": "1s" });
            wait("a rule", TEST_TIMEOUT, || {
                deployment
                    .server(third)
                    .put("/v1/config", token, &rule.to_string())
                    .ok()
            });
            for datacenter in [victim, spare, third] {
                let (agent, own_token) =
                    (deployment.agent(datacenter), deployment.token(datacenter));
                let instance = json!({ "Name": service, "Port": PORT }).to_string();
                wait("a registration", TEST_TIMEOUT, || {
                    agent
                        .put("/v1/agent/service/register", &own_token, &instance)
                        .ok()
                });
                if !places.contains(&datacenter) {
                    let path = format!("/v1/agent/service/deregister/{service}");
                    agent.put(&path, &own_token, "").ok().unwrap();
                }
            }
        }
    }

    /// The datacenter that answers a probe while nothing is drained or lost.
    fn usual<'a>(&'a self, probe: &'a Probe<'_>) -> &'a str {
        match probe.service {
            EVERYWHERE => probe.caller(),
            PAIR if probe.caller() == self.spare => self.spare,
            _ => self.victim,
        }
    }

    fn depends_on_victim(&self, probe: &Probe<'_>) -> bool {
        probe.caller() != self.victim && self.usual(probe) == self.victim
    }

    /// Whether a probe has left the victim if it can, and has stayed where it was otherwise.
    fn has_moved(&self, probe: &Probe<'_>, outcome: &Outcome) -> bool {
        outcome.as_deref().is_ok_and(|found| match probe.service {
            PAIR => found == self.spare,
            EVERYWHERE if probe.caller() == self.victim => found != self.victim,
            _ => found == self.usual(probe),
        })
    }

    fn await_usual(&self, load: &Load<'_>, what: &str, since: Instant) {
        let time = load.await_outcomes(what, since, |probe, outcome| {
            outcome.as_deref() == Ok(self.usual(probe))
        });
        println!(
            "{}: after {what}, all answers were as usual in {time}",
            self.victim
        );
    }

    /// Runs `federation` with these words and the victim's name, on a server of the spare.
    fn federation(&self, words: &[&str]) -> std::process::Output {
        let args = [&["federation"], words, &[self.victim]].concat();
        self.deployment.server(self.spare).cli_as(self.token, &args)
    }

    fn drain(&self, load: &Load<'_>) {
        let began = Instant::now();
        succeeded(&self.federation(&["drain"])).unwrap();
        println!("{}: the command took {:.1?}", self.victim, began.elapsed());
        let time = load.await_outcomes("the drain", began, |probe, outcome| {
            self.has_moved(probe, outcome)
        });
        println!("{}: the drain reached all agents in {time}", self.victim);

        let began = Instant::now();
        succeeded(&self.federation(&["drain", "-undo"])).unwrap();
        self.await_usual(load, "the end of the drain", began);
    }

    /// The services and callers that `what-if` expects to have no answer.
    fn forecast(&self) -> Vec<(String, String)> {
        let text = wait("a second path", TEST_TIMEOUT, || {
            let text = printed(&self.federation(&["what-if", "-all"]));
            if text.starts_with("Names that would have no answer:") && !text.contains("Paths that")
            {
                Ok(text)
            } else {
                Err(text)
            }
        });
        let lines = text
            .lines()
            .skip(1)
            .map_while(|line| line.trim().split_once(", in "));
        lines
            .flat_map(|(service, callers)| {
                callers
                    .split(", ")
                    .map(|caller| (service.to_owned(), caller.to_owned()))
            })
            .collect()
    }

    /// Makes the victim fail. Waits until the others have noticed that, and exactly the connections
    /// fail that `what-if` has named. Returns the time from which all other names must be answered.
    fn lose(
        &self,
        load: &Load<'_>,
        what: &str,
        forecast: &[(String, String)],
        fail: impl FnOnce(),
    ) -> Instant {
        load.set_impatient(|probe| self.depends_on_victim(probe));
        let began = Instant::now();
        fail();
        wait(&format!("the {what} to be noticed"), TEST_TIMEOUT, || {
            let all = self
                .deployment
                .server(self.third)
                .get("/v1/federation/sites", self.token)
                .json()?;
            let is_lost =
                |one: &Value| one["Datacenter"] == self.victim && one["State"] == "unreachable";
            all.as_array()
                .unwrap()
                .iter()
                .any(is_lost)
                .then_some(())
                .ok_or_else(|| all.to_string())
        });
        let noticed = began.elapsed();

        let is_exempt =
            |probe: &Probe<'_>| probe.caller() == self.victim || probe.service == SINGLE;
        let time = load.await_outcomes("the failover", began, |probe, outcome| {
            is_exempt(probe) || self.has_moved(probe, outcome)
        });
        println!(
            "{}: the {what} was noticed in {noticed:.1?}, and all names had moved in {time}",
            self.victim
        );
        let moved = Instant::now();
        load.set_impatient(|probe| self.depends_on_victim(probe) && probe.service == SINGLE);

        // DNS goes on giving the last known address, so only connections show that a name is lost.
        load.await_outcomes(
            &format!("the forecast {forecast:?}"),
            moved,
            |probe, outcome| {
                let is_named =
                    forecast.contains(&(probe.service.to_owned(), probe.caller().to_owned()));
                probe.caller() == self.victim
                    || probe.way != Way::Connection
                    || outcome.is_err() == is_named
            },
        );
        moved
    }

    fn destroy(&self) {
        let machines = self.deployment.machines.iter();
        let machines: Vec<_> = machines
            .filter(|machine| machine.datacenter == self.victim)
            .collect();
        machines.iter().for_each(|machine| machine.kill());
        for machine in machines {
            fs::remove_dir_all(&machine.home).unwrap();
        }
    }

    /// Follows "The primary datacenter is gone" with this standby.
    fn promote(&self, standby: &str, other: &str) {
        let [show, promote, remove] = [
            "primary-gone-show",
            "primary-gone-promote",
            "primary-gone-remove",
        ]
        .map(code_block)
        .map(|step| with_names(&step, self.victim, standby));
        let server = self.deployment.server(standby);
        bring_token(server, self.token);
        assert!(server.shell(&show).unwrap().contains(other));

        let began = Instant::now();
        server.shell(&promote).unwrap();
        let writer = self.deployment.server(other);
        let rule = json!({ "Kind": "service-resolver", "Name": format!("after-{}", self.victim) });
        writer
            .put("/v1/config", self.token, &rule.to_string())
            .ok()
            .unwrap();
        writer.put("/v1/acl/token", self.token, "{}").ok().unwrap();
        println!(
            "{}: a rule and a token were written {:.1?} after the promotion began",
            self.victim,
            began.elapsed()
        );

        server.shell(&remove).unwrap();
        self.await_removal();
    }

    /// Follows "A datacenter is gone".
    fn remove(&self, primary: &str) {
        let [show, remove] = ["gone-list", "gone-remove"].map(code_block);
        let server = self.deployment.server(primary);
        bring_token(server, self.token);
        wait("the loss in the list", TEST_TIMEOUT, || {
            let list = server.shell(&show)?;
            let is_lost =
                |line: &str| line.starts_with(self.victim) && line.contains("unreachable");
            list.lines().any(is_lost).then_some(()).ok_or(list)
        });
        let removed = server.shell(&remove).unwrap();
        assert!(
            removed.contains("from the federation") && removed.contains("Deleted 3 ACL tokens"),
            "{removed}"
        );
        self.await_removal();
    }

    fn await_removal(&self) {
        for datacenter in [self.spare, self.third] {
            wait(
                &format!("{datacenter} to forget {}", self.victim),
                TEST_TIMEOUT,
                || {
                    let listed = self
                        .deployment
                        .agent(datacenter)
                        .get("/v1/catalog/datacenters", "")
                        .ok()?
                        .text();
                    (!listed.contains(self.victim)).then_some(()).ok_or(listed)
                },
            );
        }
    }

    /// Lets a datacenter join, and waits until it reaches both survivors.
    fn admit(&self, issuer: &str, newcomer: &str, flags: &str) {
        let options = Options::default();
        let command = format!("causeway federation join {flags} TOKEN");
        self.deployment
            .join_at(issuer, newcomer, &command, &options);
        self.deployment.start_agent(newcomer, &options);
        let agent = self.deployment.agent(newcomer);
        agent.listen_at("instance", PORT);
        for name in [
            format!("{EVERYWHERE}.service.{}", self.third),
            format!("{PAIR}.service"),
        ] {
            wait(&format!("{newcomer} to reach {name}"), TEST_TIMEOUT, || {
                agent.connect(&format!("{name}.consul"))
            });
        }
    }
}

/// Adds the machines of a datacenter that accepts links at a forwarded port, or only dials out.
fn add_machines(deployment: &mut Deployment, number: u8, servers: u8, accepts_links: bool) {
    let servers: Vec<Ipv4Addr> = private(number, servers);
    let uplink = if accepts_links {
        Uplink::Forwarded(servers.clone())
    } else {
        Uplink::DialsOut
    };
    deployment.add_datacenter(&format!("dc{number}"), &servers, &uplink);
}

#[test]
#[ignore = "needs root"]
fn each_datacenter_is_drained_cut_off_and_lost_under_load() {
    let mut deployment = Deployment::empty("each-in-turn");
    add_machines(&mut deployment, 1, 3, true);
    add_machines(&mut deployment, 2, 3, true);
    add_machines(&mut deployment, 3, 1, false);
    let create = code_block("create-with-standby");
    deployment.create(&create, &Options::default());
    deployment.start_agents(&Options::default());
    rotate_secrets(&deployment);
    for datacenter in deployment.datacenters() {
        deployment.agent(datacenter).listen_at("instance", PORT);
    }
    add_machines(&mut deployment, 4, 1, true);
    add_machines(&mut deployment, 5, 1, false);
    add_machines(&mut deployment, 6, 1, false);

    // The operator keeps these outside all datacenters.
    let authority = current_authority(deployment.server("dc1"));
    let key = fs::read(deployment.server("dc1").config_dir.join(CA_KEY)).unwrap();
    let token = deployment.token("dc1");
    let deployment = &deployment;

    // The primary is lost. Its standby has three servers.
    let round = Round {
        deployment,
        token: &token,
        victim: "dc1",
        spare: "dc2",
        third: "dc3",
    };
    round.run(|| {
        round.promote("dc2", "dc3");
        round.admit("dc2", "dc4", "-listen 0.0.0.0:443 -public 198.51.100.9");
    });
    await_renewal(deployment.server("dc3"), &authority, Kind::Gateway);
    add_standby(deployment, "dc4", "dc2", &key, &token);

    // A datacenter behind two NATs is lost.
    let round = Round {
        deployment,
        token: &token,
        victim: "dc3",
        spare: "dc4",
        third: "dc2",
    };
    round.run(|| {
        round.remove("dc2");
        round.admit("dc2", "dc5", "");
    });

    // The promoted primary is lost, and leaves only datacenters that joined after the first loss.
    let round = Round {
        victim: "dc2",
        spare: "dc5",
        third: "dc4",
        ..round
    };
    round.run(|| {
        round.promote("dc4", "dc5");
        round.admit("dc4", "dc6", "");
    });
    await_renewal(deployment.server("dc5"), &authority, Kind::Gateway);
}
