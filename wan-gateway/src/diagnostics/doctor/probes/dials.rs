//! Checks one address over each transport, with the dialler that links use.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use tokio::time::timeout;

use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};

use super::{AddressReport, CHECK_TIMEOUT, Doctor};
use crate::diagnostics::doctor::{self, Address};
use crate::transport::address::{Address as GatewayAddress, dial_timeout};
use crate::transport::connection::Transport;
use crate::transport::fault::{DialError, Fault};
use crate::transport::happy_eyeballs::is_private;
use crate::transport::happy_eyeballs::race::{DialTarget, first_to_answer};
use crate::transport::network_request::network_request;
use crate::transport::{CloseCode, DelayedTransport, End, TransportKind, sockets};

/// Timeout for the first lookup of a name. A silent name server costs five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(7);
/// Time to wait for the peer's first message, and its largest size in bytes.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_FIRST_MESSAGE_BYTES: usize = 64 << 10;

/// The result of a transport, if it was dialled.
type Dialled = Option<Result<Duration, DialError>>;

fn passes(dialled: &Dialled) -> bool {
    matches!(dialled, Some(Ok(_)))
}

fn error(dialled: &Dialled) -> Option<&DialError> {
    dialled.as_ref()?.as_ref().err()
}

/// Turns a failure into a remark, for this reason.
fn excuse(finding: &mut Finding, reason: &str) {
    if finding.severity() == Severity::Failure {
        finding.set_severity(Severity::Unknown);
        finding.summary += &format!("; {reason}");
        finding.advice.clear();
    }
}

impl Doctor {
    pub(super) async fn resolve(
        &self,
        name: &str,
        within: Duration,
    ) -> Result<Vec<SocketAddr>, DialError> {
        let found = timeout(within, self.dialler.connector.lookups.resolve(name)).await;
        found.unwrap_or_else(|_| Err(DialError::new(Fault::Name, "no answer from the resolver")))
    }

