#![allow(clippy::disallowed_methods, reason = "tests draw their keys")]

mod binding_rules;

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{AuthMethod, BindingRule, Change, Item, Ref, Role, Token};
use causeway_proto::command::{Command, command};
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use serde_json::{Value, json};

use super::bind::TemplateError;
use super::key::Alg;
use super::*;
use crate::store::Store;

/// Current time in these tests (Unix seconds).
const NOW: i64 = 2_000_000_000;

/// Signs test tokens.
enum Signer {
    Rsa(RsaKeyPair),
    Ec(EcdsaKeyPair, SystemRandom),
    Ed(Ed25519KeyPair),
    /// HMAC with this secret.
    Mac(Vec<u8>),
    Nobody,
}

fn rsa() -> Signer {
    // Generated for these tests only.
    let text = include_str!("testkey.txt").replace('\n', "");
    Signer::Rsa(RsaKeyPair::from_pkcs8(&STANDARD.decode(text).unwrap()).unwrap())
}

fn ec(which: &'static signature::EcdsaSigningAlgorithm) -> Signer {
    let rng = SystemRandom::new();
    let key = EcdsaKeyPair::generate_pkcs8(which, &rng).unwrap();
    Signer::Ec(
        EcdsaKeyPair::from_pkcs8(which, key.as_ref(), &rng).unwrap(),
        rng,
    )
}

fn p256() -> Signer {
    ec(&signature::ECDSA_P256_SHA256_FIXED_SIGNING)
}

fn ed(seed: u8) -> Signer {
    Signer::Ed(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap())
}

fn length(bytes: usize) -> Vec<u8> {
    match bytes {
        0..128 => vec![bytes as u8],
        128..256 => vec![0x81, bytes as u8],
        _ => vec![0x82, (bytes >> 8) as u8, bytes as u8],
    }
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    [vec![tag], length(content.len()), content.to_vec()].concat()
}

impl Signer {
    /// Its public key as PEM.
    fn pem(&self) -> String {
        let (algorithm, data): (Vec<u8>, &[u8]) = match self {
            Self::Rsa(key) => (
                vec![0x06, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1, 5, 0],
                key.public_key().as_ref(),
            ),
            Self::Ec(key, _) => {
                let data = key.public_key().as_ref();
                let curve: &[u8] = match data.len() {
                    65 => &[0x06, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7],
                    _ => &[0x06, 5, 0x2b, 0x81, 0x04, 0, 0x22],
                };
                (
                    [&[0x06, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1], curve].concat(),
                    data,
                )
            }
            Self::Ed(key) => (vec![0x06, 3, 0x2b, 0x65, 0x70], key.public_key().as_ref()),
            Self::Mac(_) | Self::Nobody => unreachable!("has no public key"),
        };
        let spki = der(
            0x30,
            &[der(0x30, &algorithm), der(0x03, &[&[0], data].concat())].concat(),
        );
        format!(
            "-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n",
            STANDARD.encode(spki)
        )
    }

    fn sign(&self, alg: &str, signed: &[u8]) -> Vec<u8> {
        match self {
            Self::Rsa(key) => {
                let padding: &dyn signature::RsaEncoding = match alg {
                    "RS384" => &signature::RSA_PKCS1_SHA384,
                    "RS512" => &signature::RSA_PKCS1_SHA512,
                    "PS256" => &signature::RSA_PSS_SHA256,
                    "PS384" => &signature::RSA_PSS_SHA384,
                    "PS512" => &signature::RSA_PSS_SHA512,
                    _ => &signature::RSA_PKCS1_SHA256,
                };
                let mut out = vec![0; key.public().modulus_len()];
                key.sign(padding, &SystemRandom::new(), signed, &mut out)
                    .unwrap();
                out
            }
            Self::Ec(key, rng) => key.sign(rng, signed).unwrap().as_ref().to_vec(),
            Self::Ed(key) => key.sign(signed).as_ref().to_vec(),
            Self::Mac(secret) => {
                let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret);
                ring::hmac::sign(&key, signed).as_ref().to_vec()
            }
            Self::Nobody => Vec::new(),
        }
    }

    fn jwt_of(&self, header: &str, payload: &str, alg: &str) -> String {
        let signed = format!(
            "{}.{}",
            URL_SAFE_NO_PAD.encode(header),
            URL_SAFE_NO_PAD.encode(payload)
        );
        let signature = URL_SAFE_NO_PAD.encode(self.sign(alg, signed.as_bytes()));
        format!("{signed}.{signature}")
    }

    fn jwt(&self, alg: &str, claims: &Value) -> String {
        self.jwt_of(
            &json!({ "alg": alg, "typ": "JWT" }).to_string(),
            &claims.to_string(),
            alg,
        )
    }
}

