//! Warns before the expiry of certificates that were not renewed, and of their authority: 60, 30,
//! 14 and 7 days before, then daily. Pure.

use std::time::{Duration, SystemTime};

use crate::authority::BACKDATE_DURATION;
use crate::verify::CLOCK_SKEW_TOLERANCE;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Days before the expiry on which a warning is logged; the notice is shown from the first one on.
const WARNING_DAYS: [i64; 4] = [60, 30, 14, 7];

/// Validity of a certificate and its authority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) from: SystemTime,
    pub(crate) to: SystemTime,
    /// Expiry of its authority.
    pub(crate) authority: SystemTime,
}

impl Validity {
    /// Effective expiry of the certificate, which may claim to outlive its authority.
    fn end(&self) -> SystemTime {
        self.to.min(self.authority)
    }

    /// Whether no renewal helps, so that the authority must be replaced.
    fn ends_with_authority(&self) -> bool {
        self.to + DAY >= self.authority
    }

    /// Time before the expiry at which warnings start: 60 days, or a quarter of a shorter lifetime.
    /// The renewal is due before that.
    fn warning_period(&self) -> Duration {
        let first = DAY * 60;
        if self.ends_with_authority() {
            first
        } else {
            let all = self.to.duration_since(self.from).unwrap_or_default();
            first.min(all.checked_sub(BACKDATE_DURATION).unwrap_or(all) / 4)
        }
    }

    /// Notice for operators; `None`: nothing to do.
    pub(crate) fn notice(&self, now: SystemTime) -> Option<String> {
        self.explain(now, None)
    }

    /// As [`Self::notice`], with the reason for which the last renewal failed.
    pub(crate) fn explain(&self, now: SystemTime, obstacle: Option<&str>) -> Option<String> {
        if now + CLOCK_SKEW_TOLERANCE < self.from {
            return Some(
                "a certificate in use is not valid yet: check this machine's clock. If that is \
                 right, `causeway validate` prints how to replace the certificate"
                    .to_owned(),
            );
        }
        let (what, remedy) = if self.ends_with_authority() {
            let remedy = "run `causeway federation rotate authority`, which replaces it and all \
                          certificates; its key is needed. For a member of a quorum, follow \
                          \"Renew the certificates\" in docs/quorum.md instead";
            ("the CA, and all certificates with it,", remedy)
        } else {
            let remedy = "issue another with `causeway tls cert create` and put it in its place, \
                          no restart is needed; or give a gateway the CA key \
                          (gateway.ca_key_file), which renews all";
            (
                "a certificate in use, which was not renewed,",
                obstacle.unwrap_or(remedy),
            )
        };
        match self.end().duration_since(now) {
            Ok(left) if left > self.warning_period() => None,
            Ok(left) if left > DAY * 3 => Some(format!(
                "{what} expires in {} days: {remedy}",
                left.as_secs() / DAY.as_secs()
            )),
            Ok(left) => Some(format!(
                "{what} expires in {} hours: {remedy}",
                left.as_secs() / 3600
            )),
            Err(past) if now <= self.to => Some(format!(
                "the CA expired {} hours ago and issues no certificates: {remedy}",
                past.duration().as_secs() / 3600
            )),
            Err(past) => {
                let hours = past.duration().as_secs() / 3600;
                Some(format!(
                    "{what} expired {hours} hours ago and is refused by others: {remedy}"
                ))
            }
        }
    }
}

/// Days until an expiry, rounded up; negative after it.
fn days_left(end: SystemTime, now: SystemTime) -> i64 {
    let days =
        |time: Duration| i64::try_from(time.as_secs().div_ceil(DAY.as_secs())).unwrap_or(i64::MAX);
    match end.duration_since(now) {
        Ok(left) => days(left),
        Err(past) => -days(past.duration()),
    }
}

/// Avoids logging a notice twice.
#[derive(Debug, Default)]
pub(crate) struct ExpiryLog {
    /// The expiry, and the days before it at the last warning.
    last_warning: Option<(SystemTime, i64)>,
}

