//! The names and MACs that netpipe chooses. They depend only on the owner, so a container keeps its
//! MAC across restarts, and a crash leaves nothing unidentifiable.

use netpipe_base::Result;
use netpipe_registry::record::{EngineNetwork, Owner};
use netpipe_spec::{IfName, Mac};

/// The host end's name: `np` and 12 hex digits. It depends on the namespace's cookie, because the
/// kernel deletes a dead namespace's links only after a delay.
pub fn host_ifname(owner: &Owner, cookie: u64) -> Result<IfName> {
    IfName::hashed("np", 6, &format!("{owner} {cookie}"))
}

/// Whether a name has the form of netpipe's host ends.
pub fn is_end(name: &str) -> bool {
    let digits = name.strip_prefix("np").unwrap_or_default().as_bytes();
    digits.len() == 12 && digits.iter().all(u8::is_ascii_hexdigit)
}

/// The name of a veth pair between two targets, and of its network: `wire` and 8 hex digits. So two
/// pairs may use the same addresses.
pub fn veth(near: &Owner, far: &Owner) -> Result<IfName> {
    IfName::hashed("wire", 4, &format!("{near} {far}"))
}

pub fn mac(owner: &Owner) -> Mac {
    Mac::derived(format!("target {owner}").as_bytes())
}

/// A MAC derived from the engine's container id, for when another container on the same bridge has
/// had its name.
pub fn mac_in_network(network: &EngineNetwork, ifname: &IfName) -> Mac {
    Mac::derived(format!("container {} {ifname}", network.container).as_bytes())
}

pub fn host_mac(owner: &Owner, cookie: u64) -> Mac {
    Mac::derived_for_port(format!("host {owner} {cookie}").as_bytes())
}
