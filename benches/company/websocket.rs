//! Compares a WebSocket link with a TCP link. Both pass Squid and nginx, on a line of 100 Mbit/s.

use std::io::{Read, Write, copy, sink};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use causeway_testkit::deployment::Uplink;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::middleboxes::{Proxied, Setup};
use serde_json::json;

const ROUND_TRIPS: usize = 101;
/// The size of a part of the download. The first part opens the windows, and does not count.
const PART_BYTES: u64 = 40_000_000;
const PARTS: u64 = 4;

pub(super) fn compare() {
    for front in ["nginx-server-name", "nginx-websocket"] {
        let setup = Setup {
            squid: Some("squid-login"),
            front,
            ..Setup::default()
        };
        let line = Uplink::Line {
            kbit: 100_000,
            round_trip: Duration::from_millis(80),
        };
        let deployment = &Proxied::start("bench", setup, &line).deployment;
        let (server, client) = (deployment.agent("dc1"), deployment.agent("dc2"));

        let listener = server
            .within(|| TcpListener::bind((server.address, 7000)))
            .unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            copy(&mut (&stream).take(ROUND_TRIPS as u64), &mut &stream).unwrap();
            let block = vec![7; 1_000_000];
            (0..PARTS * PART_BYTES / 1_000_000).for_each(|_| stream.write_all(&block).unwrap());
        });
        let service = json!({ "Name": "bulk", "Port": 7000 }).to_string();
        server
            .put(
                "/v1/agent/service/register",
                &deployment.token("dc1"),
                &service,
            )
            .ok()
            .unwrap();
        let address = wait("the service", TEST_TIMEOUT, || {
            client.resolve("bulk.service.dc1.consul")
        });
        let mut stream = &client.within(|| TcpStream::connect(address)).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();

        let mut times = [(); ROUND_TRIPS].map(|()| {
            let began = Instant::now();
            stream.write_all(&[1]).unwrap();
            stream.read_exact(&mut [0]).unwrap();
            began.elapsed()
        });
        times.sort_unstable();
        copy(&mut stream.take(PART_BYTES), &mut sink()).unwrap();
        let began = Instant::now();
        let bytes = copy(&mut stream.take((PARTS - 1) * PART_BYTES), &mut sink()).unwrap();
        let mbit = bytes as f64 * 8e-6 / began.elapsed().as_secs_f64();
        println!(
            "{front}: a round trip of {:.1?}, {mbit:.1} Mbit/s",
            times[ROUND_TRIPS / 2]
        );
    }
}
