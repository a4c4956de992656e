//! Link status, its history, and connectivity checks, for operators. Read only: no decision depends
//! on it.

pub mod doctor;
pub mod history;
pub mod link_status;
pub(crate) mod public_address;
