//! A hub and a branch with the real Squid, nginx and HAProxy between them, as `docs/networks.md`
//! configures them. It needs root and the packages of `.ci/tools`.
//!
//! dc1 has three gateways behind its reverse proxy. dc2 joins, and gets out only through Squid.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use crate::deployment::{Deployment, Options, PUBLIC, Uplink, succeeded};
use crate::harness::{Dir, TEST_TIMEOUT, causeway, wait, write_script};
use crate::lab::Space;
use crate::manual::code_block;

pub const HUB: &str = "hub.example.com";
const FRONT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
const SQUID: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 100);
/// A second Squid of the same name, which is listed first and has no way out.
const BROKEN_SQUID: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 99);

/// Makes the CA that inspects, the hub's HTTPS certificate, a stranger's, and two sets of logins.
const FILES: &str = r#"
new() { name=$1; shift; openssl req -x509 -newkey rsa:2048 -nodes -keyout $name.key -out $name.crt "$@"; cat $name.crt $name.key >$name.pem; }
new inspection -subj /CN=Inspection
new stranger -subj /CN=Stranger
new hub -subj /CN=hub -CA inspection.crt -CAkey inspection.key -addext subjectAltName=DNS:hub.example.com -addext basicConstraints=CA:FALSE
echo "joe:$(openssl passwd -apr1 old/secret)" >passwords
echo "joe:$(openssl passwd -apr1 new)" >new-passwords
chmod -R a+rwX ."#;

/// The way in which the branch resolves names.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Names {
    /// Only the proxy resolves the hub.
    #[default]
    Internal,
    All,
    /// Each lookup first waits five seconds for a silent name server.
    Slow,
}

/// A set-up. The configurations are named code blocks of the manual.
#[derive(Clone, Copy, Default)]
pub struct Setup {
    pub squid: Option<&'static str>,
    pub front: &'static str,
    /// A replacement of text in the configurations.
    pub edit: Option<(&'static str, &'static str)>,
    pub names: Names,
    /// Whether the branch's traffic is redirected to Squid, and it knows of no proxy.
    pub is_transparent: bool,
    pub has_broken_squid: bool,
}

impl Setup {
    pub fn is_websocket(&self) -> bool {
        self.front.ends_with("websocket")
    }

    pub fn names_proxy(&self) -> bool {
        self.squid.is_some() && !self.is_transparent
    }
}

struct Middlebox {
    space: Arc<Space>,
    address: Ipv4Addr,
    block: &'static str,
    child: Option<Child>,
}

impl Middlebox {
    fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn start(&mut self, files: &Path, rules: &str) {
        let (dir, address) = (files.display(), self.address);
        let rules = rules
            .replace("/etc/squid/", &format!("{dir}/"))
            .replace("/etc/ssl/private/", &format!("{dir}/"));
        let (command, port, config) = if self.block.contains("squid") {
            let hosts = if address == SQUID {
                "hub.hosts"
            } else {
                "dead.hosts"
            };
            let own = format!(
                "pid_filename none\npinger_enable off\nvisible_hostname proxy\nmax_filedescriptors 1024\n\
                 cache_log /dev/null\naccess_log stdio:{dir}/{address}.access\nnetdb_filename none\n\
                 dns_nameservers 127.0.0.1\nhosts_file {dir}/{hosts}\n\
                 sslcrtd_program /usr/lib/squid/security_file_certgen\n\
                 tls_outgoing_options cafile={dir}/inspection.crt\n"
            );
            ("squid -N -d 1 -f", 3128, own + &rules)
        } else if self.block.contains("nginx") {
            let own = "load_module /usr/lib/nginx/modules/ngx_stream_module.so;\n\
                       daemon off; master_process off; pid /dev/shm/pid; error_log stderr; events {}\n";
            (
                "nginx -c",
                443,
                own.to_owned() + &rules.replace("http {", "http { access_log off;"),
            )
        } else {
            let port = if rules.contains("bind :444") {
                444
            } else {
                443
            };
            ("haproxy -db -n 500 -f", port, rules)
        };
        fs::write(files.join(format!("{address}.conf")), config).unwrap();

        // A killed Squid would leave its shared memory behind.
        let script = format!(
            "mount -t tmpfs none /dev/shm; exec {command} {dir}/{address}.conf >{dir}/{address}.out 2>&1"
        );
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", &script])
            .stdin(Stdio::null());
        let child = self
            .child
            .insert(self.space.within(|| command.spawn()).unwrap());
        wait(&format!("{} to listen", self.block), TEST_TIMEOUT, || {
            let output = || fs::read_to_string(files.join(format!("{address}.out")));
            assert!(child.try_wait().unwrap().is_none(), "{:?}", output());
            self.space
                .within(|| TcpStream::connect((address, port)))
                .map_err(|error| error.to_string())
        });
    }
}

impl Drop for Middlebox {
    fn drop(&mut self) {
        self.stop();
    }
}

pub struct Proxied {
    boxes: Vec<Middlebox>,
    pub deployment: Deployment,
    setup: Setup,
    /// Squid runs as a user of its own, who can read this directory.
    files: Dir,
}

