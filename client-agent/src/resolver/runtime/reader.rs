//! Gives a client the decisions and the instances that its token allows.
//!
//! The agent's own views serve every token that is known to see no more than they contain. Any other
//! token gets views of its own ([`super::clients`]), since what the agent cannot read looks like a
//! service without instances.
//!
//! | instances of | the agent's view is used if the agent reads them all, and |
//! |---|---|
//! | this datacenter | in any case: the client's permissions filter it |
//! | another one | the client has a rule for all nodes, and that datacenter lists the service to it |
//!
//! That list of names is one stream for each token and datacenter. It shows that the token exists
//! there, and what is exported to it, whatever this datacenter's policies say.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use causeway_proto::access::{Access, Kind};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::meta::Consistency;
use causeway_proto::rejection::Reason;

use super::clients::ClientResolver;
use super::{REOPEN_DELAY, Resolver, Selection};
use crate::acl::{Authorizers, TokenState};
use crate::resolver::{Plan, Request, RuleError, TargetId};
use crate::views::view::NamesView;
use crate::views::{Inputs, LiveValue, Lookup, ServiceView, ViewError, ViewValue, Views};

#[derive(Debug, Clone)]
enum Token {
    /// The one with which the agent's views are read.
    Agents,
    Client(Arc<ClientResolver>),
    /// One that only the servers check.
    Unchecked,
}

/// The resolver as one token sees it. While it exists, the agent follows that token's permissions.
#[derive(Debug, Clone)]
pub struct Reader {
    pub(super) shared: Resolver,
    token: Token,
}

/// The instances that a client asks for.
#[derive(Debug, Clone, Copy)]
pub struct Sought<'a> {
    /// The datacenter, in lower case.
    pub datacenter: &'a str,
    /// The service, in lower case.
    pub service: &'a str,
    /// Whether the agent has chosen that datacenter. While it is unreachable, the client's rules
    /// then decide alone, so that a failover needs no earlier read.
    pub is_chosen: bool,
    /// Whether the client must be told if its token hides instances.
    pub reports_hidden: bool,
}

/// Why the agent's view of a service may serve a client.
#[derive(Debug, Clone, Copy)]
enum Proof {
    /// The service is in this datacenter, so the client's permissions filter the view.
    Filtered,
    /// The service's datacenter lists it to the client.
    Listed,
    /// That datacenter is unreachable. Its default policy is not known, so only a rule counts.
    Rule,
}

impl Proof {
    /// Whether the proof holds for all instances. As at the servers, their registered names decide.
    fn covers(self, client: &Authorizers, sought: Sought<'_>, view: &ServiceView) -> bool {
        let token = client.at(Some(sought.datacenter));
        let mut services = view.instances.iter().flat_map(|one| &one.service);
        match self {
            Self::Filtered => true,
            Self::Listed => services.all(|service| token.service(&service.name, Access::Read)),
            Self::Rule => services.all(|service| token.has_rule_for(Kind::Service, &service.name)),
        }
    }
}

/// The content of a view, for one token.
#[derive(Debug)]
pub struct Instances {
    live: LiveValue<ServiceView>,
    /// The client's permissions, if the view may have more than they allow.
    filter: Option<Arc<Authorizers>>,
    /// Whether the view was open before this read.
    pub is_hit: bool,
}

impl Instances {
    /// The view. Its instances may be more than the token allows; see [`Instances::select`].
    pub fn live(&self) -> &LiveValue<ServiceView> {
        &self.live
    }

    /// Whether the view has no instance.
    pub fn is_empty(&self) -> bool {
        self.live.value.instances.is_empty()
    }

