//! Regression tests for `cargo test`: runs a fuzz target with the inputs in `fuzz/corpus/TARGET`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// Runs all files of a corpus in alphabetical order. Panics if there are fewer than `min_files`, or
/// with the names of those that panic.
pub fn run(target: &str, min_files: usize, fuzz_target: fn(&[u8])) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../fuzz/corpus")
        .join(target);
    let mut files: Vec<_> = std::fs::read_dir(&directory)
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    files.sort();
    assert!(
        files.len() >= min_files,
        "{} has only {} files; it had {min_files}",
        directory.display(),
        files.len()
    );
    let fails = |file: &&std::path::PathBuf| {
        let bytes = std::fs::read(file).unwrap();
        catch_unwind(AssertUnwindSafe(|| fuzz_target(&bytes))).is_err()
    };
    let failed: Vec<_> = files.iter().filter(fails).collect();
    assert!(
        failed.is_empty(),
        "{failed:?}: run one with `fuzz/run TARGET FILE`"
    );
}
