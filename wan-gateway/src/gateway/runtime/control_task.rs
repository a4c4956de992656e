//! Runs the control loop in real time, as one task.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::time::{Duration, Instant, SystemTime};

use quinn::VarInt;
use tokio::sync::mpsc;

use super::effects::EffectRunner;
use crate::gateway::control::event_loop::{Clock, Command, ControlLoop};
use crate::link::connection::beside_calls;
use crate::link::connection::handle::LinkEvent;
use crate::transport::CloseCode;

/// Longest delay after a turn that took long.
const MAX_TURN_DELAY: Duration = Duration::from_millis(50);
/// Number of further events that are applied with the first one, before the next turn.
const MAX_EVENT_BATCH: usize = 256;
/// Number of records from which any turn of the loop may take a millisecond, however short the one
/// before it was.
const LARGE_DIRECTORY_RECORDS: usize = 256;

/// The clocks of the machine.
pub(super) struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }
}

/// The delay after a turn that took `elapsed`. Without it, very many datacenters with updates would
/// make the loop take a whole core and delay calls. Events that arrive meanwhile are applied
/// together.
fn delay_after_turn(elapsed: Duration) -> Duration {
    // Timers are no finer than this. With a few datacenters, a turn takes a tenth of it.
    if elapsed < Duration::from_millis(1) {
        Duration::ZERO
    } else {
        (elapsed * 3).min(MAX_TURN_DELAY)
    }
}

/// Runs until the gateway stops, and then closes all links.
pub(super) async fn run(
    mut control: ControlLoop,
    runner: EffectRunner,
    mut events: mpsc::Receiver<LinkEvent>,
    mut commands: mpsc::Receiver<Command>,
) {
    let stop = &runner.dialler.context.stop;
    let mut members = runner.context.members.clone();
    let mut removals = runner.context.removals.changes();
    let mut certificates = runner.dialler.tls.material().changes();
    let mut qlog = runner.dialler.connector.qlog.changes();
    let mut may_be_long = false;
    let mut time_in_events = Duration::ZERO;
    let mut is_turn_due = true;
    let mut wakeup = Instant::now();
    loop {
        if std::mem::replace(&mut is_turn_due, true) {
            let started = Instant::now();
            beside_calls(may_be_long, || {
                control.advance(&runner.tunnel.datacenters_in_use());
                runner.run(control.effects());
            });
            let delay = delay_after_turn(started.elapsed());
            may_be_long = !delay_after_turn(started.elapsed() + time_in_events).is_zero()
                || control.size() >= LARGE_DIRECTORY_RECORDS;
            time_in_events = Duration::ZERO;
            if !delay.is_zero()
                && stop
                    .run_until_cancelled(tokio::time::sleep(delay))
                    .await
                    .is_none()
            {
                break;
            }
            wakeup = control.next_wakeup();
        }

        let command = tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep_until(wakeup.into()) => continue,
            event = events.recv() => {
                let started = Instant::now();
                is_turn_due = started >= wakeup;
                beside_calls(may_be_long, || {
                    let queued = std::iter::from_fn(|| events.try_recv().ok());
                    for event in event.into_iter().chain(queued.take(MAX_EVENT_BATCH)) {
                        is_turn_due |= control.apply_event(event);
                        runner.run(control.effects());
                    }
                });
                time_in_events = started.elapsed();
                continue;
            }
            Some(command) = commands.recv() => command,
            Ok(()) = members.changed() => Command::MembersChanged,
            Ok(()) = removals.changed() => Command::RemovalsChanged,
            Ok(()) = certificates.changed() => Command::CertificatesChanged,
            Ok(()) = qlog.changed() => {
                let on = runner.dialler.connector.qlog.on();
                tracing::info!(on, "traces of QUIC connections (gateway.qlog_dir)");
                if !on {
                    continue;
                }
                // A trace begins with the handshake.
                Command::RenewQuicLinks
            }
        };
        let is_long = matches!(&command, Command::SiblingReported(_, report)
            if report.records.len() >= LARGE_DIRECTORY_RECORDS);
        beside_calls(is_long, || control.apply_command(command));
        runner.run(control.effects());
    }

    control.stop();
    if let Ok(endpoint) = &runner.dialler.connector.endpoint {
        endpoint.close(VarInt::from_u32(CloseCode::Stopping as u32), b"");
    }
}
