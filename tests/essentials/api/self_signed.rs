//! An identity provider with a self-signed certificate, whose keys change.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use std::{fs, thread};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use causeway_testkit::deployment::{Deployment, Machine, printed};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

/// For `localhost` and 127.0.0.1 until 2120, and marked as a CA, as `openssl req -x509` does.
const CERTIFICATE: &str = include_str!("../data/self-signed.pem");
const KEY: &str = include_str!("../data/self-signed-key.pem");

/// An HTTPS server that answers every request with one document. It ends with the test process.
#[derive(Default)]
struct Provider {
    document: Mutex<Value>,
    requests: AtomicUsize,
}

impl Provider {
    /// Returns the provider and its URL.
    fn start(machine: &Machine) -> (Arc<Self>, String) {
        let chain = vec![CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(KEY.as_bytes()).unwrap();
        let config = Arc::new(
            ServerConfig::builder_with_provider(causeway_certs::verify::provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(chain, key)
                .unwrap(),
        );
        let listener = machine
            .within(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
            .unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());

        let provider = Arc::new(Self::default());
        let shared = Arc::clone(&provider);
        thread::spawn(move || {
            for tcp in listener.incoming().flatten() {
                let mut tls =
                    StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), tcp);
                if BufReader::new(&mut tls)
                    .lines()
                    .map_while(Result::ok)
                    .any(|line| line.is_empty())
                {
                    shared.requests.fetch_add(1, Ordering::SeqCst);
                    let body = shared.document.lock().unwrap().to_string();
                    let response = format!(
                        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
                        body.len()
                    );
                    let _ = tls
                        .write_all(response.as_bytes())
                        .and_then(|()| tls.flush());
                }
            }
        });
        (provider, url)
    }
}

/// Makes a new key. Returns a key set with it, and a JWT that it signed.
fn new_key(id: &str) -> (Value, String) {
    let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap();
    let point = key.public_key().as_ref();
    let [x, y] = [&point[1..33], &point[33..]].map(|part| URL_SAFE_NO_PAD.encode(part));

    let parts = [
        json!({ "alg": "ES256", "kid": id }),
        json!({ "sub": "job", "nbf": 1_600_000_000, "exp": 4_000_000_000_u64 }),
    ];
    let signed = parts
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = URL_SAFE_NO_PAD.encode(key.sign(&random, signed.as_bytes()).unwrap());
    (
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "x": x, "y": y, "kid": id }] }),
        format!("{signed}.{signature}"),
    )
}

#[test]
fn a_login_with_a_new_key_succeeds_at_once() {
    let deployment = Deployment::shared();
    let server = deployment.server("dc2");
    let token = deployment.token("dc1");
    let (provider, url) = Provider::start(server);
    let write_method = |url: &str| {
        let config =
            json!({ "JWKSURL": url, "JWKSCACert": CERTIFICATE, "JWTSupportedAlgs": ["ES256"] });
        let method = json!({ "Name": "api-rotated", "Type": "jwt", "Config": config });
        server.put("/v1/acl/auth-method", &token, &method.to_string())
    };
    let login = |jwt: &str| {
        let body = json!({ "AuthMethod": "api-rotated", "BearerToken": jwt });
        server.http("POST", "/v1/acl/login", "", &body.to_string())
    };

    // Nomad replaces an error with the words "error checking" by its own.
    let refusal = write_method(&format!("http://{}.invalid:4646/keys", server.name)).text();
    assert!(
        refusal.contains("must begin with https://") && !refusal.contains("error checking"),
        "{refusal}"
    );

    *provider.document.lock().unwrap() = new_key("first").0;
    write_method(&url).ok().unwrap();
    let rule = json!({ "AuthMethod": "api-rotated", "BindType": "service", "BindName": "api-job" });
    server
        .put("/v1/acl/binding-rule", &token, &rule.to_string())
        .ok()
        .unwrap();
    for id in ["second", "third"] {
        let (keys, jwt) = new_key(id);
        *provider.document.lock().unwrap() = keys;
        login(&jwt).ok().unwrap();
    }

    // Tokens of an unknown key cause one fetch a second, however many there are.
    let unknown = new_key("unknown").1;
    let began = Instant::now();
    let before = provider.requests.load(Ordering::SeqCst);
    thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| assert!(login(&unknown).text().contains("no known key")));
        }
    });
    let fetches = provider.requests.load(Ordering::SeqCst) - before;
    assert!(
        fetches as u64 <= began.elapsed().as_secs() + 1,
        "{fetches} fetches in {:?}",
        began.elapsed()
    );
}

#[test]
fn commands_accept_the_certificate_in_their_ca_file() {
    let deployment = Deployment::shared();
    let agent = deployment.agent("dc3");
    let (provider, url) = Provider::start(agent);
    *provider.document.lock().unwrap() = json!(["far-away"]);
    fs::write(agent.home.join("self-signed.pem"), CERTIFICATE).unwrap();

    let command = [
        "catalog",
        "datacenters",
        "-http-addr",
        &url,
        "-ca-file",
        "self-signed.pem",
    ];
    assert_eq!(agent.run(&command), "far-away\n");
    let output = agent.cli(&[&command[..], &["-tls-server-name", "other.test"]].concat());
    assert!(
        !output.status.success() && printed(&output).contains("other.test"),
        "{}",
        printed(&output)
    );
}
