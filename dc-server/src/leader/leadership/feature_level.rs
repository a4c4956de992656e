//! Raises the datacenter's feature level to [`feature::BASELINE`], while writes go on.

use std::time::Duration;

use causeway_proto::member::MemberStatus;
use causeway_proto::rejection::Reason;
use tokio::time::{sleep, timeout};

use super::{Leader, WRITE_TIMEOUT, configuration};
use crate::feature;

/// The pause between two attempts, which only read memory while a server objects.
const RETRY_DELAY: Duration = Duration::from_millis(250);

impl Leader {
    /// Returns once the datacenter has the level.
    pub(super) async fn raise_feature_level(&self) {
        let mut has_warned = false;
        loop {
            if self.knows_most_voters() {
                let raising = self.consensus.raise_feature_level(feature::BASELINE);
                match timeout(WRITE_TIMEOUT, raising).await {
                    Ok(Ok(())) => return,
                    Ok(Err(status))
                        if Reason::from_status(&status) == Reason::Refused && !has_warned =>
                    {
                        has_warned = true;
                        tracing::warn!(
                            error = status.message(),
                            "cannot raise the feature level; drains, promotions and the deletion \
                             of all keys wait for that"
                        );
                    }
                    _ => {}
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// A server that has just started can win an election before it has joined the gossip. It would
    /// then take every other server for absent, including one that lacks the level.
    fn knows_most_voters(&self) -> bool {
        let voters = configuration(&self.consensus).voters;
        let servers = self.servers();
        let alive = servers
            .iter()
            .filter(|server| server.status == MemberStatus::Alive && voters.contains(&server.id));
        2 * alive.count() > voters.len()
    }
}
