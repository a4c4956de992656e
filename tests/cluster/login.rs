//! Login by JWT: a valid one is exchanged for a token with the rights of the binding rules.
//! Expired, altered and foreign ones are refused with the reason, and create no token.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use causeway_testkit::harness::{self, Federation, Node, TEST_TIMEOUT, free_port, printed, wait};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};

use super::acl::{get, settled, status_and_text, text, two_datacenters};

const ROOT: &str = "5e0b7a52-6d1c-4f0e-9a53-0d7a4b1f2c3d";

/// A signer of JWTs.
pub(super) struct Authority {
    key: EcdsaKeyPair,
    random: SystemRandom,
    kid: &'static str,
}

impl Authority {
    pub(super) fn new(kid: &'static str) -> Self {
        let random = SystemRandom::new();
        let pkcs8 =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
        let key =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref(), &random)
                .unwrap();
        Self { key, random, kid }
    }

    pub(super) fn pem(&self) -> String {
        let before = [
            0x30, 0x59, 0x30, 0x13, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a, 0x86,
            0x48, 0xce, 0x3d, 3, 1, 7,
        ];
        let spki = [&before[..], &[3, 0x42, 0], self.key.public_key().as_ref()].concat();
        format!(
            "-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n",
            STANDARD.encode(spki)
        )
    }

    fn set(&self) -> String {
        let point = self.key.public_key().as_ref();
        let [x, y] = [&point[1..33], &point[33..]].map(|part| URL_SAFE_NO_PAD.encode(part));
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "x": x, "y": y, "kid": self.kid, "use": "sig", "alg": "ES256" }] })
            .to_string()
    }

    pub(super) fn jwt(&self, claims: &Value) -> String {
        let header = json!({ "alg": "ES256", "kid": self.kid }).to_string();
        let signed = format!(
            "{}.{}",
            URL_SAFE_NO_PAD.encode(header),
            URL_SAFE_NO_PAD.encode(claims.to_string())
        );
        let signature = self.key.sign(&self.random, signed.as_bytes()).unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
    }
}

/// An OpenID provider that serves the configured discovery document.
struct Provider {
    url: String,
    keys: Arc<Mutex<String>>,
}

impl Provider {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let keys = Arc::<Mutex<String>>::default();
        let answers = keys.clone();
        // Ends with the test process.
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                // Requests here have no body.
                let lines = BufReader::new(stream.try_clone().unwrap())
                    .lines()
                    .map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let found = head
                    .iter()
                    .any(|line| line.starts_with("GET /.well-known/openid-configuration "));
                let body = answers.lock().unwrap().clone();
                let code = if found { "200 OK" } else { "404 Not Found" };
                let _ = write!(
                    stream,
                    "HTTP/1.1 {code}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                    body.len()
                );
            }
        });
        Self { url, keys }
    }

    fn serve_keys(&self, what: &Value) {
        *self.keys.lock().unwrap() = what.to_string();
    }
}

fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs()
}

pub(super) fn claims(changed: &Value) -> Value {
    let mut claims = json!({
        "iss": "ci", "aud": "causeway", "iat": now() - 10, "exp": now() + 600, "project": "Web", "groups": ["deployers"],
    });
    claims
        .as_object_mut()
        .unwrap()
        .extend(changed.as_object().cloned().unwrap_or_default());
    claims
}

/// Configuration of an auth method with these keys.
pub(super) fn config(keys: &Value) -> Value {
    let mut config = json!({
        "BoundIssuer": "ci", "BoundAudiences": ["causeway"], "ClaimMappings": { "project": "project" },
        "ListClaimMappings": { "groups": "groups" },
    });
    config
        .as_object_mut()
        .unwrap()
        .extend(keys.as_object().cloned().unwrap());
    config
}

fn cli(node: &Node, token: &str, args: &[&str]) -> (Option<i32>, String) {
    let out = Command::new(harness::causeway())
        .args(args)
        .env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", node.http))
        .env("CONSUL_HTTP_TOKEN", token)
        .output()
        .unwrap();
    (out.status.code(), printed(&out))
}

