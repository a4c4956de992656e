//! Loads configuration files and flags into [`Settings`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use causeway_util::document::Document;
use causeway_util::network::Network;
use causeway_util::{files, hcl, network, text};
use serde_json::Value;

use super::def::{Def, Kind, Support, closest_match};
use super::error::{ConfigError, Mistake};
use super::repeats::{self, Repeats};
use super::table::find;
use super::{table, value};

/// Keys that Consul 1.0 removed, and their successors; empty: none.
const REMOVED_KEYS: [(&str, &str); 14] = [
    ("addresses.rpc", ""),
    ("advertise_addrs", "advertise_addr"),
    ("atlas_acl_token", ""),
    ("atlas_endpoint", ""),
    ("atlas_infrastructure", ""),
    ("atlas_join", ""),
    ("atlas_token", ""),
    ("dogstatsd_addr", "telemetry.dogstatsd_addr"),
    ("dogstatsd_tags", "telemetry.dogstatsd_tags"),
    ("ports.rpc", ""),
    ("statsd_addr", "telemetry.statsd_address"),
    ("statsite_addr", "telemetry.statsite_address"),
    ("statsite_prefix", "telemetry.metrics_prefix"),
    ("telemetry.statsite_prefix", "telemetry.metrics_prefix"),
];

fn unknown_key_hint(key: &str) -> String {
    match REMOVED_KEYS
        .iter()
        .find(|(gone, _)| gone.eq_ignore_ascii_case(key))
    {
        Some((_, "")) => return "remove it: Consul has not had it since 1.0".to_owned(),
        Some((_, now)) => return format!("it is called {now:?} since Consul 1.0"),
        None => {}
    }
    match closest_match(key, table::ALL.iter().map(|def| def.key)) {
        Some(near) => format!("did you mean {near:?}?"),
        None => "remove it (`causeway reference config` lists all keys)".to_owned(),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Json,
    /// HCL 1.
    Hcl,
}

impl Format {
    /// Parses the value of `-config-format`.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "json" => Some(Self::Json),
            "hcl" => Some(Self::Hcl),
            _ => None,
        }
    }

    /// Format by a file's extension, case-insensitive.
    fn of(path: &Path) -> Option<Self> {
        Self::parse(&path.extension()?.to_str()?.to_ascii_lowercase())
    }
}

/// Reads a text file, with the secrets that are in force.
pub fn read_text_file(path: &Path) -> Result<String, ConfigError> {
    let origin = || path.display().to_string();
    let bytes = files::read(path)
        .map_err(|e| ConfigError::new(origin(), format!("cannot be read: {e}")))?;
    let text = text::decode(&bytes).map_err(|e| ConfigError::new(origin(), e.to_string()))?;
    let ledger = causeway_certs::in_force::ledger_of(path)
        .map_err(|e| ConfigError::new(origin(), e.to_string()))?;
    Ok(ledger.apply(text).unwrap_or_else(|| text.to_owned()))
}

/// Placeholder for the directory of the configuration file, so that a directory can be copied
/// anywhere.
pub const CONFIG_DIR: &str = "{{ ConfigDir }}";

/// Parses a file; an empty one has no values.
fn parse(origin: &str, text: &str, hcl: bool) -> Result<Document, ConfigError> {
    if text.trim().is_empty() {
        return Ok(Document {
            value: Value::Object(serde_json::Map::new()),
            ..Document::default()
        });
    }
    if hcl {
        return hcl::parse(text).map_err(|e| ConfigError::new(origin, format!("is not HCL: {e}")));
    }
    Document::from_json(text).map_err(|e| ConfigError::new(origin, format!("is not JSON: {e}")))
}

/// Replaces [`CONFIG_DIR`] by a directory.
fn substitute_config_dir(value: &mut Value, dir: &str) {
    match value {
        Value::String(text) if text.contains(CONFIG_DIR) => *text = text.replace(CONFIG_DIR, dir),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| substitute_config_dir(item, dir)),
        Value::Object(map) => map
            .values_mut()
            .for_each(|item| substitute_config_dir(item, dir)),
        _ => {}
    }
}

