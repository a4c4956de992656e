//! Events without gossip, for tests.

use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use super::*;

/// Replaces gossip: every fired event is received.
#[derive(Debug)]
pub struct Echo {
    pub received: broadcast::Sender<Arc<Event>>,
    pub fired: Mutex<Vec<Event>>,
}

impl Echo {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            received: broadcast::Sender::new(16),
            fired: Mutex::default(),
        })
    }
}

impl EventBroadcaster for Echo {
    fn fire(&self, event: Event) -> BoxFuture<'_, Result<(), FireError>> {
        Box::pin(async move {
            if event.payload.len() > 400 {
                return Err(FireError::TooLarge);
            }
            let ltime = {
                let mut fired = self.fired.lock().unwrap();
                fired.push(event.clone());
                fired.len() as u64
            };
            let _ = self.received.send(Arc::new(Event { ltime, ..event }));
            Ok(())
        })
    }
}

/// An agent on node `s1` with one service.
pub fn agent(echo: &Arc<Echo>) -> Events {
    let tags = vec!["v1".to_owned()];
    let meant: receiver::Services =
        Arc::new(move |filters| filters.take("s1", [("web-1", tags.as_slice())]));
    Events::start_with(
        echo.clone(),
        echo.received.subscribe(),
        meant,
        CancellationToken::new(),
    )
}
