//! The hub of a fabric: the network namespace that holds the link for probes and the tunnels
//! between hosts.

pub mod compare;
pub mod desired;
pub mod wireguard_peers;
pub mod wireguard_sync;

#[cfg(test)]
mod tests;
