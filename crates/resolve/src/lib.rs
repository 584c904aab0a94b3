//! Reads facts: a target's namespace, and the host's links. It must not change anything, or open the store.

pub mod cgroup;
pub mod host;
pub mod inside;
pub mod nic;
pub mod ovs;
pub mod place;
pub mod processes;
pub mod router;
pub mod underlay;
pub mod vlan_bridges;

pub use inside::NetnsSnapshot;
pub use place::{ContainerWaitOptions, ResolvedTarget};
