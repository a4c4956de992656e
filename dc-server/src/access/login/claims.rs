//! Validates a JWT's claims (audience, issuer, times) and maps those that binding rules use. Pure.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::config::{Config, Source};
use super::json;

/// Leeway with which missing times are derived from the others, as in Consul (seconds).
const LEEWAY_SECONDS: i64 = 150;
/// Default clock skew (seconds).
const DEFAULT_SKEW_SECONDS: i64 = 60;
/// Clock skew for the start of validity with an OpenID provider (seconds).
const PROVIDER_SKEW_SECONDS: i64 = 300;
/// Latest accepted time: the year 9999 (Unix seconds).
const MAX_UNIX_SECONDS: i64 = 253_402_300_799;

/// Why a signed token is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    #[error("failed to unmarshal claims: the payload is no JSON object that names everything once")]
    Unreadable,
    #[error("failed to unmarshal claims: {0:?} is no {1}")]
    Mistyped(&'static str, &'static str),
    #[error("no issue time, notbefore, or expiration time encoded in token")]
    NoTimes,
    #[error("error validating claims: validation failed, token is expired (exp)")]
    Expired,
    #[error("error validating claims: validation failed, token not valid yet (nbf)")]
    NotYet,
    #[error("error validating claims: validation failed, token issued in the future (iat)")]
    FromTheFuture,
    #[error("error validating claims: validation failed, invalid issuer claim (iss)")]
    Issuer,
    #[error("error validating claims: audience claim found in JWT but no audiences are bound")]
    NoAudience,
    #[error("error validating claims: aud claim does not match any bound audience")]
    Audience,
    #[error("error converting claim '{0}' to string from unknown type {1}")]
    NoText(String, &'static str),
    #[error("error converting claim '{0}' to string: the number is too large")]
    TooLarge(String),
    #[error("{0:?} list claim could not be converted to string list")]
    NoList(String),
    #[error("a value in {0:?} list claim could not be parsed as string")]
    NoListOfTexts(String),
}

/// Claims of a login, by the names to which the auth method maps them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claims {
    /// `value.NAME`: those present in the token.
    pub values: BTreeMap<String, String>,
    /// `list.NAME`.
    pub lists: BTreeMap<String, Vec<String>>,
}

impl Claims {
    /// The value of a variable in binding rules, such as `value.name`. Empty if the token lacks it;
    /// `None`: the method maps no such name.
    pub fn variable(&self, config: &Config, name: &str) -> Option<&str> {
        let name = name
            .strip_prefix(config.subject.prefix())?
            .strip_prefix('.')?;
        let found = self.values.get(name).map(String::as_str);
        found.or_else(|| {
            config
                .claim_mappings
                .values()
                .any(|known| known == name)
                .then_some("")
        })
    }
}

fn seconds(claims: &Map<String, Value>, name: &'static str) -> Result<i64, ClaimError> {
    let wrong = || ClaimError::Mistyped(name, "time");
    let at = match claims.get(name) {
        None | Some(Value::Null) => return Ok(0),
        Some(Value::Number(at)) => at.as_f64().ok_or_else(wrong)?,
        Some(_) => return Err(wrong()),
    };
    #[allow(
        clippy::cast_possible_truncation,
        reason = "within the years that there are"
    )]
    if at.abs() <= MAX_UNIX_SECONDS as f64 {
        Ok(at as i64)
    } else {
        Err(wrong())
    }
}

fn text<'a>(claims: &'a Map<String, Value>, name: &'static str) -> Result<&'a str, ClaimError> {
    match claims.get(name) {
        None | Some(Value::Null) => Ok(""),
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(ClaimError::Mistyped(name, "text")),
    }
}

fn audience(claims: &Map<String, Value>) -> Result<Vec<&str>, ClaimError> {
    let wrong = ClaimError::Mistyped("aud", "text or list of texts");
    match claims.get("aud") {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::String(one)) => Ok(vec![one]),
        Some(Value::Array(all)) => all
            .iter()
            .map(|one| one.as_str().ok_or_else(|| wrong.clone()))
            .collect(),
        Some(_) => Err(wrong),
    }
}

/// Converts a configured leeway from nanoseconds: 0 is the default, negative means none.
fn leeway(ns: i64, default: i64) -> i64 {
    match ns {
        0 => default,
        ns => (ns / 1_000_000_000).max(0),
    }
}

