//! File of known members, for rejoining after a restart.
#![allow(clippy::disallowed_methods, reason = "touches the disk")]

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::Path;

use causeway_util::files;

const FILE_HEADER: &str = "causeway gossip members 1";
/// Maximum size of the file, in bytes.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// Content of the file: this node's generation and the addresses of other members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SavedPeers {
    /// The last generation of this node.
    pub(super) generation: u64,
    /// Gossip addresses and names of other members.
    pub(super) peers: Vec<(SocketAddr, String)>,
}

pub(super) fn render(known: &SavedPeers) -> String {
    let mut text = format!("{FILE_HEADER}\ngeneration {}\n", known.generation);
    for (addr, name) in &known.peers {
        text.push_str(&format!("peer {addr} {name}\n"));
    }
    text
}

/// Parses the file. Invalid lines are skipped, since the file is only an aid.
pub(super) fn parse(text: &str) -> SavedPeers {
    let mut known = SavedPeers::default();
    let mut lines = text.lines();
    if lines.next() != Some(FILE_HEADER) {
        return known;
    }
    for line in lines {
        match line.split_once(' ') {
            Some(("generation", n)) => known.generation = n.parse().unwrap_or(0),
            Some(("peer", peer)) => {
                let peer = peer
                    .split_once(' ')
                    .and_then(|(addr, name)| Some((addr.parse().ok()?, name.to_owned())));
                known.peers.extend(peer);
            }
            _ => {}
        }
    }
    known
}

/// The gossip addresses in the text of the file.
pub fn saved_addresses(text: &str) -> Vec<SocketAddr> {
    Vec::from_iter(parse(text).peers.into_iter().map(|(address, _)| address))
}

/// Reads the file. A missing file has no members.
pub(super) fn load(path: &Path) -> io::Result<SavedPeers> {
    let file = match std::fs::File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(SavedPeers::default()),
        Err(e) => return Err(e),
    };
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    if !bytes.starts_with(FILE_HEADER.as_bytes()) {
        tracing::warn!(file = %path.display(), "the file of the saved members is damaged; starting without them");
        files::keep_damaged(path);
    }
    Ok(parse(&String::from_utf8_lossy(&bytes)))
}

/// Replaces the file atomically.
pub(super) fn store(path: &Path, text: &str) -> io::Result<()> {
    files::replace(path, text, files::PRIVATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_and_back() {
        let known = SavedPeers {
            generation: 5,
            peers: vec![
                ("1.2.3.4:5".parse().unwrap(), "a".to_owned()),
                ("[::1]:6".parse().unwrap(), "b".to_owned()),
            ],
        };
        assert_eq!(parse(&render(&known)), known);
    }

    #[test]
    fn damage_is_passed_over() {
        assert_eq!(
            parse("something else\npeer 1.2.3.4:5"),
            SavedPeers::default()
        );
        assert_eq!(
            parse(&format!(
                "{FILE_HEADER}\npeer x\n\u{0}\npeer 1.2.3.4:5\npeer 1.2.3.4:5 a\n"
            ))
            .peers
            .len(),
            1
        );
    }
}
