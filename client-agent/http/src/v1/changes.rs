//! `/v1/changes`: the journal of a datacenter, kept by its servers, and the history of its links,
//! which each gateway keeps for itself.

use causeway_api::documents::changes::{Authors, Journal};
use causeway_api::render::time;
use causeway_proto::access::{Access, Permission};
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::federation::PathChange;
use causeway_proto::journal::change::Change as What;
use causeway_proto::journal::{self, Action, Change, ChangesRequest, Kind};
use causeway_proto::rejection::Reason;
use serde::Serialize;
use serde::ser::{SerializeStruct, Serializer};

use crate::call::{Call, acl_failure, allowed, headed, read};
use crate::message::failure::Failure;
use crate::message::reply::Reply;
use crate::v1::internal::link_status;

/// The kind of changes that gateways record.
const LINK: &str = "link";
/// Maximum number of changes of links in a response.
const MAX_LINKS: u32 = 1000;

/// Names of the kinds, in requests and answers.
const KINDS: [(&str, Kind); 7] = [
    ("health", Kind::Health),
    ("registration", Kind::Registration),
    ("key", Kind::Key),
    ("leader", Kind::Leader),
    ("acl", Kind::Acl),
    ("config", Kind::Config),
    ("drain", Kind::Drain),
];

fn kind(name: &str) -> Result<i32, Failure> {
    let known = KINDS.iter().find(|(known, _)| *known == name);
    known.map(|(_, kind)| i32::from(*kind)).ok_or_else(|| {
        Failure::bad(format!(
            "unknown kind {name:?}: health, registration, key, leader, acl, config and drain are \
             known, separated by commas, and link alone"
        ))
    })
}

/// A change of a link, and the gateway that recorded it.
struct LinkJson<'a>(&'a PathChange, &'a str);

/// Changes that earlier releases saved have no index; the time serves as one.
fn index(change: &PathChange) -> u64 {
    change.index.max(change.time_ms)
}

impl Serialize for LinkJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Self(change, gateway) = self;
        let mut out = s.serialize_struct("Change", 10)?;
        out.serialize_field("Index", &index(change))?;
        time(&mut out, "Time", change.time_ms)?;
        out.serialize_field("Kind", LINK)?;
        out.serialize_field("Gateway", gateway)?;
        for (name, value) in link_status::fields(change) {
            out.serialize_field(name, value)?;
        }
        out.end()
    }
}

struct ChangeJson<'a>(&'a Change);

fn action(action: i32) -> &'static str {
    match Action::try_from(action).unwrap_or_default() {
        Action::Added => "added",
        Action::Removed => "removed",
        Action::Changed | Action::Unspecified => "changed",
    }
}

