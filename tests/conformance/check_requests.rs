//! The requests that checks send, with and without TLS, and the status that follows.

mod recorder;

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::subject::Subject;
use serde_json::{Value, json};

use self::recorder::Recorder;

/// Each line has a kind, a target, further fields, the status, and what the [`Recorder`] notes of
/// one run. `HERE` is the recorder's address, and `PORT` its port.
const CASES: &str = include_str!("check_requests/cases.txt");

#[test]
fn checks_send_what_consul_sends() {
    let subject = Subject::start("check-requests");
    let node = &subject.federation.nodes[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();

    let mut cases = Vec::new();
    for (line, has_tls) in CASES.lines().flat_map(|line| [(line, false), (line, true)]) {
        let cells = Vec::from_iter(line.split('¦').map(str::trim));
        let [kind, target, fields, status, requests] = cells[..] else {
            panic!("{line}")
        };
        let recorder = Recorder::start(kind, has_tls);
        let fill = |text: &str| {
            text.replace("HERE", "127.0.0.1:PORT")
                .replace("PORT", &recorder.port.to_string())
        };
        let mut check: Value = serde_json::from_str(&format!("{{{fields}}}")).unwrap();
        check[kind] =
            json!(fill(target).replace("http://", if has_tls { "https://" } else { "http://" }));
        check["Name"] = json!(cases.len().to_string());
        check["Interval"] = json!("2s");
        check["TLSSkipVerify"] = json!(true);
        check["GRPCUseTLS"] = json!(has_tls);
        node.put("/v1/agent/check/register", &check.to_string())
            .ok()
            .unwrap();
        cases.push((check, status, fill(requests), recorder));
    }

    let mut wrong = Vec::new();
    for (check, status, requests, recorder) in cases {
        let name = check["Name"].as_str().unwrap();
        // The catalog must get the first output at once. Consul delays it.
        let path = if subject.consul {
            "/v1/agent/checks"
        } else {
            "/v1/health/state/any"
        };
        let found = wait(&format!("a result of {check}"), TEST_TIMEOUT / 3, || {
            let all = node.get(path).json()?;
            let mut listed = all.as_array().into_iter().flatten().chain(all.get(name));
            listed
                .find(|it| it["Name"] == name && it["Output"] != "")
                .cloned()
                .ok_or_else(String::new)
        });
        node.put(&format!("/v1/agent/check/deregister/{name}"), "")
            .ok()
            .unwrap();
        let seen = recorder
            .first(requests.split(" then ").count())
            .join(" then ");
        // Go sends quotes in a query as they are, which is not valid HTTP.
        let seen = if subject.consul {
            seen.replace('"', "%22")
        } else {
            seen
        };
        if found["Status"] != status || seen != requests {
            wrong.push(format!(
                "{check}\n  {}: {}\n  sent {seen}\n  not  {requests}",
                found["Status"], found["Output"]
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
