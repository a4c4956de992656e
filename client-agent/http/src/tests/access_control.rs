//! Tests of the API with access control.

use super::*;

/// Tools read it from `Stats`, as from Consul's.
#[tokio::test]
async fn an_agent_says_whether_access_control_is_on() {
    for (agent, expected) in [(Agent::new(), "disabled"), (Agent::with_acls(), "enabled")] {
        let request = Request::get("/v1/agent/self")
            .header("X-Consul-Token", RECOVERY)
            .body(Body::default())
            .unwrap();
        let this = agent.send(request).await;
        assert_eq!(this.code, StatusCode::OK, "{}", this.text());
        assert_eq!(this.json()["Stats"]["consul"]["acl"], expected);
    }
}

/// With filters, others could find out what exists.
#[tokio::test]
async fn only_clients_with_a_token_learn_that_results_were_left_out() {
    let servers = Servers::new();
    let (mut context, registry) = context(&servers);
    let channel = servers.channel();
    context.channel = Channel::from_fn(move |request| {
        let channel = channel.clone();
        async move {
            let mut response = channel.call(request).await?;
            response.headers_mut().insert(
                causeway_proto::meta::FILTERED,
                HeaderValue::from_static("true"),
            );
            Ok(response)
        }
    });
    let agent = Agent {
        router: Api::new(context),
        servers,
        registry,
    };
    for (token, expected) in [(None, ""), (Some("secret"), "true")] {
        let mut request = Request::get("/v1/catalog/services")
            .body(Body::default())
            .unwrap();
        if let Some(token) = token {
            request
                .headers_mut()
                .insert("x-consul-token", HeaderValue::from_static(token));
        }
        let answer = agent.send(request).await;
        assert_eq!(
            (
                answer.code,
                answer.header("x-consul-results-filtered-by-acls")
            ),
            (StatusCode::OK, expected)
        );
    }
}

/// A wrong method is refused first, as in Consul, even if access control is off.
#[tokio::test]
async fn wrong_methods_of_access_control() {
    for agent in [Agent::new(), Agent::with_acls()] {
        let answer = agent.request("POST", "/v1/acl/token/x", "").await;
        assert_eq!(
            (answer.code.as_u16(), answer.text()),
            (405, "method POST not allowed")
        );
        assert_eq!(answer.headers["allow"], "OPTIONS,GET,PUT,DELETE");
        assert_eq!(
            agent.request("GET", "/v1/acl/nope", "").await.code.as_u16(),
            404
        );
        let options = agent.request("OPTIONS", "/v1/acl/policies", "").await;
        assert_eq!(
            (
                options.code.as_u16(),
                options.headers["allow"].to_str().unwrap()
            ),
            (200, "OPTIONS,GET")
        );
    }
    let answer = Agent::new().request("GET", "/v1/acl/policies", "").await;
    assert_eq!(
        (answer.code.as_u16(), answer.text()),
        (401, "ACL support disabled")
    );
}

/// A clone needs a body; without one, only the servers can refuse the request.
#[tokio::test]
async fn only_put_clones_a_token() {
    for (method, is_refused_here) in [("PUT", true), ("GET", false), ("DELETE", false)] {
        let answer = Agent::with_acls()
            .request(method, "/v1/acl/token/x/clone", "")
            .await;
        assert_eq!(
            answer.text().contains("Token decoding failed"),
            is_refused_here,
            "{method}: {}",
            answer.text()
        );
    }
}
