//! Large reads: decoded and rendered on threads of their own, so that small requests, DNS and a server in this process never wait
//! behind them. Equal ones are coalesced ([`super::coalesce`]).

pub(crate) mod driver;

/// Responses of this size or more are large.
const LARGE: usize = 128 << 10;
