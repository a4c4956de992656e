//! The files of `client-agent/ui`, embedded in the executable.

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_bytes!(concat!("../../../ui/", $name)))),*] };
}

/// The page, which loads the other files.
pub(super) const PAGE: &str = include_str!("../../../ui/index.html");

/// All other files, by path.
pub(super) const FILES: &[(&str, &[u8])] = files![
    "address.js",
    "config.js",
    "data/drafts.js",
    "data/drains.js",
    "data/failing.js",
    "data/federation.js",
    "data/hub.js",
    "data/identity.js",
    "data/impact.js",
    "data/keys.js",
    "data/live.js",
    "data/request.js",
    "data/rights.js",
    "data/services.js",
    "data/state.js",
    "data/token.js",
    "data/worker.js",
    "icon.svg",
    "main.js",
    "model/changes.js",
    "model/coordinates.js",
    "model/diff.js",
    "model/drains.js",
    "model/federation.js",
    "model/filter.js",
    "model/health.js",
    "model/history.js",
    "model/journal.js",
    "model/json.js",
    "model/keys.js",
    "model/layout.js",
    "model/nodes.js",
    "model/order.js",
    "model/past.js",
    "model/rights.js",
    "model/services.js",
    "model/state.js",
    "model/text.js",
    "model/time.js",
    "model/verdict.js",
    "pages/access.js",
    "pages/datacenter.js",
    "pages/datacenters.js",
    "pages/keys.js",
    "pages/node.js",
    "pages/nodes.js",
    "pages/now.js",
    "pages/service.js",
    "pages/services.js",
    "parts/answers.js",
    "parts/changes.js",
    "parts/checks.js",
    "parts/create.js",
    "parts/dialog.js",
    "parts/drains.js",
    "parts/editor.js",
    "parts/findings.js",
    "parts/folder.js",
    "parts/forecast.js",
    "parts/frame.js",
    "parts/graphs.js",
    "parts/maintenance.js",
    "parts/map.js",
    "parts/matrix.js",
    "parts/resolution.js",
    "parts/risks.js",
    "parts/settings.js",
    "parts/steer.js",
    "parts/table.js",
    "parts/values.js",
    "parts/words.js",
    "route.js",
    "style.css",
    "theme.js",
    "ui.js",
    "vendor/LICENSE-htm",
    "vendor/LICENSE-preact",
    "vendor/hooks.js",
    "vendor/htm.js",
    "vendor/preact.js",
];

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "it reads the folder of the pages"
)]
mod tests {
    use std::path::Path;

    use super::*;

    fn walk(directory: &Path, under: &str, found: &mut Vec<String>) {
        for entry in std::fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            let name = format!("{under}{}", entry.file_name().to_string_lossy());
            if entry.path().is_dir() {
                walk(&entry.path(), &format!("{name}/"), found);
            } else {
                found.push(name);
            }
        }
    }

    #[test]
    fn every_file_of_the_folder_is_served() {
        let mut found = Vec::new();
        walk(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("../ui"),
            "",
            &mut found,
        );
        // Files for developers are not served.
        found.retain(|name| {
            !name.starts_with("tests/")
                && !name.ends_with(".md")
                && !name.ends_with(".json")
                && !name.ends_with(".d.ts")
                && name != "index.html"
        });
        found.sort();
        assert_eq!(
            found,
            FILES.iter().map(|(name, _)| *name).collect::<Vec<_>>()
        );
        let bytes: usize = FILES.iter().map(|(_, body)| body.len()).sum();
        assert!(bytes < 375_000, "{bytes} bytes are added to the executable");
    }
}
