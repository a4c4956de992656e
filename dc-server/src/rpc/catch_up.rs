//! Makes a subscriber wait until this server has applied the subscriber's own writes.

use std::time::Duration;

use crate::store::{Store, Topic};

/// Upper bound on that wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until this server has applied the write with this index, which changed the topic; at most
/// [`CATCH_UP_TIMEOUT`].
pub(super) async fn wait_for_index(store: &Store, topic: Topic, index: u64) {
    if store.state().index() >= index {
        return;
    }
    let mut watch = store.watch(&[topic]);
    let applied = async {
        while store.state().index() < index {
            watch.changed().await;
        }
    };
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, applied).await;
}

#[cfg(test)]
mod tests {
    use causeway_proto::command::{Command, command};
    use causeway_proto::kv::{ApplyRequest, Verb};

    use super::*;

    fn set(store: &Store, index: u64, key: &str) {
        let request = ApplyRequest {
            verb: Verb::Set.into(),
            key: key.into(),
            flags: index,
            ..ApplyRequest::default()
        };
        store.apply(
            index,
            &Command {
                call: None,
                command: Some(command::Command::Kv(request)),
            },
        );
    }

    #[tokio::test]
    async fn what_a_subscriber_has_written_is_there_first() {
        let store = Store::new();
        set(&store, 5, "k");
        let topic = || Topic::Key("k".into());
        wait_for_index(&store, topic(), 5).await;
        let late = wait_for_index(&store, topic(), 6);
        tokio::pin!(late);
        assert!(futures::poll!(&mut late).is_pending());
        set(&store, 6, "k");
        assert!(futures::poll!(&mut late).is_ready());
    }
}
