//! Tells the backups from before a loss of data from those after it.
//!
//! Scheduled backups go on in a datacenter that has come back empty or with an old disk. So the last
//! one before them is copied to a name that is never pruned, and none of them counts as the one to
//! restore. A restore of the lost data ends the loss. The backup before that restore is kept too, since
//! it has what was written meanwhile.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use causeway_api::archive::{self, Meta};
use causeway_proto::command::snapshot_record::Record;
use causeway_proto::name::FEDERATION_PREFIX;
use causeway_util::files;

use super::retention::{list, parse};

const BEFORE_LOSS: &str = "before-loss-";
const BEFORE_RESTORE: &str = "before-restore-";

/// The place of a snapshot in the life of its datacenter.
pub(super) struct Point {
    /// It is empty if the datacenter never had a gateway.
    identity: String,
    pub(super) index: u64,
    /// The index of the last restore, or 0.
    restored: u64,
}

impl Point {
    pub(super) fn new(meta: Meta, mut state: &[u8]) -> Self {
        let mut records = std::iter::from_fn(|| super::next(&mut state).ok().flatten());
        let restored = match records.next() {
            Some(Record::Header(header)) => header.restored,
            _ => 0,
        };
        // Earlier releases record only the gateways' identity, which the data takes at an upgrade.
        let of_gateways = |record| match record {
            Record::Kv(entry) | Record::Federation(entry)
                if entry.key.strip_prefix(FEDERATION_PREFIX) == Some("identity") =>
            {
                Some(String::from_utf8_lossy(&entry.value).into_owned())
            }
            _ => None,
        };
        let identity = meta
            .origin
            .map(|it| it.identity)
            .filter(|it| !it.is_empty());
        Self {
            identity: identity
                .or_else(|| records.find_map(of_gateways))
                .unwrap_or_default(),
            index: meta.index,
            restored,
        }
    }

    fn read(file: &Path) -> Option<Self> {
        let (meta, state) = archive::unpack(&fs::read(file).ok()?[..]).ok()?;
        Some(Self::new(meta, &state))
    }

    fn has_identity_of(&self, earlier: &Self) -> bool {
        earlier.identity.is_empty() || earlier.identity == self.identity
    }

    fn was_restored_since(&self, earlier: &Self) -> bool {
        self.restored > earlier.restored
    }

    /// The prefix under which the previous backup is kept; `None`: this one continues it.
    fn break_with(&self, previous: &Self) -> Option<&'static str> {
        if self.has_identity_of(previous) && previous.index <= self.index {
            None
        } else if self.was_restored_since(previous) {
            Some(BEFORE_RESTORE)
        } else {
            Some(BEFORE_LOSS)
        }
    }
}

/// Keeps the latest backup for ever if the next one does not continue it.
pub(super) fn keep_last_good(directory: &Path, next: &Point) -> io::Result<()> {
    // A file that cannot be read must not stop the backups.
    let mut newest_first = list(directory, "")?.into_iter().rev();
    let latest = newest_first.find_map(|path| Some((next.break_with(&Point::read(&path)?), path)));
    let Some((Some(prefix), latest)) = latest else {
        return Ok(());
    };

    let name = latest.file_name().unwrap_or_default().display();
    let kept = directory.join(format!("{prefix}{name}"));
    files::replace(&kept, fs::read(&latest)?, files::PRIVATE)?;
    let reason = match prefix {
        BEFORE_RESTORE => "The datacenter was restored after",
        _ => "Warning: the datacenter has older or other data than at",
    };
    eprintln!(
        "{reason} its previous backup, which is therefore kept as {}",
        kept.display()
    );
    Ok(())
}

