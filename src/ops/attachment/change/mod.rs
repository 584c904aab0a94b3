//! Changes to one attachment whose target is locked. The commands are made of these.

pub mod recover;
pub mod remove;
pub mod repair;
pub mod transaction;