    /// The wanted instances that the token may read, and whether it hides any of them.
    pub fn select(
        &self,
        is_wanted: impl Fn(&ServiceHealth) -> bool,
    ) -> (Vec<Arc<ServiceHealth>>, bool) {
        let all = self.live.value.instances.iter();
        let mut found: Vec<_> = all.filter(|one| is_wanted(one)).cloned().collect();
        let wanted = found.len();
        if let Some(token) = self.filter.as_ref().map(|all| all.at(None)) {
            found.retain(|one| {
                one.node
                    .iter()
                    .all(|node| token.node(&node.name, Access::Read))
                    && one
                        .service
                        .iter()
                        .all(|service| token.service(&service.name, Access::Read))
            });
        }
        let is_filtered = found.len() < wanted;
        (found, is_filtered)
    }
}

impl Resolver {
    /// The reader for a client's token.
    pub async fn reader(&self, token: Option<&str>) -> Reader {
        let mut reader = self.reader_without_views();
        if self.views().has_token(token) {
            reader.token = Token::Agents;
            return reader;
        }
        // A token that does not exist gets no state here: whichever datacenter is asked refuses it.
        if let Some(acls) = self.views().acls()
            && Box::pin(acls.resolve(token)).await.is_err()
        {
            return reader;
        }
        let client = self.for_token(token.map(str::to_owned));
        client.resolver.views().await_token_state().await;
        reader.token = Token::Client(client);
        reader
    }

    /// A reader that has the agent's decisions, and leaves the instances to the servers.
    pub fn reader_without_views(&self) -> Reader {
        Reader {
            shared: self.clone(),
            token: Token::Unchecked,
        }
    }
}

pub(super) fn permissions(views: &Views, inputs: &mut Inputs) -> Option<Arc<Authorizers>> {
    match views.token_state(inputs) {
        TokenState::Valid(all) => Some(all),
        _ => None,
    }
}

impl Reader {
    /// Whether the token is the one with which the agent's views are read.
    pub fn is_agents(&self) -> bool {
        matches!(self.token, Token::Agents)
    }

    /// The views that follow the token.
    pub(super) fn own_views(&self) -> Option<&Views> {
        match &self.token {
            Token::Agents => Some(self.shared.views()),
            Token::Client(client) => Some(client.resolver.views()),
            Token::Unchecked => None,
        }
    }

    /// A number that changes with the token's permissions; `None`: they are not known.
    pub fn permissions_version(&self) -> Option<u64> {
        permissions(self.own_views()?, &mut Inputs::default()).map(|all| all.whole_version())
    }

    /// Whether the servers, asked after this call began, know the token as the agent does; `None`:
    /// they do not answer.
    pub async fn confirm(&self, consistency: Consistency) -> Option<bool> {
        self.own_views()?.confirm_token(consistency).await
    }

    /// The client's own decisions, unless the agent's apply. `can_share` gets the permissions of the
    /// agent and of the client.
    fn resolver_unless(
        &self,
        can_share: impl FnOnce(&Authorizers, &Authorizers) -> bool,
    ) -> &Resolver {
        let inputs = &mut Inputs::default();
        if let Token::Client(own) = &self.token
            && let Some(client) = permissions(own.resolver.views(), inputs)
            && !permissions(self.shared.views(), inputs)
                .is_some_and(|agent| can_share(&agent, &client))
        {
            return &own.resolver;
        }
        &self.shared
    }

    /// The decisions for a report on all services. The caller removes those that the client must
    /// not see.
    pub fn resolver_of_all(&self) -> &Resolver {
        self.resolver_unless(|agent, _| agent.read_everywhere(None))
    }

    /// The agent's decisions apply if they rest on every instance, and tell the client nothing about
    /// what is hidden from it.
    fn resolver_of(&self, plan: &Plan) -> &Resolver {
        if !plan.can_fail_over() {
            return &self.shared;
        }
        let (service, selector) = (&*plan.request.service, plan.request.matcher.selector());
        // The outcome of a condition on nodes would tell about those that the client may not read.
        let tests_nodes = selector.has_filters() || !selector.node_meta.is_empty();
        self.resolver_unless(|agent, client| {
            !tests_nodes
                && !plan.names_other_services()
                && agent.read_everywhere(Some(service))
                && client.at(None).reads_service_as_spelt(service)
                // A healthy datacenter must not be left for one in which the client sees nothing.
                && (!plan.is_steered() || client.read_everywhere(Some(service)))
        })
    }

