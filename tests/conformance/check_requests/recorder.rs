//! A server that notes the requests of one check.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use bytes::Bytes;
use causeway_certs::authority::Authority;
use causeway_rpc::stream::Stream;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_rustls::TlsAcceptor;

/// A note names these headers only if they are missing.
const USUAL: [&str; 3] = [
    "Accept: text/plain, text/*, */*",
    "Connection: close",
    "User-Agent: Consul Health Check",
];
/// Only Consul sends these.
const OMITTED: [&str; 2] = ["Accept-Encoding: gzip", "Referer:"];

type Notes = Arc<Mutex<Vec<String>>>;

pub struct Recorder {
    pub port: u16,
    notes: Notes,
}

impl Recorder {
    /// Serves until the current runtime ends.
    pub fn start(kind: &str, has_tls: bool) -> Self {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(16).unwrap();
        let recorder = Self {
            port: listener.local_addr().unwrap().port(),
            notes: Notes::default(),
        };
        let (notes, is_grpc) = (recorder.notes.clone(), kind == "GRPC");
        tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let notes = notes.clone();
                tokio::spawn(async move {
                    let stream: Box<dyn Stream> = if has_tls {
                        Box::new(acceptor(is_grpc).accept(tcp).await?)
                    } else {
                        Box::new(tcp)
                    };
                    if is_grpc {
                        serve_grpc(stream, has_tls, notes).await
                    } else {
                        serve_http(stream, &notes).await
                    }
                });
            }
        });
        recorder
    }

    pub fn first(&self, count: usize) -> Vec<String> {
        self.notes.lock().iter().take(count).cloned().collect()
    }
}

fn acceptor(is_grpc: bool) -> TlsAcceptor {
    static OWN: LazyLock<Authority> =
        LazyLock::new(|| Authority::create(1, &[], SystemTime::now()).unwrap());
    let key = PrivateKeyDer::from_pem_slice(OWN.key_pem().as_bytes()).unwrap();
    let mut config = ServerConfig::builder_with_provider(causeway_certs::verify::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![OWN.der().to_vec().into()], key)
        .unwrap();
    config
        .alpn_protocols
        .extend(is_grpc.then(|| b"h2".to_vec()));
    Arc::new(config).into()
}

/// A path that ends in a number gets that status, with its query as the `Location`.
async fn serve_http(stream: Box<dyn Stream>, notes: &Notes) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let first = lines
        .next_line()
        .await?
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    let first = first.trim_end_matches(" HTTP/1.1");
    let mut headers = Vec::new();
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        headers.push(line);
    }
    let length = headers.iter().find_map(|it| {
        it.to_lowercase()
            .strip_prefix("content-length: ")?
            .parse()
            .ok()
    });
    let mut body = vec![0; length.unwrap_or(0)];
    let mut stream = lines.into_inner();
    stream.read_exact(&mut body).await?;

    let names = USUAL.map(|it| it.split(':').next().unwrap());
    let missing = names
        .iter()
        .filter(|name| !headers.iter().any(|it| it.starts_with(&format!("{name}:"))));
    let missing = Vec::from_iter(missing.map(|name| format!("no {name}")));
    headers.retain(|it| {
        !USUAL
            .iter()
            .chain(&OMITTED)
            .any(|known| it.starts_with(known))
    });
    headers.sort();
    headers.extend(missing);
    headers.extend(String::from_utf8(body).ok().filter(|body| !body.is_empty()));
    notes
        .lock()
        .push(format!("{first}; {}", headers.join("; ")));

    let (path, query) = first.split_once('?').unwrap_or((first, ""));
    let name = path.rsplit('/').next().unwrap();
    let response = match name {
        "endless" | "cut" => "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok".to_owned(),
        "old" => "HTTP/1.0 200\n\nok".to_owned(),
        "folded" => "HTTP/1.1 200 OK\r\nA: b\r\n c\r\nD : e\r\n\r\n".to_owned(),
        "hints" => "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\n\r\n".to_owned(),
        "nonsense" => "hello\r\n\r\n".to_owned(),
        code => format!(
            "HTTP/1.1 {} X\r\nLocation: {query}\r\nContent-Length: 0\r\n\r\n",
            code.parse().unwrap_or(200)
        ),
    };
    stream.write_all(response.as_bytes()).await?;
    stream.flush().await?;
    if name == "endless" {
        stream.read_u8().await?;
    }
    stream.shutdown().await
}

/// Every service but `down` is serving.
async fn serve_grpc(stream: Box<dyn Stream>, has_tls: bool, notes: Notes) -> io::Result<()> {
    let answer = move |request: http::Request<Incoming>| {
        let notes = notes.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let service = String::from_utf8_lossy(body.get(7..).unwrap_or_default()).into_owned();
            let remark = if (head.uri.scheme_str() == Some("https")) == has_tls {
                ""
            } else {
                " with the wrong scheme"
            };
            notes
                .lock()
                .push(format!("{}({service}){remark}", head.uri.path()));

            let message = Bytes::from(vec![0, 0, 0, 0, 2, 8, 1 + u8::from(service == "down")]);
            let trailers = http::HeaderMap::from_iter([(tonic::Status::GRPC_STATUS, 0_u16.into())]);
            let body =
                Full::new(message)
                    .with_trailers(std::future::ready(Some(Ok::<_, Infallible>(trailers))));
            Ok::<_, hyper::Error>(
                http::Response::builder()
                    .header("content-type", "application/grpc")
                    .body(body)
                    .unwrap(),
            )
        }
    };
    hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), hyper::service::service_fn(answer))
        .await
        .map_err(io::Error::other)
}
