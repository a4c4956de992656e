//! Consul's rules for names in access control.

/// Letters, digits, dashes and underscores, up to `max_bytes` bytes.
pub fn is_name(name: &str, max_bytes: usize) -> bool {
    (1..=max_bytes).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}

/// The name of a policy, which may contain one `/` after its first character. The prefix `builtin/`
/// is reserved.
pub fn is_policy_name(name: &str) -> bool {
    let is_reserved = name.to_ascii_lowercase().starts_with("builtin/");
    !is_reserved && !name.starts_with('/') && is_name(&name.replacen('/', "-", 1), 128)
}

/// A service or node name in an identity: lower case, beginning and ending with a letter or digit.
pub fn is_plain_name(name: &str, max_bytes: usize) -> bool {
    let ends = |b: Option<&u8>| b.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    is_name(name, max_bytes)
        && !name.bytes().any(|b| b.is_ascii_uppercase())
        && ends(name.as_bytes().first())
        && ends(name.as_bytes().last())
}
