//! Forwards calls to the leader and to other datacenters.

use causeway_proto::access::ResolvedToken;
use causeway_proto::channel::{Channel, Response};
use causeway_proto::federation::DirectoryRequest;
use causeway_proto::meta::{LEADER, TOKEN_VERSION};
use causeway_proto::method::{Kind, LIST_DATACENTERS};
use causeway_proto::rejection::{NO_PATH, Reason, UNREACHABLE};
use causeway_rpc::dial::CONNECT_TIMEOUT;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Router;
use super::call::{Attempt, Call, classify, refusal, timed_out};
use crate::access::acl::{Credential, describe};
use crate::access::frame::message;
use crate::gateways::{may_try_another, priority};
use crate::route::decide::may_repeat;

fn requests_links(call: &Call) -> bool {
    call.method.path == LIST_DATACENTERS
        && message::<DirectoryRequest>(&call.body).is_ok_and(|request| request.links)
}

impl Router {
    /// Forwards a call to the leader.
    pub(super) async fn forward_to_leader(
        &self,
        call: &Call,
        leader: u64,
    ) -> Result<Attempt, Status> {
        let membership = self.consensus.membership();
        let network = self.consensus.network();
        let Some(address) = network.address(leader, membership.get_node(&leader)) else {
            return Ok(Attempt::Retry);
        };
        let channel = network.channel_at(address);
        match timeout_at(call.deadline, channel.call(call.next_hop())).await {
            Ok(Ok(mut response)) => {
                // A busy agent then calls the leader itself. Other datacenters cannot.
                if call.meta.from.is_none()
                    && let Ok(address) = address.to_string().try_into()
                {
                    response.headers_mut().entry(LEADER).or_insert(address);
                }
                Ok(classify(call, response, false))
            }
            Ok(Err(error)) if call.method.kind != Kind::Write || !error.sent => Ok(Attempt::Retry),
            Ok(Err(error)) => Ok(Attempt::InDoubt(Reason::OutcomeUnknown.status(format!(
                "the connection to the leader failed while the write was under way ({error}); it \
                 may or may not have happened"
            )))),
            Err(_) => Err(timed_out()),
        }
    }

    /// Forwards a call to another datacenter.
    ///
    /// An agent keeps the response to a read for an outage, together with the version of its token.
    /// The response names that version, so that the agent need not ask for it with a second call.
    pub(super) async fn forward_away(&self, call: &Call, to: &str) -> Result<Response, Status> {
        let Some(acls) = &self.acls else {
            return self.forward_to_gateway(call).await;
        };
        Box::pin(acls.check_body(to, call.method.path, &call.body)).await?;
        let mut response = self.forward_to_gateway(call).await?;
        response.headers_mut().remove(TOKEN_VERSION);
        if call.method.kind == Kind::Read
            && let Some(identity) = acls.local_identity(Credential::of(&call.meta))
        {
            let reply = describe(&self.store.state(), &identity, acls.settings().default);
            let version = ResolvedToken::new(reply).version();
            response.headers_mut().insert(TOKEN_VERSION, version.into());
        }
        Ok(response)
    }

    /// The gateways of this datacenter, in the order to try them.
    fn gateway_channels(&self, call: &Call) -> Result<Vec<Channel>, Status> {
        let channels = match (call.method.kind, call.meta.datacenter.as_deref()) {
            (Kind::Stream, Some(to)) => self.gateways.channels_for_view(to, &call.body),
            // Each gateway has its own links: a blocking query for them must return to the same
            // one.
            (_, to) if to.is_none_or(|to| to == self.datacenter) && requests_links(call) => {
                self.gateways.channels_for_view(&self.datacenter, &[])
            }
            _ => self.gateways.channels(),
        };
        if channels.is_empty() {
            // Gateways exist but are down: other datacenters are unreachable, not unknown.
            let known = self.gateways.exist();
            let cut = || {
                Reason::Unreachable.status(format!(
                    "{UNREACHABLE}: no gateway of {} is up",
                    self.datacenter
                ))
            };
            return Err(if known {
                cut()
            } else {
                Reason::NoPath.status(NO_PATH)
            });
        }
        Ok(channels)
    }

    /// Forwards a call through a gateway of this datacenter. While none responds, they are retried
    /// for as long as a call waits for a leader: the only gateway may be paused for a moment. A
    /// stopped gateway refuses the connection at once, which ends the retries.
    pub(super) async fn forward_to_gateway(&self, call: &Call) -> Result<Response, Status> {
        let may_retry = may_repeat(call.method, &call.meta);
        let mut refused: Option<Response> = None;
        loop {
            let began = Instant::now();
            let mut all_silent = true;
            let channels = match self.gateway_channels(call) {
                Ok(channels) => channels,
                Err(none) => return refused.ok_or(none),
            };

            for channel in channels {
                let answer = timeout_at(call.deadline, channel.call(call.next_hop())).await;
                all_silent &= !matches!(answer, Ok(Ok(_)));
                match answer {
                    Ok(Ok(response)) => match refusal(&response) {
                        // This gateway has no path now, or has just started; another one may have
                        // one.
                        Some(reason) if may_try_another(reason, may_retry) => {
                            let earlier = refused.as_ref().and_then(refusal);
                            if earlier.is_none_or(|earlier| priority(reason) >= priority(earlier)) {
                                refused = Some(response);
                            }
                        }
                        Some(Reason::Draining) => {}
                        _ => return Ok(response),
                    },
                    Ok(Err(error)) if call.method.kind != Kind::Write || !error.sent => {}
                    Ok(Err(error)) => {
                        let text = format!(
                            "{UNREACHABLE} ({error}); the write may or may not have happened"
                        );
                        refused = Some(Reason::OutcomeUnknown.status(text).into_http());
                        if !may_retry {
                            all_silent = false;
                            break;
                        }
                    }
                    Err(_) => {
                        let doubt = refused
                            .filter(|earlier| refusal(earlier) == Some(Reason::OutcomeUnknown));
                        return doubt.map_or_else(|| Err(timed_out()), Ok);
                    }
                }
            }

            // Ends before the caller's deadline, so that the caller learns the reason and may use a
            // cached response.
            if !all_silent || began.elapsed() < CONNECT_TIMEOUT || Instant::now() >= call.hold_until
            {
                let text = || format!("{UNREACHABLE}: no gateway of {} answers", self.datacenter);
                // The gateway's refusal is more specific.
                return refused.map_or_else(|| Err(Reason::Unreachable.status(text())), Ok);
            }
        }
    }
}
