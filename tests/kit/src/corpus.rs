//! Regression tests for `cargo test`: runs a fuzz target with the inputs in `fuzz/corpus/TARGET`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// Runs all files of a corpus in alphabetical order. Panics if there are fewer than `least`, or with the names of those that panic.
pub fn run(target: &str, least: usize, channel: fn(&[u8])) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(target);
    let mut files: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|e| e.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= least, "{} has only {} files; it had {least}", folder.display(), files.len());
    let fails = |file: &&std::path::PathBuf| {
        let bytes = std::fs::read(file).unwrap();
        catch_unwind(AssertUnwindSafe(|| channel(&bytes))).is_err()
    };
    let failed: Vec<_> = files.iter().filter(fails).collect();
    assert!(failed.is_empty(), "{failed:?}: run one with `fuzz/run TARGET FILE`");
}
