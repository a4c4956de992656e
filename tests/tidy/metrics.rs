//! The catalog of metrics, the code, the alert rules and the dashboard name the same metrics.

use std::collections::BTreeSet;
use std::fs;

use regex::Regex;

use crate::sources::{root, whole_product};

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn catalog() -> BTreeSet<String> {
    let text = read("client-agent/src/metrics/catalog.tsv");
    let name = |line: &str| match line.split('\t').collect::<Vec<_>>()[..] {
        [name, "counter" | "gauge" | "summary", _, help] if help.ends_with('.') => name.to_owned(),
        _ => panic!("expected a name, a type, labels and a sentence: {line}"),
    };
    text.lines().map(name).collect()
}

#[test]
fn the_catalog_lists_exactly_the_metrics_of_the_code() {
    let recorded =
        Regex::new(r#"(?:counter!|gauge!|histogram!|Series::new|Counts::new)\(\s*"(\w+)""#)
            .unwrap();
    let catalog = catalog();
    let sources = whole_product();
    for (path, text) in &sources {
        let product = text.split("#[cfg(test)]\nmod tests").next().unwrap();
        for found in recorded.captures_iter(product) {
            let name = &found[1];
            assert!(
                catalog.contains(name),
                "{} records {name}, which catalog.tsv lacks",
                path.display()
            );
        }
    }
    for name in catalog {
        let quoted = format!("\"{name}\"");
        assert!(
            sources.iter().any(|(_, text)| text.contains(&quoted)),
            "no code records {name}"
        );
    }
}

#[test]
fn alerts_and_the_dashboard_use_metrics_that_exist() {
    let metric = Regex::new(r"(?:causeway|consul)_\w+").unwrap();
    let catalog = catalog();
    for path in [
        "docs/monitoring/alerts.yml",
        "docs/monitoring/dashboard.json",
    ] {
        let text = read(path);
        let names: Vec<&str> = metric.find_iter(&text).map(|name| name.as_str()).collect();
        assert!(names.len() >= 10, "{path} names only {names:?}");
        for name in names {
            assert!(
                catalog.contains(name),
                "{path} names the unknown metric {name}"
            );
        }
    }
}
