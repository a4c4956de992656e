//! The tokens of servers and of monitoring allow what their job needs, and show no secret.

use std::fs;

use causeway_testkit::deployment::{Deployment, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::{Value, json};

#[test]
fn a_replication_token_reads_nothing_else() {
    let deployment = Deployment::shared();
    let branch = deployment.server("dc3");
    let config = fs::read(branch.config_dir.join("server.json")).unwrap();
    let config: Value = serde_json::from_slice(&config).unwrap();
    let token = config["acl"]["tokens"]["replication"].as_str().unwrap();

    for datacenter in deployment.datacenters() {
        let get = |path: &str| {
            wait("an answer", TEST_TIMEOUT, || {
                let answer = branch.get(&format!("/v1/{path}?dc={datacenter}"), token);
                if matches!(answer.code, 200 | 403 | 404) {
                    Ok(answer)
                } else {
                    Err(answer.text())
                }
            })
        };
        for path in [
            "acl/tokens",
            "acl/auth-methods",
            "acl/auth-method/k8s",
            "operator/autopilot/configuration",
        ] {
            let text = get(path).text();
            assert!(
                text.contains("lacks permission"),
                "{path} in {datacenter}: {text}"
            );
        }
        assert_eq!(get("catalog/services").json(), Ok(json!({})));
    }
}

#[test]
fn a_read_only_token_sees_the_primary_and_no_credential() {
    /// `{"alg":"RS256"}`, `{"sub":"a"}` and a made-up signature.
    const JWT: &str = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.c2lnbmF0dXJl";
    let deployment = Deployment::shared();
    let (server, root) = (deployment.server("dc1"), deployment.token("dc1"));
    let reader = deployment.create_token(r#"acl = "read""#).secret;
    let listed = wait("the primary", TEST_TIMEOUT, || {
        succeeded(&server.cli_as(&reader, &["federation", "primary"]))
    });
    assert!(listed.contains("dc3"), "{listed}");

    let ca = fs::read_to_string(server.config_dir.join("consul-agent-ca.pem")).unwrap();
    // Nobody logs in, so the host is never asked.
    let host = format!("https://{}", server.local(8501));
    let method = json!({
        "Name": "with-credential", "Type": "kubernetes",
        "Config": { "Host": host, "CACert": ca, "serviceAccountJwt": JWT },
    });
    server
        .put("/v1/acl/auth-method", &root, &method.to_string())
        .ok()
        .unwrap();
    for (token, expected) in [(&root, JWT), (&reader, "<hidden>")] {
        let shown = server
            .get("/v1/acl/auth-method/with-credential", token)
            .json()
            .unwrap();
        assert_eq!(shown["Config"]["serviceAccountJwt"], expected);
        assert_eq!(shown["Config"]["Host"], host);
    }
}

#[test]
fn a_slip_in_a_file_does_not_print_its_token() {
    let deployment = Deployment::shared();
    let server = deployment.server("dc2");
    for slip in [
        "= abc98765-1",
        "= 98765abc-1",
        r#"= ["abc98765"]"#,
        r#"= ["a" "abc98765"]"#,
    ] {
        fs::write(
            server.home.join("slip.hcl"),
            format!("acl {{ tokens {{ agent {slip} }} }}"),
        )
        .unwrap();
        let error = server.shell("causeway validate slip.hcl").unwrap_err();
        assert!(
            error.contains("slip.hcl") && !error.contains("98765"),
            "{error}"
        );
    }
}

#[test]
fn a_description_forges_no_line() {
    let deployment = Deployment::shared();
    let create = [
        "acl",
        "policy",
        "create",
        "-name=two-lines",
        "-description=a\nID: b",
    ];
    let shown = deployment.server("dc1").run(&create);
    assert!(shown.contains("a\\x0aID: b"), "{shown}");
}
