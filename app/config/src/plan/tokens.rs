//! Tokens that servers create together with the first one (`acl.initial_tokens`).

use causeway_proto::access::{ANONYMOUS_SECRET, Ruleset, Secret};
use causeway_proto::name;
pub use causeway_server::access::acl::InitialToken;
use causeway_server::access::names::is_name;
use causeway_util::uuid;

use super::reader::{Reader, for_each_object};
use crate::options::{ConfigError, Settings, table as t};

const KEYS: &[&str] = &["name", "secret", "rules", "datacenters"];

/// Reads the blocks. Names and secrets must be unique. `warned` gets the rules without effect.
pub fn initial(s: &Settings, warned: &mut Settings) -> Result<Vec<InitialToken>, ConfigError> {
    let mut all: Vec<InitialToken> = Vec::new();
    let first = [&t::ACL_TOKENS_INITIAL_MANAGEMENT, &t::ACL_TOKENS_MASTER]
        .into_iter()
        .find_map(|def| s.optional_string(def));
    for (v, origin) in s.raw(&t::ACL_INITIAL_TOKENS) {
        for_each_object(v, origin, t::ACL_INITIAL_TOKENS.key, &mut |object| {
            let reader = Reader::new(origin, t::ACL_INITIAL_TOKENS.key, object);
            reader.reject_unknown_keys(KEYS)?;

            let name = reader.string("name")?;
            let secret = reader.string("secret")?;
            let rules = reader.string("rules")?;
            if !is_name(&name, 128) || all.iter().any(|other| other.name == name) {
                return Err(reader.error(
                    "name",
                    "is missing, in use already, or has more than letters, digits, - and _",
                ));
            }
            if !uuid::is_valid(&secret) && secret != ANONYMOUS_SECRET
                || first.as_ref() == Some(&secret)
                || all.iter().any(|other| other.secret.0 == secret)
            {
                return Err(reader.error(
                    "secret",
                    "must be \"anonymous\" or a UUID, which no other token has",
                ));
            }
            let refusal = |e| reader.error("rules", format!("make no sense: {e}"));
            let rules = match Ruleset::prepare(&rules) {
                Ok(rules) => rules,
                // The token usually exists already, so a server that stays down protects nothing.
                Err(error) => {
                    Ruleset::parse(&rules).map_err(refusal)?;
                    warned.tolerate(refusal(error));
                    rules
                }
            };

            let datacenters = reader.list("datacenters")?;
            let datacenters = datacenters.iter().map(|dc| name::datacenter(dc));
            let datacenters = datacenters
                .collect::<Result<_, _>>()
                .map_err(|e| reader.error("datacenters", e))?;
            all.push(InitialToken {
                name,
                secret: Secret(secret),
                rules,
                datacenters,
            });
            Ok(())
        })?;
    }

    if first.is_none() && !all.is_empty() {
        return Err(s.error(
            &t::ACL_INITIAL_TOKENS,
            "needs acl.tokens.initial_management: the servers make these tokens together with that one",
        ));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(tokens: &str, more: &str) -> Result<Vec<InitialToken>, String> {
        let mut settings = Settings::default();
        settings
            .read_text(
                "x.json",
                &format!(r#"{{"acl":{{"initial_tokens":{tokens}{more}}}}}"#),
                false,
            )
            .unwrap();
        let mut warned = settings.clone();
        let tokens = initial(&settings, &mut warned).map_err(|e| e.to_string())?;
        warned
            .refuse_mistakes()
            .map_err(|e| format!("tolerated: {e}"))?;
        Ok(tokens)
    }

    #[test]
    fn initial_tokens_are_read_or_refused_by_name() {
        const FIRST: &str =
            r#","tokens":{"initial_management":"9f2b7c1e-0000-4000-8000-000000000001"}"#;
        let one = r#"{"name":"dc2","secret":"9f2b7c1e-0000-4000-8000-000000000002","rules":"acl = \"write\"","datacenters":["DC2"]}"#;
        let made = read(&format!("[{one}]"), FIRST).unwrap();
        assert_eq!(
            (made[0].name.as_str(), made[0].datacenters.as_slice()),
            ("dc2", &["dc2".to_owned()][..])
        );
        assert!(!format!("{made:?}").contains("9f2b"), "{made:?}");
        let capitals = read(&one.replace("acl = ", "ACL = "), FIRST).unwrap();
        assert_eq!(capitals[0].rules, made[0].rules);
        let misspelt = read(&one.replace("acl = ", "alc = "), FIRST).unwrap_err();
        assert!(
            misspelt.starts_with("tolerated") && misspelt.contains("alc"),
            "{misspelt}"
        );
        let same = one.replace("0002", "0001");
        let unread = one.replace("acl = ", "acl ");
        for (tokens, more, expected) in [
            (
                format!("[{one}]"),
                "",
                "needs acl.tokens.initial_management",
            ),
            (format!("[{one},{one}]"), FIRST, "acl.initial_tokens.name"),
            (format!("[{same}]"), FIRST, "acl.initial_tokens.secret"),
            (format!("[{unread}]"), FIRST, "acl.initial_tokens.rules"),
            (
                r#"[{"name":"a","token":"b"}]"#.to_owned(),
                FIRST,
                "acl.initial_tokens.token",
            ),
        ] {
            let error = read(&tokens, more).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("9f2b"),
                "{error}"
            );
        }
    }
}
