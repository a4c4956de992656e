//! An HTTP server on localhost for the checks in scripts. `/CODE` returns that status code, `/hang`
//! never responds, and `/to/CODE` redirects to `/CODE`; the response body has the method, path,
//! `X-Test` header and body of the request.
//!
//! Scripts can wait until a check has run: requests for `/CODE/NAME` are counted, and
//! `/counted/NAME` returns 503 until there have been [`COUNTED_REQUESTS`] of them, and 200 from
//! then on.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::OnceLock;

use parking_lot::Mutex;

/// A check sends its fourth request after its third result was recorded, and three is the highest
/// threshold that a script reaches.
const COUNTED_REQUESTS: usize = 4;

/// The number of requests for each name.
static REQUEST_COUNTS: Mutex<BTreeMap<String, usize>> = Mutex::new(BTreeMap::new());

/// The port of the server, which is started by the first call.
pub fn port() -> u16 {
    static PORT: OnceLock<u16> = OnceLock::new();
    *PORT.get_or_init(|| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || answer(stream));
            }
        });
        port
    })
}

/// The status code for a path that neither redirects nor hangs.
fn status_code(path: &str) -> &str {
    let path = path.trim_start_matches('/');
    let Some((code, name)) = path.split_once('/') else {
        return path;
    };

    let mut counts = REQUEST_COUNTS.lock();
    let count = counts.entry(name.to_owned()).or_default();
    match code {
        "counted" if *count >= COUNTED_REQUESTS => "200",
        "counted" => "503",
        code => {
            *count += 1;
            code
        }
    }
}

fn answer(mut stream: TcpStream) -> Option<()> {
    let mut request = Vec::new();
    let mut chunk = [0; 1024];
    let (head, body) = loop {
        match stream.read(&mut chunk) {
            Ok(n) if n > 0 => request.extend_from_slice(&chunk[..n]),
            _ => return None,
        }
        let text = String::from_utf8_lossy(&request).into_owned();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let field = |name: &str| {
            head.lines().find_map(|l| {
                l.split_once(": ")
                    .filter(|(n, _)| n.eq_ignore_ascii_case(name))
                    .map(|(_, v)| v)
            })
        };
        if body.len() >= field("content-length").map_or(0, |n| n.parse().unwrap_or(0)) {
            let line = head
                .lines()
                .next()
                .unwrap_or_default()
                .trim_end_matches(" HTTP/1.1")
                .to_owned();
            break (
                format!("{line} {}", field("x-test").unwrap_or("-")),
                body.to_owned(),
            );
        }
    };

    let path = head.split(' ').nth(1).unwrap_or_default();
    let (code, more) = match path.strip_prefix("/to/") {
        Some(code) => ("302", format!("Location: /{code}\r\n")),
        None if path == "/hang" => {
            // Until the client closes the connection.
            let _ = stream.read(&mut chunk);
            return None;
        }
        None => (status_code(path), String::new()),
    };

    let text = format!("{head} {body}");
    let length = text.len();
    let reason = match code {
        "200" => "OK",
        "204" => "No Content",
        "302" => "Found",
        "404" => "Not Found",
        "429" => "Too Many Requests",
        "500" => "Internal Server Error",
        _ => "Service Unavailable",
    };
    let content = if code == "204" {
        String::new()
    } else {
        format!("Content-Length: {length}\r\n")
    };
    let _ = write!(
        stream,
        "HTTP/1.1 {code} {reason}\r\nContent-Type: text/plain\r\n{content}{more}Connection: close\r\n\r\n"
    );
    if code != "204" {
        let _ = stream.write_all(text.as_bytes());
    }
    Some(())
}
