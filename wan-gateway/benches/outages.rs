//! Latencies of calls and links during network failures, each beside its goal. The gateways run in
//! one process over the WAN emulator. The tests in `tests/sites` show that no call fails in the
//! same scenes.
//!
//! `cargo bench -p causeway-gateway --bench outages [-- ROW ...]`; rows: blocked nat address
//! blackout udp satellite loss alone transfers relay gateway flapping restart crowd cut heal
//! removal junk large. `LINK_SECONDS=600` sets how long the satellite link is measured. The round
//! trip is 80 ms unless noted.
#![allow(
    clippy::disallowed_methods,
    dead_code,
    reason = "a benchmark touches the world"
)]
#![allow(clippy::large_futures, reason = "one after the other, and once")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_certs::authority::Authority;
use causeway_gateway::{Dependencies, Extras, Gateway, Proxy, SharedState};
use causeway_gateway_testkit::hub::{Hub, SPOKES, gateways_of};
use causeway_gateway_testkit::load::{Figures, Load, RTT, both, ms, pair, standby, watch_time};
use causeway_gateway_testkit::scenes::pass;
use causeway_gateway_testkit::support::{
    APPLY, Dir, Federation, GET, Plan, TEST_TIMEOUT, TestDatacenter, all_linked, answered,
    send_request, until,
};
use causeway_gateway_testkit::wan::{ConnectProxy, Wan};
use causeway_gateway_testkit::{scenes, support, usage};
use causeway_proto::federation::v1::GatewayState;
use causeway_proto::member::Members;
use tokio_util::sync::CancellationToken;

/// Prints a measurement and its goal.
fn row(what: &str, measured: Duration, goal: Duration) {
    let missed = if measured > goal { "  missed" } else { "" };
    println!(
        "{what:<84} {:>9.1} ms   goal {:>7.1} ms{missed}",
        1e3 * measured.as_secs_f64(),
        1e3 * goal.as_secs_f64()
    );
}

/// The slowest call of a scene in which none may fail.
fn worst(figures: &Figures) -> Duration {
    figures.assert_no_failures();
    figures.percentile(100)
}

