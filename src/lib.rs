//! The command line of netpipe. It parses the words, calls one operation of the other crates, and prints the outcome.
//! It must not know how an operation works. docs/design/overview.md has the map of the crates.
//!
//! This library and all crates of the workspace are internal: any release may change their Rust interface.
//! docs/reference.md says what is stable. The re-exports serve the tests and benchmarks.

pub mod cli;

pub use netpipe_agent as agent;
pub use netpipe_base::{self as error, Error, Result};
pub use netpipe_console::logging;
pub use netpipe_containers as containers;
pub use netpipe_engines as engines;
pub use netpipe_exec as exec;
#[cfg(feature = "cluster")]
pub use netpipe_fabric as fabric;
#[cfg(feature = "cluster")]
pub use netpipe_install::deploy;
pub use netpipe_install::uninstall;
pub use netpipe_observe as observe;
pub use netpipe_plan as plan;
pub use netpipe_plan::router;
pub use netpipe_reconcile as reconcile;
pub use netpipe_registry as registry;
pub use netpipe_resolve as resolve;
pub use netpipe_spec as spec;
pub use netpipe_sys as sys;
pub use netpipe_topology as topology;

/// The operations on this host.
pub mod ops {
    pub use netpipe_attach as attachment;
    pub use netpipe_context::{self as context, Context, StoreAccessMode, hints, records, targets};
    pub use netpipe_dns as dns;
    pub use netpipe_host::{self as host, address, firewall_check, setup};
    pub use netpipe_tenants::{self as router, compose, ipam};
}
