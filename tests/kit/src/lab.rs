//! Network lab of Linux namespaces: routers with nftables (symmetric NATs, firewalls that drop by
//! default) and wires with delay, loss and a rate. A thread enters a namespace; threads and
//! processes that it starts are inside as well. Needs root.

use std::fs::{self, File};
use std::io::Write;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, netlink};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Prefix of namespace names; the process ID follows.
const NAME_PREFIX: &str = "causeway-test-";

/// Why the lab cannot run here, if so. Probed once, since concurrent probes would disturb each
/// other.
pub fn unavailable_reason() -> Option<&'static str> {
    static LACKING: LazyLock<Option<String>> = LazyLock::new(probe_support);
    LACKING.as_deref()
}

/// Fails a test that was asked for on a machine where the lab cannot run.
pub fn require() {
    if let Some(reason) = unavailable_reason() {
        panic!("this test needs root, ip and nft: {reason}");
    }
}

/// Tries what the lab needs and removes it again.
fn probe_support() -> Option<String> {
    sweep();
    let probe = format!("{NAME_PREFIX}{}-probe", std::process::id());
    let made = attempt("ip", &["netns", "add", &probe], "");
    let outcome = made.and_then(|()| {
        attempt("ip", &["netns", "exec", &probe, "nft", "-f", "-"], NAT)?;
        attempt(
            "ip",
            &[
                "-n", &probe, "link", "add", "wan", "type", "vxlan", "id", "7", "dstport", "4790",
            ],
            "",
        )?;
        attempt(
            "ip",
            &["netns", "exec", &probe, "bridge", "fdb", "show"],
            "",
        )
    });
    let _ = attempt("ip", &["netns", "del", &probe], "");
    outcome.err()
}

/// Deletes namespaces of test processes that were killed.
fn sweep() {
    for entry in fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name
            .strip_prefix(NAME_PREFIX)
            .and_then(|rest| rest.split('-').next());
        if owner.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            let _ = attempt("ip", &["netns", "del", &name], "");
        }
    }
}

fn attempt(program: &str, args: &[&str], input: &str) -> Result<(), String> {
    output(program, args, input).map(|_| ())
}

fn output(program: &str, args: &[&str], input: &str) -> Result<String, String> {
    let what = || format!("{program} {}", args.join(" "));
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| format!("{}: {e}", what()))?;
    // The program may exit without reading its input.
    let _ = child
        .stdin
        .take()
        .map(|mut stdin| stdin.write_all(input.as_bytes()));
    let out = child
        .wait_with_output()
        .map_err(|e| format!("{}: {e}", what()))?;
    if out.status.success() {
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    } else {
        Err(format!(
            "{}: {}",
            what(),
            String::from_utf8_lossy(&out.stderr).trim()
        ))
    }
}