impl Serialize for ChangeJson<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Self(change) = self;
        let mut out = s.serialize_struct("Change", 11)?;
        out.serialize_field("Index", &change.index)?;
        time(&mut out, "Time", change.time_ms)?;

        let mut fields = |kind: &str, fields: &[(&'static str, &str)]| {
            out.serialize_field("Kind", kind)?;
            fields
                .iter()
                .try_for_each(|(name, value)| out.serialize_field(name, value))
        };
        match &change.change {
            Some(What::Health(details)) => fields(
                "health",
                &[
                    ("Node", &details.node),
                    ("CheckID", &details.check_id),
                    ("CheckName", &details.check_name),
                    ("ServiceID", &details.service_id),
                    ("ServiceName", &details.service_name),
                    ("Was", &details.was),
                    ("Status", &details.status),
                    ("Output", &details.output),
                ],
            )?,
            Some(What::Registration(details)) => fields(
                "registration",
                &[
                    ("Action", action(details.action)),
                    ("Node", &details.node),
                    ("ServiceID", &details.service_id),
                    ("ServiceName", &details.service_name),
                ],
            )?,
            Some(What::Key(details)) => fields(
                "key",
                &[("Action", action(details.action)), ("Key", &details.key)],
            )?,
            Some(What::Leader(details)) => fields("leader", &[("Node", &details.node)])?,
            Some(What::Acl(details)) => fields(
                "acl",
                &[
                    ("Action", action(details.action)),
                    ("Type", &details.r#type),
                    ("ID", &details.id),
                    ("Name", &details.name),
                ],
            )?,
            Some(What::Config(details)) => fields(
                "config",
                &[
                    ("Action", action(details.action)),
                    ("Type", &details.r#type),
                    ("Name", &details.name),
                ],
            )?,
            Some(What::Drain(details)) => fields(
                "drain",
                &[
                    ("Action", action(details.action)),
                    ("Datacenter", &details.datacenter),
                    ("ServiceName", &details.service_name),
                ],
            )?,
            None => {}
        }
        if let Some(author) = change.author.as_deref() {
            out.serialize_field("Author", author)?;
        }
        out.end()
    }
}

/// Refuses clients that may not read the status of links. This is the only kind that the servers do
/// not filter.
async fn may_read_links(call: &Call<'_>) -> Result<(), Failure> {
    let Some(acls) = &call.ctx.acls else {
        return Ok(());
    };
    let identity = acls
        .resolve(call.meta()?.token.as_deref())
        .await
        .map_err(acl_failure)?;
    allowed(&identity.authorizer, Permission::Operator(Access::Read))
}

/// Completes once this datacenter has a gateway.
async fn gateway(call: &Call<'_>) {
    loop {
        let members = call.ctx.members.members();
        if members
            .iter()
            .any(|member| member.is_alive() && member.gateway_addr().is_some())
        {
            return;
        }
        call.ctx.members.changed(&members).await;
    }
}

/// Changes of links as one gateway recorded them, with its own indexes.
async fn links(call: &Call<'_>, after: u64, limit: u32) -> Result<Reply, Failure> {
    may_read_links(call).await?;
    let max_changes = if limit == 0 {
        MAX_LINKS
    } else {
        limit.min(MAX_LINKS)
    };
    let meta = call.options()?.meta;

    // A datacenter without a gateway has no links.
    let has_none = |result: &Result<_, Failure>| {
        let no_path = result
            .as_ref()
            .is_err_and(|failure| failure.reason == Some(Reason::NoPath.as_str()));
        no_path && meta.datacenter.is_none()
    };

    let mut result = link_status::query_gateway(call, max_changes).await;
    if has_none(&result) && meta.min_index > 0 {
        let gateway = tokio::time::timeout(meta.wait_time(0.0), gateway(call));
        if call
            .while_allowed(gateway, |authorizer| {
                allowed(authorizer, Permission::Operator(Access::Read))
            })
            .await?
            .0
            .is_ok()
        {
            result = link_status::query_gateway(call, max_changes).await;
        }
    }
    let (reply, answer) = if has_none(&result) {
        Default::default()
    } else {
        result?
    };

    // The client's rights may have changed during a blocking query.
    may_read_links(call).await?;

    let newer = reply.changes.iter().filter(|change| index(change) > after);
    let journal = Journal {
        complete_after: reply.changes_since_ms.saturating_sub(1),
        authors: None,
        changes: newer
            .map(|change| LinkJson(change, &reply.gateway))
            .collect(),
    };
    Ok(call.json(&journal)?.meta(&answer))
}

pub(crate) async fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let all = call.params.all("kind").flat_map(|kinds| kinds.split(','));
    let kinds: Vec<_> = all.filter(|name| !name.is_empty()).collect();
    let limit = match call.params.get("limit") {
        "" => 0,
        text => text
            .parse()
            .map_err(|_| Failure::bad(format!("limit is {text:?}: it must be a whole number")))?,
    };
    // From the parameters, since the index of the options is 0 once the timeout of a blocking query
    // has passed.
    let after = call.params.get("index").parse().unwrap_or_default();
    if kinds.iter().all(|name| *name == LINK) && !kinds.is_empty() {
        return links(call, after, limit).await;
    }
    let mut options = call.options()?;
    let mut kinds: Vec<i32> = kinds.into_iter().map(kind).collect::<Result<_, _>>()?;
    // Without kinds, servers list only the first four.
    if kinds.is_empty() && call.params.flag("all")? {
        kinds.extend(KINDS.map(|(_, kind)| i32::from(kind)));
    }
    let request = ChangesRequest {
        service: String::new(),
        kinds,
        limit,
        after,
    };
    let (reply, answer) = read!(call, &mut options, CatalogClient<_>, changes, request)?;
    let authors = match reply.authors() {
        journal::Authors::Shown => Some(Authors::Shown),
        journal::Authors::Hidden => Some(Authors::Hidden),
        journal::Authors::Unsupported => None,
    };
    let journal = Journal {
        complete_after: reply.complete_after,
        authors,
        changes: reply.changes.iter().map(ChangeJson).collect(),
    };
    Ok(headed(call.json(&journal)?, &answer, &options))
}

