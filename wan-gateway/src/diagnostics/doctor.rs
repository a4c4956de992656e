//! Connectivity checks: names, UDP, TCP, proxy, MTU, membership, certificate and clock, each with a
//! result and advice. Changes nothing.

mod idle;
mod outage;
pub(crate) mod probes;
pub(crate) mod scope;
pub(crate) mod wire;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use causeway_certs::verify;
use causeway_proto::federation::v1::{GatewayState, GatewayStatus, LinkStatus};
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::{duration, shell};
use rustls_pki_types::UnixTime;

use crate::link::State;
use crate::transport::fault::{DialError, Fault};
use crate::transport::{TransportKind, address};

/// The checks were requested for a datacenter that this gateway does not know.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown datacenter {0}: `causeway federation list` shows the known ones")]
pub struct UnknownDatacenter(pub String);

/// Clock difference from which the check fails; certificates tolerate an hour.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);
/// Smallest MTU that QUIC requires of a path (RFC 9000, 14.1).
const MIN_MTU: u16 = 1200;

/// Whether a datacenter has an established link. One that is linked on demand may have none.
pub(crate) fn has_link(status: &GatewayStatus) -> bool {
    let mut links = status.links.iter();
    links.any(|link| link.state == State::Up.as_str())
}

/// A datacenter's clock minus ours, if a link shows it.
fn measured_skew_ms(status: &GatewayStatus) -> Option<i64> {
    (has_link(status) && status.rtt_us > 0).then_some(status.clock_skew_ms)
}

/// Checks a datacenter's clock; `skew_ms`: its clock minus ours, if linked.
fn clock(subject: &str, skew_ms: Option<i64>) -> Finding {
    let Some(skew) = skew_ms else {
        return Finding::new(
            Kind::Clock,
            Severity::Unknown,
            subject,
            "no link to measure it on",
        );
    };
    let text = format!(
        "{} ms {} ours",
        skew.unsigned_abs(),
        if skew < 0 { "behind" } else { "ahead of" }
    );
    if Duration::from_millis(skew.unsigned_abs()) < MAX_CLOCK_SKEW {
        Finding::new(Kind::Clock, Severity::Pass, subject, text)
    } else {
        Finding::new(Kind::Clock, Severity::Failure, subject, text).advises(
            "set the clocks of both datacenters by NTP: past an hour certificates are refused",
        )
    }
}

/// Checks our certificate; `notice`: advice on its expiry.
fn certificate(
    subject: &str,
    names: &[String],
    expected: &str,
    left: Option<Duration>,
    notice: Option<&str>,
) -> Finding {
    let days = left.map(|l| l.as_secs() / 86_400);
    let (verdict, found, advice) = match days {
        _ if !names.iter().any(|n| n == expected) => (
            Severity::Failure,
            format!("speaks for [{}] and not for {expected}", names.join(", ")),
            format!(
                "issue one with `causeway tls cert create -gateway -dc {subject}`, or join anew"
            ),
        ),
        None => (
            Severity::Failure,
            "it has expired".to_owned(),
            format!(
                "issue a new one with `causeway tls cert create -gateway -dc {subject}`, and put \
                 it in its place; the running gateway loads it automatically"
            ),
        ),
        Some(days) => {
            let result = if notice.is_some() {
                Severity::Failure
            } else {
                Severity::Pass
            };
            (
                result,
                format!("{expected}, {days} days left"),
                notice.unwrap_or_default().to_owned(),
            )
        }
    };
    Finding::new(Kind::Certificate, verdict, subject, found).advises(advice)
}

fn host_and_port(text: &str) -> (String, u16) {
    match text.parse::<address::Address>() {
        Ok(address) => (address.host().to_owned(), address.port()),
        Err(_) => (text.to_owned(), 443),
    }
}

/// Advice to open the firewall, complete enough to be forwarded.
fn firewall_advice(protocol: &str, from: &str, to: &str) -> String {
    let from = if from.is_empty() {
        "this gateway".to_owned()
    } else {
        format!("this gateway ({from})")
    };
    let (host, port) = host_and_port(to);
    format!(
        "ask the firewall's administrators: let {protocol} out from {from} to {host} port {port}, \
         and the answers back in; no inbound rule is needed"
    )
}

