//! Consul's commands for unsupported features, which report that in one line.

use super::args::{Command, Input, Outcome, Rest, fail};

macro_rules! refused {
    ($($name:ident = $command:literal, $about:literal, $reason:expr;)*) => {$(
        /// See the row.
        pub static $name: Command = Command {
            name: $command, operands: "[ARGS...]", rest: Rest::Refused, about: $about, more: "",
            flags: &[], http: true, run: $reason,
        };
    )*};
}

refused! {
    CONNECT = "connect", "Not supported: service mesh", mesh;
    INTENTION = "intention", "Not supported: service mesh permissions", mesh;
    PROXY = "troubleshoot proxy", "Not supported: sidecar proxies", mesh;
    PEERING_DELETE = "peering delete", "Not supported: use `causeway federation remove`", peering;
    PEERING_ESTABLISH = "peering establish", "Not supported: use `causeway federation join`", peering;
    PEERING_TOKEN = "peering generate-token", "Not supported: use `causeway federation token`", peering;
    EXPORT = "services export", "Not supported: set `exports` in the configuration of the servers", peering;
    RESOURCE = "resource", "Not supported: resources of the service mesh", mesh;
    UPSTREAMS = "troubleshoot upstreams", "Not supported: upstreams of sidecar proxies", mesh;
}

fn mesh(_: &Input) -> Outcome {
    fail(
        "The service mesh (connect, intentions) is not in this product: services are found, not \
         proxied. See docs/reference/differences.md.",
    )
}

fn peering(_: &Input) -> Outcome {
    fail(
        "Cluster peering cannot be changed here: gateways link datacenters. Use `causeway \
         federation join | token | remove`, and `exports` in the configuration of the servers. \
         Nothing was changed.",
    )
}
