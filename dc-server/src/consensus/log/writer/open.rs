//! Reads the log's files at the start.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads and repairs the log's files"
)]

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::LogError;
use super::super::format::{self, Header, Kind, RecordScan, TailState};
use super::super::memory::{EntryLocation, Memory, created_size};
use super::{Segment, Tail, io_error, sync_dir, write_at};

/// Replays the segments of a directory into the index.
pub(super) struct Reader {
    pub(super) dir: PathBuf,
    pub(super) memory: Memory,
    pub(super) batch: u32,
    pub(super) segments: Vec<Segment>,
    /// Segments whose content may not be on disk yet.
    pub(super) unsynced: Vec<LastSegment>,
}

/// Content of a segment that may contain the last write, with zeros for its torn part.
pub(super) struct LastSegment {
    path: PathBuf,
    file: Arc<File>,
    bytes: Vec<u8>,
}

impl Reader {
    /// Reads all segments and returns the position to continue at; `None`: there is no segment yet.
    pub(super) fn read_all(&mut self) -> Result<Option<Tail>, LogError> {
        let mut names: Vec<(u64, PathBuf)> = Vec::new();
        let mut leftovers = Vec::new();
        for entry in std::fs::read_dir(&self.dir).map_err(io_error("list", &self.dir))? {
            let path = entry.map_err(io_error("list", &self.dir))?.path();
            match path.extension().and_then(|e| e.to_str()) {
                Some("wal") => {
                    let stem = path
                        .file_stem()
                        .and_then(|s| s.to_str())
                        .unwrap_or_default();
                    match u64::from_str_radix(stem, 16) {
                        Ok(sequence) => names.push((sequence, path)),
                        Err(_) => {
                            return Err(self.damaged(
                                &path,
                                0,
                                "its name is not one that the log gives",
                            ));
                        }
                    }
                }
                Some("tmp") => leftovers.push(path),
                _ => {}
            }
        }
        names.sort();

        // The newest segment may have been created when nothing was written to it yet, not even the
        // seal of the one before.
        let unused_newest = match names.last() {
            Some((sequence, path)) if names.len() > 1 && is_unused(*sequence, path)? => {
                Some(path.clone())
            }
            _ => None,
        };

        let mut tail = None;
        let count = names.len();
        for (i, (sequence, path)) in names.into_iter().enumerate() {
            if let Some(before) = self.segments.last()
                && before.sequence + 1 != sequence
            {
                let reason = format!("segment {:016x} before it is missing", sequence - 1);
                return Err(self.damaged(&path, 0, &reason));
            }
            if unused_newest.is_some() && i + 1 == count && tail.is_some() {
                leftovers.push(path);
                break;
            }
            tail = self.read_segment(
                sequence,
                &path,
                i + 1 == count || unused_newest.is_some() && i + 2 == count,
            )?;
        }

        if tail.is_none()
            && let Some(newest) = self.segments.last()
        {
            let reason = format!(
                "it is full and segment {:016x} after it is missing",
                newest.sequence + 1
            );
            return Err(self.damaged(&newest.path, 0, &reason));
        }
        self.memory.check_complete().map_err(|e| {
            let path = self
                .segments
                .first()
                .map_or_else(|| self.dir.clone(), |s| s.path.clone());
            self.damaged(&path, 0, &e.0)
        })?;

        // Files are changed only if the whole log is sound.
        for LastSegment { path, file, bytes } in std::mem::take(&mut self.unsynced) {
            write_at(&file, &bytes, 0).map_err(io_error("write", &path))?;
            file.sync_all().map_err(io_error("sync", &path))?;
        }
        for path in leftovers {
            std::fs::remove_file(&path).map_err(io_error("remove", &path))?;
        }
        sync_dir(&self.dir).map_err(io_error("sync", &self.dir))?;
        Ok(tail)
    }

