//! Flags, help and output of all commands. Flags follow Go's syntax, like Consul's: `-flag value`,
//! `-flag=value`, one dash or two.

pub mod child;
pub mod completion;
mod help;
mod outcome;
mod output;
pub mod printable;
mod unused_flags;

use std::collections::BTreeMap;

use causeway_config::options::reference as options;
use causeway_util::{boolean, duration};

pub use self::help::{beginning, family, help, next_words, overview};
pub use self::outcome::{Failure, Outcome, fail, report};
pub use self::output::{columns, is_terminal, name, names, pretty, print_out, write_out};

pub struct Flag {
    /// Name, without the dash.
    pub name: &'static str,
    /// Placeholder of its value in the help; empty: a boolean.
    pub value: &'static str,
    /// What it does.
    pub doc: &'static str,
    /// Whether it exists only so that a script for Consul gets a clear error.
    pub is_rejected: bool,
}

/// Shorthand for a row of flags.
pub const fn flag(name: &'static str, value: &'static str, doc: &'static str) -> Flag {
    Flag {
        name,
        value,
        doc,
        is_rejected: false,
    }
}

/// A flag of Consul that is parsed and then rejected.
pub const fn rejected_flag(name: &'static str, value: &'static str, doc: &'static str) -> Flag {
    Flag {
        name,
        value,
        doc,
        is_rejected: true,
    }
}

/// For commands that print a table or JSON.
pub const FORMAT: Flag = flag("format", "pretty|json", "Output format. Default: pretty.");

/// For commands that support namespaces in Consul Enterprise. The agent rejects it with Consul's
/// error.
pub const NAMESPACE: Flag = rejected_flag(
    "namespace",
    "name",
    "Rejected; a feature of Consul Enterprise (CONSUL_NAMESPACE).",
);

pub struct Command {
    /// Name, with spaces between its words: `kv get`, `operator raft list-peers`.
    pub name: &'static str,
    /// Operands: `KEY [DATA]`.
    pub operands: &'static str,
    /// The syntax after the first operand.
    pub rest: Rest,
    /// One-line description.
    pub about: &'static str,
    /// Further description for its help; may be empty.
    pub more: &'static str,
    pub flags: &'static [Flag],
    /// Whether it is a client of an agent, with the flags in [`HTTP_FLAGS`].
    pub http: bool,
    /// What it does.
    pub run: fn(&Input) -> Outcome,
}

impl Command {
    /// Names of all flags: its own, the [`HTTP_FLAGS`] that it offers, and the options of `agent`.
    pub fn flag_names(&self) -> Vec<&'static str> {
        let common = if self.http { HTTP_FLAGS } else { &[] };
        let own = self
            .flags
            .iter()
            .chain(common.iter().filter(|f| self.offers(f.name)))
            .map(|f| f.name);
        own.chain(if self.takes_options() {
            options::flags()
        } else {
            Vec::new()
        })
        .collect()
    }

    /// Looks a flag up; the result says whether it is a boolean.
    pub fn find_flag(&self, name: &str) -> Option<(&'static str, bool)> {
        let common = if self.http { HTTP_FLAGS } else { &[] };
        let own = self
            .flags
            .iter()
            .chain(common)
            .find(|f| f.name == name)
            .map(|f| (f.name, f.value.is_empty()));
        own.or_else(|| {
            if self.takes_options() {
                options::flag(name)
            } else {
                None
            }
        })
    }

    /// Whether it has a flag for each configuration option.
    pub fn takes_options(&self) -> bool {
        self.name == "agent"
    }

    /// Rejects invalid durations, including empty ones: an unset shell variable must not mean "no
    /// limit".
    pub fn check_durations(&self, input: &Input) -> Result<(), String> {
        self.flags
            .iter()
            .filter(|flag| flag.value == "duration")
            .try_for_each(|flag| input.duration(flag.name, 0).map(drop))
    }
}