    /// As [`Resolver::decide`], and returns the resolver that has decided.
    pub async fn decide(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<(Selection, &Resolver), RuleError> {
        let mut resolver = &self.shared;
        if let Token::Client(_) = self.token {
            resolver.require_rules(deadline).await?;
            resolver = self.resolver_of(&resolver.rules().plan(request)?);
        }
        loop {
            let selection = resolver.decide(request, deadline).await?;
            // A drain may have begun meanwhile.
            match self.resolver_of(&selection.plan) {
                same if std::ptr::eq(same, resolver) => return Ok((selection, resolver)),
                other => resolver = other,
            }
        }
    }

    /// Reads a service from a view, and waits for its first snapshot. Adds everything on which the
    /// result depends to `inputs`. `None`: only the servers can answer.
    pub async fn instances(
        &self,
        sought: Sought<'_>,
        deadline: Instant,
        inputs: &mut Inputs,
    ) -> Result<Option<Instances>, ViewError> {
        let shared = self.shared.views();
        let agent = permissions(shared, inputs);
        let Some(views) = self.own_views() else {
            return Ok(None);
        };
        let token = match self.is_agents() {
            true => agent.clone(),
            false => permissions(views, inputs),
        };
        let is_local = sought.datacenter == shared.datacenter();
        if shared.acls().is_none() {
            // Another datacenter may still check the token.
            let views = if is_local { shared } else { views };
            return read(views, sought, deadline, inputs).await.map(Some);
        }

        if !self.is_agents() {
            let Some(client) = &token else {
                return Ok(None);
            };
            if let Some(agent) = agent.filter(|agent| self.reads_all(agent, sought))
                && let Some(proof) = self.proof(views, client, sought, deadline).await
            {
                let found = read(shared, sought, deadline, inputs).await.ok();
                // The servers may apply narrower permissions of the agent before it learns of them.
                let found = found.filter(|found| !found.live.filtered);
                let found = found.filter(|found| proof.covers(client, sought, &found.live.value));
                // The agent's rule may be for another spelling than the registered one.
                let has_all = is_local && agent.at(None).can_read_all(Kind::Service);
                if let Some(found) = found.filter(|found| has_all || !found.is_empty()) {
                    let filter = if is_local { Some(client.clone()) } else { None };
                    return Ok(Some(Instances { filter, ..found }));
                }
            }
        }
        // A view does not say whether its token has hidden anything.
        if sought.reports_hidden && !token.is_some_and(|token| self.reads_all(&token, sought)) {
            return Ok(None);
        }
        read(views, sought, deadline, inputs).await.map(Some)
    }

    /// Whether these permissions show all instances. Another datacenter may have another default
    /// policy, so only a rule counts for its nodes.
    fn reads_all(&self, token: &Authorizers, sought: Sought<'_>) -> bool {
        let place = Some(sought.datacenter).filter(|name| *name != self.shared.datacenter());
        let token = token.at(place);
        token.reads_service_as_spelt(sought.service)
            && match place {
                None => token.can_read_all(Kind::Node),
                Some(_) => token.has_rule_for_all(Kind::Node),
            }
    }

    /// Why the agent's view of a service may serve a client; `None`: it may not. `own`: its views.
    async fn proof(
        &self,
        own: &Views,
        client: &Authorizers,
        sought: Sought<'_>,
        deadline: Instant,
    ) -> Option<Proof> {
        if sought.datacenter == self.shared.datacenter() {
            return Some(Proof::Filtered);
        }
        if !self.reads_all(client, sought) {
            return None;
        }
        match own.service_names(Some(sought.datacenter), deadline).await {
            Ok(names) => names.value.find(sought.service).map(|_| Proof::Listed),
            Err(error) => (is_outage(&error) && sought.is_chosen).then_some(Proof::Rule),
        }
    }

    /// The nodes in the agent's `view` of a service in another datacenter that the token may read there.
    /// `None`: it is not known to be allowed to read the service.
    ///
    /// That datacenter decides. While it is unreachable, only a rule of the token counts.
    pub async fn readable_nodes(
        &self,
        id: &TargetId,
        view: &LiveValue<ServiceView>,
        deadline: Instant,
    ) -> Option<BTreeSet<String>> {
        let mut nodes = node_names(view.value.instances.iter());
        if self.is_agents() {
            return Some(nodes);
        }
        let inputs = &mut Inputs::default();
        let all = permissions(self.own_views()?, inputs)?;
        let token = all.at(Some(&id.datacenter));
        if view.up {
            let sought = Sought {
                datacenter: &id.datacenter,
                service: &id.service,
                is_chosen: true,
                reports_hidden: false,
            };
            match self.instances(sought, deadline, inputs).await {
                Ok(found) => {
                    let seen = node_names(found?.select(|_| true).0.iter());
                    nodes.retain(|node| seen.contains(node));
                    // A hidden service looks like one without instances.
                    let may_read = !seen.is_empty() || token.service(&id.service, Access::Read);
                    return may_read.then_some(nodes);
                }
                Err(error) if is_outage(&error) => {}
                Err(_) => return None,
            }
        }
        nodes.retain(|node| token.has_rule_for(Kind::Node, node));
        let mut registered = view.value.instances.iter().flat_map(|one| &one.service);
        let may_read = token.has_rule_for(Kind::Service, &id.service)
            && registered.all(|service| token.has_rule_for(Kind::Service, &service.name));
        may_read.then_some(nodes)
    }

    /// The services that another datacenter shows to the token, if the agent has that list in memory.
    /// Otherwise it starts to follow the list.
    pub async fn known_names(&self, datacenter: &str) -> Option<ViewValue<NamesView>> {
        let names = self
            .own_views()?
            .service_names(Some(datacenter), Instant::now());
        names.await.ok()
    }

    /// Opens the views that can answer during an outage, after another datacenter's server has.
    pub fn prefetch(&self, sought: Sought<'_>) {
        let mut views = self.shared.views();
        match &self.token {
            Token::Unchecked => return,
            Token::Agents => {}
            Token::Client(own) => {
                let own = own.resolver.views();
                own.prefetch(sought.datacenter, None);
                let reads_all = |views| {
                    let token = permissions(views, &mut Inputs::default());
                    token.is_some_and(|token| self.reads_all(&token, sought))
                };
                if !reads_all(views) || !reads_all(own) {
                    views = own;
                }
            }
        }
        views.prefetch(sought.datacenter, Some(sought.service));
    }
}

fn is_outage(error: &ViewError) -> bool {
    matches!(error.reason(), Reason::Unreachable | Reason::Deadline)
}

fn node_names<'a>(instances: impl Iterator<Item = &'a Arc<ServiceHealth>>) -> BTreeSet<String> {
    let nodes = instances.flat_map(|one| &one.node);
    nodes.map(|node| node.name.clone()).collect()
}

async fn read(
    views: &Views,
    sought: Sought<'_>,
    deadline: Instant,
    inputs: &mut Inputs,
) -> Result<Instances, ViewError> {
    let Sought {
        datacenter,
        service,
        ..
    } = sought;
    let (live, is_hit) = match views.tracked_service(datacenter, service, inputs) {
        Lookup::Warm(live) => (live, true),
        Lookup::Failed(error) => {
            let live = views.last_known_absence(datacenter, service, error)?;
            inputs.add_version(&live.view_version, live.version);
            inputs.expire_at(Instant::now() + REOPEN_DELAY);
            (live, true)
        }
        Lookup::Cold => {
            let live = Box::pin(views.live_service(datacenter, service, deadline)).await?;
            // The next read finds the view open, and tracks all that it depends on.
            inputs.add_version(&live.view_version, live.version);
            inputs.expire_at(Instant::now() + REOPEN_DELAY);
            (live, false)
        }
    };
    Ok(Instances {
        live,
        filter: None,
        is_hit,
    })
}
