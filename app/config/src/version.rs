//! Versions of Causeway and of the Consul that it is compatible with.

use causeway_util::time;

/// The version of Causeway. It ends in `+dev` unless `.ci/release` built it from a tag, so that
/// operators can tell a build of a later commit from the release.
pub const CAUSEWAY: &str = match option_env!("CAUSEWAY_RELEASE") {
    Some(_) => env!("CARGO_PKG_VERSION"),
    None => concat!(env!("CARGO_PKG_VERSION"), "+dev"),
};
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
