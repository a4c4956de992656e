//! Renews certificates of servers, gateways, agents and command lines of any datacenter, at a
//! gateway with the authority's key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use causeway_certs::authority::CurrentAuthority;
use causeway_certs::issue_time::after_readmission;
use causeway_certs::material::Material;
use causeway_certs::succession;
use causeway_certs::verify::{datacenters_of, peer_identities};
use causeway_proto::federation::v1::{RenewReply, RenewRequest};
use causeway_proto::rejection::Reason;
use rustls_pki_types::CertificateDer;
use tonic::Status;

/// Dependencies of renewals; cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Renewal {
    /// `None`: this gateway does not have the key; another one may.
    pub(crate) authority: Option<CurrentAuthority>,
    pub(crate) material: Arc<Material>,
    /// Datacenters removed from the federation.
    pub(crate) removed: Arc<ArcSwap<BTreeSet<String>>>,
}

impl Renewal {
    /// Reissues a certificate to the holder of its key.
    pub(crate) fn renew(
        &self,
        request: &RenewRequest,
        now: SystemTime,
    ) -> Result<RenewReply, Status> {
        let Some(authority) = &self.authority else {
            let text = "no gateway here has the CA key (\"gateway.ca_key_file\")";
            return Err(Reason::NoPath.status(text));
        };

        let certificate = CertificateDer::from(request.certificate.as_slice());
        if !self.material.accepts(&certificate, now) {
            let text = "the certificate is not accepted any more: it was revoked, has expired, is \
                        from another CA, or is from before its datacenter was readmitted";
            return Err(Reason::Denied.status(text));
        }

        let domain = self.material.domain();
        let datacenters = datacenters_of(&certificate, domain);
        let removed = self.removed.load();
        if let Some(datacenter) = datacenters
            .iter()
            .find(|datacenter| removed.contains(*datacenter))
        {
            return Err(
                Reason::Denied.status(format!("{datacenter} was removed from the federation"))
            );
        }

        // A previous authority may still be trusted while it is replaced because its key was
        // stolen.
        let authority = authority.load();
        let changes_authority = !authority.has_issued(&certificate);
        if changes_authority
            && !succession::is_vouched_for(&authority, &certificate, domain, &request.proof)
        {
            // With this reason the caller asks other gateways, and then its operators.
            return Err(Reason::NoPath.status(
                "the certificate is from another CA than this gateway's: only `causeway \
                 federation rotate authority` renews it",
            ));
        }

        let readmitted = datacenters
            .iter()
            .filter_map(|datacenter| self.material.readmitted(datacenter))
            .max();
        let now = after_readmission(now, readmitted);
        // This also shows that the caller has the old key.
        let mut renewed = authority.reissue(&certificate, &request.csr, domain, now);
        if renewed.is_ok() && changes_authority && !request.new_csr.is_empty() {
            if !succession::is_new_key_vouched_for(
                &authority,
                &certificate,
                domain,
                &request.new_csr,
                &request.new_proof,
            ) {
                return Err(Reason::Denied
                    .status("the new key is not the one that the member has asked for"));
            }
            renewed = authority.rekey(&certificate, &request.new_csr, domain, now);
        }
        let renewed = renewed.map_err(|error| Reason::Invalid.status(error.to_string()))?;
        let names = peer_identities(std::slice::from_ref(&certificate), domain);
        let names: Vec<String> = names
            .iter()
            .map(causeway_proto::peer::Identity::dns_name)
            .collect();
        tracing::info!(
            datacenters = %Vec::from_iter(datacenters.iter().map(String::as_str)).join(","),
            names = %names.join(","),
            changes_authority,
            "renewed a certificate"
        );
        Ok(RenewReply {
            certificate: renewed,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests touch the world")]

    use std::time::Duration;

    use causeway_certs::authority::Authority;
    use causeway_certs::certificates::{Kind, Subject};
    use causeway_certs::material::Files;
    use causeway_certs::requests::KeyRequest;
    use rustls_pki_types::pem::PemObject;

    use super::*;

    #[test]
    fn what_is_still_good_is_renewed_where_the_key_is() {
        let now = SystemTime::now();
        let day = Duration::from_secs(24 * 3600);
        let authority = Arc::new(Authority::create(3650, &[], now - day * 300).unwrap());
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.pem");
        std::fs::write(&ca, authority.cert_pem()).unwrap();
        let trust = || {
            Material::load(
                Files {
                    ca: vec![ca.clone()],
                    cert: None,
                    key: None,
                },
                "consul",
            )
            .unwrap()
        };
        let renewal_with = |authority: &Option<Arc<Authority>>, removed: &[&str]| Renewal {
            authority: authority
                .clone()
                .map(|authority| Arc::new(ArcSwap::new(authority))),
            material: trust(),
            removed: Arc::new(ArcSwap::from_pointee(
                removed.iter().map(|dc| (*dc).to_owned()).collect(),
            )),
        };
        let subject = Subject {
            kind: Kind::Server,
            datacenter: "dc2".into(),
            domain: "consul".into(),
            node: None,
            additional_dns: Vec::new(),
            additional_ips: Vec::new(),
        };
        let old = authority.issue(&subject, 365, now - day * 300).unwrap();
        let certificate = CertificateDer::from_pem_slice(old.cert_pem.as_bytes())
            .unwrap()
            .to_vec();
        let csr = KeyRequest::new(Some(&old.key_pem)).unwrap().csr;
        let request = RenewRequest {
            certificate,
            csr,
            ..RenewRequest::default()
        };
        let reason = |renewal: &Renewal, request: &RenewRequest| {
            renewal
                .renew(request, now)
                .err()
                .map(|s| Reason::from_status(&s))
        };

        let keeper = renewal_with(&Some(Arc::clone(&authority)), &["dc3"]);
        assert_eq!(reason(&keeper, &request), None);
        assert_eq!(
            reason(&renewal_with(&None, &[]), &request),
            Some(Reason::NoPath),
            "another gateway is asked then"
        );
        assert_eq!(
            reason(
                &renewal_with(&Some(Arc::clone(&authority)), &["dc2"]),
                &request
            ),
            Some(Reason::Denied)
        );
        let other = RenewRequest {
            csr: KeyRequest::new(None).unwrap().csr,
            ..request.clone()
        };
        assert_eq!(reason(&keeper, &other), Some(Reason::Invalid));

        let revoked = authority.revoke(
            &[CertificateDer::from(request.certificate.clone())],
            authority.cert_pem(),
            now,
        );
        std::fs::write(&ca, revoked.unwrap()).unwrap();
        assert_eq!(
            reason(&renewal_with(&Some(authority), &[]), &request),
            Some(Reason::Denied)
        );
    }

    #[test]
    fn a_certificate_of_the_old_authority_is_renewed_only_with_the_voucher_of_its_datacenter() {
        let now = SystemTime::now();
        let [old, new] = [(); 2].map(|()| Arc::new(Authority::create(30, &[], now).unwrap()));
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca.pem");
        std::fs::write(&ca, [old.cert_pem(), new.cert_pem()].concat()).unwrap();
        let material = Material::load(
            Files {
                ca: vec![ca],
                cert: None,
                key: None,
            },
            "consul",
        )
        .unwrap();
        let authority = Some(Arc::new(ArcSwap::new(Arc::clone(&new))));
        let renewal = Renewal {
            authority,
            material,
            removed: Arc::default(),
        };

        let request = |kind, additional: &[&str], voucher: &[u8]| {
            let subject = Subject {
                kind,
                datacenter: "dc2".into(),
                domain: "consul".into(),
                node: None,
                additional_dns: additional.iter().map(|name| (*name).to_owned()).collect(),
                additional_ips: Vec::new(),
            };
            let issued = old.issue(&subject, 30, now).unwrap();
            let certificate = CertificateDer::from_pem_slice(issued.cert_pem.as_bytes())
                .unwrap()
                .to_vec();
            let proof = succession::proof(voucher, &certificate);
            RenewRequest {
                certificate,
                csr: KeyRequest::new(Some(&issued.key_pem)).unwrap().csr,
                proof,
                ..RenewRequest::default()
            }
        };
        let voucher = succession::voucher(&new, "dc2");

        for kind in [Kind::Server, Kind::Gateway, Kind::Client, Kind::Cli] {
            let renewed = renewal
                .renew(&request(kind, &[], &voucher), now)
                .unwrap()
                .certificate;
            assert!(
                new.has_issued(&CertificateDer::from_pem_slice(renewed.as_bytes()).unwrap()),
                "{kind:?}"
            );
        }

        let server = || request(Kind::Server, &[], &voucher);
        let (mut rekeying, key) = (server(), KeyRequest::new(None).unwrap());
        rekeying.new_proof =
            succession::proof(&voucher, &[&*rekeying.certificate, &key.csr].concat());
        rekeying.new_csr.clone_from(&key.csr);
        let renewed = renewal.renew(&rekeying, now).unwrap().certificate;
        assert!(key.is_certified_by(&succession::certificate(renewed.as_bytes()).unwrap()));
        rekeying.new_csr = KeyRequest::new(None).unwrap().csr;
        assert!(
            renewal.renew(&rekeying, now).is_err(),
            "another key was put in on the way"
        );

        for (case, refused) in [
            (
                "no proof",
                RenewRequest {
                    proof: Vec::new(),
                    ..server()
                },
            ),
            ("no voucher", request(Kind::Server, &[], &[])),
            (
                "a voucher from the old key",
                request(Kind::Server, &[], &succession::voucher(&old, "dc2")),
            ),
            (
                "the voucher of another datacenter",
                request(Kind::Server, &[], &succession::voucher(&new, "dc3")),
            ),
            (
                "the proof for another certificate",
                RenewRequest {
                    proof: server().proof,
                    ..server()
                },
            ),
            (
                "a name in another datacenter",
                request(Kind::Server, &["server.dc1.consul"], &voucher),
            ),
        ] {
            let reason = renewal
                .renew(&refused, now)
                .err()
                .map(|status| Reason::from_status(&status));
            assert_eq!(reason, Some(Reason::NoPath), "{case}");
        }
    }
}
