//! The files of `client-agent/ui`, embedded in the executable.

/// The page, which loads the other files.
pub(super) const PAGE: &str = include_str!("../../../ui/index.html");

/// All other files, by path, as `build.rs` has prepared them.
pub(super) const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/ui.rs"));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_are_small_and_none_is_for_developers() {
        let has = |wanted: &str| FILES.iter().any(|(name, _)| *name == wanted);
        for name in ["main.js", "pages/now.js", "style.css", "vendor/LICENSE-htm"] {
            assert!(has(name), "{name}");
        }
        for name in ["types.d.ts", "jsconfig.json", "tests/hub.test.js"] {
            assert!(!has(name), "{name}");
        }
        let bytes: usize = FILES.iter().map(|(_, body)| body.len()).sum();
        assert!(bytes < 300_000, "{bytes} bytes are added to the executable");
    }
}
