//! Removes secrets from recorded data. Causeway's agents already hide theirs; this covers all
//! others. Pure.

use causeway_config::plan::watches;
use causeway_util::redact;
use serde_json::Value;

/// Replaces secrets; Consul's.
const HIDDEN: &str = "hidden";

/// Removes the command's own credentials, fields named like secrets, and the secrets of URLs,
/// watches and cloud auto-join.
pub struct Scrub(Vec<String>);

impl Scrub {
    /// Ignores secrets below four bytes, which would match everywhere.
    pub fn new(secrets: Vec<String>) -> Self {
        Self(secrets.into_iter().filter(|s| s.len() >= 4).collect())
    }

    /// Hides fields of a document that are named like secrets, and the known secrets anywhere.
    pub fn value(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.text(&redact::setting(text)),
            Value::Array(items) => items.iter_mut().for_each(|v| self.value(v)),
            Value::Object(map) => {
                for (name, v) in map.iter_mut() {
                    match v {
                        Value::String(text) if secret(name) && !text.is_empty() => {
                            HIDDEN.clone_into(text)
                        }
                        Value::String(text) if name == "CirconusSubmissionURL" => {
                            *text = redact::origin(text)
                        }
                        v if name == "Watches" => *v = watches::redacted(v),
                        v => self.value(v),
                    }
                }
            }
            _ => {}
        }
    }

    /// Hides the known secrets in a text, and those of its URLs.
    pub fn text(&self, text: &str) -> String {
        self.0.iter().fold(redact::text(text), |text, secret| {
            text.replace(secret, HIDDEN)
        })
    }
}

/// Whether a field is named like a secret, by its suffix (`ACLMasterToken`, `EncryptKey`,
/// `auth_key`, but not `KeyFile`).
fn secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    [
        "token",
        "secret",
        "secretid",
        "password",
        "encryptkey",
        "encrypt",
        "privatekey",
        "_key",
        "apikey",
        "authkey",
    ]
    .iter()
    .any(|word| name.ends_with(word))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// As agents of release 0.2.0 answer.
    #[test]
    fn secrets_without_a_telling_name_are_left_out() {
        let config = json!({"path": "http://me:hunter2@hook/hunter2", "header": {"Authorization": ["hunter2"]}});
        let mut value = json!({"Watches": [{"type": "nodes", "http_handler_config": config}], "RetryJoinLAN": ["provider=aws x=hunter2"]});
        let scrub = Scrub::new(Vec::new());
        scrub.value(&mut value);
        assert!(
            !value.to_string().contains("hunter2") && value["Watches"][0]["type"] == "nodes",
            "{value}"
        );
        assert_eq!(
            scrub.text("Post \"http://me:hunter2@hook\": refused"),
            "Post \"http://me:***@hook\": refused"
        );
    }

    #[test]
    fn secrets_are_left_out() {
        let scrub = Scrub::new(vec!["s3cret".into(), "a".into()]);
        let mut value = json!({
            "ACLMasterToken": "root", "EncryptKey": "k", "KeyFile": "/etc/key.pem", "ACLTokenReplication": false,
            "Empty": {"Token": ""}, "list": [{"Password": "p"}, "the s3cret is a s3cret"],
        });
        scrub.value(&mut value);
        assert_eq!(
            value,
            json!({
                "ACLMasterToken": "hidden", "EncryptKey": "hidden", "KeyFile": "/etc/key.pem", "ACLTokenReplication": false,
                "Empty": {"Token": ""}, "list": [{"Password": "hidden"}, "the hidden is a hidden"],
            })
        );
    }
}