/// Advice to renew the certificates of a datacenter, if others reject them.
pub(crate) fn needs_certificate(datacenter: &str) -> String {
    format!(
        "{datacenter} needs new certificates: in a datacenter whose gateway has the CA key, run \
         `causeway federation token create -renew -datacenter {datacenter}`; in {datacenter}, \
         `causeway federation join -out DIR TOKEN`, which replaces those in DIR/{datacenter}, and \
         copy them to the other machines there"
    )
}

/// Expiry of our certificate as text; `None`: it has expired by our clock.
pub(crate) fn valid_until(not_after: SystemTime, now: SystemTime) -> Option<String> {
    if now >= not_after {
        return None;
    }
    let end = not_after.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    Some(verify::format_time(UnixTime::since_unix_epoch(end)))
}

/// Advice if others reject our own datacenter's certificate. `valid_until`: set if they consider it
/// expired or premature, but it is valid until then by our clock.
pub(crate) fn rejected_certificate(own: &str, valid_until: Option<&str>) -> String {
    match valid_until {
        Some(end) => format!(
            "a clock is wrong: by this machine's, the certificate is valid until {end}. Set the \
             clocks of both machines (NTP)"
        ),
        None => needs_certificate(own),
    }
}

/// An address to check, with what is known about it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Address {
    /// `host:port`, or a `wss://` URL.
    pub(crate) text: String,
    /// The only machine to dial, if a peer has asked for the check.
    pub(crate) at: Option<std::net::SocketAddr>,
    /// Whether its datacenter is linked by the other kind of address, with or without a WebSocket.
    pub(crate) has_alternative: bool,
    /// Our own datacenter.
    pub(crate) own: String,
    /// Until when our certificate is valid ([`valid_until`]).
    pub(crate) valid_until: Option<String>,
    /// Datacenter that advertises it; `None`: it is configured here.
    pub(crate) datacenter: Option<String>,
    /// Gateway that advertises it.
    pub(crate) gateway: Option<String>,
    /// Whether its datacenter needs new certificates if they do not match: it was readmitted, or
    /// other datacenters accept ours.
    pub(crate) is_behind: bool,
    /// Whether the datacenter's other gateways no longer know this one.
    pub(crate) retired: bool,
    /// Whether it belongs to a private network.
    pub(crate) private: bool,
    /// Whether its datacenter was linked at this address, which is thus correct.
    pub(crate) is_proven: bool,
    /// Whether its datacenter is linked, perhaps at another address.
    pub(crate) is_linked: bool,
    /// Whether its datacenter is unreachable, and was last reached by a relay or at a known address.
    pub(crate) has_known_path: bool,
    /// Whether any datacenter is linked, so that advertised addresses are known.
    pub(crate) has_links: bool,
    /// Whether its gateway has a UDP link that it dialled itself.
    pub(crate) dials_us: bool,
    /// Whether its gateway has dialled a link over TCP, or answers a dial over TCP.
    pub(crate) has_tcp: bool,
    /// See [`idle::is_on_demand`].
    pub(crate) is_on_demand: bool,
    /// Whether the check was requested for its datacenter by name.
    pub(crate) is_requested: bool,
    /// Source address of packets to it; empty: unknown.
    pub(crate) from: String,
}

impl Address {
    /// Whether a dial may fail in a healthy federation: a private address is for its own network,
    /// and its datacenter is or was linked by another path.
    fn is_optional(&self) -> bool {
        self.private
            && (self.is_linked || self.has_known_path)
            && !self.is_proven
            && !self.is_requested
    }

    /// Whether this failure is the one of an optional address: it leads nowhere, or to another
    /// machine. The same holds for a firewall before a datacenter that is linked on demand.
    fn is_out_of_reach(&self, fault: Fault) -> bool {
        if self.is_on_demand
            && (is_network_fault(fault) || matches!(fault, Fault::Refused | Fault::Mute))
        {
            return true;
        }
        if self.is_optional() && self.text.rsplit_once(':').unzip().0 == Some(self.from.as_str()) {
            return true;
        }
        let leads_elsewhere = matches!(
            fault,
            Fault::Refused
                | Fault::BrokenOff
                | Fault::Interrupted
                | Fault::Protocol
                | Fault::Authority
                | Fault::Certificate
        );
        self.is_optional() && (is_network_fault(fault) || fault == Fault::Mute || leads_elsewhere)
    }

