//! File of remote names with listeners. Programs keep their virtual addresses even if the agent
//! restarts.

use std::path::Path;

use causeway_util::files;

use super::MAX_HOSTS;
use crate::tunnel::host::{Host, Kind};

/// Writes the names, one per line. Blocking.
pub(super) fn write(path: &Path, hosts: &[Host]) -> std::io::Result<()> {
    let text: String = hosts.iter().map(|host| format!("{host}\n")).collect();
    files::replace(path, text, files::PRIVATE)
}

/// Reads the names. Blocking. Without the file, each name is restored by its first DNS query.
pub(super) fn read(path: &Path) -> Vec<Host> {
    match std::fs::read_to_string(path) {
        Ok(text) => text.lines().filter_map(parse).take(MAX_HOSTS).collect(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            tracing::warn!(file = %path.display(), %error, "cannot read the saved names that programs use in other datacenters");
            Vec::new()
        }
    }
}

/// Names of services and nodes may contain dots, those of datacenters do not.
fn parse(line: &str) -> Option<Host> {
    let (rest, datacenter) = line.rsplit_once('.')?;
    let (name, kind) = rest.rsplit_once('.')?;
    let kind = [Kind::Service, Kind::Node]
        .into_iter()
        .find(|known| known.as_str() == kind)?;
    (!name.is_empty() && !datacenter.is_empty()).then(|| Host::new(datacenter, kind, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data/reach-names");
        assert_eq!(read(&path), []);
        let hosts = [
            Host::new("dc2", Kind::Service, "db"),
            Host::new("dc3", Kind::Node, "n1.rack-2"),
        ];
        write(&path, &hosts).unwrap();
        assert_eq!(read(&path), hosts);
        std::fs::write(&path, "\n.service.dc2\ndb.query.dc2\nweb.service.dc2\n").unwrap();
        assert_eq!(read(&path), [Host::new("dc2", Kind::Service, "web")]);
    }
}
