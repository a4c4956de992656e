//! A machine with a loopback address, which runs Consul or Causeway.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use causeway_testkit::harness::http::{self, Answer};
use causeway_testkit::harness::{TEST_TIMEOUT, causeway, printed, signal, wait, wait_for_exit};
use serde_json::Value;

pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) home: PathBuf,
    /// The process, and the script that started it.
    process: Mutex<(Option<Child>, String)>,
}

/// A shell that runs a script in a directory, with the executable under test as `causeway`.
pub(crate) fn shell(directory: &Path, script: &str) -> Command {
    let bin = Path::new(causeway()).parent().unwrap().display();
    let mut command = Command::new("bash");
    command.args(["-ec", script]).current_dir(directory);
    command.env("PATH", format!("{bin}:{}", std::env::var("PATH").unwrap()));
    command.env("CHECKPOINT_DISABLE", "1");
    command.env_remove("HTTPS_PROXY").env_remove("https_proxy");
    command
}

/// Runs a script, and returns its output as a success or a failure.
pub(crate) fn run(directory: &Path, script: &str) -> Result<String, String> {
    let output = shell(directory, script).output().unwrap();
    if output.status.success() {
        Ok(printed(&output))
    } else {
        Err(printed(&output))
    }
}

impl Machine {
    pub(crate) fn new(parent: &Path, name: &str, address: Ipv4Addr) -> Self {
        let home = parent.join(name);
        fs::create_dir_all(&home).unwrap();
        Self {
            name: name.to_owned(),
            address,
            home,
            process: Mutex::default(),
        }
    }

    pub(crate) fn write(&self, file: &str, contents: &impl ToString) {
        let path = self.home.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents.to_string()).unwrap();
    }

    /// Starts a program, which appends to the file `log`.
    pub(crate) fn start(&self, line: &str) {
        let mut command = shell(&self.home, &format!("exec {} >>log 2>&1", line.trim()));
        command
            .env("CAUSEWAY_END_WITH_STDIN", "1")
            .stdin(Stdio::piped());
        let mut process = self.process.lock().unwrap();
        assert!(process.0.is_none(), "{} is running", self.name);
        *process = (Some(command.spawn().unwrap()), line.to_owned());
    }

    /// Starts the last program again.
    pub(crate) fn restart(&self) {
        let line = self.process.lock().unwrap().1.clone();
        self.start(&line);
    }

    pub(crate) fn runs_consul(&self) -> bool {
        !self.process.lock().unwrap().1.starts_with("causeway ")
    }

    pub(crate) fn signal(&self, name: &str) {
        signal(self.process.lock().unwrap().0.as_ref().unwrap(), name);
    }

    /// Sends a signal, and waits for the exit.
    pub(crate) fn stop(&self, name: &str) {
        self.signal(name);
        let mut child = self.process.lock().unwrap().0.take().unwrap();
        wait_for_exit(&self.name, &mut child);
    }

    pub(crate) fn at(&self, port: u16) -> SocketAddr {
        (self.address, port).into()
    }

    pub(crate) fn http(&self, method: &str, path: &str, token: &str, body: &str) -> Answer {
        let headers = [("X-Consul-Token", token)];
        http::request_at(
            self.at(8500),
            |it| it,
            method,
            path,
            &headers,
            body.as_bytes(),
        )
    }

    /// Reads a document, and repeats the request until it succeeds.
    pub(crate) fn get(&self, path: &str, token: &str) -> Value {
        let what = format!("GET {path} at {}", self.name);
        wait(&what, TEST_TIMEOUT, || {
            self.http("GET", path, token, "").json()
        })
    }

    /// Writes, and repeats the request until it succeeds. An empty response is `null`.
    pub(crate) fn put(&self, path: &str, token: &str, body: &impl ToString) -> Value {
        let (what, body) = (format!("PUT {path} at {}", self.name), body.to_string());
        let answer = wait(&what, TEST_TIMEOUT, || {
            self.http("PUT", path, token, &body).ok()
        });
        answer.json().unwrap_or_default()
    }

    /// Deletes a token, a policy or a role, given the document of its creation.
    pub(crate) fn delete_acl(&self, kind: &str, token: &str, item: &Value) {
        let id = item
            .get("AccessorID")
            .unwrap_or(&item["ID"])
            .as_str()
            .unwrap();
        self.http("DELETE", &format!("/v1/acl/{kind}/{id}"), token, "")
            .ok()
            .unwrap();
    }

    /// Waits until a token may no longer read keys.
    pub(crate) fn wait_until_denied(&self, token: &str) {
        wait("the end of a permission", TEST_TIMEOUT, || {
            match self.http("GET", "/v1/kv/any", token, "").code {
                403 => Ok(()),
                code => Err(format!("{code} at {}", self.name)),
            }
        });
    }

    /// Creates a session of this machine.
    pub(crate) fn session(&self, token: &str, settings: &Value) -> String {
        let created = self.put("/v1/session/create", token, settings);
        created["ID"].as_str().unwrap().to_owned()
    }

    /// Tries to acquire a lock.
    pub(crate) fn acquire(&self, key: &str, token: &str, session: &str) -> bool {
        self.put(
            &format!("/v1/kv/{key}?acquire={session}"),
            token,
            &self.name,
        ) == true
    }

    /// Ends the program, if one runs.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.process.get_mut().ok().and_then(|it| it.0.take()) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Waits until a condition holds for a document.
pub(crate) fn until(machine: &Machine, path: &str, token: &str, holds: impl Fn(&Value) -> bool) {
    wait(&format!("{path} at {}", machine.name), TEST_TIMEOUT, || {
        let found = machine.http("GET", path, token, "").json()?;
        holds(&found).then_some(()).ok_or_else(|| found.to_string())
    });
}

/// The values of a field in a list, sorted. `pointer` is a JSON pointer.
pub(crate) fn column<'a>(list: &'a Value, pointer: &str) -> Vec<&'a str> {
    let rows = list.as_array().into_iter().flatten();
    let mut values: Vec<_> = rows
        .filter_map(|it| it.pointer(pointer)?.as_str())
        .collect();
    values.sort_unstable();
    values
}
