//! Tells the leader to which datacenters the agents have routes, since a route makes an export needless.

use causeway_config::options::table as t;
use causeway_config::plan::Plan;
use causeway_gossip::Gossip;
use causeway_proto::member::Member;

/// The gossip tag with an agent's `federation.routed_datacenters`.
const TAG: &str = "routes";
/// The room for it among the tags of a member. A longer list is not announced.
const MAX_BYTES: usize = 96;

pub(super) fn announce(plan: &Plan, gossip: &Gossip) {
    let names = plan.settings.list(&t::FEDERATION_ROUTED).join(",");
    if !plan.server && (1..=MAX_BYTES).contains(&names.len()) {
        gossip.set_tag(TAG, &names);
    }
}

/// Whether this server declares a route to a datacenter, or all client agents do.
pub(super) fn is_routed(plan: &Plan, members: &[Member], datacenter: &str) -> bool {
    let is_it = |name: &str| name.eq_ignore_ascii_case(datacenter);
    let is_client = |it: &&Member| it.is_alive() && !it.is_server() && it.gateway_addr().is_none();
    let mut clients = members.iter().filter(is_client).peekable();
    plan.settings
        .list(&t::FEDERATION_ROUTED)
        .iter()
        .any(|name| is_it(name))
        || clients.peek().is_some() && clients.all(|it| it.tag(TAG).split(',').any(is_it))
}
