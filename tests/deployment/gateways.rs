//! One working link is enough for all gateways of a datacenter.
