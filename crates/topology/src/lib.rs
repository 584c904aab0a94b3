//! Topology files: applies one to this host, and exports the host as one. It must not change anything itself, but calls
//! the operation of the command for each thing.

pub mod apply;
pub mod export;
