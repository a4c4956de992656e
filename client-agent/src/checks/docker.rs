//! Checks inside a container, through Docker's API on its Unix socket. The runner enforces the
//! timeout.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use causeway_api::docker;
use http::{Method, Request, StatusCode, header};
use http_body_util::Full;
use tokio::net::UnixStream;

use super::Outcome;
use super::http::read_body;
use crate::process::Tail;
use crate::registry::{ScriptCheck, Status};

/// Maximum size of the API's own responses, in bytes.
const MAX_API_RESPONSE_BYTES: usize = 64 << 10;
/// Default shell.
const DEFAULT_SHELL: &str = "/bin/sh";

/// Why a command did not run in its container, or its result is unknown.
#[derive(Debug, thiserror::Error)]
enum DockerError {
    #[error("Cannot connect to the Docker daemon at unix://{}: {source}; is it running?", .socket.display())]
    Connect {
        socket: PathBuf,
        source: std::io::Error,
    },
    #[error("{0:?} is no container id")]
    InvalidId(String),
    #[error("create exec failed for unknown container {0:?}")]
    UnknownContainer(String),
    #[error("create exec failed since container {0:?} is paused or stopped")]
    NotRunning(String),
    #[error("create exec failed for container {container:?} with status {status}: {text}")]
    Create {
        container: String,
        status: u16,
        text: String,
    },
    #[error("start exec failed for container {container:?} with status {status}")]
    Start { container: String, status: u16 },
    #[error("inspect exec failed for container {container:?} with status {status}")]
    Inspect { container: String, status: u16 },
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The daemon's response cannot be decoded.
    #[error("{0}")]
    Response(Box<dyn std::error::Error + Send + Sync>),
}

/// Runs the check. Exit status 0 is passing, 1 a warning, anything else critical.
pub(super) async fn run(
    socket: &Path,
    container: &str,
    shell: &str,
    script: &ScriptCheck,
    limit: usize,
) -> Outcome {
    match exec(socket, container, shell, script, limit).await {
        Ok((code, output)) => {
            let status = match code {
                0 => Status::Passing,
                1 => Status::Warning,
                _ => Status::Critical,
            };
            Outcome::new(status, output)
        }
        Err(error) => Outcome::critical(error.to_string()),
    }
}

async fn exec(
    socket: &Path,
    container: &str,
    shell: &str,
    script: &ScriptCheck,
    limit: usize,
) -> Result<(i64, String), DockerError> {
    let shell = if shell.is_empty() {
        DEFAULT_SHELL
    } else {
        shell
    };
    let command = match script {
        ScriptCheck::Args(args) => args.clone(),
        ScriptCheck::Shell(line) => vec![shell.to_owned(), "-c".to_owned(), line.clone()],
    };
    let create = docker::create(&command);
    let (code, text) = call(
        socket,
        Method::POST,
        &format!("/containers/{}/exec", name(container)?),
        create,
        MAX_API_RESPONSE_BYTES,
    )
    .await?;
    match code {
        StatusCode::CREATED => {}
        StatusCode::NOT_FOUND => return Err(DockerError::UnknownContainer(container.to_owned())),
        StatusCode::CONFLICT => {
            return Err(DockerError::NotRunning(container.to_owned()));
        }
        _ => {
            return Err(DockerError::Create {
                container: container.to_owned(),
                status: code.as_u16(),
                text: text.text().trim().to_owned(),
            });
        }
    }

    let id = docker::id(&text.text()).map_err(|error| DockerError::Response(error.into()))?;
    let (code, output) = call(
        socket,
        Method::POST,
        &format!("/exec/{}/start", name(&id)?),
        docker::START.to_owned(),
        limit,
    )
    .await?;
    if code != StatusCode::OK {
        return Err(DockerError::Start {
            container: container.to_owned(),
            status: code.as_u16(),
        });
    }

    let (code, text) = call(
        socket,
        Method::GET,
        &format!("/exec/{}/json", name(&id)?),
        String::new(),
        MAX_API_RESPONSE_BYTES,
    )
    .await?;
    if code != StatusCode::OK {
        return Err(DockerError::Inspect {
            container: container.to_owned(),
            status: code.as_u16(),
        });
    }
    let exit =
        docker::exit_code(&text.text()).map_err(|error| DockerError::Response(error.into()))?;
    Ok((exit, output.captured()))
}