/// A value, and the file or flag that set it.
#[derive(Debug, Clone, PartialEq)]
struct SourcedValue {
    value: Value,
    origin: String,
}

/// ACL keys from before Consul 1.4, and their successors.
const LEGACY_ACL_KEYS: [(&Def, &Def); 11] = [
    (&table::LEGACY_ACL_DATACENTER, &table::PRIMARY_DATACENTER),
    (
        &table::LEGACY_ACL_DEFAULT_POLICY,
        &table::ACL_DEFAULT_POLICY,
    ),
    (&table::LEGACY_ACL_DOWN_POLICY, &table::ACL_DOWN_POLICY),
    (&table::LEGACY_ACL_TOKEN, &table::ACL_TOKENS_DEFAULT),
    (&table::LEGACY_ACL_MASTER_TOKEN, &table::ACL_TOKENS_MASTER),
    (&table::LEGACY_ACL_AGENT_TOKEN, &table::ACL_TOKENS_AGENT),
    (
        &table::LEGACY_ACL_AGENT_MASTER_TOKEN,
        &table::ACL_TOKENS_AGENT_MASTER,
    ),
    (
        &table::LEGACY_ACL_REPLICATION_TOKEN,
        &table::ACL_TOKENS_REPLICATION,
    ),
    (&table::LEGACY_ACL_TTL, &table::ACL_TOKEN_TTL),
    (
        &table::LEGACY_ACL_ENABLE_KEY_LIST_POLICY,
        &table::ACL_ENABLE_KEY_LIST_POLICY,
    ),
    (
        &table::LEGACY_ENABLE_ACL_REPLICATION,
        &table::ACL_ENABLE_TOKEN_REPLICATION,
    ),
];

/// Whether a skipped file looks like configuration, unlike certificates, keys and tokens, which are
/// often in the same directory.
fn looks_like_config(name: &str) -> bool {
    let ends = ["cfg", "conf", "hcl", "json", "toml", "yaml", "yml"];
    name.split('.')
        .skip(1)
        .any(|part| ends.iter().any(|end| part.eq_ignore_ascii_case(end)))
}

/// Values from files and flags, checked by type. Defaults come from the table.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    set: BTreeMap<&'static str, SourcedValue>,
    /// Values of raw options (`service`, `checks`, `watches`), in the order of reading.
    raw: Vec<(&'static str, Value, String)>,
    warnings: Vec<String>,
    mistakes: Vec<Mistake>,
}

impl Settings {
    /// Records a mistake. The caller goes on with the meaning that earlier releases gave the input.
    pub fn tolerate(&mut self, mistake: impl Into<Mistake>) {
        let mistake = mistake.into();
        if !self.mistakes.contains(&mistake) {
            self.mistakes.push(mistake);
        }
    }

    /// The mistakes in the order in which they were found.
    pub fn mistakes(&self) -> &[Mistake] {
        &self.mistakes
    }

    /// Fails if there are mistakes, with an error that names all of them.
    pub fn refuse_mistakes(&self) -> Result<(), ConfigError> {
        let mut errors = self.mistakes.iter().map(|mistake| &mistake.error);
        let Some(mut all) = errors.next().cloned() else {
            return Ok(());
        };
        all.what.extend(errors.map(|error| format!("; {error}")));
        Err(all)
    }

