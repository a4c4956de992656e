//! The files of a generated directory or an archive, without the data of any node.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use tar::EntryType;

use super::changes::at;
use crate::export_config::{MAX_BYTES, collect};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct File {
    pub(super) bytes: Vec<u8>,
    /// It may be the script of a check.
    pub(super) is_executable: bool,
}

#[derive(Debug, Default)]
pub(super) struct Bundle {
    /// The files by their relative paths.
    pub(super) files: BTreeMap<PathBuf, File>,
    /// The data directories that were left out.
    pub(super) data_directories: Vec<PathBuf>,
    /// Whether it has the layout of `export-config`, whose archives are meant for further servers too.
    pub(super) is_export: bool,
    /// The directory that it was read from, without links.
    pub(super) origin: Option<PathBuf>,
}

/// An archive ends with two blocks of zeros.
const END_OF_ARCHIVE: [u8; 1024] = [0; 1024];

pub(super) fn is_config(name: &Path) -> bool {
    let is_on_top = name.iter().count() == 1;
    is_on_top
        && name
            .extension()
            .is_some_and(|extension| extension == "json" || extension == "hcl")
}

/// An entry of the source; the error says why it cannot be installed.
type Entry = Result<File, &'static str>;

/// The relative path of an archive's entry, unless that leads out of the directory.
fn relative(path: &Path) -> Option<PathBuf> {
    let mut name = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => name.push(part),
            Component::CurDir => {}
            _ => return None,
        }
    }
    Some(name)
}

impl Bundle {
    pub(super) fn of_directory(directory: &Path) -> Result<Self, String> {
        let data = directory.join("data").canonicalize().ok();
        let mut found = BTreeMap::new();
        collect(directory, Path::new(""), data.as_deref(), &mut found)
            .map_err(|error| error.to_string())?;
        let mut entries = BTreeMap::new();
        let mut total = 0;
        for (name, path) in found.into_iter().filter(|(_, path)| path.is_file()) {
            let metadata = path.metadata().map_err(at(&path))?;
            total += metadata.len();
            if total > MAX_BYTES {
                return Err(format!("its files have more than {} MiB", MAX_BYTES >> 20));
            }
            let file = File {
                bytes: std::fs::read(&path).map_err(at(&path))?,
                is_executable: metadata.permissions().mode() & 0o100 != 0,
            };
            entries.insert(name, Ok(file));
        }
        let mut bundle = Self::of_entries(entries)?;
        bundle.data_directories.extend(data.map(|_| "data".into()));
        bundle.origin = directory.canonicalize().ok();
        Ok(bundle)
    }

    pub(super) fn of_archive(bytes: &[u8]) -> Result<Self, String> {
        if !bytes.ends_with(&END_OF_ARCHIVE) {
            return Err("the archive is incomplete. Make or transfer it again".to_owned());
        }
        let mut entries = Self::read_archive(bytes)
            .map_err(|error| format!("the archive cannot be read: {error}"))?;

        // `tar -c path/dc1` puts the directory's path before each file.
        let first = entries.keys().next().cloned().unwrap_or_default();
        let mut parents = first
            .ancestors()
            .skip(1)
            .filter(|parent| parent.is_relative() && !parent.starts_with(".."));
        let top = parents.find(|top| entries.keys().all(|name| name.starts_with(top)));
        let depth = top.map_or(0, |top| top.iter().count());
        if depth > 0 {
            let strip = |(name, entry): (PathBuf, _)| (name.iter().skip(depth).collect(), entry);
            entries = entries.into_iter().map(strip).collect();
        }
        Ok(Self {
            is_export: depth == 0,
            ..Self::of_entries(entries)?
        })
    }

