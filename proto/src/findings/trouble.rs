//! An agent's report on itself. It travels in a gossip tag, so it needs no token, certificate or server.

use super::Kind;
use crate::member::{Member, tag};
use crate::verdict::{Finding, Severity};

/// An agent stays silent while this many others report the same outcome.
pub const MAX_REPORTERS: usize = 16;
/// The room for a report among the tags of a member.
const MAX_BYTES: usize = 120;

/// An outcome that an agent knows to be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The catalog has not accepted its state.
    Unsynced,
    /// Its views are old. The reason is the name of their datacenter.
    Stale,
    /// Its certificate or its CA expires soon.
    Certificate,
    /// The disk of its data directory is nearly full.
    Disk,
    /// It has reached a limit on lookups.
    Limit,
    /// It trusts more than one CA. The reason has their names.
    SecondCa,
    /// Its files hold retired secrets. The reason has their names.
    Retired,
}

impl Outcome {
    fn word(self) -> &'static str {
        match self {
            Self::Unsynced => "unsynced",
            Self::Stale => "stale",
            Self::Certificate => "certificate",
            Self::Disk => "disk",
            Self::Limit => "limit",
            Self::SecondCa => "second-ca",
            Self::Retired => "retired",
        }
    }

    /// The value of [`tag::TROUBLE`].
    pub fn tag(self, reason: &str) -> String {
        let mut text = format!("{}:{reason}", self.word());
        let fits = (0..=MAX_BYTES).rfind(|at| text.is_char_boundary(*at));
        text.truncate(fits.unwrap_or(0));
        text
    }

    /// The outcome that a living member reports, and its reason.
    pub fn of(member: &Member) -> Option<(Self, &str)> {
        let (word, reason) = member
            .tag(tag::TROUBLE)
            .split_once(':')
            .filter(|_| member.is_alive())?;
        let all = [
            Self::Unsynced,
            Self::Stale,
            Self::Certificate,
            Self::Disk,
            Self::Limit,
            Self::SecondCa,
            Self::Retired,
        ];
        Some((all.into_iter().find(|it| it.word() == word)?, reason))
    }

    /// The finding on a node that reports it.
    pub fn finding(self, node: &str, reason: &str) -> Finding {
        let agent = |severity, summary| Finding::new(Kind::Agent, severity, node, summary);
        let finding = match self {
            Self::Unsynced => agent(
                Severity::Failure,
                format!("the catalog does not have the state of {node}"),
            )
            .because(reason)
            .costs(
                "Lookups may return its dead instances, and miss its new ones",
                "Its log names the registration or the server that fails. Correct the token, the \
                 certificate or the firewall, and run `systemctl reload causeway` there",
            ),
            Self::Stale => agent(
                Severity::Failure,
                format!("{node} answers for {reason} from old data"),
            )
            .rooted_in(reason)
            .costs(
                "Its programs may get dead instances, and miss new ones",
                "Check that it reaches its servers, as its log says, and run `causeway federation \
                 doctor` there",
            ),
            Self::Certificate => {
                Finding::certificate(node, "Every command on that machine prints what to renew")
            }
            Self::Disk => Finding::new(
                Kind::Disk,
                Severity::Warning,
                node,
                format!("the disk of {node} is nearly full"),
            )
            .costs(
                "On a full disk, a server takes no writes, and an agent saves no registrations",
                "Free space on the disk of its data directory",
            ),
            Self::SecondCa => Finding::new(
                Kind::Authority,
                Severity::Warning,
                node,
                format!("{node} trusts more than one CA"),
            )
            .because(reason)
            .costs(
                "Whoever has a certificate of any of them can pose as a member",
                "Finish the rotation with `causeway federation rotate authority`, or remove the \
                 other CA from ca_file",
            ),
            Self::Retired => Finding::new(
                Kind::Retired,
                Severity::Note,
                node,
                format!("{node} ignores retired secrets in its files"),
            )
            .because(reason)
            .costs(
                "With these files and an empty data directory, it may not be accepted",
                "Copy current-config from its data directory over these files, in backups and for \
                 new machines too",
            ),
            Self::Limit => agent(
                Severity::Warning,
                format!("{node} has reached a limit on lookups"),
            )
            .because(reason)
            .costs(
                "Lookups of further names may fail there",
                "Find the program that looks up so many names. \"Limits\" in docs/sizing.md has \
                 the numbers",
            ),
        };
        Finding {
            node: node.to_owned(),
            ..finding
        }
    }
}
