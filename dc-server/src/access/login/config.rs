//! Parses and validates the `Config` of an auth method; keys are Consul's, case-insensitive. Pure.

use std::collections::BTreeMap;

use causeway_proto::access::{HIDDEN, Secret};
use causeway_proto::acl::AuthMethod;
use causeway_util::duration;
use causeway_util::filter::Shape;
use causeway_util::filter::Shape::{Fields, List, Map as Named, Text};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Map, Value};

use super::jws::{Jws, JwsError};
use super::key::{self, Alg, Key, KeyError};

/// Keys for the type `kubernetes`.
const CLUSTER_KEYS: &[&str] = &["CACert", "Host", "ServiceAccountJWT"];
/// Keys for the type `jwt`.
const KEYS: &[&str] = &[
    "BoundAudiences",
    "BoundIssuer",
    "ClaimMappings",
    "ClockSkewLeeway",
    "ExpirationLeeway",
    "JWKSCACert",
    "JWKSURL",
    "JWTSupportedAlgs",
    "JWTValidationPubKeys",
    "ListClaimMappings",
    "NotBeforeLeeway",
    "OIDCDiscoveryCACert",
    "OIDCDiscoveryURL",
];
/// All supported algorithms.
const ALL: &[Alg] = &[
    Alg::RS256,
    Alg::RS384,
    Alg::RS512,
    Alg::PS256,
    Alg::PS384,
    Alg::PS512,
    Alg::ES256,
    Alg::ES384,
    Alg::EdDSA,
];

/// Why a configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("Config must be a JSON object")]
    NoObject,
    #[error("error decoding config: 1 error(s) decoding:\n\n* '' has invalid keys: {0}")]
    Unknown(String),
    #[error("error decoding config: 1 error(s) decoding:\n\n* cannot parse '{0}' as {1}")]
    Mistyped(&'static str, &'static str),
    #[error(
        "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for \
         type \"jwt\""
    )]
    Source,
    #[error("Config.{0} is required")]
    Missing(&'static str),
    #[error("Config.ServiceAccountJWT is not a valid JWT: {0}")]
    ServiceAccount(JwsError),
    #[error("'{0}' should not be set unless '{1}' is set")]
    Without(&'static str, &'static str),
    #[error("error checking {0}: could not parse CA PEM value successfully")]
    Authority(&'static str),
    // Not Consul's "error checking", which Nomad replaces with the claim that the URL is
    // unreachable.
    #[error("{0} is not accepted: {1}")]
    Url(&'static str, UrlError),
    #[error("error parsing public key JWTValidationPubKeys[{0}]: {1}")]
    Key(usize, KeyError),
    #[error("Invalid supported algorithm: {0}")]
    Alg(String),
    #[error("{0} contains multiple mappings for key {1:?}")]
    Twice(&'static str, String),
}

/// Why a URL is not allowed for fetching keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("{0:?} is no URL: use https://HOST/PATH")]
    Unreadable(String),
    #[error(
        "{0:?} must begin with https://: an attacker on the path could replace the keys (http:// \
         is accepted for localhost only)"
    )]
    Plain(String),
}

/// A URL from which keys are fetched.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct KeySource {
    /// `https://`, or `http://` on this host.
    pub url: String,
    /// CA certificates (PEM) for its server; empty: the system's.
    pub authorities: String,
}

/// API of a Kubernetes cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// Its URL, without a trailing slash.
    pub url: String,
    /// CA certificates (PEM) for it.
    pub authorities: String,
    /// Token of the service account that may review tokens. Secret.
    pub token: Secret,
}

/// How a method verifies tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// With keys from its configuration.
    Static(Vec<Key>),
    /// With a JSON Web Key Set at a URL.
    Set(KeySource),
    /// With the key set of an OpenID provider, found by discovery.
    Discovery {
        /// The provider's issuer URL, which its tokens must contain.
        url: String,
        /// URL of its discovery document.
        place: KeySource,
    },
    /// Through the API of a Kubernetes cluster.
    Cluster(Cluster),
}

