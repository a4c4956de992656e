//! The retired secrets of a node, each with its successors. Pure.
//!
//! A secret is a PEM block, a token or a gossip key. It is recognised by its content, in whichever
//! file it stands, so the rest of that file stays the operator's.
//!
//! Each line of the stored form has the SHA-256 of a retired secret, and its successors after tabs.
//! Their line breaks are written as `|`.

use std::collections::{BTreeMap, BTreeSet};

use causeway_util::uuid;

const BEGIN: &str = "-----BEGIN ";
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";
/// Begins a CA above a company's intermediate. Such blocks come and go with the one before them.
const ANCESTOR: &str = "-----BEGIN X509 CERTIFICATE-----";
const UUID_LENGTH: usize = 36;
/// The length of the shortest gossip key in base64.
const MIN_KEY_LENGTH: usize = 22;

/// Successors by the fingerprint of the secret that they replace. A CA is among its own successors
/// while both are trusted.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Ledger(BTreeMap<String, Vec<String>>);

impl std::fmt::Debug for Ledger {
    /// Never shows a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ledger").finish_non_exhaustive()
    }
}

/// The length of the PEM block with which a text begins.
fn block_length(text: &str) -> Option<usize> {
    let mut parts = text.strip_prefix(BEGIN)?.splitn(4, "-----");
    let is_closed = parts.nth(2)?.starts_with("END ");
    let rest = parts.next().filter(|_| is_closed)?;
    Some(text.len() - rest.len())
}

/// The length of the next piece of a text, and whether it may be a secret.
fn next_piece(text: &str) -> (usize, bool) {
    if let Some(mut length) = block_length(text) {
        while let Some(next) = text
            .get(length..)
            .map(str::trim_start)
            .filter(|next| next.starts_with(ANCESTOR))
            && let Some(more) = block_length(next)
        {
            length = text.len() - next.len() + more;
        }
        return (length, true);
    }
    if text.get(..UUID_LENGTH).is_some_and(uuid::is_valid) {
        return (UUID_LENGTH, true);
    }
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '+' || c == '/');
    match text.len() - rest.len() {
        // The word may end with the first part of a token.
        length @ MIN_KEY_LENGTH.. if rest.starts_with('-') => (length - 8, false),
        MIN_KEY_LENGTH.. => (text.len() - rest.trim_start_matches('=').len(), true),
        _ => (text.chars().next().map_or(0, char::len_utf8), false),
    }
}

fn pieces(mut text: &str) -> impl Iterator<Item = (&str, bool)> {
    std::iter::from_fn(move || {
        let (length, is_secret) = next_piece(text);
        let piece;
        (piece, text) = text.split_at_checked(length).filter(|_| length > 0)?;
        Some((piece, is_secret))
    })
}

/// The parts of a text that may be secrets.
pub fn secrets(text: &str) -> impl Iterator<Item = &str> {
    pieces(text).filter_map(|(piece, is_secret)| is_secret.then_some(piece))
}

/// Whether a text has a secret, with whichever line breaks.
pub fn contains(text: &str, secret: &str) -> bool {
    let sought = fingerprint(secret);
    secrets(text).any(|one| fingerprint(one) == sought)
}

