//! Chosen runs of the simulation, most of them with so short a window that few seeds hit it.

use std::ops::Range;

use causeway_proto::acl::MoveRequest;
use causeway_proto::acl::acl_client::AclClient;

use super::disk::Item;
use super::operator::{USER, as_admin, perform};
use super::plan::Action::{
    self, Duplicate, Force, HandOver, Partition, Rebuild, Restore, RestoreForeign, Revoke,
    RollBack, Rotate, Wipe, Write,
};
use super::plan::Step;
use super::promises::primary_of;
use super::runtime::pause;
use super::world::World;
use super::{BRANCH, Dc, FOUNDED, FOUNDER, NAMES, STANDBY, run};
use crate::access::acl::Credential;

/// Runs the actions once for each of these times, in milliseconds.
fn sweep<const N: usize>(
    seed: u64,
    times: Range<u64>,
    actions: impl Fn(u64) -> [(u64, Action); N],
) {
    for time in times {
        let steps = actions(time).map(|(at_ms, action)| Step { at_ms, action });
        run(seed, &steps).unwrap_or_else(|failure| panic!("at {time} ms: {failure}"));
    }
}

#[test]
fn a_restore_overwrites_no_revocation_that_is_still_in_the_log() {
    sweep(1, 120..126, |time| {
        [(100, Rotate(FOUNDER)), (time, Restore(FOUNDER))]
    });
}

#[test]
fn a_primary_that_forgot_its_promotion_by_force_does_not_take_over_again() {
    sweep(335, 422..428, |time| {
        [
            (69, Write(STANDBY)),
            (
                345,
                Force {
                    at: BRANCH,
                    to: STANDBY,
                },
            ),
            (
                time,
                Partition {
                    dc: FOUNDER,
                    from: None,
                    ms: 265,
                },
            ),
            (451, RollBack(STANDBY)),
            (482, Write(STANDBY)),
            (635, Wipe(BRANCH)),
        ]
    });
}

#[test]
fn a_new_primary_refuses_a_foreign_snapshot_before_its_first_replica_reads() {
    sweep(7740, 632..635, |time| {
        [
            (283, Revoke(FOUNDER)),
            (
                476,
                HandOver {
                    at: BRANCH,
                    to: STANDBY,
                },
            ),
            (time, RestoreForeign(STANDBY)),
        ]
    });
}

#[test]
fn a_clone_of_the_primary_removes_nothing() {
    for seed in 0..5 {
        sweep(seed, 100..101, |time| {
            [(
                time,
                Duplicate {
                    original: FOUNDER,
                    misled: BRANCH,
                },
            )]
        });
    }
}

#[test]
fn a_restore_overwrites_no_revocation_that_its_datacenter_is_replicating() {
    for seed in 1..4 {
        sweep(seed, 105..125, |time| {
            [(100, Revoke(STANDBY)), (time, Restore(STANDBY))]
        });
    }
}

#[test]
fn replicas_do_not_follow_a_restore_from_before_the_handover() {
    for seed in 1..4 {
        sweep(seed, 100..110, |time| {
            [
                (
                    60,
                    HandOver {
                        at: FOUNDER,
                        to: STANDBY,
                    },
                ),
                (time + 90, Write(STANDBY)),
                (time + 175, Rebuild(STANDBY)),
            ]
        });
    }
}

/// Promotes by force without accepting a loss, and returns whether that is refused for one.
async fn promotion_would_lose(world: &World, at: Dc, to: Dc) -> bool {
    let request = as_admin(MoveRequest {
        to: NAMES[to].into(),
        force: true,
        ..MoveRequest::default()
    });
    let mut client = AclClient::new(world.server(at).channel());
    let reply = client.move_primary(request).await.unwrap().into_inner();
    let is_refused = reply.primary_record.is_none();
    assert!(!is_refused || !reply.differences.is_empty(), "{reply:?}");
    is_refused
}

/// Hands the role to the standby, revokes a token there, and rebuilds it from a snapshot that is older
/// than both. Returns the secret of that token.
async fn forget_a_handover(world: &World) -> String {
    let state = world.server(FOUNDER).state();
    let token = state.acl_tokens().find(|it| it.description == USER);
    let secret = token.unwrap().secret_id.clone();
    let handover = HandOver {
        at: FOUNDER,
        to: STANDBY,
    };
    for action in [handover, Revoke(STANDBY), Rebuild(STANDBY)] {
        pause(5000).await;
        perform(world, action).await;
    }
    pause(5000).await;
    assert!(world.server(STANDBY).knows(&secret));
    assert!(!world.server(BRANCH).knows(&secret));
    secret
}

#[test]
fn a_primary_that_has_forgotten_its_promotion_revives_no_token_in_other_datacenters() {
    let scenario = async |world: &World| {
        let secret = forget_a_handover(world).await;
        for dc in [FOUNDER, BRANCH] {
            let server = world.server(dc);
            let credential = Credential::new(Some(&secret), false);
            let result = server.acls().resolve(credential).await;
            assert!(result.is_err(), "the revoked token works again");
        }
    };
    World::run(1, false, FOUNDED[0].clone(), scenario).unwrap();
}

