//! Ten years of a federation with a quorum, whose operator only does what `health` advises.

use std::time::{Duration, SystemTime};

use causeway_certs::verify;
use causeway_testkit::deployment::Machine;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::upkeep::renew_certificates;
use super::{DATACENTERS, Quorum};
use crate::ageing::{advised, await_words};

const DAY: Duration = Duration::from_secs(86_400);
const LAST_DAY: u32 = 3690;

struct Years {
    quorum: Quorum,
    /// Whether the first files are copied back after each step.
    has_playbook: bool,
    rotations: u32,
    quorum_renewals: u32,
}

impl Years {
    fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.quorum
            .deployment
            .machines
            .iter()
            .chain(&self.quorum.members)
    }

    fn look_up(&self) -> Result<(), String> {
        let agents = DATACENTERS.map(|name| self.quorum.deployment.agent(name));
        let running = || agents.iter().filter(|agent| agent.is_running());
        for (from, to) in running().flat_map(|from| running().map(move |to| (from, to))) {
            from.resolve(&format!("web.service.{}.consul", to.datacenter))?;
        }
        Ok(())
    }

    /// Sets all clocks, and waits until the running machines have renewed what is due.
    fn go_to(&self, day: u32) {
        println!("day {day}");
        self.machines()
            .for_each(|machine| machine.set_clock(&format!("+{day}d")));
        for machine in self
            .quorum
            .deployment
            .machines
            .iter()
            .filter(|it| it.is_running())
        {
            self.await_certificates(machine, day);
        }
        self.run_playbook();
    }

    fn run_playbook(&self) {
        self.quorum
            .deployment
            .machines
            .iter()
            .filter(|_| self.has_playbook)
            .for_each(Machine::run_playbook);
    }

    fn await_certificates(&self, machine: &Machine, day: u32) {
        let own = "-name '*.pem' -not -name '*-key.pem' -not -name '*-ca.pem'";
        let files = machine
            .shell(&format!("find {} {own}", machine.datacenter))
            .unwrap();
        assert!(!files.is_empty(), "{}", machine.name);
        let lifetime = DAY * if machine.is_server() { 365 } else { 3 };
        for file in files.lines() {
            wait(&format!("{file} on day {day}"), TEST_TIMEOUT, || {
                self.look_up().unwrap();
                let certificate = CertificateDer::from_pem_slice(
                    causeway_certs::in_force::read_pem(machine.home.join(file))
                        .unwrap()
                        .as_bytes(),
                )
                .unwrap();
                let period = verify::validity(&certificate).unwrap();
                assert_eq!(period.start + DAY * 2 + lifetime, period.end, "{file}");
                let now = SystemTime::now() + DAY * day;
                (period.start < now && now + lifetime / 3 < period.end)
                    .then_some(())
                    .ok_or_else(String::new)
            });
        }
    }

    /// Follows the advice of `health` until it is content.
    fn attend(&mut self) {
        let (mut has_rotated, mut has_renewed) = (false, false);
        let hub = self.quorum.deployment.server("dc1");
        wait("a good verdict", TEST_TIMEOUT * 2, || {
            self.look_up().unwrap();
            hub.shell("causeway health").inspect_err(|text| {
                let has = |name| {
                    text.lines().any(|row| {
                        row.starts_with("dc")
                            && row.split_whitespace().take(5).any(|word| word == name)
                    })
                };
                if has("certificate")
                    && text.contains("the CA, and all")
                    && !std::mem::replace(&mut has_rotated, true)
                {
                    hub.shell(advised(text, "rotate")).unwrap();
                }
                if has("quorum")
                    && text.contains("Renew the certificates")
                    && !std::mem::replace(&mut has_renewed, true)
                {
                    renew_certificates(&self.quorum);
                }
            })
        });
        self.run_playbook();
        self.rotations += u32::from(has_rotated);
        self.quorum_renewals += u32::from(has_renewed);
    }
}

#[test]
#[ignore = "on request: .ci/nightly years"]
fn a_federation_runs_for_ten_years_with_read_only_configuration() {
    ten_years(false);
}

#[test]
#[ignore = "on request: .ci/nightly years"]
fn a_federation_runs_for_ten_years_while_its_first_files_are_copied_back() {
    ten_years(true);
}

fn ten_years(has_playbook: bool) {
    let quorum = Quorum::create(
        "ten-years",
        "-standby dc2",
        ["dc1-agent", "dc2-agent", "dc3-agent"],
        &|_| {},
    );
    quorum.deployment.publish();
    quorum.deployment.machines.iter().for_each(if has_playbook {
        Machine::run_playbook
    } else {
        Machine::make_read_only
    });
    let mut years = Years {
        quorum,
        has_playbook,
        rotations: 0,
        quorum_renewals: 0,
    };
    for machine in years.machines() {
        machine.kill();
        machine.set_clock("+0d");
        machine.start();
    }
    crate::verdict::await_green(&years.quorum.deployment);
    wait("all names", TEST_TIMEOUT, || years.look_up());

    // Each step is shorter than the four months in which a certificate is renewed.
    for day in (90..=LAST_DAY).step_by(90) {
        years.go_to(day);
        let hub = years.quorum.deployment.server("dc1");
        if day.is_multiple_of(1800) {
            // The checks of the quorum's members take a moment, which no real day would lack.
            await_words(hub, "causeway health", "  quorum  ");
        }
        years.attend();

        let hub = years.quorum.deployment.server("dc1");
        if day == 720 {
            let branch = || years.machines().filter(|it| it.datacenter == "dc3");
            branch().for_each(Machine::kill);
            years.go_to(day + 61);
            await_words(hub, "causeway health", "dc3 is unreachable");
            await_words(hub, "causeway federation list | grep ^dc3", "unreachable");
            branch().for_each(Machine::start);
            wait("the branch", TEST_TIMEOUT, || years.look_up());
            years.attend();
        } else if day == 2430 {
            hub.set_clock(&format!("+{}d", day + 400));
            years.await_certificates(hub, day + 400);
            years.go_to(day);
            years.attend();
        }
    }
    assert_eq!((years.rotations, years.quorum_renewals), (2, 2));
    for member in &years.quorum.members {
        wait("a write", TEST_TIMEOUT, || {
            member.shell("causeway kv put age 10")
        });
    }
}