fn login(node: &Node, method: &str, jwt: &str) -> (u16, String) {
    status_and_text(&node.request(
        "POST",
        "/v1/acl/login",
        "",
        &json!({ "AuthMethod": method, "BearerToken": jwt }).to_string(),
    ))
}

/// As [`login`], for a login that must succeed: returns the secret.
fn let_in(node: &Node, method: &str, jwt: &str) -> String {
    let (code, answer) = login(node, method, jwt);
    assert_eq!(code, 200, "{answer}");
    text(&serde_json::from_str(&answer).unwrap(), "SecretID")
}

fn tokens(node: &Node, method: &str) -> Vec<Value> {
    get(node, &format!("/v1/acl/tokens?authmethod={method}"), ROOT)
        .json()
        .unwrap()
        .as_array()
        .unwrap()
        .clone()
}

fn made(node: &Node, path: &str, body: &Value) -> Value {
    wait(path, TEST_TIMEOUT, || {
        node.request("PUT", path, ROOT, &body.to_string()).json()
    })
}

/// Prepares a datacenter with access control.
fn prepare_datacenter(name: &str) -> Federation {
    let federation = Federation::prepare(name, 1, 1);
    federation.configure(|_| {
        json!({ "acl": {
        "enabled": true, "default_policy": "deny", "token_ttl": "1s",
        "tokens": { "initial_management": ROOT, "agent": ROOT },
    } })
    });
    federation
}

