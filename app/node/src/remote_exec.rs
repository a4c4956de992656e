//! Remote execution (`causeway exec`), if the configuration permits it.

use causeway_agent::events::Events;
use causeway_agent::exec::{Dependencies, serve};
use causeway_config::options::table as t;
use causeway_config::plan::Plan;
use causeway_proto::channel::Channel;
use causeway_util::tasks::Tasks;
use tokio_util::sync::CancellationToken;

/// Starts to accept jobs, unless disabled. `channel` adds the agent's token to calls.
pub fn start(
    plan: &Plan,
    channel: Channel,
    events: &Events,
    stop: &CancellationToken,
    tasks: &Tasks,
) {
    let s = &plan.settings;
    if s.bool(&t::DISABLE_REMOTE_EXEC) {
        return;
    }
    tracing::warn!(
        "disable_remote_exec is false: any client that may write keys and fire events can run commands here"
    );
    let dependencies = Dependencies {
        channel,
        node: plan.node_name.clone(),
    };
    tasks.spawn(serve(dependencies, events.calls(), stop.clone()));
}
