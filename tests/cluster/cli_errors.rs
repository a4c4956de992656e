//! Commands that send several requests, against a mock agent that fails one of them. Only a lack of
//! permission may lead to a lesser result and the exit code 0.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};

use causeway_testkit::harness::{TEST_TIMEOUT, causeway, printed, wait};
use serde_json::{Value, json};

const CREATE: &str = "federation token create -datacenter dc3";
const ALWAYS: usize = usize::MAX;

/// Returns the method with the path, and the body.
fn read_request(stream: &TcpStream) -> (String, Value) {
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| {
        line.to_lowercase()
            .strip_prefix("content-length: ")?
            .parse()
            .ok()
    });
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).unwrap();
    let words: Vec<&str> = head[0].split([' ', '?']).take(2).collect();
    (
        words.join(" "),
        serde_json::from_slice(&body).unwrap_or_default(),
    )
}

fn respond(request: &str, body: &Value) -> Value {
    match request {
        "PUT /v1/federation/token" => {
            let count = body["Tokens"].as_array().unwrap().len();
            json!({"Token": format!("with {count} ACL tokens")})
        }
        "GET /v1/acl/policies" => json!([]),
        "GET /v1/federation/sites" => json!([{"Datacenter": "dc3", "State": "linked"}]),
        _ if request.ends_with("/dc3") => json!({"Everywhere": true}),
        _ => json!({}),
    }
}

/// Runs a command. The request `failing` gets the status `code` the first `times` times.
fn run(line: &str, failing: &str, code: u16, times: usize) -> Output {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut child = Command::new(causeway())
        .args(line.split(' '))
        .env(
            "CONSUL_HTTP_ADDR",
            listener.local_addr().unwrap().to_string(),
        )
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut failures = 0;
    wait(line, TEST_TIMEOUT, || {
        if let Ok((mut stream, _)) = listener.accept() {
            let (request, body) = read_request(&stream);
            let (code, body) = if request == failing && failures < times {
                failures += 1;
                (code, "the cause".to_owned())
            } else {
                (200, respond(&request, &body).to_string())
            };
            let length = body.len();
            write!(
                stream,
                "HTTP/1.1 {code} -\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
            )
            .unwrap();
        }
        child
            .try_wait()
            .unwrap()
            .ok_or_else(|| "still running".to_owned())
    });
    let output = child.wait_with_output().unwrap();
    assert!(failures > 0, "{line} never sent {failing}: {output:?}");
    output
}

#[test]
fn a_join_token_lacks_acl_tokens_only_without_the_permission() {
    for request in [
        "GET /v1/acl/policies",
        "PUT /v1/acl/policy",
        "PUT /v1/acl/token",
    ] {
        for (code, exit, token) in [(500, 1, ""), (429, 1, ""), (403, 0, "with 0 ACL tokens\n")] {
            let output = run(CREATE, request, code, ALWAYS);
            assert_eq!(output.status.code(), Some(exit), "{request}: {output:?}");
            assert_eq!(output.stdout, token.as_bytes(), "{request}: {output:?}");
            assert!(printed(&output).contains("the cause"), "{output:?}");
        }
    }
}

#[test]
fn a_join_token_is_whole_if_the_servers_learn_the_operators_token_meanwhile() {
    let output = run(CREATE, "GET /v1/acl/policies", 403, 1);
    assert_eq!(output.stdout, b"with 3 ACL tokens\n", "{output:?}");
}

#[test]
fn a_removal_or_readmission_is_incomplete_without_its_acl_tokens() {
    for line in ["federation remove dc3", "federation remove -undo dc3"] {
        for (code, exit) in [(500, 2), (403, 0)] {
            let output = run(line, "GET /v1/acl/tokens", code, ALWAYS);
            assert_eq!(output.status.code(), Some(exit), "{line}: {output:?}");
            assert!(printed(&output).contains("the cause"), "{output:?}");
        }
    }
}

#[test]
fn exports_that_cannot_be_read_are_shown_as_unknown() {
    for (line, expected) in [
        ("federation list", "unknown"),
        ("federation why dc3", "the cause"),
        (CREATE, "the cause"),
    ] {
        let output = run(line, "GET /v1/internal/exports", 500, ALWAYS);
        assert!(printed(&output).contains(expected), "{line}: {output:?}");
    }
}

#[test]
fn resolve_does_not_guess_the_domain_after_an_error() {
    let output = run("resolve web", "GET /v1/agent/self", 500, ALWAYS);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(printed(&output).contains("the cause"), "{output:?}");
}