    /// Finding on such a dial.
    fn skipped(&self, check: Kind, error: &DialError) -> Finding {
        let datacenter = self.datacenter.as_deref().unwrap_or_default();
        let found = if self.is_on_demand {
            format!(
                "{error}; not needed while a relay reaches {datacenter}. Not checked: whether its \
                 gateway can dial this one"
            )
        } else if self.has_known_path {
            format!(
                "{error}; a private address that the last working path to {datacenter} did not use"
            )
        } else {
            format!("{error}; a private address, not needed while {datacenter} is linked")
        };
        Finding::new(check, Severity::Unknown, &self.text, found)
    }

    /// Advice on a failed dial.
    fn advice(&self, protocol: &str, fault: Fault) -> String {
        let datacenter = self.datacenter.as_deref().unwrap_or("the other datacenter");
        let renewed = || needs_certificate(self.datacenter.as_deref().unwrap_or("NAME"));
        match fault {
            Fault::Removed => format!(
                "to readmit {0}, run `causeway federation remove -undo {0}` in a datacenter whose \
                 gateway has the CA key, or on the refusing gateway if it was removed there with \
                 -local; then {0} needs new certificates",
                self.own
            ),
            Fault::NameTaken => NAME_TAKEN_ADVICE.to_owned(),
            Fault::Distrusted => needs_certificate(&self.own),
            Fault::Untimely => rejected_certificate(&self.own, self.valid_until.as_deref()),
            Fault::Readmitted => renewed(),
            Fault::TwoAuthorities if self.is_behind => {
                format!(
                    "the CA was rotated while {datacenter} was removed or cut off: {}",
                    renewed()
                )
            }
            Fault::TwoAuthorities => format!(
                "{} and {datacenter} have different CAs: one of them was removed or cut off while \
                 the CA was rotated. That one needs new certificates: in the other one, run \
                 `causeway federation token create -renew -datacenter NAME`; there, `causeway \
                 federation join -out DIR TOKEN`, which replaces those in DIR/NAME",
                self.own
            ),
            Fault::Mute => format!(
                "the machine takes connections, and no gateway answers on them: look in \
                 {datacenter} whether it hangs, and restart it; else something on the way answers \
                 in its place"
            ),
            Fault::Interrupted => format!(
                "a firewall or proxy does not allow this TLS server name, or the load balancer of \
                 {datacenter} has no gateway for it: check that one runs there, then ask for the \
                 rule"
            ),
            Fault::BeyondProxy => format!(
                "the way to the proxy works: check that a gateway runs in {datacenter}, then that \
                 the proxy resolves and reaches it"
            ),
            Fault::ProxyProtocol => format!(
                "turn the PROXY protocol off at the load balancer of {datacenter} (send-proxy, \
                 proxy_protocol)"
            ),
            Fault::OuterCertificate => "put the CA of the reverse proxy, or of the proxy that \
                                        inspects TLS, into gateway.websocket_ca_file, and reload. \
                                        If it is there, have the certificate corrected"
                .to_owned(),
            Fault::Upgrade => format!(
                "every proxy on the way, and the reverse proxy of {datacenter}, must pass \
                 WebSockets for this URL (Squid: http_upgrade_request_protocols; nginx: \
                 proxy_set_header Upgrade)"
            ),
            Fault::BrokenOff => format!(
                "a connection is made and closed at once: the log of the gateway in {datacenter} \
                 says why, or something on the way closes it"
            ),
            Fault::Authority => "something on the way opens TLS (inspection), or the two gateways \
                                 have different CAs: exempt this address from inspection, or give \
                                 its gateways a wss:// address and add that to gateway.peers \
                                 here. If nothing inspects TLS, one of the two datacenters missed \
                                 a rotation of the CA, and needs new certificates (`causeway \
                                 federation token create -renew`)"
                .to_owned(),
            Fault::Time => format!(
                "a certificate has expired, or a clock is wrong. Where both machines show the \
                 same time, {}",
                renewed()
            ),
            Fault::Certificate if self.is_behind => renewed(),
            Fault::Certificate => "packets pass, but one end does not trust the other's \
                                   certificate: both need a gateway certificate of the same CA \
                                   that has neither expired nor been revoked"
                .to_owned(),
            Fault::Protocol => format!(
                "something other than a gateway answers there: correct gateway.advertise at \
                 {datacenter}, or what forwards the port"
            ),
            Fault::Name => format!(
                "correct the name, or use an address in its place (gateway.advertise at \
                 {datacenter}, gateway.peers here)"
            ),
            _ if self.retired => {
                let gateway = self.gateway.as_deref().unwrap_or("it");
                format!(
                    "the other gateways of {datacenter} do not know {gateway} any more: it was \
                     retired, or is down; nothing is in the way. Remove its record there: \
                     `causeway federation gateway remove {}`",
                    shell::word(gateway)
                )
            }
            Fault::Refused if self.is_proven => {
                format!("the host answers, and no gateway listens there: start it in {datacenter}")
            }
            // Only our configuration names it.
            Fault::Refused if self.datacenter.is_none() => {
                "the host answers, and no gateway listens there: start it or, if it is gone for \
                 good, remove the address from gateway.peers here"
                    .to_owned()
            }
            Fault::Refused
                if self.private
                    && self
                        .text
                        .rsplit_once(':')
                        .is_some_and(|(host, _)| host == self.from) =>
            {
                format!(
                    "this machine has that private address itself: {datacenter} uses the same \
                     range in another network, and is not reached by it. If there is no link, \
                     look at the other checks; else set gateway.advertise there to the address \
                     that others reach"
                )
            }
            Fault::Refused => format!(
                "the host answers, and no gateway listens there: start it, or correct \
                 gateway.advertise at {datacenter}"
            ),
            _ if self.datacenter.is_none() && self.has_links => format!(
                "{}. No datacenter advertises this address: if it is an old one, replace it in \
                 gateway.peers here instead",
                self.network_advice(protocol, fault)
            ),
            _ if self.private && !self.is_proven && (self.is_linked || fault != Fault::NoRoute) => {
                format!(
                    "{} is a private address. Where {datacenter} is not on one private network \
                     with this gateway, set gateway.advertise there to the address that others \
                     reach; else {}",
                    self.text,
                    self.network_advice(protocol, fault)
                )
            }
            _ => self.network_advice(protocol, fault),
        }
    }

