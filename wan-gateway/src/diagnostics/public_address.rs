//! Watches the certificates of this gateway's own `wss://` addresses.
//!
//! A reverse proxy presents them, so no node renews them, and their expiry cuts off every branch
//! that needs a WebSocket. The gateway connects directly, because an inspecting proxy would show a
//! certificate of its own. It trusts nothing in the certificate, and only reports on it.
#![allow(clippy::disallowed_methods, reason = "dials, and reads the clock")]

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use causeway_certs::{tls_config, verify};
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};
use causeway_util::clock::unix_ms;
use causeway_util::time;
use futures::future::join_all;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::transport::address::Address;

const INTERVAL: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(10);
/// The warning begins this long before the expiry, or in the last quarter of a shorter lifetime.
/// Automatic renewals happen earlier than both.
const NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

/// The results of the last checks.
#[derive(Debug, Default)]
pub(crate) struct PublicAddresses {
    findings: ArcSwap<Vec<Finding>>,
    due: Notify,
}

impl PublicAddresses {
    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.findings.load().to_vec()
    }

    pub(crate) fn check_now(&self) {
        self.due.notify_one();
    }

    /// Checks the addresses until it is dropped.
    pub(crate) async fn watch(self: Arc<Self>, own: String, advertised: Arc<ArcSwap<Vec<String>>>) {
        loop {
            let all = advertised.load_full();
            let addresses = all.iter().filter_map(|text| text.parse::<Address>().ok());
            let checks = addresses
                .filter(Address::is_websocket)
                .map(async |address| {
                    let shown = timeout(TIMEOUT, validity(&address)).await;
                    let shown = shown.unwrap_or_else(|elapsed| Err(elapsed.into()));
                    judge(&own, &address.to_string(), shown, SystemTime::now())
                });
            let findings = join_all(checks).await.into_iter().flatten();
            self.findings.store(Arc::new(findings.collect()));
            let _ = timeout(INTERVAL, self.due.notified()).await;
        }
    }
}

/// The period in which the certificate at an address is valid.
async fn validity(address: &Address) -> io::Result<Range<SystemTime>> {
    let name = address.server_name().ok_or(io::ErrorKind::InvalidInput)?;
    let tls = tls_config::https_client_unverified().map_err(io::Error::other)?;
    let stream = TcpStream::connect((address.host(), address.port())).await?;
    let stream = TlsConnector::from(tls)
        .connect(name.clone(), stream)
        .await?;
    let unreadable = || io::Error::other("its certificate cannot be read");
    let chain = stream.get_ref().1.peer_certificates();
    let leaf = chain.and_then(<[_]>::first).ok_or_else(unreadable)?;
    // Inside the hub's network, the name may lead to another server, such as a router.
    ParsedCertificate::try_from(leaf)
        .and_then(|parsed| verify_server_name(&parsed, &name))
        .map_err(|_| io::Error::other("the server there has a certificate for another name"))?;
    verify::validity(leaf).ok_or_else(unreadable)
}

fn judge(
    own: &str,
    address: &str,
    shown: io::Result<Range<SystemTime>>,
    now: SystemTime,
) -> Option<Finding> {
    let finding = |severity, summary| Finding::new(Kind::Address, severity, address, summary);
    let valid = match shown {
        Ok(valid) => valid,
        // Many routers do not lead from the inside to their own public address.
        Err(error) => {
            let summary = format!("{own} cannot check the certificate of {address}");
            return Some(finding(Severity::Note, summary).because(error.to_string()).costs(
                "Its expiry would go unnoticed",
                "Let the gateways resolve that name to the reverse proxy, or monitor the certificate in another way",
            ));
        }
    };
    let notice = NOTICE.min(valid.end.duration_since(valid.start).unwrap_or_default() / 4);
    let (severity, state, since) = match valid.end.duration_since(now) {
        Ok(left) if left > notice => return None,
        Ok(_) => (Severity::Warning, "expires soon", valid.end - notice),
        Err(_) => (Severity::Failure, "has expired", valid.end),
    };
    let end = time::format(unix_ms(valid.end).saturating_mul(1_000_000));
    Some(
        finding(severity, format!("the certificate of {address} {state}"))
            .because(format!("its end is {end}"))
            .since(unix_ms(since))
            .costs(
                "With an expired certificate, no datacenter can open a link to this address",
                "Renew the certificate of the reverse proxy, and reload the proxy",
            ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_begins_after_a_renewal_was_due() {
        let hour = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(hours * 3600);
        for (lifetime, now, expected) in [
            (90 * 24, 75 * 24, None),
            (90 * 24, 77 * 24, Some(Severity::Warning)),
            (90 * 24, 90 * 24 + 1, Some(Severity::Failure)),
            (24, 17, None),
            (24, 19, Some(Severity::Warning)),
        ] {
            let finding = judge("hub", "wss://a", Ok(hour(0)..hour(lifetime)), hour(now));
            assert_eq!(
                finding.map(|it| it.severity()),
                expected,
                "{now} of {lifetime}"
            );
        }
        let unreached = judge(
            "hub",
            "wss://a",
            Err(io::ErrorKind::TimedOut.into()),
            hour(0),
        );
        assert_eq!(unreached.map(|it| it.severity()), Some(Severity::Note));
    }
}
