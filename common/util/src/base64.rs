//! Base64 as Go decodes it, with line breaks anywhere, as from `base64` and PEM tools.

use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine};

/// Go checks the padding, but ignores surplus bits in the last character.
const ENGINE: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::RequireCanonical)
        .with_decode_allow_trailing_bits(true),
);

/// Invalid base64, with Go's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("illegal base64 data at input byte {at}")]
pub struct Base64Error {
    /// Offset of the first invalid byte, including line breaks.
    pub at: usize,
}

/// Decodes base64 with or without line breaks.
///
/// # Errors
/// The offset of the first invalid byte.
pub fn decode(text: impl AsRef<[u8]>) -> Result<Vec<u8>, Base64Error> {
    let text = text.as_ref();
    let is_line_end = |b: &u8| matches!(b, b'\r' | b'\n');
    let joined: Vec<u8>;
    let data = if text.iter().any(is_line_end) {
        joined = text.iter().copied().filter(|b| !is_line_end(b)).collect();
        &joined
    } else {
        text
    };
    ENGINE.decode(data).map_err(|error| {
        let at = match error {
            DecodeError::InvalidByte(at, _) | DecodeError::InvalidLastSymbol { offset: at, .. } => {
                at
            }
            DecodeError::InvalidLength(_) | DecodeError::InvalidPadding => data.len(),
        };
        let offset = text
            .iter()
            .enumerate()
            .filter(|(_, b)| !is_line_end(b))
            .map(|(offset, _)| offset)
            .nth(at);
        Base64Error {
            at: offset.unwrap_or(text.len()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_may_be_broken_and_nothing_else() {
        for (text, expected) in [
            ("dGVzdA==", Ok("test")),
            ("dGVz\ndA==\n", Ok("test")),
            ("dGVz\r\ndA==\r\n", Ok("test")),
            ("dGVzdB==", Ok("test")),
            ("", Ok("")),
            ("!!", Err(0)),
            ("dG\nVz!A==", Err(5)),
            ("dGVz dA==", Err(4)),
            ("dGVzdA", Err(6)),
        ] {
            let expected = expected
                .map(|text: &str| text.as_bytes().to_vec())
                .map_err(|at| Base64Error { at });
            assert_eq!(decode(text), expected, "{text:?}");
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
        fn encoded_bytes_are_decoded_whatever_the_line_breaks(
            bytes in prop::collection::vec(any::<u8>(), 0..100),
            line_len in 1..80_usize,
            line_end in "\n|\r\n",
        ) {
            let text = ENGINE.encode(&bytes);
            let lines: Vec<&[u8]> = text.as_bytes().chunks(line_len).collect();
            prop_assert_eq!(decode(lines.join(line_end.as_bytes())), Ok(bytes));
        }

        #[test]
        fn a_foreign_character_is_reported_at_its_offset(
            before in "([A-Za-z0-9+/]{4}\n?){0,5}[A-Za-z0-9+/]{0,3}",
            foreign in "[ !_-]",
            after in "[A-Za-z0-9+/\n]{0,12}",
        ) {
            let result = decode(format!("{before}{foreign}{after}"));
            prop_assert_eq!(result, Err(Base64Error { at: before.len() }));
        }

        #[test]
        fn errors_point_into_the_text(text in damaged("[A-Za-z0-9+/\r\n]{0,20}={0,2}")) {
            if let Err(error) = decode(&text) {
                prop_assert!(error.at <= text.len());
            }
        }
    }
}
