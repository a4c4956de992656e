//! Accepted and refused handshakes for each kind of connection; in memory, except the last test.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_certs::certificates::Kind;
use causeway_certs::material::{Files, Material};
use causeway_certs::{Identity, Role, tls_config};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, ServerConfig, ServerConnection};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use tempfile::TempDir;

use crate::common::{TEST_TIMEOUT, authority, data, files, material, subject, temp_dir, write};

/// Runs a handshake; `Err`: the error of the side that refused.
fn shake(
    client: &Arc<ClientConfig>,
    server: &Arc<ServerConfig>,
    name: &str,
) -> Result<(ClientConnection, ServerConnection), String> {
    let mut c = ClientConnection::new(client.clone(), name.to_owned().try_into().unwrap()).unwrap();
    let mut s = ServerConnection::new(server.clone()).unwrap();
    for _ in 0..20 {
        let mut wire = Vec::new();
        while c.wants_write() {
            c.write_tls(&mut wire).unwrap();
        }
        let mut rest = wire.as_slice();
        while !rest.is_empty() {
            s.read_tls(&mut rest).unwrap();
            s.process_new_packets()
                .map_err(|e| format!("server: {e}"))?;
        }
        let mut wire = Vec::new();
        while s.wants_write() {
            s.write_tls(&mut wire).unwrap();
        }
        let mut rest = wire.as_slice();
        while !rest.is_empty() {
            c.read_tls(&mut rest).unwrap();
            c.process_new_packets()
                .map_err(|e| format!("client: {e}"))?;
        }
    }
    assert!(!c.is_handshaking() && !s.is_handshaking());
    Ok((c, s))
}

fn identity(role: Role, datacenter: &str) -> Identity {
    Identity {
        role,
        datacenter: datacenter.to_owned(),
        domain: "consul".to_owned(),
    }
}

fn nameless(dir: &TempDir, ca: &str) -> Arc<Material> {
    Material::load(
        Files {
            ca: vec![dir.path().join(ca)],
            cert: None,
            key: None,
        },
        "consul",
    )
    .unwrap()
}

#[test]
fn rpc_proves_role_and_datacenter() {
    let ours = authority();
    let other = authority();
    let dir = temp_dir();
    let elsewhere = temp_dir();
    let agent = material(&dir, &ours, Kind::Client, "dc1");
    let expect = tls_config::rpc_client(&agent, &identity(Role::Server, "dc1"));
    // (kind of the server, issued by our authority, accepted)
    for (kind, datacenter, is_ours, accepted) in [
        (Kind::Server, "dc1", true, true),
        (Kind::Server, "dc2", true, false),
        (Kind::Client, "dc1", true, false),
        (Kind::Gateway, "dc1", true, false),
        (Kind::Server, "dc1", false, false),
    ] {
        let server = if is_ours {
            material(&dir, &ours, kind, datacenter)
        } else {
            material(&elsewhere, &other, kind, datacenter)
        };
        let result = shake(
            &expect,
            &tls_config::rpc_server(&server, false),
            "server.dc1.consul",
        );
        assert_eq!(
            result.is_ok(),
            accepted,
            "{kind:?} {datacenter} ours: {is_ours}: {:?}",
            result.err()
        );
        if let (Err(text), true) = (&result, is_ours) {
            assert!(text.contains("server.dc1.consul is required"), "{text}");
        }
    }
}

