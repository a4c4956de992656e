//! HTTP client for the agents of `causeway dev`.

use std::time::Duration;

use bytes::Bytes;
use causeway_rpc::dial::http1;
use http_body_util::{BodyExt, Full};

use crate::client::Document;

/// A response.
pub struct Answer {
    pub code: u16,
    pub index: u64,
    pub body: Bytes,
}

impl Answer {
    /// The body as a typed document; its default if the body is something else.
    pub fn document<T: Document>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// Sends a `GET` request.
pub async fn get(port: u16, path: &str) -> Result<Answer, String> {
    request(port, "GET", path, String::new(), Duration::from_secs(3)).await
}

/// Sends one request to the agent with this HTTP port.
pub async fn request(
    port: u16,
    method: &str,
    path: &str,
    body: String,
    within: Duration,
) -> Result<Answer, String> {
    let exchange = async {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", port))
            .await
            .map_err(|e| e.to_string())?;
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::HOST, "127.0.0.1")
            .body(Full::new(Bytes::from(body)))
            .map_err(|e| e.to_string())?;
        let response = http1::request(stream, request)
            .await
            .map_err(|e| e.to_string())?;
        let code = response.status().as_u16();
        let index = response
            .headers()
            .get("x-consul-index")
            .and_then(|v| v.to_str().ok()?.parse().ok())
            .unwrap_or(0);
        let body = response
            .into_body()
            .collect()
            .await
            .map_err(|e| e.to_string())?
            .to_bytes();
        Ok(Answer { code, index, body })
    };
    tokio::time::timeout(within, exchange)
        .await
        .map_err(|_| "no answer in time".to_owned())?
}