impl Proxied {
    /// Creates dc1, has dc2 join, and waits until both see each other's services.
    pub fn start(name: &str, setup: Setup, uplink: &Uplink) -> Self {
        let mut deployment = Deployment::empty(name);
        let hub = [1, 2, 3].map(|host| Ipv4Addr::new(10, 1, 0, host));
        deployment.add_datacenter("dc1", &hub, &Uplink::Forwarded(vec![FRONT]));
        deployment.add_datacenter("dc2", &[Ipv4Addr::new(10, 2, 0, 1)], uplink);

        let files = Dir::new("middleboxes");
        fs::write(files.0.join("hub.hosts"), format!("{PUBLIC} {HUB}\n")).unwrap();
        fs::write(files.0.join("dead.hosts"), format!("127.0.0.1 {HUB}\n")).unwrap();
        succeeded(
            &Command::new("sh")
                .args(["-ec", FILES])
                .current_dir(&files.0)
                .output()
                .unwrap(),
        )
        .unwrap();

        let mut this = Self {
            boxes: Vec::new(),
            deployment,
            setup,
            files,
        };
        this.add_middleboxes();
        for datacenter in ["dc1", "dc2"] {
            let executable = this.with_names(datacenter);
            let machines = this.deployment.machines.iter();
            machines
                .filter(|it| it.datacenter == datacenter)
                .for_each(|it| it.install(&executable));
        }

        let options = &Options::default();
        let public = if setup.is_websocket() {
            format!("wss://{HUB}/causeway")
        } else {
            HUB.to_owned()
        };
        this.deployment.create(
            &format!(
                "causeway federation create -public dc1={public} dc1=10.1.0.1,10.1.0.2,10.1.0.3"
            ),
            options,
        );
        // A balancer that started before the gateways would take them for down until its next checks.
        this.reconfigure(None);
        this.deployment.join("dc2", &this.join_command(), options);
        this.deployment.start_agents(options);
        this
    }

    /// The command that joins. Only its environment has the proxy and the CA, so it must store them.
    pub fn join_command(&self) -> String {
        let proxy = match self.setup.names_proxy() {
            true => "http://joe:old%2Fsecret@proxy.example.com:3128",
            false => "",
        };
        let dir = self.files.0.display();
        format!(
            "HTTPS_PROXY={proxy} SSL_CERT_FILE={dir}/inspection.crt causeway federation join TOKEN"
        )
    }

    fn add_middleboxes(&mut self) {
        let network = self.deployment.namespaces();
        let mut add = |datacenter, name, address, block| {
            let space = network.add_machine(datacenter, name, address);
            self.boxes.push(Middlebox {
                space: Arc::clone(&space),
                address,
                block,
                child: None,
            });
            space
        };
        add("dc1", "front", FRONT, self.setup.front);
        let Some(block) = self.setup.squid else {
            return;
        };
        let squid = add("dc2", "squid", SQUID, block);
        network.filter("dc2", &format!("iifname lan ip saddr != {SQUID} drop"));
        if self.setup.has_broken_squid {
            add("dc2", "broken", BROKEN_SQUID, block);
        }
        if self.setup.is_transparent {
            squid.nft(&format!(
                "table ip nat {{\nchain pre {{\ntype nat hook prerouting priority -100\ntcp dport 443 dnat to {SQUID}:3129\n}}\n}}"
            ));
            let gateway = self.deployment.server("dc2").space.as_ref().unwrap();
            gateway.ip(&format!("route replace default via {SQUID}"));
        }
    }

    /// Writes a script that runs Causeway with the host names of a datacenter.
    fn with_names(&self, datacenter: &str) -> PathBuf {
        let names = if datacenter == "dc2" {
            self.setup.names
        } else {
            Names::All
        };
        let squids = self.boxes.iter().skip(1).rev();
        let mut hosts: String = squids
            .map(|it| format!("{} proxy.example.com\n", it.address))
            .collect();
        if names != Names::Internal {
            hosts += &format!("{PUBLIC} {HUB}\n");
        }
        let order = if names == Names::Slow {
            "hosts: dns files\n"
        } else {
            "hosts: files\n"
        };

        let mut mounts = String::new();
        // The router of the datacenter drops the queries.
        let resolver = "nameserver 10.2.0.254\nsearch .\noptions attempts:1\n";
        for (file, text) in [
            ("hosts", &hosts[..]),
            ("nsswitch.conf", order),
            ("resolv.conf", resolver),
        ] {
            let path = self.files.0.join(format!("{datacenter}.{file}"));
            fs::write(&path, text).unwrap();
            mounts += &format!("mount --bind {} /etc/{file}; ", path.display());
        }
        let executable = PathBuf::from(causeway());
        let path = self.files.0.join(datacenter);
        let run = format!(
            "exec unshare --mount sh -ec '{mounts}exec \"$0\" \"$@\"' '{}' \"$@\"",
            executable.display()
        );
        write_script(&path, &run);
        path
    }

    /// Restarts the middleboxes, which ends all links, with a further replacement in their rules.
    pub fn reconfigure(&mut self, edit: Option<(&str, &str)>) {
        let mut rules = Vec::from_iter(self.boxes.iter().map(|it| code_block(it.block)));
        for (from, to) in self.setup.edit.into_iter().chain(edit) {
            assert!(
                rules.iter().any(|text| text.contains(from)),
                "no rule has {from}"
            );
            rules
                .iter_mut()
                .for_each(|text| *text = text.replace(from, to));
        }
        self.boxes.iter_mut().for_each(Middlebox::stop);
        for (middlebox, rules) in self.boxes.iter_mut().zip(rules) {
            middlebox.start(&self.files.0, &rules);
        }
    }

    /// The number of requests that Squid has answered with this status.
    pub fn answered_with(&self, status: u16) -> usize {
        let log = fs::read_to_string(self.files.0.join(format!("{SQUID}.access"))).unwrap();
        log.matches(&format!("/{status} ")).count()
    }
}
