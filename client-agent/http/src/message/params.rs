//! Query parameters, the token, and the options of reads.

use std::collections::BTreeMap;
use std::time::Duration;

use causeway_proto::meta::{Consistency, DEFAULT_WAIT, MAX_WAIT, Meta};
use causeway_proto::name;
use causeway_util::{boolean, duration, percent};
use http::{HeaderMap, HeaderName, StatusCode, header};

use super::failure::Failure;
use super::filter::Filter;

/// Decodes `%41` and, in queries, `+`. `None`: an invalid escape, or not UTF-8.
pub(crate) fn unescape(text: &str, plus: bool) -> Option<String> {
    String::from_utf8(percent::decode(text, plus)?).ok()
}

/// Query parameters, in order. As in Go, a pair with an invalid escape is dropped. Bytes that are
/// not UTF-8 become U+FFFD, so that a damaged filter or datacenter is refused and not ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, serde::Serialize)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    pub(crate) fn parse(query: &str) -> Self {
        Self(
            query
                .split('&')
                .filter(|pair| !pair.is_empty())
                .filter_map(|pair| {
                    let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                    let text = |part| {
                        Some(String::from_utf8_lossy(&percent::decode(part, true)?).into_owned())
                    };
                    Some((text(name)?, text(value)?))
                })
                .collect(),
        )
    }

    /// Renames a parameter, unless the new name is taken.
    pub(crate) fn renamed(mut self, from: &str, to: &str) -> Self {
        if !self.has(to)
            && let Some((name, _)) = self.0.iter_mut().find(|(name, _)| name == from)
        {
            to.clone_into(name);
        }
        self
    }

    /// Reads `peer` as `dc`, since a linked datacenter is a peer in Consul's cluster peering. An
    /// empty `peer` remains as a mark ([`Self::is_of_peer`]).
    pub(crate) fn with_peer(mut self) -> Self {
        self.0
            .retain(|(name, value)| name != "peer" || !value.is_empty());
        if self.has("dc") || !self.has("peer") {
            return self;
        }
        let mut renamed = self.renamed("peer", "dc");
        renamed.0.push(("peer".to_owned(), String::new()));
        renamed
    }

    /// Whether the request names the datacenter as a peer.
    pub(crate) fn is_of_peer(&self) -> bool {
        self.has("peer")
    }

    /// The parameters without these.
    pub(crate) fn without(&self, names: &[&str]) -> Self {
        Self(
            self.0
                .iter()
                .filter(|(name, _)| !names.contains(&name.as_str()))
                .cloned()
                .collect(),
        )
    }

    /// Whether the parameter is there, with or without a value.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(n, _)| n == name)
    }

    /// The first value; empty if there is none.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0
            .iter()
            .find(|(n, _)| n == name)
            .map_or("", |(_, v)| v.as_str())
    }

    /// All values.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |(n, _)| n == name)
            .map(|(_, v)| v.as_str())
    }

    /// A boolean. Present without a value means `true`; an invalid value is refused.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Failure> {
        if !self.has(name) {
            return Ok(false);
        }
        match self.get(name) {
            "" => Ok(true),
            value => boolean::parse(value)
                .ok_or_else(|| Failure::bad(format!("Invalid value for ?{name}"))),
        }
    }

    /// An unsigned number; `None` if absent. Refusals have Go's texts.
    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>, Failure> {
        if !self.has(name) {
            return Ok(None);
        }
        let text = self.get(name);
        match text
            .bytes()
            .all(|b| b.is_ascii_digit())
            .then(|| text.parse::<u64>())
        {
            Some(Ok(n)) => Ok(Some(n)),
            Some(Err(_)) if !text.is_empty() => Err(Failure::internal(format!(
                "strconv.ParseUint: parsing {text:?}: value out of range"
            ))),
            _ => Err(Failure::internal(format!(
                "strconv.ParseUint: parsing {text:?}: invalid syntax"
            ))),
        }
    }

    /// `node-meta=key:value`, repeatable.
    pub(crate) fn node_meta(&self) -> BTreeMap<String, String> {
        self.all("node-meta")
            .map(|pair| pair.split_once(':').unwrap_or((pair, "")))
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect()
    }
}

const TOKEN: HeaderName = HeaderName::from_static("x-consul-token");