/// Name of a row, change of the network, and goal.
type Row = (&'static str, fn(&Wan), Duration);

/// Time to link dc1 where the network blocks QUIC.
async fn blocked() {
    let rows: [Row; 4] = [
        (
            "UDP blocked from the start: linked by TCP",
            |wan| wan.block_udp(true),
            ms(1000) + RTT * 3,
        ),
        (
            "three UDP packets pass: by TCP",
            |wan| wan.half_block_udp(3),
            ms(3000),
        ),
        (
            "25 UDP packets pass: by TCP",
            |wan| wan.half_block_udp(25),
            ms(3000),
        ),
        (
            "packets over 1220 bytes vanish: by TCP",
            |wan| wan.mtu(1220),
            ms(3000),
        ),
    ];
    for (what, change, goal) in rows {
        let federation = Federation::new(&["dc1", "dc2"]);
        let two = federation.hub().await;
        let wan = Wan::to(two.addr()).await;
        wan.delay(RTT / 2, Duration::ZERO);
        change(&wan);
        let started = Instant::now();
        let one = federation
            .datacenter("dc1")
            .outbound_only()
            .dials(&[wan.addr])
            .start()
            .await;
        until("TCP", || one.path("dc2") == "tcp").await;
        row(what, started.elapsed(), goal);
    }

    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.hub().await;
    let proxy = ConnectProxy::start(None, two.addr()).await;
    let through = Proxy::parse(&format!("http://{}", proxy.addr), "").unwrap();
    let plan = federation
        .datacenter("dc1")
        .outbound_only()
        .with(|c| c.peers = vec!["127.0.0.1:9".into()]);
    let started = Instant::now();
    let one = plan.with(|c| c.egress.proxy = Some(through)).start().await;
    one.linked("dc2").await;
    row("through an HTTP proxy: linked", started.elapsed(), ms(2000));
}

/// Sequential reads, so that QUIC detects losses by its own timers only. QUIC's estimates of a path
/// vary with chance, hence several links, each with its own losses.
async fn alone() {
    let mut links = tokio::task::JoinSet::new();
    for _ in 0..8 {
        links.spawn(async move {
            let (_federation, wan, one, two) = pair().await;
            standby(&one, &two).await;
            wan.loss(50);
            let channel = one.channel();
            let mut took = Vec::new();
            for _ in 0..200 {
                let started = Instant::now();
                send_request(&channel, GET, "dc2", "x").await.unwrap();
                took.push(started.elapsed());
            }
            took
        });
    }
    let mut took = links.join_all().await.concat();
    took.sort();
    let figures = Figures {
        took,
        ..Figures::default()
    };
    row(
        "5 % loss, one read after another, p99",
        figures.percentile(99),
        RTT.mul_f64(3.5),
    );
}

/// Median of some sequential calls.
async fn median(dc: &TestDatacenter, datacenter: &str) -> Duration {
    let mut took = Vec::new();
    for _ in 0..25 {
        let started = Instant::now();
        send_request(&dc.channel(), GET, datacenter, "x")
            .await
            .unwrap();
        took.push(started.elapsed());
    }
    took.sort();
    took[took.len() / 2]
}

/// A call through a third datacenter, and the time until another path takes over when that
/// datacenter dies or becomes slow.
async fn relay() {
    let federation = Federation::new(&["dc1", "dc2", "dc3", "dc4"]);
    let nowhere = |c: &mut causeway_gateway::Config| c.advertise = vec!["127.0.0.1:9".into()];
    let two = federation.datacenter("dc2").with(nowhere).start().await;
    let four = federation.datacenter("dc4").with(nowhere).start().await;
    let by_two = Wan::to(two.addr()).await;
    let by_four = Wan::to(four.addr()).await;
    by_two.delay(ms(5), Duration::ZERO);
    by_four.delay(ms(40), Duration::ZERO);

    let spoke = |dc: &str, peers: &[std::net::SocketAddr]| {
        federation.datacenter(dc).outbound_only().dials(peers)
    };
    let one = spoke("dc1", &[by_two.addr, by_four.addr]).start().await;
    let three = spoke("dc3", &[two.addr(), four.addr()]).start().await;
    let carries = async |way: &str| {
        let started = Instant::now();
        until(way, || one.path("dc3") == way).await;
        started.elapsed()
    };
    carries("relay via dc2").await;

    let both = median(&one, "dc2").await + median(&three, "dc2").await;
    let more = median(&one, "dc3").await.saturating_sub(both);
    row(
        "a call through dc2, above the round trips to and from it, median",
        more,
        ms(5),
    );
    by_two.delay(ms(250), Duration::ZERO);
    row(
        "its round trip rises from 10 to 500 ms: another carries",
        carries("relay via dc4").await,
        ms(1000),
    );
    by_two.delay(ms(5), Duration::ZERO);
    carries("relay via dc2").await;
    two.kill().await;
    drop(by_two);
    row(
        "it is killed: another carries",
        carries("relay via dc4").await,
        ms(1000),
    );
}

/// Restarts: time until calls succeed both ways.
async fn restart() {
    let back = async |one: &TestDatacenter, two: &TestDatacenter| {
        let (there, back) = tokio::join!(answered(one, "dc2"), answered(two, "dc1"));
        there.max(back)
    };
    let (_federation, wan, one, two) = pair().await;
    let one = one.kill().await.start().await;
    row(
        "who dials restarts, the old connection half open: both ways",
        back(&one, &two).await,
        ms(2000),
    );
    let two = two.kill().await.start().await;
    row(
        "the acceptor restarts: both ways",
        back(&one, &two).await,
        ms(2500),
    );
    let plan = two.kill().await;
    // Some dials fail, so that the backoff is at its maximum.
    pass(ms(4000)).await;
    let two = plan.start().await;
    row(
        "the acceptor is back after 4 s: both ways",
        back(&one, &two).await,
        ms(2000),
    );
    wan.blackout(true);
    pass(ms(8300)).await;
    wan.blackout(false);
    row(
        "21 the network is back after 8 s: both ways",
        back(&one, &two).await,
        ms(1000),
    );
}

/// Many gateways in this process, and one hub.
async fn crowd() {
    const COUNT: usize = 64;
    let names: Vec<String> = (0..=COUNT).map(|n| format!("dc{n}")).collect();
    let federation = Federation::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let dir = Dir::new();
    let hub = federation
        .datacenter("dc0")
        .with(|c| c.advertise = vec!["127.0.0.1:1".into()]);
    let hub = hub.with(|c| c.data_dir = Some(dir.0.clone())).start().await;
    let plans = names[1..].iter().map(|name| {
        federation
            .datacenter(name)
            .outbound_only()
            .dials(&[hub.addr()])
    });
    let plans: Vec<Plan> = plans.collect();
    let link = async |plan: &Plan| {
        let datacenter = plan.start().await;
        let started = Instant::now();
        datacenter.linked("dc0").await;
        (datacenter, started.elapsed())
    };

    let before = usage::cpu();
    let (datacenters, mut took): (Vec<TestDatacenter>, Vec<Duration>) =
        futures::future::join_all(plans.iter().map(link))
            .await
            .into_iter()
            .unzip();
    took.sort();
    row(
        "24 64 gateways dial one at once: linked, p99",
        took[COUNT * 99 / 100],
        ms(250),
    );
    println!(
        "24 CPU until then, of all {} gateways with their start: {:.2} s",
        COUNT + 1,
        usage::cpu() - before
    );
    all_linked(&hub, COUNT).await;

    let hub = hub.kill().await.start().await;
    let started = Instant::now();
    all_linked(&hub, COUNT).await;
    row(
        "the hub of 64 datacenters restarts: all are linked",
        started.elapsed(),
        ms(3000),
    );
    drop(datacenters);
}

/// Calls when the only path is cut, and when the gateway at its end is killed.
async fn cut() {
    for killed in [false, true] {
        let (_federation, wan, one, two) = pair().await;
        standby(&one, &two).await;
        let started = Instant::now();
        if killed {
            two.kill().await;
        } else {
            wan.blackout(true);
        }
        send_request(&one.channel(), GET, "dc2", "x")
            .await
            .unwrap_err();
        let (what, goal) = if killed {
            ("killed", ms(3000))
        } else {
            ("cut off", ms(4500))
        };
        row(
            &format!("dc2 is {what}: calls in flight end"),
            started.elapsed(),
            goal,
        );
        one.state("dc2", Some(GatewayState::Unreachable), TEST_TIMEOUT)
            .await;
        let started = Instant::now();
        for _ in 0..20 {
            send_request(&one.channel(), GET, "dc2", "x")
                .await
                .unwrap_err();
        }
        row(
            &format!("dc2 is {what}, and known to be: a call is refused"),
            started.elapsed() / 20,
            ms(5),
        );
    }
}

/// A datacenter is removed from the federation while it is linked.
async fn removal() {
    let federation = Federation::new(&["a", "c"]);
    let read = |name: &str| std::fs::read(federation.dir.0.join(name)).unwrap();
    let authority = Authority::from_pem(
        &read("consul-agent-ca.pem"),
        &read("consul-agent-ca-key.pem"),
    )
    .unwrap();
    let plan = federation.datacenter("a");
    let toy = Arc::default();
    let members = tokio::sync::watch::channel(Members::default()).1;
    let world = Dependencies {
        material: plan.material,
        servers: support::channel(&toy),
        members,
    };
    let extras = Extras {
        authority: Some(Arc::new(authority)),
        shared_state: Some(SharedState::memory()),
        ..Extras::default()
    };
    let a = Gateway::start_with(plan.config, world, extras, CancellationToken::new())
        .await
        .unwrap();
    let c = federation
        .datacenter("c")
        .outbound_only()
        .dials(&[a.local_addr()])
        .start()
        .await;
    c.linked("a").await;
    let knows = || {
        a.statuses()
            .borrow()
            .iter()
            .any(|s| s.record.as_ref().is_some_and(|s| s.datacenter == "c"))
    };
    until("a knows c", knows).await;
    let started = Instant::now();
    a.remove("c".into()).await.unwrap();
    until("c is gone", || !knows()).await;
    row(
        "a datacenter is removed: its links are cut",
        started.elapsed(),
        ms(5000),
    );
    a.stop().await;
}

/// Ten thousand garbage packets per second at the port of dc2.
async fn junk() {
    let (_federation, _wan, one, two) = pair().await;
    let stop = CancellationToken::new();
    let target = two.addr();
    let stopped = stop.clone();
    let junk = tokio::task::spawn_blocking(move || {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let started = Instant::now();
        let mut sent = 0_u32;
        while !stopped.is_cancelled() {
            let mut packet = [0_u8; 1200];
            packet[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
            packet[6..10].copy_from_slice(&sent.to_be_bytes());
            packet[14] = 8;
            let _ = socket.send_to(&packet, target);
            sent += 1;
            if sent.is_multiple_of(100) {
                std::thread::sleep((ms(10) * (sent / 100)).saturating_sub(started.elapsed()));
            }
        }
    });

    let load = Load::start(both(&one, &two), ms(20));
    pass(ms(5000)).await;
    let figures = load.end().await;
    stop.cancel();
    junk.await.unwrap();
    figures.assert_no_failures();
    row(
        "10,000 packets of junk a second, p99",
        figures.percentile(99),
        RTT.mul_f64(1.5),
    );
}

/// Cuts a link that is in use, for 8 to 10 s, so that it heals at different points between dials.
async fn cut_and_heal(scene: &str, caller: &TestDatacenter, callee: &str, wans: &[Wan]) {
    let (mut noticed, mut healed) = (Vec::new(), Vec::new());
    for round in 0..7 {
        pass(ms(5000)).await;
        let started = Instant::now();
        wans.iter().for_each(|wan| wan.blackout(true));
        caller
            .state(callee, Some(GatewayState::Unreachable), TEST_TIMEOUT)
            .await;
        noticed.push(started.elapsed());
        pass(ms(8000 + 300 * round).saturating_sub(started.elapsed())).await;
        wans.iter().for_each(|wan| wan.blackout(false));
        healed.push(answered(caller, callee).await);
    }
    for (what, mut times, goal) in [
        ("a cut is noticed", noticed, ms(1500)),
        ("the network is back: a read succeeds", healed, ms(500)),
    ] {
        times.sort();
        row(&format!("{scene}: {what}, median"), times[3], goal);
        row(&format!("{scene}: {what}, worst"), times[6], goal);
    }
}

/// First calls and outages in a federation of 22 datacenters, whose hub has four gateways.
async fn large() {
    let mut hub = Hub::start(4, RTT).await;
    for (kind, method, callers) in [("read", GET, 0..3), ("write", APPLY, 3..6)] {
        let mut extra = Vec::new();
        for caller in callers {
            let (channel, callee) = (hub.spokes[caller].channel(), SPOKES[caller + 6]);
            let timed = async || {
                let started = Instant::now();
                send_request(&channel, method, callee, "x").await.unwrap();
                started.elapsed()
            };
            extra.push(timed().await.saturating_sub(timed().await));
        }
        extra.sort();
        row(
            &format!("large: first {kind} between spokes 160 ms apart, above a later one, median"),
            extra[1],
            RTT * 2,
        );
    }

    let (one, other) = hub.spokes_apart().unwrap();
    let (channel, callee) = (hub.spokes[one].channel(), SPOKES[other]);
    let load = || {
        Load::start(
            vec![(channel.clone(), "hub"), (channel.clone(), callee)],
            ms(20),
        )
    };
    let reads = load();
    cut_and_heal("large", &hub.spokes[one], "hub", &hub.wans).await;
    reads.end().await;

    for spoke in [one, other] {
        until("two links", || {
            [one, other]
                .iter()
                .all(|at| gateways_of(&hub.spokes[*at]).len() >= 2)
        })
        .await;
        answered(&hub.spokes[one], callee).await;
        let reads = load();
        pass(ms(4000)).await;
        let gateway = gateways_of(&hub.spokes[spoke]).pop_first().unwrap();
        hub.kill(&gateway).await;
        pass(ms(3000)).await;
        row(
            "large: a gateway of the hub is killed: worst",
            worst(&reads.end().await),
            ms(2000),
        );
    }

    let reads = load();
    pass(ms(3000)).await;
    hub.wans.iter().for_each(|wan| wan.block_udp(true));
    pass(ms(4000)).await;
    row(
        "large: UDP dies in mid-session: worst",
        worst(&reads.end().await),
        ms(2500),
    );
    drop(hub);

    let hub = Hub::start(4, RTT).await;
    hub.wans.iter().for_each(|wan| wan.block_udp(true));
    let pairs = hub.spokes[15..18].iter().zip(&SPOKES[18..]);
    let pairs = pairs.map(|(caller, callee)| (caller.channel(), *callee));
    let reads = Load::start(pairs.collect(), ms(20));
    pass(ms(3000)).await;
    row(
        "large: UDP dies at the first read between spokes: worst",
        worst(&reads.end().await),
        ms(4500),
    );
}

async fn measure(on: impl Fn(&str) -> bool) {
    if on("blocked") {
        blocked().await;
    }
    if on("nat") {
        row(
            "a NAT forgets, five times: worst",
            worst(&scenes::nat_forgets(5).await),
            ms(500),
        );
    }
    #[cfg(target_os = "linux")]
    if on("address") {
        row(
            "a new source address, four times: worst",
            worst(&scenes::addresses_change(4).await),
            ms(300),
        );
    }
    if on("blackout") {
        row(
            "nothing passes for 3 s: worst",
            worst(&scenes::blackout().await),
            ms(5000),
        );
    }
    if on("udp") {
        let (figures, noticed) = scenes::udp_dies().await;
        row("UDP dies in mid-session: TCP carries", noticed, ms(2000));
        row("UDP dies in mid-session: worst", worst(&figures), ms(2500));
    }
    if on("satellite") {
        let figures = scenes::satellite(watch_time(20)).await;
        figures.assert_no_failures();
        row(
            "round trip 1 s, 7 % loss, p50",
            figures.percentile(50),
            ms(1050),
        );
        row(
            "round trip 1 s, 7 % loss, p99",
            figures.percentile(99),
            ms(3100),
        );
    }
    if on("loss") {
        for (what, per_thousand, rate, trips) in [
            ("5 % loss at 50 KB/s, p99", 50, 50 << 10, 3.5),
            ("1 % loss at 400 KB/s, p99", 10, 400 << 10, 2.1),
        ] {
            let figures = scenes::loss(per_thousand, rate, ms(8000)).await;
            figures.assert_no_failures();
            row(what, figures.percentile(99), RTT.mul_f64(trips));
        }
    }

    if on("alone") {
        alone().await;
    }
    if on("transfers") {
        let figures = scenes::beside_transfers(ms(8000)).await;
        row(
            "beside transfers of 1 MB, 1 % loss, 50 Mbit/s, p99",
            figures.percentile(99),
            RTT * 4,
        );
    }
    if on("relay") {
        relay().await;
    }
    if on("gateway") {
        let figures = scenes::gateway_killed().await;
        let more = worst(&figures).saturating_sub(figures.percentile(50));
        row(
            "one of two gateways killed: worst, above the median",
            more,
            RTT * 2,
        );
    }
    if on("flapping") {
        let [quiet, beside] = scenes::flapping(11, 3)
            .await
            .map(|figures| figures.percentile(99));
        row(
            "one of 11 datacenters flaps: p99 of the others",
            beside,
            quiet.mul_f64(1.05),
        );
    }
    if on("restart") {
        restart().await;
    }
    if on("crowd") {
        crowd().await;
    }
    if on("cut") {
        cut().await;
    }
    if on("heal") {
        let (_federation, wan, one, _two) = pair().await;
        let reads = Load::start(vec![(one.channel(), "dc2")], ms(20));
        cut_and_heal("two datacenters", &one, "dc2", &[wan]).await;
        reads.end().await;
    }
    if on("removal") {
        removal().await;
    }
    if on("large") {
        large().await;
    }
    if on("junk") {
        junk().await;
    }
}

fn main() {
    let selected: Vec<String> = std::env::args()
        .skip(1)
        .filter(|a| !a.starts_with('-'))
        .collect();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(measure(|name| {
        selected.is_empty() || selected.iter().any(|w| w == name)
    }));
}
