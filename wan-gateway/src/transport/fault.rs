//! Causes of failed dials: as values for retries and diagnoses, as text for operators.

use std::error::Error;
use std::io;

use causeway_certs::issue_time::BeforeReadmission;
use causeway_certs::tls_config::join::UnexpectedIssuer;
use causeway_certs::verify::InvalidTime;
use quinn::ConnectionError;
use rustls::{AlertDescription, CertificateError};
use rustls_pki_types::ServerName;

use crate::transport::BROKEN_OFF;

/// Cause of a failed dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// No answer.
    Silent,
    /// No route to the address.
    NoRoute,
    /// The name does not resolve.
    Name,
    /// Connection refused: the port is closed.
    Refused,
    /// The proxy cannot be reached.
    ProxyDown,
    /// A proxy answers, but does not reach the gateway.
    BeyondProxy,
    /// The TCP connection is accepted, but nothing answers on it.
    Mute,
    /// The connection is closed, or answered without TLS, before its handshakes are complete.
    Interrupted,
    /// The gateway cannot read our first bytes, because a load balancer adds a PROXY header.
    ProxyProtocol,
    /// We reject the certificate of the TLS around a WebSocket.
    OuterCertificate,
    /// A proxy does not pass the request for a WebSocket.
    Upgrade,
    /// The peer's certificate is issued by another authority: TLS is inspected on the way, or there
    /// are two authorities.
    Authority,
    /// The same over QUIC, which is not inspected on the way: there are two authorities.
    TwoAuthorities,
    /// We reject the peer's certificate because of its validity period.
    Time,
    /// We reject the peer's certificate: wrong name, or revoked.
    Certificate,
    /// The peer's certificate was issued before its datacenter was readmitted to the federation.
    Readmitted,
    /// The server does not speak the expected protocol.
    Protocol,
    /// The proxy requires a login, or rejects ours.
    ProxyLogin,
    /// The proxy supports no login scheme that gateways support.
    ProxyScheme,
    /// The proxy denies access to the address.
    ProxyDenied,
    /// The connection was closed before the peer's greeting.
    BrokenOff,
    /// The peer rejects our certificate.
    Distrusted,
    /// The peer rejects our certificate because of its validity period, by the peer's clock.
    Untimely,
    /// Another datacenter holds our name at the peer.
    NameTaken,
    /// One of the two datacenters was removed from the federation.
    Removed,
    /// Any other cause.
    Other,
}

impl Fault {
    /// Whether the cause may disappear without action by an operator.
    pub(crate) fn is_temporary(self) -> bool {
        let stays = [
            Self::Authority,
            Self::TwoAuthorities,
            Self::ProxyLogin,
            Self::ProxyScheme,
            Self::ProxyDenied,
            Self::OuterCertificate,
            Self::Upgrade,
        ];
        !stays.contains(&self)
    }

    /// Whether the gateway has answered, so that another server name would change nothing.
    pub(crate) fn is_of_gateway(self) -> bool {
        self.is_refusal() || matches!(self, Self::Time | Self::Readmitted)
    }

    /// Whether the peer answers but refuses our datacenter.
    pub(crate) fn is_refusal(self) -> bool {
        self.is_distrust() || matches!(self, Self::NameTaken | Self::Removed)
    }

    /// Whether the peer rejects our certificate.
    pub(crate) fn is_distrust(self) -> bool {
        matches!(self, Self::Distrusted | Self::Untimely)
    }

    /// Whether the connection works, but one end rejects the other's certificate.
    pub(crate) fn concerns_certificate(self) -> bool {
        let ours = [
            Self::Authority,
            Self::TwoAuthorities,
            Self::Time,
            Self::Certificate,
            Self::Readmitted,
        ];
        self.is_distrust() || ours.contains(&self)
    }

