//! Refuses cross-site requests and DNS rebinding.
//!
//! An agent without access control serves every process of its machine. One of them is the browser,
//! with pages from other sites. A page can reach the agent in two ways. It can send a request to
//! another origin, which the browser marks (Fetch Metadata, `Origin`). Or its own host name can
//! change to the agent's address (DNS rebinding), which `Host` shows.

use std::net::IpAddr;

use http::header::{
    ACCEPT_ENCODING, ACCEPT_LANGUAGE, CONTENT_TYPE, HOST, ORIGIN, REFERER, USER_AGENT,
};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, Method, StatusCode};

use super::failure::Failure;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// Rules for requests from browsers.
#[derive(Debug, Clone, Default)]
pub struct Browsers {
    /// Accepted host names, besides addresses, `localhost` and names without a dot. Each includes
    /// its subdomains.
    pub hosts: Vec<String>,
    /// Origin whose pages are admitted, or `*`: the configured `Access-Control-Allow-Origin`.
    pub origin: Option<String>,
}

/// DNS names of the agents of a datacenter, for [`Browsers::hosts`]. Other names below the domain
/// are controlled by other datacenters, one of which could point a name to this agent while its
/// page is open.
pub fn names_of_agents(domain: &str, datacenter: &str) -> Vec<String> {
    let domain = domain.trim_matches('.');
    let names = |kind| {
        [
            format!("{kind}.{domain}"),
            format!("{kind}.{datacenter}.{domain}"),
        ]
    };
    ["node", "consul.service"]
        .into_iter()
        .flat_map(names)
        .collect()
}

impl Browsers {
    /// Refuses a browser that knows this agent under a foreign name.
    pub(crate) fn admit_host(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let host = text(headers, HOST);
        if !has_marks(headers) || !is_browser(headers) || self.is_ours(host) {
            return Ok(());
        }
        Err(Failure::new(
            StatusCode::FORBIDDEN,
            format!(
                "Browsers may not ask for the host {host:?}; use an address, or name it in \
                 http_config.allowed_hosts"
            ),
        ))
    }

    /// Refuses a request that a page of another origin has made.
    pub(crate) fn admit_origin(&self, method: &Method, headers: &HeaderMap) -> Result<(), Failure> {
        if !has_marks(headers) {
            return Ok(());
        }
        let origin = text(headers, ORIGIN);
        let allowed = self
            .origin
            .as_deref()
            .is_some_and(|allowed| allowed == "*" || allowed == origin);
        if allowed || !self.is_foreign(method, headers) {
            return Ok(());
        }
        let from = if origin.is_empty() {
            "another origin"
        } else {
            origin
        };
        Err(Failure::new(
            StatusCode::FORBIDDEN,
            format!(
                "Requests by web pages of {from:?} are refused; http_config.response_headers \
                 with Access-Control-Allow-Origin admits them. If that is a proxy before this \
                 agent, name its host in http_config.allowed_hosts"
            ),
        ))
    }

    fn is_foreign(&self, method: &Method, headers: &HeaderMap) -> bool {
        let (origin, site) = (text(headers, ORIGIN), text(headers, FETCH_SITE));
        // The browser's own statement comes first: a proxy may have changed `Host`.
        if site == "same-origin" {
            return false;
        }
        if origin.is_empty() {
            // If a user follows a link, the user sees the response and the page does not.
            let followed = *method == Method::GET && text(headers, FETCH_MODE) == "navigate";
            return site == "cross-site" && !followed;
        }
        let Some((_, authority)) = origin.split_once("://") else {
            return true;
        };
        if authority.eq_ignore_ascii_case(text(headers, HOST)) {
            return false;
        }
        // Over plain HTTP a browser makes no statement. The name alone would also admit other
        // sites on that host, but those cannot pass a preflight.
        let is_named = host_name(authority).is_some_and(|name| self.is_named(&name));
        !(site.is_empty() && is_named && needs_preflight(method, headers))
    }

    fn is_named(&self, name: &str) -> bool {
        self.hosts.iter().any(|own| is_below(name, own))
    }

    fn is_ours(&self, host: &str) -> bool {
        let Some(name) = host_name(host) else {
            return host.is_empty();
        };
        // A public name without a dot belongs to no attacker.
        name.parse::<IpAddr>().is_ok()
            || !name.contains('.')
            || is_below(&name, "localhost")
            || self.is_named(&name)
    }
}

fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// The name or the address in `HOST:PORT`, in lower case.
fn host_name(authority: &str) -> Option<String> {
    let authority = authority.parse::<Authority>().ok()?;
    let name = authority.host().trim_end_matches('.');
    Some(name.trim_matches(['[', ']']).to_ascii_lowercase())
}

