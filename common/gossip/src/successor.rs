//! Seals new secrets so that only holders of the old ones can read them.

use causeway_proto::access::Secret;
use causeway_util::uuid;
use ring::aead::NONCE_LEN;

use super::envelope::Envelope;
use super::fingerprint::{derive, fingerprint};
use super::key::Key;

/// Maximum number of secrets replaced at a time.
pub const MAX_SECRETS: usize = 256;

const KEY: &[u8] = b"causeway: what follows this secret\0";

/// End of the first and the last line of a private key in PEM.
const PRIVATE_KEY: &str = "PRIVATE KEY-----";

/// The tokens and private keys in a text.
pub fn find(text: &str) -> Vec<Secret> {
    let words = text
        .split(|c: char| !c.is_ascii_hexdigit() && c != '-')
        .filter(|word| uuid::is_valid(word));
    let keys = text.match_indices("-----BEGIN ").filter_map(|(begin, _)| {
        let rest = text.get(begin..)?;
        let end = rest.find("-----END ")?;
        let end = end + rest.get(end..)?.find(PRIVATE_KEY)? + PRIVATE_KEY.len();
        // A match that begins at a certificate would end at the next key.
        rest.get(..end).filter(|key| {
            key.lines()
                .next()
                .is_some_and(|first| first.ends_with(PRIVATE_KEY))
        })
    });
    words.chain(keys).map(Secret::from).collect()
}

fn envelope(old: &Secret) -> Option<Envelope> {
    Some(Envelope::new(
        &[Key::new(&derive(KEY, old)).ok()?],
        true,
        true,
    ))
}

/// Seals a new secret for holders of the old one. The nonce must be new and random for each call.
pub fn seal(old: &Secret, new: &Secret, nonce: [u8; NONCE_LEN]) -> Option<Vec<u8>> {
    let sealed = envelope(old)?.seal(nonce, new.0.as_bytes());
    Some([fingerprint(old).as_slice(), &sealed].concat())
}

/// Opens a sealed secret if the old one is among `known`. Returns the old and the new one.
pub(super) fn open(sealed: &[u8], known: &[Secret]) -> Option<(Secret, Secret)> {
    let (old_fingerprint, sealed) = sealed.split_first_chunk::<32>()?;
    let old = known
        .iter()
        .find(|secret| fingerprint(secret) == *old_fingerprint)?;
    let new = String::from_utf8(envelope(old)?.open(sealed).ok()?).ok()?;
    Some((old.clone(), Secret(new)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_found_in_files() {
        let token = "9f2b7c1e-0000-4000-8000-000000000001";
        let key = |kind: &str| format!("-----BEGIN {kind}-----\nMC4C\n-----END {kind}-----");
        let found = |text: String| {
            find(&text)
                .into_iter()
                .map(|secret| secret.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            found(format!(r#"{{"agent":"{token}","id":"{}"}}"#, &token[1..])),
            [token]
        );
        let private = key("PRIVATE KEY");
        let ec = key("EC PRIVATE KEY");
        let text = format!(
            "{}\n{private}\n{}\n{ec}\n",
            key("CERTIFICATE"),
            key("EC PARAMETERS")
        );
        assert_eq!(found(text), [private, ec]);
        assert!(found("-----BEGIN PRIVATE KEY-----\n".to_owned()).is_empty());
    }

    #[test]
    fn a_successor_can_be_read_only_with_the_old_secret() {
        let [old, new, other] = ["old", "new", "other"].map(|text| Secret(text.to_owned()));
        let sealed = seal(&old, &new, [7; NONCE_LEN]).unwrap();
        // A file may end with a line break.
        let known = [other.clone(), Secret("old\n".to_owned())];
        assert_eq!(
            open(&sealed, &known).map(|(_, new)| new.0),
            Some(new.0.clone())
        );
        assert!(
            open(&sealed, std::slice::from_ref(&other)).is_none() && open(&sealed, &[]).is_none()
        );
        assert!(open(&sealed[..40], &known).is_none() && open(b"", &known).is_none());
        let mut altered = sealed;
        altered[50] ^= 1;
        assert!(open(&altered, &known).is_none());
        assert_ne!(fingerprint(&old), fingerprint(&other));
    }
}
