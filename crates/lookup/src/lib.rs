//! Reads the current state: resolves targets to network namespaces, and reads their contents and
//! the host's links. This crate must not change anything, or open the store.
//!
//! Start reading at `target::ResolvedTarget`, then `attach_point::resolve_from_link_spec`.

pub mod attach_point;
pub mod cgroup;
pub mod net_admin;
pub mod netns_snapshot;
pub mod network_manager;
pub mod nic;
pub mod ovs;
pub mod peer_paths;
pub mod router;
pub mod target;
pub mod underlay;
pub mod vlan_bridges;

pub use netns_snapshot::NetnsSnapshot;
pub use target::{ContainerWaitOptions, ResolvedTarget};
