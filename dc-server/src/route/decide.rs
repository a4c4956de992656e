//! Decides who answers a call, from its method, its metadata and this server's state.
//!
//! This module is sans-I/O and has no state. The router calls [`decide`] before each attempt; the
//! [parent module](super) describes the whole path of a call. The first rule that applies wins:
//!
//! 1. A call that has made too many hops is refused.
//! 2. A call among servers is answered here, even while this server drains. With TLS, it is refused
//!    unless a server of this datacenter or this process sent it.
//! 3. A call that only gateways serve is refused, except `doctor`'s, which goes to a gateway.
//! 4. A draining server refuses everything else.
//! 5. A call for another datacenter goes there, unless it came from a gateway or from another
//!    datacenter, or its method does not cross datacenters.
//! 6. Requests for the list of datacenters and for the renewal of a gateway's certificate go to a
//!    gateway. Our own gateways are refused the list, since they serve it themselves.
//! 7. Local methods, streams and `stale` reads are answered here without a proof. The exception is
//!    a consistent read of the Raft configuration. A `stale` drain is accepted here as well. A server
//!    without data passes such reads to the leader, or sends their callers to another server. It
//!    does the same with the local methods that depend on the exports.
//! 8. Everything else needs the leader. The call is answered here if this server leads, forwarded
//!    if another one does, and held if no leader is known.
//!
//! | Call at the leader | [`Proof`] |
//! |---|---|
//! | write | none, since committing it proves leadership |
//! | default read | a valid lease |
//! | consistent read | a confirmation by a quorum |

use std::time::Duration;

use causeway_proto::meta::{Consistency, MAX_HOPS, Meta};
use causeway_proto::method::{EXAMINE, EXPORTS, Kind, LIST_DATACENTERS, Method, RENEW, SET_DRAIN};
use causeway_proto::peer::{Peer, Role};
use causeway_proto::rejection::{NO_PATH, Reason};

use crate::consensus::Leadership;

/// It begins with the words that Consul has for such a server.
const NO_DATA: &str = "No cluster leader has sent this server the data of its datacenter yet";
const RAFT_CONFIGURATION: &str = "/causeway.status.v1.Status/RaftConfiguration";

/// The sender of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// This process.
    Inside,
    /// A server of this datacenter, proven by its certificate.
    Server,
    /// A gateway of this datacenter, which may forward a call of another one. Proven by its
    /// certificate. A gateway in this process instead presents the certificate of the calling
    /// gateway; no listener of this datacenter accepts that.
    Gateway,
    /// Anyone else.
    Other,
}

impl Caller {
    /// Classifies a peer as the listener describes it.
    pub fn of(peer: Option<&Peer>, datacenter: &str) -> Self {
        match peer {
            Some(peer) if peer.addr.is_none() && peer.verified => Self::Inside,
            Some(peer) if peer.verified && peer.has_role(Role::Server, datacenter) => Self::Server,
            Some(peer)
                if peer.verified && peer.identities.iter().any(|i| i.role == Role::Gateway) =>
            {
                Self::Gateway
            }
            _ => Self::Other,
        }
    }
}

/// The state of this server on which routes depend.
#[derive(Debug, Clone, Copy)]
pub struct ServerState<'a> {
    /// Own datacenter.
    pub datacenter: &'a str,
    /// The current leader.
    pub leadership: Leadership,
    /// Whether it has ever had the data of its datacenter.
    pub has_data: bool,
    /// Whether it is shutting down.
    pub draining: bool,
    /// Whether the LAN RPC uses TLS, so that servers can prove their role.
    pub tls: bool,
}

/// The proof that a read needs before this server may answer it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// Nothing.
    None,
    /// Leadership, by a valid lease.
    Lease,
    /// Leadership, confirmed by a quorum now (ReadIndex).
    Quorum,
}