/// IDs and names become part of a path, so no other characters are allowed.
fn name(id: &str) -> Result<&str, DockerError> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-');
    if !id.is_empty() && !id.starts_with('.') && id.bytes().all(plain) {
        Ok(id)
    } else {
        Err(DockerError::InvalidId(id.to_owned()))
    }
}

async fn call(
    socket: &Path,
    method: Method,
    path: &str,
    body: String,
    limit: usize,
) -> Result<(StatusCode, Tail), DockerError> {
    let io = UnixStream::connect(socket)
        .await
        .map_err(|source| DockerError::Connect {
            socket: socket.to_owned(),
            source,
        })?;
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, "docker")
        .header(header::CONNECTION, "close")
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::new(Bytes::from(body)))?;
    let response = causeway_rpc::dial::http1::request(io, request).await?;
    let (status, mut output) = (response.status(), Tail::new(limit));
    read_body(response, &mut output).await;
    Ok((status, output))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests serve")]

    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use http_body_util::BodyExt;
    use hyper_util::rt::TokioIo;
    use serde_json::{Value, json};
    use tokio::net::UnixListener;

    use super::*;

    /// A Docker daemon with one container, `web`. `Cmd` is its output, and the length determines
    /// the exit code.
    fn daemon(socket: &Path) {
        let listener = UnixListener::bind(socket).unwrap();
        let command = Arc::new(Mutex::new(Vec::<String>::new()));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let command = command.clone();
                let service =
                    hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
                        let command = command.clone();
                        async move {
                            let path = request.uri().path().to_owned();
                            let body = request.into_body().collect().await.unwrap().to_bytes();
                            let (code, text) = match path.as_str() {
                                "/containers/web/exec" => {
                                    let exec_config: Value = serde_json::from_slice(&body).unwrap();
                                    *command.lock().unwrap() =
                                        serde_json::from_value(exec_config["Cmd"].clone()).unwrap();
                                    (201, r#"{"Id":"e1"}"#.to_owned())
                                }
                                "/exec/e1/start" => (200, command.lock().unwrap().join(" ")),
                                "/exec/e1/json" => (
                                    200,
                                    json!({"ExitCode": command.lock().unwrap().len() - 1})
                                        .to_string(),
                                ),
                                _ => (404, r#"{"message":"No such container"}"#.to_owned()),
                            };
                            let response = http::Response::builder()
                                .status(code)
                                .body(Full::<Bytes>::from(text));
                            Ok::<_, Infallible>(response.unwrap())
                        }
                    });
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
    }

    #[tokio::test]
    async fn programs_run_inside_containers() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let args =
            |list: &[&str]| ScriptCheck::Args(list.iter().map(|s| (*s).to_owned()).collect());
        let missing = run(&socket, "web", "", &args(&["a"]), 4096).await;
        assert!(
            missing
                .output
                .starts_with("Cannot connect to the Docker daemon"),
            "{missing:?}"
        );
        daemon(&socket);
        for (script, status, output) in [
            (args(&["a"]), Status::Passing, "a"),
            (args(&["a", "b"]), Status::Warning, "a b"),
            (
                ScriptCheck::Shell("x y".into()),
                Status::Critical,
                "/bin/bash -c x y",
            ),
        ] {
            assert_eq!(
                run(&socket, "web", "/bin/bash", &script, 4096).await,
                Outcome::new(status, output)
            );
        }
        let unknown = run(&socket, "db", "", &args(&["a"]), 4096).await;
        assert_eq!(
            unknown,
            Outcome::critical("create exec failed for unknown container \"db\"")
        );
        assert!(
            run(&socket, "../exec", "", &args(&["a"]), 4096)
                .await
                .output
                .contains("no container id")
        );
    }
}