/// Flags of all clients of an agent.
pub static HTTP_FLAGS: &[Flag] = &[
    flag(
        "http-addr",
        "address",
        "Address of the agent: host:port, http://, https:// or unix:// (CONSUL_HTTP_ADDR). A path \
         after the port precedes that of each request. Default: 127.0.0.1:8500.",
    ),
    flag(
        "token",
        "value",
        "ACL token (CONSUL_HTTP_TOKEN). Takes precedence over both variables.",
    ),
    flag(
        "token-file",
        "path",
        "File with the ACL token (CONSUL_HTTP_TOKEN_FILE). Takes precedence over -token.",
    ),
    flag(
        "datacenter",
        "name",
        "Datacenter to query. Default: that of the agent. Commands that concern the agent itself, \
         such as maint, refuse another one.",
    ),
    flag(
        "stale",
        "",
        "Allow stale reads from any server. Commands that the agent answers itself, such as \
         members, refuse it.",
    ),
    flag(
        "ca-file",
        "path",
        "PEM file with the CA certificate that verifies the agent (CONSUL_CACERT). Default: the \
         CAs of the operating system. CONSUL_HTTP_SSL_VERIFY=false disables verification.",
    ),
    flag(
        "ca-path",
        "path",
        "Directory of PEM files with CA certificates (CONSUL_CAPATH).",
    ),
    flag(
        "client-cert",
        "path",
        "Client certificate, PEM (CONSUL_CLIENT_CERT).",
    ),
    flag(
        "client-key",
        "path",
        "Private key of the client certificate, PEM (CONSUL_CLIENT_KEY).",
    ),
    flag(
        "tls-server-name",
        "name",
        "Name to verify in the agent's certificate (CONSUL_TLS_SERVER_NAME). Default: the host.",
    ),
];

/// Syntax after a command's first operand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rest {
    /// Operands and flags.
    Flags,
    /// Arbitrary text: unknown flags are operands, such as negative numbers or PEM keys.
    Data,
    /// A child command with its own flags.
    Child,
    /// Anything, since the command is always rejected.
    Refused,
}

/// Flags and operands of a command line.
#[derive(Default)]
pub struct Input {
    flags: BTreeMap<&'static str, Vec<String>>,
    /// The flags in the given order, with repetitions.
    order: Vec<&'static str>,
    /// Operands, in order.
    pub operands: Vec<String>,
    /// All commands, for those that list them.
    pub commands: &'static [&'static Command],
}