/// The token of a request: `?token=`, `X-Consul-Token` or `Authorization: Bearer`, in Consul's
/// order of precedence. A token that cannot be sent in a header is refused, so that the client does
/// not become anonymous.
pub(crate) fn token(params: &Params, headers: &HeaderMap) -> Result<Option<String>, Failure> {
    let denied = || Failure::new(StatusCode::FORBIDDEN, "ACL not found");
    let text = |name| {
        headers
            .get(name)
            .map(|v: &http::HeaderValue| v.to_str().map_err(|_| denied()))
            .transpose()
    };
    let query = Some(params.get("token")).filter(|t| !t.is_empty());
    let header = text(TOKEN)?.filter(|t| !t.is_empty());
    let bearer = text(header::AUTHORIZATION)?
        .and_then(|v| v.split_once(' '))
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .map(|(_, token)| token.trim())
        .filter(|t| !t.is_empty());
    match query.or(header).or(bearer) {
        Some(token) if token.bytes().all(|b| (0x21..0x7f).contains(&b)) && token.len() <= 1024 => {
            Ok(Some(token.to_owned()))
        }
        Some(_) => Err(denied()),
        None => Ok(None),
    }
}

/// Default timeout of a call that does not block on a change. Consul holds a call for 7 s while
/// there is no leader.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Configured defaults of reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reads {
    /// Whether views answer `?cached` (`http_config.use_cache`). Otherwise the parameter is
    /// ignored.
    pub use_cache: bool,
    /// Whether views supply the instances for blocking health queries (`use_streaming_backend`).
    pub use_streaming: bool,
    /// Timeout of a blocking query without `wait` (`default_query_time`).
    pub default_query_time: Duration,
    /// Maximum timeout of a blocking query (`max_query_time`).
    pub max_query_time: Duration,
    /// Maximum staleness of reads of the catalog and of health that do not choose a mode
    /// (`discovery_max_stale`). Zero: such reads go to the leader.
    pub discovery_max_stale: Duration,
    /// Timeout of calls to the servers, except blocking queries (`limits.rpc_client_timeout`).
    pub call_timeout: Duration,
}