/// Valid claims with some changes; `null` removes one.
fn claims(changed: Value) -> Value {
    let mut claims = json!({
        "iss": "iss", "aud": "us", "iat": NOW - 10, "nbf": NOW - 10, "exp": NOW + 600, "name": "Bob", "groups": ["g1", "g2"],
    });
    for (key, value) in changed.as_object().unwrap() {
        claims[key] = value.clone();
    }
    claims
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !value.is_null());
    claims
}

fn config_of(more: Value, pem: &str) -> Config {
    let mut config = json!({
        "JWTValidationPubKeys": [pem], "BoundAudiences": ["other", "us"], "BoundIssuer": "iss",
        "ClaimMappings": { "name": "name", "/deep/x": "deep", "n": "n" }, "ListClaimMappings": { "groups": "groups" },
    });
    for (key, value) in more.as_object().unwrap() {
        config[key] = value.clone();
    }
    Config::parse(&config.to_string()).unwrap()
}

fn logged_in(config: &Config, token: &str) -> Result<Claims, String> {
    let config::Source::Static(keys) = &config.source else {
        panic!("keys are given here")
    };
    let jws = Jws::parse(token).map_err(|e| e.to_string())?;
    verify(config, &jws, keys, NOW).map_err(|e| e.to_string())
}

#[test]
fn each_algorithm_verifies_with_its_own_sort_of_key_and_no_other() {
    let signers = [
        (
            rsa(),
            &["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"][..],
        ),
        (p256(), &["ES256"]),
        (ec(&signature::ECDSA_P384_SHA384_FIXED_SIGNING), &["ES384"]),
        (ed(1), &["EdDSA"]),
    ];
    for (signer, algs) in &signers {
        let config = config_of(json!({}), &signer.pem());
        for alg in *algs {
            let token = signer.jwt(alg, &claims(json!({})));
            assert_eq!(
                logged_in(&config, &token).unwrap().values["name"],
                "Bob",
                "{alg}"
            );
            for (other, theirs) in &signers {
                if theirs != algs {
                    let config = config_of(json!({}), &other.pem());
                    assert_eq!(
                        logged_in(&config, &token),
                        Err(JwsError::NoKey.to_string()),
                        "{alg} with {theirs:?}"
                    );
                }
            }
            // Correctly signed, but the header states another algorithm.
            for text in ["RS256", "PS256", "ES256", "ES384", "EdDSA", "RS512"]
                .iter()
                .filter(|text| *text != alg)
            {
                let header = json!({ "alg": text }).to_string();
                let token = signer.jwt_of(&header, &claims(json!({})).to_string(), alg);
                assert_eq!(
                    logged_in(&config, &token),
                    Err(JwsError::NoKey.to_string()),
                    "{alg} said to be {text}"
                );
            }
        }
    }
}

#[test]
fn a_public_key_is_nobodys_secret_and_nobody_signs_with_nothing() {
    let signer = rsa();
    let config = config_of(json!({}), &signer.pem());
    let pem = signer.pem();
    for alg in [
        "HS256", "HS384", "HS512", "none", "None", "NONE", "nOnE", "", "rs256", "RS256 ", "ES512",
        "ES256K", "dir",
    ] {
        for signer in [
            &Signer::Mac(pem.clone().into_bytes()),
            &Signer::Nobody,
            &signer,
        ] {
            let error = logged_in(&config, &signer.jwt(alg, &claims(json!({})))).unwrap_err();
            assert_eq!(
                error,
                format!("the token is signed with {alg:?}, which this auth method does not take")
            );
        }
        let method =
            json!({ "JWTSupportedAlgs": [alg], "JWTValidationPubKeys": [pem] }).to_string();
        assert_eq!(
            Config::parse(&method),
            Err(ConfigError::Alg(alg.to_owned()))
        );
    }
    // A supported algorithm's name with no signature, or with that of an HMAC.
    for signer in [Signer::Mac(pem.into_bytes()), Signer::Nobody] {
        let token = signer.jwt("RS256", &claims(json!({})));
        assert_eq!(logged_in(&config, &token), Err(JwsError::NoKey.to_string()));
    }
}

