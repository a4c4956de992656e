//! Durations in Go's notation (`15s`, `1h30m0s`, `1.5ms`), as in Consul's API and configuration.

use std::time::Duration;

/// Reason of a rejected duration, worded like Go's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// Not a number with a unit.
    #[error("time: invalid duration {0:?}")]
    Invalid(String),
    /// A number without a unit.
    #[error("time: missing unit in duration {0:?}")]
    NoUnit(String),
    /// An unknown unit.
    #[error("time: unknown unit {unit:?} in duration {text:?}")]
    Unit {
        /// The unit.
        unit: String,
        /// The whole text.
        text: String,
    },
}

/// Parses a duration into nanoseconds: decimal numbers with the units `ns`, `us`, `µs`, `ms`, `s`,
/// `m` and `h`, possibly negative. Refuses what exceeds 63 bits.
pub fn parse_nanos(text: &str) -> Result<i64, DurationError> {
    let invalid = || DurationError::Invalid(text.to_owned());
    let (negative, mut rest) = match text.as_bytes().first() {
        Some(b'-') => (true, text.get(1..).unwrap_or_default()),
        Some(b'+') => (false, text.get(1..).unwrap_or_default()),
        _ => (false, text),
    };

    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }

    let mut total: i64 = 0;
    while !rest.is_empty() {
        let end = rest
            .find(|c: char| !(c.is_ascii_digit() || c == '.'))
            .unwrap_or(rest.len());
        let (number, tail) = rest.split_at(end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(invalid());
        }

        let unit_end = tail
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(tail.len());
        let (unit, after) = tail.split_at(unit_end);
        let scale: i64 = match unit {
            "" => return Err(DurationError::NoUnit(text.to_owned())),
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => {
                return Err(DurationError::Unit {
                    unit: unit.to_owned(),
                    text: text.to_owned(),
                });
            }
        };

        let whole: i64 = if whole.is_empty() {
            0
        } else {
            whole.parse().map_err(|_| invalid())?
        };
        let mut part = whole.checked_mul(scale).ok_or_else(invalid)?;
        let mut place = scale;
        for digit in fraction.bytes() {
            place /= 10;
            part = part
                .checked_add(i64::from(digit.wrapping_sub(b'0')) * place)
                .ok_or_else(invalid)?;
        }
        total = total.checked_add(part).ok_or_else(invalid)?;
        rest = after;
    }

    Ok(if negative { -total } else { total })
}

/// Parses a duration that must not be negative.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let nanos = parse_nanos(text)?;
    u64::try_from(nanos)
        .map(Duration::from_nanos)
        .map_err(|_| DurationError::Invalid(text.to_owned()))
}

/// Formats a duration as Go does: `0s`, `1.5ms`, `15s`, `1m0s`, `24h0m0s`.
pub fn format(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    if nanos == 0 {
        return "0s".to_owned();
    }

    let (scale, unit): (u128, &str) = match nanos {
        1..1_000 => (1, "ns"),
        1_000..1_000_000 => (1_000, "µs"),
        1_000_000..1_000_000_000 => (1_000_000, "ms"),
        _ => (1_000_000_000, "s"),
    };

    let mut text = String::new();
    let mut rest = nanos;
    if unit == "s" {
        let hours = nanos / 3_600_000_000_000;
        let minutes = nanos / 60_000_000_000 % 60;
        if hours > 0 {
            text.push_str(&format!("{hours}h"));
        }
        if hours > 0 || minutes > 0 {
            text.push_str(&format!("{minutes}m"));
        }
        rest %= 60_000_000_000;
    }

    text.push_str(&(rest / scale).to_string());
    let fraction = rest % scale;
    if fraction > 0 {
        let width = scale.ilog10() as usize;
        let digits = format!("{fraction:0width$}");
        text.push('.');
        text.push_str(digits.trim_end_matches('0'));
    }
    text.push_str(unit);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read() {
        for (text, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("15s", 15_000_000_000),
            ("1.5s", 1_500_000_000),
            (".5s", 500_000_000),
            ("1h2m3s", 3_723_000_000_000),
            ("-5ms", -5_000_000),
            ("7us", 7_000),
            ("7µs", 7_000),
            ("90m", 5_400_000_000_000),
        ] {
            assert_eq!(parse_nanos(text), Ok(nanos), "{text}");
        }
        for bad in [
            "",
            "x",
            "s",
            "5",
            "5x",
            "--5s",
            "1..2s",
            ".s",
            "99999999999h",
            "5s5",
            "5 s",
        ] {
            assert!(parse_nanos(bad).is_err(), "{bad}");
        }
        assert_eq!(
            parse_nanos("zz").unwrap_err().to_string(),
            "time: invalid duration \"zz\""
        );
        assert!(parse("-1s").is_err());
    }

    #[test]
    fn durations_are_written() {
        for (millis, text) in [
            (0, "0s"),
            (200, "200ms"),
            (1_500, "1.5s"),
            (15_000, "15s"),
            (60_000, "1m0s"),
            (86_400_000, "24h0m0s"),
            (5_400_000, "1h30m0s"),
        ] {
            assert_eq!(format(Duration::from_millis(millis)), text);
        }
        assert_eq!(format(Duration::from_nanos(1_500)), "1.5µs");
        assert_eq!(format(Duration::from_nanos(7)), "7ns");
    }

    #[test]
    fn written_durations_are_read_again() {
        for n in (0..60u64).map(|i| 3u64.saturating_pow(u32::try_from(i).unwrap() % 37)) {
            let d = Duration::from_nanos(n);
            assert_eq!(parse(&format(d)), Ok(d));
        }
    }
}

#[cfg(test)]
mod property_tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{cases, noise};

    proptest! {
        #![proptest_config(cases(2000))]

        #[test]
        fn formatted_durations_are_parsed_again(nanos in 0..=i64::MAX, shift in 0..63_u32, zeros in 0..12_u32) {
            // Durations of every magnitude, and round ones.
            let nanos = (nanos >> shift).unsigned_abs();
            let duration = Duration::from_nanos(nanos - nanos % 10_u64.pow(zeros));
            prop_assert_eq!(parse(&format(duration)), Ok(duration));
        }

        #[test]
        fn terms_are_added_and_a_sign_applies_to_all(
            (hours, minutes, millis) in (0..100_000_i64, 0..100_000_i64, 0..100_000_i64),
        ) {
            let text = format!("{hours}h{minutes}m{}.{:03}s", millis / 1000, millis % 1000);
            let nanos = ((hours * 60 + minutes) * 60_000 + millis) * 1_000_000;
            prop_assert_eq!(parse_nanos(&format!("+{text}")), Ok(nanos));
            prop_assert_eq!(parse_nanos(&format!("-{text}")), Ok(-nanos));
        }

        #[test]
        fn no_text_causes_a_panic(
            text in noise(&["0", "1", "9223372036854775807", ".", "-", "+", "ns", "µs", "m", "s", "h", "é"], 8),
        ) {
            if let Ok(duration) = parse(&text) {
                prop_assert_eq!(parse(&format(duration)), Ok(duration));
            }
        }
    }
}
