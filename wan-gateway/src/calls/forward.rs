//! Forwards calls to other datacenters: one stream each, with an undecoded body.

pub(crate) mod driver;
