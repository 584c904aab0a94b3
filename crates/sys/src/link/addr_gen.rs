//! Sets how the kernel derives a link's IPv6 link-local address (`addrgenmode` in ip-link(8)).

use netlink_packet_route::link::{AfSpecInet6, AfSpecUnspec, LinkAttribute};

use super::{message_builder_for_name, send_setlink};
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::sysctl;
use netpipe_spec::IfName;

pub(super) const IFLA_INET6_ADDR_GEN_MODE: u16 = 8;

/// A value of `enum in6_addr_gen_mode` (linux/if_link.h).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AddrGenMode(pub(super) u8);

impl AddrGenMode {
    pub const EUI64: Self = Self(0);
    pub const NONE: Self = Self(1);
    pub const RANDOM: Self = Self(3);
}

/// Returns the mode with which a new link starts.
pub fn get_default_mode() -> AddrGenMode {
    let value = sysctl::get("net/ipv6/conf/default/addr_gen_mode");
    value.and_then(|text| text.parse().ok()).map_or(AddrGenMode::EUI64, AddrGenMode)
}

/// Sets the mode, which neither adds nor deletes an address (`inet6_set_link_af` in
/// net/ipv6/addrconf.c). The message that creates a link cannot carry it.
///
/// # Errors
/// EAFNOSUPPORT if the kernel or the link has no IPv6.
pub fn set_mode(netlink: &mut NetlinkSocket, name: &IfName, mode: AddrGenMode) -> KernelResult<()> {
    let ipv6 = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(mode.0.into())]);
    let attribute = LinkAttribute::AfSpecUnspec(vec![ipv6]);
    send_setlink(netlink, message_builder_for_name(name).append_attribute(attribute))
}
