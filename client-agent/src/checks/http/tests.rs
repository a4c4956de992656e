#![allow(clippy::disallowed_methods, reason = "tests serve")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::rustls;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;

/// Answers each connection with the text for its request.
async fn server(answer: impl Fn(&str) -> String + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::new();
            let mut buffer = [0; 4096];
            while !request.windows(4).any(|w| w == b"\r\n\r\n") {
                match stream.read(&mut buffer).await {
                    Ok(n) if n > 0 => request.extend_from_slice(&buffer[..n]),
                    _ => break,
                }
            }
            let _ = stream
                .write_all(answer(&String::from_utf8_lossy(&request)).as_bytes())
                .await;
        }
    });
    addr
}

fn response(status: &str, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

fn check(url: String) -> HttpCheck {
    HttpCheck {
        url,
        ..HttpCheck::default()
    }
}

async fn run(check: &HttpCheck, limit: usize, tls: &Tls) -> Outcome {
    super::run(check, limit, tls, Duration::from_secs(300)).await
}

async fn go(check: &HttpCheck) -> Outcome {
    run(check, 4096, &Tls::new(&[]).unwrap()).await
}

#[tokio::test]
async fn statuses() {
    for (line, status) in [
        ("200 OK", Status::Passing),
        ("204 No Content", Status::Passing),
        ("429 Too Many Requests", Status::Warning),
        ("404 Not Found", Status::Critical),
        ("503 Service Unavailable", Status::Critical),
        ("304 Not Modified", Status::Critical),
    ] {
        let body = if line.starts_with("200") { "hello" } else { "" };
        let addr = server(move |_| response(line, "", body)).await;
        let url = format!("http://{addr}/health");
        let outcome = go(&check(url.clone())).await;
        assert_eq!(
            outcome,
            Outcome::new(status, format!("HTTP GET {url}: {line} Output: {body}"))
        );
    }
}

#[tokio::test]
async fn headers_that_pass_in_consul_pass() {
    let many = (0..120)
        .map(|number| format!("X-{number}: 1\r\n"))
        .collect();
    for headers in ["Served By: one\r\n".to_owned(), many] {
        let addr = server(move |_| response("200 OK", &headers, "")).await;
        let outcome = go(&check(format!("http://{addr}/"))).await;
        assert_eq!(outcome.status, Status::Passing, "{}", outcome.output);
    }
}

#[tokio::test]
async fn nobody_listens() {
    // Bound without listening, so that no other process gets the port.
    let refuses = tokio::net::TcpSocket::new_v4().unwrap();
    refuses.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let addr = refuses.local_addr().unwrap();
    let url = format!("http://{addr}/");
    let outcome = go(&check(url.clone())).await;
    assert_eq!(
        outcome,
        Outcome::critical(format!(
            "Get {url:?}: dial tcp {addr}: connect: connection refused"
        ))
    );
}

#[tokio::test]
async fn bad_urls_are_critical() {
    for url in ["", "http://", "ftp://a/", "nonsense", "http://a b/"] {
        assert_eq!(
            go(&check(url.into())).await.status,
            Status::Critical,
            "{url:?}"
        );
    }
}

#[tokio::test]
async fn method_headers_and_body_are_sent() {
    let addr = server(|request| response("200 OK", "", &request.to_ascii_lowercase())).await;
    let check = HttpCheck {
        method: "POST".into(),
        header: BTreeMap::from([
            ("X-A".into(), vec!["1".into(), "2".into()]),
            ("X-Site".into(), vec!["büro".into()]),
            ("Host".into(), vec!["other".into()]),
        ]),
        body: "ping".into(),
        ..check(format!("http://me:secret@{addr}/p?q=1"))
    };
    let output = go(&check).await.output;
    for part in [
        "post /p?q=1 http/1.1",
        "x-a: 1\r\nx-a: 2",
        "x-site: büro",
        "host: other",
        "content-length: 4",
        "authorization: basic",
        "user-agent: consul health check",
    ] {
        assert!(output.contains(part), "{part:?} in {output}");
    }
}

#[tokio::test]
async fn redirects_are_followed_ten_times_and_take_no_secrets_along() {
    let other = server(|request| {
        let secret = request.to_ascii_lowercase().contains("authorization");
        response(if secret { "500 Leaked" } else { "200 OK" }, "", "")
    })
    .await;
    let addr = server(move |request| match request.split(' ').nth(1) {
        Some("/a") => response("302 Found", "location: /b\r\n", ""),
        Some("/b") => response("200 OK", "", "at b"),
        Some("/away") => response(
            "307 Temporary Redirect",
            &format!("location: http://{other}/\r\n"),
            "",
        ),
        _ => response("301 Moved Permanently", "location: loop\r\n", ""),
    })
    .await;

    let outcome = go(&check(format!("http://{addr}/a"))).await;
    assert!(
        outcome.output.ends_with("200 OK Output: at b"),
        "{outcome:?}"
    );
    let outcome = go(&check(format!("http://{addr}/loop"))).await;
    assert!(
        outcome.output.ends_with("stopped after 10 redirects"),
        "{outcome:?}"
    );
    let secret = HttpCheck {
        header: BTreeMap::from([("Authorization".into(), vec!["x".into()])]),
        ..check(format!("http://{addr}/away"))
    };
    assert_eq!(go(&secret).await.status, Status::Passing);
    let stay = HttpCheck {
        disable_redirects: true,
        ..check(format!("http://{addr}/a"))
    };
    assert_eq!(go(&stay).await.status, Status::Critical);
}

#[tokio::test]
async fn large_answers_are_cut() {
    let addr = server(|_| response("200 OK", "", &"x".repeat(100_000))).await;
    let url = format!("http://{addr}/");
    let outcome = run(&check(url), 10, &Tls::new(&[]).unwrap()).await;
    assert!(
        outcome
            .output
            .ends_with(&format!("Output: {}", "x".repeat(10))),
        "{}",
        outcome.output.len()
    );
}

/// An HTTPS server on this machine that answers 200, and its certificate as PEM.
async fn https_server() -> (SocketAddr, String) {
    let key = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into()]).unwrap();
    let secret =
        rustls::pki_types::PrivateKeyDer::try_from(key.signing_key.serialize_der()).unwrap();
    (
        https_server_with(key.cert.der().clone(), &secret).await,
        key.cert.pem(),
    )
}

