//! gRPC over TCP and mutual TLS between the processes of a datacenter: [`dial`] makes channels to other processes, and [`serve`] accepts
//! their calls. `causeway-certs` supplies the TLS configurations.

pub mod dial;
pub mod serve;
pub mod stream;
