//! Percent-encoding (RFC 3986).

/// Encodes all but unreserved characters and, in paths, slashes.
pub fn encode(text: &str, is_path: bool) -> String {
    let mut out = String::with_capacity(text.len());
    for b in text.bytes() {
        match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                out.push(char::from(b))
            }
            b'/' if is_path => out.push('/'),
            _ => out.push_str(&format!("%{b:02X}")),
        }
    }
    out
}

/// Decodes `%41` and, in queries, `+`; `None`: an escape is malformed.
pub fn decode(text: &str, is_query: bool) -> Option<Vec<u8>> {
    if !(text.contains('%') || is_query && text.contains('+')) {
        return Some(text.as_bytes().to_vec());
    }
    let mut bytes = text.bytes();
    let mut out = Vec::with_capacity(text.len());
    let digit = |b: u8| {
        char::from(b)
            .to_digit(16)
            .and_then(|d| u8::try_from(d).ok())
    };
    while let Some(b) = bytes.next() {
        out.push(match b {
            b'%' => (digit(bytes.next()?)? << 4) | digit(bytes.next()?)?,
            b'+' if is_query => b' ',
            b => b,
        });
    }
    Some(out)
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
