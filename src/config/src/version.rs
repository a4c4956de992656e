//! Versions of Causeway and of the Consul that it is compatible with.

use causeway_util::time;

/// The version of Causeway.
pub const CAUSEWAY: &str = env!("CARGO_PKG_VERSION");
/// The version of Consul whose interfaces Causeway implements.
pub const CONSUL: &str = "1.8.7";

/// Build date (RFC 3339): `SOURCE_DATE_EPOCH`, as for reproducible builds; otherwise a second after
/// the epoch, as Consul writes an unknown date.
pub fn build_date() -> String {
    let seconds = option_env!("SOURCE_DATE_EPOCH")
        .and_then(|text| text.parse::<u64>().ok())
        .unwrap_or(1);
    time::format(seconds.saturating_mul(1_000_000_000))
}
