//! Runs the agent's watches, which query its own HTTP API in-process: handlers get what clients of
//! this agent would.

use std::sync::Arc;

use causeway_agent::watches::{Answer, QueryError, SendRequest, Watches};
use causeway_config::plan::Plan;
use causeway_config::plan::watches::WatchPlans;
use causeway_http::Api;
use http::Request;
use http_body_util::BodyExt;

/// Starts the watches in the configuration.
pub fn start(plan: &Plan, api: Api) -> Watches {
    let send_request: SendRequest = Arc::new(move |path, token| {
        let api = api.clone();
        Box::pin(async move {
            let mut request = Request::get(path);
            if let Some(token) = token.get() {
                request = request.header("X-Consul-Token", token.as_bytes());
            }
            let request = request
                .body(())
                .map_err(|e| QueryError::Request(e.into()))?;
            let (head, body) = api.answer_own(request).await.into_parts();
            let index = head
                .headers
                .get("x-consul-index")
                .and_then(|v| v.to_str().ok()?.parse().ok())
                .unwrap_or(0);
            let Ok(body) = body.collect().await;
            Ok(Answer {
                status: head.status.as_u16(),
                index,
                body: body.to_bytes(),
            })
        })
    });
    let watches = Watches::new(send_request, plan.authorities.clone());
    set(&watches, &plan.watches);
    watches
}

/// Applies the watches of the current configuration.
pub fn set(watches: &Watches, watching: &WatchPlans) {
    for warning in &watching.warnings {
        tracing::warn!(%warning, "check the configuration of watches");
    }
    watches.set(watching.plans.clone());
}
