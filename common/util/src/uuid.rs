//! UUIDs (RFC 9562) as text.

/// Formats a UUID in lower case.
pub fn format(id: u128) -> String {
    let a = id >> 96;
    let b = id >> 80 & 0xffff;
    let c = id >> 64 & 0xffff;
    let d = id >> 48 & 0xffff;
    format!(
        "{a:08x}-{b:04x}-{c:04x}-{d:04x}-{:012x}",
        id & 0xffff_ffff_ffff
    )
}

/// A UUID of version 4, made of these random bits.
pub fn v4_from_bits(bits: u128) -> String {
    format(bits & !(0xf << 76) & !(0x3 << 62) | (0x4 << 76) | (0x2 << 62))
}

/// Parses a UUID of 36 characters.
pub fn parse(text: &str) -> Option<u128> {
    is_valid(text).then(|| u128::from_str_radix(&text.replace('-', ""), 16).ok())?
}

/// Whether this is a UUID of 36 characters.
pub fn is_valid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, b)| match at {
            8 | 13 | 18 | 23 => b == b'-',
            _ => b.is_ascii_hexdigit(),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_and_back() {
        let text = "43253f6d-d639-1de5-3e2c-513cd5fc5d48";
        assert_eq!(parse(text).map(format).as_deref(), Some(text));
        assert_eq!(parse(&text.to_uppercase()), parse(text));
        assert_eq!(v4_from_bits(0), "00000000-0000-4000-8000-000000000000");
        assert_eq!(
            v4_from_bits(u128::MAX),
            "ffffffff-ffff-4fff-bfff-ffffffffffff"
        );
        for bad in [
            "",
            "43253f6dd6391de53e2c513cd5fc5d48",
            "+3253f6d-d639-1de5-3e2c-513cd5fc5d48",
            &text[1..],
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
        #![proptest_config(cases(2000))]

        #[test]
        fn formatted_uuids_are_parsed_again(id: u128) {
            prop_assert_eq!(parse(&format(id)), Some(id));
            prop_assert_eq!(parse(&format(id).to_uppercase()), Some(id));
        }

        #[test]
        fn random_uuids_have_version_4_and_the_standard_variant(bits: u128) {
            let text = v4_from_bits(bits);
            prop_assert!(is_valid(&text));
            prop_assert_eq!(&text[14..15], "4");
            prop_assert!("89ab".contains(&text[19..20]));
        }

        #[test]
        fn only_the_standard_form_is_accepted(text in damaged(any::<u128>().prop_map(format))) {
            prop_assert_eq!(parse(&text).map(format), is_valid(&text).then(|| text.to_lowercase()));
        }
    }
}
