//! netpipe plugs containers into any network topology, remembers it, and can undo it.
//!
//! The way of a request: `cli` → `spec` → `ops` (resolve → registry → plan → exec →
//! registry). docs/design/overview.md says what each module may use.

pub mod agent;
pub mod cli;
#[cfg(feature = "cluster")]
pub mod deploy;
pub mod engines;
pub mod exec;
#[cfg(feature = "cluster")]
pub mod fabric;
pub mod observe;
pub mod ops;
pub mod plan;
pub mod reconcile;
pub mod registry;
pub mod resolve;
pub mod router;
pub mod spec;
pub mod sys;
pub mod telemetry;
pub mod topology;
pub mod uninstall;

pub use error::{Error, Result};
pub use netpipe_store::error;

#[cfg(test)]
mod fuzz;
