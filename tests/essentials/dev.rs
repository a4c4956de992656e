//! `causeway dev` as a new user runs it: progress, hints, the printed examples, Ctrl-C, and a
//! second start with the saved state.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use causeway_testkit::harness::{
    Dir, TEST_TIMEOUT, causeway, dns, free_ports, free_ports_with_others_at, http, signal, wait,
    wait_for_exit,
};
use causeway_testkit::manual::code_block;
use hickory_proto::rr::{RData, RecordType};

struct Dev {
    child: Child,
    lines: mpsc::Receiver<String>,
    seen: Vec<String>,
}

impl Dev {
    fn start(dir: &Dir, http: u16, dns: u16, base: u16, datacenters: &str) -> Self {
        let mut child = Command::new(causeway())
            .args([
                "dev",
                "--datacenters",
                datacenters,
                "--http-port",
                &http.to_string(),
                "--dns-port",
                &dns.to_string(),
            ])
            .args(["--port-base", &base.to_string(), "--data-dir"])
            .arg(dir.0.join("state"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = mpsc::channel();

        for stream in [
            Box::new(child.stdout.take().unwrap()) as Box<dyn std::io::Read + Send>,
            Box::new(child.stderr.take().unwrap()),
        ] {
            let sender = sender.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(stream).lines().map_while(Result::ok) {
                    let _ = sender.send(line);
                }
            });
        }
        Self {
            child,
            lines,
            seen: Vec::new(),
        }
    }

    fn expect(&mut self, words: &str) -> String {
        loop {
            if let Some(line) = self.seen.iter().find(|l| l.contains(words)) {
                return line.clone();
            }
            match self.lines.recv_timeout(TEST_TIMEOUT) {
                Ok(line) => self.seen.push(line),
                Err(e) => panic!("{words:?} was never said ({e}):\n{}", self.seen.join("\n")),
            }
        }
    }

