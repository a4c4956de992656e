//! State of a watch: detects changed results, and computes the backoff after failures.

use std::time::Duration;

use serde_json::Value;

use super::{Kind, Watch};

/// Backoff after the first failure. It grows with the square of their number.
const FIRST_BACKOFF: Duration = Duration::from_secs(5);
/// Maximum backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(180);

/// State of a watch between its requests.
#[derive(Debug, Default)]
pub struct Progress {
    index: Option<u64>,
    last: Value,
    /// ID of the last event that the handler got.
    event: String,
    failures: u32,
}

impl Progress {
    /// The index for the next blocking query.
    pub fn index(&self) -> u64 {
        self.index.unwrap_or(0)
    }

    /// Processes a response and returns the result for the handler if it changed. The first result
    /// always counts as changed.
    pub fn on_response(&mut self, watch: &Watch, index: u64, mut data: Value) -> Option<Value> {
        self.failures = 0;
        if self.index == Some(index) {
            return None;
        }

        let first = self.index.is_none();
        // A lower index means that the state was restored from a snapshot: the next request does
        // not block. Indexes of events have no order.
        let back = self.index.is_some_and(|before| index < before)
            && !matches!(watch.kind, Kind::Event(_));
        self.index = Some(if back { 0 } else { index });

        if let (Kind::Event(_), Value::Array(events)) = (&watch.kind, &mut data) {
            let id = |event: &Value| {
                event
                    .get("ID")
                    .and_then(Value::as_str)
                    .unwrap_or_default()
                    .to_owned()
            };
            if let Some(at) = events.iter().rposition(|event| id(event) == self.event) {
                events.drain(..=at);
            }
            match events.last() {
                Some(newest) => self.event = id(newest),
                None if !first => return None,
                None => {}
            }
        }

        if !first && self.last == data {
            return None;
        }
        self.last.clone_from(&data);
        Some(data)
    }

    /// Processes a failure and returns the backoff. The next request does not block.
    pub fn on_failure(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.index = self.index.map(|_| 0);
        FIRST_BACKOFF
            .saturating_mul(self.failures.saturating_mul(self.failures))
            .min(MAX_BACKOFF)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn watch(value: &Value) -> Watch {
        Watch::parse(value.as_object().unwrap()).unwrap()
    }

    #[test]
    fn only_what_is_new_is_handed_on() {
        let watch = watch(&json!({"type":"key","key":"a"}));
        let mut progress = Progress::default();
        for (index, data, new) in [
            (5, Value::Null, true),
            (5, Value::Null, false),
            (6, Value::Null, false),
            (7, json!({"Value":"x"}), true),
            (7, json!({"Value":"y"}), false),
            (9, json!({"Value":"x"}), false),
            (10, Value::Null, true),
        ] {
            assert_eq!(
                progress.on_response(&watch, index, data.clone()),
                new.then_some(data),
                "{index}"
            );
            assert_eq!(progress.index(), index);
        }
        assert_eq!(progress.on_response(&watch, 3, json!(1)), Some(json!(1)));
        assert_eq!(
            progress.index(),
            0,
            "an index that goes back is asked for in full"
        );
        assert_eq!(progress.on_response(&watch, 3, json!(1)), None);
    }

    #[test]
    fn each_event_is_handed_on_once() {
        let watch = watch(&json!({"type":"event"}));
        let mut progress = Progress::default();
        let list = |ids: &[&str]| Value::Array(ids.iter().map(|id| json!({"ID":id})).collect());
        assert_eq!(progress.on_response(&watch, 1, list(&[])), Some(list(&[])));
        assert_eq!(
            progress.on_response(&watch, 90, list(&["a"])),
            Some(list(&["a"]))
        );
        assert_eq!(
            progress.on_response(&watch, 70, list(&["a", "b", "c"])),
            Some(list(&["b", "c"]))
        );
        assert_eq!(progress.index(), 70, "an event's index has no order");
        assert_eq!(
            progress.on_response(&watch, 70, list(&["a", "b", "c"])),
            None
        );
        assert_eq!(
            progress.on_response(&watch, 80, list(&["x", "y"])),
            Some(list(&["x", "y"])),
            "so many that c is gone"
        );
    }

    #[test]
    fn backoff_grows_with_failures() {
        let mut progress = Progress::default();
        let waits: Vec<u64> = (0..7).map(|_| progress.on_failure().as_secs()).collect();
        assert_eq!(waits, [5, 20, 45, 80, 125, 180, 180]);
        let watch = watch(&json!({"type":"nodes"}));
        assert_eq!(progress.on_response(&watch, 4, json!([])), Some(json!([])));
        assert_eq!(progress.on_failure(), FIRST_BACKOFF);
        assert_eq!(
            (progress.index(), progress.on_response(&watch, 4, json!([]))),
            (0, None),
            "the same is not handed on again"
        );
    }
}
