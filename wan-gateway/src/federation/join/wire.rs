//! Messages of the join protocol: one request and one reply, each on its direction of a stream.

use prost::Message;

/// Role of a certificate. Its number is the position in messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// For the gateway.
    Gateway,
    /// For servers.
    Server,
    /// For agents.
    Agent,
}

impl Kind {
    /// All roles, in the order of the protocol.
    pub const ALL: [Self; 3] = [Self::Gateway, Self::Server, Self::Agent];

    /// Name in file names.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }
}

/// Why a gateway refused to issue certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration)]
#[repr(i32)]
pub enum Refusal {
    /// Not refused.
    None = 0,
    /// The secret is unknown.
    Unknown = 1,
    /// The token has expired.
    Expired = 2,
    /// The token is for another datacenter.
    OtherName = 3,
    /// The token was used with other keys.
    Used = 4,
    /// The request is invalid.
    Malformed = 5,
    /// An internal error.
    Failed = 6,
    /// Temporarily unavailable.
    Busy = 7,
}

/// Request of a new datacenter.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub(crate) struct JoinRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) secret: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(crate) datacenter: String,
    /// PKCS #10 requests, one for each of [`Kind::ALL`].
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub(crate) requests: Vec<Vec<u8>>,
    /// PKCS #10 request for the command line; empty up to release 0.2.0.
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) cli_request: Vec<u8>,
}

impl std::fmt::Debug for JoinRequest {
    /// Hides the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinRequest")
            .field("datacenter", &self.datacenter)
            .finish_non_exhaustive()
    }
}

/// Reply to a [`JoinRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub(crate) struct JoinReply {
    #[prost(enumeration = "Refusal", tag = "1")]
    pub(crate) refusal: i32,
    /// Description of a refusal.
    #[prost(string, tag = "2")]
    pub(crate) text: String,
    /// Certificates in PEM format, one for each request; empty where the token does not grant it.
    #[prost(string, repeated, tag = "3")]
    pub(crate) certificates: Vec<String>,
    /// Trusted authorities in PEM format.
    #[prost(string, tag = "4")]
    pub(crate) authorities: String,
    /// Gateways to dial, as `host:port`.
    #[prost(string, repeated, tag = "5")]
    pub(crate) peers: Vec<String>,
    /// The gateway's clock when it responded, in Unix milliseconds; 0: unknown. For display only.
    #[prost(uint64, tag = "6")]
    pub(crate) unix_ms: u64,
    /// The primary datacenter of access control; empty: it is off.
    #[prost(string, tag = "8")]
    pub(crate) primary: String,
    /// Policy where no rule matches, `allow` or `deny`.
    #[prost(string, tag = "9")]
    pub(crate) default_policy: String,
    /// ACL tokens created for the new datacenter. Secrets.
    #[prost(string, repeated, tag = "10")]
    pub(crate) tokens: Vec<String>,
    /// Certificate of the command line in PEM format; empty: not requested, not granted, or the
    /// gateway runs release 0.2.0 or earlier.
    #[prost(string, tag = "11")]
    pub(crate) cli_certificate: String,
    /// The `wss://` peers. Release 0.4.0 would store them, and then refuse its configuration.
    #[prost(string, repeated, tag = "15")]
    pub(crate) websocket_peers: Vec<String>,
}

impl std::fmt::Debug for JoinReply {
    /// Hides the ACL tokens.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinReply")
            .field("refusal", &self.refusal())
            .field("text", &self.text)
            .finish_non_exhaustive()
    }
}

impl JoinReply {
    pub(crate) fn refused(refusal: Refusal, text: impl Into<String>) -> Self {
        Self {
            refusal: refusal.into(),
            text: text.into(),
            ..Self::default()
        }
    }
}
