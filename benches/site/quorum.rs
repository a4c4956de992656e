//! The limit of a write's latency: three threads that only write, sync and acknowledge, as Raft's
//! servers must.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::FileExt;
use std::time::Instant;

use causeway_testkit::harness::{Dir, TEST_TIMEOUT};
use causeway_testkit::table::median;

const WRITES: usize = 1000;
const ENTRY_BYTES: usize = 256;

/// A file whose blocks exist, so that a sync writes no metadata.
struct Log {
    file: File,
    end: u64,
}

impl Log {
    fn create(dir: &Dir, name: &str) -> Self {
        let mut file = File::create(dir.0.join(name)).unwrap();
        file.write_all(&vec![0; WRITES * ENTRY_BYTES]).unwrap();
        file.sync_all().unwrap();
        Self { file, end: 0 }
    }

    fn append(&mut self, entry: &[u8]) {
        self.file.write_all_at(entry, self.end).unwrap();
        self.file.sync_data().unwrap();
        self.end += entry.len() as u64;
    }
}

fn connection() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let far = listener.accept().unwrap().0;
    near.set_nodelay(true).unwrap();
    far.set_nodelay(true).unwrap();
    (near, far)
}

/// Writes each entry, then sends the end of its log to `acknowledge`.
fn follow(mut leader: TcpStream, mut log: Log, acknowledge: SocketAddr) {
    let (socket, mut entry) = (UdpSocket::bind(("127.0.0.1", 0)).unwrap(), [0; ENTRY_BYTES]);
    while leader.read_exact(&mut entry).is_ok() {
        log.append(&entry);
        let _ = socket.send_to(&log.end.to_be_bytes(), acknowledge);
    }
}

/// Answers each entry once it is on its own disk and on that of the faster follower.
fn lead(
    mut client: TcpStream,
    mut log: Log,
    mut followers: [TcpStream; 2],
    acknowledged: &UdpSocket,
) {
    let (mut entry, mut end) = ([0; ENTRY_BYTES], [0; 8]);
    while client.read_exact(&mut entry).is_ok() {
        for follower in &mut followers {
            follower.write_all(&entry).unwrap();
        }
        log.append(&entry);
        while u64::from_be_bytes(end) < log.end {
            acknowledged.recv(&mut end).unwrap();
        }
        client.write_all(&[1]).unwrap();
    }
}

/// The median latency of one client's writes, in ms.
pub fn latency() -> f64 {
    let dir = Dir::new("quorum");
    let acknowledged = &UdpSocket::bind(("127.0.0.1", 0)).unwrap();
    acknowledged.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    std::thread::scope(|scope| {
        let followers = ["one", "two"].map(|name| {
            let ((near, far), log) = (connection(), Log::create(&dir, name));
            scope.spawn(move || follow(far, log, acknowledged.local_addr().unwrap()));
            near
        });
        let ((mut leader, far), log) = (connection(), Log::create(&dir, "leader"));
        scope.spawn(move || lead(far, log, followers, acknowledged));
        let write = |_| {
            let at = Instant::now();
            leader.write_all(&[b'v'; ENTRY_BYTES]).unwrap();
            leader.read_exact(&mut [0]).unwrap();
            at.elapsed().as_secs_f64() * 1e3
        };
        median(&(0..WRITES).map(write).collect::<Vec<_>>())
    })
}
