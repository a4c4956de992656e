//! An agent's report on itself. It travels in a gossip tag, so it needs no token, certificate or server.

use std::collections::BTreeSet;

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
    /// Its files are invalid. The reason is the place of the error.
    Configuration,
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
    /// It cannot listen on the port of a failover's target. The reason is that port.
    Port,
    /// Its connections to a target fail, so its lookups avoid that. The reason is a [`Blocked`].
    Avoiding,
    /// Its lookups lead to a target that its programs cannot reach. The reason is a [`Blocked`].
    Stranded,
    /// It keeps services out of DNS, for mistakes in its files. Like the following ones, this has no
    /// reason, which would name a service to all members.
    Withheld,
    /// Its files have mistakes that do not stop a start.
    Mistake,
    /// A saved registration is damaged, or a saved check may not run.
    Damaged,
    /// A saved registration is not in effect, or has a value without effect.
    Unusable,
    /// Another registration has taken the last check of a service.
    LostCheck,
    /// It has set aside a damaged file whose content it learns again.
    SetAside,
    /// It reaches the members, but their packets do not arrive at its address, which is the reason.
    Unreached,
}

/// A service in another datacenter that an agent's programs do not reach.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocked {
    pub datacenter: String,
    /// Its name.
    pub service: String,
    /// Its port, if the cause is that the agent cannot listen on it.
    pub port: Option<u16>,
}

impl Blocked {
    /// The reason in a report.
    pub fn to_reason(&self) -> String {
        let port = self.port.unwrap_or(0);
        format!("{port} {} {}", self.datacenter, self.service)
    }

    /// Parses the reason in a report.
    pub fn parse(reason: &str) -> Option<Self> {
        let mut parts = reason.splitn(3, ' ');
        Some(Self {
            port: Some(parts.next()?.parse().ok()?).filter(|port| *port > 0),
            datacenter: parts.next()?.to_owned(),
            service: parts.next()?.to_owned(),
        })
    }
}

/// The datacenters in which an agent's programs do not reach further services than its report names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Failing(BTreeSet<String>);

impl Failing {
    /// Stands for all datacenters, if their names do not fit into the tag.
    const ALL: &str = "*";
    const MAX_TAG_BYTES: usize = 24;

    /// The datacenters that a living member names.
    pub fn of(member: &Member) -> impl Iterator<Item = String> {
        let value = if member.is_alive() {
            member.tag(tag::FAILING)
        } else {
            ""
        };
        let names = value.split_terminator(',');
        names.map(str::to_owned)
    }

    /// Whether it names a datacenter.
    pub fn contains(&self, datacenter: &str) -> bool {
        self.0.contains(datacenter) || self.0.contains(Self::ALL)
    }

    /// The value of the tag; empty: there is none.
    pub fn tag(&self) -> String {
        let names = Vec::from_iter(self.0.iter().map(String::as_str)).join(",");
        match names.len() > Self::MAX_TAG_BYTES {
            true => Self::ALL.to_owned(),
            false => names,
        }
    }
}

impl FromIterator<String> for Failing {
    fn from_iter<T: IntoIterator<Item = String>>(names: T) -> Self {
        Self(names.into_iter().collect())
    }
}

