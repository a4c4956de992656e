//! The datacenters in which the permissions that a move copies are valid.

use causeway_proto::name::IMPORT_PREFIX;

use super::end::End;
use crate::client::ApiError;

/// Returns the values of `-valid-datacenter` for this run, and stores them for the next. The default
/// is decided only once, so that a datacenter that joins during the move narrows no permission.
pub(super) fn of_move(
    consul: &End<'_>,
    own: &End<'_>,
    named: &[String],
    is_federated: bool,
    has_copies: bool,
) -> Result<Vec<String>, ApiError> {
    let path = format!("/v1/kv/{IMPORT_PREFIX}scope");
    let mut scope = named.to_vec();
    if scope.is_empty() {
        let stored = own.api.request("GET", &format!("{path}?raw"), "")?;
        if stored.code != 404 {
            return stored.document();
        }
        scope = if !is_federated {
            vec!["*".to_owned()]
        } else if has_copies {
            // An import or an earlier release made them, with this default.
            vec![own.datacenter.clone()]
        } else {
            // In Consul, the permissions were valid in its whole WAN federation.
            let theirs: Vec<String> = consul.api.read("/v1/catalog/datacenters")?;
            if own
                .api
                .datacenters()?
                .iter()
                .all(|name| theirs.contains(name))
            {
                vec!["*".to_owned()]
            } else {
                theirs
            }
        };
        scope.sort();
    }
    own.api.put(&path, serde_json::json!(scope).to_string())?;
    Ok(scope)
}