#[test]
fn rpc_listeners_verify_those_who_call() {
    let ours = authority();
    let other = authority();
    let dir = temp_dir();
    let elsewhere = temp_dir();
    let server = material(&dir, &ours, Kind::Server, "dc1");
    let agent = material(&dir, &ours, Kind::Client, "dc1");
    let stranger_files = files(
        &elsewhere,
        &other,
        &subject(Kind::Server, "dc1"),
        SystemTime::now(),
    );
    // The peer of another authority trusts us; we must refuse it.
    let stranger = Material::load(
        Files {
            ca: vec![],
            ..stranger_files.clone()
        },
        "consul",
    )
    .unwrap();
    let both = write(
        &dir,
        "both.pem",
        format!("{}{}", ours.cert_pem(), other.cert_pem()),
    );
    let stranger_trusting = Material::load(
        Files {
            ca: vec![both],
            ..stranger_files
        },
        "consul",
    )
    .unwrap();
    let none = nameless(&dir, "ca.pem");
    let expect = identity(Role::Server, "dc1");
    for (client, mandatory, accepted) in [
        (&agent, true, true),
        (&agent, false, true),
        (&none, false, true),
        (&none, true, false),
        (&stranger_trusting, true, false),
        (&stranger_trusting, false, false),
        (&stranger, true, false),
    ] {
        let result = shake(
            &tls_config::rpc_client(client, &expect),
            &tls_config::rpc_server(&server, mandatory),
            "server.dc1.consul",
        );
        assert_eq!(
            result.is_ok(),
            accepted,
            "{client:?} {mandatory}: {:?}",
            result.err()
        );
        if let Ok((_, s)) = result {
            let names = s
                .peer_certificates()
                .map(|chain| tls_config::peer_identities(chain, "consul"))
                .unwrap_or_default();
            assert_eq!(names, client.identities());
            assert_eq!(s.alpn_protocol(), Some(tls_config::RPC_ALPN));
            assert_eq!(s.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
        }
    }
}

#[test]
fn only_gateways_link_sites() {
    let ours = authority();
    let other = authority();
    let dir = temp_dir();
    let elsewhere = temp_dir();
    let one = material(&dir, &ours, Kind::Gateway, "dc1");
    let two = material(&dir, &ours, Kind::Gateway, "dc2");
    let server = material(&dir, &ours, Kind::Server, "dc2");
    let stranger = material(&elsewhere, &other, Kind::Gateway, "dc2");
    // (dials, listens, expected datacenter, accepted)
    for (client, listener, datacenter, accepted) in [
        (&one, &two, Some("dc2"), true),
        (&one, &two, None, true),
        (&one, &two, Some("dc3"), false),
        (&one, &server, Some("dc2"), false),
        (&one, &server, None, false),
        (&server, &two, Some("dc2"), false),
        (&stranger, &two, Some("dc2"), false),
        (&one, &stranger, None, false),
        (&nameless(&dir, "ca.pem"), &two, Some("dc2"), false),
    ] {
        let result = shake(
            &tls_config::wan_client(client, datacenter),
            &tls_config::wan_server(listener),
            "gateway.dc2.consul",
        );
        assert_eq!(
            result.is_ok(),
            accepted,
            "{client:?} to {listener:?} as {datacenter:?}: {:?}",
            result.err()
        );
        if let Ok((c, _)) = result {
            assert_eq!(c.alpn_protocol(), Some(tls_config::WAN_ALPN));
        }
    }
}

#[test]
fn who_is_on_a_revocation_list_is_refused_by_every_link() {
    let ours = authority();
    let other = authority();
    // The verifying and the revoked party.
    let verifier_dir = temp_dir();
    let peer_dir = temp_dir();
    let now = SystemTime::now();
    for kind in [Kind::Server, Kind::Client, Kind::Gateway] {
        let one = material(&verifier_dir, &ours, kind, "dc1");
        let two = material(&peer_dir, &ours, kind, "dc1");
        let name = format!(
            "{}.dc1.consul",
            if kind == Kind::Client {
                "agent"
            } else {
                kind.as_str()
            }
        );
        let meet = |one: &Arc<Material>, two: &Arc<Material>| match kind {
            Kind::Gateway => shake(
                &tls_config::wan_client(one, None),
                &tls_config::wan_server(two),
                &name,
            ),
            Kind::Server => shake(
                &tls_config::rpc_client(one, &identity(Role::Server, "dc1")),
                &tls_config::rpc_server(two, true),
                &name,
            ),
            _ => shake(
                &tls_config::https_client(one, None),
                &tls_config::https_server(two, true),
                &name,
            ),
        };
        meet(&one, &two).unwrap();
        meet(&two, &one).unwrap();
        let cert = CertificateDer::from_pem_file(
            peer_dir.path().join(format!("dc1-{}.pem", kind.as_str())),
        )
        .unwrap();
        let file = std::fs::read_to_string(verifier_dir.path().join("ca.pem")).unwrap();
        write(
            &verifier_dir,
            "ca.pem",
            ours.revoke(&[cert], &file, now).unwrap(),
        );
        assert!(one.reload().unwrap());
        for refused in [meet(&one, &two), meet(&two, &one)] {
            assert!(refused.err().unwrap().contains("Revoked"), "{kind:?}");
        }
    }
    // A list has all revocations of its authority, and applies to no other.
    let file = std::fs::read_to_string(verifier_dir.path().join("ca.pem")).unwrap();
    let one = files(&verifier_dir, &ours, &subject(Kind::Server, "dc1"), now);
    let own = [CertificateDer::from_pem_file(one.cert.as_ref().unwrap()).unwrap()];
    let file = ours
        .revoke(&own, &ours.revoke(&own, &file, now).unwrap(), now)
        .unwrap();
    assert_eq!(
        (
            file.matches("BEGIN X509 CRL").count(),
            file.matches("BEGIN CERTIFICATE").count()
        ),
        (1, 1)
    );
    let der = CertificateRevocationListDer::from_pem_slice(file.as_bytes()).unwrap();
    let (_, list) = x509_parser::parse_x509_crl(&der).unwrap();
    assert_eq!(list.iter_revoked_certificates().count(), 2);
    assert!(
        other
            .revoke(&own, "", now)
            .unwrap_err()
            .0
            .contains("another CA")
    );
    // Lists in separate files; one with a flipped bit is refused.
    let lists = temp_dir();
    write(&lists, "ca.pem", ours.cert_pem());
    let apart = Files {
        ca: vec![lists.path().to_owned()],
        ..one
    };
    write(&lists, "list.pem", other.revoke(&[], "", now).unwrap());
    Material::load(apart.clone(), "consul").unwrap();
    let mut list = ours.revoke(&own, "", now).unwrap();
    write(&lists, "list.pem", &list);
    assert!(
        Material::load(apart.clone(), "consul")
            .unwrap_err()
            .0
            .contains("was revoked by its CA")
    );
    let at = list.find("\n-----END").unwrap() - 8;
    let other = if &list[at..=at] == "A" { "B" } else { "A" };
    list.replace_range(at..=at, other);
    write(&lists, "list.pem", &list);
    assert!(
        Material::load(apart, "consul")
            .unwrap_err()
            .0
            .contains("did not sign")
    );
}

/// Each kind of certificate of a readmitted datacenter, on each kind of connection, in both
/// directions.
#[test]
fn certificates_from_before_a_readmission_are_refused_by_every_link() {
    let ours = authority();
    let dir = temp_dir();
    let elsewhere = temp_dir();
    let now = SystemTime::now();
    let hour = Duration::from_secs(3600);
    let readmitted = now - hour;
    let unix = readmitted
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let material_for = |kind, datacenter, issued| {
        Material::load(
            files(&elsewhere, &ours, &subject(kind, datacenter), issued),
            "consul",
        )
        .unwrap()
    };
    for kind in [Kind::Server, Kind::Client, Kind::Gateway] {
        let verifier = material(&dir, &ours, kind, "dc1");
        verifier.set_readmitted([("dc2".to_owned(), unix)].into());
        let name = |dc: &str| {
            format!(
                "{}.{dc}.consul",
                if kind == Kind::Client {
                    "agent"
                } else {
                    kind.as_str()
                }
            )
        };
        let meet = |one: &Arc<Material>, two: &Arc<Material>, dc: &str| match kind {
            Kind::Gateway => shake(
                &tls_config::wan_client(one, None),
                &tls_config::wan_server(two),
                &name(dc),
            ),
            Kind::Server => shake(
                &tls_config::rpc_client(one, &identity(Role::Server, dc)),
                &tls_config::rpc_server(two, true),
                &name(dc),
            ),
            _ => shake(
                &tls_config::https_client(one, None),
                &tls_config::https_server(two, true),
                &name(dc),
            ),
        };
        // (datacenter, issued, accepted)
        for (datacenter, issued, accepted) in [
            ("dc2", readmitted - hour, false),
            ("dc2", readmitted - Duration::from_secs(1), false),
            ("dc2", readmitted, true),
            ("dc2", now, true),
            ("dc3", readmitted - hour, true),
        ] {
            let peer = material_for(kind, datacenter, issued);
            for result in [
                meet(&verifier, &peer, datacenter),
                meet(&peer, &verifier, "dc1"),
            ] {
                let error = result.err();
                assert_eq!(
                    error.is_none(),
                    accepted,
                    "{kind:?} {datacenter} {issued:?}: {error:?}"
                );
                assert!(error.is_none_or(|text| text.contains("before dc2 was readmitted")));
            }
            // The reason is remembered for datacenters that only dial out.
            let refused = verifier.refused_caller(datacenter, now);
            assert_eq!(
                refused.is_some(),
                kind == Kind::Gateway && !accepted,
                "{kind:?} {datacenter}: {refused:?}"
            );
        }
    }
    // Consul's certificates have no issue time: `notBefore` is used.
    let consul = CertificateDer::from_pem_file(data("dc1-client-consul-0.pem")).unwrap();
    let (_, parsed) = x509_parser::parse_x509_certificate(&consul).unwrap();
    let begins = u64::try_from(parsed.validity().not_before.timestamp()).unwrap();
    for (since, accepted) in [(begins, true), (begins + 1, false)] {
        let verifier = Material::load(
            Files {
                ca: vec![data("consul-agent-ca.pem")],
                cert: None,
                key: None,
            },
            "consul",
        );
        let verifier = verifier.unwrap();
        verifier.set_readmitted([("dc1".to_owned(), since)].into());
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(begins + 1);
        assert_eq!(verifier.accepts(&consul, at), accepted);
    }
}

#[test]
fn another_domain_makes_no_role() {
    let ours = authority();
    let dir = temp_dir();
    let wrong = causeway_certs::certificates::Subject {
        domain: "evil".to_owned(),
        ..subject(Kind::Gateway, "dc2")
    };
    let wrong = Material::load(files(&dir, &ours, &wrong, SystemTime::now()), "consul").unwrap();
    assert_eq!(wrong.identities(), []);
    assert!(
        wrong
            .require(Role::Gateway, "dc2")
            .unwrap_err()
            .0
            .contains("tls cert create -gateway -dc dc2")
    );
    let one = material(&dir, &ours, Kind::Gateway, "dc1");
    assert!(
        shake(
            &tls_config::wan_client(&one, None),
            &tls_config::wan_server(&wrong),
            "x.y"
        )
        .is_err()
    );
}

#[test]
fn a_wildcard_is_no_server() {
    let ours = authority();
    let dir = temp_dir();
    let wild = causeway_certs::certificates::Subject {
        additional_dns: vec!["*.dc1.consul".to_owned()],
        ..subject(Kind::Client, "dc1")
    };
    let wild = Material::load(files(&dir, &ours, &wild, SystemTime::now()), "consul").unwrap();
    let agent = material(&dir, &ours, Kind::Client, "dc1");
    let expect = tls_config::rpc_client(&agent, &identity(Role::Server, "dc1"));
    assert!(
        shake(
            &expect,
            &tls_config::rpc_server(&wild, false),
            "server.dc1.consul"
        )
        .is_err()
    );
}

#[test]
fn certificates_of_consuls_own_cli_are_accepted() {
    let load = |name: &str| {
        let files = Files {
            ca: vec![data("consul-agent-ca.pem")],
            cert: Some(data(&format!("{name}.pem"))),
            key: Some(data(&format!("{name}-key.pem"))),
        };
        Material::load(files, "consul").unwrap()
    };
    let server = load("dc1-server-consul-0");
    let client = load("dc1-client-consul-0");
    assert_eq!(server.identities(), [identity(Role::Server, "dc1")]);
    assert_eq!(client.identities(), [], "Consul knows no name for agents");
    let expect = tls_config::rpc_client(&client, &identity(Role::Server, "dc1"));
    shake(
        &expect,
        &tls_config::rpc_server(&server, true),
        "server.dc1.consul",
    )
    .unwrap();
    let expect = tls_config::rpc_client(&server, &identity(Role::Server, "dc1"));
    shake(
        &expect,
        &tls_config::rpc_server(&client, true),
        "server.dc1.consul",
    )
    .unwrap_err();
}

#[test]
fn listeners_refuse_certificates_of_other_datacenters() {
    let ours = authority();
    let dir = temp_dir();
    let callers = temp_dir();
    let server = material(&dir, &ours, Kind::Server, "dc1");
    server.set_datacenter("dc1");
    let load = |subject: &causeway_certs::certificates::Subject| {
        Material::load(files(&callers, &ours, subject, SystemTime::now()), "consul").unwrap()
    };
    let enter = |caller: &Arc<Material>| {
        let rpc = tls_config::rpc_client(caller, &identity(Role::Server, "dc1"));
        let https = tls_config::https_client(caller, None);
        [
            shake(
                &rpc,
                &tls_config::rpc_server(&server, true),
                "server.dc1.consul",
            ),
            shake(
                &rpc,
                &tls_config::rpc_server(&server, false),
                "server.dc1.consul",
            ),
            shake(
                &https,
                &tls_config::https_server(&server, true),
                "localhost",
            ),
            shake(
                &https,
                &tls_config::https_server(&server, false),
                "localhost",
            ),
        ]
        .map(|result| result.map(drop))
    };
    for kind in [Kind::Server, Kind::Gateway, Kind::Client, Kind::Cli] {
        assert_eq!(
            enter(&load(&subject(kind, "dc1"))),
            [const { Ok(()) }; 4],
            "{kind:?}"
        );
        let other = load(&subject(kind, "dc3"));
        for result in enter(&other) {
            let text = result.expect_err("a certificate of dc3");
            assert!(
                text.contains("names dc3, but this is dc1"),
                "{kind:?}: {text}"
            );
        }
        assert!(other.refused_in("dc1").is_some() && other.refused_in("dc3").is_none());
        // One certificate for several datacenters.
        let both = vec![format!("{}.dc1.consul", kind.as_str())];
        let both = load(&causeway_certs::certificates::Subject {
            additional_dns: both,
            ..subject(kind, "dc3")
        });
        assert_eq!(enter(&both), [const { Ok(()) }; 4], "{kind:?}");
    }
    // An operator's own PKI, without datacenters in its names.
    let own = causeway_certs::certificates::Subject {
        domain: "example.net".to_owned(),
        ..subject(Kind::Client, "web-1")
    };
    assert_eq!(enter(&load(&own)), [const { Ok(()) }; 4]);
}

#[test]
fn no_session_is_resumed() {
    let ours = authority();
    let dir = temp_dir();
    let server = material(&dir, &ours, Kind::Server, "dc1");
    let client = tls_config::rpc_client(&server, &identity(Role::Server, "dc1"));
    let listener = tls_config::rpc_server(&server, true);
    for _ in 0..3 {
        let (c, s) = shake(&client, &listener, "server.dc1.consul").unwrap();
        assert_eq!(
            (c.handshake_kind(), s.handshake_kind()),
            (Some(HandshakeKind::Full), Some(HandshakeKind::Full))
        );
    }
}

#[test]
fn https_verifies_the_host_and_takes_tls_12() {
    let ours = authority();
    let dir = temp_dir();
    let server = material(&dir, &ours, Kind::Server, "dc1");
    let listener = tls_config::https_server(&server, false);
    let browser = nameless(&dir, "ca.pem");
    for (dialled, instead, accepted) in [
        ("localhost", None, true),
        ("127.0.0.1", None, true),
        ("::1", None, true),
        ("server.dc1.consul", None, true),
        ("example.com", None, false),
        ("example.com", Some("server.dc1.consul"), true),
        ("localhost", Some("server.dc2.consul"), false),
        ("localhost", Some("no name!"), false),
    ] {
        let result = shake(
            &tls_config::https_client(&browser, instead),
            &listener,
            dialled,
        );
        assert_eq!(
            result.is_ok(),
            accepted,
            "{dialled} {instead:?}: {:?}",
            result.err()
        );
    }
    shake(
        &tls_config::https_client_unverified().unwrap(),
        &listener,
        "example.com",
    )
    .unwrap();
    assert!(
        shake(
            &tls_config::https_client(&browser, None),
            &tls_config::https_server(&server, true),
            "localhost"
        )
        .is_err()
    );

    let mut roots = rustls::RootCertStore::empty();
    let pem = std::fs::read(dir.path().join("ca.pem")).unwrap();
    roots
        .add(rustls_pki_types::pem::PemObject::from_pem_slice(&pem).unwrap())
        .unwrap();
    let old = ClientConfig::builder_with_provider(causeway_certs::verify::provider())
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let old = Arc::new(old);
    shake(&old, &listener, "localhost").unwrap();
    shake(
        &old,
        &tls_config::rpc_server(&server, false),
        "server.dc1.consul",
    )
    .unwrap_err();

    // Configured rules, checked by the negotiated parameters.
    let agreed = |rules: &tls_config::HttpsRules, client: &Arc<ClientConfig>| {
        let (c, _) = shake(
            client,
            &tls_config::https_server_with(&server, false, &rules.validate().unwrap()),
            "localhost",
        )
        .ok()?;
        Some((c.protocol_version()?, c.negotiated_cipher_suite()?.suite()))
    };
    let only_13 = tls_config::HttpsRules {
        only_13: true,
        ..tls_config::HttpsRules::default()
    };
    assert!(
        agreed(&only_13, &old).is_none()
            && agreed(&only_13, &tls_config::https_client(&browser, None)).is_some()
    );
    let (suites, without) = tls_config::parse_cipher_suites(
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA",
    )
    .unwrap();
    assert_eq!((suites.len(), without.len()), (2, 1));
    let one = tls_config::HttpsRules {
        suites,
        ..tls_config::HttpsRules::default()
    };
    let (version, suite) = agreed(&one, &old).unwrap();
    assert!(
        version == rustls::ProtocolVersion::TLSv1_2 && format!("{suite:?}").contains("CHACHA20"),
        "{suite:?}"
    );
    assert_eq!(
        tls_config::parse_cipher_suites("TLS_FOO"),
        Err(tls_config::UnknownCipherSuite("TLS_FOO".to_owned()))
    );
}

#[test]
fn clocks_half_an_hour_apart_link_and_days_do_not() {
    let now = SystemTime::now();
    let minutes = |n: u64| Duration::from_secs(60 * n);
    let set_back = causeway_certs::authority::BACKDATE_DURATION;
    let day = Duration::from_secs(24 * 3600);
    // The authority is older than all of the certificates.
    let ours = causeway_certs::authority::Authority::create(30, &[], now - 3 * day).unwrap();
    let dir = temp_dir();
    let one = material(&dir, &ours, Kind::Gateway, "dc1");
    // (issue time, state, accepted)
    for (at, what, accepted) in [
        (
            now + Duration::from_secs(1900),
            "issued by a clock 1,900 s ahead",
            true,
        ),
        (
            now - Duration::from_secs(1900),
            "issued by a clock 1,900 s behind",
            true,
        ),
        (now + set_back + minutes(30), "valid in 30 minutes", true),
        (now + set_back + minutes(90), "valid in 90 minutes", false),
        (now - day - minutes(30), "expired 30 minutes ago", true),
        (now - day - minutes(90), "expired 90 minutes ago", false),
    ] {
        let result = Material::load(
            files(&dir, &ours, &subject(Kind::Gateway, "dc2"), at),
            "consul",
        );
        assert_eq!(result.is_ok(), accepted, "{what}: {:?}", result.err());
        let Ok(two) = result else { continue };
        shake(
            &tls_config::wan_client(&one, Some("dc2")),
            &tls_config::wan_server(&two),
            "gateway.dc2.consul",
        )
        .map_err(|e| format!("{what}: {e}"))
        .unwrap();
        shake(
            &tls_config::wan_client(&two, Some("dc1")),
            &tls_config::wan_server(&one),
            "gateway.dc1.consul",
        )
        .map_err(|e| format!("{what}, dialling: {e}"))
        .unwrap();
    }
}

/// A peer's certificate is verified at each handshake, not only at our startup.
#[test]
fn an_expired_peer_is_refused() {
    let now = SystemTime::now();
    let day = Duration::from_secs(24 * 3600);
    let ours = causeway_certs::authority::Authority::create(30, &[], now - 3 * day).unwrap();
    let dir = temp_dir();
    let one = material(&dir, &ours, Kind::Gateway, "dc1");
    let old = files(
        &dir,
        &ours,
        &subject(Kind::Gateway, "dc2"),
        now - day - Duration::from_secs(7200),
    );
    let pem = |path: &Option<std::path::PathBuf>| std::fs::read(path.as_ref().unwrap()).unwrap();
    let chain = vec![rustls_pki_types::pem::PemObject::from_pem_slice(&pem(&old.cert)).unwrap()];
    let key = rustls_pki_types::pem::PemObject::from_pem_slice(&pem(&old.key)).unwrap();
    let mut config = ServerConfig::builder_with_provider(causeway_certs::verify::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    config.alpn_protocols = vec![tls_config::WAN_ALPN.to_vec()];
    let text = shake(
        &tls_config::wan_client(&one, Some("dc2")),
        &Arc::new(config),
        "gateway.dc2.consul",
    )
    .unwrap_err();
    assert!(text.contains("no longer valid"), "{text}");
}

/// The TLS alert says that the certificate is outside its validity. The datacenter is remembered,
/// unless the certificate may be forged.
#[test]
fn an_expired_caller_is_told_apart_and_remembered() {
    let now = SystemTime::now();
    let day = Duration::from_secs(24 * 3600);
    let [ours, other] = [(); 2]
        .map(|()| causeway_certs::authority::Authority::create(30, &[], now - 3 * day).unwrap());
    let dir = temp_dir();
    let one = material(&dir, &ours, Kind::Gateway, "dc1");
    for (authority, datacenter) in [(&ours, "dc2"), (&other, "dc3")] {
        let old = files(
            &dir,
            authority,
            &subject(Kind::Gateway, datacenter),
            now - day - Duration::from_secs(7200),
        );
        let pem =
            |path: &Option<std::path::PathBuf>| std::fs::read(path.as_ref().unwrap()).unwrap();
        let chain =
            vec![rustls_pki_types::pem::PemObject::from_pem_slice(&pem(&old.cert)).unwrap()];
        let key = rustls_pki_types::pem::PemObject::from_pem_slice(&pem(&old.key)).unwrap();
        let mut config = ClientConfig::builder_with_provider(causeway_certs::verify::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(tls_config::verifier::NoVerification))
            .with_client_auth_cert(chain, key)
            .unwrap();
        config.alpn_protocols = vec![tls_config::WAN_ALPN.to_vec()];
        let text = shake(
            &Arc::new(config),
            &tls_config::wan_server(&one),
            "gateway.dc1.consul",
        )
        .unwrap_err();
        assert!(
            text.starts_with("server: ") && (datacenter == "dc3" || text.contains("expired")),
            "{text}"
        );
    }
    let reason = one.refused_caller("dc2", now).unwrap().to_string();
    assert!(reason.contains("no longer valid"), "{reason}");
    assert_eq!(one.refused_caller("dc3", now), None);
}

#[tokio::test]
async fn quic_takes_the_configurations() {
    use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
    let ours = authority();
    let dir = temp_dir();
    let one = material(&dir, &ours, Kind::Gateway, "dc1");
    let two = material(&dir, &ours, Kind::Gateway, "dc2");
    let agent = material(&dir, &ours, Kind::Client, "dc1");

    let config = QuicServerConfig::try_from(tls_config::wan_server(&two)).unwrap();
    let config = quinn::ServerConfig::with_crypto(Arc::new(config));
    let listener = quinn::Endpoint::server(config, "127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = listener.local_addr().unwrap();
    let accepting = listener.clone();
    let accepted = tokio::spawn(async move {
        let mut names = Vec::new();
        while let Some(incoming) = accepting.accept().await {
            if let Ok(connection) = incoming.await {
                let chain = connection.peer_identity().unwrap();
                let chain = chain
                    .downcast::<Vec<rustls_pki_types::CertificateDer<'static>>>()
                    .unwrap();
                names.extend(tls_config::peer_identities(&chain, "consul"));
                connection
                    .open_uni()
                    .await
                    .unwrap()
                    .write_all(b"welcome")
                    .await
                    .unwrap();
                connection.closed().await;
            }
        }
        names
    });
    for (material, accepted) in [(&one, true), (&agent, false)] {
        let config =
            QuicClientConfig::try_from(tls_config::wan_client(material, Some("dc2"))).unwrap();
        let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let config = quinn::ClientConfig::new(Arc::new(config));
        let connection = endpoint
            .connect_with(config, addr, "gateway.dc2.consul")
            .unwrap()
            .await
            .unwrap();
        // With TLS 1.3 the client learns of a rejected certificate only after its handshake.
        let greeted = tokio::time::timeout(TEST_TIMEOUT, connection.accept_uni())
            .await
            .unwrap();
        assert_eq!(greeted.is_ok(), accepted, "{material:?}");
        connection.close(0_u32.into(), b"");
        endpoint.wait_idle().await;
    }
    listener.close(0_u32.into(), b"");
    assert_eq!(accepted.await.unwrap(), [identity(Role::Gateway, "dc1")]);
}
