//! Query templates: replaces `${name.full}`, `${name.prefix}`, `${name.suffix}` and `${match(N)}`
//! in the texts of a query's service.

use causeway_proto::query::{PreparedQuery, ServiceQuery};
use causeway_util::pattern::Budget;
use regex::Regex;

use crate::store::query::is_template;

/// Maximum length of all texts with variables after the replacement, in bytes.
const MAX_RENDERED_BYTES: usize = 64 << 10;

/// Why a template is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TemplateError {
    /// An unknown type.
    #[error("Bad Template.Type '{0}'")]
    Type(String),
    /// An invalid regular expression.
    #[error("Bad Regexp: error parsing regexp: {0}")]
    Regexp(String),
    /// A `${` without `}`.
    #[error("Bad format '{text}' in {place}: parse error: syntax error")]
    Format {
        /// The whole text.
        text: String,
        /// The field.
        place: String,
    },
    /// An unknown variable, or an invalid argument.
    #[error("Bad evaluation for '{text}' in {place}: {reason}")]
    Evaluation {
        /// The whole text.
        text: String,
        /// The field.
        place: String,
        /// What is wrong.
        reason: String,
    },
}

/// Values of the variables.
struct Values<'a> {
    full: &'a str,
    prefix: &'a str,
    suffix: &'a str,
    matches: Vec<&'a str>,
}

fn compile(pattern: &str) -> Result<Option<Regex>, TemplateError> {
    if pattern.is_empty() {
        return Ok(None);
    }
    Budget::default()
        .compile(pattern)
        .map(Some)
        .map_err(|error| {
            let reason = error.to_string();
            TemplateError::Regexp(format!(
                "{}: `{pattern}`",
                reason.trim_start_matches("error: ")
            ))
        })
}

/// Validates a query's template, if it has one.
pub(crate) fn check(query: &PreparedQuery) -> Result<(), TemplateError> {
    let Some(template) = &query.template else {
        return Ok(());
    };
    match template.r#type.as_str() {
        "" => return Ok(()),
        "name_prefix_match" => {}
        other => return Err(TemplateError::Type(other.to_owned())),
    }
    render(query, &query.name).map(|_| ())
}

/// Renders a query for a name. Queries without a template stay unchanged.
pub(crate) fn render(query: &PreparedQuery, name: &str) -> Result<PreparedQuery, TemplateError> {
    let mut query = query.clone();
    if !is_template(&query) {
        return Ok(query);
    }
    let template = query.template.clone().unwrap_or_default();
    let regex = compile(&template.regexp)?;
    let matches = regex
        .as_ref()
        .and_then(|regex| regex.captures(name))
        .map_or_else(Vec::new, |found| {
            found
                .iter()
                .map(|group| group.map_or("", |group| group.as_str()))
                .collect()
        });
    let prefix = query.name.clone();
    let suffix = name.strip_prefix(prefix.as_str()).unwrap_or(name);
    let values = Values {
        full: name,
        prefix: &prefix,
        suffix,
        matches,
    };
    if let Some(service) = &mut query.service {
        fill_service(service, &values)?;
        if let Some(tags) = service.tags.as_mut().filter(|_| template.remove_empty_tags) {
            tags.values.retain(|tag| !tag.is_empty());
        }
    }
    Ok(query)
}

fn fill_service(service: &mut ServiceQuery, values: &Values<'_>) -> Result<(), TemplateError> {
    let mut room = MAX_RENDERED_BYTES;
    let mut put = |text: &mut String, place: &str| -> Result<(), TemplateError> {
        // Most texts have no variables.
        if text.contains("${") {
            *text = fill(text, place, values, room)?;
            room = room.saturating_sub(text.len());
        }
        Ok(())
    };
    put(&mut service.service, "Service.Service")?;
    put(&mut service.near, "Service.Near")?;
    if let Some(failover) = &mut service.failover {
        for (at, dc) in failover
            .datacenters
            .iter_mut()
            .flat_map(|list| &mut list.values)
            .enumerate()
        {
            put(dc, &format!("Service.Failover.Datacenters[{at}]"))?;
        }
        for (at, target) in failover.targets.iter_mut().enumerate() {
            put(
                &mut target.datacenter,
                &format!("Service.Failover.Targets[{at}].Datacenter"),
            )?;
        }
    }

    for (name, list) in [
        ("IgnoreCheckIDs", &mut service.ignore_check_ids),
        ("Tags", &mut service.tags),
    ] {
        for (at, text) in list
            .iter_mut()
            .flat_map(|list| &mut list.values)
            .enumerate()
        {
            put(text, &format!("Service.{name}[{at}]"))?;
        }
    }
    for (name, map) in [
        ("NodeMeta", &mut service.node_meta),
        ("ServiceMeta", &mut service.service_meta),
    ] {
        for (key, text) in map.iter_mut().flat_map(|map| &mut map.values) {
            put(text, &format!("Service.{name}[{key}]"))?;
        }
    }
    Ok(())
}

fn fill(
    text: &str,
    place: &str,
    values: &Values<'_>,
    room: usize,
) -> Result<String, TemplateError> {
    let bad = |reason: String| TemplateError::Evaluation {
        text: text.to_owned(),
        place: place.to_owned(),
        reason,
    };
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once("${") {
        // `$${` is an escaped `${`.
        if let Some(plain) = before.strip_suffix('$') {
            out.push_str(plain);
            out.push_str("${");
            rest = behind;
            continue;
        }

        out.push_str(before);
        let unfinished = || TemplateError::Format {
            text: text.to_owned(),
            place: place.to_owned(),
        };
        let (inner, tail) = behind.split_once('}').ok_or_else(unfinished)?;
        let column = text.len() - behind.len() + 1;
        let name = inner.trim();
        match name {
            "name.full" => out.push_str(values.full),
            "name.prefix" => out.push_str(values.prefix),
            "name.suffix" => out.push_str(values.suffix),
            // We have no segments: agents are in the default one, whose name is empty.
            "agent.segment" => {}
            "" => return Err(unfinished()),
            call => match call
                .strip_prefix("match(")
                .and_then(|number| number.strip_suffix(')'))
            {
                Some(number) => {
                    let number = number.trim().parse::<usize>();
                    let number = number.map_err(|_| {
                        bad(format!("1:{column}: match takes one number from 0 on"))
                    })?;
                    out.push_str(values.matches.get(number).copied().unwrap_or_default());
                }
                None => {
                    return Err(bad(format!(
                        "1:{column}: unknown variable accessed: {call}"
                    )));
                }
            },
        }

        if out.len() > room {
            return Err(bad(format!(
                "the query is longer than {MAX_RENDERED_BYTES} bytes once filled in"
            )));
        }
        rest = tail;
    }
    out.push_str(rest);
    Ok(out)
}
