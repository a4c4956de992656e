//! Filters of events: regular expressions for node names, service IDs and tags.

use regex::{Regex, RegexBuilder};

use super::Event;

/// Maximum size of a compiled expression in bytes, since other machines send them.
const MAX_COMPILED_BYTES: usize = 1 << 20;

/// Why filters are invalid, in Consul's wording.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// A tag filter needs a service filter.
    #[error("Cannot provide tag filter without service filter")]
    TagWithoutService,
    /// Invalid regular expression.
    #[error("Invalid {which} filter: error parsing regexp: {reason}")]
    Invalid {
        /// `node`, `service` or `tag`.
        which: &'static str,
        /// The error.
        reason: String,
    },
}

/// The compiled filters of an event.
#[derive(Debug)]
pub struct Filters {
    node: Option<Regex>,
    service: Option<Regex>,
    tag: Option<Regex>,
}

/// Describes the error of an expression, in Go's wording for common mistakes.
fn explain(pattern: &str, error: &regex::Error) -> String {
    if let regex::Error::CompiledTooBig(_) = error {
        return format!("expression too large: `{pattern}`");
    }
    let text = error.to_string();
    let reason = text
        .lines()
        .last()
        .unwrap_or_default()
        .trim()
        .trim_start_matches("error: ");
    let from = |starts: &[char]| {
        pattern
            .find(starts)
            .and_then(|at| pattern.get(at..))
            .unwrap_or(pattern)
    };
    match reason {
        "unclosed group" => format!("missing closing ): `{pattern}`"),
        "unopened group" => format!("unexpected ): `{pattern}`"),
        "unclosed character class" => format!("missing closing ]: `{}`", from(&['['])),
        "repetition operator missing expression" => {
            let operator: String = from(&['*', '+', '?', '{']).chars().take(1).collect();
            format!("missing argument to repetition operator: `{operator}`")
        }
        other => format!("{other}: `{pattern}`"),
    }
}

fn compile(which: &'static str, pattern: &str) -> Result<Option<Regex>, FilterError> {
    if pattern.is_empty() {
        return Ok(None);
    }
    let built = RegexBuilder::new(pattern)
        .size_limit(MAX_COMPILED_BYTES)
        .dfa_size_limit(MAX_COMPILED_BYTES)
        .build();
    built.map(Some).map_err(|error| FilterError::Invalid {
        which,
        reason: explain(pattern, &error),
    })
}

impl Filters {
    /// Compiles the filters of an event.
    pub fn of(event: &Event) -> Result<Self, FilterError> {
        if !event.tag_filter.is_empty() && event.service_filter.is_empty() {
            return Err(FilterError::TagWithoutService);
        }
        Ok(Self {
            node: compile("node", &event.node_filter)?,
            service: compile("service", &event.service_filter)?,
            tag: compile("tag", &event.tag_filter)?,
        })
    }

    /// Whether the filters match a node and its services (ID and tags of each).
    pub fn take<'a>(
        &self,
        node: &str,
        services: impl IntoIterator<Item = (&'a str, &'a [String])>,
    ) -> bool {
        if self
            .node
            .as_ref()
            .is_some_and(|node_filter| !node_filter.is_match(node))
        {
            return false;
        }
        let Some(service) = &self.service else {
            return true;
        };
        services
            .into_iter()
            .filter(|(id, _)| service.is_match(id))
            .any(|(_, tags)| match &self.tag {
                Some(tag) => tags.iter().any(|t| tag.is_match(t)),
                None => true,
            })
    }
}
