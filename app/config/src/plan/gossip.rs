//! Settings of LAN gossip: timing, keys, and members to join.

use std::time::Duration;

use causeway_gossip::Timing;
use causeway_util::{base64, redact};

use super::Plan;
use super::address::expand;
use crate::options::{ConfigError, Def, Settings, table as t};

pub(super) fn keys(s: &Settings) -> Result<Vec<Vec<u8>>, ConfigError> {
    let Some(text) = s.optional_string(&t::ENCRYPT) else {
        return Ok(Vec::new());
    };
    let key = base64::decode(text.trim()).map_err(|_| {
        s.error(
            &t::ENCRYPT,
            "is not base64: make a key with `causeway keygen`",
        )
    })?;
    if !matches!(key.len(), 16 | 24 | 32) {
        return Err(s.error(
            &t::ENCRYPT,
            format!(
                "holds {} bytes; a key has 16, 24 or 32: make one with `causeway keygen`",
                key.len()
            ),
        ));
    }
    Ok(vec![key])
}

pub(super) fn timing(s: &Settings) -> Result<Timing, ConfigError> {
    let positive = |def: &Def| -> Result<Duration, ConfigError> {
        let d = s.duration(def);
        if d < Duration::from_millis(1) {
            return Err(s.error(def, "must be at least 1ms"));
        }
        Ok(d)
    };
    let small =
        |def: &Def| Ok::<u32, ConfigError>(u32::try_from(s.integer_in(def, 1..=100)?).unwrap_or(1));

    Ok(Timing {
        gossip_interval: positive(&t::GOSSIP_LAN_GOSSIP_INTERVAL)?,
        gossip_nodes: small(&t::GOSSIP_LAN_GOSSIP_NODES)? as usize,
        probe_interval: positive(&t::GOSSIP_LAN_PROBE_INTERVAL)?,
        probe_timeout: positive(&t::GOSSIP_LAN_PROBE_TIMEOUT)?,
        suspicion_mult: small(&t::GOSSIP_LAN_SUSPICION_MULT)?,
        retransmit_mult: small(&t::GOSSIP_LAN_RETRANSMIT_MULT)?,
        reconnect_timeout: s.duration(&t::RECONNECT_TIMEOUT),
        coordinates: !s.bool(&t::DISABLE_COORDINATES),
        ..Timing::default()
    })
}

fn asks_cloud(entry: &str) -> bool {
    entry
        .split_whitespace()
        .any(|word| word.starts_with("provider="))
}

impl Plan {
    /// If cloud auto-join is the only way to join, returns the setting that replaces it, without secrets.
    pub fn cloud_join_replacement(&self) -> Option<String> {
        let mut entries = [&t::START_JOIN, &t::RETRY_JOIN]
            .into_iter()
            .flat_map(|def| self.settings.list(def));
        let entry = entries.find(|entry| self.join.is_empty() && asks_cloud(entry))?;
        Some(format!(
            "retry_join = [\"exec=discover -q addrs {}\"]",
            redact::setting(&entry)
        ))
    }
}

/// Addresses of members to join, and warnings for skipped ones.
pub(super) fn join(s: &Settings) -> Result<(Vec<String>, Vec<String>), ConfigError> {
    let mut join = Vec::new();
    let mut warnings = Vec::new();
    for def in [&t::START_JOIN, &t::RETRY_JOIN] {
        for text in s.list(def) {
            if let Some(command) = text.strip_prefix("exec=") {
                if command.trim().is_empty() || command.contains(['"', '\'']) {
                    return Err(s.error(
                        def,
                        "needs a program after exec=, and its arguments without quotes: put \
                         anything else into a script",
                    ));
                }
                join.push(text.clone());
                continue;
            }
            if asks_cloud(&text) {
                let e = s.error(
                    def,
                    "asks a cloud provider, which Causeway does not do: name addresses, a DNS \
                     name, or a program that prints addresses (exec=PROGRAM)",
                );
                warnings.push(e.to_string());
                continue;
            }
            let expanded = expand(s, def, &text)?;
            if expanded.contains(',') {
                return Err(s.error(
                    def,
                    format!("holds {text:?}: write each address as a text of its own"),
                ));
            }
            join.extend(expanded.split_whitespace().map(str::to_owned));
        }
    }
    Ok((join, warnings))
}
