//! Replaces the certificates of an existing datacenter, in the layout of `federation create` and
//! `federation join`.

use std::path::{Path, PathBuf};

use causeway_config::options::{Settings, table as t};
use causeway_gateway::federation::join::{JoinGrant, Kind};
use causeway_util::files;

use super::super::directory::Datacenter;
use super::super::{FederationError, disk, write};
use super::{Machine, command_line};

/// The settings in the output directory that say how the datacenter's gateway leaves its network.
/// The renewal must take the same way. They are empty if no file there says so.
pub(super) fn stored_egress(out: &Path, name: &str) -> Settings {
    let keys = [
        &t::GATEWAY_PROXY,
        &t::GATEWAY_NO_PROXY,
        &t::GATEWAY_WEBSOCKET_CA_FILE,
    ];
    for dir in [out.join(name), out.to_owned()] {
        if !dir.is_dir() {
            continue;
        }
        let mut settings = Settings::default();
        if let Err(error) = settings.read(&dir, None) {
            // The renewal may need no proxy, and is urgent if the certificates have expired.
            eprintln!(
                "warning: cannot look for a proxy in {}, so name it with -proxy if you need one: \
                 {error}",
                dir.display()
            );
            continue;
        }
        if keys.iter().any(|key| settings.is_set(key)) {
            return settings;
        }
    }
    Settings::default()
}

/// Possible paths of a certificate and its key.
fn places(out: &Path, datacenter: &Datacenter, kind: Kind) -> [[PathBuf; 2]; 3] {
    let pair = datacenter.pair(if kind == Kind::Agent {
        "client"
    } else {
        kind.as_str()
    });
    let alone = if kind == Kind::Gateway {
        out.to_owned()
    } else {
        out.join(kind.as_str())
    };
    [
        pair.each_ref()
            .map(|file| out.join(&datacenter.name).join(file)),
        // If the output directory is the datacenter's directory itself.
        pair.each_ref().map(|file| out.join(file)),
        ["", "-key"].map(|suffix| alone.join(format!("{}{suffix}.pem", kind.as_str()))),
    ]
}

/// Adds the authority to all CA files that lack it, and keeps their other contents.
fn trust(out: &Path, datacenter: &Datacenter, authorities: &str) -> Result<(), FederationError> {
    let of_datacenter = [
        out.join(&datacenter.name),
        out.join(&datacenter.name).join("agent"),
        out.to_owned(),
    ]
    .map(|dir| dir.join(datacenter.ca()));
    let alone =
        [out.to_owned(), out.join("server"), out.join("agent")].map(|dir| dir.join("ca.pem"));
    for path in of_datacenter
        .into_iter()
        .chain(alone)
        .filter(|path| path.exists())
    {
        let there = std::fs::read_to_string(&path).map_err(disk(&path))?;
        if !there.contains(authorities.trim()) {
            let both = format!("{}\n{authorities}", there.trim_end());
            files::update(&path, both).map_err(disk(&path))?;
        }
    }
    Ok(())
}

/// Writes the command line's certificate and key into a directory, and returns the line to print.
fn write_command_line(
    dir: &Path,
    datacenter: &Datacenter,
    pair: [&str; 2],
) -> Result<String, FederationError> {
    let paths = datacenter.pair("cli").map(|file| dir.join(file));
    for (path, pem) in paths.iter().zip(pair) {
        if path.exists() {
            files::update(path, pem).map_err(disk(path))?;
        } else {
            write(path, pem)?;
        }
    }
    Ok(format!(
        "  {} and {}\n",
        paths[0].display(),
        paths[1].display()
    ))
}

/// Replaces certificates, and returns the text to print.
pub(super) fn join(machine: &Machine<'_>) -> Result<(String, JoinGrant), FederationError> {
    let out = &machine.out;
    let name = &machine.name;
    let (keys, granted) = machine.redeem()?;
    let datacenter = machine.datacenter(Vec::new(), &granted);
    trust(out, &datacenter, &granted.authorities)?;

    let mut replaced = Vec::new();
    for ((kind, key), certificate) in Kind::ALL.iter().zip(&keys.0).zip(&granted.certificates) {
        for [cert, private] in places(out, &datacenter, *kind)
            .into_iter()
            .filter(|[cert, _]| cert.exists())
        {
            files::update(&private, &key.key_pem).map_err(disk(&private))?;
            files::update(&cert, certificate).map_err(disk(&cert))?;
            replaced.push(format!("  {} and {}\n", cert.display(), private.display()));
        }
    }

    let cli = command_line(&keys, &granted);
    // Directories of release 0.2.0 have none for the command line yet, and get one beside that of
    // the servers.
    let needs_cli = |dir: &PathBuf| {
        ["cli", "server"]
            .iter()
            .any(|kind| dir.join(&datacenter.pair(kind)[0]).exists())
    };
    for dir in [out.join(name), out.clone()].into_iter().filter(needs_cli) {
        replaced.extend(
            cli.map(|pair| write_command_line(&dir, &datacenter, pair))
                .transpose()?,
        );
    }

    let loaded = "Running agents load them within 10 s, without a restart";
    if !replaced.is_empty() {
        let files: String = replaced.concat();
        let done = format!(
            "{name} has new certificates and keys:\n\n{files}\n{loaded}. Copy these files to the \
             other machines of {name} that have the old ones.\n"
        );
        return Ok((done, granted));
    }

    let dir = out.join(name);
    write(&dir.join(datacenter.ca()), &granted.authorities)?;
    for ((kind, key), certificate) in Kind::ALL.iter().zip(&keys.0).zip(&granted.certificates) {
        let [[cert, private], ..] = places(out, &datacenter, *kind);
        write(&cert, certificate)?;
        write(&private, &key.key_pem)?;
    }
    if let Some(pair) = cli {
        write_command_line(&dir, &datacenter, pair)?;
    }

    let done = format!(
        "New certificates and keys for {name} are in {}. Copy them to its machines, over the \
         files that \"cert_file\" and \"key_file\" name there:\n\"gateway\" those in the block \
         \"gateway\", \"server\" those of servers, \"client\" those of other agents. \"cli\" is \
         for the command line. {loaded}.\n",
        dir.display()
    );
    Ok((done, granted))
}
