//! Names and MACs that netpipe chooses. They depend on who owns what alone, so that a
//! container keeps its MAC over restarts and a crash leaves nothing unknown.

use md5::{Digest, Md5};

use crate::error::Result;
use crate::registry::record::{EngineNetwork, Owner};
use crate::spec::{IfName, Mac};

/// The host end's name: `np` and 12 hex digits. The namespace's cookie is part of it,
/// for the kernel takes a dead namespace's links away only after a while.
pub fn host_ifname(owner: &Owner, cookie: u64) -> Result<IfName> {
    named("np", 6, &format!("{owner} {cookie}"))
}

/// Whether a host's end has the name that netpipe gives it.
pub fn is_end(name: &str) -> bool {
    let digits = name.strip_prefix("np").unwrap_or_default().as_bytes();
    digits.len() == 12 && digits.iter().all(u8::is_ascii_hexdigit)
}

/// The name of a wire, which is that of its network too: `wire` and 8 hex digits. Two wires
/// may use the same addresses.
pub fn veth(near: &Owner, far: &Owner) -> Result<IfName> {
    named("wire", 4, &format!("{near} {far}"))
}

/// A name that ends in so many bytes of a seed's digest, in hexadecimal.
fn named(start: &str, bytes: usize, seed: &str) -> Result<IfName> {
    let digest = Md5::digest(seed.as_bytes());
    let hex = digest.iter().take(bytes).map(|byte| format!("{byte:02x}"));
    format!("{start}{}", hex.collect::<String>()).parse()
}

pub fn mac(owner: &Owner) -> Mac {
    Mac::derived(format!("target {owner}").as_bytes())
}

/// The same of a container that its engine connects, by the engine's id: another one may have its name by
/// now, and both are on one bridge.
pub fn mac_in_network(network: &EngineNetwork, ifname: &IfName) -> Mac {
    Mac::derived(format!("container {} {ifname}", network.container).as_bytes())
}

pub fn host_mac(owner: &Owner, cookie: u64) -> Mac {
    Mac::derived(format!("host {owner} {cookie}").as_bytes())
}
