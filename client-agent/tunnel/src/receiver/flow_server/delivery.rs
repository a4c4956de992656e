//! Takes a stream to the node at which its flow ends: the agent beside the instance, or else a gateway.
//!
//! A firewall may keep only one gateway from a machine, and callers cannot choose the gateway. So a
//! gateway that has not reached the machine within [`PATIENCE`] passes the stream to a sibling, its
//! deputy. This needs no state and no connections for trials, and it delays such streams by that time.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::time::Duration;

use tokio::time::Instant;

use super::{FlowServer, Origin, refuse};
use crate::carrier::stream::TunnelStream;
use crate::frame::{FlowId, Frame, Miss, Position, Refusal, Target};
use crate::gateway::registered_agents::Recipient;
use crate::receiver::connector::Attempts;
use crate::receiver::exports_cache::EXPORTS_MAX_AGE;

/// The time in which a gateway with a deputy must reach a machine of its own datacenter.
const PATIENCE: Duration = Duration::from_millis(500);
/// Time after a start in which agents may still register, and the servers may still be found.
const REGISTRATION_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A stream that nobody has taken, with its first frame.
pub(super) type Unserved = (TunnelStream, Frame);

/// The time by which a machine must be reached. There is none unless a deputy can take over.
fn deadline_for_deputy(has_deputy: bool) -> Option<Instant> {
    if !has_deputy {
        return None;
    }
    Some(Instant::now() + PATIENCE)
}

impl FlowServer {
    /// Serves a stream here, passes it on, or refuses it.
    pub(super) async fn deliver(&self, from: &str, mut unserved: Unserved, origin: Origin) {
        let mut deputy = None;
        if self.may_pass_to_deputy(&unserved.1, origin) {
            deputy = self.agents.draw_deputy();
        }
        while let Err(back) = self.attempt(from, unserved, origin, deputy.is_some()).await {
            let Some(deputy) = deputy.take() else { return };
            tracing::debug!(from, deputy, "passing a flow to another gateway");
            let deadline = Some(Instant::now() + PATIENCE);
            match self
                .agents
                .pass_on(Recipient::Deputy(&deputy), from, back, deadline)
                .await
            {
                Ok(()) => return,
                Err(back) => unserved = back,
            }
        }
    }

    /// Whether a stream that begins with this frame may go to a deputy.
    fn may_pass_to_deputy(&self, first: &Frame, origin: Origin) -> bool {
        if origin != Origin::Link {
            return false;
        }
        let Some(holder) = first.sought_holder() else {
            return true;
        };
        // A deputy that does not know the holder ends the flow, so the stream goes there only if the
        // holder's agent is not about to register here. Without servers it cannot register, because a
        // gateway that has just started cannot verify the certificates of agents.
        let may_register = self.is_starting() && !self.exports.is_in_outage();
        !self.agents.is_registered(holder) && !may_register
    }

