//! Minimal HTTP client: one connection for each request.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

use super::TEST_TIMEOUT;

#[derive(Debug, Clone)]
pub struct Answer {
    /// Status; 0 without a response, the body then has the error.
    pub code: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Answer {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Result<Value, String> {
        if self.code != 200 {
            return Err(format!("{} {}", self.code, self.text()));
        }
        serde_json::from_slice(&self.body).map_err(|e| format!("{e}: {}", self.text()))
    }

    pub fn ok(self) -> Result<Self, String> {
        if self.code == 200 {
            Ok(self)
        } else {
            Err(format!("{} {}", self.code, self.text()))
        }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(k, _)| k.eq_ignore_ascii_case(name))
            .map(|(_, v)| v.as_str())
    }

    pub fn index(&self) -> u64 {
        self.header("x-consul-index")
            .and_then(|v| v.parse().ok())
            .unwrap_or(0)
    }
}

/// Sends one request. A failure is a response with the status 0.
pub fn request(port: u16, method: &str, path: &str, body: &[u8]) -> Answer {
    request_with(port, method, path, &[], body)
}

/// As [`request`], with headers.
pub fn request_with(
    port: u16,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Answer {
    request_at(
        ([127, 0, 0, 1], port).into(),
        |stream| stream,
        method,
        path,
        headers,
        body,
    )
}

/// As [`request_with`], to any local address. `wrap` may add TLS to the connection.
pub fn request_at<S: Read + Write>(
    address: SocketAddr,
    wrap: impl FnOnce(TcpStream) -> S,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Answer {
    let timeout = if path.contains("wait=") {
        BLOCKING_QUERY_TIMEOUT
    } else {
        TEST_TIMEOUT
    };
    let connected = TcpStream::connect_timeout(&address, TEST_TIMEOUT).and_then(|stream| {
        stream.set_read_timeout(Some(timeout))?;
        Ok(stream)
    });
    let answer = connected
        .map_err(|e| e.to_string())
        .and_then(|stream| exchange(wrap(stream), method, path, headers, body));
    answer.unwrap_or_else(|e| Answer {
        code: 0,
        headers: Vec::new(),
        body: e.into_bytes(),
    })
}

/// A blocking query waits for at most ten minutes, plus a sixteenth of jitter.
const BLOCKING_QUERY_TIMEOUT: Duration = Duration::from_secs(11 * 60);

fn exchange(
    mut stream: impl Read + Write,
    method: &str,
    path: &str,
    more: &[(&str, &str)],
    body: &[u8],
) -> Result<Answer, String> {
    let io = |e: std::io::Error| e.to_string();
    let more: String = more
        .iter()
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect();
    let has_host = more.lines().any(|line| line.starts_with("Host: "));
    let host = if has_host { "" } else { "Host: 127.0.0.1\r\n" };
    let head = format!(
        "{method} {path} HTTP/1.1\r\n{host}Connection: close\r\nContent-Length: {}\r\n{more}\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).map_err(io)?;

    // The server may respond before it has read the whole body, and reset the connection
    // afterwards.
    let written = stream.write_all(body);
    let mut bytes = Vec::new();
    let read = read_answer(&mut stream, &mut bytes);
    if bytes.is_empty() {
        written.map_err(io)?;
        read.map_err(io)?;
    }

    let end = bytes
        .windows(4)
        .position(|w| w == b"\r\n\r\n")
        .ok_or("no end of the head")?;
    let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
    let mut lines = head.split("\r\n");
    let code = lines
        .next()
        .and_then(|l| l.split(' ').nth(1)?.parse().ok())
        .ok_or("no status")?;
    let headers: Vec<(String, String)> = lines
        .filter_map(|l| l.split_once(": "))
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect();
    let mut body = bytes[end + 4..].to_vec();
    if headers.iter().any(|(k, v)| {
        k.eq_ignore_ascii_case("transfer-encoding") && v.eq_ignore_ascii_case("chunked")
    }) {
        body = unchunk(&body).ok_or("bad chunks")?;
    }
    Ok(Answer {
        code,
        headers,
        body,
    })
}

/// Reads a response until the connection ends or, for servers that keep it open (chromedriver
/// does), until its Content-Length.
fn read_answer(stream: &mut impl Read, bytes: &mut Vec<u8>) -> std::io::Result<()> {
    let mut part = [0; 16 * 1024];
    let mut end = None;
    while end.is_none_or(|end| bytes.len() < end) {
        match stream.read(&mut part) {
            Ok(0) => break,
            Ok(read) => bytes.extend_from_slice(&part[..read]),
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
        end = end.or_else(|| length(bytes));
    }
    Ok(())
}

/// Size of head and body, once the head is complete and has a Content-Length.
fn length(bytes: &[u8]) -> Option<usize> {
    let end = bytes.windows(4).position(|w| w == b"\r\n\r\n")? + 4;
    let head = String::from_utf8_lossy(&bytes[..end]).to_ascii_lowercase();
    let body = head.lines().find_map(|line| {
        line.strip_prefix("content-length:")?
            .trim()
            .parse::<usize>()
            .ok()
    })?;
    Some(end + body)
}

fn unchunk(mut bytes: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    loop {
        let line = bytes.windows(2).position(|w| w == b"\r\n")?;
        let size =
            usize::from_str_radix(std::str::from_utf8(&bytes[..line]).ok()?.trim(), 16).ok()?;
        bytes = &bytes[line + 2..];
        if size == 0 {
            return Some(out);
        }
        out.extend_from_slice(bytes.get(..size)?);
        bytes = bytes.get(size + 2..)?;
    }
}
