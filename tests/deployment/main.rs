//! Tests of the deployment that users run: a federation that is built with the public commands as
//! `docs/deploying.md` says, with access control, mutual TLS and default timeouts. Every
//! user-visible feature has at least one test here or in `tests/essentials`. See
//! [`causeway_testkit::deployment`].
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

mod ageing;
mod auditing;
mod churn;
mod company;
mod company_ca;
mod diagnosis;
mod disasters;
mod exports;
mod external_services;
mod fairness;
mod federation_state;
mod gateways;
mod health;
mod import;
mod large_federation;
mod machines;
mod manual;
mod membership;
mod monitoring;
mod operating;
mod permissions;
mod postgres;
mod programs;
mod promotion;
mod proxies;
mod quorum;
mod recovery;
mod resolver;
mod rotations;
mod sick_machines;
mod single_faults;
mod tokens;
mod verdict;
mod zones;