    /// Passes a stream to an agent, serves it here, or refuses it. The stream is returned only if a deputy
    /// can take over.
    #[expect(
        clippy::result_large_err,
        reason = "the error gives the stream back, and a box would cost an allocation"
    )]
    async fn attempt(
        &self,
        from: &str,
        (stream, first): Unserved,
        origin: Origin,
        has_deputy: bool,
    ) -> Result<(), Unserved> {
        // A gateway that has passed the stream to this node has already chosen the instance.
        let chooses = origin != Origin::Gateway;
        let mut attempts = None;
        // Whether the chosen instance has an agent, whose registration is worth waiting for.
        let mut expects_agent = false;
        // Whether this node lacks the exports or the instances, and knows no agent to ask instead.
        let mut is_uninformed = false;
        let sought = first.sought_holder().map(str::to_owned);
        let node = match &first {
            _ if sought.is_some() => sought.clone(),
            Frame::Open(_, target, _)
                if chooses
                    && Box::pin(self.names_agent(
                        from,
                        target,
                        deadline_for_deputy(has_deputy),
                    ))
                    .await =>
            {
                Some(target.node.clone())
            }
            Frame::Open(_, target, _) => {
                match attempts.insert(Box::pin(self.connector.prepare(from, target)).await) {
                    Err(error) if error.is_transient => {
                        if chooses && Box::pin(self.draws_agent(from, target)).await {
                            Some(target.drawn_node.clone())
                        } else {
                            is_uninformed = true;
                            None
                        }
                    }
                    Ok(attempts) if chooses => {
                        let chosen = attempts.candidates.first();
                        expects_agent = chosen.is_some_and(|candidate| candidate.has_agent());
                        chosen.map(|candidate| candidate.node().to_owned())
                    }
                    Ok(_) | Err(_) => None,
                }
            }
            _ => None,
        };

        // Another gateway may reach a server, or still know what this one has lost in a restart.
        if is_uninformed && has_deputy {
            return Err((stream, first));
        }
        // The caller retries when the stream ends without an answer.
        if is_uninformed && (self.is_starting() || origin == Origin::Sibling) {
            return Ok(());
        }

        // No deputy is needed for an instance on this machine, or where there is no instance.
        let node = node.filter(|node| !self.is_own(node));
        let deadline = deadline_for_deputy(has_deputy && node.is_some());
        let mut unserved = (stream, first);
        if let Some(node) = node {
            if expects_agent {
                self.agents.wait_for(&node, deadline).await;
            }
            match self
                .agents
                .pass_on(Recipient::Holder(&node), from, unserved, deadline)
                .await
            {
                Ok(()) => return Ok(()),
                Err(back) => unserved = back,
            }
        }

        // A UDP socket does not show whether the machine can be reached, but its missing agent does.
        let is_blind =
            expects_agent && matches!(&unserved.1, Frame::Open(_, target, _) if target.udp);
        if deadline.is_some_and(|deadline| is_blind || deadline <= Instant::now()) {
            return Err(unserved);
        }
        match unserved {
            (stream, Frame::Open(id, target, at)) if sought.is_none() => {
                let mut attempts = match attempts {
                    Some(attempts) => attempts,
                    // The agent of the named node has not fetched the stream.
                    None => Box::pin(self.connector.prepare(from, &target)).await,
                };
                let instead_of = match &mut attempts {
                    Ok(attempts) => self.keep_own_part(attempts, chooses),
                    Err(_) => None,
                };
                let joined = self.joining(stream, at);
                self.start_flow(
                    from.to_owned(),
                    id,
                    target,
                    (attempts, instead_of),
                    joined,
                    deadline,
                )
                .await
            }
            _ if deadline.is_some() => Err(unserved),
            // The agent has not registered with this gateway yet. The caller retries.
            _ if sought
                .is_some_and(|holder| !self.is_own(&holder) && self.is_expected(&holder)) =>
            {
                Ok(())
            }
            (stream, Frame::Open(id, target, at)) => {
                self.answer_search(from, id, &target.sought_holder, stream, at)
                    .await;
                Ok(())
            }
            (stream, _) => {
                let text = "the flow has ended, or its process was restarted";
                refuse(stream, Refusal::Unknown, text.to_owned()).await;
                Ok(())
            }
        }
    }

    /// Tells a caller that has lost its first stream whether it may send the early bytes elsewhere.
    async fn answer_search(
        &self,
        from: &str,
        id: FlowId,
        holder: &str,
        stream: TunnelStream,
        at: Position,
    ) {
        if self.is_own(holder) && self.early_bytes.lock().renounce(Instant::now(), from, id) {
            // Only the caller knows whether the flow is older, so that an earlier process may have had it.
            stream.send_now(&Frame::Uptime(self.started.elapsed()));
            let text = format!("the connection has not reached {holder}");
            return refuse(stream, Refusal::NoInstance(Miss::Untried), text).await;
        }
        // The first stream may have started the flow while this one waited for the exports.
        if let Some(joined) = self.hand_over(from, id, self.joining(stream, at)) {
            let text = format!(
                "the path broke while the connection was being opened, and its first bytes may have \
                 reached an instance through {holder}, so they are not sent again"
            );
            refuse(joined.stream, Refusal::Unknown, text).await;
        }
    }

    /// Whether a flow names another node whose agent is registered. That agent checks the flow with
    /// its own view of the service, so this gateway needs none.
    async fn names_agent(&self, from: &str, target: &Target, deadline: Option<Instant>) -> bool {
        let node = &target.node;
        if node.is_empty() || self.is_own(node) {
            return false;
        }
        // The wait shows that the node exists, so it is only for services that are exported.
        if !self.agents.is_registered(node) && self.is_alive(node) {
            let exports = self.exports.get(from, EXPORTS_MAX_AGE).await;
            if exports.is_ok_and(|exports| exports.allow(&target.service.to_lowercase())) {
                self.agents.wait_for(node, deadline).await;
            }
        }
        self.agents.is_registered(node)
    }

    /// Whether the caller has drawn a node with a registered agent, for a service that is exported. That
    /// agent may have the view that this gateway cannot open without servers.
    async fn draws_agent(&self, from: &str, target: &Target) -> bool {
        if !self.agents.is_registered(&target.drawn_node) {
            return false;
        }
        let exports = self.exports.get(from, EXPORTS_MAX_AGE).await;
        exports.is_ok_and(|exports| exports.allow(&target.service.to_lowercase()))
    }

    /// Leaves the instances that other agents should connect to out of the attempts of this node.
    /// If there are any, returns the node that the caller has to avoid in order to get to them.
    /// `chooses`: whether this node has chosen the instance, and not a gateway before it.
    fn keep_own_part(&self, attempts: &mut Attempts, chooses: bool) -> Option<String> {
        let candidates = &mut attempts.candidates;
        let all = candidates.len();
        // If the gateway's view differs from this one, this agent connects to another node.
        let mut nodes = candidates.iter().map(|candidate| candidate.node());
        let node = nodes.find(|node| chooses || self.is_own(node))?.to_owned();
        candidates.retain(|candidate| {
            candidate.node() == node || chooses && !self.agents.is_registered(candidate.node())
        });
        if candidates.len() == all {
            return None;
        }
        Some(node)
    }

    /// Whether this process may not have met the other nodes of its datacenter yet.
    fn is_starting(&self) -> bool {
        self.started.elapsed() < REGISTRATION_GRACE_PERIOD
    }

    /// Whether the agent of this node may register soon. For a node that never did, the answer must
    /// not reveal whether it exists.
    fn is_expected(&self, node: &str) -> bool {
        if self.agents.was_registered(node) {
            self.is_alive(node)
        } else {
            self.is_starting()
        }
    }

    /// Whether gossip lists a live node of this name.
    fn is_alive(&self, node: &str) -> bool {
        let members = self.members.borrow();
        members
            .iter()
            .any(|member| member.is_alive() && member.name.eq_ignore_ascii_case(node))
    }
}
