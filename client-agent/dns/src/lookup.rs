//! Resolves a question to records: from views, or by upstream resolvers. Never names a listener or the cache of responses.

pub mod answer;
pub mod question;
pub mod recursor;
pub mod resolve;
