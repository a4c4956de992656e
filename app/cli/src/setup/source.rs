//! Tells from its content what the operand of `setup` is, and reads it.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use causeway_proto::join_token::{Token, TokenError};
use causeway_util::text;
use flate2::read::GzDecoder;

use super::bundle::Bundle;
use crate::export_config::MAX_BYTES;

pub(super) enum Source {
    Files(Bundle),
    Token(Token),
}

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The place of the word "ustar" in the first header of an archive.
const TAR_MAGIC_OFFSET: usize = 257;

fn read_bounded(reader: impl Read) -> io::Result<Vec<u8>> {
    // An archive of the largest export also has headers.
    let limit = 2 * MAX_BYTES;
    let mut bytes = Vec::new();
    reader.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::other(format!(
            "it has more than {} MiB. Leave the data out, as `causeway export-config` does",
            limit >> 20
        )));
    }
    Ok(bytes)
}

impl Source {
    pub(super) fn read(operand: &str) -> Result<Self, String> {
        if operand == "-" {
            if io::stdin().is_terminal() {
                eprintln!("Paste the join token, and press Enter and Ctrl-D.");
            }
            let read = read_bounded(io::stdin()).map_err(|error| error.to_string());
            return read
                .and_then(|bytes| Self::parse(&bytes))
                .map_err(|reason| format!("cannot use standard input: {reason}"));
        }

        let path = Path::new(operand);
        if !path.exists() {
            match Token::parse(operand) {
                Ok(token) => return Ok(Self::Token(token)),
                Err(TokenError::NoToken) => {}
                // The message must not repeat the secret.
                Err(error) => return Err(format!("cannot use the token: {error}")),
            }
        }
        let source = if path.is_dir() {
            Bundle::of_directory(path).map(Self::Files)
        } else {
            let read = File::open(path).and_then(read_bounded);
            read.map_err(|error| error.to_string())
                .and_then(|bytes| Self::parse(&bytes))
        };
        // A token that has lost its beginning looks like the name of a file, and is still a secret.
        let is_secret = !path.exists() && !operand.contains('/') && operand.len() > 64;
        let name = if is_secret {
            "the source as a token or as a file"
        } else {
            operand
        };
        source.map_err(|reason| format!("cannot use {name}: {reason}"))
    }

    fn parse(bytes: &[u8]) -> Result<Self, String> {
        if bytes.starts_with(&GZIP_MAGIC) {
            let plain = read_bounded(GzDecoder::new(bytes)).map_err(|error| error.to_string())?;
            return Bundle::of_archive(&plain).map(Self::Files);
        }
        let magic = bytes.get(TAR_MAGIC_OFFSET..).unwrap_or_default();
        if magic.starts_with(b"ustar") && bytes.contains(&0) {
            return Bundle::of_archive(bytes).map(Self::Files);
        }
        // `tar` writes only zeros if it finds no file.
        let bytes = if bytes.iter().all(|byte| *byte == 0) {
            &[]
        } else {
            bytes
        };
        let text = text::decode(bytes).map_err(|error| format!("it is no archive, and {error}"))?;
        Token::parse(text)
            .map(Self::Token)
            .map_err(|error| match error {
                TokenError::Empty => {
                    "it is empty. If another command should have written it, correct that one"
                        .to_owned()
                }
                TokenError::NoToken => {
                    "it is neither a join token nor a tar archive. For a generated \
                                    directory, name the directory itself"
                        .to_owned()
                }
                error => error.to_string(),
            })
    }
}
