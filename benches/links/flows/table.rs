//! The table that the benchmark prints.

use std::collections::BTreeMap;

use super::Route;
use crate::reads::percentile;

/// The number of a target in the printed table, and the goal.
#[derive(Clone, Copy)]
pub(super) struct Goal(pub(super) u8, pub(super) &'static str);

/// A measurement, with the values for each path.
struct Row {
    name: String,
    goal: Goal,
    values: BTreeMap<&'static str, Vec<f64>>,
}

/// All measurements.
#[derive(Default)]
pub(super) struct Table(Vec<Row>);

impl Table {
    pub(super) fn add(&mut self, goal: Goal, name: &str, route: &Route, value: f64) {
        println!("  {:<10} {:>2} {name:<64} {value:>9.2}", route.name, goal.0);
        let at = self
            .0
            .iter()
            .position(|row| row.name == name)
            .unwrap_or_else(|| {
                self.0.push(Row {
                    name: name.to_owned(),
                    goal,
                    values: BTreeMap::new(),
                });
                self.0.len() - 1
            });
        self.0[at].values.entry(route.name).or_default().push(value);
    }

    /// Prints the medians, sorted by target number.
    pub(super) fn print(&mut self, routes: &[&str]) {
        println!(
            "\n| target | figure | {} | goal |\n|{}",
            routes.join(" | "),
            "---|".repeat(routes.len() + 3)
        );
        self.0.sort_by_key(|row| row.goal.0);
        for Row { name, goal, values } in &self.0 {
            let median = |route: &&str| match values.get(*route) {
                Some(all) => figure(percentile(all, 50)),
                None => "–".to_owned(),
            };
            let columns: Vec<String> = routes.iter().map(median).collect();
            println!(
                "| {} | {name} | {} | {} |",
                goal.0,
                columns.join(" | "),
                goal.1
            );
        }
    }
}

fn figure(value: f64) -> String {
    match value {
        value if value.is_nan() => "none".to_owned(),
        value if value.abs() >= 100.0 || value.fract() == 0.0 => format!("{value:.0}"),
        value if value.abs() >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}
