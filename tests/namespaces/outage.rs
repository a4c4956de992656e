//! Long-lived connections to a database in another datacenter survive lost NAT state, blocked UDP
//! and an outage of 40 s, busy and idle.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, TEST_TIMEOUT, poll_delay, wait};
use causeway_testkit::lab::{Lab, Space};
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;

const ONE_WAY_DELAY: Duration = Duration::from_millis(40);
const OUTAGE_DURATION: Duration = Duration::from_secs(40);
/// Bytes of a request, and of its response.
const MESSAGE_BYTES: usize = 5000;
/// Requests that must be answered after a fault before the next one.
const REQUESTS_BETWEEN_FAULTS: u64 = 20;

/// Echoes each request with every byte raised by the number of earlier requests on this connection.
/// Bytes of another connection, lost ones and repeated ones change the response.
fn database(listener: &TcpListener) {
    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        std::thread::spawn(move || {
            let mut bytes = [0; MESSAGE_BYTES];
            for n in (0..100).cycle() {
                if stream.read_exact(&mut bytes).is_err() {
                    return;
                }
                bytes
                    .iter_mut()
                    .for_each(|byte| *byte = byte.wrapping_add(n));
                if stream.write_all(&bytes).is_err() {
                    return;
                }
            }
        });
    }
}

/// A client and its connection.
struct Program {
    stream: TcpStream,
    requests: u64,
}

impl Program {
    fn connect(space: &Space, at: SocketAddr) -> Self {
        let stream = space.within(|| TcpStream::connect(at)).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        Self {
            stream,
            requests: 0,
        }
    }

    fn request(&mut self) {
        let question: Vec<u8> = (0..MESSAGE_BYTES).map(|n| (n % 151) as u8).collect();
        self.stream.write_all(&question).unwrap();
        let mut answer = vec![0; MESSAGE_BYTES];
        self.stream.read_exact(&mut answer).unwrap();
        let raised = (self.requests % 100) as u8;
        assert!(
            question.iter().zip(&answer).all(|(q, a)| q + raised == *a),
            "question {}",
            self.requests
        );
        self.requests += 1;
    }
}

pub(crate) fn run() {
    let lab = Lab::new(1, ONE_WAY_DELAY);
    let mut federation = Federation::prepare("outage", 2, 1);
    federation.one_process_each(|node| match node.dc.as_str() {
        "dc1" => json!({"listen": Lab::HUB}),
        _ => json!({"listen": "none", "peers": [Lab::HUB]}),
    });
    federation.configure(
        |_| json!({"exports": [{"to": "*", "services": ["db"], "operations": ["connect"]}]}),
    );
    let hub = &lab.hub;
    let spoke = &lab.spokes[0];
    for (name, space) in [("dc1-server-1", hub), ("dc2-server-1", &spoke.datacenter)] {
        let node = federation.node_mut(name);
        space.within(|| node.start());
    }

    let listener = hub.within(|| TcpListener::bind("127.0.0.1:5432")).unwrap();
    std::thread::spawn(move || database(&listener));
    let far = federation.node("dc1-server-1");
    let near = federation.node("dc2-server-1");
    let service = json!({"Name": "db", "Address": "127.0.0.1", "Port": 5432}).to_string();
    wait("the database to be registered", TEST_TIMEOUT, || {
        hub.within(|| far.put("/v1/agent/service/register", &service))
            .ok()
            .map(drop)
    });

    let at = wait("its virtual address", TEST_TIMEOUT, || {
        match spoke
            .datacenter
            .within(|| near.dig("db.service.dc1.consul.", RecordType::A))?
            .answers
            .as_slice()
        {
            [RData::A(a)] if a.0.octets()[1] >= 64 => Ok(SocketAddr::from((a.0, 5432))),
            other => Err(format!("{other:?}")),
        }
    });

    let mut idle = Program::connect(&spoke.datacenter, at);
    idle.request();
    let stop = Arc::new(AtomicBool::new(false));
    let answered = Arc::new(AtomicU64::new(0));
    let busy = {
        let mut program = Program::connect(&spoke.datacenter, at);
        let stop = stop.clone();
        let answered = answered.clone();
        std::thread::spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                program.request();
                answered.fetch_add(1, Ordering::SeqCst);
            }
        })
    };
    let goes_on = |what: &str| {
        let before = answered.load(Ordering::SeqCst);
        wait(&format!("answers {what}"), TEST_TIMEOUT, || {
            match answered.load(Ordering::SeqCst) - before {
                n if n >= REQUESTS_BETWEEN_FAULTS || busy.is_finished() => Ok(()),
                n => Err(format!("{n} of {REQUESTS_BETWEEN_FAULTS}")),
            }
        });
        assert!(!busy.is_finished(), "the connection ended {what}");
    };
    goes_on("before any fault");
    spoke.rebind();
    goes_on("after the NATs forgot it");
    spoke.block_udp(true);
    goes_on("without UDP");
    spoke.rebind();
    goes_on("after the NATs forgot it without UDP");
    spoke.block_udp(false);
    spoke.blackout(true);
    let cut = Instant::now();
    while cut.elapsed() < OUTAGE_DURATION {
        assert!(
            !busy.is_finished(),
            "the connection ended {:?} after the cut",
            cut.elapsed()
        );
        poll_delay();
    }

    spoke.blackout(false);
    let back = Instant::now();
    goes_on("after the outage");
    println!(
        "{REQUESTS_BETWEEN_FAULTS} answers {:?} after an outage of {OUTAGE_DURATION:?}",
        back.elapsed()
    );
    idle.request();
    stop.store(true, Ordering::SeqCst);
    busy.join().unwrap();
}