/// Variables available to binding rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// Claims: `value.NAME`, `list.NAME`.
    Claims,
    /// A service account: `serviceaccount.NAME`.
    ServiceAccount,
}

impl Subject {
    /// Prefix of a variable's name.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Claims => "value",
            Self::ServiceAccount => "serviceaccount",
        }
    }

    /// Fields available to selectors.
    pub fn shape(self) -> &'static Shape {
        const CLAIMS: Shape = Fields(&[("value", Named(&Text)), ("list", Named(&List(&Text)))]);
        const ACCOUNT: Shape = Fields(&[("namespace", Text), ("name", Text), ("uid", Text)]);
        const SERVICE_ACCOUNT: Shape = Fields(&[("serviceaccount", ACCOUNT)]);
        match self {
            Self::Claims => &CLAIMS,
            Self::ServiceAccount => &SERVICE_ACCOUNT,
        }
    }
}

/// Configuration of an auth method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    pub source: Source,
    pub subject: Subject,
    /// Never empty.
    pub algs: Vec<Alg>,
    pub bound_audiences: Vec<String>,
    pub bound_issuer: String,
    /// Names of claims in the token, and the names to which they are mapped.
    pub claim_mappings: BTreeMap<String, String>,
    pub list_claim_mappings: BTreeMap<String, String>,
    pub expiration_leeway_ns: i64,
    pub not_before_leeway_ns: i64,
    pub clock_skew_leeway_ns: i64,
}

struct JsonFields<'a>(&'a Map<String, Value>);

impl JsonFields<'_> {
    fn get(&self, name: &str) -> Option<&Value> {
        self.0
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, v)| v)
            .filter(|v| !v.is_null())
    }

    fn text(&self, name: &'static str) -> Result<String, ConfigError> {
        match self.get(name) {
            None => Ok(String::new()),
            Some(Value::String(text)) => Ok(text.clone()),
            Some(_) => Err(ConfigError::Mistyped(name, "text")),
        }
    }

    /// A list of strings, or a single one.
    fn texts(&self, name: &'static str) -> Result<Vec<String>, ConfigError> {
        let wrong = || ConfigError::Mistyped(name, "list of texts");
        match self.get(name) {
            None => Ok(Vec::new()),
            Some(Value::String(text)) => Ok(vec![text.clone()]),
            Some(Value::Array(all)) => all
                .iter()
                .map(|one| one.as_str().map(str::to_owned).ok_or_else(wrong))
                .collect(),
            Some(_) => Err(wrong()),
        }
    }

    fn mappings(&self, name: &'static str) -> Result<BTreeMap<String, String>, ConfigError> {
        let wrong = || ConfigError::Mistyped(name, "map of texts");
        let mut out = BTreeMap::new();
        match self.get(name) {
            None => {}
            Some(Value::Object(all)) => {
                for (place, name) in all {
                    out.insert(place.clone(), name.as_str().ok_or_else(wrong)?.to_owned());
                }
            }
            Some(_) => return Err(wrong()),
        }
        let mut names = std::collections::BTreeSet::new();
        match out.values().find(|name| !names.insert(name.as_str())) {
            Some(twice) => Err(ConfigError::Twice(name, twice.clone())),
            None => Ok(out),
        }
    }

    /// Nanoseconds, or a duration in Go's format.
    fn duration(&self, name: &'static str) -> Result<i64, ConfigError> {
        let found = match self.get(name) {
            None => Some(0),
            Some(Value::Number(ns)) => ns.as_i64(),
            Some(Value::String(text)) => duration(text),
            Some(_) => None,
        };
        found.ok_or(ConfigError::Mistyped(
            name,
            "duration: use \"90s\", or whole nanoseconds",
        ))
    }
}

