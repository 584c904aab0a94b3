//! Topology files: applying one to this host, and exporting the host as one.

pub mod apply;
pub mod export;
