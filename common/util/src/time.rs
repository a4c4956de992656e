//! Times in Go's notation: RFC 3339 in UTC, nanoseconds without trailing zeros.

use std::ops::Range;

use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcDateTime};

/// Date and time of seconds since 1970, UTC: year, month, day, hour, minute, second.
pub fn date_time(seconds: u64) -> [i64; 6] {
    let at = UtcDateTime::from_unix_timestamp(seconds.try_into().unwrap_or(i64::MAX))
        .unwrap_or(UtcDateTime::MAX);
    let ((year, month, day), (hour, minute, second)) = (at.to_calendar_date(), at.as_hms());
    [
        year.into(),
        u8::from(month).into(),
        day.into(),
        hour.into(),
        minute.into(),
        second.into(),
    ]
}

/// A time as text, without an allocation.
#[derive(Debug, Clone, Copy)]
pub struct TimeText {
    /// ASCII; the time takes the first `len` bytes.
    text: [u8; 30],
    len: usize,
}

impl TimeText {
    /// The text of nanoseconds of Unix time; 0 becomes Go's zero time.
    pub fn from_unix_nanos(ns: u64) -> Self {
        if ns == 0 {
            return Self {
                text: *b"0001-01-01T00:00:00Z..........",
                len: 20,
            };
        }

        let seconds = ns / 1_000_000_000;
        let nanos = ns % 1_000_000_000;
        let [year, month, day, h, m, s] = date_time(seconds).map(i64::unsigned_abs);

        // Without `format!`, which would dominate the cost of rendering lists: each entry has four
        // times.
        let mut text = *b"0000-00-00T00:00:00.000000000Z";
        let mut put = |place: Range<usize>, mut number: u64| {
            for digit in text.get_mut(place).into_iter().flatten().rev() {
                *digit = b'0' + u8::try_from(number % 10).unwrap_or_default();
                number /= 10;
            }
        };
        for (place, number) in [
            (0..4, year),
            (5..7, month),
            (8..10, day),
            (11..13, h),
            (14..16, m),
            (17..19, s),
        ] {
            put(place, number);
        }

        // Most times are stored in milliseconds.
        let places = if nanos.is_multiple_of(1_000_000) {
            put(20..23, nanos / 1_000_000);
            23
        } else {
            put(20..29, nanos);
            29
        };

        let last = || {
            text.iter()
                .take(places)
                .rposition(|digit| *digit != b'0')
                .unwrap_or(places)
        };
        let end = if nanos == 0 { 19 } else { 1 + last() };
        if let Some(zone) = text.get_mut(end) {
            *zone = b'Z';
        }
        Self { text, len: end + 1 }
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        self.text
            .get(..self.len)
            .and_then(|text| str::from_utf8(text).ok())
            .unwrap_or_default()
    }
}

/// Formats nanoseconds of Unix time; 0 becomes Go's zero time.
pub fn format(ns: u64) -> String {
    TimeText::from_unix_nanos(ns).as_str().to_owned()
}

/// Parses a time into nanoseconds of Unix time; `None`: malformed, before 1970, or after April 2262
/// (63 bits). A leap second counts as the last nanosecond before it.
pub fn parse(text: &str) -> Option<u64> {
    let nanos = OffsetDateTime::parse(text, &Rfc3339)
        .ok()?
        .unix_timestamp_nanos();
    let nanos = i64::try_from(nanos).ok()?;
    u64::try_from(nanos).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_and_back() {
        for (ns, text) in [
            (1, "1970-01-01T00:00:00.000000001Z"),
            (951_782_400_000_000_000, "2000-02-29T00:00:00Z"),
            (1_795_314_455_961_155_707, "2026-11-22T02:27:35.961155707Z"),
            (1_893_456_000_500_000_000, "2030-01-01T00:00:00.5Z"),
            (4_107_542_399_000_000_000, "2100-02-28T23:59:59Z"),
            (4_107_542_400_000_000_000, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(format(ns), text);
            assert_eq!(parse(text), Some(ns));
        }
        assert_eq!(format(0), "0001-01-01T00:00:00Z");
        assert_eq!(
            parse("2030-01-01T02:00:00+02:00"),
            parse("2030-01-01T00:00:00Z")
        );
        assert_eq!(
            parse("2016-12-31T23:59:60Z"),
            parse("2016-12-31T23:59:59.999999999Z")
        );
        assert!(parse("2016-12-31T23:59:60Z").is_some());
        for bad in [
            "2030-01-01T12:00:60Z",
            "2263-01-01T00:00:00Z",
            "",
            "x",
            "2030-01-01",
            "2030-13-01T00:00:00Z",
            "2030-00-01T00:00:00Z",
            "2030-02-29T00:00:00Z",
            "2030-01-01T00:00:00++1:00",
            "2030-01-01T00:00:00",
            "2030-01-01T00:00:00.Z",
            "1969-01-01T00:00:00Z",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}

#[cfg(test)]
mod property_tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{cases, damaged};

    proptest! {
        #![proptest_config(cases(4000))]

        #[test]
        fn formatted_times_are_parsed_again(nanos in 1..=i64::MAX.unsigned_abs(), zeros in 0..12_u32) {
            let nanos = (nanos - nanos % 10_u64.pow(zeros)).max(1);
            prop_assert_eq!(parse(&format(nanos)), Some(nanos));
        }

        #[test]
        fn an_offset_from_utc_is_subtracted(seconds in 86_400..9_000_000_000_u64, minutes in 0..24 * 60_u64) {
            let nanos = seconds * 1_000_000_000;
            let offset = minutes * 60_000_000_000;
            let zoned = |sign| format(nanos).replace('Z', &format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60));
            prop_assert_eq!(parse(&zoned('+')), Some(nanos - offset));
            prop_assert_eq!(parse(&zoned('-')), Some(nanos + offset));
        }

        #[test]
        fn no_text_causes_a_panic(text in damaged(any::<u64>().prop_map(format))) {
            if let Some(nanos) = parse(&text).filter(|nanos| *nanos > 0) {
                prop_assert_eq!(parse(&format(nanos)), Some(nanos));
            }
        }
    }
}