#[test]
fn only_the_algorithms_that_the_method_names() {
    let signer = rsa();
    let config = config_of(json!({ "JWTSupportedAlgs": ["RS256"] }), &signer.pem());
    assert!(logged_in(&config, &signer.jwt("RS256", &claims(json!({})))).is_ok());
    let error = logged_in(&config, &signer.jwt("RS512", &claims(json!({})))).unwrap_err();
    assert_eq!(
        error,
        "the token is signed with \"RS512\", which this auth method does not take"
    );
}

#[test]
fn whatever_is_altered_is_refused() {
    let signer = p256();
    let config = config_of(json!({}), &signer.pem());
    let token = signer.jwt("ES256", &claims(json!({})));
    assert!(logged_in(&config, &token).is_ok());
    for at in 0..token.len() {
        for other in ['A', 'B', '.', '=', '\0'] {
            let mut altered = token.clone();
            altered.replace_range(at..=at, &other.to_string());
            assert!(
                altered == token || logged_in(&config, &altered).is_err(),
                "{at} {other}"
            );
        }
        assert!(logged_in(&config, &token[..at]).is_err(), "cut at {at}");
    }
    for altered in [
        format!("{token}A"),
        format!("{token}="),
        format!("{token}."),
        format!(" {token}"),
        format!("{token}.{token}"),
    ] {
        assert!(logged_in(&config, &altered).is_err());
    }
}

#[test]
fn what_cannot_be_read_is_refused_before_any_key_is_looked_at() {
    let signer = ed(1);
    let config = config_of(json!({}), &signer.pem());
    let header = r#"{"alg":"EdDSA"}"#;
    let payload = claims(json!({})).to_string();
    let verify_parts =
        |header: &str, payload: &str| logged_in(&config, &signer.jwt_of(header, payload, "EdDSA"));
    assert!(verify_parts(header, &payload).is_ok());
    for (bad, text) in [
        ("", "missing jwt"),
        (
            "x",
            "error parsing token: compact JWS format must have three parts",
        ),
        (
            "a.b",
            "error parsing token: compact JWS format must have three parts",
        ),
        (
            "a.b.c.d",
            "error parsing token: compact JWS format must have three parts",
        ),
        (
            "a.b.c",
            "error parsing token: its header is no base64url, or no JSON object that names everything once",
        ),
    ] {
        assert_eq!(logged_in(&config, bad), Err(text.to_owned()));
    }

    for header in [
        "[]",
        "{",
        "{}",
        r#"{"alg":5}"#,
        r#"{"alg":"EdDSA","alg":"EdDSA"}"#,
    ] {
        assert!(
            verify_parts(header, &payload)
                .unwrap_err()
                .contains("its header"),
            "{header}"
        );
    }
    for header in [
        r#"{"alg":"EdDSA","crit":["exp"]}"#,
        r#"{"alg":"EdDSA","b64":false}"#,
    ] {
        assert_eq!(
            verify_parts(header, &payload),
            Err(JwsError::Critical.to_string())
        );
    }
    for payload in ["[]", "nojson", r#"{"aud":"us","aud":"us"}"#, "5"] {
        assert_eq!(
            verify_parts(header, payload),
            Err(ClaimError::Unreadable.to_string()),
            "{payload}"
        );
    }

    let long = signer.jwt(
        "EdDSA",
        &claims(json!({ "x": "y".repeat(jws::MAX_TOKEN_BYTES) })),
    );
    assert_eq!(
        Jws::parse(&long).unwrap_err(),
        JwsError::TooLong(long.len())
    );
    let just = signer.jwt(
        "EdDSA",
        &claims(json!({ "x": "y".repeat(jws::MAX_TOKEN_BYTES / 2) })),
    );
    assert!(logged_in(&config, &just).is_ok());
}