#[cfg(test)]
mod tests {
    use causeway_api::documents::changes as document;
    use causeway_proto::federation::GatewayState;
    use causeway_proto::journal::{HealthChange, KeyChange};
    use serde_json::json;

    use super::*;

    fn read_back(rendered: impl Serialize) -> document::Change {
        let journal = serde_json::to_value(Journal {
            complete_after: 0,
            authors: None,
            changes: vec![rendered],
        })
        .unwrap();
        serde_json::from_value::<Journal>(journal)
            .unwrap()
            .changes
            .remove(0)
    }

    #[test]
    fn changes_are_read_back() {
        let health = HealthChange {
            node: "a".into(),
            check_id: "c".into(),
            check_name: "HTTP".into(),
            service_id: "w".into(),
            service_name: "web".into(),
            was: "passing".into(),
            status: "critical".into(),
            output: "refused".into(),
        };
        let read = read_back(ChangeJson(&Change {
            index: 7,
            time_ms: 1000,
            change: Some(What::Health(health)),
            author: None,
        }));
        assert_eq!(
            (read.index, read.time.as_str(), read.kind.as_str()),
            (7, "1970-01-01T00:00:01Z", "health")
        );
        assert_eq!(
            [
                read.node,
                read.check_id,
                read.check_name,
                read.service_id,
                read.service_name,
                read.was,
                read.status,
                read.output
            ],
            [
                "a", "c", "HTTP", "w", "web", "passing", "critical", "refused"
            ]
        );

        let key = KeyChange {
            action: Action::Removed.into(),
            key: "k".into(),
        };
        let read = read_back(ChangeJson(&Change {
            index: 8,
            time_ms: 0,
            change: Some(What::Key(key)),
            author: None,
        }));
        assert_eq!([read.time, read.action, read.key], ["", "removed", "k"]);

        let link = PathChange {
            datacenter: "dc2".into(),
            was_path: "quic".into(),
            state: GatewayState::Linked.into(),
            path: "tcp".into(),
            reason: "no reply".into(),
            ..PathChange::default()
        };
        let read = read_back(LinkJson(&link, "g"));
        assert_eq!(
            [
                read.gateway,
                read.datacenter,
                read.was_path,
                read.state,
                read.path,
                read.reason
            ],
            ["g", "dc2", "quic", "linked", "tcp", "no reply"]
        );
    }

    #[test]
    fn changes_as_json() {
        let health = HealthChange {
            node: "a".into(),
            was: "passing".into(),
            status: "critical".into(),
            ..HealthChange::default()
        };
        let change = Change {
            index: 7,
            time_ms: 1_000,
            change: Some(What::Health(health)),
            author: None,
        };
        let expected = json!({
            "Index": 7, "Time": "1970-01-01T00:00:01Z", "Kind": "health", "Node": "a", "CheckID": "", "CheckName": "",
            "ServiceID": "", "ServiceName": "", "Was": "passing", "Status": "critical", "Output": "",
        });
        assert_eq!(serde_json::to_value(ChangeJson(&change)).unwrap(), expected);
        let key = KeyChange {
            action: Action::Removed.into(),
            key: "k".into(),
        };
        let change = Change {
            index: 8,
            time_ms: 0,
            change: Some(What::Key(key)),
            author: None,
        };
        let expected = json!({ "Index": 8, "Kind": "key", "Action": "removed", "Key": "k" });
        assert_eq!(
            serde_json::to_value(ChangeJson(&change)).unwrap(),
            expected,
            "a time that is not known is absent"
        );
        assert!(kind("health").is_ok() && kind("value").is_err() && kind(LINK).is_err());
        let change = PathChange {
            datacenter: "dc2".into(),
            time_ms: 1000,
            was: GatewayState::Linked.into(),
            was_path: "quic".into(),
            state: GatewayState::Linked.into(),
            path: "tcp".into(),
            reason: "quic: no answer to probes".into(),
            index: 1200,
        };
        let expected = json!({
            "Index": 1200, "Time": "1970-01-01T00:00:01Z", "Kind": "link", "Gateway": "g", "Datacenter": "dc2", "Was": "linked",
            "WasPath": "quic", "State": "linked", "Path": "tcp", "Reason": "quic: no answer to probes",
        });
        assert_eq!(
            serde_json::to_value(LinkJson(&change, "g")).unwrap(),
            expected
        );
    }
}
