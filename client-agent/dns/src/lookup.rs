//! Resolves a question to records: from views or static zones, or by upstream resolvers. Never
//! names a listener or the cache of responses.

pub mod answer;
mod chain;
pub mod question;
pub mod recursor;
pub mod resolve;
pub mod service_name;
mod steering;
