//! Answers for an empty service mesh. Causeway runs no sidecars, but Consul's UI and clients ask
//! about them.
//!
//! Reads get the responses of a Consul without proxies, gateways and intentions. Requests that
//! would change or need a mesh are refused by name.

mod root;

use causeway_proto::access::Access;
use causeway_proto::meta::ResponseMeta;
use http::Method;
use serde::Serialize;
use serde_json::json;

use self::root::root;
use crate::call::{Call, headed};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Index of all responses, which never change.
const CONSTANT_INDEX: u64 = 1;

/// Answers a read. Nothing ever changes, so a blocking query always times out.
async fn unchanging(call: &Call<'_>, value: &(impl Serialize + ?Sized)) -> Result<Reply, Failure> {
    let options = call.options()?;
    if options.meta.min_index >= CONSTANT_INDEX {
        tokio::time::sleep(options.meta.wait_time(0.0)).await;
    }
    let answer = ResponseMeta {
        index: CONSTANT_INDEX,
        known_leader: true,
        ..ResponseMeta::default()
    };
    Ok(headed(call.json(value)?, &answer, &options))
}

/// Refuses a request that needs a service mesh. Clients without the right get Consul's refusal,
/// others the reason.
pub(crate) async fn refuse(call: &Call<'_>) -> Result<Reply, Failure> {
    if !call.may(|authorizer| authorizer.operator(Access::Write)) {
        call.must_write_service(&call.rest)?;
    }
    let what = match *call.method {
        Method::GET => "there is nothing to read",
        _ => "nothing was changed",
    };
    Err(Failure::internal(format!(
        "Causeway has no service mesh: {what}"
    )))
}

/// An empty list of proxies, gateways or services behind them.
pub(crate) async fn nothing(call: &Call<'_>) -> Result<Reply, Failure> {
    unchanging(call, &[(); 0]).await
}

/// Consul's refusal if the mesh is switched off.
fn must_be_on(call: &Call<'_>) -> Result<(), Failure> {
    match call.ctx.info.mesh_is_off {
        true => Err(Failure::internal(
            "Connect must be enabled in order to use this endpoint",
        )),
        false => Ok(()),
    }
}

/// The mesh's certificate authority: one root that never signs anything.
pub(crate) async fn roots(call: &Call<'_>) -> Result<Reply, Failure> {
    must_be_on(call)?;
    let root = root().map_err(|error| Failure::internal(error.to_string()))?;
    unchanging(
        call,
        &json!({
            "ActiveRootID": root.id,
            "TrustDomain": format!("{}.consul", root.trust_domain),
            "Roots": [{
                "ID": root.id,
                "Name": "Causeway: signs nothing",
                "ExternalTrustDomain": root.trust_domain,
                "NotBefore": root.not_before,
                "NotAfter": root.not_after,
                "RootCert": root.certificate,
                "IntermediateCerts": null,
                "Active": true,
                "PrivateKeyType": "ec",
                "PrivateKeyBits": 256,
                "CreateIndex": CONSTANT_INDEX,
                "ModifyIndex": CONSTANT_INDEX,
            }],
        }),
    )
    .await
}

/// `/v1/connect/intentions`: an empty list.
pub(crate) async fn intentions(call: &Call<'_>) -> Result<Reply, Failure> {
    if call.method == Method::GET {
        nothing(call).await
    } else {
        refuse(call).await
    }
}

/// Below `/v1/connect/intentions/`: no intention exists.
pub(crate) async fn intention(call: &Call<'_>) -> Result<Reply, Failure> {
    let require = |names: &[&str]| match names.iter().find(|name| call.params.get(name).is_empty())
    {
        Some(name) => Err(Failure::internal(format!(
            "required query parameter '{name}' not set"
        ))),
        None => Ok(()),
    };
    match (call.method, call.rest.as_str()) {
        (&Method::GET, "check") => {
            require(&["source", "destination"])?;
            // Without intentions, the default policy of access control decides.
            unchanging(
                call,
                &json!({ "Allowed": call.ctx.info.acl_default_policy != "deny" }),
            )
            .await
        }
        (&Method::GET, "match") => {
            require(&["by", "name"])?;
            let names = call
                .params
                .all("name")
                .map(|name| (name.to_owned(), serde_json::Value::Null));
            unchanging(call, &names.collect::<serde_json::Map<_, _>>()).await
        }
        (&Method::GET, id) if id != "exact" && id.len() != 36 => Err(Failure::bad(
            "Bad request: failed intention lookup: index error: UUID must be 36 characters",
        )),
        (&Method::GET, _) => Err(Failure::not_found("Intention not found")),
        _ => refuse(call).await,
    }
}

/// The discovery chain of a service without routers, splitters and redirects: the service itself.
pub(crate) async fn chain(call: &Call<'_>) -> Result<Reply, Failure> {
    must_be_on(call)?;
    let meta = call.meta()?;
    let service = call.named("Missing chain name")?;
    call.must_read_service(service)?;

    let datacenter = match call.params.get("compile-dc") {
        "" => call.rendering(&meta).datacenter,
        named => named,
    };
    let trust = &root()
        .map_err(|error| Failure::internal(error.to_string()))?
        .trust_domain;
    let target = format!("{service}.default.{datacenter}");
    let node = format!("resolver:{target}");
    let sni = format!("{target}.internal.{trust}.consul");

    unchanging(
        call,
        &json!({ "Chain": {
            "ServiceName": service,
            "Namespace": "default",
            "Datacenter": datacenter,
            "Protocol": "tcp",
            "StartNode": node,
            "Nodes": { &node: {
                "Type": "resolver",
                "Name": target,
                "Resolver": { "ConnectTimeout": "5s", "Default": true, "Target": target },
            }},
            "Targets": { &target: {
                "ID": target,
                "Service": service,
                "Namespace": "default",
                "Datacenter": datacenter,
                "MeshGateway": {},
                "Subset": {},
                "SNI": sni,
                "Name": sni,
            }},
        }}),
    )
    .await
}

/// Upstreams and downstreams of a service: none.
pub(crate) async fn topology(call: &Call<'_>) -> Result<Reply, Failure> {
    let service = call.named("Missing service name")?;
    call.must_read_service(service)?;
    unchanging(
        call,
        &json!({
            "Protocol": "tcp",
            "TransparentProxy": false,
            "Upstreams": [],
            "Downstreams": [],
            "FilteredByACLs": false,
        }),
    )
    .await
}