    /// Reads a file, or the `.json` and `.hcl` files of a directory in lexical order, without
    /// subdirectories. `format` applies to files without such an extension. Without it, other files
    /// of a directory are skipped, with a warning if they look like configuration.
    pub fn read(&mut self, path: &Path, format: Option<Format>) -> Result<(), ConfigError> {
        let origin = path.display().to_string();
        let meta = std::fs::metadata(path)
            .map_err(|e| ConfigError::new(&origin, format!("cannot be read: {e}")))?;
        if !meta.is_dir() {
            return self.read_file(path, Format::of(path).or(format).unwrap_or(Format::Json));
        }

        let listing = std::fs::read_dir(path)
            .map_err(|e| ConfigError::new(&origin, format!("cannot be listed: {e}")))?;
        let mut files: Vec<PathBuf> = listing
            .filter_map(|entry| entry.ok().map(|e| e.path()))
            .filter(|path| path.is_file())
            .collect();
        files.sort();

        let mut skipped: Vec<String> = Vec::new();
        for file in files {
            // Case-sensitive, as in Consul.
            let named = file
                .extension()
                .and_then(|end| Format::parse(end.to_str()?));
            if let Some(format) = named {
                self.read_file(&file, format)?;
                continue;
            }
            // Certificates and keys are skipped without a warning.
            if let Some(name) = file.file_name().and_then(|name| name.to_str())
                && looks_like_config(name)
            {
                match format {
                    Some(format) => self.read_file(&file, format)?,
                    None => skipped.push(name.to_owned()),
                }
            }
        }

        if !skipped.is_empty() {
            let names = skipped.join(", ");
            self.warn(format!(
                "skipping in {origin}: {names}; extension must be .hcl or .json, or config format must be set"
            ));
        }
        Ok(())
    }

    fn read_file(&mut self, path: &Path, format: Format) -> Result<(), ConfigError> {
        let origin = path.display().to_string();
        let text = read_text_file(path)?;
        let mut file = parse(&origin, &text, format == Format::Hcl)?;
        if text.contains(CONFIG_DIR) {
            let whole = std::path::absolute(path).map_err(|e| {
                ConfigError::new(&origin, format!("{CONFIG_DIR} is not known: {e}"))
            })?;
            let dir = whole.parent().unwrap_or(&whole).display().to_string();
            substitute_config_dir(&mut file.value, dir.trim_end_matches('/'));
        }
        self.read_document(&origin, &file)
    }

    /// Reads a text like a file. It may be empty.
    pub fn read_text(&mut self, origin: &str, text: &str, hcl: bool) -> Result<(), ConfigError> {
        self.read_document(origin, &parse(origin, text, hcl)?)
    }

    fn read_document(&mut self, origin: &str, file: &Document) -> Result<(), ConfigError> {
        let Value::Object(map) = &file.value else {
            return Err(ConfigError::new(origin, "must hold an object { ... }"));
        };
        let mut unknown = Vec::new();
        let mut repeats = Repeats::default();
        self.read_object(origin, "", map, &mut unknown, &mut repeats)?;
        if !unknown.is_empty() {
            return Err(ConfigError::new(origin, unknown.join("; ")));
        }
        for key in file.repeated.iter().chain(&repeats.found) {
            self.tolerate(repeats::mistake(origin, &file.value, key)?);
        }
        Ok(())
    }

