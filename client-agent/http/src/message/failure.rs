//! Failed requests: Consul's texts, and the mapping from reasons to status codes.

use causeway_proto::access::DISABLED;
use causeway_proto::rejection::{
    NO_PATH, Reason, is_acl_disabled, is_not_exported, is_unavailable, lacks_permission,
};
use http::StatusCode;
use tonic::Status;

/// Consul's prefix for a refusal by another datacenter.
const RPC_PREFIX: &str = "rpc error making call: ";

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Failure {
    /// HTTP status code.
    pub(crate) code: StatusCode,
    /// Text for the user.
    pub(crate) text: String,
    /// For `X-Causeway-Reason`.
    pub(crate) reason: Option<&'static str>,
    /// For `Allow`, if the method was wrong.
    pub(crate) allow: Option<String>,
    /// Whether a read failed. Its response then has Consul's headers of a read, without data.
    pub(crate) read: bool,
    /// Whether another datacenter does not export the requested data.
    pub(crate) not_exported: bool,
    /// Whether the servers know the token, and it lacks a permission.
    pub(crate) lacks_permission: bool,
}

impl Failure {
    pub(crate) fn new(code: StatusCode, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
            reason: None,
            allow: None,
            read: false,
            not_exported: false,
            lacks_permission: false,
        }
    }

    pub(crate) fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Consul answers most refusals with 500.
    pub(crate) fn internal(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    pub(crate) fn not_found(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    pub(crate) fn too_large(text: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    /// A failure with its reason. The text stays unchanged.
    pub(crate) fn of(reason: Reason, text: impl Into<String>) -> Self {
        Self {
            reason: Some(reason.as_str()),
            ..Self::new(code(reason), text)
        }
    }

    /// The failure of a call to the servers. `remote`: another datacenter was asked.
    pub(crate) fn from_status(status: &Status, remote: bool) -> Self {
        // Possible even if this agent has access control configured.
        if is_acl_disabled(status) {
            return Self::new(StatusCode::UNAUTHORIZED, DISABLED);
        }
        let reason = match status.code() {
            // A broken connection has no reason of its own.
            tonic::Code::Unknown => Reason::Unreachable,
            _ => Reason::from_status(status),
        };
        let message = match (status.code(), status.message()) {
            (tonic::Code::Unimplemented, "") => {
                "the server that got this request runs an earlier release and does not know it: \
                 upgrade all servers"
            }
            (_, message) => message,
        };
        let text = match reason {
            Reason::Deadline => {
                let message = if message.is_empty() {
                    "no answer in time"
                } else {
                    message
                };
                format!("rpc error: deadline exceeded: {message}")
            }
            // The other datacenter has not answered, so Consul's prefix does not apply.
            Reason::NoPath | Reason::Unreachable => message.to_owned(),
            _ if remote => format!("{RPC_PREFIX}{message}"),
            _ => message.to_owned(),
        };
        Self {
            code: if is_unavailable(status) {
                StatusCode::SERVICE_UNAVAILABLE
            } else {
                code(reason)
            },
            not_exported: is_not_exported(status),
            lacks_permission: lacks_permission(status),
            ..Self::of(reason, text)
        }
    }

    /// The failure for an impossible name of a datacenter.
    pub(crate) fn no_path() -> Self {
        Self::of(Reason::NoPath, NO_PATH)
    }
}

/// Maps reasons to status codes, for all endpoints.
fn code(reason: Reason) -> StatusCode {
    match reason {
        Reason::Invalid => StatusCode::BAD_REQUEST,
        Reason::NotFound => StatusCode::NOT_FOUND,
        Reason::Denied => StatusCode::FORBIDDEN,
        Reason::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Reason::Overloaded => StatusCode::TOO_MANY_REQUESTS,
        Reason::Refused
        | Reason::NoLeader
        | Reason::NoPath
        | Reason::Unreachable
        | Reason::OutcomeUnknown
        | Reason::Deadline
        | Reason::Draining
        | Reason::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::rejection::UNREACHABLE;

    use super::*;

    #[test]
    fn texts_and_codes() {
        for (reason, text, remote, code, shown) in [
            (Reason::NoPath, NO_PATH, true, 500, NO_PATH),
            (Reason::Unreachable, UNREACHABLE, true, 500, UNREACHABLE),
            (
                Reason::NoLeader,
                "No cluster leader",
                true,
                500,
                "rpc error making call: No cluster leader",
            ),
            (
                Reason::NoLeader,
                "No cluster leader",
                false,
                500,
                "No cluster leader",
            ),
            (
                Reason::Denied,
                "Permission denied",
                true,
                403,
                "rpc error making call: Permission denied",
            ),
            (Reason::Invalid, "Must", false, 400, "Must"),
            (Reason::Overloaded, "later", false, 429, "later"),
            (
                Reason::Unreachable,
                "connection refused",
                true,
                500,
                "connection refused",
            ),
            (
                Reason::Refused,
                "rpc error",
                true,
                500,
                "rpc error making call: rpc error",
            ),
            (
                Reason::Deadline,
                "rpc error",
                true,
                500,
                "rpc error: deadline exceeded: rpc error",
            ),
            (
                Reason::Deadline,
                "",
                false,
                500,
                "rpc error: deadline exceeded: no answer in time",
            ),
        ] {
            let failure = Failure::from_status(&reason.status(text), remote);
            assert_eq!(
                (failure.code.as_u16(), failure.text.as_str()),
                (code, shown)
            );
            assert_eq!(failure.reason, Some(reason.as_str()));
        }
        assert_eq!(
            Failure::from_status(&Status::unknown("broken"), false).reason,
            Some("unreachable")
        );
        let disabled = Failure::from_status(&causeway_proto::rejection::acl_disabled(), true);
        assert_eq!(
            (disabled.code.as_u16(), disabled.text.as_str()),
            (401, "ACL support disabled")
        );
    }
}