    fn of_tls(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(error) => match error {
                CertificateError::UnknownIssuer => Self::Authority,
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. } => Self::Time,
                CertificateError::Other(other) if other.0.is::<InvalidTime>() => Self::Time,
                CertificateError::Other(other) if other.0.is::<UnexpectedIssuer>() => {
                    Self::Authority
                }
                CertificateError::Other(other) if other.0.is::<BeforeReadmission>() => {
                    Self::Readmitted
                }
                _ => Self::Certificate,
            },
            rustls::Error::AlertReceived(alert) => Self::of_alert(*alert, false),
            rustls::Error::NoApplicationProtocol => Self::Protocol,
            _ => Self::Other,
        }
    }

    /// `ours`: the error is our own verdict, over QUIC, and not the peer's.
    fn of_alert(alert: AlertDescription, ours: bool) -> Self {
        match alert {
            AlertDescription::UnknownCA if ours => Self::TwoAuthorities,
            AlertDescription::CertificateExpired if ours => Self::Time,
            AlertDescription::CertificateExpired => Self::Untimely,
            AlertDescription::NoApplicationProtocol => Self::Protocol,
            AlertDescription::BadCertificate
            | AlertDescription::CertificateRequired
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA => {
                if ours {
                    Self::Certificate
                } else {
                    Self::Distrusted
                }
            }
            _ => Self::Other,
        }
    }

    /// QUIC error codes from 0x100 on are TLS alerts (RFC 9001, 4.8).
    fn of_code(code: u64, ours: bool) -> Self {
        match code
            .checked_sub(0x100)
            .and_then(|alert| u8::try_from(alert).ok())
        {
            Some(alert) => Self::of_alert(AlertDescription::from(alert), ours),
            None => Self::Other,
        }
    }

    fn of_quic(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::TimedOut => Self::Silent,
            ConnectionError::TransportError(error) => Self::of_code(error.code.into(), true),
            ConnectionError::ConnectionClosed(close) => {
                Self::of_code(close.error_code.into(), false)
            }
            _ => Self::Other,
        }
    }

    fn of_io(error: &io::Error) -> Self {
        if let Some(error) = tls_error(error) {
            return Self::of_tls(error);
        }
        match error.kind() {
            io::ErrorKind::TimedOut => Self::Silent,
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::NetworkUnreachable
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkDown => Self::NoRoute,
            _ => Self::Other,
        }
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Strips rustls' type names from the reason that a certificate verifier gave.
fn reason(text: &str) -> &str {
    let text = text
        .strip_prefix("invalid peer certificate: ")
        .unwrap_or(text);
    match text.strip_prefix("Other(OtherError(") {
        // A long reason is truncated at the end of the packet.
        Some(inner) => inner.strip_suffix("))").unwrap_or(inner),
        None => text,
    }
}

/// Error of a dial.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct DialError {
    pub(crate) fault: Fault,
    /// Description, for operators.
    pub(crate) text: String,
}

impl DialError {
    pub(crate) fn new(fault: Fault, text: impl Into<String>) -> Self {
        Self {
            fault,
            text: text.into(),
        }
    }

    /// An error without consequences for retries or diagnoses.
    pub(crate) fn other(error: impl Error) -> Self {
        Self::new(Fault::Other, error.to_string())
    }

    /// Explains a failed TLS handshake over TCP, in which this server name was sent.
    pub(crate) fn of_handshake(error: io::Error, name: &ServerName<'_>) -> Self {
        if let Some(rustls::Error::AlertReceived(AlertDescription::DecodeError)) = tls_error(&error)
        {
            let text = "the gateway cannot read the handshake: a load balancer seems to send it \
                        the PROXY protocol";
            return Self::new(Fault::ProxyProtocol, text);
        }
        let error = Self::from(error);
        let name = name.to_str();
        match error.fault {
            Fault::Other => Self::new(
                Fault::Interrupted,
                format!("the TLS handshake for {name} was cut off ({error})"),
            ),
            Fault::Protocol => Self::new(
                Fault::Protocol,
                format!("the server that answers for {name} does not offer this protocol"),
            ),
            _ => error,
        }
    }

    /// As [`Self::of_handshake`], for the TLS around a WebSocket, in which no gateway takes part.
    pub(crate) fn of_outer_handshake(error: io::Error, name: &ServerName<'_>) -> Self {
        let name = name.to_str();
        let (fault, text) = match tls_error(&error) {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => (
                Fault::OuterCertificate,
                format!(
                    "the HTTPS certificate of {name} is issued by a CA that this machine does not \
                     trust"
                ),
            ),
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            )) => (
                Fault::Other,
                format!(
                    "the HTTPS certificate of {name} has a signature that Causeway cannot verify, such as \
                     ECDSA with SHA-512: have it signed with SHA-256 or SHA-384"
                ),
            ),
            Some(rustls::Error::InvalidCertificate(reason)) => (
                Fault::OuterCertificate,
                format!("the HTTPS certificate of {name} is refused: {reason}"),
            ),
            Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => (
                Fault::Protocol,
                format!(
                    "{name} does not speak HTTPS: a wss:// address needs a reverse proxy that \
                     ends TLS"
                ),
            ),
            _ => (
                Fault::Interrupted,
                format!(
                    "the TLS handshake for {name} was cut off ({})",
                    Self::from(error)
                ),
            ),
        };
        Self::new(fault, text)
    }

    /// Prefixes the text with its subject.
    pub(crate) fn about(self, what: impl std::fmt::Display) -> Self {
        Self {
            text: format!("{what}: {}", self.text),
            ..self
        }
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        let fault = Fault::of_io(&error);
        let text = match fault {
            Fault::Authority => {
                format!(
                    "the peer's certificate is issued by another CA ({error}); a firewall or \
                     proxy may inspect TLS"
                )
            }
            fault if fault.is_distrust() => format!("the peer rejects our certificate ({error})"),
            _ if error.kind() == io::ErrorKind::UnexpectedEof => BROKEN_OFF.to_owned(),
            Fault::Time | Fault::Certificate | Fault::Readmitted => {
                format!(
                    "we reject the peer's certificate: {}",
                    reason(&error.to_string())
                )
            }
            _ => error.to_string(),
        };
        Self { fault, text }
    }
}

