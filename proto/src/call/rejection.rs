//! Errors of calls: a reason and a text, preserved across hops.
//!
//! An error is a gRPC status whose message is the text for the user (Consul's own where it has
//! one), with the reason in a header, so that DNS, HTTP and retries need not parse texts.

use http::HeaderValue;
use tonic::{Code, Status};

/// Reason of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The request is invalid (HTTP 400).
    Invalid,
    /// The request is valid and refused by a rule (HTTP 500, as in Consul).
    Refused,
    /// Not found (HTTP 404).
    NotFound,
    /// The token lacks the permission (HTTP 403).
    Denied,
    /// Too large (HTTP 413).
    TooLarge,
    /// No leader was known while the call could be held. The call had no effect.
    NoLeader,
    /// The target datacenter is unknown, or left.
    NoPath,
    /// The target datacenter is known and unreachable. The outcome of a write in flight is unknown.
    Unreachable,
    /// The outcome of a write is unknown.
    OutcomeUnknown,
    /// Too many calls in flight (HTTP 429).
    Overloaded,
    /// The deadline passed.
    Deadline,
    /// The server is shutting down; retry with another.
    Draining,
    /// A bug or a disk error.
    Internal,
}

/// Suffix of the error for resources that are not exported.
const NOT_EXPORTED: &str = "is not exported to the datacenter that asks";

/// Error for a resource that this datacenter does not export: a [`Reason::Denied`] that
/// [`is_not_exported`] recognises.
pub fn not_exported(what: &str) -> Status {
    not_exported_with_text(format!("{}: {what} {NOT_EXPORTED}", crate::access::DENIED))
}

/// Adds a sentence to such an error.
pub fn not_exported_because(error: &Status, sentence: &str) -> Status {
    not_exported_with_text(format!("{}. {sentence}", error.message()))
}

fn not_exported_with_text(text: String) -> Status {
    let mut status = Reason::Denied.status(text);
    let mut headers = std::mem::take(status.metadata_mut()).into_headers();
    headers.insert(super::meta::NOT_EXPORTED, HeaderValue::from_static("true"));
    *status.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
    status
}

/// Whether a datacenter does not export the requested resource.
pub fn is_not_exported(status: &Status) -> bool {
    status
        .metadata()
        .contains_key(super::meta::NOT_EXPORTED.as_str())
}

/// Error for a datacenter that was removed from the federation: a [`Reason::NoPath`] that
/// [`is_removed`] tells from temporary ones.
pub fn removed() -> Status {
    let mut status = Reason::NoPath.status(NO_PATH);
    let mut headers = std::mem::take(status.metadata_mut()).into_headers();
    headers.insert(super::meta::REMOVED, HeaderValue::from_static("true"));
    *status.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
    status
}

/// Whether the target datacenter was removed from the federation.
pub fn is_removed(status: &Status) -> bool {
    status
        .metadata()
        .contains_key(super::meta::REMOVED.as_str())
}

/// Cause of an interrupted write: a [`Reason::OutcomeUnknown`] whose outcome a retry with the same
/// idempotency key returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// The leader was replaced by another.
    Deposed,
    /// The leader stopped.
    Stopped,
}

impl Interruption {
    const ALL: [Self; 2] = [Self::Deposed, Self::Stopped];

    fn as_str(self) -> &'static str {
        match self {
            Self::Deposed => "deposed",
            Self::Stopped => "stopped",
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::Deposed => {
                "leadership was lost while the write was under way; it may or may not have happened"
            }
            Self::Stopped => {
                "the server stopped while the write was under way; it may or may not have happened"
            }
        }
    }

    /// The error with this cause.
    pub fn status(self) -> Status {
        let mut status = Reason::OutcomeUnknown.status(self.text());
        let mut headers = std::mem::take(status.metadata_mut()).into_headers();
        headers.insert(
            crate::meta::INTERRUPTED,
            HeaderValue::from_static(self.as_str()),
        );
        *status.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
        status
    }

    /// The cause that an error names.
    pub fn from_status(status: &Status) -> Option<Self> {
        let named = status
            .metadata()
            .as_ref()
            .get(crate::meta::INTERRUPTED)
            .map(HeaderValue::as_bytes);
        Self::ALL
            .into_iter()
            .find(|variant| named == Some(variant.as_str().as_bytes()))
    }
}

