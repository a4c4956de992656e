//! Percent-encoding (RFC 3986).

/// Encodes all but unreserved characters and, in paths, slashes.
pub fn encode(text: &str, path: bool) -> String {
    let mut out = String::with_capacity(text.len());
    for b in text.bytes() {
        match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(char::from(b)),
            b'/' if path => out.push('/'),
            _ => out.push_str(&format!("%{b:02X}")),
        }
    }
    out
}

/// Decodes `%41` and, in queries, `+`; `None`: an escape is malformed.
pub fn decode(text: &str, plus: bool) -> Option<Vec<u8>> {
    if !(text.contains('%') || plus && text.contains('+')) {
        return Some(text.as_bytes().to_vec());
    }
    let mut bytes = text.bytes();
    let mut out = Vec::with_capacity(text.len());
    let digit = |b: u8| char::from(b).to_digit(16).and_then(|d| u8::try_from(d).ok());
    while let Some(b) = bytes.next() {
        out.push(match b {
            b'%' => (digit(bytes.next()?)? << 4) | digit(bytes.next()?)?,
            b'+' if plus => b' ',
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
        assert_eq!(super::decode("a%2Fb+c", true).as_deref(), Some(&b"a/b c"[..]));
        assert_eq!(super::decode("a+%fF", false).as_deref(), Some(&b"a+\xff"[..]));
        for bad in ["%", "%4", "%4x", "%+1", "a%zz"] {
            assert_eq!(super::decode(bad, false), None, "{bad}");
        }
    }
}
