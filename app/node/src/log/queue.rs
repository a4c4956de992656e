//! Writes the log on threads of its own, so that a blocked pipe or disk stops no other work.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// The bytes that may wait for one destination. Further lines are lost, and counted.
const MAX_QUEUED_BYTES: usize = 4 << 20;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUES: Mutex<Vec<Arc<Queue>>> = Mutex::new(Vec::new());

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// This includes the line that is being written.
    bytes: usize,
    lost: u64,
}

/// The lines for one destination. Each write is one line.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

impl Queue {
    /// Starts the thread, which ends with the process.
    pub(super) fn start(output: Box<dyn Write + Send>) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let own = Arc::clone(&queue);
        std::thread::Builder::new()
            .name("log".into())
            .spawn(move || own.drain_into(output))?;
        QUEUES.lock().push(Arc::clone(&queue));
        Ok(queue)
    }

    fn drain_into(&self, mut output: Box<dyn Write + Send>) {
        loop {
            let mut state = self.state.lock();
            self.changed
                .wait_while(&mut state, |state| state.lines.is_empty());
            let line = state.lines.pop_front().unwrap_or_default();
            drop(state);

            let is_written = output.write_all(&line).is_ok();
            let mut state = self.state.lock();
            state.bytes -= line.len();
            self.changed.notify_all();
            if !is_written {
                state.lost += 1;
                drop(state);
                count_loss();
            } else if state.lines.is_empty() && state.lost > 0 {
                let lines = std::mem::take(&mut state.lost);
                drop(state);
                tracing::warn!(
                    lines,
                    "the log lost lines because its output was blocked or full"
                );
            }
        }
    }
}

fn count_loss() {
    metrics::counter!("causeway_log_lost_lines_total").increment(1);
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.bytes < MAX_QUEUED_BYTES {
            state.bytes += line.len();
            state.lines.push_back(line.to_vec());
            self.changed.notify_all();
        } else {
            state.lost += 1;
            drop(state);
            count_loss();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits a moment for the lines so far to be written.
pub(crate) fn flush() {
    let until = Instant::now() + FLUSH_TIMEOUT;
    for queue in QUEUES.lock().iter() {
        queue
            .changed
            .wait_while_until(&mut queue.state.lock(), |state| state.bytes > 0, until);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_blocked_pipe_blocks_nobody_and_each_line_is_written_or_counted() {
        const LINES: u64 = 10_000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(Box::new(writer)).unwrap();
        for number in 0..LINES {
            (&*queue)
                .write_all(format!("{number:01000}\n").as_bytes())
                .unwrap();
        }
        let lost = queue.state.lock().lost;
        assert!(lost > LINES / 2, "{lost}");

        let lines = BufReader::new(reader).lines();
        let numbers = lines
            .take((LINES - lost) as usize)
            .map(|line| line.unwrap().parse::<u64>().unwrap());
        assert!(numbers.is_sorted_by(|a, b| a < b));
    }
}
