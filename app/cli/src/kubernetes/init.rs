//! `kubernetes init`: gives a server's volume the files of its datacenter.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use causeway_gateway::federation::join::{Purpose, Token};
use causeway_kubernetes::{ApiServer, Files};
use causeway_proto::name;
use serde_json::Value;

use super::files::{self, SETTINGS};
use super::recover;
use crate::args::{self, Command, Input, Rest, fail, flag, print_out};
use crate::federation::{create, join};

pub static COMMAND: Command = Command {
    name: "kubernetes init",
    operands: "",
    rest: Rest::Flags,
    about: "Prepare the volume of a server's pod; the Helm chart runs this",
    more: "A directory that is already prepared stays as it is. Any other gets the files in the \
           Secret. While the Secret is empty, the pod\nwhose name ends in -0 joins a federation \
           or creates one, and fills the Secret. The other pods wait for that. The command \
           needs\nan executable with the cargo feature \"kubernetes\", which the packages and the \
           image have.",
    flags: &[
        flag("dir", "path", "Directory for the server's files. Required."),
        flag("datacenter", "name", "Name of this datacenter. Required."),
        flag(
            "domain",
            "name",
            "Domain of the federation. Default: consul.",
        ),
        flag("pod", "name", "Name of this pod. Required."),
        flag(
            "secret",
            "name",
            "Existing Secret in the pod's namespace, through which the servers share their files. \
             Required.",
        ),
        flag("join-token-file", "path", "File with a join token."),
        flag("create", "", "Create a new federation instead of joining."),
        flag(
            "proxy",
            "url",
            "HTTP proxy for the join, as for `federation join`.",
        ),
        recover::SNAPSHOT,
        recover::SURVIVOR,
        flag(
            "address",
            "ip",
            "Address of this pod. Required with -survivor.",
        ),
    ],
    http: false,
    run: |input| match prepare(input) {
        Ok(text) => {
            print_out(&format!("{text}\n"));
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => fail(&format!("Error preparing the server: {error}")),
    },
};

/// The time for which a pod waits for the first one. Kubernetes then starts the command again.
const WAIT_LIMIT: Duration = Duration::from_secs(300);
const WAIT_INTERVAL: Duration = Duration::from_secs(1);

struct Server<'a> {
    input: &'a Input,
    dir: PathBuf,
    datacenter: String,
    domain: &'a str,
    secret: &'a str,
    is_first: bool,
}

fn prepare(input: &Input) -> Result<String, String> {
    let cluster = causeway_kubernetes::connect().map_err(|error| error.to_string())?;
    let server = Server::read(input)?;
    let prepared = server.prepare(&*cluster)?;
    recover::prepare(input, &server.dir)?;
    Ok(prepared)
}

impl<'a> Server<'a> {
    fn read(input: &'a Input) -> Result<Self, String> {
        let required = |flag: &str| {
            let value = input.value(flag).filter(|value| !value.is_empty());
            value.ok_or_else(|| format!("-{flag} is required"))
        };
        if !input.operands.is_empty() {
            return Err("the command takes only flags".to_owned());
        }
        if input.bool("create") == input.value("join-token-file").is_some() {
            return Err("give either -create or -join-token-file".to_owned());
        }
        Ok(Self {
            input,
            dir: std::path::absolute(required("dir")?).map_err(|e| format!("-dir: {e}"))?,
            datacenter: name::own_datacenter(required("datacenter")?).map_err(|e| e.to_string())?,
            domain: input.value("domain").unwrap_or("consul"),
            secret: required("secret")?,
            is_first: required("pod")?.ends_with("-0"),
        })
    }

    fn prepare(&self, cluster: &dyn ApiServer) -> Result<String, String> {
        let (dir, secret) = (self.dir.display(), self.secret);
        // A server that has its files restarts without the API server.
        if self.dir.join(SETTINGS).exists() {
            self.check(&files::read(&self.dir)?, "the volume")?;
            return Ok(format!("{dir} is already prepared."));
        }

        let deadline = Instant::now() + WAIT_LIMIT;
        let work = self.dir.with_extension("new");
        let shared = loop {
            let shared = cluster.read_secret(secret).map_err(|e| e.to_string())?;
            if shared.contains_key(SETTINGS) {
                break shared;
            }
            if self.is_first {
                let new = self.first_files(&work)?;
                let written = cluster.write_secret(secret, &new);
                written.map_err(|error| error.to_string())?;
                break new;
            }
            if Instant::now() > deadline {
                return Err(format!(
                    "the Secret {secret} is still empty; the log of the first pod's init \
                     container has the reason"
                ));
            }
            std::thread::sleep(WAIT_INTERVAL);
        };
        self.check(&shared, &format!("the Secret {secret}"))?;
        remove(&work)?;
        files::write(&self.dir, &shared)?;
        Ok(format!("{dir} has the files of the Secret {secret}."))
    }

    fn check(&self, all: &Files, place: &str) -> Result<(), String> {
        let (datacenter, domain) = (&self.datacenter, self.domain);
        files::check_owner(all, place, datacenter, domain)
    }

    /// Joins or creates the federation. The result stays in `work` until the Secret has it, because
    /// a join token works only once.
    fn first_files(&self, work: &Path) -> Result<Files, String> {
        let made = work.join(&self.datacenter);
        if !made.join(SETTINGS).exists() {
            match self.input.value("join-token-file") {
                Some(path) => self.join(path, work)?,
                None => self.create(work)?,
            }
        }
        generated_files(&made)
    }

