//! Limits shared by callers: rates, quotas, bounds that can change, and a budget for unread responses.

pub mod bound;
pub mod quota;
pub mod rate;
pub mod response_budget;
