//! Decodes text files: UTF-8, with or without a byte order mark.

/// Reason of rejected bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// UTF-16, which Notepad and PowerShell's `>` write.
    #[error("is UTF-16: save it as UTF-8")]
    Utf16,
    /// Another encoding, such as an older code page.
    #[error("is not UTF-8 in line {line}: save it as UTF-8")]
    Line {
        /// First line that is not UTF-8, from 1.
        line: usize,
    },
}

/// Decodes UTF-8, and removes a byte order mark.
///
/// Other encodings are rejected, never guessed.
pub fn decode(bytes: &[u8]) -> Result<&str, TextError> {
    // JSON, HCL and PEM start with an ASCII character, which UTF-16 encodes as a zero byte and
    // another one.
    if matches!(
        bytes,
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 1..=u8::MAX, ..] | [1..=u8::MAX, 0, ..]
    ) {
        return Err(TextError::Utf16);
    }
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.strip_prefix('\u{feff}').unwrap_or(text)),
        Err(error) => {
            let before = bytes.get(..error.valid_up_to()).unwrap_or_default();
            Err(TextError::Line {
                line: before.iter().filter(|b| **b == b'\n').count() + 1,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_are_read_or_named() {
        let utf16 = |text: &str, order: fn(u16) -> [u8; 2]| {
            text.encode_utf16().flat_map(order).collect::<Vec<u8>>()
        };
        for (bytes, expected) in [
            (b"{}".to_vec(), Ok("{}")),
            (b"\xef\xbb\xbf{}".to_vec(), Ok("{}")),
            (b"\xef\xbb\xbf".to_vec(), Ok("")),
            (b"".to_vec(), Ok("")),
            ("a = \"é\"".into(), Ok("a = \"é\"")),
            (utf16("\u{feff}{}", u16::to_le_bytes), Err(TextError::Utf16)),
            (utf16("\u{feff}{}", u16::to_be_bytes), Err(TextError::Utf16)),
            (utf16("{}", u16::to_le_bytes), Err(TextError::Utf16)),
            (utf16("{}", u16::to_be_bytes), Err(TextError::Utf16)),
            (
                b"a = 1\nb = \"caf\xe9\"".to_vec(),
                Err(TextError::Line { line: 2 }),
            ),
        ] {
            assert_eq!(decode(&bytes), expected, "{bytes:?}");
        }
    }
}