    /// Replays one segment, and returns the position to continue at unless it is sealed. `last`: it
    /// may contain the last write.
    fn read_segment(
        &mut self,
        sequence: u64,
        path: &Path,
        last: bool,
    ) -> Result<Option<Tail>, LogError> {
        let mut bytes = std::fs::read(path).map_err(io_error("read", path))?;
        let length = bytes.len() as u64;
        match format::read_header(&bytes) {
            Header::Segment(found) if found == sequence => {}
            Header::Version(version) => {
                return Err(LogError::Version {
                    path: path.to_owned(),
                    version,
                    known: format::VERSION,
                });
            }
            _ => return Err(self.damaged(path, 0, "it does not begin as a segment of this log")),
        }

        // A segment gets its name only once this record is on disk.
        let RecordScan::Record(format::Record {
            kind: Kind::State,
            payload,
            ..
        }) = format::read(&bytes, format::HEADER_BYTES, sequence)
        else {
            return Err(self.damaged(
                path,
                format::HEADER_BYTES,
                "its first record does not match its checksum",
            ));
        };
        let size = created_size(payload);
        if (bytes.len() as u64) < size {
            return Err(self.damaged(
                path,
                bytes.len(),
                &format!("the file ends here, and was made with {size} bytes"),
            ));
        }

        let file = Arc::new(
            OpenOptions::new()
                .read(true)
                .write(true)
                .open(path)
                .map_err(io_error("open", path))?,
        );
        let mut segment = Segment {
            sequence,
            path: path.to_owned(),
            file: file.clone(),
            last: None,
        };
        let mut at = format::HEADER_BYTES;
        let mut sealed = false;
        let mut torn = false;
        loop {
            match format::read(&bytes, at, sequence) {
                RecordScan::Record(record) => {
                    if sealed {
                        return Err(self.damaged(
                            path,
                            at,
                            "records follow the one that ends the segment",
                        ));
                    }
                    let head = format::RECORD_OVERHEAD_BYTES - 1;
                    let len = u32::try_from(record.payload.len()).unwrap_or(u32::MAX);
                    let location = EntryLocation {
                        segment: sequence,
                        offset: (at + head) as u64,
                        len,
                    };
                    if let Err(error) = self.memory.replay(record.kind, record.payload, location) {
                        return Err(self.damaged(path, at, &error.0));
                    }
                    if record.kind == Kind::Entry {
                        segment.last = segment.last.max(self.memory.last().map(|id| id.index));
                    }
                    sealed = record.kind == Kind::Seal;
                    self.batch = record.batch;
                    at = record.next;
                }
                RecordScan::End => break,
                RecordScan::Bad(_) if !last || sealed => {
                    return Err(self.damaged(path, at, "a record does not match its checksum"));
                }
                RecordScan::Bad(end) => {
                    match format::classify(&bytes, at, end, sequence, self.batch) {
                        TailState::Torn => {
                            torn = true;
                            break;
                        }
                        TailState::Damaged => {
                            return Err(self.damaged(
                                path,
                                at,
                                "a record does not match its checksum",
                            ));
                        }
                    }
                }
            }
        }

        if !last && !sealed {
            return Err(self.damaged(path, at, "the segment ends before its end"));
        }
        if torn {
            let written = bytes
                .iter()
                .rposition(|b| *b != 0)
                .map_or(at, |i| i + 1)
                .max(at);
            tracing::warn!(
                file = %path.display(), offset = at, bytes = written - at,
                "dropped a torn write at the end of the Raft log; it was never acknowledged"
            );
            bytes.truncate(written);
            bytes.get_mut(at..).unwrap_or_default().fill(0);
        } else {
            bytes.truncate(at);
        }

        if last {
            self.unsynced.push(LastSegment {
                path: path.to_owned(),
                file: file.clone(),
                bytes,
            });
        }
        self.segments.push(segment);
        // Records count as part of the batch before them or the next one; the torn write may have
        // been either.
        self.batch = self.batch.wrapping_add(1);
        Ok((last && !sealed).then(|| Tail {
            sequence,
            file,
            at: at as u64,
            size: length,
        }))
    }

    fn damaged(&self, path: &Path, offset: usize, reason: &str) -> LogError {
        let dir = self.dir.parent().unwrap_or(&self.dir).to_owned();
        LogError::Damaged {
            path: path.to_owned(),
            offset: offset as u64,
            reason: reason.to_owned(),
            dir,
        }
    }
}

/// Whether this segment contains only its first record.
fn is_unused(sequence: u64, path: &Path) -> Result<bool, LogError> {
    let bytes = std::fs::read(path).map_err(io_error("read", path))?;
    let RecordScan::Record(state) = format::read(&bytes, format::HEADER_BYTES, sequence) else {
        return Ok(false);
    };
    Ok(format::read_header(&bytes) == Header::Segment(sequence)
        && state.kind == Kind::State
        && format::read(&bytes, state.next, sequence) == RecordScan::End)
}