#[test]
fn a_jwt_becomes_a_token_that_may_do_what_the_rules_say_until_it_logs_out() {
    let mut federation = prepare_datacenter("login");
    federation.nodes.iter_mut().for_each(Node::start);
    settled(&federation, "dc1", ROOT);
    let agent = federation.agent("dc1");
    let authority = Authority::new("k1");
    let stranger = Authority::new("k1");
    let dir = &federation.dir.0;
    let file = |name: &str, content: &str| {
        let path = dir.join(name);
        fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let settings = format!(
        "@{}",
        file(
            "method.json",
            &config(&json!({ "JWTValidationPubKeys": [authority.pem()] })).to_string()
        )
    );
    let (code, out) = cli(
        agent,
        ROOT,
        &[
            "acl",
            "auth-method",
            "create",
            "-name",
            "ci",
            "-type",
            "jwt",
            "-config",
            &settings,
            "-max-token-ttl",
            "5m",
        ],
    );
    assert_eq!(
        (code, out.contains("MaxTokenTTL:   5m0s")),
        (Some(0), true),
        "{out}"
    );

    let jwt = authority.jwt(&claims(&json!({})));
    // Without a binding rule, no login succeeds.
    assert_eq!(login(agent, "ci", &jwt), (403, "Permission denied".into()));
    let role = json!({ "Name": "deployers", "Policies": [{ "Name": "deploy" }] });
    made(
        agent,
        "/v1/acl/policy",
        &json!({ "Name": "deploy", "Rules": "key_prefix \"deploy/\" { policy = \"write\" }" }),
    );
    made(agent, "/v1/acl/role", &role);

    for rule in [
        &["-bind-name", "${value.project}"][..],
        &[
            "-bind-type",
            "role",
            "-bind-name",
            "deployers",
            "-selector",
            "deployers in list.groups",
        ],
        &[
            "-bind-type",
            "role",
            "-bind-name",
            "deployers",
            "-selector",
            "value.project == root",
        ],
    ] {
        let (code, out) = cli(
            agent,
            ROOT,
            &[&["acl", "binding-rule", "create", "-method", "ci"], rule].concat(),
        );
        assert_eq!(code, Some(0), "{out}");
    }

    let from = file("jwt", &format!("{jwt}\n"));
    let sink = dir.join("sink");
    let words = [
        "login",
        "-method",
        "ci",
        "-bearer-token-file",
        &from,
        "-token-sink-file",
        sink.to_str().unwrap(),
        "-meta",
        "job=7",
    ];
    assert_eq!(cli(agent, "", &words), (Some(0), String::new()));

    let secret = fs::read_to_string(&sink).unwrap();
    let own = get(agent, "/v1/acl/token/self", &secret).json().unwrap();
    assert_eq!(own["ServiceIdentities"], json!([{ "ServiceName": "web" }]));
    assert_eq!(
        (&own["Roles"][0]["Name"], &own["Local"], &own["AuthMethod"]),
        (&json!("deployers"), &json!(true), &json!("ci"))
    );
    assert_eq!(
        own["Description"],
        "token created via login: {\"job\":\"7\"}"
    );
    assert!(own["ExpirationTime"].is_string(), "{own}");

    // The token's rights, and their limits.
    let service = |name: &str| {
        agent.request(
            "PUT",
            "/v1/agent/service/register",
            &secret,
            &json!({ "Name": name }).to_string(),
        )
    };
    assert_eq!(status_and_text(&service("web")), (200, String::new()));
    assert_eq!(service("db").code, 403);
    let put = |key: &str, token: &str| {
        status_and_text(&agent.request("PUT", &format!("/v1/kv/{key}"), token, "1"))
    };
    assert_eq!(put("deploy/a", &secret), (200, "true".into()));
    assert_eq!(put("other", &secret).0, 403);

    for path in [
        "/v1/acl/tokens",
        "/v1/acl/auth-methods",
        "/v1/acl/auth-method/ci",
        "/v1/acl/binding-rules",
    ] {
        assert_eq!(get(agent, path, &secret).code, 403, "{path}");
        assert_eq!(get(agent, path, "").code, 403, "{path}");
    }

    // Without the group, no role.
    let plain = let_in(
        agent,
        "ci",
        &authority.jwt(&claims(&json!({ "groups": [] }))),
    );
    assert_eq!(put("deploy/a", &plain).0, 403);
    let before = tokens(agent, "ci").len();
    assert_eq!(before, 2);
    let altered = {
        let (head, signature) = jwt.rsplit_once('.').unwrap();
        let (header, _) = head.split_once('.').unwrap();
        let other = claims(&json!({ "project": "root" })).to_string();
        format!("{header}.{}.{signature}", URL_SAFE_NO_PAD.encode(other))
    };
    let unsigned = format!(
        "{}.{}.",
        URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#),
        jwt.split('.').nth(1).unwrap()
    );
    let mut texts = std::collections::BTreeSet::new();

    for (jwt, expected) in [
        (
            authority.jwt(&claims(&json!({ "exp": now() - 600, "iat": now() - 900 }))),
            "token is expired (exp)",
        ),
        (
            authority.jwt(&claims(&json!({ "aud": "other" }))),
            "aud claim does not match any bound audience",
        ),
        (
            authority.jwt(&claims(&json!({ "iss": "other" }))),
            "invalid issuer claim (iss)",
        ),
        (
            authority.jwt(&claims(&json!({ "nbf": now() + 600 }))),
            "token not valid yet (nbf)",
        ),
        (
            stranger.jwt(&claims(&json!({}))),
            "no known key successfully validated the token signature",
        ),
        (
            unsigned,
            "the token is signed with \"none\", which this auth method does not take",
        ),
        (
            authority.jwt(&claims(&json!({ "project": "a/../b" }))),
            "bind name for bind target is invalid",
        ),
        (
            authority.jwt(&claims(&json!({ "x": "y".repeat(70_000) }))),
            "65536 at most are taken",
        ),
        (String::new(), "missing jwt"),
        ("x".into(), "compact JWS format must have three parts"),
    ] {
        let (code, message) = login(agent, "ci", &jwt);
        assert_eq!(
            (code, message.contains(expected)),
            (500, true),
            "{expected}: {message}"
        );
        texts.insert(message);
    }
    assert_eq!(texts.len(), 10, "each has a text of its own: {texts:?}");
    assert!(
        login(agent, "ci", &altered).1.contains("no known key"),
        "altered"
    );
    assert_eq!(login(agent, "nope", &jwt), (403, "ACL not found".into()));
    assert_eq!(
        tokens(agent, "ci").len(),
        before,
        "none of them made a token"
    );

    // Logout deletes only the caller's own token, and only one created by a login.
    assert_eq!(
        cli(agent, ROOT, &["logout"]),
        (
            Some(1),
            "Error destroying token: Unexpected response code: 403 (Permission denied)\n".into()
        )
    );
    assert_eq!(cli(agent, &secret, &["logout"]), (Some(0), String::new()));
    assert_eq!(put("deploy/a", &secret), (403, "ACL not found".into()));
    assert_eq!(cli(agent, &secret, &["logout"]).0, Some(1));
    assert_eq!(
        get(agent, "/v1/acl/token/self", &plain).code,
        200,
        "the other one goes on"
    );

    // Such tokens can be neither cloned nor forged.
    let id = text(&tokens(agent, "ci")[0], "AccessorID");
    let cloned = agent.request("PUT", &format!("/v1/acl/token/{id}/clone"), ROOT, "{}");
    assert_eq!(
        status_and_text(&cloned),
        (
            500,
            "Cannot clone a token created from an auth method".into()
        )
    );
    let forged = agent.request(
        "PUT",
        "/v1/acl/token",
        ROOT,
        r#"{"AuthMethod":"ci","ServiceIdentities":[{"ServiceName":"a"}]}"#,
    );
    assert_eq!(
        status_and_text(&forged),
        (
            500,
            "AuthMethod field is disallowed outside of Login".into()
        )
    );

    // Deleting the auth method deletes its tokens and rules.
    assert_eq!(
        cli(
            agent,
            ROOT,
            &["acl", "auth-method", "delete", "-name", "ci"]
        )
        .0,
        Some(0)
    );
    assert_eq!(get(agent, "/v1/acl/token/self", &plain).code, 403);
    assert_eq!(
        get(agent, "/v1/acl/binding-rules", ROOT).json().unwrap(),
        json!([])
    );
    assert_eq!(login(agent, "ci", &jwt), (403, "ACL not found".into()));

    // No log contains a JWT or a token.
    for node in &federation.nodes {
        let log = node.log();
        for secret in [
            jwt.as_str(),
            jwt.split('.').nth(1).unwrap(),
            jwt.split('.').nth(2).unwrap(),
            &secret,
            &plain,
        ] {
            assert!(!log.contains(secret), "{} logs {secret}", node.name);
        }
    }
}

/// The datacenter's own KV store serves the JWKS, by HTTP, and by HTTPS with the datacenter's CA.
#[test]
fn keys_are_fetched_and_again_when_they_change() {
    let mut federation = prepare_datacenter("login-keys");
    let certs = federation.dir.0.join("certs");
    let https = free_port();
    federation.configure(|node| {
        if node.name == "dc1-server-1" {
            json!({ "ports": { "https": https } })
        } else {
            json!({})
        }
    });
    federation.nodes.iter_mut().for_each(Node::start);
    settled(&federation, "dc1", ROOT);
    let agent = federation.agent("dc1");
    let first = Authority::new("k1");
    let second = Authority::new("k2");
    let put = |key: &str, content: &str| {
        assert_eq!(
            agent
                .request("PUT", &format!("/v1/kv/{key}"), ROOT, content)
                .code,
            200
        )
    };
    made(
        agent,
        "/v1/acl/token/00000000-0000-0000-0000-000000000002",
        &{
            made(
                agent,
                "/v1/acl/policy",
                &json!({ "Name": "keys", "Rules": "key_prefix \"idp\" { policy = \"read\" }" }),
            );
            json!({ "Description": "Anonymous Token", "Policies": [{ "Name": "keys" }] })
        },
    );
    let ca = fs::read_to_string(certs.join("consul-agent-ca.pem")).unwrap();
    let method = |name: &str, keys: &Value| {
        let body = json!({ "Name": name, "Type": "jwt", "Config": config(keys) }).to_string();
        status_and_text(&agent.request("PUT", "/v1/acl/auth-method", ROOT, &body))
    };
    let plain = json!({ "JWKSURL": format!("http://127.0.0.1:{}/v1/kv/idp/jwks?raw", agent.http) });
    let (code, reason) = method("plain", &plain);
    assert_eq!(
        (
            code,
            reason.contains("error checking JWKSURL: fetching keys") && reason.contains("404")
        ),
        (500, true),
        "{reason}"
    );

    put("idp/jwks", "nonsense");
    assert!(method("plain", &plain).1.contains("no JSON Web Key Set"));
    put("idp/jwks", &first.set());
    assert_eq!(method("plain", &plain).0, 200);
    let url = format!("https://localhost:{https}/v1/kv/idp/jwks?raw");
    let tls = json!({ "JWKSURL": url, "JWKSCACert": ca });
    wait("https", TEST_TIMEOUT, || match method("tls", &tls) {
        (200, _) => Ok(()),
        other => Err(format!("{other:?}")),
    });

    // Without the CA, HTTPS is refused; so is HTTP to another host.
    let (code, reason) = method("unknown", &json!({ "JWKSURL": url }));
    assert_eq!(
        (code, reason.contains("fetching keys")),
        (500, true),
        "{reason}"
    );
    let (code, reason) = method("away", &json!({ "JWKSURL": "http://example.com/jwks" }));
    assert_eq!(
        (code, reason.contains("must begin with https://")),
        (500, true),
        "{reason}"
    );
    for name in ["plain", "tls"] {
        made(
            agent,
            "/v1/acl/binding-rule",
            &json!({ "AuthMethod": name, "BindType": "service", "BindName": "${value.project}" }),
        );
        let_in(agent, name, &first.jwt(&claims(&json!({}))));
        assert!(
            login(agent, name, &second.jwt(&claims(&json!({}))))
                .1
                .contains("no known key")
        );
    }

    // OIDC discovery: issuer and JWKS URL.
    let provider = Provider::start();
    let issuer = provider.url.clone();
    let keys = format!("http://127.0.0.1:{}/v1/kv/idp/jwks?raw", agent.http);
    let provided = |issuer: &str| {
        method(
            "provider",
            &json!({ "OIDCDiscoveryURL": issuer, "BoundIssuer": "", "JWTSupportedAlgs": ["ES256"] }),
        )
    };
    provider.serve_keys(&json!({ "issuer": "https://other.example", "jwks_uri": keys }));
    assert!(
        provided(&issuer)
            .1
            .contains("issuer did not match the issuer returned by provider")
    );

    provider.serve_keys(&json!({ "issuer": issuer, "jwks_uri": "http://other.example/keys" }));
    assert!(provided(&issuer).1.contains("must begin with https://"));
    provider.serve_keys(&json!({ "issuer": issuer, "jwks_uri": keys }));
    assert_eq!(provided(&issuer).0, 200);
    made(
        agent,
        "/v1/acl/binding-rule",
        &json!({ "AuthMethod": "provider", "BindType": "node", "BindName": "n1" }),
    );
    let_in(
        agent,
        "provider",
        &first.jwt(&claims(&json!({ "iss": issuer }))),
    );
    assert!(
        login(agent, "provider", &first.jwt(&claims(&json!({}))))
            .1
            .contains("invalid issuer claim (iss)")
    );

    // `exp` is required and applies without leeway.
    for exp in [json!(now() - 1), Value::Null] {
        let jwt = first.jwt(&claims(&json!({ "iss": issuer, "exp": exp })));
        assert!(
            login(agent, "provider", &jwt)
                .1
                .contains("token is expired (exp)"),
            "{exp}"
        );
    }

    // Key rotation: a JWT with the new key is accepted at once, one with the old key no longer.
    put("idp/jwks", &second.set());
    for name in ["plain", "tls"] {
        wait("the new keys", TEST_TIMEOUT, || {
            match login(agent, name, &second.jwt(&claims(&json!({})))) {
                (200, _) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        assert!(
            login(agent, name, &first.jwt(&claims(&json!({}))))
                .1
                .contains("no known key")
        );
    }
}

#[test]
fn a_method_is_of_its_datacenter_and_a_global_token_is_the_primarys() {
    let (federation, root) = two_datacenters("login-sites", "extend-cache");
    assert_eq!(root, ROOT);
    let one = federation.agent("dc1");
    let two = federation.agent("dc2");
    let authority = Authority::new("k1");
    let jwt = authority.jwt(&claims(&json!({})));
    let keys = config(&json!({ "JWTValidationPubKeys": [authority.pem()] }));
    let method = |name: &str, locality: &str| json!({ "Name": name, "Type": "jwt", "TokenLocality": locality, "Config": keys });
    let rule = |name: &str| json!({ "AuthMethod": name, "BindType": "service", "BindName": "${value.project}" });

    // At the secondary: local auth methods only.
    let refused = two.request(
        "PUT",
        "/v1/acl/auth-method",
        ROOT,
        &method("all", "global").to_string(),
    );
    let text =
        "Invalid Auth Method: TokenLocality 'global' can only be used in the primary datacenter";
    assert_eq!(status_and_text(&refused), (500, text.into()));
    made(two, "/v1/acl/auth-method", &method("here", "local"));
    made(two, "/v1/acl/binding-rule", &rule("here"));
    let local = let_in(two, "here", &jwt);
    assert_eq!(login(one, "here", &jwt), (403, "ACL not found".into()));
    assert_eq!(
        get(one, "/v1/acl/auth-methods", ROOT).json().unwrap(),
        json!([])
    );
    assert_eq!(get(two, "/v1/acl/token/self", &local).code, 200);
    assert_eq!(get(one, "/v1/acl/token/self", &local).code, 403);

    // At the primary: global ones.
    made(one, "/v1/acl/auth-method", &method("all", "global"));
    made(one, "/v1/acl/binding-rule", &rule("all"));
    assert_eq!(login(two, "all", &jwt), (403, "ACL not found".into()));
    let global = let_in(one, "all", &jwt);
    let own = wait("the token at the other datacenter", TEST_TIMEOUT, || {
        get(two, "/v1/acl/token/self", &global).json()
    });
    assert_eq!(
        (&own["Local"], &own["ServiceIdentities"]),
        (&json!(false), &json!([{ "ServiceName": "web" }]))
    );

    let service = |name: &str| {
        two.request(
            "PUT",
            "/v1/agent/service/register",
            &global,
            &json!({ "Name": name }).to_string(),
        )
    };
    assert_eq!((service("web").code, service("db").code), (200, 403));
    // Logout works in any datacenter.
    assert_eq!(
        status_and_text(&two.request("POST", "/v1/acl/logout", &global, "")),
        (200, "true".into())
    );
    for node in [one, two] {
        wait("the end of the token", TEST_TIMEOUT, || {
            match get(node, "/v1/acl/token/self", &global).code {
                403 => Ok(()),
                code => Err(code.to_string()),
            }
        });
    }

    // Deleting an auth method deletes its own tokens everywhere, and no others.
    let again = let_in(one, "all", &jwt);
    wait("the token at the other datacenter", TEST_TIMEOUT, || {
        get(two, "/v1/acl/token/self", &again).json()
    });
    assert_eq!(
        two.request("DELETE", "/v1/acl/auth-method/all", ROOT, "")
            .code,
        200
    );
    assert_eq!(
        one.request("DELETE", "/v1/acl/auth-method/all", ROOT, "")
            .code,
        200
    );
    assert_eq!(get(one, "/v1/acl/token/self", &again).code, 403);
    wait("the end of the copy", TEST_TIMEOUT, || {
        match get(two, "/v1/acl/token/self", &again).code {
            403 => Ok(()),
            code => Err(code.to_string()),
        }
    });
    assert_eq!(get(two, "/v1/acl/token/self", &local).code, 200);
}