    /// Advice on the network in between.
    fn network_advice(&self, protocol: &str, fault: Fault) -> String {
        if fault != Fault::NoRoute {
            return firewall_advice(protocol, &self.from, &self.text);
        }
        let (host, _) = host_and_port(&self.text);
        format!(
            "look at this machine's interfaces and routes (`ip route get {host}`), then at the \
             routers on the way"
        )
    }
}

/// Whether a gateway has a UDP link that it dialled: then it may be behind a firewall, and need not
/// be reachable.
fn dials_us(status: &GatewayStatus, gateway: &str) -> bool {
    let quic = TransportKind::Quic.as_str();
    let up = |link: &&LinkStatus| {
        link.gateway == gateway && link.transport == quic && link.state == State::Up.as_str()
    };
    status.links.iter().filter(up).any(|link| !link.dialled)
}

/// Cause of a timeout over UDP, given the result over TCP: a gateway that hangs or does not run,
/// and a missing route, are no firewall problems.
fn timeout_cause(tcp: Option<Fault>) -> Fault {
    tcp.filter(|fault| matches!(fault, Fault::Mute | Fault::Refused | Fault::NoRoute))
        .unwrap_or(Fault::Silent)
}

/// Whether the network failed, and not the peer.
fn is_network_fault(fault: Fault) -> bool {
    matches!(fault, Fault::Silent | Fault::NoRoute)
}

/// Result of dialling a gateway over one transport, with its datacenter if known.
type DialResult = (Option<String>, Result<(), Fault>);

