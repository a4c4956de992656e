//! Service `Keyrings`: passes other agents' and datacenters' requests to the agent in this process,
//! which has the gossip keys.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::keyring::keyrings_client::KeyringsClient;
use causeway_proto::keyring::keyrings_server::Keyrings as Service;
use causeway_proto::keyring::{OperateReply, OperateRequest, ReplaceRequest, RotateRequest, Verb};
use causeway_proto::member::Members;
use causeway_proto::rejection::Reason;
use causeway_util::shell;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::store::Store;

pub(crate) struct Keyring {
    /// `None`: this process does not take part in gossip.
    pub(crate) agent: Option<Channel>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) store: Arc<Store>,
    /// The age of the store; [`Duration::MAX`] until it has caught up after a start.
    pub(crate) age: Box<dyn Fn() -> Duration + Send + Sync>,
}

impl Keyring {
    fn agent(&self) -> Result<KeyringsClient<Channel>, Status> {
        let alone = || {
            Reason::Unreachable
                .status("this server does not take part in gossip: it has no keyring")
        };
        self.agent
            .clone()
            .map(KeyringsClient::new)
            .ok_or_else(alone)
    }

    fn forgotten(&self) -> Vec<String> {
        let members = self.members.borrow().clone();
        let all = self.store.state().forgotten(&members);
        all.into_iter().map(|check| check.node).collect()
    }

    /// Refuses a step of a rotation that could miss a machine, and so lock it out.
    fn refusal(&self) -> Option<Response<OperateReply>> {
        // This comes first, because the store may catch up after it was read.
        let is_behind = (self.age)() == Duration::MAX;
        let forgotten = self.forgotten();
        let error = if is_behind {
            "the members are not known yet, because a server has not caught up with a leader".into()
        } else if forgotten.is_empty() {
            return None;
        } else {
            format!(
                "{} machines are in the catalog, but not in gossip",
                forgotten.len()
            )
        };
        let explain = |name: String| {
            let reason = format!(
                "it has not rejoined, and would miss the change: start it or, if it \
                 is gone for good, run `causeway force-leave -prune {}` in its datacenter",
                shell::word(&name)
            );
            (name, reason)
        };
        Some(Response::new(OperateReply {
            error,
            messages: forgotten.into_iter().map(explain).collect(),
            ..OperateReply::default()
        }))
    }
}

#[tonic::async_trait]
impl Service for Keyring {
    async fn operate(
        &self,
        request: Request<OperateRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        let verb = request.get_ref().verb();
        if verb == Verb::Authority
            && let Some(refusal) = self.refusal()
        {
            return Ok(refusal);
        }
        // A machine that rejoins during the call may not have been asked.
        let forgotten = (verb == Verb::List).then(|| self.forgotten());
        let mut reply = self.agent()?.operate(request).await?;
        reply.get_mut().away.extend(forgotten.into_iter().flatten());
        Ok(reply)
    }

    async fn replace(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        if !request.get_ref().here
            && let Some(refusal) = self.refusal()
        {
            return Ok(refusal);
        }
        self.agent()?.replace(request).await
    }

    async fn rotate(
        &self,
        request: Request<RotateRequest>,
    ) -> Result<Response<OperateReply>, Status> {
        if let Some(refusal) = self.refusal() {
            return Ok(refusal);
        }
        self.agent()?.rotate(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::Log;

    /// The catalog of such a server is empty, which must not pass for a datacenter without machines.
    #[tokio::test]
    async fn a_server_that_has_not_caught_up_refuses_every_rotation() {
        let keyring = Keyring {
            agent: None,
            members: watch::channel(Members::default()).1,
            store: Arc::new(Log::new().store),
            age: Box::new(|| Duration::MAX),
        };
        let authority = OperateRequest {
            verb: Verb::Authority.into(),
            ..OperateRequest::default()
        };
        for reply in [
            keyring.operate(Request::new(authority)).await,
            keyring
                .replace(Request::new(ReplaceRequest::default()))
                .await,
            keyring.rotate(Request::new(RotateRequest::default())).await,
        ] {
            let error = reply.unwrap().into_inner().error;
            assert!(
                error.starts_with("the members are not known yet"),
                "{error}"
            );
        }
    }
}
