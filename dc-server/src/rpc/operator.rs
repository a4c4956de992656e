//! Service `Operator`.

use causeway_proto::command::command::Command;
use causeway_proto::moving::{GetMoveRequest, MoveStatus, SetMoveReply, SetMoveRequest};
use causeway_proto::operator::operator_server::Operator;
use causeway_proto::operator::{
    Autopilot, GetAutopilotRequest, HealthReply, HealthRequest, ListDrainsReply, ListDrainsRequest,
    RaiseFeatureLevelReply, RaiseFeatureLevelRequest, RemovePeerReply, RemovePeerRequest,
    SetAutopilotReply, SetAutopilotRequest, SetDrainReply, SetDrainRequest, TransferLeaderReply,
    TransferLeaderRequest, UsageReply, UsageRequest,
};
use causeway_proto::rejection::Reason;
use tonic::{Request, Response, Status};

use super::{Log, Service, call_id};
use crate::feature;

/// The service under which servers are registered.
const CONSUL: &str = "consul";

#[tonic::async_trait]
impl<L: Log> Operator for Service<L> {
    async fn get_autopilot(
        &self,
        _: Request<GetAutopilotRequest>,
    ) -> Result<Response<Autopilot>, Status> {
        let state = self.store.state();
        let config = Autopilot::clone(state.autopilot().map_or(&self.autopilot, |config| config));
        Ok(self.answer(state.index()).response(config))
    }

    async fn set_autopilot(
        &self,
        request: Request<SetAutopilotRequest>,
    ) -> Result<Response<SetAutopilotReply>, Status> {
        let call = call_id(&request);
        let request = request.into_inner();
        if request.config.is_none() {
            return Err(Reason::Invalid.status("an autopilot configuration is missing"));
        }
        let outcome = self.write(call, Command::Autopilot(request)).await?;
        Ok(Response::new(SetAutopilotReply { done: outcome.done }))
    }

    async fn list_drains(
        &self,
        _: Request<ListDrainsRequest>,
    ) -> Result<Response<ListDrainsReply>, Status> {
        let drains = self.listed_drains().await;
        Ok(self.answer(1).response(ListDrainsReply { drains }))
    }

    async fn set_drain(
        &self,
        request: Request<SetDrainRequest>,
    ) -> Result<Response<SetDrainReply>, Status> {
        let existed = self.order_drain(request).await?;
        Ok(Response::new(SetDrainReply { existed }))
    }

    async fn get_move(&self, _: Request<GetMoveRequest>) -> Result<Response<MoveStatus>, Status> {
        Ok(self.answer(1).response(self.move_status()))
    }

    async fn set_move(
        &self,
        request: Request<SetMoveRequest>,
    ) -> Result<Response<SetMoveReply>, Status> {
        let action = request.into_inner().action;
        let action = action.ok_or_else(|| Reason::Invalid.status("an action is missing"))?;
        self.order_move(action).await?;
        Ok(Response::new(SetMoveReply {}))
    }

    async fn health(&self, _: Request<HealthRequest>) -> Result<Response<HealthReply>, Status> {
        // The health is from the last poll; the feature level is current.
        let feature_level = self.store.state().feature_level();
        Ok(Response::new(HealthReply {
            feature_level,
            ..self.log.health()
        }))
    }

    async fn raise_feature_level(
        &self,
        request: Request<RaiseFeatureLevelRequest>,
    ) -> Result<Response<RaiseFeatureLevelReply>, Status> {
        let level = match request.get_ref().level {
            0 => feature::KNOWN,
            level => level,
        };
        self.log.raise_feature_level(level).await?;
        Ok(Response::new(RaiseFeatureLevelReply {
            level: self.store.state().feature_level(),
        }))
    }

    async fn remove_peer(
        &self,
        request: Request<RemovePeerRequest>,
    ) -> Result<Response<RemovePeerReply>, Status> {
        let request = request.get_ref();
        if request.id.is_empty() == request.address.is_empty() {
            return Err(Reason::Invalid
                .status("Must specify either the ID or the address of the peer to remove"));
        }
        self.log.remove_peer(request).await?;
        Ok(Response::new(RemovePeerReply {}))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        self.log.transfer_leader(&request.get_ref().id).await?;
        Ok(Response::new(TransferLeaderReply {}))
    }

    async fn usage(&self, _: Request<UsageRequest>) -> Result<Response<UsageReply>, Status> {
        let state = self.store.state();
        let nodes = state.nodes(&Default::default()).0;
        let mut instances = 0;
        let mut servers = 0;
        for row in nodes.iter().filter_map(|node| state.node(&node.name)) {
            for service in row.services() {
                instances += 1;
                servers += u64::from(service.name == CONSUL);
            }
        }
        let names = state
            .counts()
            .into_iter()
            .find(|(name, _)| *name == "service_names")
            .map_or(0, |(_, n)| n);
        let reply = UsageReply {
            datacenter: self.datacenter.clone(),
            nodes: nodes.len() as u64,
            services: names as u64,
            instances,
            billable: instances - servers,
        };
        Ok(self.answer(state.index()).response(reply))
    }
}
