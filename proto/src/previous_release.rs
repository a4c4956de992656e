//! The values that nodes of release 0.7.0 need during a rolling upgrade.
//!
//! The next release can delete this module, and each use of it.

use http::HeaderName;

use crate::federation::{GossipFrame, Notice};
use crate::findings::Kind;
use crate::verdict::{Finding, Severity};

/// The release of the gateway that sent a greeting. Release 0.7.0 names none, and neither do
/// earlier ones.
pub fn of_greeting(greeting: &GossipFrame) -> &str {
    if greeting.release.is_empty() {
        return "0.7.0 or earlier";
    }
    &greeting.release
}

/// The error for a node or datacenter whose answer shows that it is older than 0.7.0.
pub fn too_old(who: &str) -> String {
    format!("{who} runs a release before 0.7.0; upgrade it to 0.7.0 first")
}

/// The value of `ExportsReply.honours_selectors`. Without it, an agent of 0.7.0 refuses connections
/// to a tag, filter or subset of this datacenter.
pub const HONOURS_SELECTORS: bool = true;

/// A header of a request for a promotion. Without it, a server of 0.7.0 turns a refusal into an
/// error, which cannot list all differences.
pub const READS_REFUSALS: &str = "x-causeway-reads-refusals";

/// The revision in a link's probes. Without it, a gateway of 0.7.0 sends its whole directory each
/// time that the digests differ.
pub const PROBE_REVISION: u32 = 1;

/// The value of `GatewayRecord.takes_derived`. Without it, a gateway of 0.7.0 warns that this
/// datacenter is too old, and may send it the secrets of tokens.
pub const TAKES_DERIVED: bool = true;

/// The file in a gateway's data directory in which 0.7.0 lists the datacenters of 0.1.0. If it is
/// missing after a rollback, 0.7.0 takes every saved datacenter for one, and sends it the secrets of
/// tokens. An empty file lists none.
pub const RELEASES_FILE: &str = "federation/releases";

/// An empty file among a server's Raft snapshots. Release 0.7.0 deletes it at its start, like every
/// file there with this extension, so its absence shows that a rollback may have taken place.
pub const NO_ROLLBACK_FILE: &str = "no-rollback.tmp";

/// A server of 0.7.0 sends the secrets of tokens in answer to a call with this header. It trusts
/// the gateways of its datacenter to remove the header from the calls of others.
pub const GETS_SECRETS: HeaderName = HeaderName::from_static("causeway-gets-secrets");

/// Whether a notice may have been signed by 0.7.0, which signs the whole notice only if that has a
/// time. When it signs one of ours anew, it leaves our outdated second signature in place. Such
/// notices are also stored, so they need a new signature before this function can go.
pub fn may_be_signed_in_part(notice: &Notice) -> bool {
    notice.issued_after == 0 && notice.issued_after_before == 0
}

/// The note by which a leader says that its findings on failovers are complete. Commands of 0.7.0
/// look for it, and leaders of 0.7.0 send it in place of an outlook.
pub fn end_of_failovers(datacenter: &str) -> Finding {
    let summary = format!("the failovers of {datacenter} are known");
    Finding::new(Kind::Failover, Severity::Note, datacenter, summary)
}

/// Whether a finding is that note.
pub fn is_end_of_failovers(finding: &Finding, datacenter: &str) -> bool {
    *finding == end_of_failovers(datacenter).since(finding.since_ms)
}
