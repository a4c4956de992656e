//! Configured access rules, which apply to any token: blocked paths, networks that may write,
//! unknown parameters.

use std::net::IpAddr;

use causeway_util::network::Network;
use http::{HeaderName, Method, StatusCode};

use super::browser::Browsers;
use super::failure::Failure;
use super::params::Params;

/// Access rules of the HTTP API (`http_config`).
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// Path prefixes that are refused (`block_endpoints`).
    pub blocked: Vec<String>,
    /// Networks that may write (`allow_write_http_from`); empty: all.
    pub writers: Vec<Network>,
    /// Rules for web pages.
    pub browsers: Browsers,
}

impl Access {
    /// Admits or refuses a request. `from`: the client's address; `None` for a UNIX socket, which
    /// is in no network.
    pub(crate) fn admit(
        &self,
        method: &Method,
        path: &str,
        from: Option<IpAddr>,
    ) -> Result<(), Failure> {
        if self
            .blocked
            .iter()
            .any(|blocked| path.starts_with(blocked.as_str()))
        {
            return Err(Failure::new(
                StatusCode::FORBIDDEN,
                "Endpoint is blocked by agent configuration",
            ));
        }
        let reads = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
        let may_write =
            || from.is_some_and(|ip| self.writers.iter().any(|network| network.contains(&ip)));
        if reads || self.writers.is_empty() || may_write() {
            return Ok(());
        }
        Err(Failure::new(StatusCode::FORBIDDEN, "Access is restricted"))
    }
}

const NAMESPACE: HeaderName = HeaderName::from_static("x-consul-namespace");
const PARTITION: HeaderName = HeaderName::from_static("x-consul-partition");

/// Refuses a request for a namespace or an admin partition. There is only one, and a request for
/// another must neither read nor write it.
pub(crate) fn no_namespace(params: &Params, headers: &http::HeaderMap) -> Result<(), Failure> {
    for (name, header, param, what) in [
        (NAMESPACE, "X-Consul-Namespace", "ns", "Namespaces"),
        (PARTITION, "X-Consul-Partition", "partition", "Partitions"),
    ] {
        if headers.get(name).is_some_and(|value| !value.is_empty()) {
            let text = format!(
                "Bad request: Invalid header: {header:?} - {what} are a Consul Enterprise feature"
            );
            return Err(Failure::bad(text));
        }
        if !params.get(param).is_empty() {
            let text = format!(
                "Bad request: Invalid query parameter: {param:?} - {what} are a Consul Enterprise feature"
            );
            return Err(Failure::bad(text));
        }
    }
    Ok(())
}

/// Parameters that select the response, here or in Consul 1.8.7 or later. An endpoint refuses those
/// that it does not support, since the response would answer another request. All other unknown
/// parameters are ignored, as in Consul: clients add their own against caches.
const SELECTORS: [&str; 6] = [
    "expanded",
    "filter",
    "peer",
    "sameness-group",
    "servicename",
    "subset",
];

/// Refuses selecting parameters that the endpoint does not support. `own`: those that it has.
pub(crate) fn known_parameters(path: &str, own: &[&str], params: &Params) -> Result<(), Failure> {
    let is_set = |name: &str| !matches!(params.get(name), "" | "false");
    // Events are selected by `name`, `node`, `service` and `tag`. Consul ignores a filter there.
    let ignored = |name: &str| name == "filter" && path == "/v1/event/list";
    match SELECTORS
        .into_iter()
        .find(|name| is_set(name) && !own.contains(name) && !ignored(name))
    {
        None => Ok(()),
        Some(name) => Err(Failure::bad(format!(
            "Bad request: Invalid query parameter: {name:?} - {path} does not know it"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_paths_and_writers() {
        let access = Access {
            blocked: vec!["/v1/agent".into()],
            writers: vec![causeway_util::network::parse("10.0.0.0/8").unwrap()],
            ..Access::default()
        };
        let code = |method, path, from: Option<&str>| {
            access
                .admit(&method, path, from.map(|ip| ip.parse().unwrap()))
                .map_err(|failure| failure.text)
                .err()
        };
        let blocked = Some("Endpoint is blocked by agent configuration".to_owned());
        let restricted = Some("Access is restricted".to_owned());
        assert_eq!(
            code(Method::GET, "/v1/agent/self", Some("10.0.0.1")),
            blocked
        );
        assert_eq!(code(Method::GET, "/v1/kv/a", Some("192.0.2.1")), None);
        assert_eq!(code(Method::PUT, "/v1/kv/a", Some("10.0.0.1")), None);
        assert_eq!(code(Method::PUT, "/v1/kv/a", Some("192.0.2.1")), restricted);
        assert_eq!(code(Method::DELETE, "/v1/kv/a", None), restricted);
        assert_eq!(
            Access::default().admit(&Method::PUT, "/v1/agent/leave", None),
            Ok(())
        );
    }
}
