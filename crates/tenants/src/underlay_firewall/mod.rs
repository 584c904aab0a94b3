//! The host's rules that guard the traffic between the hosts of a fabric.

pub mod compare;

pub mod desired;
