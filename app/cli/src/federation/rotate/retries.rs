//! Retries the steps of a rotation after temporary errors, such as a leader election or a timeout.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use super::{RotationError, tell};
use crate::client::{Api, ApiError};

/// Pause between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Shorter delays are not reported: certificates are being renewed, or a leader is elected.
const QUIET_PERIOD: Duration = Duration::from_secs(10);

/// Retries each step for a limited time, and reports the reason.
pub(super) struct Retries<'a> {
    api: &'a Api,
    time: Duration,
    /// Last report for each step or datacenter, without digits, to avoid repetitions that differ
    /// only in times.
    reported: RefCell<BTreeMap<String, String>>,
}

/// Whether a retry may succeed.
pub(super) fn is_transient(error: &ApiError) -> bool {
    match error {
        ApiError::Unreachable { .. } => true,
        ApiError::Refused { code, .. } => *code == 429 || *code >= 500,
        ApiError::Settings(_) | ApiError::Unreadable(_) => false,
    }
}

impl<'a> Retries<'a> {
    pub(super) fn new(api: &'a Api, time: Duration) -> Self {
        Self {
            api,
            time,
            reported: RefCell::default(),
        }
    }

    /// Report for operators, unless it would repeat the last one; `left`: remaining time.
    fn progress_message(&self, what: &str, reason: &dyn Display, left: Duration) -> Option<String> {
        if self.time.saturating_sub(left) < QUIET_PERIOD {
            return None;
        }
        let gist: String = reason
            .to_string()
            .chars()
            .filter(|c| !c.is_ascii_digit())
            .collect();
        let mut reported = self.reported.borrow_mut();
        if reported.get(what) == Some(&gist) {
            return None;
        }
        reported.insert(what.to_owned(), gist);
        Some(format!(
            "{what}: not yet: {reason}\n  Trying again for up to {} s",
            left.as_secs().max(1)
        ))
    }

    fn report(&self, what: &str, reason: &dyn Display, left: Duration) {
        if let Some(message) = self.progress_message(what, reason, left) {
            eprintln!("{message}");
        }
    }

    fn wait_before_retry(&self) {
        self.api
            .block_on(async { tokio::time::sleep(RETRY_DELAY).await });
    }

    /// Retries an idempotent request until it succeeds, fails permanently or times out.
    pub(super) fn retry<T>(
        &self,
        what: &str,
        passes: impl Fn(&ApiError) -> bool,
        attempt: impl Fn() -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let end = Instant::now() + self.time;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            match attempt() {
                Err(error) if passes(&error) && !left.is_zero() => self.report(what, &error, left),
                outcome => return outcome,
            }
            self.wait_before_retry();
        }
    }

    /// Runs an idempotent step in each datacenter, and retries it independently of the others.
    /// Returns the datacenters that failed, with the reasons.
    pub(super) fn everywhere(
        &self,
        datacenters: &[String],
        part: &dyn Fn(&str) -> Result<String, RotationError>,
    ) -> Vec<(String, RotationError)> {
        let end = Instant::now() + self.time;
        let mut waiting = datacenters.to_vec();
        let mut failed = Vec::new();

        loop {
            let mut later = Vec::new();
            for datacenter in waiting {
                let left = end.saturating_duration_since(Instant::now());
                match part(&datacenter) {
                    Err(RotationError::Failed(reason)) if !left.is_zero() => {
                        self.report(&datacenter, &reason, left);
                        later.push(datacenter);
                    }
                    outcome => {
                        tell(&datacenter, outcome.as_ref());
                        failed.extend(outcome.err().map(|reason| (datacenter, reason)));
                    }
                }
            }
            if later.is_empty() {
                return failed;
            }
            waiting = later;
            self.wait_before_retry();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Input;

    #[test]
    fn transient_errors_are_recognised() {
        let refused = |code| ApiError::Refused {
            code,
            body: String::new(),
        };
        for (code, passes) in [
            (429, true),
            (500, true),
            (503, true),
            (400, false),
            (403, false),
            (409, false),
        ] {
            assert_eq!(is_transient(&refused(code)), passes, "{code}");
        }
        assert!(!is_transient(&ApiError::Settings(String::new())));
    }

    /// Nothing is reported for the second or two in which a healthy rotation renews certificates.
    #[test]
    fn only_lasting_errors_are_reported_and_only_once() {
        let api = Api::new(&Input::default()).unwrap();
        let time = Duration::from_secs(300);
        let second = Duration::from_secs(1);
        let retries = Retries::new(&api, time);
        let progress_message = |reason: &str, after: u32| {
            retries.progress_message("dc2", &reason, time - second * after)
        };
        assert_eq!(
            progress_message("its certificate is not renewed yet", 2),
            None
        );
        let message = progress_message("no link for 11 s", 11).unwrap();
        assert_eq!(
            message,
            "dc2: not yet: no link for 11 s\n  Trying again for up to 289 s"
        );
        assert_eq!(progress_message("no link for 12 s", 12), None);
        assert!(progress_message("No cluster leader", 13).is_some());
    }

    /// A busy datacenter does not delay the others, and permanent errors are not retried.
    #[test]
    fn each_datacenter_is_asked_until_it_did_its_part() {
        let api = Api::new(&Input::default()).unwrap();
        let attempts = RefCell::new(Vec::new());
        let part = |datacenter: &str| {
            attempts.borrow_mut().push(datacenter.to_owned());
            let times = attempts
                .borrow()
                .iter()
                .filter(|name| *name == datacenter)
                .count();
            match datacenter {
                "busy" if times < 3 => Err(RotationError::Failed("No cluster leader".to_owned())),
                "old" => Err(RotationError::ByHand("upgrade it".to_owned())),
                _ => Ok("done".to_owned()),
            }
        };
        let all = ["busy", "old", "well"].map(str::to_owned);
        let failed = Retries::new(&api, Duration::from_secs(600)).everywhere(&all, &part);
        assert_eq!(
            failed
                .iter()
                .map(|(name, _)| name.as_str())
                .collect::<Vec<_>>(),
            ["old"]
        );
        assert_eq!(*attempts.borrow(), ["busy", "old", "well", "busy", "busy"]);
        // Without time there are no retries.
        attempts.borrow_mut().clear();
        let failed = Retries::new(&api, Duration::ZERO).everywhere(&all, &part);
        assert_eq!((failed.len(), attempts.borrow().len()), (2, 3));
    }
}
