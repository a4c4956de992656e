//! Checks blocking queries: the index never goes back, each is reported once, and has one value.
//! Lost updates are detected by the last write, which every reader must receive.

use std::collections::BTreeMap;

use super::search::Time;
use super::stale::Index;

/// One response to a blocking query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchResponse {
    /// The server, and its number of starts.
    pub server: (usize, usize),
    pub start: Time,
    pub end: Time,
    /// The requested wait, by a clock that may have jumped.
    pub wait: Time,
    /// Index in the request.
    pub had: Index,
    /// Index in the response.
    pub index: Index,
    /// The value; unique for each write.
    pub value: String,
}

/// Judges the responses of one reader. `stale`: from the server's own state, which starts anew with
/// the server; `values`: values known by index from all readers of the same path.
pub fn check(
    responses: &[WatchResponse],
    stale: bool,
    values: &mut BTreeMap<Index, String>,
) -> Result<(), String> {
    let mut before: Option<&WatchResponse> = None;
    for answer in responses {
        if let Some(before) = before.filter(|b| !stale || b.server == answer.server) {
            if answer.index < before.index {
                return Err(format!(
                    "the index went backwards: {before:?}, then {answer:?}"
                ));
            }
            if answer.index == before.index && answer.value != before.value {
                return Err(format!(
                    "one index, two values: {before:?}, then {answer:?}"
                ));
            }
        }
        if answer.had == answer.index
            && answer.had > 0
            && answer.end - answer.start < answer.wait / 2
        {
            return Err(format!("told twice, before its time was over: {answer:?}"));
        }
        let known = values
            .entry(answer.index)
            .or_insert_with(|| answer.value.clone());
        if *known != answer.value {
            return Err(format!(
                "another was told {known:?} of this index: {answer:?}"
            ));
        }
        before = Some(answer);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(start: Time, end: Time, had: Index, index: Index, value: &str) -> WatchResponse {
        WatchResponse {
            server: (1, 1),
            start,
            end,
            wait: 100,
            had,
            index,
            value: value.to_owned(),
        }
    }

    fn judge(responses: &[WatchResponse], stale: bool) -> Result<(), String> {
        check(responses, stale, &mut BTreeMap::new())
    }

    #[test]
    fn good_and_bad() {
        let good = [
            response(0, 1, 0, 5, "a"),
            response(1, 30, 5, 7, "b"),
            response(30, 140, 7, 7, "b"),
            response(140, 150, 7, 9, "c"),
        ];
        judge(&good, false).unwrap();
        judge(&[good[0].clone(), response(1, 30, 5, 4, "z")], false).unwrap_err();
        judge(&[good[0].clone(), response(1, 30, 5, 5, "a")], false).unwrap_err();
        judge(
            &[response(0, 1, 0, 5, "a"), response(1, 2, 0, 5, "b")],
            false,
        )
        .unwrap_err();
        check(&good[..1], false, &mut [(5, "b".to_owned())].into()).unwrap_err();
    }

    #[test]
    fn a_server_that_began_anew_may_know_less() {
        let anew = WatchResponse {
            server: (1, 2),
            ..response(2, 3, 5, 4, "z")
        };
        let seen = [response(0, 1, 0, 5, "a"), anew];
        judge(&seen, true).unwrap();
        judge(&seen, false).unwrap_err();
    }
}
