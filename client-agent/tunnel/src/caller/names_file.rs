//! File of remote names with listeners. Programs keep their virtual addresses even if the agent
//! restarts.
#![allow(clippy::disallowed_methods, reason = "uses the disk")]

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_util::files;
use prost::Message;

use super::{MAX_HOSTS, MAX_SELECTIONS};
use crate::host::{Host, Kind, Scope};

/// A name with the salt of its address.
pub(super) type Salted = (Host, u8);

/// Ends the line of a name with a salt. Releases up to 0.5.0 skip such lines.
const SALTED: &str = ".#salted";

/// Writes the names, one per line. Blocking.
pub(super) fn write(path: &Path, hosts: &[Salted]) -> std::io::Result<()> {
    let line = |(host, salt): &Salted| match salt {
        0 => format!("{}\n", name_of(host)),
        _ => format!("{}.{salt}{SALTED}\n", name_of(host)),
    };
    let text: String = hosts.iter().map(line).collect();
    files::replace(path, text, files::PRIVATE)
}

/// Reads the names. Blocking. Without the file, each name is restored by its first DNS query.
pub(super) fn read(path: &Path) -> Vec<Salted> {
    let mut names = files::read_lines(path, parse_line);
    names.truncate(MAX_HOSTS + MAX_SELECTIONS);
    names
}

/// Stands in for the kind in the line of a selection. Release 0.2.0 skips such lines.
const SELECTION: &str = "selection";

fn name_of(host: &Host) -> String {
    let Host {
        datacenter,
        kind,
        name,
        scope,
    } = host;
    match scope {
        None => format!("{name}.{}.{datacenter}", kind.as_str()),
        Some(scope) => format!(
            "{name}.{}.{SELECTION}.{datacenter}",
            STANDARD.encode(scope.encode_to_vec())
        ),
    }
}

fn parse_line(line: &str) -> Option<Salted> {
    let (name, salt) = match line.strip_suffix(SALTED) {
        Some(rest) => rest.rsplit_once('.')?,
        None => (line, "0"),
    };
    Some((parse(name)?, salt.parse().ok()?))
}

/// Names of services and nodes may contain dots, those of datacenters do not.
fn parse(line: &str) -> Option<Host> {
    let (rest, datacenter) = line.rsplit_once('.')?;
    let host = match rest.rsplit_once('.')? {
        (rest, SELECTION) => {
            let (name, scope) = rest.rsplit_once('.')?;
            let scope = Scope::decode(STANDARD.decode(scope).ok()?.as_slice()).ok()?;
            Host::selection(datacenter, name, &scope.subset, scope.selector).with_row(scope.row)
        }
        (name, kind) => {
            let mut kinds = [Kind::Service, Kind::Node].into_iter();
            Host::new(
                datacenter,
                kinds.find(|known| known.as_str() == kind)?,
                name,
            )
        }
    };
    if host.name.is_empty() || datacenter.is_empty() {
        return None;
    }
    Some(host)
}

#[cfg(test)]
mod tests {
    use causeway_proto::selector::Selector;

    use super::*;

    #[test]
    fn names_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data/reach-names");
        assert_eq!(read(&path), []);
        let hosts = [
            Host::new("dc2", Kind::Service, "db"),
            Host::new("dc3", Kind::Node, "n1.rack-2"),
            Host::selection(
                "dc2",
                "db.v2",
                "eu",
                Selector {
                    tags: vec!["a.b\n".into()],
                    ..Selector::default()
                },
            ),
            Host::new("dc2", Kind::Service, "db").with_row(Some(crate::host::Row {
                node: "n1".into(),
                tags: vec!["primary".into()],
                is_exact: false,
            })),
        ];
        let hosts = Vec::from_iter(hosts.into_iter().zip([1, 0, 2, 0]));
        write(&path, &hosts).unwrap();
        assert_eq!(read(&path), hosts);
        std::fs::write(&path, "\n.service.dc2\ndb.query.dc2\nweb.service.dc2\n").unwrap();
        assert_eq!(read(&path), [(Host::new("dc2", Kind::Service, "web"), 0)]);
    }
}
