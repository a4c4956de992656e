//! Refuses cross-site requests and DNS rebinding.
//!
//! An agent without access control serves every process of its machine. One of them is the browser,
//! with pages from other sites. A page can reach the agent in two ways. It can send a request to
//! another origin, which the browser marks (Fetch Metadata, `Origin`). Or its own host name can
//! change to the agent's address (DNS rebinding), which `Host` shows.

use std::net::IpAddr;

use http::header::{ACCEPT_ENCODING, ACCEPT_LANGUAGE, HOST, ORIGIN, REFERER, USER_AGENT};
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
    /// Admits or refuses a request. Those of other clients are admitted.
    pub(crate) fn admit(&self, method: &Method, headers: &HeaderMap) -> Result<(), Failure> {
        if !has_marks(headers) {
            return Ok(());
        }

        let text = |name| {
            headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        let host = text(HOST);
        let origin = text(ORIGIN);
        let allowed = self
            .origin
            .as_deref()
            .is_some_and(|allowed| allowed == "*" || allowed == origin);

        let foreign = match origin {
            // The browser's own statement comes first: a proxy may have changed `Host`.
            _ if text(FETCH_SITE) == "same-origin" => false,
            "" => {
                // If a user follows a link, the user sees the response and the page does not.
                let followed = *method == Method::GET && text(FETCH_MODE) == "navigate";
                text(FETCH_SITE) == "cross-site" && !followed
            }
            origin => !origin
                .split_once("://")
                .is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host)),
        };
        if foreign && !allowed {
            let from = if origin.is_empty() {
                "another origin"
            } else {
                origin
            };
            return Err(Failure::new(
                StatusCode::FORBIDDEN,
                format!(
                    "Requests by web pages of {from:?} are refused; http_config.response_headers \
                     with Access-Control-Allow-Origin admits them"
                ),
            ));
        }

        if is_browser(headers) && !self.is_ours(host) {
            return Err(Failure::new(
                StatusCode::FORBIDDEN,
                format!(
                    "Browsers may not ask for the host {host:?}; use an address, or name it in \
                     http_config.allowed_hosts"
                ),
            ));
        }
        Ok(())
    }

    fn is_ours(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else {
            return host.is_empty();
        };
        let name = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let address = name
            .trim_start_matches('[')
            .trim_end_matches(']')
            .parse::<IpAddr>()
            .is_ok();
        let below = |own: &str| {
            name == own
                || name
                    .strip_suffix(own)
                    .is_some_and(|rest| rest.ends_with('.'))
        };
        // A public name without a dot belongs to no attacker.
        address
            || !name.contains('.')
            || below("localhost")
            || self.hosts.iter().any(|own| below(own))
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
    let text = |name| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let agent = text(USER_AGENT);
    let named = agent.starts_with("Mozilla/") && !agent.contains("PowerShell");
    let any_language = matches!(text(ACCEPT_LANGUAGE), "" | "*");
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
            .admit(&method, &headers)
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
