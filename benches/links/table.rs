//! The results: a row per measurement, with medians over the rounds and summaries of the responses.

use std::collections::BTreeMap;

use crate::subject::Kind;

/// The values of a row, one per round, with summaries of the responses.
type Values = Vec<(f64, String)>;

/// A row of the table.
struct Row {
    /// The number in the printed table.
    number: u8,
    unit: &'static str,
    goal: &'static str,
    values: BTreeMap<Kind, Values>,
}

/// The rows, in the order of their first values.
#[derive(Default)]
pub struct Table {
    order: Vec<String>,
    rows: BTreeMap<String, Row>,
}

/// A measurement: its row number in the printed table, name, unit and goal. Lower values are
/// better.
#[derive(Clone, Copy)]
pub struct Figure<'a> {
    pub number: u8,
    pub name: &'a str,
    pub unit: &'static str,
    pub goal: &'static str,
}

impl Table {
    /// Adds the value of a round; `summary` is a summary of the responses, or empty.
    pub fn add(&mut self, figure: Figure<'_>, kind: Kind, value: f64, summary: &str) {
        let Figure {
            number,
            name,
            unit,
            goal,
        } = figure;
        let key = format!("{number} {name}");
        if !self.rows.contains_key(&key) {
            self.order.push(key.clone());
        }
        let row = self.rows.entry(key).or_insert_with(|| Row {
            number,
            unit,
            goal,
            values: BTreeMap::new(),
        });
        row.values
            .entry(kind)
            .or_default()
            .push((value, summary.to_owned()));
        println!(
            "  {:<9} {number:>2} {name:<64} {value:>12.2} {unit:<22} {summary}",
            kind.name()
        );
    }

    /// Prints the table as Markdown.
    pub fn print(&self) {
        println!(
            "\n| row | figure | unit | causeway | consul | causeway / consul | goal |\n|---|---|---|---|---|---|---|"
        );
        for key in &self.order {
            let row = &self.rows[key];
            let name = key.split_once(' ').map_or("", |(_, name)| name);
            let median_for = |kind| row.values.get(&kind).and_then(median);
            let text = |found: &Option<(f64, String)>| match found {
                None => "–".to_owned(),
                Some((value, summary)) if summary.is_empty() => number(*value),
                Some((value, summary)) => format!("{} ({summary})", number(*value)),
            };
            let ours = median_for(Kind::Causeway);
            let theirs = median_for(Kind::Consul);
            let ratio = match (&ours, &theirs) {
                (Some((a, _)), Some((b, _))) if *a > 0.0 && *b > 0.0 => {
                    let ratio = a / b;
                    let shown = if ratio < 0.01 {
                        "< 0.01".to_owned()
                    } else {
                        format!("{ratio:.2}")
                    };
                    format!("{shown}x{}", if a > b { " (more)" } else { "" })
                }
                _ => "–".to_owned(),
            };
            println!(
                "| {} | {name} | {} | {} | {} | {ratio} | {} |",
                if row.number == 0 {
                    "–".to_owned()
                } else {
                    row.number.to_string()
                },
                row.unit,
                text(&ours),
                text(&theirs),
                row.goal
            );
        }
    }
}

fn number(v: f64) -> String {
    match v.abs() {
        a if a >= 1000.0 => format!("{v:.0}"),
        a if a >= 10.0 => format!("{v:.1}"),
        _ => format!("{v:.2}"),
    }
}

/// The median, with the summary of its round.
fn median(values: &Values) -> Option<(f64, String)> {
    let mut sorted = values.clone();
    sorted.sort_by(|a, b| a.0.total_cmp(&b.0));
    sorted.get(sorted.len() / 2).cloned()
}