/// The destination of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// This server.
    Here(Proof),
    /// The leader, another server with this Raft ID.
    Leader(u64),
    /// The leader, as soon as one is elected.
    Hold,
    /// Another datacenter.
    Away(String),
    /// A gateway of this datacenter, about itself.
    Gateway,
    /// Nobody: refused with this reason and text.
    Refuse(Reason, &'static str),
}

/// Decides who answers a call.
pub fn decide(method: &Method, meta: &Meta, caller: Caller, here: &ServerState<'_>) -> Route {
    if meta.hops > MAX_HOPS {
        return Route::Refuse(Reason::Unreachable, "forwarding loop: too many hops");
    }

    match method.kind {
        // Raft calls go on while a server drains: it needs them to transfer leadership.
        Kind::Servers if !here.tls || matches!(caller, Caller::Server | Caller::Inside) => {
            return Route::Here(Proof::None);
        }
        Kind::Servers => {
            return Route::Refuse(
                Reason::Denied,
                "only servers of this datacenter may call this",
            );
        }
        Kind::Gateways if method.path == EXAMINE && caller != Caller::Gateway => {
            return Route::Gateway;
        }
        Kind::Gateways => return Route::Refuse(Reason::Invalid, "only gateways serve this call"),
        Kind::Read | Kind::Write | Kind::Stream | Kind::Local => {}
    }

    if here.draining {
        return Route::Refuse(
            Reason::Draining,
            "this server is shutting down; use another server",
        );
    }

    if let Some(target) = meta.datacenter.as_deref()
        && target != here.datacenter
    {
        // A datacenter's call is not forwarded to a third one.
        if caller == Caller::Gateway || meta.from.is_some() {
            return Route::Refuse(Reason::NoPath, NO_PATH);
        }
        if !method.is_cross_datacenter {
            return Route::Refuse(Reason::Invalid, "this call does not cross datacenters");
        }
        return Route::Away(target.to_owned());
    }

    match method.path {
        // Forwarding this to a gateway would be a loop: our gateways answer it themselves.
        LIST_DATACENTERS if caller == Caller::Gateway && meta.from.is_none() => {
            return Route::Refuse(Reason::Invalid, "only gateways serve this call");
        }
        RENEW | LIST_DATACENTERS => return Route::Gateway,
        _ => {}
    }

    // A server without data lacks the stored exports too, and its files may differ from them.
    if !here.has_data && method.kind == Kind::Local {
        let needs_exports = method.path == EXPORTS || meta.from.is_some();
        match here.leadership {
            Leadership::There(leader) if needs_exports => return Route::Leader(leader),
            Leadership::Here(_) if method.path == EXPORTS => return Route::Hold,
            _ if method.path == EXPORTS => return Route::Refuse(Reason::Draining, NO_DATA),
            _ => {}
        }
    }

    let proof = match (method.kind, meta.consistency) {
        // Servers probe each other with this method, and need each one's own answer. Clients ask
        // for the leader's.
        (Kind::Local, Consistency::Consistent) if method.path == RAFT_CONFIGURATION => {
            Proof::Quorum
        }
        (Kind::Stream, _) | (Kind::Read, Consistency::Stale) if !here.has_data => {
            match here.leadership {
                Leadership::Here(_) => return Route::Hold,
                Leadership::There(_) if method.kind == Kind::Read => Proof::Lease,
                _ => return Route::Refuse(Reason::Draining, NO_DATA),
            }
        }
        (Kind::Local | Kind::Stream, _) | (Kind::Read, Consistency::Stale) => {
            return Route::Here(Proof::None);
        }
        (Kind::Write, Consistency::Stale) if method.path == SET_DRAIN => {
            return Route::Here(Proof::None);
        }
        // Committing the write proves leadership.
        (Kind::Write, _) => Proof::None,
        (_, Consistency::Consistent) => Proof::Quorum,
        _ => Proof::Lease,
    };
    match here.leadership {
        Leadership::Here(_) => Route::Here(proof),
        Leadership::There(leader) => Route::Leader(leader),
        Leadership::Unknown => Route::Hold,
    }
}

