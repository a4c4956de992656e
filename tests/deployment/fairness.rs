//! Connections through the gateways share a full line, whichever datacenter has opened them.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use causeway_testkit::deployment::{Deployment, Options, Uplink};
use causeway_testkit::harness::{StopOnDrop, TEST_TIMEOUT, free_port, wait};
use serde_json::json;
use socket2::SockRef;

const DOWNLOADS: usize = 3;
const UPLOAD_BYTES: usize = 1 << 20;
/// What the downloads carry beside the upload if that gets only a tenth of its share.
const UNFAIR_BYTES: usize = 10 * DOWNLOADS * UPLOAD_BYTES;

/// Opens connections to a new service in another datacenter. Each has the caller's end first.
fn connect(deployment: &Deployment, from: &str, to: &str, count: usize) -> Vec<[TcpStream; 2]> {
    let (caller, host) = (deployment.server(from), deployment.server(to));
    let port = free_port();
    let listener = host
        .within(|| TcpListener::bind((host.address, port)))
        .unwrap();
    SockRef::from(&listener)
        .set_read_timeout(Some(TEST_TIMEOUT))
        .unwrap();
    let service = json!({ "Name": "db", "Port": port }).to_string();
    wait("the registration", TEST_TIMEOUT, || {
        host.put(
            "/v1/agent/service/register",
            &deployment.token(to),
            &service,
        )
        .ok()
    });

    let open = |_| {
        let calling = wait("a connection through the gateways", TEST_TIMEOUT, || {
            let address = caller.resolve(&format!("db.service.{to}.consul"))?;
            if !address.ip().is_loopback() {
                return Err(format!("{address} is not virtual"));
            }
            caller
                .within(|| TcpStream::connect(address))
                .map_err(|error| error.to_string())
        });
        let ends = [calling, listener.accept().unwrap().0];
        for end in &ends {
            end.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            end.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
        }
        ends
    };
    (0..count).map(open).collect()
}

/// The copy of a database would otherwise keep its primary from renewing its lock in a quorum.
#[test]
#[ignore = "needs root"]
fn downloads_from_a_datacenter_do_not_starve_its_own_connections() {
    let mut deployment = Deployment::empty("fairness");
    deployment.add_datacenter("dc1", &[Ipv4Addr::new(10, 1, 0, 1)], &Uplink::Routed);
    deployment.add_datacenter("dc2", &[Ipv4Addr::new(10, 2, 0, 1)], &Uplink::DialsOut);
    deployment.create(
        "causeway federation create dc1=10.1.0.1 dc2=10.2.0.1",
        &Options::default(),
    );
    deployment.publish();
    let downloads = connect(&deployment, "dc1", "dc2", DOWNLOADS);
    let [mut uploader, mut receiver] = connect(&deployment, "dc2", "dc1", 1).remove(0);
    deployment.namespaces().filter(
        "dc2",
        "meta length > 1000 limit rate over 1 mbytes/second drop",
    );

    let (stop, downloaded) = (&AtomicBool::new(false), &AtomicUsize::new(0));
    let beside = thread::scope(|scope| {
        let _ends = StopOnDrop(stop);
        for [mut caller, mut service] in downloads {
            // It ends with an error when the caller closes the connection.
            scope.spawn(move || {
                io::copy(&mut io::repeat(0).take(UNFAIR_BYTES as u64), &mut service)
            });
            scope.spawn(move || {
                let mut chunk = [0; 4096];
                while !stop.load(Ordering::Relaxed) && caller.read_exact(&mut chunk).is_ok() {
                    downloaded.fetch_add(chunk.len(), Ordering::Relaxed);
                }
            });
        }
        let before = wait("a full line", TEST_TIMEOUT, || {
            let bytes = downloaded.load(Ordering::Relaxed);
            (bytes > DOWNLOADS * UPLOAD_BYTES)
                .then_some(bytes)
                .ok_or(bytes.to_string())
        });
        scope.spawn(|| uploader.write_all(&vec![0; UPLOAD_BYTES]).unwrap());
        receiver
            .read_exact(&mut vec![0; UPLOAD_BYTES])
            .expect("the upload starves");
        downloaded.load(Ordering::Relaxed) - before
    });
    println!("the downloads carried {beside} bytes beside the upload");
    assert!(beside < UNFAIR_BYTES, "the upload starves");
}