/// Error for a request that Consul wants repeated later: a [`Reason::Refused`] that
/// [`is_unavailable`] recognises.
pub fn unavailable(text: &str) -> Status {
    let mut status = Reason::Refused.status(text);
    let mut headers = std::mem::take(status.metadata_mut()).into_headers();
    headers.insert(super::meta::UNAVAILABLE, HeaderValue::from_static("true"));
    *status.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
    status
}

/// Whether Consul has answered with status 503.
pub fn is_unavailable(status: &Status) -> bool {
    status
        .metadata()
        .contains_key(super::meta::UNAVAILABLE.as_str())
}

/// Error for ACL calls while access control is off: a [`Reason::Refused`] that [`is_acl_disabled`]
/// recognises.
pub fn acl_disabled() -> Status {
    let mut status = Reason::Refused.status(crate::access::DISABLED);
    let mut headers = std::mem::take(status.metadata_mut()).into_headers();
    headers.insert(super::meta::ACL_DISABLED, HeaderValue::from_static("true"));
    *status.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
    status
}

/// Whether access control is off in the datacenter.
pub fn is_acl_disabled(status: &Status) -> bool {
    status
        .metadata()
        .contains_key(super::meta::ACL_DISABLED.as_str())
}

/// Error for a token before the first one was created: a [`Reason::Denied`] that
/// [`is_acl_not_bootstrapped`] recognises.
pub fn acl_not_bootstrapped() -> Status {
    let mut status = Reason::Denied.status(crate::access::NOT_BOOTSTRAPPED);
    let mut headers = std::mem::take(status.metadata_mut()).into_headers();
    headers.insert(
        super::meta::ACL_NOT_BOOTSTRAPPED,
        HeaderValue::from_static("true"),
    );
    *status.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
    status
}

/// Whether the datacenter has no tokens yet.
pub fn is_acl_not_bootstrapped(status: &Status) -> bool {
    status
        .metadata()
        .contains_key(super::meta::ACL_NOT_BOOTSTRAPPED.as_str())
}

impl Reason {
    const ALL: [Self; 13] = [
        Self::Invalid,
        Self::Refused,
        Self::NotFound,
        Self::Denied,
        Self::TooLarge,
        Self::NoLeader,
        Self::NoPath,
        Self::Unreachable,
        Self::OutcomeUnknown,
        Self::Overloaded,
        Self::Deadline,
        Self::Draining,
        Self::Internal,
    ];

    /// Value in the header.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Invalid => "invalid",
            Self::Refused => "refused",
            Self::NotFound => "not-found",
            Self::Denied => "denied",
            Self::TooLarge => "too-large",
            Self::NoLeader => "no-leader",
            Self::NoPath => "no-path",
            Self::Unreachable => "unreachable",
            Self::OutcomeUnknown => "doubtful",
            Self::Overloaded => "overloaded",
            Self::Deadline => "deadline",
            Self::Draining => "draining",
            Self::Internal => "internal",
        }
    }

    fn code(self) -> Code {
        match self {
            Self::Invalid => Code::InvalidArgument,
            Self::Refused => Code::FailedPrecondition,
            Self::NotFound => Code::NotFound,
            Self::Denied => Code::PermissionDenied,
            Self::TooLarge => Code::OutOfRange,
            Self::NoLeader
            | Self::NoPath
            | Self::Unreachable
            | Self::OutcomeUnknown
            | Self::Draining => Code::Unavailable,
            Self::Overloaded => Code::ResourceExhausted,
            Self::Deadline => Code::DeadlineExceeded,
            Self::Internal => Code::Internal,
        }
    }

    /// The status with this reason and text.
    pub fn status(self, text: impl Into<String>) -> Status {
        let mut status = Status::new(self.code(), text.into());
        let mut headers = std::mem::take(status.metadata_mut()).into_headers();
        headers.insert(super::meta::REASON, HeaderValue::from_static(self.as_str()));
        *status.metadata_mut() = tonic::metadata::MetadataMap::from_headers(headers);
        status
    }

    /// The reason of a status; for those of libraries, the nearest to the code.
    pub fn from_status(status: &Status) -> Self {
        let named = status.metadata().as_ref().get(super::meta::REASON);
        if let Some(named) = named.and_then(|v| v.to_str().ok())
            && let Some(reason) = Self::ALL.into_iter().find(|r| r.as_str() == named)
        {
            return reason;
        }
        match status.code() {
            Code::InvalidArgument => Self::Invalid,
            Code::FailedPrecondition | Code::Aborted | Code::AlreadyExists => Self::Refused,
            Code::NotFound => Self::NotFound,
            Code::PermissionDenied | Code::Unauthenticated => Self::Denied,
            Code::OutOfRange => Self::TooLarge,
            Code::Unavailable => Self::Unreachable,
            Code::ResourceExhausted => Self::Overloaded,
            Code::DeadlineExceeded | Code::Cancelled => Self::Deadline,
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss | Code::Unimplemented => {
                Self::Internal
            }
        }
    }
}

