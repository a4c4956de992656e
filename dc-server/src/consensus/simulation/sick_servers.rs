//! Scripted faults of one server, which random ones rarely reach.

use std::time::Duration;

use tempfile::TempDir;
use tokio::time::sleep;

use super::cluster::{Cluster, Member};
use super::faults::{Target, What};
use super::{FOUNDERS, runtime};
use crate::consensus::{Consensus, Standing};

/// Virtual time in which any election ends.
const SETTLE: Duration = Duration::from_secs(15);

fn member(cluster: &Cluster, i: usize) -> Member {
    cluster.history.members()[i].clone().unwrap()
}

/// Asks a server, by its own clock.
async fn ask<T: Send + 'static>(cluster: &Cluster, i: usize, question: fn(&Consensus) -> T) -> T {
    let Member {
        process, consensus, ..
    } = member(cluster, i);
    process
        .spawn(async move { question(&consensus) })
        .await
        .unwrap()
}

async fn write(cluster: &Cluster, i: usize) {
    let Member {
        process, consensus, ..
    } = member(cluster, i);
    let written = process.spawn(async move { consensus.propose(&Default::default()).await });
    tokio::time::timeout(SETTLE, written)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
}

/// A cluster, its leader and its two followers.
async fn found(dir: &TempDir) -> (Cluster, [usize; FOUNDERS]) {
    runtime::seed(1);
    let cluster = Cluster::found(dir.path(), None).await;
    sleep(SETTLE).await;
    let leader = cluster.find(Target::Leader);
    (cluster, [0, 1, 2].map(|n| (leader + n) % FOUNDERS))
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_was_rolled_back_catches_up_and_carries_the_majority() {
    let dir = TempDir::new().unwrap();
    let (mut cluster, [leader, sick, other]) = found(&dir).await;
    cluster.begin(sick, What::RolledBack).await;
    write(&cluster, leader).await;
    sleep(SETTLE).await;
    cluster.roll_back(sick).await;
    assert_ne!(
        ask(&cluster, sick, Consensus::standing).await,
        Standing::Current
    );

    sleep(SETTLE).await;
    assert_eq!(
        ask(&cluster, sick, Consensus::standing).await,
        Standing::Current
    );
    cluster.kill(other);
    write(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_knows_of_its_loss_helps_to_elect_nobody_who_shares_it() {
    let dir = TempDir::new().unwrap();
    let (mut cluster, [leader, sick, other]) = found(&dir).await;
    cluster.begin(sick, What::RolledBack).await;
    cluster.kill(other);
    write(&cluster, leader).await;
    sleep(SETTLE).await;
    cluster.roll_back(sick).await;
    // The leader dies after its first heartbeat, and before it can send the entry again.
    let hears = |it: &Consensus| it.last_contact(it.leadership()) < Duration::MAX;
    while !ask(&cluster, sick, hears).await {
        tokio::time::advance(Duration::from_micros(50)).await;
    }
    let last = |it: &Consensus| it.last_index_of(it.id());
    let acknowledged = ask(&cluster, leader, last).await;
    cluster.kill(leader);
    cluster.end(other, What::Killed).await;
    sleep(SETTLE).await;
    for i in [sick, other] {
        assert_eq!(ask(&cluster, i, Consensus::live_leader).await, None);
        assert!(ask(&cluster, i, last).await < acknowledged);
    }

    cluster.end(leader, What::Killed).await;
    sleep(SETTLE).await;
    write(&cluster, leader).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_has_no_longer_lease_than_its_followers() {
    let dir = TempDir::new().unwrap();
    let (mut cluster, [first, slow, other]) = found(&dir).await;
    cluster.kill(slow);
    cluster.multipliers[slow] = 5;
    cluster.end(slow, What::Killed).await;
    sleep(SETTLE).await;
    let successor = Some(member(&cluster, slow).consensus.id());
    let Member {
        process, consensus, ..
    } = member(&cluster, first);
    process
        .spawn(async move { consensus.transfer_leadership(successor, SETTLE).await })
        .await
        .unwrap()
        .unwrap();
    sleep(Duration::from_millis(200)).await;
    write(&cluster, slow).await;
    assert!(ask(&cluster, slow, Consensus::is_current).await);

    cluster.begin(slow, What::CutOff).await;
    while !ask(&cluster, first, Consensus::is_current).await
        && !ask(&cluster, other, Consensus::is_current).await
    {
        sleep(Duration::from_millis(10)).await;
    }
    assert!(!ask(&cluster, slow, Consensus::is_current).await);
    sleep(SETTLE).await;
    assert_eq!(
        ask(&cluster, slow, Consensus::standing).await,
        Standing::Behind
    );
}
