//! Service `Txn`.

use causeway_proto::meta::Meta;
use causeway_proto::name::{ReservedKey, is_reserved_key};
use causeway_proto::rejection::Reason;
use causeway_proto::txn::op::Op;
use causeway_proto::txn::txn_server::Txn;
use causeway_proto::txn::{TxnReply, TxnRequest};
use tonic::{Request, Response, Status};

use super::moving::Consul;
use super::{Log, Service, call_id, catalog, kv, reserved};
use crate::store::{MAX_TXN_OPS, has_writes};

impl<L: Log> Service<L> {
    fn check_txn(&self, request: &TxnRequest) -> Result<(), Status> {
        let ops = request.ops.len();
        if ops > MAX_TXN_OPS {
            let text = format!("Transaction contains too many operations ({ops} > {MAX_TXN_OPS})");
            return Err(Reason::TooLarge.status(text));
        }

        for op in &request.ops {
            match &op.op {
                Some(Op::Kv(op)) => {
                    if let Some(entry) = &op.entry {
                        kv::check(&self.limits, &entry.key, &entry.value)?;
                        if is_reserved_key(&entry.key) {
                            return Err(
                                Reason::Denied.status(ReservedKey(entry.key.clone()).to_string())
                            );
                        }
                        if !op.verb.starts_with("get") && !op.verb.starts_with("check-") {
                            self.may_write(&entry.key, op.verb == "delete-tree")?;
                        }
                    }
                }
                Some(Op::Node(op)) => {
                    catalog::check_node_id(op.node.as_ref().map_or("", |node| &node.id))?
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl<L: Log> Txn for Service<L> {
    async fn apply(&self, request: Request<TxnRequest>) -> Result<Response<TxnReply>, Status> {
        let call = call_id(&request);
        let request = request.into_inner();
        // It would only reveal whether an idempotency key was used.
        if request.ops.is_empty() {
            return Err(Reason::Invalid.status("a transaction that writes needs an operation"));
        }
        self.check_txn(&request)?;
        if self.is_txn_for_consul(&request)? {
            let request = &request;
            let write = |consul: Consul| async move { consul.txn(&Meta::default(), request).await };
            if let Some((reply, _)) = Box::pin(self.write_to_consul(call, write)).await? {
                return Ok(Response::new(reply));
            }
        }

        for op in &request.ops {
            if let Some(Op::Kv(op)) = &op.op
                && op.verb == "delete-tree"
            {
                let prefix = op.entry.as_ref().map_or("", |entry| &entry.key);
                self.spare_federation(prefix).await?;
            }
        }
        let mut reply = self.write_txn(call, request).await?;
        reserved::hide(&mut reply);
        Ok(Response::new(reply))
    }

    async fn read(&self, mut request: Request<TxnRequest>) -> Result<Response<TxnReply>, Status> {
        self.check_txn(request.get_ref())?;
        // The store refuses operations that write.
        if !has_writes(request.get_ref()) && self.is_txn_for_consul(request.get_ref())? {
            let txn = request.get_ref().clone();
            let read = |consul: Consul, meta| async move { consul.txn(&meta, &txn).await };
            if let Some(response) = Box::pin(self.read_from_consul(&mut request, read)).await? {
                return Ok(response);
            }
        }
        let mut reply = self.store.state().txn_read(request.get_ref());
        reserved::hide(&mut reply);
        Ok(self.answer(reply.index.max(1)).response(reply))
    }
}
