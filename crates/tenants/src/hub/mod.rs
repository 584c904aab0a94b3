//! The hub of a fabric: the namespace that carries the probes and the tunnels between hosts.

pub mod compare;
pub mod desired;
pub mod wireguard_peers;
pub mod wireguard_sync;

#[cfg(test)]
mod tests;
