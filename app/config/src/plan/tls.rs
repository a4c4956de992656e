//! Options for certificates and TLS, in old and new spelling.
//!
//! [`causeway_certs::tls_config`] builds the TLS configurations from them.

use std::path::PathBuf;

use causeway_certs::material::Files;
use causeway_certs::tls_config;
use causeway_certs::tls_config::HttpsRules;

use crate::options::{ConfigError, Def, Settings, table as t};

/// Certificate files for all purposes, for RPC and for HTTPS.
pub(crate) fn files(s: &Settings) -> Result<(Files, Files, Files), ConfigError> {
    let paths = |defs: [&Def; 2]| -> Vec<PathBuf> {
        defs.into_iter()
            .filter_map(|def| s.optional_string(def))
            .map(PathBuf::from)
            .collect()
    };
    let either = |a: &Def, b: &Def| {
        s.optional_string(a)
            .or_else(|| s.optional_string(b))
            .map(PathBuf::from)
    };
    let pair = |files: &Files, defs: [&'static Def; 4]| match files.cert.is_some()
        == files.key.is_some()
    {
        true => Ok(()),
        false => {
            let missing = if files.cert.is_some() {
                "key_file"
            } else {
                "cert_file"
            };
            Err(s.error(
                s.first_set(defs),
                format!("needs {missing:?}, too: certificate and key go together"),
            ))
        }
    };

    let mut common = Files {
        ca: paths([&t::CA_FILE, &t::CA_PATH]),
        cert: either(&t::CERT_FILE, &t::TLS_DEFAULTS_CERT_FILE),
        key: either(&t::KEY_FILE, &t::TLS_DEFAULTS_KEY_FILE),
    };
    common
        .ca
        .extend(paths([&t::TLS_DEFAULTS_CA_FILE, &t::TLS_DEFAULTS_CA_PATH]));
    pair(
        &common,
        [
            &t::CERT_FILE,
            &t::KEY_FILE,
            &t::TLS_DEFAULTS_CERT_FILE,
            &t::TLS_DEFAULTS_KEY_FILE,
        ],
    )?;

    let special =
        |ca: [&Def; 2], cert: &'static Def, key: &'static Def| -> Result<Files, ConfigError> {
            let own = Files {
                ca: paths(ca),
                cert: s.optional_string(cert).map(PathBuf::from),
                key: s.optional_string(key).map(PathBuf::from),
            };
            pair(&own, [cert, key, cert, key])?;
            Ok(Files {
                ca: if own.ca.is_empty() {
                    common.ca.clone()
                } else {
                    own.ca
                },
                cert: own.cert.or_else(|| common.cert.clone()),
                key: own.key.or_else(|| common.key.clone()),
            })
        };

    let rpc = special(
        [&t::TLS_INTERNAL_RPC_CA_FILE, &t::TLS_INTERNAL_RPC_CA_PATH],
        &t::TLS_INTERNAL_RPC_CERT_FILE,
        &t::TLS_INTERNAL_RPC_KEY_FILE,
    )?;
    let https = special(
        [&t::TLS_HTTPS_CA_FILE, &t::TLS_HTTPS_CA_PATH],
        &t::TLS_HTTPS_CERT_FILE,
        &t::TLS_HTTPS_KEY_FILE,
    )?;
    Ok((common, rpc, https))
}

/// Versions and cipher suites of HTTPS; warns about unsupported ones.
pub(crate) fn https_rules(s: &mut Settings) -> Result<HttpsRules, ConfigError> {
    let first = |defs: [&'static Def; 3]| {
        defs.into_iter()
            .find(|def| s.optional_string(def).is_some())
    };
    let mut rules = HttpsRules {
        prefer_server: s.bool(&t::TLS_PREFER_SERVER_CIPHER_SUITES),
        ..HttpsRules::default()
    };
    if let Some(def) = first([
        &t::TLS_HTTPS_TLS_MIN_VERSION,
        &t::TLS_DEFAULTS_TLS_MIN_VERSION,
        &t::TLS_MIN_VERSION,
    ]) {
        rules.only_13 = match s.string(def).to_ascii_lowercase().as_str() {
            // Older versions are not supported; TLS 1.2 satisfies these minimums.
            "tls10" | "tls11" | "tls12" | "tlsv1_0" | "tlsv1_1" | "tlsv1_2" | "tls_auto" => false,
            "tls13" | "tlsv1_3" => true,
            other => {
                return Err(s.error(
                    def,
                    format!("is {other:?}; it must be tls10, tls11, tls12 or tls13"),
                ));
            }
        };
    }

    let suites = [
        &t::TLS_HTTPS_TLS_CIPHER_SUITES,
        &t::TLS_DEFAULTS_TLS_CIPHER_SUITES,
        &t::TLS_CIPHER_SUITES,
    ];
    if let Some(def) = first(suites) {
        let (found, unsupported) =
            tls_config::parse_cipher_suites(&s.string(def)).map_err(|e| s.error(def, e))?;
        if found.is_empty() && !rules.only_13 {
            return Err(s.error(
                def,
                "names only suites that Causeway does not have: use those with GCM or CHACHA20",
            ));
        }
        if !unsupported.is_empty() {
            let line = s
                .error(
                    def,
                    format!(
                        "names {}, which Causeway does not have",
                        unsupported.join(", ")
                    ),
                )
                .to_string();
            s.warn(line);
        }
        rules.suites = found;
    }

    Ok(rules)
}
