//! The agent on every machine. It registers services, checks their health, and keeps the catalog in
//! sync. Its [`views`] and its [`resolver`] are what DNS, the HTTP API and the tunnel answer from.

pub mod acl;
pub mod checks;
pub mod coordinates;
pub mod events;
pub mod exec;
pub mod limits;
pub mod metrics;
mod process;
pub mod registry;
pub mod resolver;
pub mod servers;
pub mod sync;
pub mod views;
pub mod watches;

/// Timeout of tests that wait for a condition. Generous, since it does not measure speed.
#[cfg(test)]
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Polls a condition until it holds. Panics with `what` after [`TEST_TIMEOUT`].
#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test's clock")]
async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "{what}");
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
}