/// Checks the link to another datacenter, and combines the results of all transports into advice.
/// `own`: our datacenter; `linked`: the datacenters linked now.
fn link(
    own: &str,
    status: &GatewayStatus,
    dialled: &[DialResult],
    linked: &BTreeSet<String>,
) -> Option<Finding> {
    let record = status.record.as_ref()?;
    let dc = record.datacenter.as_str();
    let finding = |verdict, found: String, advice: &str| {
        Some(Finding::new(Kind::Link, verdict, dc, found).advises(advice))
    };
    match status.state() {
        GatewayState::Linked => {
            return finding(Severity::Pass, format!("up, by {}", status.path), "");
        }
        GatewayState::Left => {
            let advice = "to bring the datacenter back, start one of its gateways";
            return finding(
                Severity::Unknown,
                "its gateways left the federation gracefully".to_owned(),
                advice,
            );
        }
        GatewayState::Unreachable | GatewayState::Unspecified => {}
    }

    let since = duration::format(Duration::from_secs(status.since_ms / 1000));
    let results: Vec<Result<(), Fault>> = dialled
        .iter()
        .filter(|(subject, _)| subject.as_deref() == Some(dc))
        .map(|(_, result)| *result)
        .collect();
    if results.is_empty()
        && record
            .gateways
            .iter()
            .all(|gateway| gateway.addresses.is_empty())
    {
        let found = format!(
            "none for {since}; it advertises no address, so only its own gateways can open a link"
        );
        let advice = format!(
            "look in {dc}: does its gateway run, and what does `causeway federation doctor {own}` \
             say there?"
        );
        return finding(Severity::Failure, found, &advice);
    }

    let is_silent = |result: &Result<(), Fault>| {
        result.is_err_and(|fault| {
            is_network_fault(fault) || matches!(fault, Fault::Mute | Fault::BeyondProxy)
        })
    };
    let is_silent = !results.is_empty() && results.iter().all(is_silent);
    let others = Vec::from_iter(linked.iter().map(String::as_str)).join(", ");
    if is_silent && !linked.is_empty() {
        let found = format!(
            "none for {since}: its gateway does not answer, while links to {others} are up"
        );
        let advice = if results.contains(&Err(Fault::Mute)) {
            format!(
                "this machine's network works. Look in {dc} whether its gateway hangs, and \
                 restart it"
            )
        } else {
            format!(
                "this machine's network works. Look in {dc} first: does its gateway run, and is \
                 its network up? If so, see the failed checks below"
            )
        };
        return finding(Severity::Failure, found, &advice);
    }

    let advice = if results.contains(&Ok(())) {
        format!(
            "its gateway answers now: ask again in a minute; if there is none then, `causeway \
             federation why {dc}`"
        )
    } else if results.is_empty() {
        format!(
            "see the failed checks below. If there are none, check that a gateway runs in {dc}, \
             and run `causeway federation doctor {own}` there"
        )
    } else {
        "see the failed checks below".to_owned()
    };
    finding(Severity::Failure, format!("none for {since}"), &advice)
}

/// Checks our own network connection: fails if no dial succeeds, which no single firewall rule
/// explains. `None`: a dial succeeded, or there is a link.
fn uplink(dialled: &[DialResult], linked: &BTreeSet<String>) -> Option<Finding> {
    if !linked.is_empty()
        || dialled.len() < 2
        || !dialled
            .iter()
            .all(|(_, result)| result.is_err_and(is_network_fault))
    {
        return None;
    }
    let found = format!(
        "none of {} connection attempts to other gateways got an answer",
        dialled.len()
    );
    let advice = "check this machine's own network first: cable, interface, default route (`ip \
                  route`); then check its firewall";
    Some(Finding::new(Kind::Line, Severity::Failure, "-", found).advises(advice))
}

/// Advice at the end of a conflict between two datacenters of one name.
pub(crate) const RENAME_ADVICE: &str = "If it was just rebuilt, wait a few seconds; otherwise \
                                        give one of the two another name, or stop it";
const NAME_TAKEN_ADVICE: &str = "give one of the two datacenters another name, or stop it; this \
                                 check passes within two minutes after that. If the datacenter \
                                 was just rebuilt, wait a few seconds instead";
