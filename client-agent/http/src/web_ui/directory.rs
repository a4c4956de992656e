//! Serves files from `ui_config.dir`.
#![allow(
    clippy::disallowed_methods,
    reason = "it reads the files of a directory"
)]

use std::io::ErrorKind;
use std::path::Path;

use super::{File, below};
use crate::message::failure::Failure;

const INDEX: &str = "index.html";

/// Reads the requested file or, if it does not exist, the page, whose script interprets the URL.
pub(super) async fn read(
    dir: &Path,
    url_path: &str,
    fill: impl Fn(&str) -> String,
) -> Result<File, Failure> {
    if let Some(path) = below(dir, url_path).filter(|path| !path.ends_with(INDEX))
        && let Ok(body) = tokio::fs::read(&path).await
    {
        return Ok(File::new(url_path, body));
    }
    match tokio::fs::read_to_string(dir.join(INDEX)).await {
        Ok(page) => Ok(File::new(INDEX, fill(&page))),
        Err(e) if e.kind() == ErrorKind::NotFound => Err(Failure::not_found(format!(
            "ui_config.dir {} has no {INDEX}\n",
            dir.display()
        ))),
        Err(e) => Err(Failure::internal(format!(
            "ui_config.dir {}: {e}\n",
            dir.display()
        ))),
    }
}
