//! Decides which methods may be called across datacenters, with their priority, retries and
//! deadline.

use std::time::Duration;

use causeway_proto::meta::{self, Meta};
use causeway_proto::method::{self, Kind};
use causeway_proto::rejection::Reason;
use http::HeaderMap;
use tonic::Status;

/// Added to the longest wait of a blocking query, as the timeout of calls without a deadline.
const BLOCKING_QUERY_GRACE: Duration = Duration::from_secs(30);

/// Properties of a method that may be called across datacenters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Class {
    /// Kind of the method.
    pub kind: Kind,
    /// Stream priority; higher ones are sent first. Views feed DNS.
    pub priority: i32,
    /// Whether the call is idempotent, and may be retried after it was sent.
    pub repeatable: bool,
}

/// Looks up a method; an error if it may not be called across datacenters.
pub fn class(path: &str) -> Result<Class, Status> {
    let Some(row) = method::find(path) else {
        return Err(Status::unimplemented(format!(
            "{path} is not known to this gateway: upgrade it"
        )));
    };
    if !row.is_cross_datacenter {
        return Err(Reason::Refused.status(format!("{path} does not cross between datacenters")));
    }
    let (priority, repeatable) = match row.kind {
        Kind::Stream => (20, true),
        Kind::Read | Kind::Local => (10, true),
        Kind::Write => (10, false),
        Kind::Servers | Kind::Gateways => (0, false),
    };
    Ok(Class {
        kind: row.kind,
        priority,
        repeatable,
    })
}

/// Refuses calls in a forwarding loop.
pub fn hops(meta: &Meta) -> Result<(), Status> {
    if meta.hops >= meta::MAX_HOPS {
        return Err(Reason::Refused.status(format!("forwarding loop: {} hops", meta.hops)));
    }
    Ok(())
}

/// Timeout of a call; `None`: unlimited (views).
pub fn time_limit(kind: Kind, headers: &HeaderMap) -> Option<Duration> {
    let own = meta::grpc_timeout(headers);
    match (own, kind) {
        (Some(own), _) => Some(own),
        (None, Kind::Stream) => None,
        (None, _) => Some(meta::MAX_WAIT + meta::MAX_WAIT / 16 + BLOCKING_QUERY_GRACE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_crosses() {
        assert!(class("/causeway.kv.v1.Kv/Get").is_ok_and(|c| c.repeatable));
        assert!(class("/causeway.kv.v1.Kv/Apply").is_ok_and(|c| !c.repeatable));
        for path in [
            "/causeway.raft.v1.Raft/Vote",
            "/causeway.federation.v1.Gossip/Echo",
            "/causeway.status.v1.Status/Stats",
        ] {
            assert_eq!(
                class(path).err().map(|s| Reason::from_status(&s)),
                Some(Reason::Refused),
                "{path}"
            );
        }
        assert_eq!(
            class("/x.Y/Z").err().map(|s| s.code()),
            Some(tonic::Code::Unimplemented)
        );
    }

    #[test]
    fn a_view_has_no_limit_and_a_read_has_one() {
        let none = HeaderMap::new();
        assert_eq!(time_limit(Kind::Stream, &none), None);
        assert!(time_limit(Kind::Read, &none).is_some_and(|d| d > meta::MAX_WAIT));
    }

    #[test]
    fn circles_end() {
        assert!(
            hops(&Meta {
                hops: meta::MAX_HOPS - 1,
                ..Meta::default()
            })
            .is_ok()
        );
        assert!(
            hops(&Meta {
                hops: meta::MAX_HOPS,
                ..Meta::default()
            })
            .is_err()
        );
    }
}
