//! Sample services of `causeway dev`: small listeners in this process, registered with each
//! datacenter's agent, with real checks.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::agent_api::request;
use super::layout::{Datacenter, Layout};

/// The registered services.
pub struct Samples {
    /// Number of services in each datacenter.
    pub count: usize,
    /// Port of an instance of `web` in the last datacenter.
    pub web: u16,
}

/// Offset of the port of the first `web` instance from its agent's HTTP port, if that is free: the
/// README names it.
const WEB_PORT_OFFSET: u16 = 200;
/// Timeout of a registration. The agent itself waits up to 5 s for the catalog before it answers.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the listeners, which run as long as the runtime, and registers them. `web` gets a
/// failover rule.
pub async fn register(layout: &Layout) -> Result<Samples, String> {
    let mut count = 0;
    let mut web = 0;

    for datacenter in &layout.datacenters {
        (count, web) = (0, 0);
        for (id, name, tags, http) in [
            ("web-1", "web", ["primary", "v1"], true),
            ("web-2", "web", ["secondary", "v1"], true),
            ("db", "db", ["postgres", "v15"], false),
            ("cache", "cache", ["redis", "v7"], false),
        ] {
            let preferred_port = if id == "web-1" {
                datacenter.agent().http.saturating_add(WEB_PORT_OFFSET)
            } else {
                0
            };
            let port = listen(preferred_port, format!("{id} of {}\n", datacenter.name)).await;
            let port = port.map_err(|e| format!("sample {id}: {e}"))?;
            let mut check = if http {
                json!({"HTTP": format!("http://127.0.0.1:{port}/health"), "Interval": "1s", "Timeout": "1s"})
            } else {
                json!({"TCP": format!("127.0.0.1:{port}"), "Interval": "1s", "Timeout": "1s"})
            };
            // It listens already. A check that began as critical would show a failure until its
            // first run.
            check["Status"] = json!("passing");
            let body = json!({"ID": id, "Name": name, "Tags": tags, "Address": "127.0.0.1", "Port": port, "Check": check});
            let path = "/v1/agent/service/register?replace-existing-checks=true";
            put(datacenter, &format!("sample {id}"), path, &body).await?;
            count += 1;
            web = if web == 0 { port } else { web };
        }

        // Each datacenter has its own config entries. With `cas=0`, a user's changes survive a
        // restart.
        let rule = json!({"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Nearest": true}}, "Hysteresis": "1s"});
        put(
            datacenter,
            "failover rule of web",
            "/v1/config?cas=0",
            &rule,
        )
        .await?;
    }
    Ok(Samples { count, web })
}

/// Writes through a datacenter's agent. `subject` names the body in an error.
async fn put(
    datacenter: &Datacenter,
    subject: &str,
    path: &str,
    body: &Value,
) -> Result<(), String> {
    let port = datacenter.agent().http;
    let answer = request(port, "PUT", path, body.to_string(), REGISTER_TIMEOUT).await?;
    if answer.code == 200 {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&answer.body);
    Err(format!("{subject} in {}: {reason}", datacenter.name))
}

/// Listens on this port, or on any other, and answers every request with this text.
async fn listen(preferred_port: u16, words: String) -> std::io::Result<u16> {
    let listener = match TcpListener::bind(("127.0.0.1", preferred_port)).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind(("127.0.0.1", 0)).await?,
    };
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let answer = format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{words}",
                words.len()
            );
            tokio::spawn(tokio::time::timeout(Duration::from_secs(2), async move {
                let mut request = [0u8; 1024];
                if stream.read(&mut request).await.is_ok_and(|n| n > 0) {
                    let _ = stream.write_all(answer.as_bytes()).await;
                }
            }));
        }
    });
    Ok(port)
}