    fn read_archive(bytes: &[u8]) -> io::Result<BTreeMap<PathBuf, Entry>> {
        let mut entries = BTreeMap::new();
        for entry in tar::Archive::new(bytes).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            let Some(name) = relative(&path) else {
                entries.insert(path, Err("its path leads out of the directory"));
                continue;
            };
            // The tar of macOS adds a file with the attributes of each one.
            let file_name = name.file_name().unwrap_or_default();
            if file_name.as_encoded_bytes().starts_with(b"._") {
                continue;
            }
            let content = match entry.header().entry_type() {
                EntryType::Directory | EntryType::XGlobalHeader => continue,
                EntryType::Regular => {
                    let mut file = File {
                        bytes: Vec::new(),
                        is_executable: entry.header().mode()? & 0o100 != 0,
                    };
                    entry.read_to_end(&mut file.bytes)?;
                    Ok(file)
                }
                EntryType::Symlink | EntryType::Link => {
                    Err("it is a link. `causeway export-config` archives the file itself")
                }
                _ => Err("it is not an ordinary file"),
            };
            entries.insert(name, content);
        }
        Ok(entries)
    }

    fn of_entries(entries: BTreeMap<PathBuf, Entry>) -> Result<Self, String> {
        let marks = entries.keys().filter(|name| name.ends_with("node-id"));
        let mut data_directories =
            Vec::from_iter(marks.filter_map(|mark| mark.parent().map(Path::to_owned)));
        if data_directories.contains(&PathBuf::new()) {
            return Err("it is the data directory of a node, which is never copied".to_owned());
        }
        if entries.keys().any(|name| name.starts_with("data")) {
            data_directories.push("data".into());
        }
        data_directories.sort();
        data_directories.dedup();

        let mut files = BTreeMap::new();
        for (name, entry) in entries {
            if data_directories.iter().any(|data| name.starts_with(data)) {
                continue;
            }
            let file =
                entry.map_err(|why| format!("{name:?} cannot be installed, because {why}"))?;
            files.insert(name, file);
        }
        if files.keys().any(|name| is_config(name)) {
            return Ok(Self {
                files,
                data_directories,
                ..Self::default()
            });
        }

        let servers = files.keys().filter(|name| name.ends_with("server.json"));
        let inner = Vec::from_iter(servers.filter_map(|name| name.parent()?.to_str()));
        if inner.is_empty() {
            return Err("it has no .json or .hcl file".to_owned());
        }
        Err(format!(
            "it has the directories {}. Give this machine only that of its own datacenter",
            inner.join(", ").escape_debug()
        ))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.files.contains_key(Path::new(name))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn archive(entries: &[(&str, EntryType)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, kind) in entries {
            let mut header = tar::Header::new_gnu();
            // The setter refuses the paths that these tests are about.
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o600);
            header.set_size(2);
            header.set_cksum();
            builder.append(&header, &b"{}"[..]).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn names(bundle: &Bundle) -> Vec<&str> {
        Vec::from_iter(bundle.files.keys().map(|name| name.to_str().unwrap()))
    }

    #[test]
    fn each_way_to_archive_a_directory_gives_its_files_without_data() {
        for (prefix, is_export) in [
            ("", true),
            ("./", true),
            ("dc1/", false),
            ("new/dc1/", false),
        ] {
            let all = [
                "server.json",
                "._server.json",
                "agent/agent.json",
                "data/raft/wal",
                "state/node-id",
                "state/identity",
            ]
            .map(|name| format!("{prefix}{name}"));
            let entries = all.each_ref().map(|it| (it.as_str(), EntryType::Regular));
            let bundle = Bundle::of_archive(&archive(&entries)).unwrap();
            assert_eq!(names(&bundle), ["agent/agent.json", "server.json"]);
            assert_eq!(bundle.data_directories, ["data", "state"].map(Path::new));
            assert_eq!(bundle.is_export, is_export);
        }
    }

    #[test]
    fn an_entry_that_cannot_be_placed_is_refused_by_name() {
        for (name, kind) in [
            ("../escaped", EntryType::Regular),
            ("/etc/absolute", EntryType::Regular),
            ("link", EntryType::Symlink),
            ("pipe", EntryType::Fifo),
        ] {
            let bytes = archive(&[("server.json", EntryType::Regular), (name, kind)]);
            let error = Bundle::of_archive(&bytes).unwrap_err();
            assert!(error.starts_with(&format!("{name:?} cannot")), "{error}");
        }
        let linked_data = [
            ("server.json", EntryType::Regular),
            ("data", EntryType::Symlink),
        ];
        let bundle = Bundle::of_archive(&archive(&linked_data)).unwrap();
        assert_eq!(names(&bundle), ["server.json"]);
    }

    #[test]
    fn the_parent_of_the_generated_directories_is_refused() {
        let entries = ["dc1/server.json", "dc2/server.json"].map(|it| (it, EntryType::Regular));
        let error = Bundle::of_archive(&archive(&entries)).unwrap_err();
        assert!(error.contains("the directories dc1, dc2"), "{error}");
    }

    #[test]
    fn a_cut_archive_is_refused_and_a_damaged_one_stays_inside_its_directory() {
        let entries = ["a.json", "agent/b.json", "c.pem"].map(|it| (it, EntryType::Regular));
        let whole = archive(&entries);
        for length in 0..whole.len() - END_OF_ARCHIVE.len() {
            assert!(Bundle::of_archive(&whole[..length]).is_err(), "{length}");
        }
        let mut random = SmallRng::seed_from_u64(1);
        for _ in 0..2000 {
            let mut bytes = whole.clone();
            let start = 1024 * random.random_range(0..entries.len());
            let mut header = tar::Header::from_byte_slice(&bytes[start..start + 512]).clone();
            for _ in 0..4 {
                let byte = b"./a\0"[random.random_range(0..4)];
                header.as_old_mut().name[random.random_range(0..6)] = byte;
            }
            header.set_cksum();
            bytes[start..start + 512].copy_from_slice(header.as_bytes());
            for name in Bundle::of_archive(&bytes).unwrap_or_default().files.keys() {
                assert_eq!(relative(name).as_ref(), Some(name));
            }
        }
    }
}
