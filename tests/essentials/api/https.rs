//! HTTP/2 on the HTTPS port, and the limit on connections.

use std::net::TcpStream;
use std::sync::Arc;

use bytes::Bytes;
use causeway_testkit::deployment::{Deployment, Machine, Options};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tokio_rustls::TlsConnector;

/// `limits.http_max_conns_per_client` of the server under test.
const CONNECTIONS: usize = 20;

/// One connection of HTTP/2.
struct Client(SendRequest<Full<Bytes>>);

impl Client {
    /// Offers both versions of HTTP, as Go's client does.
    async fn connect(machine: &Machine) -> Self {
        let variables = machine.environment();
        let certificates = |name: &str| {
            CertificateDer::pem_file_iter(variables[name].clone())
                .unwrap()
                .map(Result::unwrap)
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates("CONSUL_CACERT"));
        let key = PrivateKeyDer::from_pem_file(&variables["CONSUL_CLIENT_KEY"]).unwrap();
        let chain = certificates("CONSUL_CLIENT_CERT").collect();
        let mut config = ClientConfig::builder_with_provider(causeway_certs::verify::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let tcp = machine
            .within(|| TcpStream::connect(machine.local(8501)))
            .unwrap();
        tcp.set_nonblocking(true).unwrap();
        let tcp = tokio::net::TcpStream::from_std(tcp).unwrap();
        let name = ServerName::try_from(variables["CONSUL_TLS_SERVER_NAME"].clone()).unwrap();
        let tls = TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await
            .unwrap();
        assert_eq!(tls.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));

        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(tls))
            .await
            .unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    async fn send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Response<String> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{url}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::from(body.to_owned())).unwrap();
        let response = tokio::time::timeout(TEST_TIMEOUT, self.0.clone().send_request(request))
            .await
            .unwrap()
            .unwrap();
        let (head, body) = response.into_parts();
        Response::from_parts(
            head,
            String::from_utf8_lossy(&body.collect().await.unwrap().to_bytes()).into_owned(),
        )
    }
}

#[test]
fn streams_share_a_connection_within_permissions_and_limits() {
    let settings = json!({
        "limits": { "http_max_conns_per_client": CONNECTIONS },
        "telemetry": { "prometheus_retention_time": "1h" },
    });
    let prepare = |machine: &Machine| {
        if machine.name == "dc2-server-1" {
            machine.write_config("limits.json", &settings);
        }
    };
    let deployment = Deployment::start_with(
        "http2",
        &Options {
            prepare: &prepare,
            ..Options::default()
        },
    );
    let server = deployment.server("dc2");
    let token = deployment.token("dc1");
    let operator = [("x-consul-token", token.as_str())];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(server));

    runtime.block_on(async {
        assert_eq!(
            client
                .send("PUT", "localhost/v1/kv/k", &operator, "old")
                .await
                .body()
                .trim(),
            "true"
        );
        let read = client.send("GET", "localhost/v1/kv/k", &operator, "").await;
        let url = format!(
            "localhost/v1/kv/k?raw&wait=10m&index={}",
            read.headers()["x-consul-index"].to_str().unwrap()
        );
        let queries =
            futures::future::join_all((0..240).map(|_| client.send("GET", &url, &operator, "")));
        let (answers, _) = futures::join!(
            queries,
            client.send("PUT", "localhost/v1/kv/k", &operator, "new")
        );
        assert!(
            answers.iter().all(|answer| answer.body() == "new"),
            "{answers:?}"
        );

        // Each stream has its own token, its own limit on the body, and the guard against DNS
        // rebinding.
        assert_eq!(
            client
                .send("PUT", "localhost/v1/kv/k", &[], "anonymous")
                .await
                .status(),
            403
        );
        assert_eq!(
            client
                .send("PUT", "localhost/v1/kv/k", &operator, &"x".repeat(600_000))
                .await
                .status(),
            413
        );
        let browser = [operator[0], ("user-agent", "Mozilla/5.0")];
        assert_eq!(
            client
                .send("GET", "localhost/v1/kv/k", &browser, "")
                .await
                .status(),
            200
        );
        assert_eq!(
            client
                .send("GET", "rebound.example/v1/kv/k", &browser, "")
                .await
                .status(),
            403
        );
        assert_eq!(
            client
                .send("HEAD", "localhost/v1/kv/k", &operator, "")
                .await
                .body(),
            ""
        );
    });

    let connect = || {
        server
            .within(|| TcpStream::connect(server.local(8501)))
            .unwrap()
    };
    let _too_many: Vec<TcpStream> = (0..CONNECTIONS + 10).map(|_| connect()).collect();
    let scraper = [
        operator[0],
        (
            "accept",
            "application/openmetrics-text; version=0.0.1,*/*;q=0.1",
        ),
    ];
    let setting = "limits.http_max_conns_per_client";
    wait(
        "dropped connections to be counted and logged",
        TEST_TIMEOUT,
        || {
            let metrics = runtime
                .block_on(client.send("GET", "localhost/v1/agent/metrics", &scraper, ""))
                .into_body();
            let counts = |line: &str| {
                line.starts_with("causeway_connections_dropped_total{") && line.contains(setting)
            };
            (metrics.lines().any(counts) && server.log().contains(setting))
                .then_some(())
                .ok_or(metrics)
        },
    );
    assert_eq!(server.log().matches(setting).count(), 1, "{}", server.log());
}
