//! Keeps the state of clients' tokens: their permissions, and the views and choices that they cannot
//! share with the agent's own token. The rules are the same for all.

use std::sync::Arc;
use std::time::Duration;

use causeway_util::tasks::Tasks;
use lru::LruCache;
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep};
use tokio_util::sync::DropGuard;

use super::{Inner, NewChoices, Resolver};

/// Maximum number of tokens whose decisions are kept between requests. The least recently used one
/// is evicted, unless a request is using it.
const MAX_TOKENS: usize = 256;
/// Idle time after which the decisions and views of a token are dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Failover decisions for one token. Their tasks and streams end when the last reference is
/// dropped.
#[derive(Debug)]
pub(super) struct ClientResolver {
    pub(super) resolver: Resolver,
    _stop: DropGuard,
}

struct Client {
    decisions: Arc<ClientResolver>,
    used: Instant,
}

/// The decisions for clients, by token; `None`: the anonymous one.
pub(super) struct Clients(Mutex<LruCache<Option<String>, Client>>);

impl Default for Clients {
    fn default() -> Self {
        // Tokens in use may exceed the limit.
        Self(Mutex::new(LruCache::unbounded()))
    }
}

impl Resolver {
    /// The decisions for a client with this token.
    pub(super) fn for_token(&self, token: Option<String>) -> Arc<ClientResolver> {
        let inner = &*self.0;
        let now = Instant::now();
        let mut clients = inner.clients.0.lock();
        while clients.len() >= MAX_TOKENS
            && !clients.contains(&token)
            && let Some(oldest) = clients
                .iter()
                .rfind(|(_, client)| Arc::strong_count(&client.decisions) == 1)
                .map(|(token, _)| token.clone())
        {
            clients.pop(&oldest);
        }

        let start = || Client {
            decisions: Arc::new(inner.start_client(token.clone())),
            used: now,
        };
        let client = clients.get_or_insert_mut(token.clone(), start);
        client.used = now;
        Arc::clone(&client.decisions)
    }
}

impl Clients {
    pub(super) fn resolvers(&self) -> Vec<Resolver> {
        let all = self.0.lock();
        all.iter()
            .map(|(_, client)| client.decisions.resolver.clone())
            .collect()
    }
}

impl Inner {
    fn start_client(&self, token: Option<String>) -> ClientResolver {
        let stop = self.stop.child_token();
        let resolver = Resolver(Arc::new(Self {
            views: self.views.for_token(token, stop.clone()),
            channel: self.channel.clone(),
            own: Arc::clone(&self.own),
            node: Arc::clone(&self.node),
            rules: Arc::clone(&self.rules),
            rules_state: self.rules_state.clone(),
            datacenters: Arc::clone(&self.datacenters),
            reporter: Arc::clone(&self.reporter),
            failures: Arc::clone(&self.failures),
            choices: RwLock::default(),
            new_choices: NewChoices::default(),
            opened: Mutex::default(),
            resuming: Mutex::default(),
            rules_version: Arc::clone(&self.rules_version),
            datacenters_version: Arc::clone(&self.datacenters_version),
            links_version: Arc::clone(&self.links_version),
            last_epoch: Arc::clone(&self.last_epoch),
            needs_datacenters: Arc::clone(&self.needs_datacenters),
            wake: Arc::clone(&self.wake),
            dns_only_passing: Arc::clone(&self.dns_only_passing),
            clients: Clients::default(),
            started: self.started,
            tasks: Tasks::new(),
            stop: stop.clone(),
        }));
        self.tasks.spawn(resolver.0.clone().follow());
        ClientResolver {
            resolver,
            _stop: stop.drop_guard(),
        }
    }

    /// Drops the decisions of tokens that are no longer used.
    pub(super) async fn expire_clients(self: Arc<Self>) {
        while self
            .stop
            .run_until_cancelled(sleep(IDLE_TIMEOUT / 4))
            .await
            .is_some()
        {
            let now = Instant::now();
            self.clients.0.lock().retain(|_, client| {
                // A blocking query is using them.
                if Arc::strong_count(&client.decisions) > 1 {
                    client.used = now;
                }
                now.saturating_duration_since(client.used) < IDLE_TIMEOUT
            });
        }
    }
}
