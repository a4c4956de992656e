//! Kinds of config entries.

/// The fields of a `service-resolver` that choose instances. Every agent reads them, whatever its
/// tokens.
pub const ROUTING_FIELDS: [&str; 8] = [
    "DefaultSubset",
    "Subsets",
    "Redirect",
    "Failover",
    "Shares",
    "LastResort",
    "Listed",
    "PrioritizeByLocality",
];

/// Configures the failover of a service.
pub const SERVICE_RESOLVER: &str = "service-resolver";

/// Kinds that configure Consul's service mesh, which Causeway does not have: entries are stored and
/// returned, so that tools that write them work, and have no effect.
pub const WITHOUT_EFFECT: &[&str] = &[
    "api-gateway",
    "bound-api-gateway",
    "control-plane-request-limit",
    "exported-services",
    "file-system-certificate",
    "http-route",
    "ingress-gateway",
    "inline-certificate",
    "jwt-provider",
    "mesh",
    "product-usage",
    "proxy-defaults",
    "rate-limit",
    "sameness-group",
    "service-defaults",
    "service-intentions",
    "service-router",
    "service-splitter",
    "tcp-route",
    "terminating-gateway",
];

/// Whether Consul has such a kind.
pub fn is_known(kind: &str) -> bool {
    kind == SERVICE_RESOLVER || WITHOUT_EFFECT.contains(&kind)
}
