//! Models of the operators' commands, which send their requests straight to the product's services.
//! A command ends with its first error, and leaves behind what it has done by then.
//!
//! The rotation takes the steps of `federation rotate tokens`, for replication tokens only.

use std::sync::Arc;

use causeway_proto::access::{Secret, TokenKind};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{self, DeleteRequest, Kind, Link, MoveRequest, Ref, SetRequest, Token};
use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::meta::Meta;
use causeway_proto::operator::SetDrainRequest;
use causeway_proto::operator::operator_client::OperatorClient;
use causeway_proto::query::queries_client::QueriesClient;
use causeway_proto::snapshot::RestoreRequest;
use causeway_proto::snapshot::snapshots_client::SnapshotsClient;
use causeway_proto::{config, kv, query};
use tonic::Status;

use super::disk::{Disk, Item, PREFIX};
use super::lookups::{DNS_TOKEN, SERVICE};
use super::plan::Action;
use super::process::Process;
use super::promises::primary_of;
use super::runtime::{below, pause, uuid};
use super::world::{World, replication_name};
use super::{ADMIN, ALL, Dc, FOUNDER, NAMES};
use crate::access::acl::Credential;

/// The description of the tokens that may be revoked.
pub(super) const USER: &str = "user";
/// Long enough for a follower's retry to reach the clone.
const CLONE_MS: u64 = 300;
const DRAIN_MS: u64 = 12 * 3_600_000;

pub(super) fn as_admin<T>(request: T) -> tonic::Request<T> {
    Meta {
        token: Some(ADMIN.into()),
        ..Meta::default()
    }
    .request(request)
}

fn require(condition: bool, otherwise: &str) -> Result<(), Status> {
    condition
        .then_some(())
        .ok_or_else(|| Status::aborted(otherwise))
}

/// Writes what lookups need.
pub(super) async fn found(world: &World) {
    let server = world.server(FOUNDER);
    let token = Token {
        accessor_id: DNS_TOKEN.into(),
        secret_id: DNS_TOKEN.into(),
        ..Token::default()
    };
    set_token(&server, token, true).await.unwrap();
    set_rule(&server, SERVICE).await.unwrap();
}

pub(super) async fn perform(world: &World, action: Action) {
    world.note(format!("{action:?}"));
    if let Err(status) = Box::pin(attempt(world, action)).await {
        world.note(format!("{action:?} fails: {}", status.message()));
    }
}

async fn attempt(world: &World, action: Action) -> Result<(), Status> {
    let backup = |dc: Dc| world.backups.lock()[dc].clone();
    let replace_disk = |disk: Disk| {
        world.judge.lock().damaged.insert(disk.dc);
        world.start(disk);
    };
    match action {
        Action::Write(dc) => write(world, &world.server(dc)).await?,
        Action::Revoke(dc) => {
            let server = world.server(dc);
            let state = server.state();
            if let Some(token) = state.acl_tokens().find(|token| token.description == USER) {
                delete_token(world, &server, token).await?;
            }
        }
        Action::BackUp(dc) => {
            let server = world.server(dc);
            require(
                server.knows(ADMIN) && !server.primary.awaits_restore(),
                "the server is empty",
            )?;
            world.backups.lock()[dc] = server.disk();
        }
        Action::Restore(dc) => restore(world, dc, &backup(dc)).await?,
        Action::RestoreForeign(dc) => restore(world, dc, &backup((dc + 1) % ALL.len())).await?,
        Action::Rebuild(dc) => replace_disk(backup(dc).rebuilt()),
        Action::Restart(dc) => world.start(world.server(dc).disk()),
        Action::Wipe(dc) => replace_disk(Disk::empty(dc)),
        Action::RollBack(dc) => replace_disk(backup(dc)),
        Action::Duplicate { original, misled } => duplicate(world, original, misled).await?,
        Action::HandOver { at, to } => promote(world, at, to, false).await?,
        Action::Force { at, to } => promote(world, at, to, true).await?,
        Action::Rotate(dc) => rotate(world, dc).await?,
        Action::Drain(dc) => drain(world, dc).await?,
        Action::Partition { dc, from, ms } => world.network.partition(dc, from, ms).await,
    }
    Ok(())
}