    fn join(&self, token_file: &str, work: &Path) -> Result<(), String> {
        let text = causeway_certs::in_force::read(token_file).map_err(|error| {
            format!(
                "cannot read the join token in {token_file}: {error}; set join.token of the chart"
            )
        })?;
        let token = Token::parse(&text).map_err(|error| {
            format!("cannot use the token in {token_file}, from join.token of the chart: {error}")
        })?;
        if token.purpose() != Purpose::Datacenter {
            return Err(
                "the join token is not for a new datacenter; create it without -gateway and -renew"
                    .to_owned(),
            );
        }
        if token.domain != self.domain {
            return Err(format!(
                "the federation has the domain {}; set it as the domain of the chart",
                token.domain
            ));
        }
        let mut words = vec![
            format!("-out={}", work.display()),
            format!("-datacenter={}", self.datacenter),
            text.trim().to_owned(),
        ];
        words.extend(self.input.value("proxy").map(|url| format!("-proxy={url}")));
        let joined = join::joined(&input_of(&join::JOIN, &words)?);
        joined.map(drop).map_err(|error| error.to_string())
    }

    fn create(&self, work: &Path) -> Result<(), String> {
        if self.domain != "consul" {
            return Err("a new federation has the domain consul".to_owned());
        }
        create_in(work, &self.datacenter)
    }
}

/// Creates a federation of one datacenter in the directory `work`, which it empties first.
pub(super) fn create_in(work: &Path, datacenter: &str) -> Result<(), String> {
    remove(work)?;
    // `federation create` writes to the working directory.
    std::fs::create_dir_all(work)
        .and_then(|()| std::env::set_current_dir(work))
        .map_err(|error| format!("cannot create {}: {error}", work.display()))?;
    let words = [format!("{datacenter}=localhost")];
    let created = create::created(&input_of(&create::CREATE, &words)?);
    created.map(drop).map_err(|error| error.to_string())
}

/// Reads a generated directory, in the form in which the pods share it.
pub(super) fn generated_files(dir: &Path) -> Result<Files, String> {
    let mut all = files::read(dir)?;
    if let Some(settings) = all.get_mut(SETTINGS) {
        *settings = without_addresses(settings)?;
    }
    Ok(all)
}

fn input_of(command: &Command, words: &[String]) -> Result<Input, String> {
    args::parse(&|name| command.find_flag(name), command.rest, words)
        .map_err(|_| format!("cannot pass these values to `causeway {}`", command.name))
}

fn remove(dir: &Path) -> Result<(), String> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("cannot remove {}: {error}", dir.display()))
        }
        _ => Ok(()),
    }
}

/// Removes the keys that the chart sets, so that an upgrade of the chart can change them.
fn without_addresses(settings: &[u8]) -> Result<Vec<u8>, String> {
    let mut settings: Value = serde_json::from_slice(settings)
        .map_err(|error| format!("cannot decode {SETTINGS}: {error}"))?;
    for (block, keys) in [
        ("", &["bootstrap_expect", "retry_join"][..]),
        ("/gateway", &["listen", "advertise", "proxy"]),
    ] {
        if let Some(block) = settings.pointer_mut(block).and_then(Value::as_object_mut) {
            block.retain(|key, _| !keys.contains(&key.as_str()));
        }
    }
    Ok(format!("{settings:#}\n").into_bytes())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use causeway_kubernetes::{ClusterError, SharedMirror};
    use parking_lot::Mutex;

    use super::*;

    /// An API server with one Secret; `None`: it does not answer.
    struct FakeCluster(Mutex<Option<Files>>);

    impl ApiServer for FakeCluster {
        fn follow(&self, _: &Arc<SharedMirror>) {}

        fn read_secret(&self, _: &str) -> Result<Files, ClusterError> {
            let away = || ClusterError::Settings("away".to_owned());
            self.0.lock().clone().ok_or_else(away)
        }

        fn write_secret(&self, _: &str, files: &Files) -> Result<bool, ClusterError> {
            *self.0.lock() = Some(files.clone());
            Ok(true)
        }
    }

    #[test]
    fn a_finished_join_is_shared_and_never_repeated() {
        let volumes = tempfile::tempdir().unwrap();
        let cluster = FakeCluster(Mutex::new(Some(Files::new())));
        let prepare = |pod: &str, datacenter: &str| {
            let dir = volumes.path().join(pod).display().to_string();
            let flags = [
                ("dir", dir.as_str()),
                ("datacenter", datacenter),
                ("pod", pod),
                ("secret", "shared"),
                ("join-token-file", "/nonexistent"),
            ];
            Server::read(&Input::of(&flags, &[]))?.prepare(&cluster)
        };
        assert!(prepare("s-0", "dc3").unwrap_err().contains("join.token"));

        // The first pod was stopped after its join, before it wrote the Secret.
        let settings = br#"{"bootstrap_expect":1,"gateway":{"listen":"none","peers":["a:1"]}}"#;
        let joined = Files::from([
            (SETTINGS.to_owned(), settings.to_vec()),
            ("dc3-server-consul-0.pem".to_owned(), b"pem".to_vec()),
        ]);
        let work = volumes.path().join("s-0.new");
        files::write(&work.join("dc3"), &joined).unwrap();
        prepare("s-0", "dc3").unwrap();
        prepare("s-1", "dc3").unwrap();
        assert!(!work.exists());
        let second = files::read(&volumes.path().join("s-1")).unwrap();
        assert_eq!(Some(&second), cluster.0.lock().as_ref());
        assert_eq!(
            serde_json::from_slice::<Value>(&second[SETTINGS]).unwrap(),
            serde_json::json!({ "gateway": { "peers": ["a:1"] } })
        );

        assert!(prepare("s-2", "dc4").unwrap_err().contains("the Secret"));
        *cluster.0.lock() = None;
        prepare("s-1", "dc3").unwrap();
        assert!(prepare("s-1", "dc4").unwrap_err().contains("the volume"));
    }
}