/// As [`https_server`], with a certificate that is not checked before it is sent.
async fn https_server_with(cert: CertificateDer<'static>, key: &PrivateKeyDer<'_>) -> SocketAddr {
    let provider = causeway_certs::verify::provider();
    let shown =
        rustls::sign::CertifiedKey::new(vec![cert], ring::sign::any_supported_type(key).unwrap());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(shown)));
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(stream).await else {
                continue;
            };
            let _ = stream.read(&mut [0; 4096]).await;
            let _ = stream
                .write_all(response("200 OK", "", "safe").as_bytes())
                .await;
            let _ = stream.shutdown().await;
        }
    });
    addr
}

/// Many appliances have such certificates, for example from `openssl x509 -req -signkey`.
#[tokio::test]
async fn certificates_of_version_1_pass_where_nobody_verifies() {
    let key = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into()]).unwrap();
    let secret = PrivateKeyDer::try_from(key.signing_key.serialize_der()).unwrap();
    let mut der = key.cert.der().to_vec();
    // The version, `[0] INTEGER 2` for version 3, comes first.
    let version = der
        .windows(5)
        .position(|w| w == [0xa0, 3, 2, 1, 2])
        .unwrap();
    der[version + 4] = 0;
    let addr = https_server_with(der.into(), &secret).await;
    let strict = check(format!("https://{addr}/"));
    assert_eq!(go(&strict).await.status, Status::Critical);
    let careless = HttpCheck {
        tls_skip_verify: true,
        ..strict
    };
    let outcome = go(&careless).await;
    assert!(
        outcome.output.ends_with("200 OK Output: safe"),
        "{}",
        outcome.output
    );
}

#[tokio::test]
async fn certificates_are_verified_unless_told_otherwise() {
    let (addr, pem) = https_server().await;
    let strict = check(format!("https://{addr}/"));
    let outcome = go(&strict).await;
    assert_eq!(outcome.status, Status::Critical);
    assert!(outcome.output.contains("tls: "), "{}", outcome.output);
    let trusting = Tls::new(&[pem.into_bytes()]).unwrap();
    assert_eq!(run(&strict, 4096, &trusting).await.status, Status::Passing);

    let named = |name: &str| HttpCheck {
        tls_server_name: name.into(),
        ..strict.clone()
    };
    assert_eq!(
        run(&named("127.0.0.1"), 4096, &trusting).await.status,
        Status::Passing
    );
    let other = run(&named("other.example"), 4096, &trusting).await;
    assert!(
        other.output.contains("tls: "),
        "the name is what is verified: {}",
        other.output
    );
    // The same with a TCP check.
    let with = |on, server_name: &str| crate::registry::CheckTls {
        enabled: on,
        skip_verify: false,
        server_name: server_name.into(),
    };
    let tcp = |with| async move {
        crate::checks::tcp::run(&addr.to_string(), &with, &Tls::new(&[]).unwrap())
            .await
            .status
    };
    assert_eq!(tcp(with(false, "")).await, Status::Passing);
    assert_eq!(
        tcp(with(true, "")).await,
        Status::Critical,
        "an authority nobody trusts"
    );

    let address = addr.to_string();
    assert_eq!(
        crate::checks::tcp::run(&address, &with(true, ""), &trusting)
            .await
            .status,
        Status::Passing
    );
    assert_eq!(
        crate::checks::tcp::run(&address, &with(true, "other.example"), &trusting)
            .await
            .status,
        Status::Critical
    );
    let careless = HttpCheck {
        tls_skip_verify: true,
        ..strict
    };
    assert!(go(&careless).await.output.ends_with("200 OK Output: safe"));
}
