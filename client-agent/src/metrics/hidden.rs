//! Takes the names that a token may not read out of the labels of metrics.
//!
//! The series stay, with [`HIDDEN`] for the name, and those that no longer differ are added up. So totals
//! remain right, and alerts still fire. Only counters and gauges of amounts have such labels.

use std::collections::BTreeMap;
use std::sync::Arc;

use causeway_proto::access::{Access, Authorizer, HIDDEN, Kind};
use causeway_util::series::{Key, Sample, Value};

/// Whether a token may see the value of a label.
fn is_visible(token: &Authorizer, label: &str, value: &str) -> bool {
    match label {
        _ if value.is_empty() => true,
        "service" => {
            token.service(value, Access::Read)
                && token.reads_service_as_spelt(&value.to_lowercase())
        }
        "node" => token.node(value, Access::Read),
        // The subject of a finding may be any name.
        "subject" => false,
        _ => true,
    }
}

/// The samples as a token may see them, in the order of their keys. `None`: access control is off.
pub(super) fn restrict(samples: &[Sample], token: Option<&Authorizer>) -> Vec<Sample> {
    let reads_all =
        |token: &&Authorizer| token.can_read_all(Kind::Service) && token.can_read_all(Kind::Node);
    let token = token.filter(|token| !reads_all(token));

    let mut visible = BTreeMap::<Arc<Key>, Value>::new();
    for sample in samples {
        let mut key = Arc::clone(&sample.key);
        for (at, (label, value)) in sample.key.labels.iter().enumerate() {
            if token.is_some_and(|token| !is_visible(token, label, value))
                && let Some((_, value)) = Arc::make_mut(&mut key).labels.get_mut(at)
            {
                *value = HIDDEN.into();
            }
        }
        match (visible.get_mut(&key), &sample.value) {
            (Some(Value::Counter(sum)), Value::Counter(more)) => *sum += more,
            (Some(Value::Gauge(sum)), Value::Gauge(more)) => *sum += more,
            _ => _ = visible.insert(key, sample.value.clone()),
        }
    }
    let visible = visible.into_iter();
    visible.map(|(key, value)| Sample { key, value }).collect()
}

#[cfg(test)]
mod tests {
    use causeway_proto::access::{DefaultPolicy, Ruleset};

    use super::*;

    #[test]
    fn series_of_hidden_names_are_added_up_under_one_word() {
        let flows = |label, name, n| Sample::new("flows", &[(label, name)], Value::Counter(n));
        let finding = |name| Sample::new("finding", &[("subject", name)], Value::Gauge(1.0));
        let all = [
            finding(""),
            finding("payroll"),
            flows("node", "vault", 4),
            flows("service", "payroll", 2),
            flows("service", "web", 1),
            flows("service", r#"x",y="z \"#, 3),
        ];
        let expected = [
            finding(""),
            finding(HIDDEN),
            flows("node", HIDDEN, 4),
            flows("service", HIDDEN, 5),
            flows("service", "web", 1),
        ];
        let rules = Ruleset::parse(r#"service "web" { policy = "read" }"#).unwrap();
        let token = Authorizer::new(&rules, DefaultPolicy::Deny);
        assert_eq!(restrict(&all, Some(&token)), expected);
        let token = Authorizer::new(&rules, DefaultPolicy::Allow);
        assert_eq!(restrict(&all, Some(&token)), all);
    }
}