#[test]
fn times_count_as_in_consul() {
    let signer = ed(1);
    let plain = config_of(json!({}), &signer.pem());
    let strict = config_of(
        json!({ "ExpirationLeeway": -1, "NotBeforeLeeway": "-1s", "ClockSkewLeeway": -1_000_000_000 }),
        &signer.pem(),
    );
    let wide = config_of(
        json!({ "ExpirationLeeway": "10m", "NotBeforeLeeway": 600_000_000_000_i64, "ClockSkewLeeway": "1h" }),
        &signer.pem(),
    );
    let expired = ClaimError::Expired.to_string();
    let early = ClaimError::NotYet.to_string();
    let future = ClaimError::FromTheFuture.to_string();
    let none = ClaimError::NoTimes.to_string();
    let no = |text: &String| Err(text.clone());

    for (changed, by_default, by_strict, by_wide) in [
        (
            json!({ "exp": NOW - 1000 }),
            no(&expired),
            no(&expired),
            Ok(()),
        ),
        (
            json!({ "exp": NOW - 61 }),
            no(&expired),
            no(&expired),
            Ok(()),
        ),
        (json!({ "exp": NOW - 60 }), Ok(()), no(&expired), Ok(())),
        (json!({ "exp": NOW }), Ok(()), Ok(()), Ok(())),
        (
            json!({ "exp": NOW - 5000 }),
            no(&expired),
            no(&expired),
            no(&expired),
        ),
        (json!({ "nbf": NOW + 61 }), no(&early), no(&early), Ok(())),
        (json!({ "nbf": NOW + 60 }), Ok(()), no(&early), Ok(())),
        (json!({ "iat": NOW + 61 }), no(&future), no(&future), Ok(())),
        (
            json!({ "iat": NOW + 61, "nbf": null }),
            no(&early),
            no(&early),
            Ok(()),
        ),
        (
            json!({ "iat": null, "nbf": null, "exp": null }),
            no(&none),
            no(&none),
            no(&none),
        ),
        (
            json!({ "iat": 0, "nbf": 0, "exp": 0 }),
            no(&none),
            no(&none),
            no(&none),
        ),
        // A missing `exp` is derived from the latest start, plus 150 s by default.
        (json!({ "exp": null }), Ok(()), no(&expired), Ok(())),
        (
            json!({ "exp": null, "iat": NOW - 211, "nbf": NOW - 300 }),
            no(&expired),
            no(&expired),
            Ok(()),
        ),
        (
            json!({ "exp": null, "iat": NOW - 210, "nbf": NOW - 300 }),
            Ok(()),
            no(&expired),
            Ok(()),
        ),
        // A missing start is derived from `exp`.
        (
            json!({ "iat": null, "nbf": null, "exp": NOW + 600 }),
            no(&early),
            no(&early),
            Ok(()),
        ),
        (
            json!({ "iat": null, "nbf": null, "exp": NOW + 210 }),
            Ok(()),
            no(&early),
            Ok(()),
        ),
        (json!({ "exp": NOW as f64 + 600.5 }), Ok(()), Ok(()), Ok(())),
        (
            json!({ "exp": -5 }),
            no(&expired),
            no(&expired),
            no(&expired),
        ),
    ] {
        let token = signer.jwt("EdDSA", &claims(changed.clone()));
        for (config, expected) in [(&plain, by_default), (&strict, by_strict), (&wide, by_wide)] {
            assert_eq!(logged_in(config, &token).map(|_| ()), expected, "{changed}");
        }
    }

    for bad in [
        json!("1"),
        json!(1e300),
        json!(-1e300),
        json!([1]),
        json!(true),
        json!(253_402_300_800_i64),
    ] {
        for name in ["exp", "nbf", "iat"] {
            let error =
                logged_in(&wide, &signer.jwt("EdDSA", &claims(json!({ name: bad })))).unwrap_err();
            assert_eq!(
                error,
                format!("failed to unmarshal claims: {name:?} is no time")
            );
        }
    }
}

