//! Admits only this datacenter's gateways to the keys that hold the federation's state.

use bytes::Bytes;
use causeway_proto::kv::{ApplyRequest, GetRequest, ListRequest};
use causeway_proto::name::{ReservedKey, is_reserved_key};
use causeway_proto::rejection::Reason;
use tonic::Status;

use super::Router;
use super::call::Call;
use crate::access::frame::message;
use crate::route::client_limits::client_address;

/// The key or prefix in a request of the methods that gateways use. No other method returns or
/// changes a reserved key.
fn named_key(path: &str, body: &Bytes) -> Result<Option<String>, Status> {
    Ok(match path {
        "/causeway.kv.v1.Kv/Apply" => Some(message::<ApplyRequest>(body)?.key),
        "/causeway.kv.v1.Kv/Get" => Some(message::<GetRequest>(body)?.key),
        "/causeway.kv.v1.Kv/List" => Some(message::<ListRequest>(body)?.prefix),
        _ => None,
    })
}

impl Router {
    /// Refuses a call of an agent or of another datacenter that names a reserved key. A server may
    /// contain a gateway, or forward its call; the HTTP API of servers and gateways sends no such
    /// call.
    pub(super) fn check_reserved(&self, call: &Call) -> Result<(), Status> {
        let is_local = call.meta.from.is_none();
        // Callers in this process, servers and gateways have no client address. Without TLS no caller
        // can prove its role.
        let is_agent =
            self.tls && client_address(call.parts.extensions.get(), call.caller).is_some();
        if is_local && !is_agent {
            return Ok(());
        }

        match named_key(call.method.path, &call.body)? {
            Some(key) if is_reserved_key(&key) => {
                Err(Reason::Denied.status(ReservedKey(key).to_string()))
            }
            _ => Ok(()),
        }
    }
}
