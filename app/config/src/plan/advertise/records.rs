//! The files in which a node remembers its addresses for the next start.

use std::net::IpAddr;
use std::path::Path;

use causeway_util::files;

use super::host::{ROUTE_PROBES, route_source};
use super::{Basis, Hints, Proof};

/// The file in the data directory that has the host's ID and the address that was last advertised.
pub const MACHINE_FILE: &str = "machine";
/// The file that has each proven address with its interface. Release 0.7.0 would not understand a
/// [`MACHINE_FILE`] with more words.
pub const PROOFS_FILE: &str = "proven-addresses";
/// The third word of [`MACHINE_FILE`] for an address that is more than a guess by its kind. It is no proof,
/// since a route is enough.
const CONFIRMED: &str = "confirmed";

/// The content of [`MACHINE_FILE`]. `basis` is `None` for a configured address. Releases before 0.7.0 write
/// two words, and an inherited address keeps that form.
pub fn machine_text(host_id: &str, ip: IpAddr, basis: Option<Basis>) -> String {
    match basis {
        Some(Basis::Inherited) => format!("{host_id} {ip}\n"),
        Some(basis) if basis >= Basis::Remembered => format!("{host_id} {ip} {CONFIRMED}\n"),
        _ => format!("{host_id} {ip} unconfirmed\n"),
    }
}

/// The content of [`PROOFS_FILE`].
pub fn proofs_text(proofs: &[Proof]) -> String {
    let line = |proof: &Proof| format!("{} {}\n", proof.ip, proof.interface);
    proofs.iter().map(line).collect()
}

/// The hints that earlier runs have left in a data directory. What is damaged is learnt again.
pub fn load(data_dir: &Path) -> Hints {
    let previous = previous(data_dir);
    let inherited = previous.filter(|(_, basis)| *basis == Basis::Inherited);
    let proofs = files::read_text(data_dir.join(PROOFS_FILE)).unwrap_or_default();
    let proofs = Vec::from_iter(proofs.lines().filter_map(parse_proof));
    Hints {
        inherited: inherited.map(|(ip, _)| ip),
        previous: previous.or(proofs.first().map(|proof| (proof.ip, Basis::Proven))),
        proofs,
        ..Hints::default()
    }
}

fn parse_proof(line: &str) -> Option<Proof> {
    let (ip, interface) = line.split_once(' ')?;
    Some(Proof {
        ip: ip.parse().ok()?,
        interface: interface.to_owned(),
    })
}

fn previous(data_dir: &Path) -> Option<(IpAddr, Basis)> {
    match files::read_text(data_dir.join(MACHINE_FILE)) {
        Ok(text) => match Vec::from_iter(text.split_whitespace())[..] {
            [_, ip] => Some((ip.parse().ok()?, Basis::Inherited)),
            [_, ip, CONFIRMED] => Some((ip.parse().ok()?, Basis::Remembered)),
            _ => None,
        },
        // Releases before 0.5.0 have no such file.
        Err(_) if data_dir.join("identity").exists() => {
            Some((route_source(ROUTE_PROBES[0])?, Basis::Inherited))
        }
        Err(_) => None,
    }
}
