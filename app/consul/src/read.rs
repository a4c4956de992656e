//! Describes a read of Consul's HTTP API: its URL, and the data that its response depends on.

use causeway_util::percent::encode as escape;

/// The data whose change ends a blocking read. Names are in lower case, as Consul compares them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Subject {
    /// The instances of a service, with their nodes and checks.
    Service(String),
    /// A node with its services and checks.
    Node(String),
    /// Anything in the catalog.
    Catalog,
    /// Anything in the KV store.
    Keys,
}

/// A `GET` request.
pub(super) struct Read {
    /// The path and the query, with its question mark.
    target: String,
    /// `None`: the endpoint never blocks.
    pub(super) subject: Option<Subject>,
}

impl Read {
    fn new(path: &str, last: &str, subject: Option<Subject>) -> Self {
        let last = escape(last, subject == Some(Subject::Keys));
        Self {
            target: format!("{path}{last}?"),
            subject,
        }
    }

    /// A read of an endpoint that never blocks.
    pub(super) fn immediate(path: &str) -> Self {
        Self::new(path, "", None)
    }

    /// A read of a list that covers the catalog.
    pub(super) fn catalog(path: &str) -> Self {
        Self::new(path, "", Some(Subject::Catalog))
    }

    /// A read of the service whose name follows the path.
    pub(super) fn service(path: &str, name: &str) -> Self {
        Self::new(path, name, Some(Subject::Service(name.to_lowercase())))
    }

    /// A read of the node whose name follows the path.
    pub(super) fn node(path: &str, name: &str) -> Self {
        Self::new(path, name, Some(Subject::Node(name.to_lowercase())))
    }

    /// A read of a key or a prefix.
    pub(super) fn keys(key: &str) -> Self {
        Self::new("/v1/kv/", key, Some(Subject::Keys))
    }

    /// A read of sessions, which is watched in the same way as one of keys.
    pub(super) fn sessions(path: &str, last: &str) -> Self {
        Self {
            subject: Some(Subject::Keys),
            ..Self::new(path, last, None)
        }
    }

    /// The path and the query, to which `&name=value` can be appended.
    pub(super) fn target(&self) -> &str {
        &self.target
    }

    /// Adds a parameter.
    pub(super) fn with(mut self, name: &str, value: &str) -> Self {
        self.target
            .push_str(&format!("&{name}={}", escape(value, false)));
        self
    }

    /// Adds a parameter, unless its value is empty.
    pub(super) fn with_nonempty(self, name: &str, value: &str) -> Self {
        if value.is_empty() {
            self
        } else {
            self.with(name, value)
        }
    }

    /// Adds the parameters that sort by the distance from a node, and select by node metadata.
    pub(super) fn on_nodes<'a>(
        self,
        near: &str,
        node_meta: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Self {
        let read = self.with_nonempty("near", near);
        node_meta.into_iter().fold(read, |read, (key, value)| {
            read.with("node-meta", &format!("{key}:{value}"))
        })
    }

    /// Adds the tags that an instance must have.
    pub(super) fn tagged(self, tags: &[String]) -> Self {
        tags.iter().fold(self, |read, tag| read.with("tag", tag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_parameters_are_escaped() {
        let read = Read::service("/v1/health/service/", "A/b")
            .tagged(&["a&b=c".to_owned()])
            .on_nodes("", [(&"k".to_owned(), &"v".to_owned())]);
        assert_eq!(
            read.target(),
            "/v1/health/service/A%2Fb?&tag=a%26b%3Dc&node-meta=k%3Av"
        );
        assert_eq!(read.subject, Some(Subject::Service("a/b".to_owned())));
        assert_eq!(Read::keys("a/b?").target(), "/v1/kv/a/b%3F?");
    }
}
