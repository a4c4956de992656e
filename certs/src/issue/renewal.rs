//! Renews certificates: the names and the lifetime stay, and so does the key except in a rotation.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use causeway_proto::peer::Role;
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{GeneralName, X509Certificate};

use super::authority::{Authority, BACKDATE_DURATION, IssueError};
use super::certificates::{Kind, Subject};
use super::requests;
use crate::{issue_time, verify};

impl Authority {
    /// Renews a valid certificate of this authority; returns PEM. `csr` proves that the caller has
    /// its key.
    pub fn renew(
        &self,
        certificate: &CertificateDer<'_>,
        csr: &[u8],
        domain: &str,
        now: SystemTime,
    ) -> Result<String, IssueError> {
        self.accepts(certificate, now).map_err(|_| {
            IssueError(
                "only a certificate that this CA issued, and that is still valid, is renewed"
                    .to_owned(),
            )
        })?;
        self.reissue(certificate, csr, domain, now)
    }

    /// Whether this authority signed the certificate, which may have expired since.
    pub fn has_issued(&self, certificate: &CertificateDer<'_>) -> bool {
        verify::validity(certificate)
            .is_some_and(|period| self.accepts(certificate, period.start).is_ok())
    }

    /// As [`Authority::renew`], for a certificate that the caller has verified, and that another
    /// authority may have issued.
    pub fn reissue(
        &self,
        certificate: &CertificateDer<'_>,
        csr: &[u8],
        domain: &str,
        now: SystemTime,
    ) -> Result<String, IssueError> {
        let (_, old) = x509_parser::parse_x509_certificate(certificate)
            .map_err(|e| IssueError(format!("the certificate cannot be read: {e}")))?;
        let key: &[u8] = &old.public_key().subject_public_key.data;
        if requests::public_key(csr)?.as_slice() != key {
            return Err(IssueError(
                "the request is for another key than that of the certificate".to_owned(),
            ));
        }
        if !self.is_valid_at(now) {
            return Err(IssueError(
                "the CA is not valid now: check the clock of the machine with its key, or rotate an expired CA".to_owned(),
            ));
        }
        // The certificate may outlast its CA on paper. If it were cut, its successors would stay short.
        self.sign_for(
            csr,
            &subject(certificate, &old, domain)?,
            lifetime(&old),
            now,
        )
    }

    /// As [`Authority::reissue`], for another key. The caller has verified that the holder asks for it.
    pub fn rekey(
        &self,
        certificate: &CertificateDer<'_>,
        csr: &[u8],
        domain: &str,
        now: SystemTime,
    ) -> Result<String, IssueError> {
        let (_, old) = x509_parser::parse_x509_certificate(certificate)
            .map_err(|e| IssueError(format!("the certificate cannot be read: {e}")))?;
        self.sign_for(
            csr,
            &subject(certificate, &old, domain)?,
            lifetime(&old),
            now,
        )
    }

    /// Whether its own certificate has begun, and has not expired.
    pub fn is_valid_at(&self, now: SystemTime) -> bool {
        verify::is_timely(&self.der, now)
    }
}

/// The command that creates a similar certificate; `None`: it names no server, gateway, agent or
/// command line of the domain.
pub(crate) fn command(der: &CertificateDer<'_>, domain: &str) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let subject = subject(der, &certificate, domain).ok()?;
    let plain = Subject {
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
        ..subject.clone()
    };
    let names = plain.dns_names();
    let ips = plain.ips();
    let mut command = format!(
        "causeway tls cert create -{} -dc {}",
        subject.kind.as_str(),
        subject.datacenter
    );
    if domain != "consul" {
        command.push_str(&format!(" -domain {domain}"));
    }
    for name in subject
        .additional_dns
        .iter()
        .filter(|name| !names.contains(name))
    {
        command.push_str(&format!(" -additional-dnsname '{name}'"));
    }
    for ip in subject.additional_ips.iter().filter(|ip| !ips.contains(ip)) {
        command.push_str(&format!(" -additional-ipaddress {ip}"));
    }
    Some(command)
}

