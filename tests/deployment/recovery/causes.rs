//! An outage is one row of `causeway health`, and the command that it advises ends it.

use causeway_testkit::deployment::{Deployment, Machine, printed};

use super::world::{World, contains, until};

const TERMINAL_COLUMNS: usize = 120;

/// Waits until the only finding has all these words. Returns the commands in its advice.
fn await_one_cause(world: &World, at: &str, words: &[&str]) -> Vec<String> {
    let text = until("one cause", || {
        let text = printed(&world.server(at).cli_as(&world.admin, &["health"]));
        words.iter().try_for_each(|word| contains(&text, word))?;
        let rows = text.lines().filter(|line| {
            matches!(
                line.split_whitespace().nth(1),
                Some("failure" | "warning" | "unknown")
            )
        });
        if rows.count() == 1 {
            Ok(text)
        } else {
            Err(text)
        }
    });
    println!("{text}");
    let lines: usize = text
        .lines()
        .map(|line| line.len().div_ceil(TERMINAL_COLUMNS).max(1))
        .sum();
    assert!(lines <= 15, "{text}");
    text.split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

fn follow(world: &World, at: &str, commands: &[String]) {
    let last = commands.last().unwrap();
    until(last, || world.run(at, last));
}

#[test]
fn a_lost_majority_and_a_dead_primary_are_one_row_each() {
    let mut world = World::create(Deployment::on_loopback("causes", &[3, 1, 1]));
    world
        .run("dc3", "rm dc3/keys.json; causeway reload")
        .unwrap();
    let servers = world.deployment.servers("dc1");
    servers[1..].iter().copied().for_each(Machine::kill);
    await_one_cause(
        &world,
        "dc3",
        &[
            "Start dc1-server-2 and dc1-server-3",
            "peers.json",
            "replication in dc2, dc3",
        ],
    );

    servers[0].kill();
    let advised = await_one_cause(
        &world,
        "dc3",
        &[
            "dc1 is unreachable",
            "promote -force dc2",
            "replication in dc2, dc3",
        ],
    );
    follow(&world, "dc2", &advised);
    world.primary = "dc2";
    follow(
        &world,
        "dc2",
        &await_one_cause(&world, "dc3", &["remove dc1"]),
    );
    until("a good verdict", || world.run("dc3", "causeway health"));
}

#[test]
fn an_empty_datacenter_fails_until_it_is_accepted_whatever_its_role() {
    let world = World::start("empty-roles");
    world.run("dc3", "rm dc3/keys.json").unwrap();
    until("the primary to know the data of dc3", || {
        let shown = world.run(
            "dc1",
            "rm -f all.snap; causeway snapshot save all.snap; causeway snapshot decode all.snap",
        )?;
        contains(&shown, "foundings/dc3")
    });
    world.lose_disks("dc3");
    world.server("dc3").start();
    follow(
        &world,
        "dc3",
        &await_one_cause(&world, "dc1", &["dc3 started empty"]),
    );
    until("a good verdict", || world.run("dc3", "causeway health"));

    world.lose_disks("dc1");
    world.server("dc1").start();
    follow(
        &world,
        "dc2",
        &await_one_cause(
            &world,
            "dc3",
            &[
                "dc1 has lost data",
                "acl-replication, config-replication, hold, query-replication in dc2, dc3",
            ],
        ),
    );
    follow(
        &world,
        "dc1",
        &await_one_cause(&world, "dc3", &["dc1 started empty"]),
    );
    until("a good verdict", || world.run("dc3", "causeway health"));
}

#[test]
fn the_standby_replaces_a_primary_that_was_rolled_back() {
    let world = World::start("rolled-back");
    let primary = world.server("dc1");
    primary.signal("STOP");
    primary.shell("cp -a dc1/data old").unwrap();
    primary.signal("CONT");
    let token = world.deployment.create_token("");
    world.await_replication();
    primary.kill();
    primary.shell("rm -r dc1/data; mv old dc1/data").unwrap();
    primary.start();
    let advised = await_one_cause(&world, "dc3", &["dc1 has lost data"]).concat();
    // Nothing tells a token that the rollback lost from one that was revoked after it, so the operator decides.
    contains(
        &world.run("dc2", &advised).unwrap_err(),
        "If dc2 has the latest copy",
    )
    .unwrap();
    follow(
        &world,
        "dc2",
        &[advised.replace("-force", "-force -accept-loss")],
    );
    until("the token", || {
        primary.get("/v1/acl/token/self", &token.secret).ok()
    });
}
