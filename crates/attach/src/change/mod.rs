//! Changes to one attachment whose target is locked. Commands are built from these.

pub mod recover;
pub mod remove;
pub mod repair;
pub mod resolv_conf;
pub mod transaction;
pub mod update;
pub mod update_steps;