    /// Checks that the proxy accepts connections, and says where it is configured.
    pub(super) async fn check_proxy(&self) -> Finding {
        let Some(proxy) = self.dialler.connector.proxy() else {
            let text = "none is configured (gateway.proxy or HTTPS_PROXY)".to_owned();
            return Finding::new(Kind::Proxy, Severity::Unknown, "-", text);
        };
        let connected = async {
            let machines = self.resolve(proxy.address(), LOOKUP_TIMEOUT).await?;
            match timeout(CHECK_TIMEOUT, first_to_answer(machines, sockets::connect)).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(Some(error))) => Err(DialError::from(error)),
                _ => Err(DialError::new(Fault::Silent, "no answer")),
            }
        };
        let (verdict, found, advice) = match connected.await {
            Ok(()) => (Severity::Pass, "connected".to_owned(), ""),
            Err(error) => (Severity::Failure, error.text, doctor::PROXY_ADVICE),
        };
        let found = format!("{found}; {} of this process names it", proxy.source());
        Finding::new(Kind::Proxy, verdict, proxy.address(), found).advises(advice)
    }

    /// Resolves an address. A name has a finding, too.
    async fn check_name(
        &self,
        address: &Address,
        name: &str,
    ) -> (Option<SocketAddr>, Option<Finding>) {
        if let Some(at) = address.at.or(name.parse().ok()) {
            return (Some(at), None);
        }
        let resolved = self.resolve(name, LOOKUP_TIMEOUT).await;
        let first = resolved.as_ref().ok().and_then(|all| all.first().copied());
        let ip = first.map(|addr| addr.ip().to_string()).unwrap_or_default();
        let (verdict, found) = match (resolved, self.dialler.connector.lookups.error(name)) {
            (Ok(_), None) => (Severity::Pass, ip),
            (Ok(_), Some(error)) => (
                Severity::Failure,
                format!("{error}; its last address {ip} is used until a restart"),
            ),
            (Err(error), _) => (Severity::Failure, error.text),
        };
        let advice = (verdict == Severity::Failure).then(|| address.advice("UDP", Fault::Name));
        (
            first,
            Some(
                Finding::new(Kind::Names, verdict, &address.text, found)
                    .advises(advice.unwrap_or_default()),
            ),
        )
    }

    /// Adds what this gateway knows about an address that leads to this machine.
    async fn describe(&self, address: &mut Address, to: Option<SocketAddr>) {
        let ip = to.map(|addr| addr.ip());
        address.own.clone_from(&self.config.datacenter);
        address.valid_until = doctor::valid_until(self.material.not_after(), SystemTime::now());
        address.private = ip.is_some_and(is_private);
        address.is_proven = ip
            .zip(address.datacenter.as_ref())
            .is_some_and(|(ip, datacenter)| self.was_linked_at(datacenter, ip));
        address.is_linked = address
            .datacenter
            .as_ref()
            .is_some_and(|datacenter| self.linked().contains(datacenter));
        address.has_links = !self.linked().is_empty();
        let is_readmitted = |datacenter: &String| self.material.readmitted(datacenter).is_some();
        address.is_behind =
            address.datacenter.as_ref().is_some_and(is_readmitted) || address.has_links;
        if let Some(to) = to {
            address.from = source_address(to).await;
        }
    }

    pub(super) async fn check_address(&self, mut address: Address) -> AddressReport {
        let parsed = match address.text.parse::<GatewayAddress>() {
            Ok(parsed) => parsed,
            Err(error) => {
                let advice = address.advice("UDP", Fault::Name);
                let found = Finding::new(
                    Kind::Names,
                    Severity::Failure,
                    &address.text,
                    error.to_string(),
                )
                .advises(advice);
                return (vec![found], Vec::new());
            }
        };
        let (to, named) = self.check_name(&address, &parsed.authority()).await;
        let mut found = Vec::from_iter(named);
        self.describe(&mut address, to).await;

        let allowed = self.config.transports;
        let proxy = self
            .dialler
            .connector
            .proxy()
            .filter(|it| allowed.tcp && it.serves(&parsed.authority()));
        let subject = &address;
        let one = |kind, is_possible: bool| async move {
            if !is_possible || !allowed.allow(kind) {
                return (None, None);
            }
            let dialled = self.dial(subject, kind).await;
            let mtu = dialled.as_ref().ok().and_then(|(_, mtu)| *mtu);
            (Some(dialled.map(|(took, _)| took)), mtu)
        };
        let ((mut quic, mtu), (tcp, _), (proxied, _)) = tokio::join!(
            one(TransportKind::Quic, to.is_some() && !parsed.is_websocket()),
            one(TransportKind::Tcp, to.is_some()),
            one(TransportKind::Proxy, proxy.is_some()),
        );
        if let Some(Err(reason)) = &mut quic {
            match (reason.fault, error(&tcp)) {
                // QUIC reports a certificate error as a number, TLS over TCP as a detailed reason.
                (Fault::Certificate, Some(more))
                    if matches!(more.fault, Fault::Time | Fault::Readmitted) =>
                {
                    *reason = more.clone()
                }
                (Fault::Silent, tcp) => {
                    reason.fault = doctor::timeout_cause(tcp.map(|it| it.fault))
                }
                _ => {}
            }
        }

        address.has_tcp = passes(&tcp) || self.dials_us_over_tcp(&address);
        found.extend(direct_findings(&address, &quic, mtu, &tcp));
        for (check, _) in [(Kind::Udp, allowed.quic), (Kind::Tcp, allowed.tcp)]
            .iter()
            .filter(|(_, is_on)| !is_on)
        {
            let text = "gateway.transports turns it off".to_owned();
            found.push(Finding::new(*check, Severity::Unknown, &address.text, text));
        }
        let is_direct = passes(&quic) || passes(&tcp);
        let is_answered = [&quic, &tcp]
            .into_iter()
            .filter_map(error)
            .any(|it| it.fault.is_of_gateway() || it.fault == Fault::TwoAuthorities);
        if let (Some(proxy), Some(dialled)) = (&proxy, &proxied) {
            if !is_direct && !is_answered {
                found
                    .iter_mut()
                    .for_each(|it| excuse(it, "this gateway uses a proxy instead"));
            }
            let is_needed = !is_direct && !address.dials_us && !address.has_tcp;
            found.push(doctor::proxy(&address, proxy.address(), dialled, is_needed));
        }
        if address.has_alternative {
            found
                .iter_mut()
                .for_each(|it| excuse(it, "not needed while its other address is linked"));
        }

        let is_open = is_direct || passes(&proxied) || address.dials_us;
        let has_failed = found.iter().any(|it| it.severity() == Severity::Failure);
        if has_failed && !is_open && !is_answered && !address.retired {
            let request = error(&proxied)
                .or(error(&tcp))
                .and_then(|error| network_request(&address.from, &parsed, proxy.as_ref(), error));
            found.extend(
                request.map(|text| {
                    Finding::new(Kind::Request, Severity::Unknown, &address.text, text)
                }),
            );
        }

        let is_linked = address
            .datacenter
            .as_ref()
            .is_some_and(|datacenter| self.linked().contains(datacenter));
        let is_unused = address.is_optional()
            && error(&tcp).is_some_and(|it| address.is_out_of_reach(it.fault));
        if address.private && is_linked || is_unused && !is_open {
            // An address in another private network says nothing about our own connection.
            return (found, Vec::new());
        }
        let results = [quic, tcp, proxied].into_iter().flatten();
        let to_result = |result: Result<Duration, DialError>| {
            (
                address.datacenter.clone(),
                result.map(drop).map_err(|error| error.fault),
            )
        };
        (found, results.map(to_result).collect())
    }

    /// Dials an address over one transport; returns the duration, and the MTU if known.
    async fn dial(
        &self,
        address: &Address,
        kind: TransportKind,
    ) -> Result<(Duration, Option<u16>), DialError> {
        let target = DialTarget {
            addresses: vec![address.text.clone()],
            expect: address.datacenter.clone(),
            gateway: address.gateway.clone(),
            transports: vec![DelayedTransport {
                kind,
                after: Duration::ZERO,
            }],
            deadline: dial_timeout(std::slice::from_ref(&address.text), CHECK_TIMEOUT),
            at: address.at,
            ignores_refusals: address.at.is_none(),
        };

        let started = Instant::now();
        let known = format!("{}: {}: ", kind.as_str(), address.text);
        let dialled = Box::pin(self.dialler.dial(&target)).await.map_err(|error| {
            match error.text.strip_prefix(&known) {
                // The finding names both already.
                Some(text) => DialError::new(error.fault, text),
                None => error,
            }
        });
        let conn = dialled?.transport;
        let took = started.elapsed();

        // The peer sends its greeting, or refuses us.
        if let Ok(Err(closed)) = tokio::time::timeout(
            GREETING_TIMEOUT,
            conn.receive_message(MAX_FIRST_MESSAGE_BYTES, GREETING_TIMEOUT),
        )
        .await
        {
            let fault = match closed.end {
                End::Refused => Fault::Removed,
                End::NameTaken | End::Cloned => Fault::NameTaken,
                End::Distrusted => Fault::Distrusted,
                End::Untimely => Fault::Untimely,
                End::Gone | End::Silent => Fault::BrokenOff,
                // The path works. All datacenters may share one `gateway.peers`, which includes
                // their own gateways.
                End::OwnSite | End::Superseded => return Ok((took, None)),
            };
            return Err(DialError::new(fault, closed.reason));
        }

        let mtu = match &conn {
            Transport::Quic(conn) => Some(conn.stats().path.current_mtu),
            _ => None,
        };
        conn.close(CloseCode::Stopping);
        Ok((took, mtu))
    }
}

