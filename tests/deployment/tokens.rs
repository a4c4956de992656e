//! Every kind of token gets what it is granted, and nothing once it is revoked.
