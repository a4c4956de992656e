//! Auth methods of type `kubernetes`: the cluster's API names the service account of a token, and
//! Consul's annotation may override its name. Pure; [`super::remote_keys`] sends the requests.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::claims::Claims;
use super::config::Cluster;
use super::json;

/// Annotation with the service name that replaces the account's name.
const SERVICE_NAME: &str = "consul.hashicorp.com/service-name";

/// Why a token has no valid service account.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReviewError {
    #[error("lookup failed: the answer is no {0}")]
    Unreadable(&'static str),
    #[error("lookup failed: {0}")]
    Refused(String),
    #[error("lookup failed: service account jwt not valid")]
    Invalid,
    #[error("lookup failed: username returned is not a service account")]
    NoAccount,
}

/// A service account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    namespace: String,
    name: String,
    uid: String,
}

impl Cluster {
    /// URL at which tokens are reviewed.
    pub fn reviews(&self) -> String {
        format!("{}/apis/authentication.k8s.io/v1/tokenreviews", self.url)
    }

    /// URL of a service account.
    pub fn account(&self, account: &Account) -> String {
        format!(
            "{}/api/v1/namespaces/{}/serviceaccounts/{}",
            self.url, account.namespace, account.name
        )
    }
}

/// Body of a request to review a token.
pub fn review(token: &str) -> String {
    json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": { "token": token } }).to_string()
}

impl Account {
    /// Parses the service account in a review.
    pub fn read(review: &[u8]) -> Result<Self, ReviewError> {
        let review = json::object(review).ok_or(ReviewError::Unreadable("TokenReview"))?;
        let status = review
            .get("status")
            .ok_or(ReviewError::Unreadable("TokenReview"))?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        if !text(&status["error"]).is_empty() {
            return Err(ReviewError::Refused(text(&status["error"])));
        }
        if status["authenticated"] != true {
            return Err(ReviewError::Invalid);
        }

        let user = text(&status["user"]["username"]);
        // Names of Kubernetes are DNS names: they begin with a letter or digit, so they cannot
        // change the path of a URL.
        let is_name = |name: &str| {
            let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
            name.bytes().next().is_some_and(is_plain)
                && name
                    .bytes()
                    .all(|b| is_plain(b) || matches!(b, b'-' | b'.'))
        };
        match user.split(':').collect::<Vec<_>>().as_slice() {
            ["system", "serviceaccount", namespace, name]
                if is_name(namespace) && is_name(name) =>
            {
                Ok(Self {
                    namespace: (*namespace).to_owned(),
                    name: (*name).to_owned(),
                    uid: text(&status["user"]["uid"]),
                })
            }
            _ => Err(ReviewError::NoAccount),
        }
    }

    /// Claims for binding rules. `described`: the service account as returned by the API.
    pub fn claims(self, described: &[u8]) -> Result<Claims, ReviewError> {
        let described = json::object(described).ok_or(ReviewError::Unreadable("ServiceAccount"))?;
        let service = described
            .get("metadata")
            .and_then(|metadata| metadata["annotations"][SERVICE_NAME].as_str());
        let name = service.map_or(self.name, str::to_owned);
        let values = [
            ("namespace", self.namespace),
            ("name", name),
            ("uid", self.uid),
        ];
        let values = values
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value));
        Ok(Claims {
            values: values.collect(),
            lists: BTreeMap::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn review(status: Value) -> Result<Account, ReviewError> {
        Account::read(
            json!({ "kind": "TokenReview", "status": status })
                .to_string()
                .as_bytes(),
        )
    }

    #[test]
    fn reviews_name_service_accounts() {
        let user = |name: &str| json!({ "authenticated": true, "user": { "username": name, "uid": "u1" } });
        let account = review(user("system:serviceaccount:shop:web")).unwrap();
        let values = |described: Value| {
            account
                .clone()
                .claims(described.to_string().as_bytes())
                .unwrap()
                .values
        };
        let plain = values(json!({ "metadata": {} }));
        assert_eq!(
            [&plain["namespace"], &plain["name"], &plain["uid"]],
            ["shop", "web", "u1"]
        );
        let renamed = values(json!({ "metadata": { "annotations": { SERVICE_NAME: "front" } } }));
        assert_eq!(renamed["name"], "front");
        for (status, reason) in [
            (json!({ "authenticated": false }), ReviewError::Invalid),
            (json!({}), ReviewError::Invalid),
            (
                json!({ "error": "expired" }),
                ReviewError::Refused("expired".into()),
            ),
            (user("system:node:n1"), ReviewError::NoAccount),
            (user("kube-admin"), ReviewError::NoAccount),
            (
                user("system:serviceaccount:../../x:web"),
                ReviewError::NoAccount,
            ),
            (user("system:serviceaccount:..:web"), ReviewError::NoAccount),
        ] {
            assert_eq!(review(status), Err(reason));
        }
        assert!(Account::read(b"[]").is_err());
    }
}