/// Whether a call is a stream or a blocking query.
pub fn is_long(method: &Method, meta: &Meta) -> bool {
    method.kind == Kind::Stream || is_blocking_query(method, meta)
}

/// Whether a call is a blocking query.
fn is_blocking_query(method: &Method, meta: &Meta) -> bool {
    (method.kind == Kind::Read || method.path == LIST_DATACENTERS) && meta.min_index > 0
}

/// Timeout of `doctor`'s call, which waits for peers that do not respond.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(30);

/// Default timeout of a call, which a blocking query has in addition to its wait.
pub const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout until the response begins: the one that the caller requested, up to a limit.
///
/// The limit of a blocking query is its longest wait plus [`DEFAULT_CALL_TIMEOUT`]. That of
/// `doctor`'s call is 30 s, and that of any other call is `max_call_timeout`.
pub fn deadline(
    method: &Method,
    meta: &Meta,
    requested: Option<Duration>,
    max_call_timeout: Duration,
) -> Duration {
    let limit = match method.path {
        EXAMINE => EXAMINE_TIMEOUT,
        causeway_proto::method::RESTORE => {
            causeway_proto::method::RESTORE_TIMEOUT.max(max_call_timeout)
        }
        _ if is_blocking_query(method, meta) => meta.wait_time(1.0) + DEFAULT_CALL_TIMEOUT,
        _ => max_call_timeout,
    };
    requested.map_or(limit, |requested| requested.min(limit))
}

/// Whether a call without a response may be retried: a write only with an idempotency key, since it
/// may have been applied.
pub fn may_repeat(method: &Method, meta: &Meta) -> bool {
    method.kind != Kind::Write || meta.idempotency_key.is_some()
}

#[cfg(test)]
mod tests {
    use causeway_proto::method::{TABLE, find};
    use causeway_proto::peer::Identity;

    use super::*;

