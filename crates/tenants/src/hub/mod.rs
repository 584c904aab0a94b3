//! The hub of a fabric: the namespace that carries the probes and the tunnels between hosts.

pub mod compare;
pub mod peers;
pub mod wanted;
pub mod wireguard;

#[cfg(test)]
mod tests;