/// Describes the losses that came before `file` and that no restore had ended, as far as the
/// readable ones of the `earlier` backups show them.
fn open_losses(earlier: Vec<PathBuf>, file: &Path) -> Option<String> {
    let mut by_time = BTreeMap::new();
    for path in earlier {
        // A copy takes the place of its original, which comes first.
        by_time.insert(parse(&path, BEFORE_LOSS).or_else(|| parse(&path, "")), path);
    }
    // The file is itself the last good one if it has a copy.
    if by_time.is_empty() || by_time.contains_key(&parse(file, "")) {
        return None;
    }

    let mut open: Vec<(Point, PathBuf)> = Vec::new();
    let mut previous: Option<(Point, PathBuf)> = None;
    let all = by_time.into_values().chain([file.to_owned()]);
    for (point, path) in all.filter_map(|path| Some((Point::read(&path)?, path))) {
        open.extend(previous.filter(|(before, name)| {
            parse(name, BEFORE_LOSS).is_some() || point.break_with(before) == Some(BEFORE_LOSS)
        }));
        let ended = open
            .iter()
            .position(|(good, _)| point.has_identity_of(good) && point.was_restored_since(good));
        open.truncate(ended.unwrap_or(open.len()));
        previous = Some((point, path));
    }

    let good = open
        .iter()
        .map(|(_, path)| format!("\n  {}", path.display()));
    (!open.is_empty()).then(|| {
        format!(
            "{} was saved after the datacenter had lost data. The data from before is in:{}\nIf \
             you have given that data up, move its backups to another directory.",
            file.display(),
            String::from_iter(good)
        )
    })
}

/// Finds the latest backup. After a loss, only the operator knows which data should count. All
/// backups are read, because those of a lost server may have been copied to those of its successor.
pub(super) fn choose(directory: &Path) -> Result<PathBuf, String> {
    let shown = directory.display();
    let unread = |error| format!("Error reading the directory {shown}: {error}");
    let mut earlier = list(directory, "").map_err(unread)?;
    let latest = earlier.pop().ok_or_else(|| {
        format!(
            "The directory {shown} has no file that `snapshot save -retain` has named. Name the \
             file instead"
        )
    })?;
    earlier.extend(list(directory, BEFORE_LOSS).map_err(unread)?);
    eprintln!("Checking the snapshots in {shown}");
    if let Some(file) = earlier.iter().find(|file| Point::read(file).is_none()) {
        return Err(format!(
            "{} is damaged or cannot be read, so the latest snapshot may be from after a loss of \
             data. Check the file's permissions, or name the file that you want instead of the \
             directory",
            file.display()
        ));
    }
    open_losses(earlier, &latest).map_or(Ok(latest), |losses| {
        Err(format!(
            "Name the file that you want instead of the directory. The latest snapshot {losses}"
        ))
    })
}

