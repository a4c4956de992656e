//! Booleans in Go's notation, as in Consul's files, flags, parameters and filters.

/// Parses the spellings that Go's `strconv.ParseBool` accepts.
pub fn parse(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn only_gos_spellings_are_booleans() {
        for (text, expected) in [
            ("true", Some(true)),
            ("True", Some(true)),
            ("t", Some(true)),
            ("1", Some(true)),
            ("FALSE", Some(false)),
            ("0", Some(false)),
            ("yes", None),
            ("on", None),
            ("tRUE", None),
            (" true", None),
            ("", None),
        ] {
            assert_eq!(parse(text), expected, "{text:?}");
        }
    }
}
