//! Turns the name of a service into a request for the resolver.

use std::sync::Arc;
use std::time::Instant;

use causeway_agent::resolver::runtime::{Resolver, Selection};
use causeway_agent::resolver::{Matcher, Place, Request, RuleError};
use causeway_proto::name::ANY;

use super::answer::Setup;

/// The parts of a name such as `primary.db.service.dc2`, in lower case.
#[derive(Debug, Clone, Copy)]
pub struct ServiceName<'a> {
    /// The service.
    pub service: &'a str,
    /// The labels before it.
    pub tag: Option<&'a str>,
    /// The datacenter.
    pub datacenter: Option<&'a str>,
}

impl ServiceName<'_> {
    /// `NAME.subset` names a subset if the service has one of that name, and otherwise a tag.
    fn request(&self, setup: &Setup, resolver: Option<&Resolver>) -> Request {
        let exists = |subset: &&str| {
            resolver.is_some_and(|resolver| resolver.rules().has_subset(self.service, subset))
        };
        let subset = self
            .tag
            .and_then(|tag| tag.strip_suffix(".subset"))
            .filter(exists);
        Request {
            service: self.service.into(),
            subset: subset.map(Arc::from).unwrap_or_default(),
            place: match self.datacenter {
                None => Place::Default,
                Some(ANY) if resolver.is_some() => Place::Any,
                Some(name) => Place::Datacenter(name.into()),
            },
            matcher: Matcher::of_dns(
                self.tag.filter(|_| subset.is_none()),
                setup.config.only_passing,
            ),
        }
    }

    /// The target, if it is known from memory.
    pub fn cached_selection(
        &self,
        setup: &Setup,
        resolver: Option<&Resolver>,
        now: Instant,
    ) -> Result<Option<Selection>, RuleError> {
        match resolver {
            Some(resolver) if resolver.awaits_rules() => Ok(None),
            Some(resolver) => Ok(resolver
                .cached_selection(&self.request(setup, Some(resolver)), now)?
                .map(Selection::drawn)),
            None => Selection::without_rules(&setup.config.datacenter, &self.request(setup, None))
                .map(Some),
        }
    }

    /// The target, after waiting for the rules and the views.
    pub async fn select(
        &self,
        setup: &Setup,
        resolver: Option<&Resolver>,
        deadline: Instant,
    ) -> Result<Selection, RuleError> {
        let Some(resolver) = resolver else {
            return Selection::without_rules(&setup.config.datacenter, &self.request(setup, None));
        };
        if self.tag.is_some_and(|tag| tag.ends_with(".subset")) {
            resolver.require_rules(deadline).await?;
        }
        resolver
            .decide(&self.request(setup, Some(resolver)), deadline)
            .await
            .map(Selection::drawn)
    }
}
