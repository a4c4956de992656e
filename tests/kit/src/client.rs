//! A minimal HTTP/1.1 client with persistent connections, and load generators that use it.

use std::io;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// A persistent connection.
pub struct Conn {
    stream: TcpStream,
    buffered: Vec<u8>,
}

/// The relevant parts of a response.
pub struct Answer {
    pub code: u16,
    pub index: u64,
    /// The size of the response including headers.
    pub bytes: usize,
}

fn bad(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
}

impl Conn {
    /// Connects to a port on localhost.
    pub async fn open(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            buffered: Vec::new(),
        })
    }

    /// Sends a request; returns the response.
    pub async fn call(&mut self, method: &str, path: &str, body: &[u8]) -> io::Result<Answer> {
        let mut request = format!(
            "{method} {path} HTTP/1.1\r\nHost: bench\r\nContent-Length: {}\r\n\r\n",
            body.len()
        )
        .into_bytes();
        request.extend_from_slice(body);
        self.stream.write_all(&request).await?;
        self.answer().await
    }

    async fn more(&mut self) -> io::Result<()> {
        match self.stream.read_buf(&mut self.buffered).await? {
            0 => Err(bad("the end, in the middle of an answer")),
            _ => Ok(()),
        }
    }

    async fn answer(&mut self) -> io::Result<Answer> {
        let end = loop {
            match self.buffered.windows(4).position(|w| w == b"\r\n\r\n") {
                Some(end) => break end + 4,
                None => self.more().await?,
            }
        };
        let head = String::from_utf8_lossy(&self.buffered[..end]).to_ascii_lowercase();
        let field = |name: &str| {
            head.lines().find_map(|l| {
                l.strip_prefix(name)?
                    .strip_prefix(':')
                    .map(|v| v.trim().to_owned())
            })
        };
        let code = head
            .split(' ')
            .nth(1)
            .and_then(|c| c.parse().ok())
            .ok_or_else(|| bad("no status"))?;
        let index = field("x-consul-index")
            .and_then(|v| v.parse().ok())
            .unwrap_or(0);
        let whole = match field("content-length").and_then(|v| v.parse::<usize>().ok()) {
            Some(length) => end + length,
            // Chunked encoding. The response bodies of the benchmarks do not contain these bytes.
            None => {
                while !self.buffered[end..].ends_with(b"0\r\n\r\n") {
                    self.more().await?;
                }
                self.buffered.len()
            }
        };
        while self.buffered.len() < whole {
            self.more().await?;
        }
        self.buffered.drain(..whole);
        Ok(Answer {
            code,
            index,
            bytes: whole,
        })
    }
}

/// Runs this number of clients concurrently, each with its number; returns requests per second and
/// the latency of each request in ms.
pub async fn at_once<F, T>(clients: usize, client: F) -> (f64, Vec<f64>)
where
    F: Fn(usize) -> T,
    T: Future<Output = Vec<f64>> + Send + 'static,
{
    let began = Instant::now();
    let mut tasks: JoinSet<Vec<f64>> = (0..clients).map(client).collect();
    let mut all = Vec::new();
    while let Some(times) = tasks.join_next().await {
        all.extend(times.expect("a client"));
    }
    (all.len() as f64 / began.elapsed().as_secs_f64(), all)
}

/// Sends PUT requests one after the other as long as `on` returns true for the next number; `next`
/// returns the path and body for a number.
async fn put<F>(
    port: u16,
    numbers: std::iter::StepBy<std::ops::RangeFrom<usize>>,
    next: F,
    on: impl Fn(usize) -> bool,
) -> Vec<f64>
where
    F: Fn(usize) -> (String, Vec<u8>),
{
    let mut conn = Conn::open(port).await.expect("a connection");
    let mut times = Vec::new();
    for number in numbers.take_while(|n| on(*n)) {
        let (path, body) = next(number);
        let at = Instant::now();
        let answer = conn.call("PUT", &path, &body).await.expect("an answer");
        assert_eq!(answer.code, 200, "{path}");
        times.push(at.elapsed().as_secs_f64() * 1e3);
    }
    times
}

/// Runs concurrent clients that send PUT requests for this time; returns requests per second and
/// the latency of each in ms.
pub async fn puts<F>(port: u16, clients: usize, time: Duration, next: F) -> (f64, Vec<f64>)
where
    F: Fn(usize) -> (String, Vec<u8>) + Clone + Send + 'static,
{
    let began = Instant::now();
    at_once(clients, |n| {
        put(port, (n..).step_by(clients), next.clone(), move |_| {
            began.elapsed() < time
        })
    })
    .await
}

/// Sends this number of PUT requests from concurrent clients; returns requests per second.
pub async fn put_all<F>(port: u16, clients: usize, count: usize, next: F) -> f64
where
    F: Fn(usize) -> (String, Vec<u8>) + Clone + Send + 'static,
{
    at_once(clients, |n| {
        put(port, (n..).step_by(clients), next.clone(), move |number| {
            number < count
        })
    })
    .await
    .0
}
