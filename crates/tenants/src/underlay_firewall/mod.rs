//! The host's nftables rules that protect the traffic between the hosts of a fabric.

pub mod compare;

pub mod desired;