/// Advice at the end of a conflict between two processes of one gateway.
pub(crate) const CLONE_ADVICE: &str =
    "Stop the copy, and empty its data directory except for rotated-secrets";

/// Advice at the end of the refusal of a datacenter whose predecessor is no longer linked.
pub(crate) const WAIT_ADVICE: &str = "Wait a few seconds";

/// Reports a conflict; `text` ends with its advice.
fn name_taken(datacenter: &str, text: &str) -> Finding {
    let (found, advice) = match text.rsplit_once(". ").unwrap_or((text, RENAME_ADVICE)) {
        (found, RENAME_ADVICE) => (found, NAME_TAKEN_ADVICE),
        other => other,
    };
    let found = found.trim_end_matches([' ', '.']).to_owned();
    Finding::new(Kind::Name, Severity::Failure, datacenter, found).advises(advice)
}

/// Reports a removed datacenter. Since that was intended, it is a failure only if the datacenter
/// was requested by name, which `is_requested` says.
fn removed(datacenter: &str, is_requested: bool) -> Finding {
    let advice = format!(
        "`causeway federation remove -undo {datacenter}` takes that back; it needs new \
         certificates then"
    );
    let found = "it was removed from the federation: its certificates are refused".to_owned();
    let verdict = if is_requested {
        Severity::Failure
    } else {
        Severity::Unknown
    };
    Finding::new(Kind::Membership, verdict, datacenter, found).advises(advice)
}

/// Reports a datacenter that dials us with a certificate that we reject.
fn refused_caller(datacenter: &str, reason: &DialError) -> Finding {
    let address = Address {
        datacenter: Some(datacenter.to_owned()),
        ..Address::default()
    };
    let found = format!("its gateway dials this one, and {}", reason.text);
    Finding::new(Kind::Certificate, Severity::Failure, datacenter, found)
        .advises(address.advice("TCP", reason.fault))
}

/// Reports a datacenter whose gateways have different servers: two clusters use its name.
fn split(datacenter: &str, clusters: &str) -> Finding {
    let advice = "two clusters use one name, and requests reach either: stop the one that is not \
                  wanted, and have it join under another name";
    Finding::new(
        Kind::Name,
        Severity::Failure,
        datacenter,
        format!("its gateways name different servers: {clusters}"),
    )
    .advises(advice)
}

/// Evaluates a dial over UDP: its duration or error.
fn udp(address: &Address, dialled: &Result<Duration, DialError>) -> Finding {
    match dialled {
        Ok(rtt) => {
            let found = format!("a QUIC handshake in {} ms", rtt.as_millis());
            Finding::new(Kind::Udp, Severity::Pass, &address.text, found)
        }
        Err(error)
            if address.dials_us
                && matches!(
                    error.fault,
                    Fault::Silent | Fault::NoRoute | Fault::Refused | Fault::Mute
                ) =>
        {
            let found = format!("{error}; not needed while its gateway dials this one");
            Finding::new(Kind::Udp, Severity::Unknown, &address.text, found)
        }
        Err(error) if address.is_out_of_reach(error.fault) => address.skipped(Kind::Udp, error),
        Err(error)
            if address.has_tcp
                && !address.is_requested
                && (is_network_fault(error.fault) || error.fault == Fault::Refused) =>
        {
            let found = format!("{error}; not needed while TCP passes");
            let advice = address.network_advice("UDP", error.fault);
            Finding::new(Kind::Udp, Severity::Unknown, &address.text, found).advises(advice)
        }
        Err(error) => {
            let check = match error.fault {
                fault if fault.concerns_certificate() => Kind::Certificate,
                Fault::NameTaken => Kind::Name,
                Fault::Removed => Kind::Membership,
                _ => Kind::Udp,
            };
            let advice = address.advice("UDP", error.fault);
            Finding::new(check, Severity::Failure, &address.text, error.to_string()).advises(advice)
        }
    }
}

/// Whether UDP and TCP failed for the same problem of certificates.
fn is_same(udp: Fault, tcp: Fault) -> bool {
    udp == tcp && udp.concerns_certificate()
        || (udp, tcp) == (Fault::TwoAuthorities, Fault::Authority)
}