impl ExpiryLog {
    /// Returns the notice if it must be logged now: once for each of [`WARNING_DAYS`], then daily.
    pub(crate) fn due(&mut self, validity: Validity, now: SystemTime) -> Option<String> {
        let notice = validity.notice(now)?;
        let left = days_left(validity.end(), now);
        let last_week = left < 7;
        let mark = WARNING_DAYS
            .into_iter()
            .rev()
            .find(|mark| !last_week && left <= *mark)
            .unwrap_or(left);
        let this = Some((validity.end(), mark));
        (std::mem::replace(&mut self.last_warning, this) != this).then_some(notice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trust::agents;

    const START: SystemTime = SystemTime::UNIX_EPOCH;

    /// Days before the expiry at which warnings are logged, with checks every six hours, and the
    /// last text. `renews`: a gateway has the authority's key.
    fn announced(lifetime: u32, authority: u32, renews: bool) -> (Vec<i64>, String) {
        let mut validity = Validity {
            from: START,
            to: START + DAY * lifetime,
            authority: START + DAY * authority,
        };
        let mut log = ExpiryLog::default();
        let mut days = Vec::new();
        let mut text = String::new();
        for quarter in 0..=authority * 4 {
            let now = START + DAY / 4 * quarter;
            if now > validity.end() {
                break;
            }
            if renews && now >= agents::renewal_time(validity.from, validity.to) {
                validity = Validity {
                    from: now,
                    to: now + DAY * lifetime,
                    ..validity
                };
            }
            if let Some(notice) = log.due(validity, now) {
                // The notice itself is shown all the time, by the doctor and by commands.
                assert_eq!(validity.notice(now).as_ref(), Some(&notice));
                days.push(days_left(validity.end(), now));
                text = notice;
            }
        }
        (days, text)
    }

    #[test]
    fn an_end_is_announced_60_30_14_and_7_days_before() {
        let expected = [60, 30, 14, 7, 6, 5, 4, 3, 2, 1, 0];
        // No gateway has the authority's key: certificates expire.
        let (days, text) = announced(365, 1825, false);
        assert_eq!(days, expected);
        assert!(
            text.contains("causeway tls cert create") && text.contains("gateway.ca_key_file"),
            "{text}"
        );
        // A gateway has the key: no warnings for years, until the authority expires.
        let (days, text) = announced(365, 1825, true);
        assert_eq!(days, expected);
        assert!(
            text.contains("causeway federation rotate authority"),
            "{text}"
        );
        // The authority expires before its certificates.
        let (days, text) = announced(365, 100, false);
        assert_eq!(days, expected);
        assert!(
            text.contains("the CA, and all certificates with it"),
            "{text}"
        );
        // For short lifetimes, the last quarter, which a renewal forestalls.
        assert_eq!(announced(42, 1825, false).0, [10, 7, 6, 5, 4, 3, 2, 1, 0]);
        assert_eq!(
            announced(100, 1825, true)
                .0
                .iter()
                .filter(|days| (31..=34).contains(*days))
                .count(),
            0
        );
    }

    #[test]
    fn words_say_how_much_time_is_left() {
        let end = START + DAY * 400;
        let at = |now| {
            Validity {
                from: START,
                to: end,
                authority: end + DAY * 900,
            }
            .notice(now)
        };
        assert_eq!(at(end - DAY * 61), None);
        assert!(at(end - DAY * 60).unwrap().contains("expires in 60 days"));
        assert!(at(end - DAY * 2).unwrap().contains("expires in 48 hours"));
        assert!(at(end + DAY / 8).unwrap().contains("expired 3 hours ago"));
    }

    #[test]
    fn a_certificate_is_called_refused_only_after_its_own_end() {
        let validity = Validity {
            from: START,
            to: START + DAY * 365,
            authority: START + DAY * 100,
        };
        let on = |day| validity.notice(START + DAY * day).unwrap();
        assert!(on(101).starts_with("the CA expired 24 hours ago and issues no certificates"));
        assert!(on(366).contains("is refused by others"));
    }
}