#[test]
fn it_must_be_for_us_and_from_whom_we_trust() {
    let signer = ed(1);
    let bound = config_of(json!({}), &signer.pem());
    let unbound = config_of(
        json!({ "BoundAudiences": [], "BoundIssuer": "" }),
        &signer.pem(),
    );
    let aud = ClaimError::Audience.to_string();
    for (changed, by_bound, by_unbound) in [
        (json!({}), Ok(()), Err(ClaimError::NoAudience.to_string())),
        (
            json!({ "aud": ["x", "us"] }),
            Ok(()),
            Err(ClaimError::NoAudience.to_string()),
        ),
        (json!({ "aud": null }), Err(aud.clone()), Ok(())),
        (
            json!({ "aud": "US" }),
            Err(aud.clone()),
            Err(ClaimError::NoAudience.to_string()),
        ),
        (
            json!({ "aud": ["x"] }),
            Err(aud.clone()),
            Err(ClaimError::NoAudience.to_string()),
        ),
        (
            json!({ "aud": "" }),
            Err(aud.clone()),
            Err(ClaimError::NoAudience.to_string()),
        ),
        (
            json!({ "aud": null, "iss": "x" }),
            Err(ClaimError::Issuer.to_string()),
            Ok(()),
        ),
        (
            json!({ "aud": null, "iss": null }),
            Err(ClaimError::Issuer.to_string()),
            Ok(()),
        ),
    ] {
        let token = signer.jwt("EdDSA", &claims(changed.clone()));
        assert_eq!(logged_in(&bound, &token).map(|_| ()), by_bound, "{changed}");
        assert_eq!(
            logged_in(&unbound, &token).map(|_| ()),
            by_unbound,
            "{changed}"
        );
    }
    for changed in [
        json!({ "aud": 5 }),
        json!({ "aud": ["us", 5] }),
        json!({ "iss": 5 }),
    ] {
        assert!(
            logged_in(&bound, &signer.jwt("EdDSA", &claims(changed)))
                .unwrap_err()
                .contains("unmarshal")
        );
    }
}

#[test]
fn claims_become_texts_and_lists() {
    let signer = ed(1);
    let config = config_of(json!({}), &signer.pem());
    let log_in_with = |changed: Value| logged_in(&config, &signer.jwt("EdDSA", &claims(changed)));
    let found = log_in_with(json!({ "deep": { "x": true }, "n": 1.5 })).unwrap();
    let texts = [("deep", "true"), ("n", "1"), ("name", "Bob")];
    assert_eq!(
        found.values,
        texts.map(|(a, b)| (a.to_owned(), b.to_owned())).into()
    );
    assert_eq!(found.lists["groups"], ["g1", "g2"]);
    assert_eq!(
        log_in_with(json!({ "groups": "one" })).unwrap().lists["groups"],
        ["one"]
    );
    assert_eq!(
        log_in_with(json!({ "groups": ["a", 1, false] }))
            .unwrap()
            .lists["groups"],
        ["a", "1", "false"]
    );
    assert!(
        log_in_with(json!({ "groups": null, "deep": 5 }))
            .unwrap()
            .lists
            .is_empty()
    );
    assert_eq!(log_in_with(json!({ "n": -0.1 })).unwrap().values["n"], "0");

    for (changed, text) in [
        (
            json!({ "name": ["a"] }),
            "error converting claim 'name' to string from unknown type []interface {}",
        ),
        (
            json!({ "name": {} }),
            "error converting claim 'name' to string from unknown type map[string]interface {}",
        ),
        (
            json!({ "n": 12_345_678_901_234_567_890_u64 }),
            "error converting claim 'n' to string: the number is too large",
        ),
        (
            json!({ "n": 1e21 }),
            "error converting claim 'n' to string: the number is too large",
        ),
        (
            json!({ "groups": { "a": 1 } }),
            "\"groups\" list claim could not be converted to string list",
        ),
        (
            json!({ "groups": ["a", ["b"]] }),
            "a value in \"groups\" list claim could not be parsed as string",
        ),
    ] {
        assert_eq!(log_in_with(changed), Err(text.to_owned()));
    }
}