/// The lifetime that an operator chose for a certificate.
///
/// Releases up to 0.4.0 cut a lifetime at the end of the CA, to an arbitrary number of seconds. A
/// chosen one has whole hours, or whole days and the moment by which another tool backdates. One
/// that was cut becomes a year again.
fn lifetime(certificate: &X509Certificate<'_>) -> Duration {
    const HOUR: u64 = 3600;
    const DAY: u64 = 24 * HOUR;
    let validity = certificate.validity();
    let all = validity
        .not_after
        .timestamp()
        .abs_diff(validity.not_before.timestamp());
    // Release 0.1.0 stated no issue time.
    let is_ours = issue_time::stated(certificate).is_some()
        || certificate
            .issuer()
            .iter_organization()
            .any(|name| name.as_slice() == b"Causeway");
    let seconds = match all.checked_sub(BACKDATE_DURATION.as_secs()) {
        Some(seconds @ 1..) if is_ours => seconds,
        _ => all,
    };
    Duration::from_secs(match seconds {
        ..HOUR => seconds,
        _ if is_ours && seconds % HOUR > 0 && seconds % DAY > 60 => {
            seconds.next_multiple_of(DAY).max(365 * DAY)
        }
        _ => (seconds + HOUR / 2) / HOUR * HOUR,
    })
}

