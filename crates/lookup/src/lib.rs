//! Reads facts: a target's namespace, and the host's links. It must not change anything, or open the store.

pub mod attach_point;
pub mod cgroup;
pub mod net_admin;
pub mod netns_snapshot;
pub mod nic;
pub mod ovs;
pub mod router;
pub mod target;
pub mod underlay;
pub mod vlan_bridges;

pub use netns_snapshot::NetnsSnapshot;
pub use target::{ContainerWaitOptions, ResolvedTarget};