    fn read_object<'a>(
        &mut self,
        origin: &str,
        prefix: &str,
        map: &'a serde_json::Map<String, Value>,
        unknown: &mut Vec<String>,
        repeats: &mut Repeats<'a>,
    ) -> Result<(), ConfigError> {
        for (name, v) in map {
            let key = if prefix.is_empty() {
                name.clone()
            } else {
                format!("{prefix}.{name}")
            };
            // Release 0.2.0 accepted any value for `audit`, and its files must still start.
            let is_lenient = key
                .split('.')
                .next()
                .is_some_and(|block| block.eq_ignore_ascii_case("audit"));
            if let Some(def) = find(&key) {
                repeats.option(def, &key, v);
                match self.put(def, v, origin) {
                    Err(error) if is_lenient => self.warn(format!("{error}, so it has no effect")),
                    result => result?,
                }
                continue;
            }
            let inner = format!("{key}.");
            let is_object = table::ALL.iter().any(|d| {
                d.key
                    .get(..inner.len())
                    .is_some_and(|start| start.eq_ignore_ascii_case(&inner))
            });
            match v {
                Value::Null if is_object => {}
                Value::Object(object) if is_object => {
                    self.read_object(origin, &key, object, unknown, repeats)?
                }
                // HCL blocks are parsed as lists.
                Value::Array(items) if is_object && items.iter().all(Value::is_object) => {
                    for object in items.iter().filter_map(Value::as_object) {
                        self.read_object(origin, &key, object, unknown, repeats)?;
                    }
                }
                _ if is_lenient => self.warn(format!(
                    "{origin}: key {key:?} has no effect: only \"audit.path\" enables the audit log"
                )),
                _ if is_object => {
                    return Err(ConfigError::new(
                        origin,
                        format!("key {key:?} must be an object {{ ... }}"),
                    ));
                }
                _ => unknown.push(format!(
                    "invalid config key {key:?}; {}",
                    unknown_key_hint(&key)
                )),
            }
        }
        Ok(())
    }

    fn put(&mut self, def: &'static Def, v: &Value, origin: &str) -> Result<(), ConfigError> {
        if v.is_null() {
            return Ok(());
        }
        let checked = value::check(def.kind, v)
            .map_err(|e| ConfigError::new(origin, format!("key {:?} {e}", def.key)))?;
        self.merge(def, checked, origin);
        Ok(())
    }

    /// Sets an option from a flag.
    pub fn set_flag(&mut self, def: &'static Def, text: &str) -> Result<(), ConfigError> {
        let origin = format!("flag -{}", def.flag.unwrap_or(def.key));
        let checked = value::from_text(def.kind, text)
            .map_err(|e| ConfigError::new(&origin, e.to_string()))?;
        self.merge(def, checked, &origin);
        Ok(())
    }

    fn merge(&mut self, def: &'static Def, value: Value, origin: &str) {
        match def.support {
            Support::Unsupported => {
                self.warn(format!(
                    "{origin}: key {:?} has no effect: {}",
                    def.key, def.doc
                ));
            }
            Support::Used | Support::Reloadable | Support::NoEffect => {}
        }
        if def.kind == Kind::Raw {
            self.raw.push((def.key, value, origin.to_owned()));
            return;
        }
        match (self.set.get_mut(def.key), value) {
            (
                Some(SourcedValue {
                    value: Value::Array(existing),
                    ..
                }),
                Value::Array(more),
            ) => existing.extend(more),
            (
                Some(SourcedValue {
                    value: Value::Object(existing),
                    ..
                }),
                Value::Object(more),
            ) => existing.extend(more),
            (_, value) => {
                self.set.insert(
                    def.key,
                    SourcedValue {
                        value,
                        origin: origin.to_owned(),
                    },
                );
            }
        }
    }

    /// Applies ACL keys from before Consul 1.4 where the new key is not set, as Consul 1.8 does,
    /// with a warning. `acl_datacenter` also enables access control.
    pub fn with_legacy_keys_applied(&self) -> Self {
        let mut new = self.clone();
        for (old, now) in LEGACY_ACL_KEYS {
            let Some(set) = self.set.get(old.key) else {
                continue;
            };
            new.warn(format!(
                "{}: key {:?} is the old spelling of {:?}",
                set.origin, old.key, now.key
            ));
            new.set.entry(now.key).or_insert_with(|| set.clone());
        }
        if let Some(SourcedValue { origin, .. }) = self.set.get(table::LEGACY_ACL_DATACENTER.key) {
            let on = SourcedValue {
                value: Value::Bool(true),
                origin: origin.clone(),
            };
            new.set.entry(table::ACL_ENABLED.key).or_insert(on);
        }
        new
    }

    /// Adds a warning, such as for a key without effect.
    pub fn warn(&mut self, line: String) {
        if !self.warnings.contains(&line) {
            self.warnings.push(line);
        }
    }

    /// Warnings, such as for keys without effect.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Options that differ in `new` and need a restart.
    pub fn changes_needing_restart(&self, new: &Self) -> Vec<&'static Def> {
        let differs = |def: &Def| match def.kind {
            Kind::Raw => !self
                .raw(def)
                .map(|(v, _)| v)
                .eq(new.raw(def).map(|(v, _)| v)),
            _ => self.get(def) != new.get(def),
        };
        let at_start = |def: &&&'static Def| def.support == Support::Used;
        table::ALL
            .iter()
            .filter(at_start)
            .copied()
            .filter(|def| differs(def))
            .collect()
    }

    /// The settings that a reload applies: these, but with the values of `started` for all options
    /// that need a restart.
    pub fn for_reload(&self, started: &Self) -> Self {
        let mut new = self.clone();
        for def in table::ALL.iter().filter(|def| def.support == Support::Used) {
            new.set.remove(def.key);
            new.raw.retain(|(key, ..)| *key != def.key);
            let value = started.set.get(def.key);
            new.set.extend(value.map(|value| (def.key, value.clone())));
            let raw = started.raw.iter().filter(|(key, ..)| *key == def.key);
            new.raw.extend(raw.cloned());
        }
        new
    }

    /// Whether a file or flag sets the option.
    pub fn is_set(&self, def: &Def) -> bool {
        self.set.contains_key(def.key)
    }

    /// An error about an option's value, with its key and origin.
    pub fn error(&self, def: &Def, what: impl std::fmt::Display) -> ConfigError {
        let set = self.set.get(def.key).map(|s| s.origin.as_str());
        let raw = || {
            self.raw
                .iter()
                .find(|(key, ..)| *key == def.key)
                .map(|(.., origin)| origin.as_str())
        };
        let origin = set.or_else(raw).unwrap_or("default");
        ConfigError::new(origin, format!("key {:?} {what}", def.key))
    }

    fn get(&self, def: &Def) -> Value {
        match self.set.get(def.key) {
            Some(set) => set.value.clone(),
            None if def.default.is_empty() => Value::Null,
            None => value::from_text(def.kind, def.default).unwrap_or(Value::Null),
        }
    }

    /// A string; empty if neither set nor defaulted.
    pub fn string(&self, def: &Def) -> String {
        self.get(def).as_str().unwrap_or_default().to_owned()
    }

    /// A string, unless empty.
    pub fn optional_string(&self, def: &Def) -> Option<String> {
        Some(self.string(def)).filter(|t| !t.is_empty())
    }

    /// A string; the default if empty.
    pub fn string_or_default(&self, def: &Def) -> String {
        self.optional_string(def)
            .unwrap_or_else(|| def.default.to_owned())
    }

    /// Of several spellings of an option, the one that is set (for error messages), or the first.
    pub fn first_set<const N: usize>(&self, defs: [&'static Def; N]) -> &'static Def {
        defs.into_iter()
            .find(|def| self.optional_string(def).is_some())
            .unwrap_or(defs[0])
    }

    pub fn bool(&self, def: &Def) -> bool {
        self.get(def).as_bool().unwrap_or(false)
    }

    /// A boolean; `None`: not set.
    pub fn optional_bool(&self, def: &Def) -> Option<bool> {
        self.is_set(def).then(|| self.bool(def))
    }

    pub fn integer(&self, def: &Def) -> i64 {
        self.get(def).as_i64().unwrap_or(0)
    }

    /// An integer within bounds, or an error with the bounds.
    pub fn integer_in(
        &self,
        def: &Def,
        range: std::ops::RangeInclusive<i64>,
    ) -> Result<i64, ConfigError> {
        let n = self.integer(def);
        if range.contains(&n) {
            return Ok(n);
        }
        Err(self.error(
            def,
            format!(
                "is {n}; it must be from {} to {}",
                range.start(),
                range.end()
            ),
        ))
    }

    pub fn duration(&self, def: &Def) -> Duration {
        Duration::from_nanos(self.get(def).as_u64().unwrap_or(0))
    }

    pub fn list(&self, def: &Def) -> Vec<String> {
        match self.get(def) {
            Value::Array(items) => items
                .iter()
                .filter_map(|v| v.as_str().map(str::to_owned))
                .collect(),
            _ => Vec::new(),
        }
    }

    /// A list of networks in CIDR notation.
    pub fn networks(&self, def: &Def) -> Result<Vec<Network>, ConfigError> {
        let read = |text: String| {
            network::parse(&text).ok_or_else(|| {
                self.error(def, format!("holds {text:?}; write networks as 10.0.0.0/8"))
            })
        };
        self.list(def).into_iter().map(read).collect()
    }

    pub fn map(&self, def: &Def) -> BTreeMap<String, String> {
        match self.get(def) {
            Value::Object(map) => map
                .iter()
                .filter_map(|(k, v)| Some((k.clone(), v.as_str()?.to_owned())))
                .collect(),
            _ => BTreeMap::new(),
        }
    }

    /// The values of a raw option, each with its file.
    pub fn raw<'a>(&'a self, def: &'a Def) -> impl Iterator<Item = (&'a Value, &'a str)> + 'a {
        self.raw
            .iter()
            .filter(|(key, ..)| *key == def.key)
            .map(|(_, v, origin)| (v, origin.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_takes_each_option_that_needs_a_restart_from_the_start() {
        let with = |def: &'static Def, value: Option<&str>| {
            let mut settings = Settings::default();
            if let Some(value) = value {
                settings.merge(def, value.into(), "a file");
            }
            settings
        };
        let value = |settings: &Settings, def: &Def| {
            let raw = Vec::from_iter(settings.raw(def).map(|(value, _)| value.clone()));
            (settings.is_set(def), settings.get(def), raw)
        };
        for def in table::ALL {
            for (before, after) in [(None, Some("b")), (Some("a"), Some("b")), (Some("a"), None)] {
                let (started, on_disk) = (with(def, before), with(def, after));
                let is_named = !started.changes_needing_restart(&on_disk).is_empty();
                assert_eq!(is_named, def.support == Support::Used, "{}", def.key);
                let expected = if is_named { &started } else { &on_disk };
                let applied = on_disk.for_reload(&started);
                assert_eq!(value(&applied, def), value(expected, def), "{}", def.key);
            }
        }
    }

    /// Typical contents of users' files, with the results of Consul.
    #[test]
    fn files_as_they_are_saved() {
        let utf16: Vec<u8> = "\u{feff}{}"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for (name, bytes, expected) in [
            (
                "bom.json",
                b"\xef\xbb\xbf{\"datacenter\":\"a\"}".to_vec(),
                Ok("a"),
            ),
            (
                "bom.hcl",
                b"\xef\xbb\xbfdatacenter = \"a\"".to_vec(),
                Ok("a"),
            ),
            ("CONSUL.HCL", b"datacenter = \"a\"".to_vec(), Ok("a")),
            ("no-ending", b"datacenter = \"a\"".to_vec(), Ok("a")),
            (
                "null.json",
                b"{\"datacenter\":\"a\",\"acl\":null,\"ports\":{\"http\":8500.0}}".to_vec(),
                Ok("a"),
            ),
            ("utf16.json", utf16, Err("is UTF-16: save it as UTF-8")),
            (
                "ansi.json",
                b"{\n\"node_meta\":{\"a\":\"caf\xe9\"}}".to_vec(),
                Err("is not UTF-8 in line 2: save it as UTF-8"),
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            let mut settings = Settings::default();
            let read = settings
                .read(&path, Some(Format::Hcl))
                .map(|()| settings.string(&table::DATACENTER));
            assert_eq!(
                read.map_err(|e| e.what),
                expected.map(str::to_owned).map_err(str::to_owned),
                "{name}"
            );
        }
    }

    #[test]
    fn a_huge_file_is_refused_with_its_name_and_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.json");
        let file = std::fs::File::create(&path).unwrap();
        file.set_len(600 << 20).unwrap();
        let reason = "it is larger than the limit of 128 MiB";
        assert_eq!(
            read_text_file(&path).unwrap_err().to_string(),
            format!("{}: cannot be read: {reason}", path.display())
        );
    }

    /// For any location and spelling of the directory.
    #[test]
    fn a_file_can_name_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("a.json"),
            r#"{"data_dir":"{{ ConfigDir }}/data"}"#,
        )
        .unwrap();
        std::fs::write(
            dir.path().join("b.hcl"),
            "watches = [{ args = [\"{{ ConfigDir }}/run\"] }]",
        )
        .unwrap();
        let mut settings = Settings::default();
        settings.read(dir.path(), None).unwrap();
        assert_eq!(
            settings.string(&table::DATA_DIR),
            dir.path().join("data").display().to_string()
        );
        let (watch, _) = settings.raw(&table::WATCHES).next().unwrap();
        assert!(
            watch
                .to_string()
                .contains(&dir.path().join("run").display().to_string()),
            "{watch}"
        );
    }

    #[test]
    fn files_of_a_directory_that_are_passed_over_are_named() {
        let dir = tempfile::tempdir().unwrap();
        for name in [
            "a.json",
            "api.JSON",
            "ca.pem",
            "db.yaml",
            "env",
            "token",
            "web.json.txt",
        ] {
            std::fs::write(dir.path().join(name), "{}").unwrap();
        }
        std::fs::create_dir(dir.path().join("below")).unwrap();
        let mut settings = Settings::default();
        settings.read(dir.path(), None).unwrap();
        let expected = format!(
            "skipping in {}: api.JSON, db.yaml, web.json.txt; extension must be .hcl or .json, or config format must be set",
            dir.path().display()
        );
        assert_eq!(settings.warnings(), [expected]);
    }

    #[test]
    fn every_key_that_is_not_known_is_named() {
        let text = r#"{"ports":{"rpc":8400,"htp":1},"datacenter":"a","statsd_addr":"x:1","zzz":1}"#;
        assert_eq!(
            read(&[("x.json", text)]).unwrap_err().what,
            "invalid config key \"ports.rpc\"; remove it: Consul has not had it since 1.0; \
             invalid config key \"ports.htp\"; did you mean \"ports.http\"?; \
             invalid config key \"statsd_addr\"; it is called \"telemetry.statsd_address\" since Consul 1.0; \
             invalid config key \"zzz\"; remove it (`causeway reference config` lists all keys)"
        );
    }

    #[test]
    fn any_audit_block_is_accepted_with_a_warning_that_names_the_key() {
        for (value, key) in [
            (r#"{"pth":"a"}"#, "audit.pth"),
            (r#"[{"x":{"y":1}}]"#, "audit.x"),
            (r#"{"path":{}}"#, "audit.path"),
            ("true", "audit"),
            ("[1]", "audit"),
        ] {
            let settings = read(&[("x.json", &format!(r#"{{"audit":{value}}}"#))]).unwrap();
            let warning = settings.warnings().concat();
            assert!(
                warning.starts_with(&format!("x.json: key {key:?}"))
                    && warning.contains("has no effect"),
                "{warning}"
            );
        }
        assert!(read(&[("x.json", r#"{"auditing":{}}"#)]).is_err());
    }

    fn read(texts: &[(&str, &str)]) -> Result<Settings, ConfigError> {
        let mut settings = Settings::default();
        for (name, text) in texts {
            settings.read_text(name, text, name.ends_with(".hcl"))?;
        }
        Ok(settings)
    }

    #[test]
    fn later_wins_lists_append_maps_merge() {
        let s = read(&[
            ("a.json", r#"{"datacenter":"dc1","retry_join":["a"],"node_meta":{"x":"1"}}"#),
            ("b.hcl", "datacenter = \"dc2\"\nretry_join = [\"b\"]\nnode_meta { y = \"2\" }\nports { dns = 53 }\nserver = true"),
        ])
        .unwrap();
        assert_eq!(s.string(&table::DATACENTER), "dc2");
        assert_eq!(s.list(&table::RETRY_JOIN), ["a", "b"]);
        assert_eq!(s.map(&table::NODE_META).len(), 2);
        assert_eq!(s.integer(&table::PORTS_DNS), 53);
        assert!(s.bool(&table::SERVER));
        assert_eq!(s.integer(&table::PORTS_HTTP), 8500);
    }

    #[test]
    fn errors_name_file_key_and_mend() {
        let e = read(&[("x.json", r#"{"datacentre":"a"}"#)])
            .unwrap_err()
            .to_string();
        assert_eq!(
            e,
            r#"x.json: invalid config key "datacentre"; did you mean "datacenter"?"#
        );
        let e = read(&[("x.json", r#"{"ports":{"dns":"abc"}}"#)])
            .unwrap_err()
            .to_string();
        assert_eq!(
            e,
            r#"x.json: key "ports.dns" must be a whole number, not "abc""#
        );
        let e = read(&[("x.json", r#"{"ports":3}"#)])
            .unwrap_err()
            .to_string();
        assert_eq!(e, r#"x.json: key "ports" must be an object { ... }"#);
        let e = read(&[("x.json", "{")]).unwrap_err().to_string();
        assert!(e.starts_with("x.json: is not JSON"), "{e}");
        let e = read(&[("x.hcl", "a = = b")]).unwrap_err().to_string();
        assert!(
            e.starts_with("x.hcl: is not HCL") && !e.contains('\n'),
            "{e}"
        );
        assert!(read(&[("empty.json", " \n")]).is_ok());
    }

    #[test]
    fn keys_of_consul_that_have_no_effect_load() {
        for (text, warnings) in [
            (
                r#"{"enable_central_service_config":true,"snapshot_agent":{"log":{"level":"x"}}}"#,
                2,
            ),
            (
                r#"{"acl":{"msp_disable_bootstrap":true},"sync_coordinate_rate_target":64.5}"#,
                1,
            ),
            (
                r#"{"sync_coordinate_interval_min":"15s","check_reap_interval":"30s","ae_interval":"1m","version":"1"}"#,
                3,
            ),
            (
                r#"{"version_prerelease":"","revision":"x","segment_limit":64,"segment_name_limit":64}"#,
                4,
            ),
            (
                r#"{"check_deregister_interval_min":"1m","advertise_reconnect_timeout":"15m"}"#,
                2,
            ),
            (
                r#"{"telemetry":{"retry_failed_connection":true},"reporting":{"license":{"enabled":false}}}"#,
                1,
            ),
            (
                r#"{"locality":{"region":"x"},"default_intention_policy":"allow"}"#,
                1,
            ),
            // No warning for options that have nothing to change.
            (
                r#"{"verify_outgoing":true,"verify_server_hostname":true,"disable_update_check":false,"ports":{"serf_wan":-1}}"#,
                0,
            ),
        ] {
            let s = read(&[("a.json", text)]).unwrap_or_else(|e| panic!("{text}: {e}"));
            assert_eq!(s.warnings().len(), warnings, "{text}: {:?}", s.warnings());
        }
    }

    #[test]
    fn keys_of_current_consul_load_with_a_warning_that_names_them() {
        let timeouts = "the HTTP API has fixed timeouts.";
        for (text, key, reason) in [
            (
                "disable_kv_key_validation = true",
                "disable_kv_key_validation",
                "KV keys that Consul 1.22 rejects are written in any case.",
            ),
            (
                r#"http_config { read_timeout = "15m" }"#,
                "http_config.read_timeout",
                timeouts,
            ),
            (
                r#"http_config { read_header_timeout = "10s" }"#,
                "http_config.read_header_timeout",
                timeouts,
            ),
            (
                r#"http_config { write_timeout = "15m" }"#,
                "http_config.write_timeout",
                timeouts,
            ),
            (
                r#"http_config { idle_timeout = "120s" }"#,
                "http_config.idle_timeout",
                timeouts,
            ),
        ] {
            let settings = read(&[("a.hcl", text)]).unwrap();
            let expected =
                format!("a.hcl: key {key:?} has no effect: Newer than Consul 1.8: {reason}");
            assert_eq!(settings.warnings(), [expected]);
        }
    }

    #[test]
    fn the_case_of_keys_does_not_matter() {
        let s = read(&[(
            "a.json",
            r#"{"Datacenter":"x","Ports":{"DNS":1},"Service":{"Name":"a"}}"#,
        )])
        .unwrap();
        assert_eq!(
            (
                s.string(&table::DATACENTER).as_str(),
                s.integer(&table::PORTS_DNS)
            ),
            ("x", 1)
        );
        assert_eq!(s.raw(&table::SERVICE).count(), 1);
    }

    #[test]
    fn foreign_keys_warn_once() {
        let s = read(&[("a.json", r#"{"connect":{"enabled":true}}"#)]).unwrap();
        assert_eq!(s.warnings().len(), 1, "{:?}", s.warnings());
    }
}