/// Reads the subject of a certificate.
fn subject(
    der: &CertificateDer<'_>,
    certificate: &X509Certificate<'_>,
    domain: &str,
) -> Result<Subject, IssueError> {
    let mut additional_dns = Vec::new();
    let mut additional_ips = Vec::new();
    if let Ok(Some(names)) = certificate.subject_alternative_name() {
        for name in &names.value.general_names {
            match name {
                GeneralName::DNSName(name) => additional_dns.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => additional_ips.extend(address(bytes)),
                _ => {}
            }
        }
    }

    let domain = domain.to_ascii_lowercase();
    let of_node = verify::identities_of(der, &domain)
        .into_iter()
        .next()
        .map(|identity| {
            let kind = match identity.role {
                Role::Server => Kind::Server,
                Role::Gateway => Kind::Gateway,
                Role::Agent => Kind::Client,
            };
            (kind, identity.datacenter)
        });

    let of_command_line = || {
        let is_named = |datacenter: &String| {
            additional_dns
                .iter()
                .any(|name| name.eq_ignore_ascii_case(&format!("cli.{datacenter}.{domain}")))
        };
        verify::datacenters_of(der, &domain)
            .into_iter()
            .find(is_named)
            .map(|datacenter| (Kind::Cli, datacenter))
    };

    let Some((kind, datacenter)) = of_node.or_else(of_command_line) else {
        return Err(IssueError(format!(
            "the certificate names no server, gateway, agent or command line of {domain}"
        )));
    };
    Ok(Subject {
        kind,
        datacenter,
        domain,
        node: None,
        additional_dns,
        additional_ips,
    })
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests read the clock")]

    use rustls_pki_types::pem::PemObject;

    use super::*;
    use crate::issue::requests::KeyRequest;
    use crate::trust::agents;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// Certificate, subject and lifetime in seconds.
    fn read(pem: &str) -> (CertificateDer<'static>, Subject, i64) {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let (subject, ends) = {
            let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
            (
                subject(&der, &parsed, "consul").unwrap(),
                parsed.validity().not_after.timestamp(),
            )
        };
        (der, subject, ends)
    }

    #[test]
    fn who_has_the_key_gets_the_same_again() {
        let now = SystemTime::now();
        let made = now - DAY * 300;
        let authority = Authority::create(3650, &[], made).unwrap();
        for kind in [Kind::Server, Kind::Gateway, Kind::Client] {
            let subject = Subject {
                kind,
                datacenter: "dc1".into(),
                domain: "consul".into(),
                node: Some("s1".into()),
                additional_dns: vec!["web.example.net".into()],
                additional_ips: vec!["10.0.0.1".parse().unwrap(), "2001:db8::1".parse().unwrap()],
            };
            let old = authority.issue(&subject, 365, made).unwrap();
            let request = KeyRequest::new(Some(&old.key_pem)).unwrap();
            let (der, says, ends) = read(&old.cert_pem);
            let renewed = authority.renew(&der, &request.csr, "consul", now).unwrap();
            let (_, says_now, ends_now) = read(&renewed);
            assert_eq!(says_now, says);
            assert_eq!(
                ends_now - ends,
                i64::try_from((DAY * 300).as_secs()).unwrap()
            );
            assert!(
                says.dns_names().contains(&"web.example.net".to_owned()) && says.ips().len() == 4,
                "{says:?}"
            );

            let another = KeyRequest::new(None).unwrap();
            let stranger = Authority::create(3650, &[], made).unwrap();
            for (authority, csr, at) in [
                (&authority, &another.csr, now),
                (&stranger, &request.csr, now),
                (&authority, &request.csr, made + DAY * 366),
            ] {
                assert!(authority.renew(&der, csr, "consul", at).is_err());
            }
        }
    }

    #[test]
    fn the_command_makes_the_same_again() {
        let now = SystemTime::now();
        let authority = Authority::create(30, &[], now).unwrap();
        let command_for = |kind, domain: &str, dns: &[&str], ips: &[&str]| {
            let subject = Subject {
                kind,
                datacenter: "dc2".into(),
                domain: domain.into(),
                node: None,
                additional_dns: dns.iter().map(|name| (*name).to_owned()).collect(),
                additional_ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            };
            let pem = authority.issue(&subject, 30, now).unwrap().cert_pem;
            command(
                &CertificateDer::from_pem_slice(pem.as_bytes()).unwrap(),
                domain,
            )
        };
        let actual = command_for(Kind::Server, "consul", &["*.example.net"], &["10.2.0.1"]);
        let expected = "causeway tls cert create -server -dc dc2 -additional-dnsname '*.example.net' -additional-ipaddress 10.2.0.1";
        assert_eq!(actual.as_deref(), Some(expected));
        let actual = command_for(Kind::Client, "example", &[], &[]);
        assert_eq!(
            actual.as_deref(),
            Some("causeway tls cert create -client -dc dc2 -domain example")
        );
        assert_eq!(
            command_for(Kind::Cli, "consul", &[], &[]).as_deref(),
            Some("causeway tls cert create -cli -dc dc2")
        );
    }

    /// Simulates weekly renewals from `federation create` to the expiry of the authority.
    #[test]
    fn certificates_of_three_datacenters_are_renewed_for_years() {
        let start = SystemTime::now();
        let authority = Authority::create(1825, &[], start).unwrap();
        let mut all = Vec::new();
        for datacenter in ["dc1", "dc2", "dc3"] {
            for kind in [Kind::Server, Kind::Gateway, Kind::Client] {
                let datacenter = datacenter.to_owned();
                let domain = "consul".to_owned();
                let additional_dns = Vec::new();
                let additional_ips = Vec::new();
                let subject = Subject {
                    kind,
                    datacenter,
                    domain,
                    node: None,
                    additional_dns,
                    additional_ips,
                };
                let made = authority.issue(&subject, 365, start).unwrap();
                all.push((
                    KeyRequest::new(Some(&made.key_pem)).unwrap().csr,
                    read(&made.cert_pem).0,
                    0,
                ));
            }
        }
        for week in 0..1825 / 7 {
            let now = start + DAY * 7 * week;
            for (csr, certificate, renewals) in &mut all {
                authority
                    .accepts(certificate, now)
                    .unwrap_or_else(|error| panic!("week {week}: {error}"));
                let due = {
                    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).unwrap();
                    let at = |time: i64| {
                        SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(time).unwrap())
                    };
                    let validity = parsed.validity();
                    agents::renewal_time(
                        at(validity.not_before.timestamp()),
                        at(validity.not_after.timestamp()),
                    )
                };
                if now >= due {
                    *certificate =
                        read(&authority.renew(certificate, csr, "consul", now).unwrap()).0;
                    *renewals += 1;
                }
            }
        }
        assert!(all.iter().all(|(.., renewals)| *renewals >= 7));
    }

    #[test]
    fn the_end_of_an_authority_shortens_no_successor() {
        let now = SystemTime::now();
        let made = now - DAY * 300;
        let authority = Authority::create(400, &[], made).unwrap();
        let subject = Subject {
            kind: Kind::Server,
            datacenter: "dc1".into(),
            domain: "consul".into(),
            node: None,
            additional_dns: Vec::new(),
            additional_ips: Vec::new(),
        };
        let next = Authority::create(1825, &[], now).unwrap();
        let csr = KeyRequest::new(None).unwrap().csr;
        let second = Duration::from_secs(1);
        for (first, expected) in [
            (DAY * 365, DAY * 365),
            (DAY * 120, DAY * 120),
            (DAY * 39, DAY * 39),
            (DAY / 2, DAY / 2),
            (DAY * 28 + second * 30, DAY * 28),
            // An earlier release has cut this one.
            (DAY * 39 + second * 4321, DAY * 365),
        ] {
            let mut der = read(&authority.sign_for(&csr, &subject, first, now).unwrap()).0;
            assert!(
                authority
                    .reissue(&der, &csr, "consul", now + DAY * 101)
                    .is_err()
            );
            for issuer in [&authority, &next, &next] {
                der = read(&issuer.reissue(&der, &csr, "consul", now).unwrap()).0;
                let period = verify::validity(&der).unwrap();
                assert_eq!(
                    period.start + BACKDATE_DURATION + expected,
                    period.end,
                    "{first:?}"
                );
            }
        }
    }
}