/// Warns of a file that the operator has named. Its directory need not be readable.
pub(super) fn warn_if_after_loss(file: &Path) {
    let directory = file.parent().filter(|parent| *parent != Path::new(""));
    let mut kept = list(directory.unwrap_or(Path::new(".")), BEFORE_LOSS).unwrap_or_default();
    kept.retain(|good| parse(good, BEFORE_LOSS) <= parse(file, ""));
    if let Some(losses) = open_losses(kept, file) {
        eprintln!("Warning: {losses}");
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::command::{SnapshotHeader, SnapshotRecord};
    use prost::Message as _;

    use super::super::retention::{file_name, prune};
    use super::*;

    /// An identity, an index, and the index of the last restore.
    type Backup = (&'static str, u64, u64);
    const GOOD: Backup = ("a", 50, 0);
    const EMPTY: Backup = ("b", 5, 0);
    const RESTORED: Backup = ("a", 60, 55);

    /// Saves a backup as with `-retain`, or else copies it from elsewhere.
    fn save(directory: &Path, second: u64, backup: Backup, retain: Option<usize>) -> String {
        let (identity, index, restored) = backup;
        let record = Some(Record::Header(SnapshotHeader {
            restored,
            ..SnapshotHeader::default()
        }));
        let state = SnapshotRecord { record }.encode_length_delimited_to_vec();
        let mut meta = Meta::new(index, 1, state.len() as u64);
        meta.origin.get_or_insert_default().identity = identity.into();
        let bytes = archive::pack(&meta, &state).unwrap();
        if retain.is_some() {
            keep_last_good(directory, &Point::new(meta, &state)).unwrap();
        }
        let file = directory.join(file_name(second, index));
        fs::write(&file, bytes).unwrap();
        prune(directory, &file, retain.unwrap_or(usize::MAX)).unwrap();
        file_name(second, index)
    }

    #[test]
    fn no_backup_after_a_loss_is_chosen_until_a_restore() {
        for (backups, offered) in [
            (vec![("", 40, 0), GOOD], vec![]),
            (vec![GOOD, RESTORED], vec![]),
            (vec![GOOD, EMPTY, ("b", 99, 0)], vec![0]),
            // An old disk does not catch up by new writes.
            (vec![GOOD, ("a", 20, 0), ("a", 99, 0)], vec![0]),
            // The operator has restored the empty one.
            (vec![GOOD, EMPTY, ("b", 9, 7)], vec![0]),
            (vec![GOOD, EMPTY, RESTORED], vec![]),
            (vec![GOOD, EMPTY, ("c", 5, 0)], vec![0, 1]),
            (vec![GOOD, EMPTY, ("c", 5, 0), RESTORED], vec![]),
            (vec![GOOD, EMPTY, RESTORED, ("c", 5, 0)], vec![2]),
        ] {
            for retain in [Some(1), Some(48), None] {
                let directory = tempfile::tempdir().unwrap();
                let saves = (0..)
                    .zip(&backups)
                    .map(|(at, it)| save(directory.path(), at, *it, retain));
                let mut names = Vec::from_iter(saves);
                let latest = names.pop().unwrap();

                let chosen = choose(directory.path()).map(|file| assert!(file.ends_with(latest)));
                assert_eq!(chosen.is_ok(), offered.is_empty(), "{backups:?} {retain:?}");
                let refusal = chosen.err().unwrap_or_default();
                let named = (0..names.len()).filter(|at| refusal.contains(&names[*at]));
                assert_eq!(Vec::from_iter(named), offered, "{backups:?} {retain:?}");
            }
        }
    }

    #[test]
    fn a_backup_of_an_earlier_release_has_the_identity_of_its_gateways() {
        for table in [Record::Kv, Record::Federation] {
            let entry = causeway_proto::kv::Entry {
                key: format!("{FEDERATION_PREFIX}identity"),
                value: b"a".to_vec(),
                ..Default::default()
            };
            let state = [Record::Header(SnapshotHeader::default()), table(entry)]
                .map(|it| SnapshotRecord { record: Some(it) }.encode_length_delimited_to_vec());
            assert_eq!(
                Point::new(Meta::new(1, 1, 0), &state.concat()).identity,
                "a"
            );
        }
    }

    #[test]
    fn an_unreadable_backup_does_not_hide_a_loss() {
        for (prefix, retain) in [(BEFORE_LOSS, Some(1)), ("", None)] {
            let directory = tempfile::tempdir().unwrap();
            let directory = directory.path();
            let good = format!("{prefix}{}", save(directory, 1, GOOD, retain));
            save(directory, 2, EMPTY, retain);
            fs::write(directory.join(&good), "damaged").unwrap();
            assert!(choose(directory).unwrap_err().contains(&good));
        }
    }

    #[test]
    fn a_damaged_file_a_clock_that_is_behind_and_a_restore_lose_no_backup() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let good = save(directory, 10, GOOD, Some(1));
        fs::write(directory.join(file_name(11, 51)), "damaged").unwrap();
        let empty = save(directory, 5, EMPTY, Some(1));
        assert!(choose(directory).unwrap_err().contains(&good));

        save(directory, 6, RESTORED, Some(1));
        for (prefix, name) in [(BEFORE_LOSS, good), (BEFORE_RESTORE, empty)] {
            assert_eq!(
                list(directory, prefix).unwrap(),
                [directory.join(format!("{prefix}{name}"))]
            );
        }
    }
}