    const HERE: ServerState<'static> = ServerState {
        has_data: true,
        datacenter: "dc1",
        leadership: Leadership::Here(3),
        draining: false,
        tls: true,
    };

    fn route_of(path: &str, meta: &Meta, caller: Caller, here: &ServerState<'_>) -> Route {
        decide(find(path).unwrap(), meta, caller, here)
    }

    const GET: &str = "/causeway.kv.v1.Kv/Get";
    const PUT: &str = "/causeway.kv.v1.Kv/Apply";
    const WATCH: &str = "/causeway.view.v1.Views/Subscribe";
    const APPEND: &str = "/causeway.raft.v1.Raft/Append";
    const LEADER: &str = "/causeway.status.v1.Status/Leader";

    fn with(consistency: Consistency) -> Meta {
        Meta {
            consistency,
            ..Meta::default()
        }
    }

    #[test]
    fn who_leads_answers() {
        let there = ServerState {
            leadership: Leadership::There(7),
            ..HERE
        };
        let nobody = ServerState {
            leadership: Leadership::Unknown,
            ..HERE
        };
        let table = [
            (
                GET,
                Consistency::Default,
                Route::Here(Proof::Lease),
                Route::Leader(7),
                Route::Hold,
            ),
            (
                GET,
                Consistency::Consistent,
                Route::Here(Proof::Quorum),
                Route::Leader(7),
                Route::Hold,
            ),
            (
                RAFT_CONFIGURATION,
                Consistency::Consistent,
                Route::Here(Proof::Quorum),
                Route::Leader(7),
                Route::Hold,
            ),
            (
                RAFT_CONFIGURATION,
                Consistency::Default,
                Route::Here(Proof::None),
                Route::Here(Proof::None),
                Route::Here(Proof::None),
            ),
            (
                PUT,
                Consistency::Default,
                Route::Here(Proof::None),
                Route::Leader(7),
                Route::Hold,
            ),
            (
                PUT,
                Consistency::Stale,
                Route::Here(Proof::None),
                Route::Leader(7),
                Route::Hold,
            ),
        ];

        for (path, consistency, leading, following, leaderless) in table {
            let meta = with(consistency);
            assert_eq!(
                route_of(path, &meta, Caller::Other, &HERE),
                leading,
                "{path} {consistency:?}"
            );
            assert_eq!(
                route_of(path, &meta, Caller::Other, &there),
                following,
                "{path} {consistency:?}"
            );
            assert_eq!(
                route_of(path, &meta, Caller::Other, &nobody),
                leaderless,
                "{path} {consistency:?}"
            );
        }

        for (path, consistency) in [
            (GET, Consistency::Stale),
            (WATCH, Consistency::Default),
            (WATCH, Consistency::Consistent),
            (LEADER, Consistency::Default),
        ] {
            for here in [HERE, there, nobody] {
                assert_eq!(
                    route_of(path, &with(consistency), Caller::Other, &here),
                    Route::Here(Proof::None),
                    "{path}"
                );
            }
        }
    }

    #[test]
    fn a_default_read_is_never_answered_without_proof() {
        for row in TABLE.iter().filter(|row| row.kind == Kind::Read) {
            for consistency in [Consistency::Default, Consistency::Consistent] {
                for leadership in [
                    Leadership::Here(1),
                    Leadership::There(2),
                    Leadership::Unknown,
                ] {
                    let route = decide(
                        row,
                        &with(consistency),
                        Caller::Other,
                        &ServerState { leadership, ..HERE },
                    );
                    assert_ne!(route, Route::Here(Proof::None), "{}", row.path);
                }
            }
        }
    }

    #[test]
    fn other_datacenters() {
        let away = Meta {
            datacenter: Some("dc2".into()),
            ..Meta::default()
        };
        let own = Meta {
            datacenter: Some("dc1".into()),
            ..Meta::default()
        };
        assert_eq!(
            route_of(GET, &away, Caller::Other, &HERE),
            Route::Away("dc2".into())
        );
        assert_eq!(
            route_of(GET, &own, Caller::Other, &HERE),
            Route::Here(Proof::Lease)
        );
        assert!(matches!(
            route_of(GET, &away, Caller::Gateway, &HERE),
            Route::Refuse(Reason::NoPath, _)
        ));
        assert_eq!(
            route_of(GET, &own, Caller::Gateway, &HERE),
            Route::Here(Proof::Lease)
        );
        assert!(matches!(
            route_of(
                "/causeway.status.v1.Status/Stats",
                &away,
                Caller::Other,
                &HERE
            ),
            Route::Refuse(..)
        ));
        for row in TABLE {
            let route = decide(row, &away, Caller::Other, &HERE);
            assert_eq!(
                matches!(route, Route::Away(_)),
                row.is_cross_datacenter,
                "{}",
                row.path
            );
        }
    }

    #[test]
    fn the_directory_is_a_gateways() {
        let meta = Meta::default();
        assert_eq!(
            route_of(LIST_DATACENTERS, &meta, Caller::Other, &HERE),
            Route::Gateway
        );
        assert!(
            matches!(
                route_of(LIST_DATACENTERS, &meta, Caller::Gateway, &HERE),
                Route::Refuse(..)
            ),
            "or it would go in circles"
        );
        let theirs = Meta {
            datacenter: Some("dc1".into()),
            from: Some("dc2".into()),
            ..Meta::default()
        };
        assert_eq!(
            route_of(LIST_DATACENTERS, &theirs, Caller::Gateway, &HERE),
            Route::Gateway,
            "another datacenter asks"
        );
        // Only some gateways have the key, and another one may have taken the call.
        for caller in [Caller::Other, Caller::Gateway] {
            assert_eq!(route_of(RENEW, &meta, caller, &HERE), Route::Gateway);
        }
    }

    #[test]
    fn raft_is_for_servers() {
        let meta = Meta::default();
        for caller in [Caller::Gateway, Caller::Other] {
            assert!(
                matches!(
                    route_of(APPEND, &meta, caller, &HERE),
                    Route::Refuse(Reason::Denied, _)
                ),
                "{caller:?}"
            );
        }
        let clear = ServerState { tls: false, ..HERE };
        let draining = ServerState {
            draining: true,
            ..HERE
        };
        assert_eq!(
            route_of(APPEND, &meta, Caller::Server, &HERE),
            Route::Here(Proof::None)
        );
        assert_eq!(
            route_of(APPEND, &meta, Caller::Other, &clear),
            Route::Here(Proof::None)
        );
        assert_eq!(
            route_of(APPEND, &meta, Caller::Server, &draining),
            Route::Here(Proof::None)
        );
        assert!(matches!(
            route_of(GET, &meta, Caller::Server, &draining),
            Route::Refuse(Reason::Draining, _)
        ));
    }

    #[test]
    fn circles_end() {
        let meta = Meta {
            hops: MAX_HOPS + 1,
            ..Meta::default()
        };
        assert!(matches!(
            route_of(GET, &meta, Caller::Other, &HERE),
            Route::Refuse(..)
        ));
    }

    #[test]
    fn callers() {
        let id = |role, dc: &str| Identity {
            role,
            datacenter: dc.into(),
            domain: "consul".into(),
        };
        let peer = |identities, verified| Peer {
            addr: Some("10.0.0.1:1".parse().unwrap()),
            identities,
            verified,
        };
        let caller_of = |p: &Peer| Caller::of(Some(p), "dc1");
        assert_eq!(
            caller_of(&peer(vec![id(Role::Server, "dc1")], true)),
            Caller::Server
        );
        assert_eq!(
            caller_of(&peer(vec![id(Role::Server, "dc2")], true)),
            Caller::Other
        );
        assert_eq!(
            caller_of(&peer(vec![id(Role::Server, "dc1")], false)),
            Caller::Other
        );
        for dc in ["dc1", "dc2"] {
            assert_eq!(
                caller_of(&peer(vec![id(Role::Gateway, dc)], true)),
                Caller::Gateway
            );
            assert_eq!(
                caller_of(&peer(vec![id(Role::Gateway, dc)], false)),
                Caller::Other
            );
        }
        assert_eq!(
            caller_of(&peer(vec![id(Role::Agent, "dc1")], true)),
            Caller::Other
        );
        assert_eq!(caller_of(&Peer::in_process()), Caller::Inside);
        assert_eq!(Caller::of(None, "dc1"), Caller::Other);
    }

    #[test]
    fn deadlines() {
        let get = find(GET).unwrap();
        let s = Duration::from_secs;
        assert_eq!(
            deadline(get, &Meta::default(), None, DEFAULT_CALL_TIMEOUT),
            s(10)
        );
        assert_eq!(
            deadline(get, &Meta::default(), Some(s(3)), DEFAULT_CALL_TIMEOUT),
            s(3)
        );
        assert_eq!(
            deadline(get, &Meta::default(), Some(s(30)), DEFAULT_CALL_TIMEOUT),
            s(10)
        );
        assert_eq!(deadline(get, &Meta::default(), Some(s(30)), s(60)), s(30));
        let blocking = Meta {
            min_index: 5,
            wait: Some(s(16)),
            ..Meta::default()
        };
        assert_eq!(deadline(get, &blocking, None, DEFAULT_CALL_TIMEOUT), s(27));
        // The list of datacenters supports blocking queries, too.
        assert_eq!(
            deadline(
                find(LIST_DATACENTERS).unwrap(),
                &blocking,
                None,
                DEFAULT_CALL_TIMEOUT
            ),
            s(27)
        );
        assert!(
            is_long(find(LIST_DATACENTERS).unwrap(), &blocking)
                && !is_long(find(LIST_DATACENTERS).unwrap(), &Meta::default())
        );
    }
}
