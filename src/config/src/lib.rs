//! The configuration of a node: [`options`] reads flags and files into settings, and [`plan`] validates the settings and turns them into
//! the configurations of the components.
#![allow(clippy::disallowed_methods, reason = "it reads configuration files")]
#![allow(unreachable_pub, reason = "pub marks what a module offers to the others")]

#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod options;
pub mod plan;
pub mod version;