fn in_time(config: &Config, claims: &Map<String, Value>, now: i64) -> Result<(), ClaimError> {
    let issued = seconds(claims, "iat")?;
    let mut begins = seconds(claims, "nbf")?;
    let mut ends = seconds(claims, "exp")?;
    if matches!(config.source, Source::Discovery { .. }) {
        // As in Consul's library for these providers: `exp` is required and has no leeway.
        if ends == 0 || ends <= now {
            return Err(ClaimError::Expired);
        }
        return if begins > now.saturating_add(PROVIDER_SKEW_SECONDS) {
            Err(ClaimError::NotYet)
        } else {
            Ok(())
        };
    }

    if (issued, begins, ends) == (0, 0, 0) {
        return Err(ClaimError::NoTimes);
    }
    if ends == 0 {
        ends = issued
            .max(begins)
            .saturating_add(leeway(config.expiration_leeway_ns, LEEWAY_SECONDS));
    }
    if begins == 0 {
        begins = match issued {
            0 => ends.saturating_sub(leeway(config.not_before_leeway_ns, LEEWAY_SECONDS)),
            issued => issued,
        };
    }

    let skew = leeway(config.clock_skew_leeway_ns, DEFAULT_SKEW_SECONDS);
    let early = now.saturating_add(skew);
    let late = now.saturating_sub(skew);
    if early < begins {
        return Err(ClaimError::NotYet);
    }
    if late > ends {
        return Err(ClaimError::Expired);
    }
    if early < issued {
        Err(ClaimError::FromTheFuture)
    } else {
        Ok(())
    }
}

/// Validates the claims of a signed token. `now`: Unix time in seconds.
pub fn check(config: &Config, payload: &[u8], now: i64) -> Result<Map<String, Value>, ClaimError> {
    let claims = json::object(payload).ok_or(ClaimError::Unreadable)?;
    let issuer = text(&claims, "iss")?;
    let from = |expected: &str| expected.is_empty() || expected == issuer;
    let provider = if let Source::Discovery { url, .. } = &config.source {
        url
    } else {
        ""
    };
    let audience = audience(&claims)?;
    if !from(&config.bound_issuer) || !from(provider) {
        return Err(ClaimError::Issuer);
    }
    in_time(config, &claims, now)?;
    if config.bound_audiences.is_empty() {
        // The token has an audience, and this method is not configured as one.
        return if audience.is_empty() {
            Ok(claims)
        } else {
            Err(ClaimError::NoAudience)
        };
    }
    if !config
        .bound_audiences
        .iter()
        .any(|bound| audience.contains(&bound.as_str()))
    {
        return Err(ClaimError::Audience);
    }
    Ok(claims)
}

/// Finds a claim by name or, if that begins with a slash, by JSON Pointer (RFC 6901).
fn find<'a>(claims: &'a Map<String, Value>, place: &str) -> Option<&'a Value> {
    let found = if let Some(rest) = place.strip_prefix('/') {
        let (first, below) = rest
            .split_once('/')
            .map_or((rest, None), |(first, below)| (first, Some(below)));
        let first = claims.get(&first.replace("~1", "/").replace("~0", "~"))?;
        match below {
            None => Some(first),
            Some(below) => first.pointer(&format!("/{below}")),
        }
    } else {
        claims.get(place)
    };
    found.filter(|value| !value.is_null())
}

/// Converts a single value to text; numbers without their fraction, as in Consul.
fn value_to_text(value: &Value, place: &str) -> Result<String, ClaimError> {
    let unknown = |kind| Err(ClaimError::NoText(place.to_owned(), kind));
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(on) => Ok(on.to_string()),
        Value::Number(number) => {
            #[allow(clippy::cast_possible_truncation, reason = "only what fits")]
            let whole = number
                .as_i64()
                .or_else(|| number.as_f64().filter(|n| n.abs() < 9e15).map(|n| n as i64));
            whole
                .map(|n| n.to_string())
                .ok_or_else(|| ClaimError::TooLarge(place.to_owned()))
        }
        Value::Array(_) => unknown("[]interface {}"),
        Value::Object(_) => unknown("map[string]interface {}"),
        Value::Null => unknown("nil"),
    }
}

/// Maps the claims to the auth method's names.
pub fn mapped(config: &Config, claims: &Map<String, Value>) -> Result<Claims, ClaimError> {
    let mut out = Claims::default();
    for (place, name) in &config.claim_mappings {
        if let Some(value) = find(claims, place) {
            out.values
                .insert(name.clone(), value_to_text(value, place)?);
        }
    }
    for (place, name) in &config.list_claim_mappings {
        let Some(value) = find(claims, place) else {
            continue;
        };
        let list = match value {
            Value::Array(all) => all
                .iter()
                .map(|one| value_to_text(one, place))
                .collect::<Result<_, _>>(),
            Value::Object(_) => return Err(ClaimError::NoList(place.clone())),
            one => value_to_text(one, place).map(|one| vec![one]),
        };
        out.lists.insert(
            name.clone(),
            list.map_err(|_| ClaimError::NoListOfTexts(place.clone()))?,
        );
    }
    Ok(out)
}