/// Parses `"1m30s"` or a number of nanoseconds.
fn duration(text: &str) -> Option<i64> {
    text.parse()
        .ok()
        .or_else(|| duration::parse_nanos(text).ok())
}

/// Checks that keys may be fetched from a URL: only from an authenticated host, or from this
/// machine.
pub fn fetchable(url: &str) -> Result<(), UrlError> {
    let unreadable = || UrlError::Unreadable(url.to_owned());
    let target = causeway_rpc::dial::target::Target::parse(url).map_err(|_| unreadable())?;
    // Credentials in a URL would be shown to everyone who may read auth methods.
    if target.has_credentials() {
        return Err(unreadable());
    }
    let own = target.host == "localhost"
        || target
            .host
            .parse::<std::net::IpAddr>()
            .is_ok_and(|address| address.is_loopback());
    (target.is_https() || own)
        .then_some(())
        .ok_or_else(|| UrlError::Plain(url.to_owned()))
}

/// Parses an object that may only have these keys, each once.
fn fields(text: &str, known: &'static [&'static str]) -> Result<Map<String, Value>, ConfigError> {
    let Ok(Value::Object(fields)) = serde_json::from_str(text) else {
        return Err(ConfigError::NoObject);
    };
    let mut seen = Vec::new();
    let mut unknown = Vec::new();
    for key in fields.keys() {
        match known.iter().find(|name| key.eq_ignore_ascii_case(name)) {
            Some(name) if !seen.contains(name) => seen.push(name),
            _ => unknown.push(key.as_str()),
        }
    }
    if unknown.is_empty() {
        return Ok(fields);
    }
    unknown.sort_unstable();
    Err(ConfigError::Unknown(unknown.join(", ")))
}

impl Config {
    /// The configuration of an auth method, by its type.
    pub fn of(method: &AuthMethod) -> Result<Self, ConfigError> {
        if method.r#type == "kubernetes" {
            Self::of_cluster(&method.config)
        } else {
            Self::parse(&method.config)
        }
    }

    fn of_cluster(text: &str) -> Result<Self, ConfigError> {
        let fields = fields(text, CLUSTER_KEYS)?;
        let json_fields = JsonFields(&fields);
        let required = |name| match json_fields.text(name)? {
            text if text.is_empty() => Err(ConfigError::Missing(name)),
            text => Ok(text),
        };
        let host = required("Host")?;
        let authorities = required("CACert")?;
        check_authorities("CACert", &authorities)?;

        let token = required("ServiceAccountJWT")?;
        Jws::parse(&token).map_err(ConfigError::ServiceAccount)?;
        let url = if host.contains("://") {
            host
        } else {
            format!("https://{host}")
        };
        fetchable(&url).map_err(|error| ConfigError::Url("Host", error))?;
        let cluster = Cluster {
            url: url.trim_end_matches('/').to_owned(),
            authorities,
            token: Secret::from(token),
        };
        let names = ["namespace", "name", "uid"].map(|name| (name.to_owned(), name.to_owned()));
        Ok(Self {
            source: Source::Cluster(cluster),
            subject: Subject::ServiceAccount,
            algs: Vec::new(),
            bound_audiences: Vec::new(),
            bound_issuer: String::new(),
            claim_mappings: names.into(),
            list_claim_mappings: BTreeMap::new(),
            expiration_leeway_ns: 0,
            not_before_leeway_ns: 0,
            clock_skew_leeway_ns: 0,
        })
    }

    /// Parses the configuration of type `jwt`, a JSON object.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let fields = fields(text, KEYS)?;
        let json_fields = JsonFields(&fields);
        let source = source(&json_fields)?;
        let mut algs = Vec::new();
        for name in json_fields.texts("JWTSupportedAlgs")? {
            algs.push(Alg::parse(&name).ok_or(ConfigError::Alg(name))?);
        }

        if algs.is_empty() {
            algs = match source {
                // Every OpenID provider must support it; also Consul's default.
                Source::Discovery { .. } => vec![Alg::RS256],
                // Each key only verifies algorithms of its own type.
                _ => ALL.to_vec(),
            };
        }

        Ok(Self {
            source,
            subject: Subject::Claims,
            algs,
            bound_audiences: json_fields.texts("BoundAudiences")?,
            bound_issuer: json_fields.text("BoundIssuer")?,
            claim_mappings: json_fields.mappings("ClaimMappings")?,
            list_claim_mappings: json_fields.mappings("ListClaimMappings")?,
            expiration_leeway_ns: json_fields.duration("ExpirationLeeway")?,
            not_before_leeway_ns: json_fields.duration("NotBeforeLeeway")?,
            clock_skew_leeway_ns: json_fields.duration("ClockSkewLeeway")?,
        })
    }
}