    fn interrupt(mut self) {
        signal(&self.child, "INT");
        let status = wait_for_exit("dev to end", &mut self.child);
        assert!(status.success(), "{status}");
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the README's example of a drain at the agent of dc1.
fn drain_as_in_the_readme(http_port: u16, dns_port: u16) {
    let block = code_block("readme-drain");
    let lines: Vec<&str> = block.lines().collect();
    let [drain, resolve, undo] = lines.as_slice() else {
        panic!("no three lines: {lines:?}")
    };
    let run = |line: &str| {
        let output = Command::new("/bin/sh")
            .args(["-c", &line.replace("target/debug/causeway", "\"$0\"")])
            .arg(causeway())
            .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{http_port}"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let await_answers_of = |datacenter: &str| {
        wait(&format!("web of {datacenter}"), TEST_TIMEOUT, || {
            let answers = dns::query(dns_port, "web.service.consul.", RecordType::TXT)?.answers;
            let text: String = answers.iter().map(RData::to_string).collect();
            text.contains(&format!("datacenter={datacenter}"))
                .then_some(())
                .ok_or(text)
        });
    };

    await_answers_of("dc1");
    run(drain);
    await_answers_of("dc2");
    let explained = run(resolve);
    assert!(
        explained.contains(resolve.split_once("# ").unwrap().1),
        "{explained}"
    );
    run(undo);
    await_answers_of("dc1");
}

#[test]
fn dev_starts_answers_ends_and_finds_its_state_again() {
    let dir = Dir::new("dev");
    // Each datacenter takes the next port, and its first `web` one that is 200 above that of HTTP.
    let http_port = free_ports_with_others_at(2, 200);
    let dns_port = free_ports(2);
    let base = free_ports(80);
    let mut dev = Dev::start(&dir, http_port, dns_port, base, "2");
    for words in [
        "leader elected",
        "members joined",
        "linked with 1 other datacenter",
        "sample services registered",
    ] {
        dev.expect(words);
    }
    let dig = dev.expect("dig @127.0.0.1");
    assert!(
        dig.contains(&format!("-p {dns_port} web.service.dc2.consul SRV")),
        "{dig}"
    );

    for (dc, port) in [("dc1", dns_port), ("dc2", dns_port + 1)] {
        for target in ["dc1", "dc2"] {
            wait(&format!("web of {target} from {dc}"), TEST_TIMEOUT, || {
                let reply = dns::query(
                    port,
                    &format!("web.service.{target}.consul."),
                    RecordType::SRV,
                )?;
                if reply.ports().len() == 2 {
                    Ok(())
                } else {
                    Err(format!("{reply:?}"))
                }
            });
        }
    }

    // The printed example: a service of the other datacenter, through the gateways.
    let line = dev.expect("by way of the gateways");
    let port = line
        .split("+short):")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .unwrap();
    let at = wait("a virtual address", TEST_TIMEOUT, || {
        match dns::query(dns_port, "web.service.dc2.consul.", RecordType::A)?
            .answers
            .as_slice()
        {
            [RData::A(a)] if !a.0.to_string().starts_with("127.0.0.") => Ok(a.0),
            other => Err(format!("{other:?}")),
        }
    });
    let mut stream = wait("a connection", TEST_TIMEOUT, || {
        std::net::TcpStream::connect((at, port.parse::<u16>().unwrap())).map_err(|e| e.to_string())
    });
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    assert!(page.ends_with("of dc2\n"), "{page}");

    dev.expect("  kdig");
    dev.expect("  curl --doh-insecure");

    // The printed commands need no `causeway` on the PATH.
    let line = dev.expect(" kv put ");
    let output = Command::new("/bin/sh")
        .args(["-c", &line])
        .env("PATH", "/nonexist")
        .output()
        .unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    assert_eq!(
        http::request(http_port, "GET", "/v1/kv/greeting?dc=dc2&raw", b"").text(),
        "hello"
    );
    assert_eq!(
        http::request(http_port, "PUT", "/v1/kv/kept?dc=dc2", b"yes").text(),
        "true"
    );

    // The exports that allow a drain leave everything else open.
    for path in [
        "status/leader",
        "session/list",
        "config/service-resolver",
        "operator/raft/configuration",
        "query",
    ] {
        let answer = http::request(http_port, "GET", &format!("/v1/{path}?dc=dc2"), b"");
        assert_eq!(answer.code, 200, "{path}: {}", answer.text());
    }
    dev.expect(" federation drain ");
    drain_as_in_the_readme(http_port, dns_port);

    http::request(
        http_port + 1,
        "PUT",
        "/v1/agent/service/maintenance/web-1?enable=true&reason=test",
        b"",
    )
    .ok()
    .unwrap();
    dev.expect("web-1 on dc2-agent");
    dev.interrupt();
    assert!(
        http::request(http_port, "GET", "/v1/agent/self", b"").code == 0,
        "nobody answers any more"
    );

    let mut dev = Dev::start(&dir, http_port, dns_port, base, "2");
    dev.expect("linked with 1 other datacenter");
    wait("the kept key", TEST_TIMEOUT, || {
        let answer = http::request(http_port, "GET", "/v1/kv/kept?dc=dc2&raw", b"").ok()?;
        if answer.text() == "yes" {
            Ok(())
        } else {
            Err(answer.text())
        }
    });
    dev.interrupt();
}

#[test]
#[ignore = "needs clients"]
fn the_printed_examples_for_encrypted_dns_work() {
    let dir = Dir::new("dev-encrypted");
    let http_port = free_ports_with_others_at(2, 200);
    let mut dev = Dev::start(&dir, http_port, free_ports(2), free_ports(80), "2");
    let line = dev.expect("  kdig");
    let port = |after: &str| {
        line.split(after)
            .nth(1)
            .and_then(|rest| rest.split([' ', ')']).next())
            .unwrap()
            .to_owned()
    };
    let tls = port("127.0.0.1 -p ");
    let https = port("HTTPS: -p ");
    for (transport, port) in [("+tls", &tls), ("+quic", &tls), ("+https", &https)] {
        let mut kdig = Command::new("kdig");
        kdig.args([
            "@127.0.0.1",
            "-p",
            port,
            "+time=20",
            transport,
            "+short",
            "web.service.consul",
        ]);
        await_output(&mut kdig, |text| text.starts_with("127.0.0."));
    }

    let line = dev.expect("  curl --doh-insecure");
    await_output(
        Command::new("curl").args(line.split_whitespace().skip(1)),
        |text| text.ends_with("of dc2\n"),
    );

    dev.interrupt();
}

fn await_output(command: &mut Command, is_expected: impl Fn(&str) -> bool) {
    wait(&format!("{command:?}"), TEST_TIMEOUT, || {
        let output = command
            .output()
            .expect("this test needs kdig and curl: run .ci/clients");
        is_expected(&String::from_utf8_lossy(&output.stdout))
            .then_some(())
            .ok_or_else(|| format!("{output:?}"))
    });
}
