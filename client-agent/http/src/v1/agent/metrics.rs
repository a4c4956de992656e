//! `/v1/agent/metrics` in Prometheus' text format or Consul's JSON, and `/v1/agent/metrics/stream`,
//! which sends each interval when it ends.

use bytes::Bytes;
use causeway_agent::metrics::MetricsJson;
use causeway_proto::access::Authorizer;
use http::{HeaderMap, StatusCode, header};

use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Whether `Accept` has a media type that only Prometheus and its like ask for.
fn is_scraper(headers: &HeaderMap) -> bool {
    let accepted = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    accepted.flat_map(|list| list.split(',')).any(|media_type| {
        let mut parts = media_type.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        name.eq_ignore_ascii_case("application/openmetrics-text")
            || name.eq_ignore_ascii_case("text/plain")
                && parts.any(|part| part.starts_with("version="))
    })
}

/// `None`: access control is off.
fn rights<'a>(call: &'a Call<'_>) -> Option<&'a Authorizer> {
    call.identity.as_ref().map(|identity| &identity.authorizer)
}

pub(crate) fn show(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    call.ctx.metrics_read.notify_one();
    let metrics = call.ctx.metrics.as_deref();
    if call.params.get("format") == "prometheus" || is_scraper(call.headers) {
        return match metrics {
            Some(metrics) if call.ctx.prometheus => {
                Ok(Reply::text(metrics.prometheus(rights(call))).header(
                    header::CONTENT_TYPE,
                    "text/plain; version=0.0.4; charset=utf-8",
                ))
            }
            _ => Err(Failure::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "Prometheus is not enabled since its retention time is not positive",
            )),
        };
    }
    match metrics {
        Some(metrics) => call.json(&metrics.shown(rights(call))),
        None => Err(Failure::internal("this agent keeps no metrics")),
    }
}

fn line(interval: &MetricsJson) -> Bytes {
    let mut line = serde_json::to_vec(interval).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

pub(crate) fn stream(call: &Call<'_>) -> Result<Reply, Failure> {
    super::token(call)?;
    let Some(metrics) = call.ctx.metrics.as_deref() else {
        return Err(Failure::internal("this agent keeps no metrics"));
    };
    match metrics.follow(line, rights(call).cloned()) {
        Some(lines) => Ok(Reply {
            until: call.revoked()?,
            ..Reply::lines(lines)
        }
        .header(header::CONTENT_TYPE, "application/json")),
        None => Err(Failure::new(
            StatusCode::TOO_MANY_REQUESTS,
            "too many follow this agent's metrics already; end one of them",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrapers_are_known_by_what_they_accept() {
        for (accept, expected) in [
            (
                "application/openmetrics-text; version=0.0.1,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
                true,
            ),
            (
                "application/vnd.google.protobuf;q=0.7, text/plain;version=0.0.4;q=0.3",
                true,
            ),
            ("application/json, text/plain, */*", false),
        ] {
            let headers =
                HeaderMap::from_iter([(header::ACCEPT, http::HeaderValue::from_static(accept))]);
            assert_eq!(is_scraper(&headers), expected, "{accept}");
        }
    }
}
