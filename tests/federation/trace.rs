//! Event trace of a failing seed.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

/// Lines kept of each kind; the oldest are evicted.
const MAX_EVENTS: usize = 100;
const MAX_DETAILS: usize = 40;

#[derive(Debug, Default)]
struct Lines {
    text: BTreeMap<u64, String>,
    events: VecDeque<u64>,
    details: VecDeque<u64>,
}

/// A handle to a trace. The default one records nothing, since most seeds pass.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trace(Option<Rc<RefCell<Lines>>>);

impl Trace {
    /// A trace that records.
    pub(crate) fn recording() -> Self {
        Self(Some(Rc::default()))
    }

    /// Records an event that others follow from: a fault, an election, a machine that starts.
    pub(crate) fn event(&self, now: Duration, text: impl fmt::Display) {
        self.record(now, text, MAX_EVENTS, |lines| &mut lines.events);
    }

    /// Records one of many: a write, a read.
    pub(crate) fn detail(&self, now: Duration, text: impl fmt::Display) {
        self.record(now, text, MAX_DETAILS, |lines| &mut lines.details);
    }

    fn record(
        &self,
        now: Duration,
        text: impl fmt::Display,
        max_lines: usize,
        queue_in: fn(&mut Lines) -> &mut VecDeque<u64>,
    ) {
        let Some(lines) = &self.0 else { return };
        let lines = &mut *lines.borrow_mut();
        let number = lines.text.last_key_value().map_or(0, |(last, _)| last + 1);
        lines
            .text
            .insert(number, format!("{:>9.3} s  {text}", now.as_secs_f64()));
        queue_in(lines).push_back(number);
        if queue_in(lines).len() > max_lines
            && let Some(oldest) = queue_in(lines).pop_front()
        {
            lines.text.remove(&oldest);
        }
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(lines) = &self.0 else { return Ok(()) };
        lines
            .borrow()
            .text
            .values()
            .try_for_each(|line| writeln!(f, "{line}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_push_out_no_events() {
        let trace = Trace::recording();
        trace.event(Duration::ZERO, "a fault");
        (0..1000).for_each(|n| trace.detail(Duration::from_millis(n), format_args!("write {n}")));
        trace.event(Duration::from_secs(1), "another");
        let text = trace.to_string();
        assert_eq!(text.lines().count(), MAX_DETAILS + 2, "{text}");
        let ends = (text.lines().next(), text.lines().last());
        assert_eq!(
            ends,
            (Some("    0.000 s  a fault"), Some("    1.000 s  another"))
        );
        assert!(
            text.contains("    0.999 s  write 999\n") && !text.contains("write 9\n"),
            "{text}"
        );
        let silent = Trace::default();
        silent.event(Duration::ZERO, "nobody looks");
        assert_eq!(silent.to_string(), "");
    }
}
