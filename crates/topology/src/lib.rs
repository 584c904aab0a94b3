//! Declared state: applies a topology file or the hooks of a Compose project to this host, and exports the host as a
//! file. It must not change the host itself, but calls the operation of the command for each thing.

pub mod apply;
pub mod export;
pub mod hooks;
