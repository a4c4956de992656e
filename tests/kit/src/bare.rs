//! Processes that do nothing but the unavoidable part of a row, and so show its limit on this
//! machine. Each is the benchmark's own executable, started again.

use std::convert::Infallible;
use std::io::{BufRead, BufReader, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{Child, Command, Stdio};

use http::{HeaderMap, HeaderName, Request, Response};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};

use crate::harness::http::Answer;

/// The environment variable that has the [`Role`].
const ROLE: &str = "BARE_ROLE";

#[derive(Serialize, Deserialize)]
enum Role {
    Http {
        headers: Vec<(String, String)>,
        body: Vec<u8>,
    },
    Relay {
        at: IpAddr,
        next: Option<SocketAddr>,
    },
}

/// A running process, which ends on drop or with the benchmark.
pub struct Bare {
    child: Child,
    /// Where it listens.
    pub addr: SocketAddr,
}

impl Bare {
    /// hyper on tokio with one fixed response, and none for blocking queries.
    pub fn http(like: &Answer) -> Self {
        Self::start(&Role::Http {
            headers: like.headers.clone(),
            body: like.body.clone(),
        })
    }

    /// Passes each UDP packet to `next` and the response back; without `next`, echoes it.
    pub fn relay(at: IpAddr, next: Option<SocketAddr>) -> Self {
        Self::start(&Role::Relay { at, next })
    }

    fn start(role: &Role) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .env(ROLE, serde_json::to_string(role).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        Self {
            child,
            addr: line.trim().parse().expect("the address of a bare process"),
        }
    }

    /// The process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Bare {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Does not return if this process was started as a [`Bare`].
pub fn serve_if_selected() {
    let Ok(role) = std::env::var(ROLE) else {
        return;
    };
    std::thread::spawn(move || match serde_json::from_str(&role).unwrap() {
        Role::Http { headers, body } => tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(http(headers, body)),
        Role::Relay { at, next } => relay(at, next),
    });
    let _ = std::io::stdin().read(&mut [0]);
    std::process::exit(0);
}

async fn http(headers: Vec<(String, String)>, body: Vec<u8>) {
    let by_hyper = |name: &str| {
        ["connection", "content-length", "date"]
            .iter()
            .any(|own| name.eq_ignore_ascii_case(own))
    };
    let header = |(name, value): &(String, String)| {
        (name.parse::<HeaderName>().unwrap(), value.parse().unwrap())
    };
    let headers: HeaderMap = headers
        .iter()
        .filter(|(name, _)| !by_hyper(name))
        .map(header)
        .collect();
    let (headers, body): (&'static HeaderMap, &'static [u8]) =
        (Box::leak(headers.into()), body.leak());
    let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .unwrap();
    println!("{}", listener.local_addr().unwrap());
    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
        let blocks = request
            .uri()
            .query()
            .is_some_and(|query| query.contains("index="));
        async move {
            if blocks {
                std::future::pending::<()>().await;
            }
            let mut response = Response::new(Full::new(body));
            *response.headers_mut() = headers.clone();
            Ok::<_, Infallible>(response)
        }
    });
    while let Ok((stream, _)) = listener.accept().await {
        stream.set_nodelay(true).unwrap();
        tokio::spawn(
            http1::Builder::new()
                .title_case_headers(true)
                .serve_connection(TokioIo::new(stream), service),
        );
    }
}

fn relay(at: IpAddr, next: Option<SocketAddr>) {
    let socket = UdpSocket::bind((at, 0)).unwrap();
    println!("{}", socket.local_addr().unwrap());
    let (mut buffer, mut client) = ([0; 512], None);
    while let Ok((len, from)) = socket.recv_from(&mut buffer) {
        let to = match next {
            None => Some(from),
            Some(next) if from == next => client,
            Some(next) => {
                client = Some(from);
                Some(next)
            }
        };
        if let Some(to) = to {
            let _ = socket.send_to(&buffer[..len], to);
        }
    }
}
