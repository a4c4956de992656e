//! `resolve`: prints which instances stand behind a name, and why.

use std::process::ExitCode;
use std::time::Duration;

use causeway_api::documents::resolve::{ConsideredTarget, Resolution};
use causeway_dns::lookup::question::{self, Question};
use causeway_util::percent;

use super::args::printable::cell;
use super::args::{Command, FORMAT, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::client;

pub static COMMAND: Command = Command {
    name: "resolve",
    operands: "NAME",
    rest: Rest::Flags,
    about: "Explain which instances stand behind the name of a service",
    more: "NAME is a service (web) or its DNS name (primary.db.service.dc2.consul). The command \
           prints the rules that apply, each\ndatacenter and instance with the reason why it is \
           left out, the age of the data, and the address that a program on the\nagent's machine \
           gets. It needs operator:read and service:read. Exit code 2 if a program gets no \
           address.",
    flags: &[
        flag(
            "tag",
            "TAG",
            "Require this tag. May be given several times.",
        ),
        flag(
            "subset",
            "NAME",
            "Use this subset of the service-resolver. With *, the entry is ignored.",
        ),
        flag(
            "filter",
            "EXPRESSION",
            "Require this expression, as in /v1/health/service.",
        ),
        flag("passing", "", "Leave out instances with warnings."),
        FORMAT,
    ],
    http: true,
    run,
};

#[derive(Debug, Default, PartialEq, Eq)]
struct Name {
    service: String,
    tag: Option<String>,
    subset: Option<String>,
    datacenter: Option<String>,
}

/// Parses a service's name, or its DNS name with or without one of the agent's domains.
fn parse(name: &str, domains: &[&str]) -> Result<Name, String> {
    let name = name.trim_end_matches('.').to_lowercase();
    let (service, tag, datacenter) = match question::parse_typed(&name, domains) {
        Question::Service { name, tag, dc } => (name, tag, dc),
        Question::Query { .. } => {
            return Err(format!(
                "{name} is a prepared query; /v1/query/NAME/explain and /execute show its result"
            ));
        }
        Question::Missing | Question::Empty { .. } if !name.contains(".service.") => {
            (name.clone(), None, None)
        }
        _ => {
            return Err(format!(
                "{name} is not the name of a service, such as [TAG.]SERVICE.service[.DATACENTER]"
            ));
        }
    };
    if tag.as_ref().is_some_and(|tag| tag.ends_with(".port")) {
        return Err(format!("{name} names a port; resolve the name without it"));
    }

    let subset = tag
        .as_ref()
        .and_then(|tag| tag.strip_suffix(".subset"))
        .map(str::to_owned);
    Ok(Name {
        service,
        tag: tag.filter(|_| subset.is_none()),
        subset,
        datacenter,
    })
}

fn path(name: &Name, input: &Input) -> String {
    let tags = name.tag.iter().chain(input.values("tag"));
    let mut params: Vec<(&str, &str)> = tags.map(|tag| ("tag", tag.as_str())).collect();
    params.extend(
        name.datacenter
            .as_deref()
            .map(|datacenter| ("dc", datacenter)),
    );
    params.extend(
        input
            .value("subset")
            .or(name.subset.as_deref())
            .map(|subset| ("subset", subset)),
    );
    params.extend(input.value("filter").map(|filter| ("filter", filter)));
    params.extend(input.bool("passing").then_some(("passing", "true")));

    let params: Vec<String> = params
        .iter()
        .map(|(key, value)| format!("{key}={}", percent::encode(value, false)))
        .collect();
    let separator = if params.is_empty() { "" } else { "?" };
    format!(
        "/v1/internal/resolve/{}{separator}{}",
        percent::encode(&name.service, true),
        params.join("&")
    )
}

fn run(input: &Input) -> Outcome {
    let [name] = input.operands.as_slice() else {
        return fail("Give one name, such as web or primary.db.service.dc2.consul");
    };
    if let Some(other) = input
        .value("format")
        .filter(|format| !["pretty", "json"].contains(format))
    {
        return fail(&format!("-format must be pretty or json, not {other:?}"));
    }
    client::run(input, "Error resolving the name", |api| {
        // A token that may not read the agent still works with the usual domain.
        let config = match api.get("/v1/agent/self") {
            Err(error) if error.is_denied() => serde_json::Value::Null,
            config => config?,
        };
        let domain = |key: &str| config["DebugConfig"][key].as_str();
        let domains = [
            domain("DNSDomain").unwrap_or("consul"),
            domain("DNSAltDomain").unwrap_or(""),
        ];
        let name = parse(name, &domains)?;
        if name.subset.is_some() && input.value("subset").is_some() {
            return fail("The name has a subset already; leave -subset out");
        }
        if name.datacenter.is_some() && input.value("datacenter").is_some() {
            return fail("The name has a datacenter already; leave -datacenter out");
        }

        let response = api.get(&path(&name, input))?;
        let resolution: Resolution = client::document(&response)?;
        match input.value("format") {
            Some("json") => print_out(&format!("{response:#}\n")),
            _ => print_out(&describe(&resolution)),
        }
        Ok(ExitCode::from(if resolution.error.is_empty() {
            0
        } else {
            2
        }))
    })
}

fn describe(resolution: &Resolution) -> String {
    let mut text = String::new();
    for rule in &resolution.rules {
        text += &format!("{}\n", cell(rule));
    }
    for target in &resolution.targets {
        text += &format!("\n{}", describe_target(target));
    }
    for reason in &resolution.skipped {
        text += &format!("\nSkipped: {}\n", cell(reason));
    }

    let outcome = match resolution.addresses.join(", ") {
        _ if !resolution.error.is_empty() => format!("no address: {}", resolution.error),
        addresses if addresses.is_empty() => {
            "the addresses of instances that the token may not read".to_owned()
        }
        addresses if resolution.is_virtual => {
            format!("{addresses}, which leads through the gateways")
        }
        addresses => addresses,
    };
    text + &format!(
        "\nA program on the agent's machine gets {}\n",
        cell(&outcome)
    )
}

fn describe_target(target: &ConsideredTarget) -> String {
    let mark = if target.chosen { "=>" } else { "  " };
    let subset = if target.subset.is_empty() {
        String::new()
    } else {
        format!(" (subset {})", target.subset)
    };
    let age = match target.age_ms {
        None => String::new(),
        Some(0) => ", current".to_owned(),
        Some(age) => format!(", {} s old", Duration::from_millis(age).as_secs()),
    };
    let head = format!(
        "{mark} {}{subset} in {}{age}: {}",
        target.service, target.datacenter, target.reason
    );
    let mut text = format!("{}\n", cell(&head));

    let mut rows = vec![
        ["Node", "ID", "Address", "Result"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for instance in &target.instances {
        let result = match instance.left_out.as_str() {
            "" => format!("weight {}", instance.weight),
            reason => format!("left out: {reason}"),
        };
        rows.push(vec![
            instance.node.clone(),
            instance.id.clone(),
            instance.address.clone(),
            result,
        ]);
    }
    if !target.instances.is_empty() {
        text.extend(columns(&rows).lines().map(|line| format!("     {line}\n")));
    }
    if target.hidden > 0 {
        text += &format!(
            "     The token may not read the nodes of {} more instances.\n",
            target.hidden
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_names_become_parameters() {
        for (name, expected) in [
            ("Web", "web"),
            ("web.service.consul.", "web"),
            ("consul.service.consul", "consul"),
            ("service", "service"),
            ("a.b.web.service.dc2.dc.consul", "web?tag=a.b&dc=dc2"),
            ("v1.subset.web.service.any", "web?dc=any&subset=v1"),
            ("_web._tcp.service.consul", "web"),
            ("_web._tcp.consul", "web"),
            ("web.service.corp", "web"),
            ("_web._blue.service.dc2.consul", "web?tag=blue&dc=dc2"),
        ] {
            let path = path(
                &parse(name, &["consul.", "corp"]).unwrap(),
                &Input::of(&[], &[]),
            );
            assert_eq!(path, format!("/v1/internal/resolve/{expected}"));
        }
        for name in [
            "n1.node.consul",
            "web.query.consul",
            "web.service.dc2.example.org",
        ] {
            assert!(parse(name, &["consul"]).is_err(), "{name}");
        }
    }
}