/// Compared with Consul 1.8.7, except for our own keys.
#[test]
fn configurations_are_refused_in_consuls_words() {
    let pem = ed(1).pem();
    let place = "must begin with https://";
    for (config, text) in [
        (
            json!({}),
            "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\"",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "JWKSURL": "https://x" }),
            "exactly one of",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "Foo": 1, "Bar": 1 }),
            "* '' has invalid keys: Bar, Foo",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "ClaimMappings": {}, "claimmappings": {} }),
            "invalid keys: claimmappings",
        ),
        (
            json!({ "JWTValidationPubKeys": ["bad"] }),
            "error parsing public key JWTValidationPubKeys[0]: data does not contain any valid RSA, ECDSA, or ED25519 public keys",
        ),
        (
            json!({ "JWTValidationPubKeys": "bad" }),
            "error parsing public key JWTValidationPubKeys[0]",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "JWKSCACert": "x" }),
            "'JWKSCACert' should not be set unless 'JWKSURL' is set",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "OIDCDiscoveryCACert": "x" }),
            "'OIDCDiscoveryCACert' should not be set unless 'OIDCDiscoveryURL' is set",
        ),
        (
            json!({ "JWKSURL": "https://x/", "JWKSCACert": "bad" }),
            "error checking JWKSCACert: could not parse CA PEM value successfully",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "JWTSupportedAlgs": ["HS256"] }),
            "Invalid supported algorithm: HS256",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "ClaimMappings": { "a": "b", "c": "b" } }),
            "ClaimMappings contains multiple mappings for key \"b\"",
        ),
        (
            json!({ "JWTValidationPubKeys": [pem], "ExpirationLeeway": "bad" }),
            "cannot parse 'ExpirationLeeway' as duration",
        ),
        (json!({ "JWKSURL": "http://example.com/x" }), place),
        (json!({ "OIDCDiscoveryURL": "http://10.0.0.1" }), place),
        (
            json!({ "JWKSURL": "http://localhost.example.com/x" }),
            place,
        ),
        (
            json!({ "JWKSURL": "http://127.0.0.1@example.com/x" }),
            "is no URL",
        ),
        (json!({ "JWKSURL": "file:///etc/passwd" }), "is no URL"),
        (json!({ "JWKSURL": "nourl" }), "is no URL"),
    ] {
        let error = Config::parse(&config.to_string()).unwrap_err().to_string();
        assert!(error.contains(text), "{config}: {error}");
    }

    for url in [
        "https://example.com/x",
        "http://127.0.0.1:80/x",
        "http://[::1]/x",
        "http://localhost/",
    ] {
        assert!(
            Config::parse(&json!({ "jwksurl": url }).to_string()).is_ok(),
            "{url}"
        );
    }
    let provider =
        Config::parse(&json!({ "OIDCDiscoveryURL": "https://x/y" }).to_string()).unwrap();
    assert_eq!(provider.algs, [Alg::RS256]);
    assert_eq!(Config::parse("[]"), Err(ConfigError::NoObject));
}

/// A key set, and tokens that contain key IDs.
#[test]
fn a_key_of_a_set_is_the_one_that_is_named() {
    let one = p256();
    let two = ed(2);
    let Signer::Ec(point, _) = &one else { panic!() };
    let point = point.public_key().as_ref();
    let Signer::Ed(flat) = &two else { panic!() };
    let part = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let first = json!({ "kty": "EC", "crv": "P-256", "x": part(&point[1..33]), "y": part(&point[33..]), "kid": "k1" });
    let second = json!({ "kty": "OKP", "crv": "Ed25519", "x": part(flat.public_key().as_ref()), "kid": "k2", "alg": "EdDSA" });
    let strange = json!({ "kty": "AKP", "kid": "k3" });
    let secret = json!({ "kty": "oct", "k": part(b"secret"), "kid": "k4" });
    let keys = json!({ "keys": [first, second, strange, secret, 5] }).to_string();
    let keys = key::from_jwks(keys.as_bytes()).unwrap();
    assert_eq!(
        keys.len(),
        2,
        "what is not known, and secrets, are left out"
    );

    let config = config_of(json!({}), &two.pem());
    let verify_with = |signer: &Signer, alg: &str, kid: Option<&str>, keys: &[Key]| {
        let header = json!({ "alg": alg, "kid": kid }).to_string();
        let token = signer.jwt_of(&header, &claims(json!({})).to_string(), alg);
        verify(&config, &Jws::parse(&token).unwrap(), keys, NOW)
            .map(|_| ())
            .map_err(|e| e.to_string())
    };
    let no_key = Err(JwsError::NoKey.to_string());
    for (signer, alg, own, other) in [(&one, "ES256", "k1", "k2"), (&two, "EdDSA", "k2", "k1")] {
        assert_eq!(verify_with(signer, alg, Some(own), &keys), Ok(()));
        assert_eq!(verify_with(signer, alg, None, &keys), Ok(()));
        assert_eq!(verify_with(signer, alg, Some(other), &keys), no_key);
        assert_eq!(verify_with(signer, alg, Some("k9"), &keys), no_key);
    }

    for wrong in [
        json!({ "use": "enc" }),
        json!({ "alg": "ES384" }),
        json!({ "alg": "HS256" }),
        json!({ "x": "AA" }),
    ] {
        let mut key = first.clone();
        wrong
            .as_object()
            .unwrap()
            .iter()
            .for_each(|(name, value)| key[name] = value.clone());
        let keys = key::from_jwks(json!({ "keys": [key] }).to_string().as_bytes()).unwrap();
        assert_eq!(
            verify_with(&one, "ES256", Some("k1"), &keys),
            no_key,
            "{wrong}"
        );
    }

    for bad in ["", "{}", "[]", r#"{"keys":{}}"#, r#"{"keys":[],"keys":[]}"#] {
        assert_eq!(key::from_jwks(bad.as_bytes()), None);
    }
}

