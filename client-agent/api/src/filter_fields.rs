//! Fields that filters may use on each list, by Consul's names.

use Shape::{Bool, Fields, Int, List, Map, Text};
pub use causeway_util::filter::Shape;

const WEIGHTS: Shape = Fields(&[("Passing", Int), ("Warning", Int)]);
const ADDRESSES: Shape = Map(&Fields(&[("Address", Text), ("Port", Int)]));
/// The position of the first filter that an entry does not match. An entry that cannot be rendered
/// matches none.
pub fn first_mismatch<'a>(
    entry: &impl serde::Serialize,
    filters: impl IntoIterator<Item = &'a causeway_util::filter::Filter>,
) -> Option<usize> {
    let entry = serde_json::to_value(entry).ok();
    filters
        .into_iter()
        .position(|filter| !entry.as_ref().is_some_and(|entry| filter.matches(entry)))
}

/// A node.
pub const NODE: Shape = Fields(&[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("Meta", Map(&Text)),
]);
/// A service instance, as the catalog and the agent list it.
pub const SERVICE: Shape = Fields(&[
    ("Kind", Text),
    ("ID", Text),
    ("Service", Text),
    ("Tags", List(&Text)),
    ("Address", Text),
    ("TaggedAddresses", ADDRESSES),
    ("Meta", Map(&Text)),
    ("Port", Int),
    ("Weights", WEIGHTS),
    ("EnableTagOverride", Bool),
]);
/// A check.
pub const CHECK: Shape = Fields(&[
    ("Node", Text),
    ("CheckID", Text),
    ("Name", Text),
    ("Status", Text),
    ("Notes", Text),
    ("Output", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", List(&Text)),
    ("Type", Text),
    (
        "Definition",
        Fields(&[
            ("HTTP", Text),
            ("TLSSkipVerify", Bool),
            ("Header", Map(&List(&Text))),
            ("Method", Text),
            ("Body", Text),
            ("TCP", Text),
        ]),
    ),
]);
/// A name of `catalog/services`.
pub const SERVICE_NAME: Shape = Fields(&[("ServiceName", Text)]);
/// A member.
pub const MEMBER: Shape = Fields(&[
    ("Name", Text),
    ("Addr", Text),
    ("Port", Int),
    ("Tags", Map(&Text)),
    ("Status", Int),
]);
/// An entry of `health/service`.
pub const SERVICE_HEALTH: Shape = Fields(&[
    ("Node", NODE),
    ("Service", SERVICE),
    ("Checks", List(&CHECK)),
]);
/// An entry of `catalog/service`.
pub const SERVICE_NODE: Shape = Fields(&[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("NodeMeta", Map(&Text)),
    ("ServiceKind", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", List(&Text)),
    ("ServiceAddress", Text),
    ("ServiceTaggedAddresses", ADDRESSES),
    ("ServiceWeights", WEIGHTS),
    ("ServiceMeta", Map(&Text)),
    ("ServicePort", Int),
    ("ServiceEnableTagOverride", Bool),
]);

#[cfg(test)]
mod tests;
