//! Keeps ACL tokens inside this datacenter: calls to another one carry a token derived for that
//! datacenter.

use causeway_proto::access::{ANONYMOUS_SECRET, DerivedToken};
use causeway_proto::meta::{DATACENTER, TOKEN};
use http::{HeaderMap, HeaderValue};

/// Replaces the token of an outgoing call by the one derived for its datacenter.
pub(crate) fn derive(headers: &mut HeaderMap) {
    let Some(token) = headers.get(TOKEN) else {
        return;
    };
    let to = headers
        .get(DATACENTER)
        .and_then(|dc| dc.to_str().ok())
        .unwrap_or_default();
    if token == ANONYMOUS_SECRET {
        return;
    }
    // A value that is no text is no token; its bytes must not leave either.
    let derived = DerivedToken::new(&String::from_utf8_lossy(token.as_bytes()), to).to_text();
    let mut value = HeaderValue::try_from(derived).unwrap_or(HeaderValue::from_static("derived:"));
    value.set_sensitive(true);
    headers.insert(TOKEN, value);
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "9f2b7c1e-0000-4000-8000-000000000001";

    #[test]
    fn tokens_leave_as_what_is_derived_of_them() {
        let sent = |to: &'static str, token: &'static [u8]| {
            let mut headers = HeaderMap::new();
            headers.insert(DATACENTER, HeaderValue::from_static(to));
            headers.append(TOKEN, HeaderValue::from_bytes(token).unwrap());
            headers.append(TOKEN, HeaderValue::from_static(SECRET));
            derive(&mut headers);
            let tokens: Vec<_> = headers
                .get_all(TOKEN)
                .iter()
                .map(|v| v.to_str().unwrap_or("?").to_owned())
                .collect();
            tokens.join(" ")
        };
        assert_eq!(
            sent("dc2", SECRET.as_bytes()),
            DerivedToken::new(SECRET, "dc2").to_text()
        );
        assert!(sent("dc2", b"\xff").starts_with("derived:"));

        // A token derived by another datacenter is not forwarded.
        let theirs = DerivedToken::new(SECRET, "dc3").to_text();
        let mut headers = HeaderMap::new();
        headers.insert(DATACENTER, HeaderValue::from_static("dc3"));
        headers.insert(TOKEN, HeaderValue::try_from(&theirs).unwrap());
        derive(&mut headers);
        assert_ne!(headers[TOKEN], theirs);
    }
}
