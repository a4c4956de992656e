//! Shared by the tests: temporary directories, authorities, material, a small service.
#![allow(unreachable_pub, reason = "pub marks what the other modules use")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_certs::authority::Authority;
use causeway_certs::certificates::{Kind, Subject};
use causeway_certs::material::{Files, Material};
use causeway_proto::channel::Channel;
use causeway_proto::peer::Peer;
use causeway_proto::status::status_server::{Status, StatusServer};
use causeway_proto::status::{
    ExportsReply, ExportsRequest, LeaderReply, LeaderRequest, PeersReply, PeersRequest,
    RaftConfigurationReply, RaftConfigurationRequest, ReplicationReply, ReplicationRequest,
    StatsReply, StatsRequest,
};
use tempfile::TempDir;

/// Writes a file in a temporary directory, and returns its path.
pub fn write(dir: &TempDir, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
    let path = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    path
}

pub fn temp_dir() -> TempDir {
    tempfile::tempdir().unwrap()
}

pub fn authority() -> Authority {
    Authority::create(30, &[], SystemTime::now()).unwrap()
}

pub fn subject(kind: Kind, datacenter: &str) -> Subject {
    Subject {
        kind,
        datacenter: datacenter.to_owned(),
        domain: "consul".to_owned(),
        node: None,
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
    }
}

/// Files of a certificate issued as if it were `at`.
pub fn files(dir: &TempDir, authority: &Authority, subject: &Subject, at: SystemTime) -> Files {
    let name = format!("{}-{}", subject.datacenter, subject.kind.as_str());
    let issued = authority.issue(subject, 1, at).unwrap();
    Files {
        ca: vec![write(dir, "ca.pem", authority.cert_pem())],
        cert: Some(write(dir, &format!("{name}.pem"), issued.cert_pem)),
        key: Some(write(dir, &format!("{name}-key.pem"), issued.key_pem)),
    }
}

pub fn material(
    dir: &TempDir,
    authority: &Authority,
    kind: Kind,
    datacenter: &str,
) -> Arc<Material> {
    Material::load(
        files(
            dir,
            authority,
            &subject(kind, datacenter),
            SystemTime::now(),
        ),
        "consul",
    )
    .unwrap()
}

pub fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/data/consul-1.8.7")
        .join(name)
}

/// Deadline for anything that tests wait for; not a measure of speed.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the condition holds.
pub async fn wait_until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let end = tokio::time::Instant::now() + TEST_TIMEOUT;
    while !holds().await {
        assert!(tokio::time::Instant::now() < end, "waited in vain: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Test service: `Leader` returns the caller's peer, `Peers` panics, `Stats` never responds.
#[derive(Default)]
pub struct TestStatus;

#[tonic::async_trait]
impl Status for TestStatus {
    async fn files(
        &self,
        _: tonic::Request<causeway_proto::status::FilesRequest>,
    ) -> Result<tonic::Response<causeway_proto::status::FilesReply>, tonic::Status> {
        Err(tonic::Status::unimplemented("test"))
    }

    async fn leader(
        &self,
        r: tonic::Request<LeaderRequest>,
    ) -> Result<tonic::Response<LeaderReply>, tonic::Status> {
        let peer = r
            .extensions()
            .get::<Peer>()
            .ok_or_else(|| tonic::Status::internal("no peer"))?;
        let names: Vec<_> = peer.identities.iter().map(|i| i.dns_name()).collect();
        assert!(peer.addr.is_some());
        Ok(tonic::Response::new(LeaderReply {
            address: format!("{}:{}", peer.verified, names.join(",")),
        }))
    }

    async fn exports(
        &self,
        _: tonic::Request<ExportsRequest>,
    ) -> Result<tonic::Response<ExportsReply>, tonic::Status> {
        Err(tonic::Status::unimplemented("not asked in these tests"))
    }

    async fn replication(
        &self,
        _: tonic::Request<ReplicationRequest>,
    ) -> Result<tonic::Response<ReplicationReply>, tonic::Status> {
        Err(tonic::Status::unimplemented("not asked in these tests"))
    }

    async fn peers(
        &self,
        _: tonic::Request<PeersRequest>,
    ) -> Result<tonic::Response<PeersReply>, tonic::Status> {
        panic!("as the test wants it");
    }

    async fn raft_configuration(
        &self,
        _: tonic::Request<RaftConfigurationRequest>,
    ) -> Result<tonic::Response<RaftConfigurationReply>, tonic::Status> {
        Err(tonic::Status::failed_precondition("no, with trailers"))
    }

    async fn stats(
        &self,
        _: tonic::Request<StatsRequest>,
    ) -> Result<tonic::Response<StatsReply>, tonic::Status> {
        std::future::pending().await
    }
}

pub fn identity_service() -> Channel {
    Channel::new(StatusServer::new(TestStatus))
}
