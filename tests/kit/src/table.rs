//! The results: prints each value when it is measured, and at the end a table of medians for
//! docs/benchmarks.md.

use std::collections::BTreeMap;

/// The values of a row for each product, one per round.
#[derive(Default)]
struct Row {
    unit: &'static str,
    more_is_better: bool,
    values: BTreeMap<String, Vec<f64>>,
}

/// The rows, in the order of their first values.
pub struct Table {
    columns: Vec<&'static str>,
    order: Vec<String>,
    rows: BTreeMap<String, Row>,
}

impl Table {
    /// A table with these columns; the last column compares the first two.
    pub fn new(columns: &[&'static str]) -> Self {
        Self {
            columns: columns.to_vec(),
            order: Vec::new(),
            rows: BTreeMap::new(),
        }
    }

    /// Adds a value to a row.
    pub fn add(
        &mut self,
        row: &str,
        unit: &'static str,
        more_is_better: bool,
        subject: &str,
        value: f64,
    ) {
        if !self.rows.contains_key(row) {
            self.order.push(row.to_owned());
        }
        let entry = self.rows.entry(row.to_owned()).or_default();
        (entry.unit, entry.more_is_better) = (unit, more_is_better);
        entry
            .values
            .entry(subject.to_owned())
            .or_default()
            .push(value);
        println!("  {subject:<9} {row:<58} {value:>12.2} {unit}");
    }

    /// Prints the table as Markdown.
    pub fn print(&self) {
        let ours = self.columns[0];
        let peer = self.columns[1];
        println!(
            "\n| figure | unit | {} | {ours} / {peer} |",
            self.columns.join(" | ")
        );
        println!("|---|---|{}---|", "---|".repeat(self.columns.len()));
        for name in &self.order {
            let row = &self.rows[name];
            let show = |subject: &str| row.values.get(subject).map(|v| median(v));
            let cells: Vec<String> = self
                .columns
                .iter()
                .map(|c| show(c).map_or("–".to_owned(), number))
                .collect();
            let ratio = match (show(ours), show(peer)) {
                (Some(a), Some(b)) if b > 0.0 => {
                    let better = if row.more_is_better { a > b } else { a < b };
                    format!("{:.2}x{}", a / b, if better { "" } else { " (slower)" })
                }
                _ => "–".to_owned(),
            };
            println!(
                "| {name} | {} | {} | {ratio} |",
                row.unit,
                cells.join(" | ")
            );
        }
    }
}

fn number(v: f64) -> String {
    if v >= 1000.0 {
        format!("{v:.0}")
    } else if v >= 10.0 {
        format!("{v:.1}")
    } else {
        format!("{v:.2}")
    }
}

/// The median, or 0 if there are no values.
pub fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

/// The quantile for a share between 0 and 1, or 0 if there are no values.
pub fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let at = (sorted.len() as f64 * share) as usize;
    sorted
        .get(at.min(sorted.len().saturating_sub(1)))
        .copied()
        .unwrap_or(0.0)
}
