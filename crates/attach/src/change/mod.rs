//! Creates, updates, repairs, removes and recovers one attachment. Most operations expect the
//! caller to hold the lock of its target. The commands, such as `attach` and `detach`, are built
//! from these operations.

pub(crate) mod kernel_removal;
pub mod network_dns;
pub mod recover;
pub mod remove;
pub(crate) mod remove_together;
pub mod repair;
pub mod resolv_conf;
pub mod transaction;
pub mod update;
pub mod update_steps;
