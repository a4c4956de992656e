//! Rows 1 and 2 of the printed table: DNS over UDP.

use causeway_testkit::load::{self, Knot};
use causeway_testkit::table::Table;
use causeway_testkit::usage;

use crate::subject::Subject;

const LOCAL: &str = "1 DNS UDP A, client agent, local";
const REMOTE: &str = "2 DNS UDP A, client agent, remote dc2, warm";

/// A DNS server under test.
struct Server<'a> {
    column: &'a str,
    pid: u32,
    port: u16,
}

impl Server<'_> {
    fn cost(&self, table: &mut Table, row: &str, names: &[String]) {
        load::dns(self.port, names, 1);
        let (rate, cpu) = usage::measured(&[self.pid], || load::dns(self.port, names, 5));
        table.add(
            row,
            "answers per CPU-second",
            true,
            self.column,
            rate * 5.0 / cpu,
        );
    }

    fn one_client(&self, table: &mut Table, names: &[String]) {
        let questions: Vec<String> = names.iter().map(|name| format!("{name} A")).collect();
        let result = load::dnsperf(self.port, &questions, 3, &["-c", "1"]);
        let row = "1b one client with 100 questions in flight";
        table.add(
            &format!("{row}: rate"),
            "answers/s",
            true,
            self.column,
            result.rate,
        );
        table.add(
            &format!("{row}: mean latency"),
            "ms",
            false,
            self.column,
            result.latency * 1e3,
        );
    }
}

/// Rows 1, 1b and 2.
pub fn rows(table: &mut Table, subjects: &[Subject], rounds: usize) {
    let knot = Knot::start();
    for _ in 0..rounds {
        for subject in subjects {
            let agent = subject.agent("dc1");
            let server = Server {
                column: subject.kind(),
                pid: agent.pid(),
                port: agent.dns,
            };
            server.cost(table, LOCAL, &subject.names("service.consul"));
            server.one_client(table, &subject.names("service.consul"));
            server.cost(table, REMOTE, &subject.names("service.dc2.consul"));
        }
        if let Some(knot) = &knot {
            let server = Server {
                column: "knot",
                pid: knot.pid(),
                port: knot.port,
            };
            server.cost(table, LOCAL, &knot.names());
            server.one_client(table, &knot.names());
        }
    }
}
