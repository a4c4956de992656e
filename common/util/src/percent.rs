//! Percent-encoding (RFC 3986).

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');

/// Encodes all but unreserved characters and, in paths, slashes.
pub fn encode(text: &str, is_path: bool) -> String {
    utf8_percent_encode(text, if is_path { RESERVED_IN_PATH } else { RESERVED }).collect()
}

/// Decodes `%41` and, in queries, `+`; `None`: an escape is malformed.
pub fn decode(text: &str, is_query: bool) -> Option<Vec<u8>> {
    let spaced = (is_query && text.contains('+')).then(|| text.replace('+', " "));
    let bytes =
        std::borrow::Cow::from(percent_decode_str(spaced.as_deref().unwrap_or(text))).into_owned();
    // The library keeps a malformed escape, whereas Go refuses it.
    (bytes.len() + 2 * text.matches('%').count() == text.len()).then_some(bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_paths_keep_their_slashes() {
        assert_eq!(super::encode("a b/c?d", true), "a%20b/c%3Fd");
        assert_eq!(super::encode("a/ü", false), "a%2F%C3%BC");
    }

    #[test]
    fn damaged_escapes_are_refused() {
        assert_eq!(
            super::decode("a%2Fb+c", true).as_deref(),
            Some(&b"a/b c"[..])
        );
        assert_eq!(
            super::decode("a+%fF", false).as_deref(),
            Some(&b"a+\xff"[..])
        );
        for bad in ["%", "%4", "%4x", "%+1", "a%zz"] {
            assert_eq!(super::decode(bad, false), None, "{bad}");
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
        fn encoded_text_is_decoded_again(text in "(?s).{0,30}", is_path: bool, is_query: bool) {
            let encoded = encode(&text, is_path);
            let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~%".contains(&byte);
            prop_assert!(encoded.bytes().all(|byte| is_safe(byte) || (is_path && byte == b'/')));
            prop_assert_eq!(decode(&encoded, is_query), Some(text.into_bytes()));
        }

        #[test]
        fn each_escape_becomes_one_byte(text in noise(&["%", "4", "f", "F", "g", "+", "/", "é"], 10), is_query: bool) {
            if let Some(bytes) = decode(&text, is_query) {
                prop_assert_eq!(bytes.len(), text.len() - 2 * text.matches('%').count());
            }
        }
    }
}