/// A branch gets the secrets only with the handover, so its earlier snapshots lack them.
#[test]
fn a_restore_names_the_revived_tokens_that_cannot_be_replicated() {
    for to in [BRANCH, STANDBY] {
        let scenario = async |world: &World| {
            let state = world.server(FOUNDER).state();
            let token = state
                .acl_tokens()
                .find(|it| it.description == USER)
                .unwrap();
            for action in [HandOver { at: FOUNDER, to }, Revoke(to), Restore(to)] {
                pause(5000).await;
                perform(world, action).await;
            }
            pause(5000).await;

            let (item, founder) = (Item::token(&token.accessor_id), world.server(FOUNDER));
            assert_eq!(founder.items().contains(&item), to == STANDBY);
            let named = Vec::from_iter(world.judge.lock().without_secrets.clone());
            assert_eq!(named, Vec::from_iter((to == BRANCH).then_some(item)));
            let credential = Credential::new(Some(&token.secret_id), false);
            assert!(founder.acls().resolve(credential).await.is_ok());
        };
        World::run(1, false, FOUNDED[0].clone(), scenario).unwrap();
    }
}

#[test]
fn the_old_data_of_a_primary_that_has_forgotten_its_promotion_is_no_loss() {
    let scenario = async |world: &World| {
        forget_a_handover(world).await;
        assert!(promotion_would_lose(world, FOUNDER, STANDBY).await);
        assert!(!promotion_would_lose(world, FOUNDER, FOUNDER).await);
    };
    World::run(1, false, FOUNDED[0].clone(), scenario).unwrap();
}

#[test]
fn the_new_writes_of_a_founder_that_has_forgotten_its_return_are_a_loss() {
    let scenario = async |world: &World| {
        let [away, back] =
            [(FOUNDER, STANDBY), (STANDBY, FOUNDER)].map(|(at, to)| HandOver { at, to });
        for action in [away, back, Rebuild(FOUNDER), Write(FOUNDER)] {
            pause(5000).await;
            perform(world, action).await;
        }
        pause(5000).await;
        assert!(world.server(FOUNDER).items().len() > world.server(STANDBY).items().len());
        assert!(promotion_would_lose(world, STANDBY, STANDBY).await);
    };
    World::run(1, false, FOUNDED[0].clone(), scenario).unwrap();
}

#[test]
fn a_datacenter_that_refused_a_promotion_is_no_longer_reported_soon_after_it_follows() {
    let within = async |seconds: u64, condition: &dyn Fn() -> bool| {
        for _ in 0..10 * seconds {
            pause(100).await;
            if condition() {
                return true;
            }
        }
        false
    };
    let scenario = async |world: &World| {
        let is_reported = || world.server(STANDBY).primary.dissent().is_some();
        let cut = Partition {
            dc: FOUNDER,
            from: None,
            ms: 5000,
        };
        let promote = async {
            // An empty branch cannot verify the promotion, and learns of it from the old primary.
            perform(world, Wipe(BRANCH)).await;
            perform(
                world,
                Force {
                    at: STANDBY,
                    to: STANDBY,
                },
            )
            .await;
            assert!(within(2, &is_reported).await);
        };
        futures::future::join(perform(world, cut), promote).await;
        assert!(within(10, &|| primary_of(&world.server(BRANCH).state()) == STANDBY).await);
        assert!(within(6, &|| !is_reported()).await);
    };
    World::run(1, false, FOUNDED[0].clone(), scenario).unwrap();
}

#[test]
fn a_datacenter_that_is_wiped_during_its_promotion_by_force_does_not_take_over() {
    for seed in [1, 2, 3, 2551] {
        sweep(seed, 100..115, |time| {
            [
                (50, Restore(FOUNDER)),
                (76, Restore(FOUNDER)),
                (
                    86,
                    Force {
                        at: FOUNDER,
                        to: STANDBY,
                    },
                ),
                (time, Wipe(STANDBY)),
            ]
        });
    }
}

#[test]
fn an_emptied_primary_lists_only_the_writes_of_users_as_dropped() {
    let scenario = async |world: &World| {
        let cut = Partition {
            dc: FOUNDER,
            from: None,
            ms: 10_000,
        };
        let promote = Force {
            at: STANDBY,
            to: STANDBY,
        };
        let meanwhile = async {
            for action in [Wipe(FOUNDER), Write(FOUNDER), promote] {
                pause(2000).await;
                perform(world, action).await;
            }
        };
        futures::future::join(perform(world, cut), meanwhile).await;
        pause(20_000).await;

        let state = world.server(FOUNDER).state();
        let dropped = &state.promoted().unwrap().dropped;
        let kinds = Vec::from_iter(dropped.iter().map(|item| item.kind.as_str()));
        assert_eq!(kinds, ["token", "config entry"], "{dropped:?}");
        assert!(dropped[0].name.ends_with(USER), "{dropped:?}");
    };
    World::run(1, false, FOUNDED[0].clone(), scenario).unwrap();
}