/// Checks that this is PEM with at least one certificate.
fn check_authorities(key: &'static str, pem: &str) -> Result<(), ConfigError> {
    let readable = |one: Result<CertificateDer<'static>, _>| one.is_ok();
    let mut all = CertificateDer::pem_slice_iter(pem.as_bytes()).peekable();
    if all.peek().is_none() || !all.all(readable) {
        Err(ConfigError::Authority(key))
    } else {
        Ok(())
    }
}

fn source(json_fields: &JsonFields<'_>) -> Result<Source, ConfigError> {
    let pems = json_fields.texts("JWTValidationPubKeys")?;
    let set = json_fields.text("JWKSURL")?;
    let provider = json_fields.text("OIDCDiscoveryURL")?;
    let place = |url: &str,
                 required: &'static str,
                 key: &'static str|
     -> Result<Option<KeySource>, ConfigError> {
        let authorities = json_fields.text(key)?;
        if url.is_empty() {
            return if authorities.is_empty() {
                Ok(None)
            } else {
                Err(ConfigError::Without(key, required))
            };
        }
        if !authorities.is_empty() {
            check_authorities(key, &authorities)?;
        }
        Ok(Some(KeySource {
            url: url.to_owned(),
            authorities,
        }))
    };

    let count = usize::from(!pems.is_empty())
        + usize::from(!set.is_empty())
        + usize::from(!provider.is_empty());
    if count != 1 {
        return Err(ConfigError::Source);
    }

    let checked = |place: KeySource, option: &'static str| match fetchable(&place.url) {
        Ok(()) => Ok(place),
        Err(error) => Err(ConfigError::Url(option, error)),
    };
    let set = place(&set, "JWKSURL", "JWKSCACert")?;
    let discovery = place(&provider, "OIDCDiscoveryURL", "OIDCDiscoveryCACert")?;
    if let Some(place) = set {
        return checked(place, "JWKSURL").map(Source::Set);
    }
    if let Some(mut place) = discovery {
        place.url = format!(
            "{}/.well-known/openid-configuration",
            provider.trim_end_matches('/')
        );
        return checked(place, "OIDCDiscoveryURL").map(|place| Source::Discovery {
            url: provider,
            place,
        });
    }

    let mut keys = Vec::new();
    for (at, pem) in pems.iter().enumerate() {
        keys.extend(key::from_pem(pem).map_err(|error| ConfigError::Key(at, error))?);
    }
    Ok(Source::Static(keys))
}

/// Hides the credential in the configuration of an auth method, and returns whether there was one.
pub(crate) fn hide_credential(config: &mut String) -> bool {
    let mut fields: Map<String, Value> = serde_json::from_str(config).unwrap_or_default();
    let mut is_hidden = false;
    for (key, value) in &mut fields {
        if key.eq_ignore_ascii_case("ServiceAccountJWT") {
            *value = HIDDEN.into();
            is_hidden = true;
        }
    }
    if is_hidden {
        *config = Value::Object(fields).to_string();
    }
    is_hidden
}
