//! The names and MACs that netpipe chooses. They depend only on the owner, so a container keeps its
//! MAC across restarts, and a crash leaves nothing unidentifiable.

use netpipe_base::Result;
use netpipe_registry::record::{AttachmentId, EngineNetworkMembership};
use netpipe_spec::{IfName, Mac};

/// The host end's name: `np` and 12 hex digits. It depends on the namespace's cookie, because the
/// kernel deletes a dead namespace's links only after a delay.
pub fn derive_host_ifname(owner: &AttachmentId, cookie: u64) -> Result<IfName> {
    IfName::with_hash_suffix("np", 6, &format!("{owner} {cookie}"))
}

/// Whether a name has the form of netpipe's host ends.
pub fn is_generated_host_ifname(name: &str) -> bool {
    let digits = name.strip_prefix("np").unwrap_or_default().as_bytes();
    digits.len() == 12 && digits.iter().all(u8::is_ascii_hexdigit)
}

/// The name of a veth pair between two targets, and of its network: `wire` and 8 hex digits. So two
/// pairs may use the same addresses.
pub fn derive_veth_pair_name(near: &AttachmentId, far: &AttachmentId) -> Result<IfName> {
    IfName::with_hash_suffix("wire", 4, &format!("{near} {far}"))
}

pub fn derive_target_mac(owner: &AttachmentId) -> Mac {
    Mac::from_seed(format!("target {owner}").as_bytes())
}

/// A MAC derived from the engine's container id, for when another container on the same bridge has
/// had its name.
pub fn derive_mac_from_container_id(network: &EngineNetworkMembership, ifname: &IfName) -> Mac {
    Mac::from_seed(format!("container {} {ifname}", network.container).as_bytes())
}

pub fn derive_host_end_mac(owner: &AttachmentId, cookie: u64) -> Mac {
    Mac::from_seed_for_bridge_port(format!("host {owner} {cookie}").as_bytes())
}