fn is_below(name: &str, domain: &str) -> bool {
    let rest = name.strip_suffix(domain);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether a browser asks with OPTIONS before it sends this request to another origin. The agent
/// refuses that question, so a request that arrives all the same is from a page of its own origin.
fn needs_preflight(method: &Method, headers: &HeaderMap) -> bool {
    match *method {
        Method::PUT | Method::DELETE => true,
        Method::POST => text(headers, CONTENT_TYPE) == "application/json",
        _ => false,
    }
}

/// Whether the request has any header that only browsers send. Most clients send none, and pass
/// after one look at each header.
fn has_marks(headers: &HeaderMap) -> bool {
    headers.iter().any(|(name, value)| match name {
        name if name == USER_AGENT => value.as_bytes().starts_with(b"Mozilla/"),
        name => [ORIGIN, REFERER, ACCEPT_LANGUAGE, FETCH_SITE].contains(name),
    })
}

/// Whether a browser sent the request. Pages can replace `User-Agent` (in Firefox and Safari) and
/// `Accept-Language`, but every browser sends the latter. PowerShell also claims to be a browser.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = text(headers, USER_AGENT);
    let named = agent.starts_with("Mozilla/") && !agent.contains("PowerShell");
    let any_language = matches!(text(headers, ACCEPT_LANGUAGE), "" | "*");
    named
        || headers.contains_key(ACCEPT_LANGUAGE)
            && !(any_language && is_fetch_of_a_program(headers))
        || [ORIGIN, REFERER]
            .iter()
            .any(|name| headers.contains_key(name))
}

