//! The real programs, with the settings of `docs/clients.md`. Each passes `GET /call/SERVICE` on.

use std::fs;
use std::process::Command;

use crate::deployment::{Daemon, Machine, installed_in};
use crate::manual::code_block;

/// The service that fails over, and a local one that must not be affected by that.
pub(super) const SERVICES: [&str; 2] = ["shop", "news"];
/// The port of all their instances.
pub(super) const PORT: u16 = 8080;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Plain,
    HaProxy,
    Traefik,
    Nginx,
    Spring,
    /// It passes nothing on, and is asked for its targets instead.
    Prometheus,
}

impl Program {
    pub const ALL: [Self; 6] = [
        Self::Plain,
        Self::HaProxy,
        Self::Traefik,
        Self::Nginx,
        Self::Spring,
        Self::Prometheus,
    ];

    /// The port on loopback at which the program takes requests.
    pub fn port(self) -> u16 {
        9000 + self as u16
    }

    /// Starts the program on a machine whose agent has the address `agent`.
    pub fn start(self, machine: &Machine, agent: &str, token: &str) -> Daemon {
        Daemon::start(
            machine,
            self.command(machine, agent, token),
            &format!("{self:?}.log"),
        )
    }

    fn command(self, machine: &Machine, agent: &str, token: &str) -> Command {
        let port = self.port();
        let block = |name: &str| {
            code_block(name)
                .replace("127.0.0.1:8500", &format!("{agent}:8500"))
                .replace("127.0.0.1:8600", &format!("{agent}:53"))
                .replace("TOKEN", token)
        };
        let for_each = |text: &str| SERVICES.map(|name| text.replace("web", name)).join("\n");
        let write =
            |file: &str, text: String| fs::write(machine.home.join(file), text + "\n").unwrap();
        let run = |program: std::path::PathBuf, arguments: &[&str]| {
            let mut command = machine.command(program);
            command.args(arguments);
            command
        };
        match self {
            Self::Plain => {
                write("plain.py", include_str!("plain.py").to_owned());
                write("resolv.conf", format!("nameserver {agent}"));
                write("nsswitch.conf", "hosts: dns".to_owned());
                // The mounts exist only for this program.
                let script = format!(
                    "for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
                     if [ -d /run/nscd ]; then mount -t tmpfs none /run/nscd; fi
                     exec python3 plain.py {port} {PORT}"
                );
                run("unshare".into(), &["--mount", "sh", "-ec", &script])
            }
            Self::HaProxy => {
                let manual = block("client-haproxy");
                let (resolvers, backend) = manual.split_at(manual.find("backend").unwrap());
                write(
                    "haproxy.cfg",
                    format!(
                        "global\n maxconn 100\ndefaults\n mode http\n timeout connect 60s\n timeout client 60s\n \
                     timeout server 60s\nfrontend all\n bind 127.0.0.1:{port}\n{}\n{resolvers}{}",
                        for_each(" use_backend web if { path /call/web }"),
                        for_each(backend)
                    ),
                );
                run("/usr/sbin/haproxy".into(), &["-db", "-f", "haproxy.cfg"])
            }
            Self::Traefik => {
                write(
                    "traefik.yml",
                    format!(
                        "global: {{ checkNewVersion: false, sendAnonymousUsage: false }}\n\
                     entryPoints: {{ all: {{ address: '127.0.0.1:{port}' }} }}\n{}",
                        block("client-traefik")
                    ),
                );
                run(
                    installed_in("traefik/bin", "traefik"),
                    &["--configfile=traefik.yml"],
                )
            }
            Self::Nginx => {
                write(
                    "nginx.tpl",
                    format!(
                        "daemon off; pid nginx.pid; events {{ }}\nhttp {{ access_log off;\n{}\n\
                     server {{ listen 127.0.0.1:{port}; {} }} }}",
                        for_each(&block("client-template")),
                        for_each("location /call/web { proxy_pass http://web; }")
                    ),
                );
                write(
                    "template.hcl",
                    format!(
                        "{}\nexec {{ command = {:?} reload_signal = \"SIGHUP\" }}\nkill_signal = \"SIGTERM\"",
                        block("client-template-settings"),
                        [
                            "/usr/sbin/nginx",
                            "-e",
                            "stderr",
                            "-p",
                            ".",
                            "-c",
                            "nginx.conf"
                        ]
                    ),
                );
                run(
                    installed_in("bin", "consul-template"),
                    &["-config=template.hcl", "-template=nginx.tpl:nginx.conf"],
                )
            }
            Self::Spring => {
                write(
                    "application.properties",
                    format!(
                        "spring.application.name=caller\nserver.address=127.0.0.1\n\
                     server.port={port}\nspring.cloud.consul.host={agent}\n\
                     spring.cloud.consul.config.enabled=false\nspring.cloud.consul.discovery.register=false\n{}",
                        block("client-spring")
                    ),
                );
                let jar = installed_in("spring", "shop.jar");
                run(
                    "java".into(),
                    &[
                        "-Xmx256m",
                        "-XX:TieredStopAtLevel=1",
                        "-jar",
                        jar.to_str().unwrap(),
                    ],
                )
            }
            Self::Prometheus => {
                write(
                    "prometheus.yml",
                    block("client-prometheus").replace("web", SERVICES[0]),
                );
                run(
                    installed_in("bullseye/usr/bin", "prometheus"),
                    &[
                        "--config.file=prometheus.yml",
                        "--storage.tsdb.path=prometheus-data",
                        &format!("--web.listen-address=127.0.0.1:{port}"),
                    ],
                )
            }
        }
    }
}
