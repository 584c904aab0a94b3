//! Derives the interface names and MACs that netpipe chooses. They are computed from the
//! attachment's id, so a container keeps its MAC across restarts, and links left by a crash can be
//! identified.

use netpipe_base::Result;
use netpipe_registry::record::{AttachmentId, EngineNetworkMembership};
use netpipe_spec::{IfName, Mac};

/// Returns the host end's name: `np` and 12 hex digits. The hash includes the namespace's cookie,
/// because the kernel deletes a dead namespace's links only after a delay, so a restarted container
/// needs a new name.
pub fn derive_host_ifname(owner: &AttachmentId, cookie: u64) -> Result<IfName> {
    IfName::with_hash_suffix("np", 6, &format!("{owner} {cookie}"))
}

pub fn is_generated_host_ifname(name: &str) -> bool {
    let digits = name.strip_prefix("np").unwrap_or_default().as_bytes();
    digits.len() == 12 && digits.iter().all(u8::is_ascii_hexdigit)
}

/// Returns the name of a veth pair between two targets: `wire` and 8 hex digits. The pair's network
/// has this name too, so each pair has its own address space.
pub fn derive_veth_pair_name(owner: &AttachmentId, peer: &AttachmentId) -> Result<IfName> {
    IfName::with_hash_suffix("wire", 4, &format!("{owner} {peer}"))
}

pub fn derive_container_side_mac(owner: &AttachmentId) -> Mac {
    Mac::from_seed(format!("target {owner}").as_bytes())
}

/// Derives a MAC from the engine's container id. Used when the MAC derived from the container's
/// name is taken by a container that had this name before a rename.
pub fn derive_mac_from_container_id(network: &EngineNetworkMembership, ifname: &IfName) -> Mac {
    Mac::from_seed(format!("container {} {ifname}", network.container).as_bytes())
}

pub fn derive_host_end_mac(owner: &AttachmentId, cookie: u64) -> Mac {
    Mac::from_seed_for_bridge_port(format!("host {owner} {cookie}").as_bytes())
}