impl Input {
    /// The last value of a flag.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.flags
            .get(name)
            .and_then(|v| v.last())
            .map(String::as_str)
    }

    /// All values of a flag, in order.
    pub fn values(&self, name: &str) -> &[String] {
        self.flags.get(name).map_or(&[], Vec::as_slice)
    }

    /// The values of several flags, in the given order.
    pub fn in_order(&self, names: &[&str]) -> Vec<&str> {
        let mut values: BTreeMap<&str, _> = names
            .iter()
            .map(|name| (*name, self.values(name).iter()))
            .collect();
        self.order
            .iter()
            .filter_map(|name| values.get_mut(name)?.next().map(String::as_str))
            .collect()
    }

    /// A copy with only these flags, and without operands.
    pub fn only(&self, names: &[&'static str]) -> Self {
        let mut copy = Self::default();
        for name in names {
            for value in self.values(name) {
                copy.push(name, value.clone());
            }
        }
        copy
    }

    /// Adds a value of a flag.
    pub fn push(&mut self, name: &'static str, value: String) {
        self.flags.entry(name).or_default().push(value);
        self.order.push(name);
    }

    /// Whether a boolean flag is set. Invalid values were already rejected.
    pub fn bool(&self, name: &str) -> bool {
        self.value(name).and_then(boolean::parse).unwrap_or(false)
    }

    /// An integer; the error is worded like Go's.
    pub fn integer(&self, name: &str, default: i64) -> Result<i64, String> {
        match self.value(name) {
            None => Ok(default),
            Some(text) => text
                .parse()
                .map_err(|_| format!("invalid value {text:?} for flag -{name}: parse error")),
        }
    }

    /// A duration in nanoseconds; the error is worded like Go's.
    pub fn duration(&self, name: &str, default: i64) -> Result<i64, String> {
        match self.value(name) {
            None => Ok(default),
            Some(text) => duration::parse_nanos(text)
                .map_err(|_| format!("invalid value {text:?} for flag -{name}: parse error")),
        }
    }

    /// Builds an input for a test.
    #[cfg(test)]
    pub fn of(flags: &[(&'static str, &str)], operands: &[&str]) -> Self {
        let mut input = Self::default();
        for (name, value) in flags {
            input.push(name, (*value).to_owned());
        }
        input.operands = operands.iter().map(|o| (*o).to_owned()).collect();
        input
    }

    /// All given flags, with their values.
    pub fn all_flags(&self) -> impl Iterator<Item = (&'static str, &[String])> {
        self.flags.iter().map(|(k, v)| (*k, v.as_slice()))
    }
}

/// Error in a command line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UsageError {
    Help,
    Unknown(String),
    NoValue(String),
    NoBoolean { name: &'static str, value: String },
}

pub(super) type FlagLookup<'a> = dyn Fn(&str) -> Option<(&'static str, bool)> + 'a;

/// Parses the arguments after a command's name. `known` looks a flag up, and says whether it is a
/// boolean.
pub(super) fn parse(
    known: &FlagLookup<'_>,
    rest: Rest,
    args: &[String],
) -> Result<Input, UsageError> {
    let mut input = Input::default();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some(body) = arg.strip_prefix('-').filter(|b| !b.is_empty()) else {
            // In Go flags end at the first operand; they are accepted after it, too, since Consul's
            // users put them there.
            input.operands.push(arg.clone());
            if rest == Rest::Child {
                input.operands.extend(args.cloned());
                break;
            }
            continue;
        };
        if arg == "--" {
            input.operands.extend(args.cloned());
            break;
        }

        let body = body.strip_prefix('-').unwrap_or(body);
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        if matches!(name, "h" | "help") {
            return Err(UsageError::Help);
        }

        let Some((name, is_switch)) = known(name) else {
            if rest == Rest::Refused || rest == Rest::Data && !input.operands.is_empty() {
                input.operands.push(arg.clone());
                continue;
            }
            return Err(UsageError::Unknown(name.to_owned()));
        };
        let value = match value {
            Some(value) => value,
            None if is_switch => "true".to_owned(),
            None => args
                .next()
                .cloned()
                .ok_or_else(|| UsageError::NoValue(name.to_owned()))?,
        };
        if is_switch && boolean::parse(&value).is_none() {
            return Err(UsageError::NoBoolean { name, value });
        }
        input.push(name, value);
    }

    Ok(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn go_flags() {
        let known = |name: &str| match name {
            "wan" => Some(("wan", true)),
            "token" => Some(("token", false)),
            _ => None,
        };
        let flags = Rest::Flags;
        let child = Rest::Child;
        let input = parse(&known, flags, &words("-wan --token=a -token b key -- -x"))
            .ok()
            .unwrap();
        assert!(input.bool("wan"));
        assert_eq!(input.values("token"), ["a", "b"]);
        assert_eq!(input.operands, ["key", "-x"]);
        assert!(
            !parse(&known, flags, &words("-wan=false"))
                .ok()
                .unwrap()
                .bool("wan")
        );
        assert_eq!(
            parse(&known, flags, &words("-nope")).err(),
            Some(UsageError::Unknown("nope".into()))
        );
        assert_eq!(
            parse(&known, flags, &words("-token")).err(),
            Some(UsageError::NoValue("token".into()))
        );
        assert_eq!(
            parse(&known, flags, &words("--help")).err(),
            Some(UsageError::Help)
        );
        assert_eq!(
            parse(&known, flags, &words("a -")).ok().unwrap().operands,
            ["a", "-"]
        );
        let input = parse(&known, child, &words("-wan grep -token -- x"))
            .ok()
            .unwrap();
        assert!(input.bool("wan"));
        assert_eq!(
            input.operands,
            ["grep", "-token", "--", "x"],
            "what follows a child command is the child's"
        );
        let input = parse(&known, child, &words("-token t -- -x")).ok().unwrap();
        assert_eq!((input.value("token"), input.operands.len()), (Some("t"), 1));
        for value in ["yes", "on", "TrUe", ""] {
            let refused = parse(&known, flags, &[format!("-wan={value}")]).err();
            assert_eq!(
                refused,
                Some(UsageError::NoBoolean {
                    name: "wan",
                    value: value.into()
                })
            );
        }
    }

    #[test]
    fn data_may_begin_with_a_dash() {
        let known = |name: &str| (name == "cas").then_some(("cas", true));
        for value in ["-5", "-----BEGIN PRIVATE KEY-----\nMIIE=\n", "--x=y", "-"] {
            let input = parse(
                &known,
                Rest::Data,
                &["-cas".into(), "key".into(), value.into()],
            )
            .ok()
            .unwrap();
            assert_eq!(input.operands, ["key", value]);
        }
        let input = parse(&known, Rest::Data, &words("key value -cas"))
            .ok()
            .unwrap();
        assert!(
            input.bool("cas") && input.operands == ["key", "value"],
            "its own flags may come last"
        );
        assert_eq!(
            parse(&known, Rest::Data, &words("-5 key")).err(),
            Some(UsageError::Unknown("5".into()))
        );
        assert_eq!(
            beginning("-----BEGIN PRIVATE KEY-----\nMIIE"),
            "-----BEGIN PRIVATE KEY-----…"
        );
        assert_eq!(beginning("detialed"), "detialed");
    }

    #[test]
    fn flags_keep_their_order() {
        let input = Input::of(&[("a", "1"), ("b", "2"), ("c", "3"), ("a", "4")], &[]);
        assert_eq!(input.in_order(&["a", "b"]), ["1", "2", "4"]);
        assert_eq!(input.in_order(&["b", "d"]), ["2"]);
    }
}
