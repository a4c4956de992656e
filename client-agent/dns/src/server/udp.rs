//! Answers packets from UDP sockets.
#![allow(
    clippy::disallowed_methods,
    reason = "reads clocks, draws seeds and starts tasks for queries that wait"
)]

mod socket;

use std::sync::Arc;
use std::time::Instant;

use causeway_util::tasks::Tasks;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio_util::sync::CancellationToken;

pub(crate) use self::socket::AnswerSocket;
use self::socket::{Batch, QueryAddresses};
use super::metrics::Tally;
use super::request::ParsedQuery;
use super::shared::Shared;
use super::worker::{Outcome, Worker};
use crate::response_limit;
use crate::response_limit::ClientLimit;

/// Number of packets after which other tasks run.
const PACKETS_PER_YIELD: usize = 64;

/// Runs a worker. It reads packets in batches, and answers most of them immediately.
pub(crate) async fn work(
    socket: Arc<AnswerSocket>,
    shared: Arc<Shared>,
    tasks: Tasks,
    stop: CancellationToken,
) {
    let rng = SmallRng::seed_from_u64(rand::random());
    let mut worker = Worker::failing_over(
        shared.views.clone(),
        shared.resolver.clone(),
        shared.setup.load_full(),
        rng,
    );
    let mut queries = Batch::default();
    let mut responses = Batch::default();
    let mut since_yield = 0;
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            // Fails only while the runtime shuts down.
            ready = socket.readable() => if ready.is_err() {
                return;
            }
        }

        let setup = shared.setup.load();
        worker.reload(&setup);
        let limits = &setup.config.udp;
        let now = Instant::now();
        let unix = shared.clock.seconds();
        let mut codes = Tally::default();
        socket.try_recv(&mut queries);
        for (packet, addresses) in queries.packets() {
            let from = addresses.client;
            if !response_limit::is_client_port(from.port()) {
                continue;
            }

            let (outcome, client_limit) = if limits.trusts(from.ip()) {
                (worker.take(packet, from, now, unix), None)
            } else {
                let since = now.saturating_duration_since(shared.began);
                let (entry, client_limit) =
                    shared.limiter.admit(packet, from.ip(), since, unix, limits);
                (
                    worker.admit(entry, &client_limit, packet, from, now, unix),
                    Some(client_limit),
                )
            };
            if let Outcome::Limited(reason) = outcome {
                shared.metrics.limited(reason, from.ip(), unix);
            }

            match outcome {
                Outcome::Answered | Outcome::Limited(_) => {}
                Outcome::Ignored => continue,
                Outcome::Wait(waiting) => match shared.waiting.clone().try_acquire_owned() {
                    Ok(permit) => {
                        let socket = socket.clone();
                        let shared = shared.clone();
                        let stop = stop.clone();
                        let client_limit =
                            client_limit.map(|client_limit| (client_limit, packet.to_vec()));
                        tasks.spawn(async move {
                            wait(&socket, &shared, addresses, &waiting, client_limit, &stop).await;
                            drop(permit);
                        });
                        continue;
                    }
                    Err(_) => {
                        worker.shed(&waiting);
                    }
                },
            }

            if let Some(reason) =
                client_limit.and_then(|client_limit| worker.limit(&client_limit, packet))
            {
                shared.metrics.limited(reason, from.ip(), unix);
            }
            responses.push(worker.answer(), addresses);
            codes.add(worker.answer());
        }

        socket.try_send_all(&mut responses);
        shared.metrics.batch(&codes, now.elapsed());
        // A read without packets counts too, since it may fail again at once.
        since_yield += queries.packets().count().max(1);
        if since_yield >= PACKETS_PER_YIELD {
            since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Answers a query that must wait. `client_limit`: for untrusted sources, with the packet.
async fn wait(
    socket: &AnswerSocket,
    shared: &Shared,
    addresses: QueryAddresses,
    waiting: &ParsedQuery,
    client_limit: Option<(ClientLimit, Vec<u8>)>,
    stop: &CancellationToken,
) {
    let setup = shared.setup.load_full();
    let deadline = Instant::now() + shared.query_timeout(&setup);
    let reply = tokio::select! {
        () = stop.cancelled() => return,
        reply = Box::pin(shared.resolve(&setup, &waiting.context, deadline)) => reply,
    };
    shared.metrics.answered(&[(reply.code.low(), 1)]);
    if let Some(mut message) = waiting.encode(&setup, &reply) {
        if let Some(reason) = client_limit
            .and_then(|(client_limit, packet)| client_limit.apply(&packet, &mut message))
        {
            shared
                .metrics
                .limited(reason, addresses.client.ip(), shared.clock.seconds());
        }
        let _ = socket.send(&message, addresses).await;
    }
}
