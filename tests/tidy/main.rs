//! Architecture tests: rules for dependencies, imports and source code that the compiler does not
//! enforce. They read manifests and sources.
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod code_rules;
mod dependencies;
mod imports;
mod layers;
mod metrics;
mod sources;
mod test_rules;
