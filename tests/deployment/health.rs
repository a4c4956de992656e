//! A failure looks like a failure wherever health is reported.
//!
//! Each failure names the reports that it concerns. They must be good before it, must say that
//! something is wrong or unknown during it, and must be good again afterwards.

use std::fs;

use causeway_testkit::deployment::{Deployment, Machine, Options, copy_directory, printed};
use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{TEST_TIMEOUT, wait, wait_for_log};
use serde_json::{Value, json};

use self::Report::*;

/// A place where an operator or a program reads health.
#[derive(Debug, Clone, Copy)]
enum Report {
    StatusLeader,
    KnownLeaderHeader,
    AgentSelfLeader,
    IsLeaderMetric,
    RaftConfiguration,
    StaleRaftConfiguration,
    ListPeers,
    AutopilotHealth,
    /// The web interface reads this for its headline.
    AutopilotState,
    AclReplication,
    /// The state of the link to a datacenter: in the API, as a peering, in a metric, and in
    /// `federation list`.
    LinkState(&'static str),
    Peering(&'static str),
    LinkMetric(&'static str),
    FederationList(&'static str),
    /// The headers of a stale read of another datacenter.
    RemoteRead(&'static str),
    /// One check of `federation doctor`.
    Doctor(&'static str),
}

/// The meaning of a report, with its text.
#[derive(Debug)]
enum Reading {
    AllIsWell,
    /// It says that something is wrong or unknown.
    Trouble(#[allow(dead_code, reason = "a failed wait prints it")] String),
    /// It says neither, as a cut response, a refused token or an unexpected document do.
    Broken(#[allow(dead_code, reason = "a failed wait prints it")] String),
}

impl Reading {
    /// `is_well`: `None` if the text is not what this report looks like.
    fn new(is_well: Option<bool>, text: String) -> Self {
        match is_well {
            Some(true) => Self::AllIsWell,
            Some(false) => Self::Trouble(text),
            None => Self::Broken(text),
        }
    }
}

/// The values of `X-Causeway-Reason` with which an error reports an outage.
const OUTAGES: [&str; 3] = ["no-leader", "unreachable", "deadline"];

/// Asks one machine.
struct Reader<'a> {
    machine: &'a Machine,
    token: &'a str,
}

impl Reader<'_> {
    fn response(&self, path: &str, is_well: impl Fn(&Answer) -> Option<bool>) -> Reading {
        let answer = self.machine.get(path, self.token);
        let reason = answer.header("x-causeway-reason").unwrap_or_default();
        let text = format!("{} {reason} {}", answer.code, answer.text());
        match answer.code {
            // Autopilot sends its usual document with 429 while a server is unhealthy.
            200 | 429 => Reading::new(is_well(&answer), text),
            500 if OUTAGES.contains(&reason) => Reading::Trouble(text),
            _ => Reading::Broken(text),
        }
    }

    fn json(&self, path: &str, is_well: impl Fn(&Value) -> Option<bool>) -> Reading {
        self.response(path, |answer| {
            is_well(&serde_json::from_slice(&answer.body).ok()?)
        })
    }

    fn knows_leader(&self, path: &str) -> Reading {
        self.response(path, |answer| {
            answer.header("x-consul-knownleader")?.parse().ok()
        })
    }

    /// The gauge must exist: an alert on its value would not fire without it.
    fn gauge_is_one(&self, name: &str, label: &str) -> Reading {
        self.json("/v1/agent/metrics", |metrics| {
            let gauge = metrics["Gauges"].as_array()?.iter().find(|gauge| {
                let found = gauge["Name"].as_str().unwrap_or_default().replace('.', "_");
                found.ends_with(name) && gauge["Labels"].to_string().contains(label)
            })?;
            Some(gauge["Value"].as_f64()? == 1.0)
        })
    }

    /// Runs a command that prints a table with this heading, or passes on the agent's error.
    fn table(&self, args: &[&str], heading: &str, is_well: impl Fn(&str) -> bool) -> Reading {
        let output = self.machine.cli_as(self.token, args);
        let text = printed(&output);
        if text.lines().any(|line| line.starts_with(heading)) {
            return Reading::new(Some(text.lines().any(is_well)), text);
        }
        if output.status.code() == Some(1) && text.contains("response code: 500") {
            return Reading::Trouble(text);
        }
        Reading::Broken(text)
    }

    fn read(&self, report: Report) -> Reading {
        let has_leader = |configuration: &Value| {
            let servers = configuration["Servers"].as_array()?;
            Some(servers.iter().any(|server| server["Leader"] == true))
        };
        match report {
            StatusLeader => self.json("/v1/status/leader", |leader| {
                Some(!leader.as_str()?.is_empty())
            }),
            KnownLeaderHeader => self.knows_leader("/v1/catalog/nodes?stale"),
            AgentSelfLeader => self.json("/v1/agent/self", |own| {
                own["Stats"]["consul"]["leader"].as_str()?.parse().ok()
            }),
            IsLeaderMetric => self.gauge_is_one("server_isLeader", ""),
            RaftConfiguration => self.json("/v1/operator/raft/configuration", has_leader),
            StaleRaftConfiguration => {
                self.json("/v1/operator/raft/configuration?stale", has_leader)
            }
            ListPeers => {
                let args = ["operator", "raft", "list-peers", "-stale"];
                self.table(&args, "Node", |line| line.contains(" leader "))
            }
            AutopilotHealth => self.json("/v1/operator/autopilot/health", |health| {
                health["Healthy"].as_bool()
            }),
            AutopilotState => self.json("/v1/operator/autopilot/state", |state| {
                Some(!state["Leader"].as_str()?.is_empty())
            }),
            AclReplication => self.json("/v1/acl/replication", |state| {
                Some(state["Running"].as_bool()? && state["LastErrorMessage"].is_null())
            }),
            LinkState(other) => self.json("/v1/federation/sites", |sites| {
                let mut sites = sites.as_array()?.iter();
                let site = sites.find(|site| site["Datacenter"] == other)?;
                Some(site["State"].as_str()? == "linked")
            }),
            Peering(other) => self.json(&format!("/v1/peering/{other}"), |peer| {
                Some(peer["State"].as_str()? == "ACTIVE")
            }),
            LinkMetric(other) => self.gauge_is_one("gateway_site_linked", other),
            FederationList(other) => self.table(&["federation", "list"], "Datacenter", |line| {
                line.starts_with(other) && line.contains(" linked ")
            }),
            RemoteRead(other) => {
                self.knows_leader(&format!("/v1/health/service/web?stale&dc={other}"))
            }
            Doctor(check) => {
                let path = format!("/v1/federation/doctor/{}", self.machine.datacenter);
                self.json(&path, |findings| doctor_passes(findings, check))
            }
        }
    }
}

fn doctor_passes(findings: &Value, check: &str) -> Option<bool> {
    let mut verdicts = Vec::new();
    for finding in findings.as_array()? {
        if finding["Check"] == check {
            verdicts.push(finding["Verdict"].as_str()?);
        }
    }
    // The check `servers` appears only when it fails. Another one that is missing says nothing.
    if verdicts.is_empty() && check != "servers" {
        return None;
    }
    Some(verdicts.iter().all(|verdict| *verdict == "PASS"))
}

/// Reports, each at the machine of this name.
type Reports<'a> = &'a [(&'a str, &'a [Report])];

/// Waits until all reports are good, or until none is. They are read side by side, since a read
/// without a leader takes seconds.
fn await_reports(deployment: &Deployment, reports: Reports<'_>, are_good: bool, when: &str) {
    let token = deployment.token("dc1");
    std::thread::scope(|scope| {
        for (name, report) in reports
            .iter()
            .flat_map(|(name, reports)| reports.iter().map(move |report| (name, report)))
        {
            let reader = Reader {
                machine: deployment.machine(name),
                token: &token,
            };
            scope.spawn(move || {
                let subject = format!("{report:?} at {name} {when}");
                wait(&subject, TEST_TIMEOUT, || match reader.read(*report) {
                    Reading::AllIsWell if are_good => Ok(()),
                    Reading::Trouble(_) if !are_good => Ok(()),
                    other => Err(format!("{other:?}")),
                });
            });
        }
    });
}

fn is_reported(
    deployment: &Deployment,
    failure: &str,
    reports: Reports<'_>,
    cause: impl FnOnce(),
    repair: impl FnOnce(),
) {
    await_reports(deployment, reports, true, &format!("before {failure}"));
    cause();
    await_reports(deployment, reports, false, &format!("during {failure}"));
    repair();
    await_reports(deployment, reports, true, &format!("after {failure}"));
}

const LEADER: &[Report] = &[
    StatusLeader,
    KnownLeaderHeader,
    RaftConfiguration,
    StaleRaftConfiguration,
    ListPeers,
    AutopilotHealth,
    AutopilotState,
    Doctor("servers"),
];
const LINK_TO_DC1: &[Report] = &[
    LinkState("dc1"),
    Peering("dc1"),
    FederationList("dc1"),
    RemoteRead("dc1"),
];
const REPLICATION: &[Report] = &[
    AclReplication,
    Doctor("acl-replication"),
    Doctor("config-replication"),
];

#[test]
fn failures_inside_a_datacenter_are_reported() {
    let deployment = &Deployment::start("health");
    let all_but = |survivor: &Machine| {
        deployment
            .servers("dc1")
            .into_iter()
            .filter(|server| server.name != survivor.name)
            .collect::<Vec<_>>()
    };

    let leader = deployment.leader("dc1");
    let reports: Reports<'_> = &[
        (&leader.name, LEADER),
        (&leader.name, &[AgentSelfLeader, IsLeaderMetric]),
        ("dc1-agent", LEADER),
    ];
    await_reports(
        deployment,
        reports,
        true,
        "before the loss of both followers",
    );
    all_but(leader).into_iter().for_each(Machine::kill);
    await_reports(
        deployment,
        reports,
        false,
        "after the loss of both followers",
    );
    all_but(leader).into_iter().for_each(Machine::start);
    await_reports(
        deployment,
        &[(&leader.name, LEADER)],
        true,
        "after their return",
    );

    let follower = all_but(deployment.leader("dc1"))[0];
    is_reported(
        deployment,
        "the loss of the leader and a follower",
        &[(&follower.name, LEADER), ("dc1-agent", LEADER)],
        || all_but(follower).into_iter().for_each(Machine::kill),
        || all_but(follower).into_iter().for_each(Machine::start),
    );

    let server = deployment.server("dc2");
    is_reported(
        deployment,
        "the loss of an agent's servers",
        &[("dc2-agent", LEADER), ("dc2-agent", LINK_TO_DC1)],
        || server.kill(),
        || server.start(),
    );

    let replication_token =
        json!({ "acl": { "tokens": { "replication": "5f1d7c52-0b1e-4a7e-9d55-3f7a1c9e8b20" } } });
    is_reported(
        deployment,
        "replication with an unknown token",
        &[
            ("dc2-server-1", &REPLICATION[..2]),
            ("dc2-agent", &REPLICATION[..2]),
        ],
        || {
            server.write_config("wrong-token.json", &replication_token);
            server.signal("HUP");
        },
        || {
            fs::remove_file(server.config_dir.join("wrong-token.json")).unwrap();
            server.signal("HUP");
        },
    );

    let generated = fs::read(deployment.server("dc1").config_dir.join("server.json")).unwrap();
    let restart_dc1 = |change: &dyn Fn(&Machine)| {
        deployment
            .servers("dc1")
            .into_iter()
            .for_each(Machine::kill);
        for server in deployment.servers("dc1") {
            change(server);
            server.start();
        }
    };
    let renewal: &[Report] = &[Doctor("renewal")];
    is_reported(
        deployment,
        "the loss of the CA key",
        &[
            ("dc1-server-1", renewal),
            ("dc1-agent", renewal),
            ("dc3-agent", renewal),
        ],
        || {
            restart_dc1(&|server| {
                server.edit_config("server.json", |config| {
                    drop(
                        config["gateway"]
                            .as_object_mut()
                            .unwrap()
                            .remove("ca_key_file"),
                    )
                })
            });
            wait("the doctor to name the cause", TEST_TIMEOUT, || {
                let text = printed(
                    &deployment
                        .server("dc3")
                        .cli(&["federation", "doctor", "dc3"]),
                );
                if text.contains("no gateway has the CA key")
                    && !text.ends_with("No check failed\n")
                {
                    Ok(())
                } else {
                    Err(text)
                }
            });
        },
        || {
            restart_dc1(&|server| {
                fs::write(server.config_dir.join("server.json"), &generated).unwrap()
            })
        },
    );
}

#[test]
#[ignore = "needs root"]
fn failures_between_datacenters_are_reported() {
    let mut deployment = Deployment::start("health-links");
    move_gateway_to_its_own_machine(&mut deployment);
    let deployment = &deployment;

    let mut reports: Vec<(&str, &[Report])> = vec![
        ("dc2-server-1", &[LinkMetric("dc1")]),
        (
            "dc1-agent",
            &[
                LinkState("dc2"),
                Peering("dc2"),
                FederationList("dc2"),
                RemoteRead("dc2"),
            ],
        ),
        ("dc3-agent", &[LinkState("dc2"), RemoteRead("dc2")]),
    ];
    for machine in ["dc2-server-1", "dc2-agent"] {
        reports.extend([
            (machine, LINK_TO_DC1),
            (machine, REPLICATION),
            (machine, &[Doctor("renewal")]),
        ]);
    }
    is_reported(
        deployment,
        "a cut link",
        &reports,
        || deployment.cut("dc2"),
        || deployment.heal("dc2"),
    );

    let gateway = deployment.machine("dc3-gateway");
    let listed = || {
        let mut names: Vec<String> = serde_json::from_value(
            deployment
                .agent("dc3")
                .get("/v1/catalog/datacenters", "")
                .json()
                .unwrap(),
        )
        .unwrap();
        names.sort();
        names
    };
    let reports = ["dc3-server-1", "dc3-agent"]
        .map(|machine| [(machine, LINK_TO_DC1), (machine, REPLICATION)])
        .concat();
    let stop_gateway = || {
        assert_eq!(listed(), ["dc1", "dc2", "dc3"]);
        gateway.kill();
    };
    let start_gateway = || {
        assert_eq!(
            listed(),
            ["dc1", "dc2", "dc3"],
            "unreachable datacenters still exist"
        );
        let server = deployment.server("dc3");
        crate::verdict::await_finding(server, &deployment.token("dc1"), "gateways", "failure");
        server.kill();
        server.start();
        wait(
            "a restarted server to say that it does not know the datacenters",
            TEST_TIMEOUT,
            || {
                let text = server.get("/v1/catalog/datacenters", "").text();
                if text.contains("are not known") {
                    Ok(())
                } else {
                    Err(text)
                }
            },
        );
        gateway.start();
    };
    is_reported(
        deployment,
        "the loss of all gateways",
        &reports,
        stop_gateway,
        start_gateway,
    );
}

/// Adds a gateway to dc3 as the manual says, and takes that role from its server.
fn move_gateway_to_its_own_machine(deployment: &mut Deployment) {
    deployment.add_machine("dc3-gateway", "dc3", [10, 2, 0, 20].into());
    let server = deployment.server("dc3");
    let gateway = deployment.machine("dc3-gateway");
    let token = deployment.server("dc1").run(&[
        "federation",
        "token",
        "create",
        "-gateway",
        "-datacenter",
        "dc3",
        "-format=json",
    ]);
    let token: Value = serde_json::from_str(&token).unwrap();

    copy_directory(
        &server.config_dir.join("agent"),
        &gateway.home.join("agent"),
    );
    gateway.run(&[
        "federation",
        "join",
        "-settings",
        "agent",
        "-out",
        ".",
        token["Token"].as_str().unwrap(),
    ]);
    deployment.boot(gateway, &Options::default());

    server.kill();
    server.edit_config("server.json", |config| {
        drop(config.as_object_mut().unwrap().remove("gateway"))
    });
    server.start();
}

#[test]
#[ignore = "needs root"]
fn a_server_without_space_for_snapshots_keeps_running() {
    let often = |machine: &Machine| {
        if machine.name == "dc3-server-1" {
            machine.write_config(
                "snapshots.json",
                &json!({ "raft_snapshot_threshold": 20, "raft_snapshot_interval": "0s" }),
            );
        }
    };
    let deployment = Deployment::start_with(
        "full-disk",
        &Options {
            prepare: &often,
            ..Options::default()
        },
    );
    let server = deployment.server("dc3");
    let token = deployment.token("dc1");
    let job = || {
        let jobs = server.get("/v1/operator/jobs", &token).json().unwrap();
        jobs.as_array()
            .unwrap()
            .iter()
            .find(|job| job["Name"] == "raft-snapshots")
            .unwrap()
            .clone()
    };
    let write = || {
        server
            .put("/v1/kv/large", &token, &"x".repeat(100_000))
            .ok()
            .unwrap()
    };

    let full = SmallDisk::mount(&server.config_dir.join("data/raft/snapshots"));
    wait("two failed snapshots", TEST_TIMEOUT, || {
        write();
        if job()["Failures"].as_u64() >= Some(2) {
            Ok(())
        } else {
            Err(job().to_string())
        }
    });
    wait_for_log("cannot write a snapshot", || server.log());

    let runs = job()["Runs"].as_u64();
    drop(full);
    wait("a snapshot once there is space", TEST_TIMEOUT, || {
        if job()["Runs"].as_u64() > runs {
            Ok(())
        } else {
            Err(job().to_string())
        }
    });
    write();
}

/// A file system of 64 KiB, mounted until it is dropped.
pub(crate) struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    pub(crate) fn mount(directory: &std::path::Path) -> Self {
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=64k", "tmpfs"])
            .arg(directory)
            .status();
        assert!(mounted.unwrap().success(), "this test needs root");
        Self(directory.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount")
            .arg("--lazy")
            .arg(&self.0)
            .status();
    }
}