fn rule(kind: &str, name: &str, selector: &str) -> BindingRule {
    BindingRule {
        id: format!("{kind}{name}{selector}"),
        auth_method: "m".into(),
        selector: selector.into(),
        bind_type: kind.into(),
        bind_name: name.into(),
        ..BindingRule::default()
    }
}

fn names() -> Config {
    config_of(
        json!({ "ClaimMappings": { "name": "name", "/deep/x": "deep" } }),
        &p256().pem(),
    )
}

fn item(content: AclItem) -> Item {
    Item {
        item: Some(content),
    }
}

fn set(store: &Store, index: u64, items: Vec<AclItem>) -> String {
    let change = Change {
        set: items.into_iter().map(item).collect(),
        ..Change::default()
    };
    store
        .apply(
            index,
            &Command {
                call: None,
                command: Some(command::Command::Acl(change)),
            },
        )
        .outcome
        .error
}

fn method(name: &str) -> AuthMethod {
    AuthMethod {
        name: name.into(),
        r#type: "jwt".into(),
        config: "{}".into(),
        ..AuthMethod::default()
    }
}

#[test]
fn a_login_gives_what_the_rules_of_its_method_give() {
    let store = Store::new();
    let role = Role {
        id: "r1".into(),
        name: "Ops".into(),
        ..Role::default()
    };
    let other = BindingRule {
        auth_method: "other".into(),
        ..rule("service", "other", "")
    };
    let rules = vec![
        AclItem::BindingRule(rule("role", "ops", "")),
        AclItem::BindingRule(rule("role", "gone", "")),
        AclItem::BindingRule(other),
    ];
    set(
        &store,
        5,
        vec![
            AclItem::AuthMethod(method("m")),
            AclItem::AuthMethod(method("other")),
            AclItem::Role(role),
        ],
    );
    assert_eq!(set(&store, 6, rules), "");

    let config = config_of(json!({}), &ed(1).pem());
    let token_for = |method: &AuthMethod, meta: &BTreeMap<String, String>| {
        token(
            &store.state(),
            method,
            &config,
            &Claims::default(),
            meta,
            "dc1",
        )
    };
    let made = token_for(&method("m"), &BTreeMap::new()).unwrap();
    assert_eq!(
        (made.roles[0].id.as_str(), made.roles.len(), made.local),
        ("r1", 1, true)
    );
    assert!(
        made.service_identities.is_empty() && made.policies.is_empty(),
        "nothing of another method's rules"
    );
    assert_eq!(
        (made.auth_method.as_str(), made.expiration_ttl_ns),
        ("m", 0)
    );
    assert_eq!(made.description, "token created via login");

    let global = AuthMethod {
        token_locality: "global".into(),
        max_token_ttl_ns: 300_000_000_000,
        ..method("m")
    };
    let meta = BTreeMap::from([
        ("b".to_owned(), "<2>".to_owned()),
        ("a".to_owned(), "1".to_owned()),
    ]);
    let made = token_for(&global, &meta).unwrap();
    assert_eq!(
        (made.local, made.expiration_ttl_ns),
        (false, 300_000_000_000)
    );
    assert_eq!(
        made.description,
        r#"token created via login: {"a":"1","b":"\u003c2\u003e"}"#
    );
    let long = BTreeMap::from([("a".to_owned(), "x".repeat(5000))]);
    assert_eq!(token_for(&global, &long), Err(LoginError::Meta));
    assert_eq!(token_for(&method("none"), &meta), Err(LoginError::Nothing));
}

