//! Compares what the servers have said about their files. Pure.

use std::collections::BTreeMap;

use causeway_proto::status::{FilesReply, PendingChange, SharingPolicy};

/// What is known of one server.
pub(super) struct Answer {
    pub(super) server: String,
    pub(super) is_voter: bool,
    /// Whether gossip has it as alive.
    pub(super) is_alive: bool,
    /// `None`: it has not answered.
    pub(super) files: Option<FilesReply>,
}

impl Answer {
    fn has(&self, digest: &[u8]) -> bool {
        self.files
            .as_ref()
            .is_some_and(|files| files.digest == digest)
    }
}

/// The answers of all servers of the Raft configuration.
pub(super) struct Survey(pub(super) Vec<Answer>);

impl Survey {
    fn voters(&self) -> impl Iterator<Item = &Answer> {
        self.0.iter().filter(|answer| answer.is_voter)
    }

    /// One missed answer is no evidence that a server is down, so gossip must say so too.
    fn live_voters(&self) -> impl Iterator<Item = &Answer> {
        self.voters()
            .filter(|voter| voter.is_alive || voter.files.is_some())
    }

    /// Whether all live voters have answered. They must also be a majority, because a server that
    /// has just started knows none of the others from gossip.
    fn is_complete(&self) -> bool {
        let voters = self.voters().count();
        2 * self.live_voters().count() > voters
            && self.live_voters().all(|voter| voter.files.is_some())
    }

    /// The live voters that are not known to have these files.
    pub(super) fn awaited_by(&self, digest: &[u8]) -> Vec<String> {
        let others = self.live_voters().filter(|voter| !voter.has(digest));
        let mut names = Vec::from_iter(others.map(|voter| voter.server.clone()));
        names.sort();
        names
    }

    /// Whether these files may replace the stored policy.
    pub(super) fn is_agreed(&self, digest: &[u8]) -> bool {
        self.is_complete() && self.awaited_by(digest).is_empty()
    }

    /// The policy for a datacenter that has none stored, or only one from before a rollback.
    ///
    /// If the files differ, waiting would leave each server with its own. The usual cause is a
    /// forgotten file, so files that have a kind of block win over those that lack it. After that,
    /// the number of servers decides.
    pub(super) fn first_policy(&self, expects_others: bool) -> Option<&SharingPolicy> {
        // A restored server leads alone at first, and may be the one with the forgotten file.
        let is_early = expects_others && self.voters().count() < 2;
        if is_early || !self.is_complete() {
            return None;
        }
        let mut candidates = Vec::new();
        for files in self.live_voters().filter_map(|voter| voter.files.as_ref()) {
            let policy = files.policy.as_ref()?;
            let limits_requests = !policy.open;
            let has_imports = policy.imports.is_some();
            let has_exports = !policy.rules.is_empty();
            let servers = self.live_voters().filter(|voter| voter.has(&files.digest));
            let rank = (limits_requests, has_imports, has_exports, servers.count());
            candidates.push((rank, policy));
        }
        let (_, policy) = candidates.into_iter().max_by_key(|(rank, _)| *rank)?;
        Some(policy)
    }

    /// The files that differ from those with this digest.
    pub(super) fn pending(&self, applied: &[u8]) -> Vec<PendingChange> {
        let mut by_digest = BTreeMap::<&[u8], PendingChange>::new();
        for answer in self.0.iter().filter(|answer| !answer.has(applied)) {
            let Some(files) = &answer.files else { continue };
            let change = by_digest.entry(&files.digest).or_default();
            change.servers.push(answer.server.clone());
            if files.is_narrowed {
                change.narrowed.push(answer.server.clone());
            }
        }
        let mut changes = Vec::new();
        for (digest, mut change) in by_digest {
            change.awaited = self.awaited_by(digest);
            change.servers.sort();
            change.narrowed.sort();
            changes.push(change);
        }
        changes.sort_by(|one, other| one.servers.cmp(&other.servers));
        changes
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::status::ExportRule;

    use super::*;

    /// Each word is a voter. A letter names its files, of which `o` has no blocks, `c` has one for
    /// connections, and all others limit requests. `?` is alive but silent, and `-` is down.
    fn survey(voters: &str) -> Survey {
        let mut answers = Vec::new();
        for (word, number) in voters.split(' ').zip(1..) {
            let rule = ExportRule {
                datacenter: word.to_owned(),
                ..ExportRule::default()
            };
            let files = FilesReply {
                digest: word.into(),
                policy: Some(SharingPolicy {
                    open: word == "o" || word == "c",
                    rules: Vec::from_iter((word != "o").then_some(rule)),
                    imports: None,
                }),
                is_narrowed: word == "n",
            };
            answers.push(Answer {
                server: format!("s{number}"),
                is_voter: true,
                is_alive: word != "-",
                files: (word != "-" && word != "?").then_some(files),
            });
        }
        Survey(answers)
    }

    #[test]
    fn files_apply_once_all_live_voters_have_them() {
        for (voters, expected) in [
            ("a", true),
            ("a a a", true),
            ("a a -", true),
            ("a a b", false),
            ("a a ?", false),
            ("a - -", false),
        ] {
            assert_eq!(survey(voters).is_agreed(b"a"), expected, "{voters}");
        }

        let mut with_newcomer = survey("a a b");
        with_newcomer.0[2].is_voter = false;
        assert!(with_newcomer.is_agreed(b"a"));
        let mut unknown_to_gossip = survey("a a b");
        unknown_to_gossip.0[2].is_alive = false;
        assert!(!unknown_to_gossip.is_agreed(b"a"));
    }

    #[test]
    fn a_forgotten_file_never_decides_the_first_policy() {
        for (voters, expected) in [
            ("o o o", Some("")),
            ("o a o", Some("a")),
            ("c c a", Some("a")),
            ("o c o", Some("c")),
            ("b a a", Some("a")),
            ("a a b", Some("a")),
            ("o o ?", None),
            ("o", None),
        ] {
            let survey = survey(voters);
            let chosen = survey
                .first_policy(true)
                .map(|policy| match policy.rules.first() {
                    Some(rule) => rule.datacenter.as_str(),
                    None => "",
                });
            assert_eq!(chosen, expected, "{voters}");
        }
        assert!(survey("o").first_policy(false).is_some());
    }

    #[test]
    fn a_pending_change_names_its_servers_and_those_that_it_waits_for() {
        let names = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
        let expected = PendingChange {
            servers: names("s1 s3"),
            awaited: names("s2 s4"),
            narrowed: names("s1 s3"),
        };
        assert_eq!(survey("n a n ? -").pending(b"a"), [expected]);
        assert_eq!(survey("a ? -").pending(b"a"), []);
    }
}