/// Moves the calling thread into a namespace.
pub fn enter(space: &str) {
    let handle = File::open(Path::new("/run/netns").join(space)).unwrap();
    move_into_link_name_space(handle.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
}

/// A network namespace, deleted on drop.
pub struct Space {
    pub name: String,
}

impl Space {
    pub fn new(name: &str) -> Self {
        // Concurrent tests of one process use the same names.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let space = Self {
            name: format!("{NAME_PREFIX}{}-{number}-{name}", std::process::id()),
        };
        // A leftover of a killed test whose process had the same ID.
        if Path::new("/run/netns").join(&space.name).exists() {
            attempt("ip", &["netns", "delete", &space.name], "").unwrap();
        }
        attempt("ip", &["netns", "add", &space.name], "").unwrap();
        space
            .within(|| fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1"))
            .unwrap_or_default();
        space.ip("link set lo up");
        space
    }

    /// A namespace that forwards packets.
    pub fn router(name: &str) -> Self {
        let space = Self::new(name);
        space
            .within(|| fs::write("/proc/sys/net/ipv4/ip_forward", "1"))
            .unwrap();
        space
    }

    /// Runs `work` on a thread inside the namespace.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let work = || {
            enter(&self.name);
            work()
        };
        std::thread::scope(|scope| scope.spawn(work).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs `ip` with these arguments.
    pub fn ip(&self, words: &str) {
        let args: Vec<&str> = ["-n", &self.name]
            .into_iter()
            .chain(words.split(' '))
            .collect();
        attempt("ip", &args, "").unwrap();
    }

    /// Limits the rate at which a device sends, with a queue as a small router has it.
    pub fn limit(&self, device: &str, kbit: u32) {
        let name = &self.name;
        let words = format!(
            "-n {name} qdisc replace dev {device} root tbf rate {kbit}kbit burst 16k latency 100ms"
        );
        attempt("tc", &words.split(' ').collect::<Vec<_>>(), "").unwrap();
    }

    /// The bytes that a device has received and sent.
    pub fn bytes(&self, device: &str) -> [u64; 2] {
        let table = self.within(|| fs::read_to_string("/proc/thread-self/net/dev"));
        let table = table.unwrap();
        let (_, row) = table.split_once(&format!(" {device}:")).unwrap();
        [0, 8].map(|column| row.split_whitespace().nth(column).unwrap().parse().unwrap())
    }

    /// Loads nftables rules.
    pub fn nft(&self, rules: &str) {
        attempt(
            "ip",
            &["netns", "exec", &self.name, "nft", "-f", "-"],
            rules,
        )
        .unwrap();
    }

    /// Packets seen by this counter of the table `fw`.
    pub fn counted(&self, counter: &str) -> u64 {
        let args = [
            "netns", "exec", &self.name, "nft", "list", "counter", "ip", "fw", counter,
        ];
        let text = output("ip", &args, "").unwrap();
        let mut words = text
            .split_whitespace()
            .skip_while(|w| *w != "packets")
            .skip(1);
        words
            .next()
            .and_then(|n| n.parse().ok())
            .unwrap_or_else(|| panic!("{text}"))
    }

    /// Packets that exceeded the next hop's MTU and must not be fragmented.
    pub fn too_large(&self) -> u64 {
        // Pairs of lines: names, values.
        let text = self
            .within(|| fs::read_to_string("/proc/thread-self/net/snmp"))
            .unwrap();
        let mut lines = text
            .lines()
            .filter(|l| l.starts_with("Ip: "))
            .map(str::split_whitespace);
        let names = lines.next().unwrap();
        let values = lines.next().unwrap();
        names
            .zip(values)
            .find(|(name, _)| *name == "FragFails")
            .and_then(|(_, n)| n.parse().ok())
            .unwrap()
    }

    /// Flushes connection tracking. The NAT gives each flow a new port with its next packet from
    /// inside.
    pub fn flush_conntrack(&self) {
        self.within(|| {
            let netlink = rustix::net::socket_with(
                AddressFamily::NETLINK,
                SocketType::RAW,
                SocketFlags::CLOEXEC,
                Some(netlink::NETFILTER),
            )
            .unwrap();
            // Message type: subsystem conntrack (1), delete (2); flags: request and ack; no filter,
            // so all entries. See linux/netlink.h and linux/netfilter/nfnetlink.h.
            let request_and_ack = 5_u16;
            let number = 1_u32;
            let port = 0_u32;
            let mut message = 20_u32.to_ne_bytes().to_vec();
            message.extend(0x0102_u16.to_ne_bytes());
            message.extend(request_and_ack.to_ne_bytes());
            message.extend(number.to_ne_bytes());
            message.extend(port.to_ne_bytes());
            message.extend([0; 4]);
            rustix::net::send(&netlink, &message, SendFlags::empty()).unwrap();
            let mut answer = [0; 64];
            let (_, len) =
                rustix::net::recv(&netlink, &mut answer[..], rustix::net::RecvFlags::empty())
                    .unwrap();
            // NLMSG_ERROR (2) with error 0 is the acknowledgement.
            assert!(
                len >= 20 && answer[4] == 2 && answer[16..20] == [0; 4],
                "{:?}",
                &answer[..len]
            );
        });
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        let _ = attempt("ip", &["netns", "del", &self.name], "");
    }
}

/// Connects two namespaces by a veth pair, with an address at each end.
pub fn cable(a: &Space, dev_a: &str, addr_a: &str, b: &Space, dev_b: &str, addr_b: &str) {
    a.ip(&format!(
        "link add {dev_a} type veth peer name {dev_b} netns {}",
        b.name
    ));
    for (space, dev, addr) in [(a, dev_a, addr_a), (b, dev_b, addr_b)] {
        space.ip(&format!("addr add {addr} dev {dev}"));
        space.ip(&format!("link set {dev} up"));
    }
}

/// Symmetric NAT (a random port for each flow) and a firewall that allows outbound UDP and TCP to
/// port 443 and the replies. `other` counts what it drops; tests fill the chain `faults`.
pub const NAT: &str = r#"
table ip nat {
    chain post {
        type nat hook postrouting priority 100
        oifname "wan" masquerade random,fully-random
    }
}
table ip fw {
    counter other { }
    chain faults { }
    chain forward {
        type filter hook forward priority 10; policy drop;
        jump faults
        ct state established,related accept
        iifname "lan" udp dport 443 accept
        iifname "lan" tcp dport 443 accept
        iifname "lan" counter name other
    }
    chain input {
        type filter hook input priority 10; policy drop;
        iifname "lo" accept
    }
    chain output {
        type filter hook output priority 10; policy accept;
    }
}
"#;

/// Firewall of the hub: allows and counts inbound port 443, and records source addresses with
/// ports. ICMP has no ports.
const HUB: &str = r#"
table ip fw {
    counter quic { }
    counter tls { }
    counter other { }
    set callers {
        type ipv4_addr . inet_service
        size 65535
        flags dynamic
    }
    chain input {
        type filter hook input priority 10; policy accept;
        iifname "wan" meta l4proto icmp accept
        iifname "wan" udp dport 443 add @callers { ip saddr . udp sport }
        iifname "wan" udp dport 443 counter name quic accept
        iifname "wan" tcp dport 443 counter name tls accept
        iifname "wan" counter name other drop
    }
    chain output {
        type filter hook output priority 10; policy accept;
        oifname "wan" meta l4proto icmp accept
        oifname "wan" udp sport 443 accept
        oifname "wan" tcp sport 443 accept
        oifname "wan" counter name other drop
    }
}
"#;

/// A datacenter behind two NATs in a row.
pub struct Spoke {
    pub datacenter: Space,
    pub nats: [Space; 2],
}

impl Spoke {
    /// Drops all UDP, or stops doing so.
    pub fn block_udp(&self, block: bool) {
        self.nats[0].nft(if block {
            "add rule ip fw faults meta l4proto udp drop"
        } else {
            "flush chain ip fw faults"
        });
    }

    /// Silently drops all packets, or stops doing so.
    pub fn blackout(&self, dark: bool) {
        self.nats[0].nft(if dark {
            "add rule ip fw faults drop"
        } else {
            "flush chain ip fw faults"
        });
    }

    /// Flushes the connection tracking of both NATs.
    pub fn rebind(&self) {
        for nat in &self.nats {
            nat.flush_conntrack();
        }
    }

    /// MTU black hole: drops larger packets between the NATs, and the ICMP errors about them.
    pub fn black_hole(&self, mtu: usize) {
        for (nat, dev) in self.nats.iter().zip(["wan", "lan"]) {
            nat.nft("add rule ip fw output meta l4proto icmp drop; add rule ip fw faults meta l4proto icmp drop");
            nat.ip(&format!("link set {dev} mtu {mtu}"));
        }
    }

    /// Packets from the datacenter to other ports than 443.
    pub fn refused(&self) -> u64 {
        self.nats.iter().map(|nat| nat.counted("other")).sum()
    }
}

/// A hub that accepts connections at [`Lab::HUB`], and datacenters that can only dial out, all with
/// the same private address.
pub struct Lab {
    pub hub: Space,
    pub spokes: Vec<Spoke>,
    pub inet: Space,
    pub wire: Wire,
}

impl Lab {
    /// Address on which the hub accepts connections.
    pub const HUB: &str = "198.51.100.2:443";
    /// Address for a second gateway of the hub.
    pub const SECOND_GATEWAY: &str = "198.51.100.3:443";

    pub fn new(spokes: usize, one_way: Duration) -> Self {
        let hub = Space::new("hub");
        let inet = Space::router("inet");
        let wire = Wire::between(
            &inet,
            "hub",
            "198.51.100.1/24",
            &hub,
            "wan",
            "198.51.100.2/24",
            one_way,
        );
        hub.ip("addr add 198.51.100.3/24 dev wan");
        hub.ip("route add default via 198.51.100.1");
        hub.nft(HUB);
        let spokes = (1..=spokes).map(|n| Self::spoke(n, &inet)).collect();
        Self {
            hub,
            spokes,
            inet,
            wire,
        }
    }

    /// Source addresses with ports of UDP packets to the hub so far.
    pub fn callers(&self) -> usize {
        let args = [
            "netns",
            "exec",
            &self.hub.name,
            "nft",
            "list",
            "set",
            "ip",
            "fw",
            "callers",
        ];
        // The type in the set's declaration contains " . " as well.
        output("ip", &args, "").unwrap().matches(" . ").count() - 1
    }

    fn spoke(n: usize, inet: &Space) -> Spoke {
        let datacenter = Space::new(&format!("site{n}"));
        let nats = [
            Space::router(&format!("site{n}-nat1")),
            Space::router(&format!("site{n}-nat2")),
        ];
        cable(
            &datacenter,
            "wan",
            "10.1.0.2/24",
            &nats[0],
            "lan",
            "10.1.0.1/24",
        );
        cable(
            &nats[0],
            "wan",
            "100.64.1.2/24",
            &nats[1],
            "lan",
            "100.64.1.1/24",
        );
        cable(
            &nats[1],
            "wan",
            &format!("203.0.{n}.2/24"),
            inet,
            &format!("site{n}"),
            &format!("203.0.{n}.1/24"),
        );
        datacenter.ip("route add default via 10.1.0.1");
        nats[0].ip("route add default via 100.64.1.1");
        nats[1].ip(&format!("route add default via 203.0.{n}.1"));
        for nat in &nats {
            nat.nft(NAT);
        }
        Spoke { datacenter, nats }
    }
}

/// Port forwarding for a datacenter that accepts connections: 443 to the next firewall, or to the
/// datacenter.
const PORT_FORWARDING: &str = r#"
add chain ip nat pre { type nat hook prerouting priority -100; }
add rule ip nat pre iifname "wan" udp dport 443 dnat to INNER
add rule ip nat pre iifname "wan" tcp dport 443 dnat to INNER
add rule ip fw forward iifname "wan" udp dport 443 accept
add rule ip fw forward iifname "wan" tcp dport 443 accept
"#;

/// A datacenter behind three firewalls in a row. All such datacenters have the same private
/// addresses.
pub struct Walled {
    pub datacenter: Space,
    firewalls: [Space; 3],
}

impl Walled {
    /// The datacenter's private address.
    pub const INSIDE: &str = "10.1.0.2";

    /// Connects datacenter `number` to the others. `open`: accepts connections on port 443 of its
    /// [`Walled::outside`].
    pub fn new(number: usize, inet: &Space, open: bool) -> Self {
        let datacenter = Space::new(&format!("walled{number}"));
        let firewalls = [1, 2, 3].map(|n| Space::router(&format!("walled{number}-fw{n}")));
        let [inner, middle, outer] = &firewalls;
        cable(
            &datacenter,
            "wan",
            "10.1.0.2/24",
            inner,
            "lan",
            "10.1.0.1/24",
        );
        cable(inner, "wan", "10.2.0.2/24", middle, "lan", "10.2.0.1/24");
        cable(
            middle,
            "wan",
            "100.64.1.2/24",
            outer,
            "lan",
            "100.64.1.1/24",
        );
        let far = format!("203.0.{number}.1");
        cable(
            outer,
            "wan",
            &format!("{}/24", Self::outside(number)),
            inet,
            &format!("site{number}"),
            &format!("{far}/24"),
        );
        for (space, gateway) in [
            (&datacenter, "10.1.0.1"),
            (inner, "10.2.0.1"),
            (middle, "100.64.1.1"),
            (outer, &far),
        ] {
            space.ip(&format!("route add default via {gateway}"));
        }

        for (firewall, next) in firewalls
            .iter()
            .zip([Self::INSIDE, "10.2.0.2", "100.64.1.2"])
        {
            firewall.nft(NAT);
            if open {
                firewall.nft(&PORT_FORWARDING.replace("INNER", next));
            }
        }
        Self {
            datacenter,
            firewalls,
        }
    }

    /// The datacenter's public address.
    pub fn outside(number: usize) -> String {
        format!("203.0.{number}.2")
    }

    /// Silently drops all packets, or stops doing so.
    pub fn cut(&self, cut: bool) {
        self.firewalls[1].nft(if cut {
            "add rule ip fw faults drop"
        } else {
            "flush chain ip fw faults"
        });
    }
}

/// Two datacenters with one wire between them: no NAT, no firewall.
pub struct Pair {
    pub datacenters: [Space; 2],
    wire: Wire,
}

impl Pair {
    /// Addresses by which the datacenters reach each other.
    pub const ADDRESSES: [&str; 2] = ["198.51.100.1", "198.51.100.2"];

    pub fn new(name: &str, one_way: Duration) -> Self {
        let spaces = [1, 2].map(|n| Space::new(&format!("{name}{n}")));
        let [a, b] = Self::ADDRESSES.map(|addr| format!("{addr}/24"));
        let wire = Wire::between(&spaces[0], "wan", &a, &spaces[1], "wan", &b, one_way);
        // No segmentation offload, so that the wire loses single packets and not bursts.
        for datacenter in &spaces {
            datacenter.ip("link set wan gso_max_segs 1");
        }
        Self {
            datacenters: spaces,
            wire,
        }
    }

    /// Random loss of IP packets, percent, each way.
    pub fn lose(&self, percent: u32) {
        self.lose_of_thousand(percent * 10);
    }

    /// Random loss of IP packets, per thousand, each way.
    pub fn lose_of_thousand(&self, packets: u32) {
        self.wire.loss.store(packets, Ordering::SeqCst);
    }

    /// Silently drops all packets, or stops doing so.
    pub fn cut(&self, cut: bool) {
        self.lose(if cut { 100 } else { 0 });
    }

    /// Limits the wire to `mbit` megabits a second, each way, with a queue of [`MAX_QUEUE_DELAY`];
    /// 0: no limit.
    pub fn limit(&self, mbit: u32) {
        self.wire.rate.store(mbit, Ordering::SeqCst);
    }

    /// IP packets dropped by the full queue so far, and all that reached it, both ways.
    pub fn overflowed(&self) -> (u32, u32) {
        (
            self.wire.overflowed.load(Ordering::SeqCst),
            self.wire.offered.load(Ordering::SeqCst),
        )
    }

    /// IP packets lost at random so far, both ways.
    pub fn lost(&self) -> u32 {
        self.wire.lost.load(Ordering::SeqCst)
    }
}

/// Connects two namespaces through this process, which delays every packet. Uses VXLAN over UDP,
/// since not every kernel has netem.
pub struct Wire {
    stop: Arc<AtomicBool>,
    /// Per thousand packets.
    loss: Arc<AtomicU32>,
    lost: Arc<AtomicU32>,
    /// Megabits a second; 0: no limit.
    rate: Arc<AtomicU32>,
    overflowed: Arc<AtomicU32>,
    offered: Arc<AtomicU32>,
    threads: Vec<JoinHandle<()>>,
}

/// Longest queueing delay of a rate-limited wire.
pub const MAX_QUEUE_DELAY: Duration = Duration::from_millis(50);

/// UDP ports of the kernel's end of a wire and of ours, in each namespace.
const KERNEL_PORT: u16 = 4790;
const RELAY_PORT: u16 = 4791;

impl Wire {
    pub(crate) fn between(
        a: &Space,
        dev_a: &str,
        addr_a: &str,
        b: &Space,
        dev_b: &str,
        addr_b: &str,
        one_way: Duration,
    ) -> Self {
        let end = |space: &Space, dev: &str, addr: &str| {
            space.ip(&format!(
                "link add {dev} type vxlan id 7 dstport {KERNEL_PORT} nolearning"
            ));
            // A loopback broadcast address: for an address of this machine, the kernel would
            // deliver VXLAN packets internally.
            let peer = format!(
                "fdb append 00:00:00:00:00:00 dev {dev} dst 127.255.255.255 port {RELAY_PORT}"
            );
            let args: Vec<&str> = ["netns", "exec", &space.name, "bridge"]
                .into_iter()
                .chain(peer.split(' '))
                .collect();
            attempt("ip", &args, "").unwrap();
            space.ip(&format!("addr add {addr} dev {dev}"));
            space.ip(&format!("link set {dev} mtu 1500 up"));
            let socket = space
                .within(|| UdpSocket::bind(("0.0.0.0", RELAY_PORT)))
                .unwrap();
            socket
                .set_read_timeout(Some(Duration::from_millis(100)))
                .unwrap();
            Arc::new(socket)
        };
        let a = end(a, dev_a, addr_a);
        let b = end(b, dev_b, addr_b);
        let mut wire = Self {
            stop: Arc::default(),
            loss: Arc::default(),
            lost: Arc::default(),
            rate: Arc::default(),
            overflowed: Arc::default(),
            offered: Arc::default(),
            threads: Vec::new(),
        };
        wire.threads = [(&a, &b), (&b, &a)]
            .into_iter()
            .flat_map(|(from, to)| wire.lane(from, to, one_way))
            .collect();
        wire
    }

    /// Forwards one direction, in order, each packet `delay` after it arrived.
    fn lane(
        &self,
        from: &Arc<UdpSocket>,
        to: &Arc<UdpSocket>,
        delay: Duration,
    ) -> [JoinHandle<()>; 2] {
        let from = Arc::clone(from);
        let to = Arc::clone(to);
        let stopped = Arc::clone(&self.stop);
        let stop = Arc::clone(&self.stop);
        let loss = Arc::clone(&self.loss);
        let lost = Arc::clone(&self.lost);
        let rate = Arc::clone(&self.rate);
        let overflowed = Arc::clone(&self.overflowed);
        let offered = Arc::clone(&self.offered);
        let (queue, waiting) = mpsc::sync_channel::<(Instant, Vec<u8>)>(16_384);
        let read = std::thread::spawn(move || {
            let mut buffer = vec![0; 65_536];
            let mut free_at = Instant::now();
            while !stopped.load(Ordering::SeqCst) {
                let Ok(len) = from.recv(&mut buffer) else {
                    continue;
                };
                // EtherType behind the headers of VXLAN (8 bytes) and the two MAC addresses (12):
                // loss applies to IPv4 only, not to ARP.
                if buffer[20..22] == [8, 0]
                    && rand::random_range(0..1000) < loss.load(Ordering::Relaxed)
                {
                    lost.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                let now = Instant::now();
                let mut leaves = now;
                let mbit = rate.load(Ordering::Relaxed);
                if mbit > 0 {
                    offered.fetch_add(1, Ordering::Relaxed);
                    if free_at > now + MAX_QUEUE_DELAY {
                        overflowed.fetch_add(1, Ordering::Relaxed);
                        continue;
                    }
                    // Without the VXLAN header.
                    let bits = (len as u64 - 8) * 8;
                    free_at =
                        free_at.max(now) + Duration::from_nanos(bits * 1000 / u64::from(mbit));
                    leaves = free_at;
                }
                // A full queue drops the packet.
                let _ = queue.try_send((leaves + delay, buffer[..len].to_vec()));
            }
        });
        let write = std::thread::spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                let (due, packet) = match waiting.recv_timeout(Duration::from_millis(100)) {
                    Ok(next) => next,
                    Err(RecvTimeoutError::Timeout) => continue,
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                crate::harness::pace_until(due);
                let _ = to.send_to(&packet, ("127.0.0.1", KERNEL_PORT));
            }
        });
        [read, write]
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