async fn set_token(server: &Arc<Process>, token: Token, create: bool) -> Result<(), Status> {
    let item = Some(acl::Item {
        item: Some(acl::item::Item::Token(token)),
    });
    let request = as_admin(SetRequest {
        item,
        create,
        handed_on: false,
    });
    AclClient::new(server.channel())
        .set(request)
        .await
        .map(drop)
}

async fn delete_token(world: &World, server: &Arc<Process>, token: &Token) -> Result<(), Status> {
    world
        .judge
        .lock()
        .deleted
        .insert(Item::token(&token.accessor_id));
    let target = Ref {
        kind: Kind::Token.into(),
        id: token.accessor_id.clone(),
    };
    let request = as_admin(DeleteRequest {
        r#ref: Some(target),
        handed_on: false,
    });
    AclClient::new(server.channel())
        .delete(request)
        .await
        .map(drop)
}

async fn set_rule(server: &Arc<Process>, service: &str) -> Result<(), Status> {
    let failover = Some(config::Failover {
        datacenters: NAMES.map(String::from).into(),
        nearest: false,
    });
    let entry = Some(config::Entry {
        kind: "service-resolver".into(),
        name: service.into(),
        resolver: Some(config::ServiceResolver {
            failover,
            ..Default::default()
        }),
        ..Default::default()
    });
    let request = as_admin(config::ApplyRequest {
        verb: config::Verb::Set.into(),
        entry,
        ..Default::default()
    });
    ConfigClient::new(server.channel())
        .apply(request)
        .await
        .map(drop)
}

pub(super) async fn set_key(server: &Arc<Process>) -> Result<(), Status> {
    let request = as_admin(kv::ApplyRequest {
        verb: kv::Verb::Set.into(),
        key: format!("{PREFIX}{:.8}", uuid()),
        ..Default::default()
    });
    KvClient::new(server.channel())
        .apply(request)
        .await
        .map(drop)
}

/// Adds an item to each replicated list that can be written through this server.
pub(super) async fn write(world: &World, server: &Arc<Process>) -> Result<(), Status> {
    let id = uuid();
    let name = format!("s{id:.8}");
    set_token(
        server,
        Token {
            accessor_id: id,
            description: USER.into(),
            ..Token::default()
        },
        true,
    )
    .await?;
    set_rule(server, &name).await?;
    if world.has_all_lists && server.dc == FOUNDER {
        set_key(server).await?;
    }
    if world.has_all_lists && server.primary.source().is_none() {
        let service = Some(query::ServiceQuery {
            service: SERVICE.into(),
            ..Default::default()
        });
        let query = Some(query::PreparedQuery {
            name,
            service,
            ..Default::default()
        });
        let request = as_admin(query::ApplyRequest {
            verb: query::Verb::Create.into(),
            query,
        });
        QueriesClient::new(server.channel()).apply(request).await?;
    }
    Ok(())
}

async fn restore(world: &World, dc: Dc, backup: &Disk) -> Result<(), Status> {
    let request = as_admin(RestoreRequest {
        id: uuid(),
        bytes: backup.snapshot(),
        last: true,
        ..RestoreRequest::default()
    });
    let mut client = SnapshotsClient::new(world.server(dc).channel());
    let summary = client.restore(request).await?.into_inner().summary;
    let named = summary.unwrap_or_default().tokens_without_secrets;
    let tokens = named.iter().map(|name| Item::token(name));
    world.judge.lock().without_secrets.extend(tokens);
    Ok(())
}