impl From<ConnectionError> for DialError {
    fn from(error: ConnectionError) -> Self {
        let fault = Fault::of_quic(&error);
        let text = match &error {
            ConnectionError::ConnectionClosed(close) if fault.is_distrust() => {
                format!(
                    "the peer rejects our certificate: {}",
                    reason(&String::from_utf8_lossy(&close.reason))
                )
            }
            ConnectionError::TransportError(error) if fault == Fault::TwoAuthorities => {
                format!(
                    "the peer's certificate is issued by another CA ({})",
                    reason(&error.reason)
                )
            }
            ConnectionError::TransportError(error) if fault.concerns_certificate() => {
                format!(
                    "we reject the peer's certificate: {}",
                    reason(&error.reason)
                )
            }
            _ => error.to_string(),
        };
        Self { fault, text }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::OtherError;

    use super::*;

    #[test]
    fn an_unsupported_signature_of_an_https_certificate_is_named() {
        let cause = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: Vec::new(),
            supported_algorithms: Vec::new(),
        };
        let error = io::Error::other(rustls::Error::InvalidCertificate(cause));
        let name = ServerName::try_from("hub.example.com").unwrap();
        let error = DialError::of_outer_handshake(error, &name);
        assert_ne!(error.fault, Fault::OuterCertificate, "no CA would help");
        assert!(error.text.contains("ECDSA with SHA-512"), "{error}");
    }

    #[test]
    fn errors_say_what_is_in_the_way() {
        let tls = |error: rustls::Error| DialError::from(io::Error::other(error)).fault;
        let certificate = |error| tls(rustls::Error::InvalidCertificate(error));
        let plain = CertificateError::Expired;
        let wrong_time = InvalidTime {
            early: false,
            when: String::new(),
            now: String::new(),
            plain,
        };
        assert_eq!(
            certificate(CertificateError::UnknownIssuer),
            Fault::Authority
        );
        assert_eq!(
            certificate(CertificateError::Other(OtherError(Arc::new(wrong_time)))),
            Fault::Time
        );
        assert_eq!(certificate(CertificateError::Revoked), Fault::Certificate);

        let old = BeforeReadmission {
            datacenter: "dc3".into(),
            issued: "then".into(),
            readmitted: "later".into(),
        };
        let old =
            rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(old))));
        let reported = DialError::from(io::Error::other(old.clone()));
        assert_eq!(reported.fault, Fault::Readmitted);
        assert!(
            reported
                .text
                .starts_with("we reject the peer's certificate: the certificate was issued then"),
            "{reported}"
        );
        assert_eq!(
            tls(rustls::Error::AlertReceived(AlertDescription::UnknownCA)),
            Fault::Distrusted
        );
        assert_eq!(
            tls(rustls::Error::AlertReceived(
                AlertDescription::CertificateExpired
            )),
            Fault::Untimely
        );
        assert_eq!(
            tls(rustls::Error::AlertReceived(
                AlertDescription::NoApplicationProtocol
            )),
            Fault::Protocol
        );
        assert_eq!(
            DialError::from(io::Error::from(io::ErrorKind::ConnectionRefused)).fault,
            Fault::Refused
        );
        assert_eq!(
            DialError::from(io::Error::from(io::ErrorKind::NetworkUnreachable)).fault,
            Fault::NoRoute
        );
        assert_eq!(
            DialError::from(ConnectionError::TimedOut).fault,
            Fault::Silent
        );

        // Unknown authority, certificate expired, no protocol.
        assert_eq!(
            [0x130, 0x12d, 0x178].map(|code| Fault::of_code(code, true)),
            [Fault::TwoAuthorities, Fault::Time, Fault::Protocol]
        );
        assert_eq!(Fault::of_code(0x12e, false), Fault::Distrusted);
        assert!(Fault::Silent.is_temporary() && !Fault::ProxyScheme.is_temporary());
    }
}
