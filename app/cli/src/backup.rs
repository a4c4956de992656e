//! The parts that the commands for backups have in common.

use std::io::{self, ErrorKind};
use std::path::Path;

/// Refuses a file whose directory is missing. Writing the file would create that directory, so a
/// backup that is meant for a share that is not mounted would end up on the local disk.
pub fn check_directory_of(file: &Path) -> io::Result<()> {
    let directory = match file.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let shown = directory.display();
    let fault = match directory.metadata() {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => format!("{shown} is not a directory. Name a file elsewhere"),
        Err(error) if error.kind() == ErrorKind::NotFound => format!(
            "the directory {shown} does not exist. Create it, or check that its disk is mounted"
        ),
        Err(error) => format!("the directory {shown} cannot be used: {error}"),
    };
    Err(io::Error::other(fault))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_needs_an_existing_directory() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup.snap");
        check_directory_of(&file).unwrap();
        check_directory_of(Path::new("backup.snap")).unwrap();

        std::fs::write(&file, "").unwrap();
        let error = check_directory_of(&file.join("backup.snap")).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "{} is not a directory. Name a file elsewhere",
                file.display()
            )
        );
    }
}