/// Evaluates TCP if the peer answers over UDP, and one end refuses the other; the reason is
/// reported for UDP.
fn tcp_refused(address: &Address) -> Finding {
    Finding::new(
        Kind::Tcp,
        Severity::Pass,
        &address.text,
        "connected; refused as over UDP",
    )
}

/// Evaluates a dial over TCP, which fails only if UDP fails too.
fn tcp(address: &Address, dialled: &Result<Duration, DialError>, udp_passes: bool) -> Finding {
    match dialled {
        Ok(rtt) => {
            let found = format!("connected, TLS done in {} ms", rtt.as_millis());
            Finding::new(Kind::Tcp, Severity::Pass, &address.text, found)
        }
        Err(error) => {
            let certificate = matches!(
                error.fault,
                Fault::Authority | Fault::Time | Fault::Certificate
            );
            if udp_passes && !certificate {
                let found = format!("{error}; not needed while UDP passes");
                return Finding::new(Kind::Tcp, Severity::Unknown, &address.text, found);
            }
            if address.is_out_of_reach(error.fault) {
                return address.skipped(Kind::Tcp, error);
            }
            if address.has_tcp && !address.is_requested && !certificate {
                let found = format!("{error}; not needed while its gateway dials this one");
                return Finding::new(Kind::Tcp, Severity::Unknown, &address.text, found);
            }
            let advice = address.advice("TCP", error.fault);
            Finding::new(
                Kind::Tcp,
                Severity::Failure,
                &address.text,
                error.to_string(),
            )
            .advises(advice)
        }
    }
}

const PROXY_ADVICE: &str = "correct gateway.proxy or HTTPS_PROXY, or start the proxy";

/// Evaluates a dial through the proxy, for an address that requires it.
fn proxy(
    address: &Address,
    proxy: &str,
    dialled: &Result<Duration, DialError>,
    needed: bool,
) -> Finding {
    match dialled {
        Ok(rtt) => {
            let found = format!("through {proxy}, TLS done in {} ms", rtt.as_millis());
            Finding::new(Kind::Proxy, Severity::Pass, &address.text, found)
        }
        Err(error) => {
            let advice = match error.fault {
                Fault::ProxyLogin => "correct user and password in gateway.proxy or HTTPS_PROXY, \
                                      with / as %2F and % as %25, and reload"
                    .to_owned(),
                Fault::ProxyScheme => format!(
                    "gateways log in by Basic only: ask the administrators of the proxy {proxy} \
                     to let this gateway through without a login or by Basic, or run a local \
                     proxy that speaks NTLM (cntlm, px) and name that in gateway.proxy"
                ),
                Fault::ProxyDown => PROXY_ADVICE.to_owned(),
                fault if !matches!(fault, Fault::ProxyDenied | Fault::Other) => {
                    address.advice("TCP", fault)
                }
                _ if address::is_websocket(&address.text) => format!(
                    "ask the administrators of the proxy {proxy}: allow HTTPS with WebSockets to \
                     {}",
                    address.text
                ),
                _ => format!(
                    "ask the administrators of the proxy {proxy}: allow CONNECT to {} from this \
                     gateway, without opening TLS, and let the tunnel stand when idle",
                    address.text
                ),
            };
            let is_of_proxy = matches!(error.fault, Fault::ProxyLogin | Fault::ProxyScheme);
            let needed = needed && (is_of_proxy || !address.is_optional() && !address.is_on_demand);
            let result = if needed {
                Severity::Failure
            } else {
                Severity::Unknown
            };
            Finding::new(Kind::Proxy, result, &address.text, error.to_string()).advises(advice)
        }
    }
}

fn mtu(address: &str, bytes: u16) -> Finding {
    if bytes >= MIN_MTU {
        return Finding::new(
            Kind::Mtu,
            Severity::Pass,
            address,
            format!("packets of {bytes} bytes pass"),
        );
    }
    let advice = "let packets of 1280 bytes pass on the way, or ICMP type 3 code 4";
    Finding::new(
        Kind::Mtu,
        Severity::Failure,
        address,
        format!("only packets of {bytes} bytes pass"),
    )
    .advises(advice)
}

#[cfg(test)]
mod tests;
