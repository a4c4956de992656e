//! The value of one series at one moment, from which every format of the metrics is written.

use std::fmt::{Display, Write as _};
use std::sync::Arc;

/// The name and the labels of a series.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub name: Box<str>,
    /// The name and the value of each label. Values are not escaped.
    pub labels: Box<[(Box<str>, Box<str>)]>,
}

impl Key {
    pub fn new<'a>(name: &str, labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let labels = labels.into_iter();
        Self {
            name: name.into(),
            labels: labels
                .map(|(label, value)| (label.into(), value.into()))
                .collect(),
        }
    }
}

/// The distribution of measured values.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Summary {
    /// The number and the sum of all values since the start.
    pub count: u64,
    pub sum: f64,
    /// Each quantile from 0 to 1 with its value, over the last minute.
    pub quantiles: Vec<(f64, f64)>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// The total since the start.
    Counter(u64),
    Gauge(f64),
    /// It is boxed because an agent may have tens of thousands of samples, and few are summaries.
    Summary(Box<Summary>),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    pub key: Arc<Key>,
    pub value: Value,
}

impl Sample {
    pub fn new(name: &str, labels: &[(&str, &str)], value: Value) -> Self {
        Self {
            key: Arc::new(Key::new(name, labels.iter().copied())),
            value,
        }
    }

    /// Appends its lines in the text format of Prometheus, under this name.
    pub fn write(&self, name: &str, text: &mut String) {
        let mut labels = Vec::new();
        for (label, value) in &self.key.labels {
            let value = value.replace('\\', r"\\");
            let value = value.replace('"', "\\\"").replace('\n', r"\n");
            labels.push(format!("{label}=\"{value}\""));
        }

        match &self.value {
            Value::Counter(total) => write_line(text, name, &labels, total),
            Value::Gauge(value) => write_line(text, name, &labels, value),
            Value::Summary(summary) => {
                for (quantile, value) in &summary.quantiles {
                    labels.push(format!("quantile=\"{quantile}\""));
                    write_line(text, name, &labels, value);
                    labels.pop();
                }
                write_line(text, &format!("{name}_sum"), &labels, summary.sum);
                write_line(text, &format!("{name}_count"), &labels, summary.count);
            }
        }
    }
}

fn write_line(text: &mut String, name: &str, labels: &[String], value: impl Display) {
    // Writing to a string cannot fail.
    let _ = if labels.is_empty() {
        writeln!(text, "{name} {value}")
    } else {
        writeln!(text, "{name}{{{}}} {value}", labels.join(","))
    };
}
