//! Removes secrets from URLs and texts of the configuration before they are shown in logs, errors,
//! check output or the API.
//!
//! Parts that may hold a secret are hidden whatever their name. Invalid URLs are accepted, since
//! errors show them too.

/// Replaces a secret, as in Go's HTTP client.
const HIDDEN: &str = "***";

/// Arguments of cloud auto-join (`provider=aws region=...`) that are no secrets.
const DISCOVERY_KEYS: [&str; 5] = ["provider", "region", "tag_key", "tag_value", "addr_type"];

/// The parts of a URL.
struct Parts<'a> {
    /// With its `://`; empty if there is none.
    scheme: &'a str,
    user: Option<&'a str>,
    /// With the port.
    host: &'a str,
    /// Path, query and fragment.
    rest: &'a str,
}

fn split_url(url: &str) -> Parts<'_> {
    let has_scheme = |at: &usize| !url[..*at].contains(['/', '?', '@']);
    let (scheme, after) = url.split_at(url.find("://").filter(has_scheme).map_or(0, |at| at + 3));
    let end_of_host = |text: &str| text.find(['/', '?', '#']).unwrap_or(text.len());

    // A password with an unescaped `/`, `?` or `#` looks like a port that is no number.
    let authority = &after[..end_of_host(after)];
    let host = authority.rsplit('@').next().unwrap_or_default();
    let has_bad_port = !host.ends_with(']')
        && host
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_err());
    let (user, after) = match if has_bad_port {
        after.rfind('@')
    } else {
        authority.rfind('@')
    } {
        Some(at) => (Some(&after[..at]), &after[at + 1..]),
        None => (None, after),
    };

    let (host, rest) = after.split_at(end_of_host(after));
    Parts {
        scheme,
        user,
        host,
        rest,
    }
}

/// A URL without its password and without the values of its query. A user name without a password
/// is hidden, since it may be a token.
pub fn url(url: &str) -> String {
    let Parts {
        scheme,
        user,
        host,
        rest,
    } = split_url(url);
    let user = match user.map(|user| user.split_once(':')) {
        None => String::new(),
        Some(Some((name, password))) if !password.is_empty() => format!("{name}:{HIDDEN}@"),
        Some(_) => format!("{HIDDEN}@"),
    };

    let (path, query) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
    let pair = |pair: &str| match pair.split_once('=') {
        Some((name, _)) => format!("{name}={HIDDEN}"),
        None => pair.to_owned(),
    };
    let query = query.split('&').map(pair).collect::<Vec<_>>().join("&");
    format!("{scheme}{user}{host}{path}{query}")
}

/// Only the scheme and the host of a URL whose path may be a secret, as that of a webhook is.
pub fn origin(url: &str) -> String {
    let Parts {
        scheme, host, rest, ..
    } = split_url(url);
    if matches!(rest, "" | "/") {
        format!("{scheme}{host}{rest}")
    } else {
        format!("{scheme}{host}/{HIDDEN}")
    }
}

/// A text in which each word that is a [`url`] has lost its secrets.
pub fn text(text: &str) -> String {
    let ends_word = |c: char| c.is_whitespace() || matches!(c, '"' | '`');
    let word = |token: &str| {
        let (word, end) = token.split_at(token.trim_end_matches(ends_word).len());
        let has_password = word
            .rsplit_once('@')
            .is_some_and(|(user, _)| user.contains(':'));
        if word.contains("://") || has_password {
            url(word) + end
        } else {
            token.to_owned()
        }
    };
    text.split_inclusive(ends_word).map(word).collect()
}

/// The value of an option: a [`text`], or arguments of cloud auto-join, of which only the harmless
/// ones remain. A program of `retry_join` loses all its arguments.
pub fn setting(value: &str) -> String {
    if let Some((program, _)) = value
        .split_once(char::is_whitespace)
        .filter(|_| value.starts_with("exec="))
    {
        return format!("{program} {HIDDEN}");
    }
    if !value
        .split_whitespace()
        .any(|word| word.starts_with("provider="))
    {
        return text(value);
    }

    let is_harmless = |word: &&str| {
        word.split_once('=')
            .is_some_and(|(key, _)| DISCOVERY_KEYS.contains(&key))
    };
    let (mut visible, hidden): (Vec<&str>, Vec<&str>) =
        value.split_whitespace().partition(is_harmless);
    visible.extend((!hidden.is_empty()).then_some(HIDDEN));
    visible.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_passwords_and_values_of_queries() {
        for (input, visible) in [
            ("http://db:8080/health", "http://db:8080/health"),
            ("http://[::1]/users/@me?full", "http://[::1]/users/@me?full"),
            ("https://me:s3cret@db/health", "https://me:***@db/health"),
            ("https://s3cret@db", "https://***@db"),
            ("https://s3cret:@db", "https://***@db"),
            ("http://me:s3@cret@db:1/", "http://me:***@db:1/"),
            ("http://me:s3/cr#et@db/x", "http://me:***@db/x"),
            ("me:s3cret@db:3128", "me:***@db:3128"),
            (
                "http://db/x?key=s3cret&full&next=http://a:s3cret@b",
                "http://db/x?key=***&full&next=***",
            ),
            (
                "http://db#access_token=s3cret",
                "http://db#access_token=***",
            ),
            ("é://é:é@é", "é://é:***@é"),
            ("", ""),
        ] {
            assert_eq!(url(input), visible);
            assert_eq!(url(visible), visible, "hiding twice changes nothing");
        }
        assert_eq!(
            origin("https://me:s3cret@hooks.example/T0/s3cret?a=b"),
            "https://hooks.example/***"
        );
        assert_eq!(origin("http://db:1/"), "http://db:1/");
    }

    #[test]
    fn texts_and_settings_keep_everything_else() {
        let line = "Get \"http://me:s3cret@db/?a=s3cret\": refused; write to me@example.com\n\tat 10.0.0.1:80 ";
        assert_eq!(text(line), line.replace("s3cret", "***"));
        assert_eq!(
            setting("provider=aws secret_access_key=\"s3 cret\" region=eu"),
            "provider=aws region=eu ***"
        );
        assert_eq!(setting("exec=list s3cret"), "exec=list ***");
        assert_eq!(setting("provider=aws tag_key=a"), "provider=aws tag_key=a");
        assert_eq!(setting("10.0.0.1:8301"), "10.0.0.1:8301");
    }
}