/// Evaluates the dials that pass no HTTP proxy.
fn direct_findings(
    address: &Address,
    quic: &Dialled,
    mtu: Option<u16>,
    tcp: &Dialled,
) -> Vec<Finding> {
    let mut found = Vec::from_iter(quic.iter().map(|quic| doctor::udp(address, quic)));
    // Where a middlebox answers TCP, its error is the cause, and silence over UDP is not.
    let is_of_middlebox =
        |it: &DialError| matches!(it.fault, Fault::ProxyProtocol | Fault::Protocol);
    if error(tcp).is_some_and(is_of_middlebox)
        && error(quic).is_some_and(|it| it.fault == Fault::Silent)
    {
        found
            .iter_mut()
            .for_each(|it| excuse(it, "not needed once TCP passes"));
    }
    found.extend(mtu.map(|mtu| doctor::mtu(&address.text, mtu)));

    // Over TCP a refusal may look like a broken connection.
    let refused = |error: &DialError| error.fault.is_refusal() || error.fault == Fault::BrokenOff;
    let is_same = error(quic).is_some_and(|reason| {
        error(tcp).is_some_and(|tcp| doctor::is_same(reason.fault, tcp.fault))
            || reason.fault.is_refusal() && error(tcp).is_none_or(refused)
    });
    found.extend(tcp.iter().map(|tcp| match is_same {
        true => doctor::tcp_refused(address),
        false => doctor::tcp(address, tcp, passes(quic) || address.dials_us),
    }));
    found
}

/// The source address of packets to this one; empty: unknown. Sends nothing.
async fn source_address(to: SocketAddr) -> String {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let Ok(socket) = tokio::net::UdpSocket::bind(any).await else {
        return String::new();
    };
    match socket.connect(to).await.and_then(|()| socket.local_addr()) {
        Ok(from) => from.ip().to_string(),
        Err(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_source_address_is_found_without_another_lookup() {
        let listens = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        assert_eq!(
            source_address(listens.local_addr().unwrap()).await,
            "127.0.0.1"
        );
    }
}