impl Default for Reads {
    fn default() -> Self {
        Self {
            use_cache: true,
            use_streaming: true,
            default_query_time: DEFAULT_WAIT,
            max_query_time: MAX_WAIT,
            discovery_max_stale: Duration::ZERO,
            call_timeout: CALL_TIMEOUT,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    /// Metadata of the call to the servers.
    pub(crate) meta: Meta,
    /// A stale response that is older is requested again from the leader.
    pub(crate) max_stale: Option<Duration>,
    /// Whether a view may answer.
    pub(crate) cached: bool,
    /// `?filter=`.
    pub(crate) filter: Option<Filter>,
}

impl Options {
    /// Whether another datacenter is asked.
    pub(crate) fn remote(&self) -> bool {
        self.meta.datacenter.is_some()
    }
}

/// The datacenter of a request; `None`: the local one.
pub(crate) fn datacenter(name: &str, own: &str) -> Result<Option<String>, Failure> {
    if name.is_empty() || name.eq_ignore_ascii_case(own) {
        return Ok(None);
    }
    name::datacenter(name)
        .map(Some)
        .map_err(|_| Failure::no_path())
}

/// Metadata of any call: datacenter and token.
pub(crate) fn meta(
    params: &Params,
    headers: &HeaderMap,
    own_datacenter: &str,
) -> Result<Meta, Failure> {
    Ok(Meta {
        datacenter: datacenter(params.get("dc"), own_datacenter)?,
        token: token(params, headers)?,
        ..Meta::default()
    })
}

/// Index and timeout of a blocking query. `rules`: the configured timeouts.
pub(crate) fn blocking(params: &Params, rules: &Reads) -> Result<(u64, Option<Duration>), Failure> {
    let mut index = 0;
    let mut wait = None;
    if !params.get("wait").is_empty() {
        let requested =
            duration::parse(params.get("wait")).map_err(|_| Failure::bad("Invalid wait time"))?;
        wait = Some(requested).filter(|wait| !wait.is_zero());
    }
    if wait.is_some() || params.has("index") || params.has("hash") {
        wait = Some(
            wait.unwrap_or(rules.default_query_time)
                .min(rules.max_query_time)
                .min(MAX_WAIT),
        );
    }
    if !params.get("index").is_empty() {
        index = parse_index(params.get("index")).ok_or_else(|| Failure::bad("Invalid index"))?;
    }
    Ok((index, wait))
}

/// Lua prints an index of more than 14 digits, as release 0.6.0 sent them, like `1.8141941858305e+14`.
/// Its client must get a response, and with it a shorter index.
fn parse_index(text: &str) -> Option<u64> {
    let rounded = || {
        let (mantissa, exponent) = text.split_once("e+")?;
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let width = exponent
            .parse::<usize>()
            .ok()
            .filter(|it| (14..20).contains(it))?;
        format!("{whole}{fraction:0<width$}").parse().ok()
    };
    text.parse().ok().or_else(rounded)
}

/// Refuses an invalid `Cache-Control`, as Consul does on every read.
fn cache_control(headers: &HeaderMap) -> Result<(), Failure> {
    let control = headers
        .get(http::header::CACHE_CONTROL)
        .map_or(Ok(""), |v| v.to_str());
    let right = |part: &str| match part.trim().split_once('=') {
        Some(("max-age" | "stale-if-error", seconds)) => seconds.parse::<i64>().is_ok(),
        _ => true,
    };
    match control {
        Ok(control) if control.split(',').all(right) => Ok(()),
        _ => Err(Failure::bad("Invalid Cache-Control header.")),
    }
}

/// Parses the options of a read, with Consul's refusals. `discovery`: whether it reads the catalog
/// or health.
pub(crate) fn options(
    params: &Params,
    headers: &HeaderMap,
    own_datacenter: &str,
    rules: &Reads,
    discovery: bool,
) -> Result<Options, Failure> {
    cache_control(headers)?;
    let mut meta = meta(params, headers, own_datacenter)?;
    (meta.min_index, meta.wait) = blocking(params, rules)?;
    meta.await_higher = meta.min_index > 0;

    let cached = rules.use_cache && params.has("cached");
    let mut stale = params.has("stale");
    let consistent = params.has("consistent");
    let mut max_stale = match params.get("max_stale") {
        "" => None,
        text => Some(
            duration::parse(text)
                .map_err(|_| Failure::bad(format!("Invalid max_stale value {text:?}")))
                .map(|d| d.min(Duration::from_secs(10 * 365 * 86_400)))?,
        ),
    };
    if max_stale.is_some_and(|d| !d.is_zero()) && !consistent {
        stale = true;
    }

    if stale && consistent {
        return Err(Failure::bad(
            "Cannot specify ?stale with ?consistent, conflicting semantics.",
        ));
    }
    if cached && consistent {
        return Err(Failure::bad(
            "Cannot specify ?cached with ?consistent, conflicting semantics.",
        ));
    }

    // The client chose no mode, so the configured one applies.
    let unsaid = !stale && !consistent && !cached && max_stale.is_none() && !params.has("leader");
    if discovery && unsaid && !rules.discovery_max_stale.is_zero() {
        (stale, max_stale) = (true, Some(rules.discovery_max_stale));
    }

    meta.consistency = match (stale, consistent) {
        (true, _) => Consistency::Stale,
        (_, true) => Consistency::Consistent,
        _ => Consistency::Default,
    };
    Ok(Options {
        meta,
        max_stale,
        cached,
        filter: filter(params)?,
    })
}

/// Parses `?filter=`.
pub(crate) fn filter(params: &Params) -> Result<Option<Filter>, Failure> {
    match params.get("filter") {
        "" => Ok(None),
        text => Filter::parse(text).map(Some).map_err(Failure::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_cache_nobody_asks_it() {
        let read = |text: &str, use_cache| {
            let rules = Reads {
                use_cache,
                ..Reads::default()
            };
            options(
                &Params::parse(text),
                &HeaderMap::new(),
                "dc1",
                &rules,
                false,
            )
        };
        assert!(read("cached", true).unwrap().cached && !read("cached", false).unwrap().cached);
        assert!(
            read("cached&consistent", true).is_err() && read("cached&consistent", false).is_ok()
        );
    }

    fn read(query: &str) -> Result<Options, Failure> {
        options(
            &Params::parse(query),
            &HeaderMap::new(),
            "dc1",
            &Reads::default(),
            false,
        )
    }

    #[test]
    fn the_operator_says_how_long_and_how_old() {
        let rules = Reads {
            default_query_time: Duration::from_secs(20),
            max_query_time: Duration::from_secs(60),
            discovery_max_stale: Duration::from_secs(5),
            ..Reads::default()
        };
        let parsed = |query: &str, discovery| {
            let o = options(
                &Params::parse(query),
                &HeaderMap::new(),
                "dc1",
                &rules,
                discovery,
            )
            .unwrap();
            (
                o.meta.wait.map(|w| w.as_secs()),
                o.meta.consistency,
                o.max_stale.map(|d| d.as_secs()),
            )
        };
        assert_eq!(
            parsed("index=1", false),
            (Some(20), Consistency::Default, None)
        );
        assert_eq!(parsed("index=1&wait=0s", false).0, Some(20));
        assert_eq!(parsed("index=1&wait=5m", false).0, Some(60));
        assert_eq!(parsed("", true), (None, Consistency::Stale, Some(5)));
        assert_eq!(
            parsed("consistent", true),
            (None, Consistency::Consistent, None)
        );
        assert_eq!(parsed("leader", true).1, Consistency::Default);
        assert_eq!(
            parsed("max_stale=9s", true),
            (None, Consistency::Stale, Some(9))
        );
    }

    #[test]
    fn what_is_no_text_is_refused_and_not_passed_over() {
        assert_eq!(read("filter=%ff").unwrap_err().code, 500);
        assert_eq!(read("dc=%ff").unwrap_err().text, "No path to datacenter");
        assert_eq!(read("token=%ff").unwrap_err().code, 403);
        assert!(read("filter=%zz").is_ok(), "as Go has it");
    }

    #[test]
    fn escapes() {
        assert_eq!(unescape("a%2Fb+c", true).as_deref(), Some("a/b c"));
        assert_eq!(unescape("a+b", false).as_deref(), Some("a+b"));
        for bad in ["%", "%4", "%zz", "%ff"] {
            assert_eq!(unescape(bad, false), None, "{bad}");
        }
    }

    #[test]
    fn reads() {
        let o = read("dc=DC2&index=7&wait=8s&stale&tag=a&tag=b&pretty").unwrap();
        assert_eq!(o.meta.datacenter.as_deref(), Some("dc2"));
        assert_eq!(
            (o.meta.min_index, o.meta.wait),
            (7, Some(Duration::from_secs(8)))
        );
        assert_eq!(o.meta.consistency, Consistency::Stale);
        assert_eq!(read("dc=dc1").unwrap().meta.datacenter, None);
        assert_eq!(read("wait=99h").unwrap().meta.wait, Some(MAX_WAIT));
        assert_eq!(
            read("max_stale=5s").unwrap().meta.consistency,
            Consistency::Stale
        );
    }

    #[test]
    fn refusals() {
        for (query, code, text) in [
            ("index=x", 400, "Invalid index"),
            ("index=-1", 400, "Invalid index"),
            ("wait=x", 400, "Invalid wait time"),
            ("wait=-5s", 400, "Invalid wait time"),
            (
                "stale&consistent",
                400,
                "Cannot specify ?stale with ?consistent, conflicting semantics.",
            ),
            (
                "cached&consistent",
                400,
                "Cannot specify ?cached with ?consistent, conflicting semantics.",
            ),
            ("max_stale=x", 400, "Invalid max_stale value \"x\""),
            ("dc=a%0ab", 500, "No path to datacenter"),
        ] {
            let failure = read(query).unwrap_err();
            assert_eq!(
                (failure.code.as_u16(), failure.text.as_str()),
                (code, text),
                "{query}"
            );
        }
    }

    #[test]
    fn numbers() {
        let number = |q: &str| Params::parse(q).number("cas").map_err(|f| f.text);
        assert_eq!(number("cas=5"), Ok(Some(5)));
        assert_eq!(number("x=5"), Ok(None));
        assert_eq!(
            number("cas=-1"),
            Err("strconv.ParseUint: parsing \"-1\": invalid syntax".into())
        );
        assert_eq!(
            number("cas="),
            Err("strconv.ParseUint: parsing \"\": invalid syntax".into())
        );
        assert_eq!(
            number("cas=18446744073709551616"),
            Err("strconv.ParseUint: parsing \"18446744073709551616\": value out of range".into())
        );
    }

    #[test]
    fn tokens() {
        let mut headers = HeaderMap::new();
        let none = Params::default();
        assert_eq!(token(&none, &headers), Ok(None));
        headers.insert(
            header::AUTHORIZATION,
            http::HeaderValue::from_static("bearer  abc"),
        );
        assert_eq!(token(&none, &headers), Ok(Some("abc".into())));
        headers.insert("x-consul-token", http::HeaderValue::from_static("def"));
        assert_eq!(token(&none, &headers), Ok(Some("def".into())));
        assert_eq!(
            token(&Params::parse("token=ghi"), &headers),
            Ok(Some("ghi".into()))
        );
        for bad in ["token=a%0Ab", "token=%C3%A9", "token=a%20b"] {
            assert_eq!(
                token(&Params::parse(bad), &headers).unwrap_err().code,
                StatusCode::FORBIDDEN
            );
        }
    }
}
