//! Refuses flags that a command would parse and then not honour.

use super::{Command, Input};

/// Commands that concern the agent that they ask: they honour neither `-datacenter` nor `-stale`.
const OF_THE_AGENT: &[&str] = &[
    "debug",
    "federation doctor",
    "federation gateway",
    "federation list",
    "federation lock-out",
    "federation remove",
    "federation status",
    "federation why",
    "force-leave",
    "info",
    "join",
    "kubernetes ready",
    "kubernetes sync",
    "leave",
    "maint",
    "members",
    "monitor",
    "move abort",
    "move finish",
    "move start",
    "move status",
    "operator jobs",
    "reach list",
    "reload",
];

/// Commands that have both flags in Consul, or read from servers, and cannot act on another
/// datacenter.
const OF_THE_DATACENTER: &[&str] = &[
    "acl set-agent-token",
    "acl translate-rules",
    "catalog datacenters",
    "peering list",
    "peering read",
    "services deregister",
    "services register",
];

/// A command, one of its flags, and the switches of which that flag needs one.
const DEPENDENT: &[(&str, &str, &[&str])] = &[
    ("config write", "modify-index", &["cas"]),
    ("kv delete", "modify-index", &["cas"]),
    ("kv get", "separator", &["keys"]),
    ("kv put", "modify-index", &["cas"]),
    ("kv put", "session", &["acquire", "release"]),
];

/// A flag that would have no effect.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnusedFlag {
    /// `-datacenter` names another datacenter than the command would act on.
    #[error(
        "`causeway {command}` does not support -datacenter {name}: it concerns the agent that it \
         asks. Remove the flag, and select an agent of {name} with -http-addr"
    )]
    Datacenter { command: &'static str, name: String },
    /// `-stale` for a command that reads from no server.
    #[error(
        "`causeway {0}` does not support -stale: the agent answers it, not a server. Remove the \
         flag"
    )]
    Stale(&'static str),
    /// A flag without the switch that uses it.
    #[error("-{0} has no effect without -{1}: add that flag, or remove -{0}")]
    Alone(&'static str, String),
    /// `-segment` names a network segment.
    #[error(
        "-segment is not supported: network segments are a feature of Consul Enterprise. Remove \
         the flag"
    )]
    Segment,
}

impl Command {
    /// Whether its help and completion offer this one of the [`super::HTTP_FLAGS`].
    pub fn offers(&self, flag: &str) -> bool {
        !matches!(flag, "datacenter" | "stale") || !OF_THE_AGENT.contains(&self.name)
    }

    /// Refuses flags that would have no effect. `-datacenter` is accepted wherever it names the
    /// agent's own datacenter, which `own_datacenter` looks up.
    pub fn check_unused_flags(
        &self,
        input: &Input,
        own_datacenter: impl FnOnce() -> Option<String>,
    ) -> Result<(), UnusedFlag> {
        let value = |flag: &str| input.value(flag).filter(|value| !value.is_empty());
        if input.bool("stale") && !self.offers("stale") {
            return Err(UnusedFlag::Stale(self.name));
        }
        if self.name == "members" && value("segment").is_some_and(|segment| segment != "_all") {
            return Err(UnusedFlag::Segment);
        }
        for &(_, flag, switches) in DEPENDENT
            .iter()
            .filter(|(command, ..)| *command == self.name)
        {
            if value(flag).is_some_and(|value| value != "0")
                && !switches.iter().any(|switch| input.bool(switch))
            {
                return Err(UnusedFlag::Alone(flag, switches.join(" or -")));
            }
        }

        let is_local = !self.offers("datacenter")
            || OF_THE_DATACENTER.contains(&self.name)
            || self.name == "rtt" && input.bool("wan")
            || self.name == "watch" && value("type") == Some("event");
        match value("datacenter").filter(|_| is_local) {
            Some(name) if !own_datacenter().is_some_and(|own| own.eq_ignore_ascii_case(name)) => {
                Err(UnusedFlag::Datacenter {
                    command: self.name,
                    name: name.to_owned(),
                })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::COMMANDS;

    fn command(name: &str) -> &'static Command {
        COMMANDS
            .iter()
            .find(|command| command.name == name)
            .unwrap_or_else(|| panic!("no command {name}"))
    }

    #[test]
    fn the_tables_name_commands_and_flags_that_exist() {
        for name in OF_THE_AGENT.iter().chain(OF_THE_DATACENTER) {
            assert!(command(name).http, "{name}");
        }
        for (name, flag, switches) in DEPENDENT {
            assert!(
                switches
                    .iter()
                    .chain([flag])
                    .all(|flag| command(name).find_flag(flag).is_some()),
                "{name}"
            );
        }
    }

    #[test]
    fn flags_without_effect_are_refused() {
        type Flags = &'static [(&'static str, &'static str)];
        let cases: &[(&str, Flags, bool)] = &[
            ("maint", &[("datacenter", "dc2")], false),
            ("maint", &[("datacenter", "DC1")], true),
            ("maint", &[("stale", "true")], false),
            ("services register", &[("datacenter", "dc2")], false),
            ("catalog datacenters", &[("stale", "true")], true),
            ("kv put", &[("datacenter", "dc2")], true),
            ("kv put", &[("modify-index", "7")], false),
            ("kv put", &[("modify-index", "7"), ("cas", "true")], true),
            ("watch", &[("datacenter", "dc2"), ("type", "key")], true),
            ("watch", &[("datacenter", "dc2"), ("type", "event")], false),
            ("members", &[("segment", "alpha")], false),
        ];
        for (name, flags, accepted) in cases {
            let checked =
                command(name).check_unused_flags(&Input::of(flags, &[]), || Some("dc1".to_owned()));
            assert_eq!(checked.is_ok(), *accepted, "{name} {flags:?}: {checked:?}");
        }
        assert!(
            command("leave")
                .check_unused_flags(&Input::of(&[("datacenter", "dc1")], &[]), || None)
                .is_err()
        );
    }
}