/// Identifies a secret without revealing it.
pub fn fingerprint(secret: &str) -> String {
    let secret = secret.trim();
    let own = block_length(secret)
        .and_then(|length| secret.get(..length))
        .unwrap_or(secret);
    let bare = String::from_iter(own.split_whitespace());
    let digest = ring::digest::digest(&ring::digest::SHA256, bare.as_bytes());
    digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

impl Ledger {
    /// `None`: the text is damaged.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let entry = |line: &str| {
            let (retired, successors) = line
                .split_once('\t')
                .filter(|(retired, _)| retired.len() == 64)?;
            Some((
                retired.to_owned(),
                successors
                    .split('\t')
                    .map(|one| one.replace('|', "\n"))
                    .collect(),
            ))
        };
        let is_whole = text.is_empty() || text.ends_with('\n');
        text.lines()
            .map(entry)
            .collect::<Option<_>>()
            .filter(|_| is_whole)
            .map(Self)
    }

    pub(super) fn encode(&self) -> String {
        let line = |(retired, successors): (&String, &Vec<String>)| {
            format!("{retired}\t{}\n", successors.join("\t").replace('\n', "|"))
        };
        self.0.iter().map(line).collect()
    }

    /// Whether nothing has been retired.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a secret has succeeded another one, or stands beside its own successor.
    pub fn has_in_force(&self, secret: &str) -> bool {
        let sought = fingerprint(secret);
        self.0
            .values()
            .flatten()
            .any(|one| fingerprint(one) == sought)
    }

    /// Replaces `old`, and all that it has replaced, with the secrets in `new`.
    pub fn record(&mut self, old: &str, new: &str) {
        self.record_by(fingerprint(old), old, new);
    }

    /// As [`Ledger::record`], for a secret of which only the [`fingerprint`] is left.
    pub fn record_gone(&mut self, retired: &str, new: &str) {
        self.record_by(retired.to_owned(), new, new);
    }

    /// `first`: the content of the entry if there is none yet.
    fn record_by(&mut self, retired: String, first: &str, new: &str) {
        let new = Vec::from_iter(secrets(new).map(|one| one.replace(['\r', '\t'], "")));
        if new.iter().all(|one| fingerprint(one) == retired) {
            return;
        }
        for back in new
            .iter()
            .map(|one| fingerprint(one))
            .filter(|one| *one != retired)
        {
            self.0.remove(&back);
        }
        self.0
            .entry(retired.clone())
            .or_insert_with(|| vec![first.trim().replace(['\r', '\t'], "")]);
        for successors in self.0.values_mut() {
            let replace = |one: String| {
                if fingerprint(&one) == retired {
                    // A CA that stays keeps the ancestors with which it was recorded.
                    let stays = |next: &String| {
                        if fingerprint(next) == retired {
                            one.clone()
                        } else {
                            next.clone()
                        }
                    };
                    new.iter().map(stays).collect()
                } else {
                    vec![one]
                }
            };
            let mut seen = BTreeSet::new();
            *successors = successors
                .drain(..)
                .flat_map(replace)
                .filter(|one| seen.insert(fingerprint(one)))
                .collect();
        }
    }

    /// Drops the entries that hold such a secret.
    pub fn forget(&mut self, is_unwanted: impl Fn(&str) -> bool) {
        self.0
            .retain(|_, successors| !successors.iter().any(|one| is_unwanted(one)));
    }

    /// The text with successors in place of retired secrets; `None`: it has none of those.
    pub fn apply(&self, text: &str) -> Option<String> {
        if self.is_empty() {
            return None;
        }
        let mut present = BTreeSet::from_iter(
            secrets(text)
                .map(fingerprint)
                .filter(|one| !self.0.contains_key(one)),
        );
        let (mut out, mut has_removed) = (String::new(), false);
        for (piece, is_secret) in pieces(text) {
            has_removed &= piece.trim().is_empty();
            let entry = is_secret
                .then(|| self.0.get_key_value(&fingerprint(piece)))
                .flatten();
            let Some((own, successors)) = entry else {
                out.extend((!has_removed).then_some(piece));
                continue;
            };
            let mut kept = Vec::new();
            for one in successors {
                if !one.starts_with(CERTIFICATE) || present.insert(fingerprint(one)) {
                    kept.push(if fingerprint(one) == *own { piece } else { one });
                }
            }
            has_removed = kept.is_empty();
            out += &kept.join("\n");
        }
        (out != text).then_some(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(label: &str, body: &str) -> String {
        format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
    }

    #[test]
    fn every_earlier_file_leads_to_the_cas_of_now() {
        let [a, b, c, own] = ["AA", "BB", "CC", "DD"].map(|body| block("CERTIFICATE", body));
        let b = b + &block("X509 CERTIFICATE", "EE");
        let file = |cas: &[&String]| {
            format!(
                "# é\n{own}{}# end",
                String::from_iter(cas.iter().map(|one| one.as_str()))
            )
        };
        let (mut ledger, mut earlier) = (Ledger::default(), vec![file(&[&a])]);
        for (old, new, expected) in [
            (&a, format!("{a}{b}"), file(&[&a, &b])),
            (&a, b.clone(), file(&[&b])),
            (&b, format!("{b}{c}"), file(&[&b, &c])),
            (&b, c.clone(), file(&[&c])),
        ] {
            ledger.record(old, &new);
            ledger = Ledger::parse(&ledger.encode()).unwrap();
            for text in &earlier {
                assert_eq!(ledger.apply(text).as_ref(), Some(&expected), "{text}");
            }
            assert_eq!(ledger.apply(&expected), None);
            earlier.push(expected);
        }
        assert_eq!(
            ledger.apply(&a.replace('\n', "\r\n")).unwrap().trim(),
            c.trim()
        );
        assert!(Ledger::parse(ledger.encode().trim_end()).is_none());
        // A file may be read while it is written.
        for text in &earlier {
            for part in (0..text.len()).filter_map(|end| text.get(..end)) {
                assert_eq!(
                    String::from_iter(pieces(part).map(|(piece, _)| piece)),
                    part
                );
            }
        }
    }

    #[test]
    fn tokens_and_gossip_keys_are_found_in_any_syntax_and_new_ones_win() {
        for [first, second, third, chosen] in [
            [1, 2, 3, 4].map(uuid::v4_from_bits),
            ["A", "B", "C", "D"].map(|letter| format!("/{}+=", letter.repeat(41))),
        ] {
            let mut ledger = Ledger::default();
            ledger.record(&first, &second);
            ledger.record(&second, &third);
            assert!(!ledger.encode().contains(&first) && !ledger.encode().contains(&second));
            for form in [
                "@",
                "{\"a\":\"@\",\"b\":\"@\"}",
                "SECRET=@\r\n",
                "-flag=@ -other",
            ] {
                assert_eq!(
                    ledger.apply(&form.replace('@', &first)),
                    Some(form.replace('@', &third))
                );
                assert_eq!(ledger.apply(&form.replace('@', &chosen)), None);
            }
        }
    }
}