/// Consul's error while there is no leader.
pub const NO_LEADER: &str = "No cluster leader";
/// Consul's error for a datacenter that is unknown or left.
pub const NO_PATH: &str = "No path to datacenter";
/// Consul's error for a datacenter that is known and unreachable.
pub const UNREACHABLE: &str = "Remote DC has no server currently reachable";

/// Whether a known token lacks a permission. Servers of all releases mark an unknown token only by
/// Consul's fixed text.
pub fn lacks_permission(status: &Status) -> bool {
    Reason::from_status(status) == Reason::Denied
        && !is_not_exported(status)
        && !is_acl_not_bootstrapped(status)
        && status.message() != crate::access::NOT_FOUND
}

/// Error for another datacenter that exceeds a limit. `limit`: its name in metrics; `process`: a
/// gateway, a server or an agent.
pub fn limit_reached(datacenter: &str, limit: &str, process: &str) -> Status {
    Reason::Overloaded.status(format!(
        "{datacenter} has reached the limit {limit:?} of this {process}; try again later"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_writes_are_told_by_value_and_not_by_text() {
        for it in Interruption::ALL {
            let status = it.status();
            assert_eq!(
                (
                    Reason::from_status(&status),
                    Interruption::from_status(&status)
                ),
                (Reason::OutcomeUnknown, Some(it))
            );
            assert_eq!(
                Interruption::from_status(&Reason::OutcomeUnknown.status(it.text())),
                None
            );
            let reworded =
                Status::with_metadata(status.code(), "something else", status.metadata().clone());
            assert_eq!(Interruption::from_status(&reworded), Some(it));
        }
        assert_eq!(
            Interruption::from_status(&Reason::OutcomeUnknown.status("who knows")),
            None
        );
    }

    #[test]
    fn a_reason_survives_its_status() {
        for reason in Reason::ALL {
            let status = reason.status("why");
            assert_eq!(Reason::from_status(&status), reason);
            assert_eq!(status.message(), "why");
        }
    }

    #[test]
    fn what_is_not_exported_is_told_from_other_denials() {
        let refused = not_exported("this method");
        assert_eq!(Reason::from_status(&refused), Reason::Denied);
        assert!(
            is_not_exported(&refused)
                && !is_not_exported(&Reason::Denied.status("Permission denied"))
        );
        assert!(!is_not_exported(&Reason::Denied.status(refused.message())));
    }

    #[test]
    fn a_removed_datacenter_is_told_from_one_that_was_never_seen() {
        let refused = removed();
        assert_eq!(
            (Reason::from_status(&refused), refused.message()),
            (Reason::NoPath, NO_PATH)
        );
        assert!(is_removed(&refused) && !is_removed(&Reason::NoPath.status(NO_PATH)));
    }

    #[test]
    fn a_datacenter_without_access_control_is_told_from_other_refusals() {
        let refused = acl_disabled();
        assert_eq!(Reason::from_status(&refused), Reason::Refused);
        assert!(is_acl_disabled(&refused) && !is_acl_disabled(&Reason::Refused.status("no")));
        assert!(!is_acl_disabled(&Reason::Refused.status(refused.message())));
    }

    #[test]
    fn a_token_before_the_first_one_is_told_from_other_denials() {
        let refused = acl_not_bootstrapped();
        assert_eq!(Reason::from_status(&refused), Reason::Denied);
        assert!(is_acl_not_bootstrapped(&refused));
        assert!(!is_acl_not_bootstrapped(
            &Reason::Denied.status(refused.message())
        ));
    }

    #[test]
    fn a_status_of_a_library_has_a_reason_too() {
        assert_eq!(
            Reason::from_status(&Status::unavailable("connection refused")),
            Reason::Unreachable
        );
        assert_eq!(
            Reason::from_status(&Status::unimplemented("x")),
            Reason::Internal
        );
    }
}
