//! Sources of a configuration, kept for reloads.

use causeway_certs::in_force;
use std::path::PathBuf;

use super::{Plan, plan};
use crate::options::{ConfigError, Format, Settings, find_flag, table};

/// Files and flags, in the order given; later ones win.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// Files and directories.
    pub paths: Vec<PathBuf>,
    /// Format of files without a known extension.
    pub format: Option<Format>,
    /// Pieces of HCL (`-hcl`).
    pub inline_hcl: Vec<String>,
    /// Flags of options, with their values.
    pub flags: Vec<(&'static str, String)>,
    /// Accept a configuration without `data_dir`, to validate incomplete files.
    pub partial: bool,
}

impl Sources {
    /// As [`Sources::read`], for the one node that this process runs or checks. From then on, its data
    /// directory decides which secrets are in force.
    pub fn read_as_node(&self) -> Result<Plan, ConfigError> {
        let plan = self.read()?;
        // Whoever checks the files may have no access to the data.
        let is_usable = |directory: &&PathBuf| {
            !self.partial || std::fs::File::open(directory.join(in_force::LEDGER_FILE)).is_ok()
        };
        let Some(directory) = plan.data_dir.as_ref().filter(is_usable) else {
            return Ok(plan);
        };
        in_force::set_data_dir(directory);
        self.read()
    }

    /// Reads all sources, which need not be enough for a plan.
    pub fn settings(&self) -> Result<Settings, ConfigError> {
        let mut settings = Settings::default();
        for path in &self.paths {
            settings.read(path, self.format)?;
        }
        for text in &self.inline_hcl {
            settings.read_text("flag -hcl", text, true)?;
        }
        for (name, value) in &self.flags {
            if let Some(def) = find_flag(name) {
                settings.set_flag(def, value)?;
            }
        }
        Ok(settings)
    }

    /// Reads all sources and creates the plan.
    pub fn read(&self) -> Result<Plan, ConfigError> {
        let mut settings = self.settings()?;
        if self.partial && !settings.is_set(&table::DATA_DIR) {
            settings.warn(
                "key \"data_dir\" is not set: an agent needs it, here or as -data-dir".to_owned(),
            );
            settings.set_flag(&table::DATA_DIR, "elsewhere")?;
        }
        plan(&settings)
    }
}