/// Both sides are written to, so that their data differs although their indexes are alike.
async fn duplicate(world: &World, original: Dc, misled: Dc) -> Result<(), Status> {
    let original = world.server(original);
    let clone = world.boot(original.disk(), true);
    let mut written = Ok(());
    for server in [&original, &clone] {
        written = written.and(set_rule(server, &format!("s{:.8}", uuid())).await);
    }
    pause(below(40)).await;
    world.network.mislead(misled, &clone, CLONE_MS).await;
    clone.kill();
    written
}

async fn promote(world: &World, at: Dc, to: Dc, force: bool) -> Result<(), Status> {
    require(
        !force || world.server(to).knows(ADMIN),
        "the operator does not accept the loss of all tokens",
    )?;
    let request = as_admin(MoveRequest {
        to: NAMES[to].into(),
        force,
        accept_loss: force,
        ..MoveRequest::default()
    });
    world.judge.lock().promoting[to] += 1;
    let result = AclClient::new(world.server(at).channel())
        .move_primary(request)
        .await;
    world.judge.lock().promoting[to] -= 1;
    result.map(drop)
}

/// `federation accept -accept-loss`.
pub(super) async fn accept(server: &Arc<Process>) -> Result<(), Status> {
    let request = as_admin(MoveRequest {
        accept_source: true,
        accept_loss: true,
        ..MoveRequest::default()
    });
    AclClient::new(server.channel())
        .move_primary(request)
        .await
        .map(drop)
}

pub(super) async fn create_replication_token(
    server: &Arc<Process>,
    dc: Dc,
    accessor_id: String,
    secret_id: String,
) -> Result<(), Status> {
    let description = replication_name(dc);
    let policies = vec![Link {
        id: String::new(),
        name: description.clone(),
    }];
    set_token(
        server,
        Token {
            accessor_id,
            secret_id,
            description,
            policies,
            ..Token::default()
        },
        true,
    )
    .await
}

async fn rotate(world: &World, dc: Dc) -> Result<(), Status> {
    let at = primary_of(&world.server(dc).state());
    let (old, new, successor) = (world.replication_secret(dc), uuid(), uuid());
    let token = world.server(at).state().acl_by_secret(&old).cloned();
    let token = token.ok_or_else(|| Status::aborted("the primary lacks the old token"))?;
    let description = format!("{}, replaced by {successor}", replication_name(dc));
    set_token(
        &world.server(at),
        Token {
            description,
            ..Token::clone(&token)
        },
        false,
    )
    .await?;
    create_replication_token(&world.server(at), dc, successor, new.clone()).await?;

    pause(10).await;
    require(
        world.network.reaches(at, dc),
        "the datacenter is unreachable",
    )?;
    Box::pin(world.server(dc).acls().resolve(Credential::Secret(&new))).await?;
    require(
        world.replication_secret(dc) == old,
        "another rotation came first",
    )?;
    world.settings[dc].tokens.set(TokenKind::Replication, &new);
    world.judge.lock().in_use[dc].clone_from(&new);
    world.note(format!("  {} uses its new token", NAMES[dc]));

    pause(10).await;
    if world.network.reaches(at, FOUNDER) {
        let configured = &world.settings[FOUNDER].initial_tokens;
        let mut tokens = Vec::clone(&configured.load());
        tokens[dc].secret = Secret(new);
        configured.store(Arc::new(tokens));
    }
    delete_token(world, &world.server(at), &token).await?;
    world.judge.lock().replaced.push(old);
    Ok(())
}

/// Tells every datacenter that the drained one reaches.
async fn drain(world: &World, drained: Dc) -> Result<(), Status> {
    for dc in ALL
        .into_iter()
        .filter(|dc| world.network.reaches(drained, *dc))
    {
        let drain = Some(config::Drain {
            datacenter: NAMES[drained].into(),
            remaining_ms: DRAIN_MS,
            ..Default::default()
        });
        OperatorClient::new(world.server(dc).channel())
            .set_drain(as_admin(SetDrainRequest { drain, now_ms: 0 }))
            .await?;
        world.judge.lock().drained[dc].insert(drained);
    }
    Ok(())
}