#[test]
fn what_a_method_made_goes_with_it() {
    let store = Store::new();
    let token = |id: &str, method: &str, origin: &str| {
        let accessor_id = id.to_owned();
        let secret_id = format!("secret {id}");
        AclItem::Token(Token {
            accessor_id,
            secret_id,
            auth_method: method.into(),
            origin: origin.into(),
            ..Token::default()
        })
    };

    set(
        &store,
        5,
        vec![
            AclItem::AuthMethod(method("Mine")),
            AclItem::AuthMethod(method("other")),
        ],
    );
    let mine = BindingRule {
        auth_method: "Mine".into(),
        ..rule("service", "a", "")
    };
    let others = BindingRule {
        auth_method: "other".into(),
        ..rule("service", "b", "")
    };
    set(
        &store,
        6,
        vec![AclItem::BindingRule(mine), AclItem::BindingRule(others)],
    );
    let tokens = vec![
        token("1", "Mine", ""),
        token("2", "other", ""),
        token("3", "", ""),
        token("4", "Mine", "dc1"),
    ];
    assert_eq!(set(&store, 7, tokens), "");

    let target = Ref {
        kind: Kind::AuthMethod.into(),
        id: "mine".into(),
    };
    let change = Change {
        delete: vec![target],
        ..Change::default()
    };
    store.apply(
        8,
        &Command {
            call: None,
            command: Some(command::Command::Acl(change)),
        },
    );
    let state = store.state();
    let has = |id: &str| state.acl_by_secret(&format!("secret {id}")).is_some();
    assert_eq!(
        ["1", "2", "3", "4"].map(has),
        [false, true, true, true],
        "nor what was copied from elsewhere"
    );
    assert_eq!(
        (
            state.acls(Kind::BindingRule).0.len(),
            state.acls(Kind::AuthMethod).0.len()
        ),
        (1, 1)
    );
    assert_eq!(
        [Kind::Token, Kind::BindingRule, Kind::AuthMethod].map(|kind| state.acl_index(kind)),
        [8, 8, 8]
    );
    drop(state);

    // A login in progress, and a rule.
    assert_eq!(
        set(&store, 9, vec![token("5", "mine", "")]),
        "auth method \"mine\" was deleted"
    );
    let late = BindingRule {
        auth_method: "Mine".into(),
        ..rule("service", "c", "")
    };
    assert_eq!(
        set(&store, 10, vec![AclItem::BindingRule(late)]),
        "cannot find auth method with name \"Mine\""
    );
}

#[test]
fn snapshots_hold_methods_and_rules() {
    let store = Store::new();
    set(&store, 5, vec![AclItem::AuthMethod(method("m"))]);
    set(
        &store,
        6,
        vec![AclItem::BindingRule(rule("service", "a", ""))],
    );
    let mut bytes = Vec::new();
    Store::write_snapshot(&store.state(), &mut bytes).unwrap();
    let other = Store::new();
    other.restore(&mut bytes.as_slice()).unwrap();
    for kind in [Kind::AuthMethod, Kind::BindingRule] {
        assert_eq!(other.state().acls(kind), store.state().acls(kind));
        assert_eq!(other.state().acls(kind).0.len(), 1);
    }
    assert_eq!(other.state().acl_index(Kind::BindingRule), 6);
}

/// Random bytes result in an error at most.
#[test]
fn rubbish_never_panics() {
    use rand::{RngExt, SeedableRng};
    let signer = ed(1);
    let config = config_of(json!({}), &signer.pem());
    let good = signer.jwt("EdDSA", &claims(json!({})));
    let seed = 7;
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);

    for _ in 0..20_000 {
        let mut bytes = good.clone().into_bytes();
        for _ in 0..rng.random_range(1..20) {
            let at = rng.random_range(0..bytes.len());
            match rng.random_range(0..3) {
                0 => bytes[at] = rng.random(),
                1 => drop(bytes.remove(at)),
                _ => bytes.insert(at, b'.'),
            }
        }
        let text = String::from_utf8_lossy(&bytes);
        assert!(
            text == good || logged_in(&config, &text).is_err(),
            "seed {seed}: {text}"
        );
        let _ = (
            key::from_pem(&text),
            key::from_jwks(&bytes),
            Config::parse(&text),
        );
        let words = [
            "${",
            "}",
            "value.name",
            "a",
            "(",
            "$",
            " ",
            "é",
            "-",
            "${value.",
        ];
        let name: String = (0..rng.random_range(0..8))
            .map(|_| words[rng.random_range(0..words.len())])
            .collect();
        let _ = bind::check(&rule("service", &name, ""), &config);
    }
}
