//! Stale reads at the HTTP port of a server that has lost its leader, but reaches another follower.

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use serde_json::json;

use crate::datacenter::Datacenter;

/// By this age of its data, a node has found that no server is current.
const LONG_WITHOUT_LEADER_MS: u64 = 20_000;

#[test]
#[ignore = "needs root"]
fn stale_reads_stay_with_the_newer_data_while_its_server_answers() {
    causeway_testkit::lab::require();
    // The leader must keep its quorum on a busy machine.
    let settings = json!({"performance": {"raft_multiplier": 3}});
    let mut datacenter = Datacenter::prepare("stale", 3, &settings);
    (0..3).for_each(|i| datacenter.start(i));
    let leader = datacenter.settle(TEST_TIMEOUT);
    let (sick, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let read = || datacenter.ask_within(sick, TEST_TIMEOUT, "GET", "/v1/kv/a?raw&stale", b"");
    let await_value = |value: &str| {
        wait(&format!("the value {value}"), TEST_TIMEOUT, || {
            let text = read()?.text();
            (text == value).then_some(()).ok_or(text)
        });
    };
    let write = |value: &str| {
        wait("a write", TEST_TIMEOUT, || {
            let answer = datacenter.request(leader, "PUT", "/v1/kv/a", value.as_bytes())?;
            (answer.code == 200).then_some(()).ok_or(answer.text())
        });
        await_value(value);
    };

    write("old");
    datacenter.cut(leader, sick);
    datacenter.block_rpc(sick);
    write("new");

    datacenter.part(&[leader], true, true);
    wait(
        "the new value, long after the leader was lost",
        TEST_TIMEOUT,
        || {
            let answer = read()?;
            let (text, age) = (answer.text(), answer.number("x-consul-lastcontact"));
            (text == "new" && age > LONG_WITHOUT_LEADER_MS)
                .then_some(())
                .ok_or(format!("{text}, {age} ms old"))
        },
    );

    datacenter.part(&[other], true, true);
    await_value("old");
}
