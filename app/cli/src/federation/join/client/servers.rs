//! Finds the servers of a joining machine, and asks them for as long as that may help.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use causeway_node::machine::calls::{Applicant, CALL_TIMEOUT, Cause, Failure, Grant};
use causeway_proto::join_token::Token;
use causeway_util::backoff;
use futures::future::join_all;
use tokio::time::timeout;

use crate::args::printable::printable;
use crate::federation::FederationError;

/// How long the servers may be unreachable or without a leader.
const PATIENCE: Duration = Duration::from_secs(60);
/// The same for a machine that has joined. Its unit may repeat the command before each start, and its
/// agent goes on trying anyway.
const SHORT_PATIENCE: Duration = Duration::from_secs(4);

pub(super) struct Servers {
    /// Each is `host:port`.
    pub(super) addresses: Vec<String>,
}

fn report(failures: &[Failure]) -> String {
    let line = |it: &Failure| format!("\n  {}: {}", it.server, printable(&it.reason));
    failures.iter().map(line).collect()
}

impl Servers {
    /// `named`: the addresses to use instead of the token's, separated by commas.
    pub(super) fn new(token: &Token, named: Option<&str>) -> Self {
        let port = token
            .addresses
            .first()
            .and_then(|first| first.rsplit_once(':'))
            .map_or("8300", |(_, port)| port);
        let with_port = |address: &str| match address.parse() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
            _ if address.contains(':') => address.to_owned(),
            _ => format!("{address}:{port}"),
        };
        let addresses = named.map_or_else(
            || token.addresses.clone(),
            |named| named.split(',').map(str::trim).map(with_port).collect(),
        );
        Self { addresses }
    }

    /// Joins with the machine key that it holds if the servers know that, and otherwise with a new one.
    pub(super) fn join(&self, applicant: &Applicant<'_>) -> Result<Grant, FederationError> {
        let patience = match applicant.held {
            [] => PATIENCE,
            _ => SHORT_PATIENCE,
        };
        self.retry(patience, async |servers, limit| {
            applicant.join(servers, limit).await
        })
    }

    /// Tells the servers that the files are written. Fails only if they refuse, because another machine
    /// has taken the name meanwhile.
    pub(super) fn confirm(
        &self,
        applicant: &Applicant<'_>,
        grant: &Grant,
    ) -> Result<(), FederationError> {
        let result = self.retry(PATIENCE, async |servers, _| {
            let others = servers.iter().filter(|server| **server != grant.server);
            let mut failures = Vec::new();
            for server in std::iter::once(&grant.server).chain(others) {
                match applicant.confirm(*server, grant).await {
                    Ok(()) => return Ok(Ok(())),
                    Err(failure) if failure.cause == Cause::Refused => {
                        return Ok(Err(FederationError::Usage(
                            printable(&failure.reason).into(),
                        )));
                    }
                    Err(failure) => failures.push(failure),
                }
            }
            Err(failures)
        });
        result.unwrap_or_else(|error| {
            eprintln!(
                "Warning: the join token can give this name to another machine until this one's \
                 agent has started: {error}"
            );
            Ok(())
        })
    }

    /// The addresses behind the names, and the names that have none.
    async fn resolve(&self, limit: Duration) -> (Vec<SocketAddr>, Vec<Failure>) {
        let lookups = self.addresses.iter().map(|address| async move {
            let found = timeout(limit, tokio::net::lookup_host(address)).await;
            (address, found.unwrap_or_else(|elapsed| Err(elapsed.into())))
        });
        let (mut servers, mut failures) = (Vec::new(), Vec::new());
        for (address, found) in join_all(lookups).await {
            match found {
                Ok(found) => servers.extend(found),
                Err(error) => failures.push(Failure {
                    server: address.clone(),
                    cause: Cause::Transient,
                    reason: error.to_string(),
                }),
            }
        }
        (servers, failures)
    }

    /// Repeats an attempt, which gets the servers and the time that they have for a first response.
    fn retry<T>(
        &self,
        patience: Duration,
        attempt: impl AsyncFn(&[SocketAddr], Duration) -> Result<T, Vec<Failure>>,
    ) -> Result<T, FederationError> {
        let end = Instant::now() + patience;
        let left = || end.saturating_duration_since(Instant::now());
        let rounds = async {
            let mut round = 0;
            loop {
                round += 1;
                let (servers, mut failures) = self.resolve(left().min(CALL_TIMEOUT) / 2).await;
                match attempt(&servers, left().min(CALL_TIMEOUT)).await {
                    Ok(done) => return Ok(done),
                    Err(more) => failures.extend(more),
                }
                let report = report(&failures);
                match failures.iter().max_by_key(|it| it.cause) {
                    Some(it) if it.cause == Cause::Refused => {
                        return Err(printable(&it.reason).into());
                    }
                    Some(it) if it.cause == Cause::Unproven => {
                        return Err(format!("no server has accepted this machine:{report}"));
                    }
                    _ => {}
                }
                let first = Duration::from_millis(250);
                let pause = backoff::delay(first, Duration::from_secs(5), round, rand::random());
                if left() < pause + first {
                    return Err(format!(
                        "no server has answered. Check that this machine reaches them, or name \
                         others with -servers:{report}"
                    ));
                }
                if round == 1 {
                    let seconds = patience.as_secs();
                    eprintln!("No server has answered yet; trying for up to {seconds} s:{report}");
                }
                tokio::time::sleep(pause).await;
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| FederationError::Usage(format!("cannot start: {error}")))?;
        let result = runtime.block_on(Box::pin(rounds));
        // A lookup that has timed out may still be running.
        runtime.shutdown_background();
        result.map_err(FederationError::Usage)
    }
}
