//! The HTTP API and the commands behave as Consul's do, and name what has no effect.
