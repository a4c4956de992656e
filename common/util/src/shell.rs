//! Quotes users' text in the commands that advice shows, so that they can be pasted into a shell.

/// The text as one word of a POSIX shell. An ordinary name or path stays as it is.
pub fn word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+:@".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_shell_would_change_is_quoted() {
        for (text, expected) in [
            ("web-1.dc2", "web-1.dc2"),
            ("", "''"),
            ("a b", "'a b'"),
            ("*", "'*'"),
            ("$(id);x", "'$(id);x'"),
            ("it's", r"'it'\''s'"),
        ] {
            assert_eq!(word(text), expected);
        }
    }
}
