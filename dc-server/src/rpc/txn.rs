//! Service `Txn`.

use causeway_proto::command::command::Command;
use causeway_proto::name::{ReservedKey, is_reserved_key};
use causeway_proto::rejection::Reason;
use causeway_proto::txn::op::Op;
use causeway_proto::txn::txn_server::Txn;
use causeway_proto::txn::{OpError, TxnReply, TxnRequest};
use tonic::{Request, Response, Status};

use super::{Log, Service, call_id, catalog, kv, reserved};
use crate::store::MAX_TXN_OPS;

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

    /// Errors for locks on keys with a lock delay.
    fn lock_delays(&self, request: &TxnRequest) -> Vec<OpError> {
        let mut errors = Vec::new();
        for (at, op) in request.ops.iter().enumerate() {
            if let Some(Op::Kv(op)) = &op.op
                && op.verb == "lock"
                && let Some(entry) = &op.entry
                && self.log.lock_delay(&entry.key)
            {
                let what = format!("failed to lock key {:?} due to lock delay", entry.key);
                errors.push(OpError {
                    op_index: u32::try_from(at).unwrap_or(u32::MAX),
                    what,
                });
            }
        }
        errors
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
        let errors = if self.is_retry(call) {
            Vec::new()
        } else {
            self.lock_delays(&request)
        };
        if !errors.is_empty() {
            return Ok(Response::new(TxnReply {
                errors,
                ..TxnReply::default()
            }));
        }

        let (request, origins) = match self.spare_federation(&request).await? {
            Some(rewritten) => (rewritten.request, rewritten.origins),
            None => (request, Vec::new()),
        };
        let mut reply = self
            .write(call, Command::Txn(request))
            .await?
            .txn
            .unwrap_or_default();
        for error in &mut reply.errors {
            error.op_index = origins
                .get(error.op_index as usize)
                .copied()
                .unwrap_or(error.op_index);
        }
        reserved::hide(&mut reply);
        Ok(Response::new(reply))
    }

    async fn read(&self, request: Request<TxnRequest>) -> Result<Response<TxnReply>, Status> {
        self.check_txn(request.get_ref())?;
        let mut reply = self.store.state().txn_read(request.get_ref());
        reserved::hide(&mut reply);
        Ok(self.answer(reply.index.max(1)).response(reply))
    }
}
