//! Child processes: their process group, and the last part of their output.

use std::collections::VecDeque;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Child;

/// Kills the process group on drop: at a timeout, when the check is removed, and when the agent
/// stops.
pub(crate) struct Group(Option<Pid>);

impl Group {
    /// The group of a process that was started as its leader.
    pub(crate) fn of(child: &Child) -> Self {
        Self(
            child
                .id()
                .and_then(|id| i32::try_from(id).ok())
                .and_then(Pid::from_raw),
        )
    }

    /// Does not kill the group.
    pub(crate) fn release(mut self) {
        self.0 = None;
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Fails if the group has just ended by itself.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// The last bytes of an output.
#[derive(Debug)]
pub(crate) struct Tail {
    limit: usize,
    tail: VecDeque<u8>,
    total: u64,
}

impl Tail {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            tail: VecDeque::new(),
            total: 0,
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        self.total += bytes.len() as u64;
        let bytes = bytes
            .get(bytes.len().saturating_sub(self.limit)..)
            .unwrap_or_default();
        let excess = (self.tail.len() + bytes.len()).saturating_sub(self.limit);
        self.tail.drain(..excess.min(self.tail.len()));
        self.tail.extend(bytes);
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// The stored bytes as text.
    pub(crate) fn text(&self) -> String {
        let (a, b) = self.tail.as_slices();
        String::from_utf8_lossy(&[a, b].concat()).into_owned()
    }

    /// As [`Tail::text`], with a note if output was dropped, as in Consul.
    pub(crate) fn captured(&self) -> String {
        if self.total > self.limit as u64 {
            format!(
                "Captured {} of {} bytes\n...\n{}",
                self.limit,
                self.total,
                self.text()
            )
        } else {
            self.text()
        }
    }
}

/// Reads two pipes until both are closed.
pub(crate) async fn read_both(
    mut a: Option<impl AsyncRead + Unpin>,
    mut b: Option<impl AsyncRead + Unpin>,
    tail: &mut Tail,
) {
    let (mut in_a, mut in_b) = (vec![0; 4096], vec![0; 4096]);
    while a.is_some() || b.is_some() {
        tokio::select! {
            n = read(&mut a, &mut in_a) => match n {
                0 => a = None,
                n => tail.write(in_a.get(..n).unwrap_or_default()),
            },
            n = read(&mut b, &mut in_b) => match n {
                0 => b = None,
                n => tail.write(in_b.get(..n).unwrap_or_default()),
            },
        }
    }
}

/// Number of bytes read; 0 if the pipe ended or failed.
async fn read(from: &mut Option<impl AsyncRead + Unpin>, into: &mut [u8]) -> usize {
    match from {
        Some(from) => from.read(into).await.unwrap_or(0),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_is_kept() {
        for chunks in [
            vec!["abcdefghij"],
            vec!["abc", "defgh", "ij"],
            vec!["a", "", "bcdefghi", "j"],
        ] {
            let mut tail = Tail::new(4);
            chunks.iter().for_each(|p| tail.write(p.as_bytes()));
            assert_eq!(tail.captured(), "Captured 4 of 10 bytes\n...\nghij");
        }
        let mut tail = Tail::new(4);
        tail.write(b"abcd");
        assert_eq!(tail.captured(), "abcd");
    }
}
