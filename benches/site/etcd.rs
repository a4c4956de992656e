//! A cluster of three etcd 3 servers, accessed by gRPC like etcd's own clients.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{Dir, free_port};
use causeway_testkit::load;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

use causeway_testkit::client::at_once;

/// `etcdserverpb.PutRequest`, with only the fields that are needed.
#[derive(Clone, PartialEq, prost::Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// The response, whose fields are not needed.
#[derive(Clone, PartialEq, prost::Message)]
struct Done {}

/// An etcd cluster.
pub struct Etcd {
    members: Vec<Child>,
    leader: u16,
    _dir: Dir,
}

async fn put(channel: &Channel, key: String, value: Vec<u8>) -> Result<(), tonic::Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready()
        .await
        .map_err(|e| tonic::Status::unavailable(e.to_string()))?;
    let codec = tonic_prost::ProstCodec::<Put, Done>::default();
    let path = http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Put");
    grpc.unary(
        tonic::Request::new(Put {
            key: key.into_bytes(),
            value,
        }),
        path,
        codec,
    )
    .await
    .map(|_| ())
}

impl Etcd {
    /// Returns `None` if etcd is not installed.
    pub fn start(runtime: &Runtime) -> Option<Self> {
        if !load::have("etcd") {
            println!("etcd is not installed: its column stays empty");
            return None;
        }
        let dir = Dir::new("etcd");
        let ports: Vec<(u16, u16)> = (0..3).map(|_| (free_port(), free_port())).collect();
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let cluster: Vec<String> = ports
            .iter()
            .enumerate()
            .map(|(n, p)| format!("m{n}={}", url(p.1)))
            .collect();
        let member = |n: usize| {
            let (client, peer) = ports[n];
            Command::new("etcd")
                .args([
                    "--name",
                    &format!("m{n}"),
                    "--log-level",
                    "error",
                    "--initial-cluster",
                    &cluster.join(","),
                ])
                .args([
                    "--listen-client-urls",
                    &url(client),
                    "--advertise-client-urls",
                    &url(client),
                ])
                .args([
                    "--listen-peer-urls",
                    &url(peer),
                    "--initial-advertise-peer-urls",
                    &url(peer),
                ])
                .arg("--data-dir")
                .arg(dir.0.join(format!("m{n}")))
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
        };
        let members: Vec<Child> = (0..3).map_while(|n| member(n).ok()).collect();
        let mut etcd = Self {
            members,
            leader: ports[0].0,
            _dir: dir,
        };

        // Use the member with the lowest latency, which is the leader: clients that know the
        // cluster would choose it.
        let mut best = f64::MAX;
        for (port, _) in ports {
            let began = Instant::now();
            while runtime
                .block_on(async { put(&channel(port).await?, "a".into(), b"b".to_vec()).await })
                .is_err()
            {
                assert!(
                    began.elapsed() < Duration::from_secs(30),
                    "etcd does not answer"
                );
            }
            let times = runtime
                .block_on(load_of(port, 1, Duration::from_millis(500)))
                .1;
            let middle = causeway_testkit::table::median(&times);
            if middle < best {
                (best, etcd.leader) = (middle, port);
            }
        }
        Some(etcd)
    }

    /// Runs concurrent clients that put 256 bytes at a time; returns requests per second and the
    /// latency of each in ms.
    pub fn puts(&self, runtime: &Runtime, clients: usize, time: Duration) -> (f64, Vec<f64>) {
        runtime.block_on(load_of(self.leader, clients, time))
    }

    /// The process IDs of the members.
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Child::id).collect()
    }
}

async fn channel(port: u16) -> Result<Channel, tonic::Status> {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))
        .expect("an address")
        .tcp_nodelay(true);
    endpoint
        .connect()
        .await
        .map_err(|e| tonic::Status::unavailable(e.to_string()))
}

async fn load_of(port: u16, clients: usize, time: Duration) -> (f64, Vec<f64>) {
    let began = Instant::now();
    at_once(clients, |client| async move {
        let channel = channel(port).await.expect("a connection");
        let mut times = Vec::new();
        let mut number = client;
        while began.elapsed() < time {
            let at = Instant::now();
            put(&channel, format!("bench/{number}"), vec![b'v'; 256])
                .await
                .expect("an answer");
            times.push(at.elapsed().as_secs_f64() * 1e3);
            number += clients;
        }
        times
    })
    .await
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}