impl Outcome {
    fn word(self) -> &'static str {
        match self {
            Self::Unsynced => "unsynced",
            Self::Stale => "stale",
            Self::Configuration => "configuration",
            Self::Certificate => "certificate",
            Self::Disk => "disk",
            Self::Limit => "limit",
            Self::SecondCa => "second-ca",
            Self::Retired => "retired",
            Self::Port => "port",
            Self::Avoiding => "avoiding",
            Self::Stranded => "stranded",
            Self::Withheld => "withheld",
            Self::Mistake => "mistake",
            Self::Damaged => "damaged",
            Self::Unusable => "unusable",
            Self::LostCheck => "lost-check",
            Self::SetAside => "set-aside",
            Self::Unreached => "unreached",
        }
    }

    /// Whether another reason makes it another fault. Otherwise, only the words of an error vary.
    pub fn depends_on_reason(self) -> bool {
        matches!(
            self,
            Self::Stale | Self::Port | Self::Avoiding | Self::Stranded
        )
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
        if !member.is_alive() {
            return None;
        }
        let (word, reason) = member.tag(tag::TROUBLE).split_once(':')?;
        let all = [
            Self::Unsynced,
            Self::Stale,
            Self::Configuration,
            Self::Certificate,
            Self::Disk,
            Self::Limit,
            Self::SecondCa,
            Self::Retired,
            Self::Port,
            Self::Avoiding,
            Self::Stranded,
            Self::Withheld,
            Self::Mistake,
            Self::Damaged,
            Self::Unusable,
            Self::LostCheck,
            Self::SetAside,
            Self::Unreached,
        ];
        let outcome = all.into_iter().find(|outcome| outcome.word() == word)?;
        Some((outcome, reason))
    }

    /// The finding on a node that reports it. `None`: the leader compares such a report with what it
    /// knows of the failover, so that one cause is one finding.
    pub fn finding(self, node: &str, reason: &str) -> Option<Finding> {
        let agent = |severity, summary| Finding::new(Kind::Agent, severity, node, summary);
        let definition =
            |severity, summary| Finding::new(Kind::Definition, severity, node, summary);
        let finding = match self {
            Self::Unsynced => agent(
                Severity::Failure,
                format!("the catalog does not have the state of {node}"),
            )
            .because(reason)
            .costs(
                "Lookups may return its dead instances, and miss its new ones",
                "Its log names the registration or the server that fails. Correct the token, the \
                 certificate or the firewall, and run `systemctl reload causeway` there. If it \
                 has lost the token of its join, `causeway health` there says how it joins again",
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
            Self::Configuration => Finding::new(
                Kind::Configuration,
                Severity::Failure,
                node,
                format!("the configuration of {node} is invalid"),
            )
            .because(reason)
            .costs(
                "It runs with its earlier settings, and would not start again",
                "`causeway reload` there prints the error. Correct the file, and repeat the command",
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
                "Take the files for backups and new machines from `causeway export-config`, and \
                 put them in the place of these",
            ),
            Self::Limit => agent(
                Severity::Warning,
                format!("{node} has reached a limit on lookups"),
            )
            .because(reason)
            .costs(
                "Lookups of further names may fail there",
                "Find the program that looks up so many names. docs/reference/limits.md has \
                 the numbers",
            ),
            Self::Withheld => definition(
                Severity::Failure,
                format!("{node} withholds services, because their definitions are wrong"),
            )
            .costs(
                "Those instances stay out of DNS",
                "`causeway validate` there prints the mistakes. Correct the files, and reload them",
            ),
            Self::Mistake => definition(
                Severity::Warning,
                format!("the files of {node} have a mistake"),
            )
            .costs(
                "A part of them has no effect, reloads fail, and a restart may withhold services",
                "`causeway validate` there prints the mistakes. Correct the files, and reload them",
            ),
            Self::Damaged => definition(
                Severity::Failure,
                format!("{node} could not load a saved service or check"),
            )
            .costs(
                "Its service stays out of DNS",
                "Register it again, or follow \"Saved state\" in docs/operating.md",
            ),
            Self::Unusable => definition(
                Severity::Warning,
                format!("a saved service or check of {node} does not take effect"),
            )
            .costs(
                "Lookups may miss that instance, or give a wrong answer for it",
                "The log of its start names the registration. Correct it, and register it again",
            ),
            Self::LostCheck => definition(
                Severity::Warning,
                format!("a service of {node} has lost its last check to another registration"),
            )
            .costs(
                "That instance stays in DNS when it is down",
                "Its log names the service and the check. Give each check its own ID, and register \
                 the service again",
            ),
            Self::SetAside => Finding::new(
                Kind::Disk,
                Severity::Note,
                node,
                format!("{node} has set a damaged file aside"),
            )
            .costs(
                "It learns the content again, but its disk may be failing",
                "Check the disk, and delete the files that end in .damaged in its data directory",
            ),
            Self::Unreached => agent(
                Severity::Warning,
                format!("the members do not reach {node} at {reason}"),
            )
            .costs(
                "Programs may not reach its services at the address that lookups return",
                "Open its port of gossip, or set advertise_addr there to an address that they \
                 reach, and restart it",
            ),
            Self::Port => taken_port(Severity::Warning, node, reason),
            Self::Avoiding | Self::Stranded => return None,
        };
        Some(Finding {
            node: node.to_owned(),
            ..finding
        })
    }
}

/// The finding on a node that cannot listen on the port of a service in another datacenter.
pub fn taken_port(severity: Severity, node: &str, port: &str) -> Finding {
    let summary = format!("{node} cannot offer port {port} for a failover");
    let finding = Finding::new(Kind::Failover, severity, node, summary)
        .because("the port needs privileges, or belongs to a program on that machine")
        .costs(
            "Programs there do not reach the target of a failover or a drain",
            "Run `causeway reach enable` as root there, and `systemctl enable causeway-reach` to \
             keep it after a boot. For UDP, let that program listen on a single address instead",
        );
    Finding {
        node: node.to_owned(),
        ..finding
    }
}