/// Whether `fetch` of Node or Deno sent the request, which accepts any language. Pages cannot set
/// these headers: browsers send Fetch Metadata completely or not at all, and offer Brotli only
/// where a name cannot be rebound (TLS, this machine).
fn is_fetch_of_a_program(headers: &HeaderMap) -> bool {
    let encodings = headers
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let node = headers.contains_key(FETCH_MODE) && !headers.contains_key(FETCH_SITE);
    node || encodings.split(',').any(|encoding| encoding.trim() == "br")
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIREFOX: (&str, &str) = ("accept-language", "en");

    fn code(browsers: &Browsers, method: Method, headers: &[(&'static str, &str)]) -> Option<u16> {
        let headers: HeaderMap = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        browsers
            .admit_host(&headers)
            .and_then(|()| browsers.admit_origin(&method, &headers))
            .err()
            .map(|failure| failure.code.as_u16())
    }

    #[test]
    fn pages_of_other_origins_are_refused() {
        let own = Browsers::default();
        let post = |headers: &[(&'static str, &str)]| code(&own, Method::POST, headers);
        assert_eq!(
            post(&[
                ("host", "127.0.0.1:8500"),
                ("origin", "http://evil.example")
            ]),
            Some(403)
        );
        assert_eq!(
            post(&[("host", "127.0.0.1:8500"), ("origin", "null")]),
            Some(403)
        );
        assert_eq!(
            post(&[
                ("host", "127.0.0.1:8500"),
                ("origin", "http://127.0.0.1:3000")
            ]),
            Some(403)
        );
        assert_eq!(
            post(&[("host", "127.0.0.1:8500"), ("sec-fetch-site", "cross-site")]),
            Some(403)
        );
        assert_eq!(
            post(&[
                ("host", "localhost:8500"),
                ("origin", "http://LOCALHOST:8500")
            ]),
            None
        );
        let by_a_proxy = [
            ("host", "127.0.0.1:8500"),
            ("origin", "https://ui.example"),
            ("sec-fetch-site", "same-origin"),
        ];
        assert_eq!(post(&by_a_proxy), None);
        let image = [
            ("host", "localhost:8500"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "no-cors"),
        ];
        assert_eq!(code(&own, Method::GET, &image), Some(403));
        let link = [
            ("host", "localhost:8500"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
        ];
        assert_eq!(
            (code(&own, Method::GET, &link), post(&link)),
            (None, Some(403))
        );
        for (allowed, admitted) in [
            ("*", true),
            ("http://ui.example", true),
            ("http://other.example", false),
        ] {
            let own = Browsers {
                origin: Some(allowed.to_owned()),
                ..Browsers::default()
            };
            let headers = [("host", "10.0.0.1:8500"), ("origin", "http://ui.example")];
            assert_eq!(
                code(&own, Method::PUT, &headers).is_none(),
                admitted,
                "{allowed}"
            );
        }
    }

    #[test]
    fn a_named_proxy_is_admitted_and_other_sites_on_its_host_are_not() {
        let own = Browsers {
            hosts: vec!["ui.example".into(), "10.0.0.9".into()],
            ..Browsers::default()
        };
        let ask = |method, origin, more: &[(&'static str, &str)]| {
            let headers = [&[("host", "127.0.0.1:8500"), ("origin", origin)], more].concat();
            code(&own, method, &headers)
        };
        let json = ("content-type", "application/json");
        for origin in ["http://ui.example", "http://10.0.0.9:8080"] {
            assert_eq!(ask(Method::PUT, origin, &[]), None);
            assert_eq!(ask(Method::DELETE, origin, &[]), None);
            assert_eq!(ask(Method::POST, origin, &[json]), None);
            // These are all that a page of another origin can send.
            for method in [Method::GET, Method::POST, Method::OPTIONS] {
                let form = ("content-type", "text/plain");
                assert_eq!(ask(method, origin, &[form]), Some(403));
            }
            let statement = ("sec-fetch-site", "same-site");
            assert_eq!(ask(Method::PUT, origin, &[statement]), Some(403));
        }
        for origin in ["http://evil.example", "http://10.0.0.8", "null"] {
            assert_eq!(ask(Method::PUT, origin, &[]), Some(403));
        }
    }

    #[test]
    fn a_name_that_comes_to_mean_this_agent_is_refused_to_browsers() {
        let hosts = names_of_agents("consul.", "dc1")
            .into_iter()
            .chain(["consul.example.net".into()]);
        let own = Browsers {
            hosts: hosts.collect(),
            ..Browsers::default()
        };
        for (host, admitted) in [
            ("evil.example:8500", false),
            ("notconsul.example.net", false),
            ("127.0.0.1.evil.example", false),
            ("consul.example.net:8500", true),
            ("consul.service.consul:8500", true),
            ("n1.node.dc1.consul:8500", true),
            // Others control these names.
            ("web.service.consul:8500", false),
            ("consul.service.dc3.consul:8500", false),
            ("n1.node.dc3.consul:8500", false),
            ("127.0.0.1:8500", true),
            ("[::1]:8500", true),
            ("app.localhost", true),
            ("consul-server:8500", true),
        ] {
            assert_eq!(
                code(&own, Method::GET, &[("host", host), FIREFOX]).is_none(),
                admitted,
                "{host}"
            );
            // A page in Firefox or Safari, with headers like those of a program.
            for language in ["*", ""] {
                let page = [
                    ("host", host),
                    ("user-agent", "curl/8"),
                    ("accept", "*/*"),
                    ("accept-language", language),
                ];
                let page = [
                    &page[..],
                    &[
                        ("accept-encoding", "gzip, deflate"),
                        ("connection", "keep-alive"),
                    ],
                ]
                .concat();
                assert_eq!(
                    code(&own, Method::GET, &page).is_none(),
                    admitted,
                    "{host} in the language {language:?}"
                );
            }
        }
    }

    #[test]
    fn programs_may_use_any_name() {
        const POWERSHELL: &str =
            "Mozilla/5.0 (Windows NT; Windows NT 10.0; en-US) WindowsPowerShell/5.1";
        let any = ("accept", "*/*");
        let zipped = ("accept-encoding", "gzip, deflate");
        for program in [
            &[("user-agent", "curl/7.88.1"), any][..],
            &[
                ("user-agent", "python-requests/2.34.2"),
                zipped,
                any,
                ("connection", "keep-alive"),
            ],
            &[
                ("user-agent", "Python-urllib/3.11"),
                ("accept-encoding", "identity"),
            ],
            &[
                ("user-agent", "Go-http-client/1.1"),
                ("accept-encoding", "gzip"),
            ],
            &[
                ("user-agent", "Java/17.0.15"),
                ("accept", "text/html, image/gif, image/jpeg, */*; q=0.2"),
            ],
            &[
                ("user-agent", "Ruby"),
                any,
                ("accept-encoding", "gzip;q=1.0,deflate;q=0.6,identity;q=0.3"),
            ],
            &[("connection", "keep-alive")],
            &[
                any,
                ("accept-language", "*"),
                ("sec-fetch-mode", "cors"),
                ("user-agent", "node"),
                zipped,
            ],
            &[
                any,
                ("accept-language", "*"),
                ("user-agent", "Deno/2.1.4"),
                ("accept-encoding", "gzip,br"),
            ],
            &[("user-agent", POWERSHELL)],
        ] {
            let headers = [&[("host", "consul.example.com:8500")][..], program].concat();
            assert_eq!(
                code(&Browsers::default(), Method::GET, &headers),
                None,
                "{program:?}"
            );
        }
    }
}
