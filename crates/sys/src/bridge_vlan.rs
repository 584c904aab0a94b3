//! Reads and changes the VLANs of bridges and their ports (bridge(8), net/bridge/br_vlan.c).
//!
//! A port's *PVID* is the VLAN to which the bridge assigns the untagged frames that arrive on it.
//! The bridge device itself can be in VLANs too, which is how the host takes part in them. VLANs
//! take effect only once the bridge's VLAN filtering is on.

use netlink_packet_route::link::{
    BridgeVlanInfoFlags as Flags, LinkAttribute, LinkExtMask, LinkMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{LinkBridge, LinkBridgeVlan, LinkMessageBuilder, LinkUnspec};

use crate::link::{self, IFINFOMSG_BYTES};
use crate::netlink::attribute::{AttributeReader, parse_string_lossy, parse_u32};
use crate::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_spec::{IfName, PortVlans, VlanId, VlanProtocol, VlanSet};

// The attributes inside `IFLA_AF_SPEC` (linux/if_bridge.h).
const IFLA_BRIDGE_FLAGS: u16 = 0;
const IFLA_BRIDGE_VLAN_INFO: u16 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortVlanMembership {
    pub index: u32,
    pub name: String,
    /// The index of the port's bridge. Equals `index` if this entry is the bridge itself.
    pub bridge: u32,
    pub vlans: PortVlans,
}

impl PortVlanMembership {
    pub fn is_bridge_itself(&self) -> bool {
        self.index == self.bridge
    }
}

/// Lists the VLANs of all bridges and bridge ports in the namespace. A kernel without VLAN
/// filtering reports no VLANs.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<PortVlanMembership>> {
    netlink.dump_or_reuse_thread_snapshot("VLANs", dump).map(std::rc::Rc::unwrap_or_clone)
}

fn dump(netlink: &mut NetlinkSocket) -> KernelResult<Vec<PortVlanMembership>> {
    let mask = LinkAttribute::ExtMask(LinkExtMask::BrVlanCompressed);
    let mut message: LinkMessage =
        LinkMessageBuilder::<LinkUnspec>::new().append_attribute(mask).build();
    message.header.interface_family = AddressFamily::Bridge;
    netlink.dump_with_parser(&RouteNetlinkMessage::GetLink(message), parse_port_vlan_membership)
}

/// Returns the VLANs of the port or bridge with this index, or no VLANs for any other link. Dumps
/// all ports, because the kernel cannot query a single one (`rtnl_bridge_getlink` in
/// net/core/rtnetlink.c).
pub fn get_port_vlans(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<PortVlans> {
    let ports = netlink.dump_or_reuse_thread_snapshot("VLANs", dump)?;
    let port = ports.iter().find(|port| port.index == index);
    Ok(port.map_or_default(|port| port.vlans.clone()))
}

/// Turns a bridge's VLAN filtering on or off. Fails with `EOPNOTSUPP` if the kernel lacks VLAN
/// filtering (`br_vlan_filter_toggle` in net/bridge/br_private.h), or if reading the option back
/// shows that the request was ignored.
pub fn set_filtering(netlink: &mut NetlinkSocket, bridge: &IfName, on: bool) -> KernelResult<()> {
    let message = LinkBridge::new(bridge.as_str()).vlan_filtering(on).build();
    set_bridge_option_and_verify(netlink, bridge, message, |link| link.vlan_filtering == on)
}

/// Chooses whether the bridge filters by 802.1Q or by 802.1ad tags. Fails with `EOPNOTSUPP` if the
/// kernel ignores the request, as one without VLAN filtering does (`br_changelink` in
/// net/bridge/br_netlink.c).
pub fn set_protocol(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    protocol: VlanProtocol,
) -> KernelResult<()> {
    let builder = LinkBridge::new(bridge.as_str()).vlan_protocol(protocol.ethertype().into());
    let is_set = |link: &link::Link| link.vlan_protocol == protocol;
    set_bridge_option_and_verify(netlink, bridge, builder.build(), is_set)
}

/// Sends `message`, then reads the bridge back. Fails with EOPNOTSUPP if `is_applied` shows that
/// the kernel ignored the option.
fn set_bridge_option_and_verify(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    message: LinkMessage,
    is_applied: impl Fn(&link::Link) -> bool,
) -> KernelResult<()> {
    // Use RTM_NEWLINK, because RTM_SETLINK ignores bridge-specific attributes (`do_setlink` in
    // net/core/rtnetlink.c).
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)?;

    let errno = match link::find(netlink, bridge.as_str())? {
        Some(link) if is_applied(&link) => return Ok(()),
        Some(_) => libc::EOPNOTSUPP,
        None => libc::ENODEV,
    };
    Err(KernelError { errno, text: None })
}

/// The interface index of a bridge port, or of the bridge itself.
#[derive(Debug, Clone, Copy)]
pub struct VlanMemberIndex {
    pub index: u32,
    pub is_bridge: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tagging {
    Tagged,
    Untagged,
}

/// Adds the port or bridge to the VLANs `ids`, all with the same `tagging`. `pvid` selects the VLAN
/// among them that receives untagged frames. Existing memberships are updated to these flags
/// (`nbp_vlan_add` in net/bridge/br_vlan.c).
///
/// # Errors
/// EOPNOTSUPP if the link is not a bridge port or the kernel lacks VLAN filtering.
pub fn add(
    netlink: &mut NetlinkSocket,
    port: VlanMemberIndex,
    ids: &VlanSet,
    tagging: Tagging,
    pvid: Option<VlanId>,
) -> KernelResult<()> {
    if ids.is_empty() {
        return Ok(());
    }

    let mut flags = Flags::empty();
    flags.set(Flags::Untagged, tagging == Tagging::Untagged);

    let builder = match pvid {
        Some(pvid) if ids.contains(pvid) => {
            // Send the PVID separately: a VLAN range must not have the PVID flag
            // (`br_vlan_valid_range` in net/bridge/br_private.h).
            let mut other_ids = ids.clone();
            other_ids.remove(pvid);
            vlan_message_builder(port, &other_ids, flags).vlan(pvid.get(), flags | Flags::Pvid)
        }
        _ => vlan_message_builder(port, ids, flags),
    };
    netlink.send_change(&RouteNetlinkMessage::SetLink(builder.build()), 0)
}

/// Removes the port or bridge from the VLANs `ids`. VLANs that it does not belong to are ignored.
///
/// # Errors
/// EOPNOTSUPP if the link is not a bridge port or the kernel lacks VLAN filtering.
pub fn delete(
    netlink: &mut NetlinkSocket,
    port: VlanMemberIndex,
    ids: &VlanSet,
) -> KernelResult<()> {
    if ids.is_empty() {
        return Ok(());
    }

    let builder = vlan_message_builder(port, ids, Flags::empty());
    netlink.send_change(&RouteNetlinkMessage::DelLink(builder.build()), 0)
}

fn vlan_message_builder(
    port: VlanMemberIndex,
    ids: &VlanSet,
    flags: Flags,
) -> LinkMessageBuilder<LinkBridgeVlan> {
    let mut builder = LinkBridgeVlan::new(port.index);
    if port.is_bridge {
        builder = builder.bridge_self();
    }

    for (range_start, range_end) in ids.ranges() {
        builder = if range_start == range_end {
            builder.vlan(range_start.get(), flags)
        } else {
            builder
                .vlan_range_start(range_start.get(), flags)
                .vlan_range_end(range_end.get(), flags)
        };
    }
    builder
}

/// Parses one message of the bridge VLAN dump. Returns `None` if the message is malformed, names no
/// bridge, or is the additional message that a NIC sends about its embedded switch.
pub(super) fn parse_port_vlan_membership(body: &[u8]) -> Option<PortVlanMembership> {
    /// The position of `ifi_index` in `struct ifinfomsg`.
    const IFI_INDEX_BYTES: std::ops::Range<usize> = 4..8;

    let mut port = PortVlanMembership {
        index: parse_u32(body.get(IFI_INDEX_BYTES)?)?,
        name: String::new(),
        bridge: 0,
        vlans: PortVlans::default(),
    };

    for (kind, value) in AttributeReader(body.get(IFINFOMSG_BYTES..)?) {
        match kind {
            libc::IFLA_IFNAME => port.name = parse_string_lossy(value),
            libc::IFLA_MASTER => port.bridge = parse_u32(value)?,
            libc::IFLA_AF_SPEC if is_af_spec_of_nic_embedded_switch(value) => return None,
            libc::IFLA_AF_SPEC => parse_af_spec_vlans_into_set(&mut port.vlans, value),
            _ => {}
        }
    }

    (port.bridge != 0).then_some(port)
}

fn is_af_spec_of_nic_embedded_switch(af_spec: &[u8]) -> bool {
    AttributeReader(af_spec).any(|(kind, _)| kind == IFLA_BRIDGE_FLAGS)
}

/// Adds the VLANs that an `IFLA_AF_SPEC` attribute lists to `vlans`. Skips truncated entries.
fn parse_af_spec_vlans_into_set(vlans: &mut PortVlans, af_spec: &[u8]) {
    let entries = AttributeReader(af_spec)
        .filter(|(kind, _)| *kind == IFLA_BRIDGE_VLAN_INFO)
        .filter_map(|(_, value)| VlanInfo::parse(value));

    // The kernel lists the VLANs 10 to 20 as two entries: 10 with the flag `RangeBegin`, and then
    // 20 with `RangeEnd`. A single VLAN has neither flag.
    let mut range_start = 0;
    for VlanInfo { flags, id } in entries {
        if flags.contains(Flags::RangeBegin) {
            range_start = id;
            continue;
        }

        let first_id = if flags.contains(Flags::RangeEnd) { range_start } else { id };
        let ids: VlanSet = (first_id..=id).filter_map(VlanId::new).collect();
        vlans.add(&ids, flags.contains(Flags::Untagged));
        if flags.contains(Flags::Pvid) {
            vlans.pvid = VlanId::new(id);
        }
    }
}

/// A `struct bridge_vlan_info` (linux/if_bridge.h): one VLAN, or one end of a VLAN range.
struct VlanInfo {
    flags: Flags,
    id: u16,
}

impl VlanInfo {
    fn parse(value: &[u8]) -> Option<Self> {
        let (flags, rest) = value.split_first_chunk::<2>()?;
        let id = rest.first_chunk::<2>()?;
        Some(Self {
            flags: Flags::from_bits_retain(u16::from_ne_bytes(*flags)),
            id: u16::from_ne_bytes(*id),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{IFLA_BRIDGE_FLAGS, IFLA_BRIDGE_VLAN_INFO, parse_port_vlan_membership};
    use crate::netlink::attribute::encode_attribute;

    // The flags of `struct bridge_vlan_info`.
    const PVID: u16 = 2;
    const UNTAGGED: u16 = 4;
    const RANGE_BEGIN: u16 = 8;
    const RANGE_END: u16 = 16;

    fn encode_vlan_info(flags: u16, id: u16) -> Vec<u8> {
        encode_attribute(IFLA_BRIDGE_VLAN_INFO, &[flags.to_ne_bytes(), id.to_ne_bytes()].concat())
    }

    /// Builds the message about `port0`, which has index 5 and belongs to the bridge with index 9.
    fn build_port_message(spec: &[Vec<u8>]) -> Vec<u8> {
        // `struct ifinfomsg`: the family, padding, the Ethernet link type, the index and flags.
        let mut body = vec![libc::AF_BRIDGE as u8, 0, 1, 0];
        body.extend(5u32.to_ne_bytes());
        body.extend([0; 8]);
        body.extend(encode_attribute(libc::IFLA_IFNAME, b"port0\0"));
        body.extend(encode_attribute(libc::IFLA_MASTER, &9u32.to_ne_bytes()));
        body.extend(encode_attribute(libc::IFLA_AF_SPEC, &spec.concat()));
        body
    }

    #[test]
    fn ranges_and_flags_are_read() {
        let port = parse_port_vlan_membership(&build_port_message(&[
            encode_vlan_info(PVID | UNTAGGED, 1),
            encode_vlan_info(RANGE_BEGIN, 10),
            encode_vlan_info(RANGE_END, 20),
            encode_vlan_info(UNTAGGED, 30),
        ]))
        .unwrap();

        assert_eq!((port.index, port.bridge, port.is_bridge_itself()), (5, 9, false));
        assert_eq!(port.name, "port0");
        assert_eq!(port.vlans.tagged.to_string(), "10-20");
        assert_eq!(port.vlans.untagged.to_string(), "1,30");
        assert_eq!(port.vlans.pvid, netpipe_spec::VlanId::new(1));
    }

    #[test]
    fn the_message_about_an_embedded_switch_is_skipped() {
        let switch_flags = encode_attribute(IFLA_BRIDGE_FLAGS, &[2, 0]);
        assert_eq!(parse_port_vlan_membership(&build_port_message(&[switch_flags])), None);
    }

    #[test]
    fn a_truncated_message_causes_no_panic() {
        let message = build_port_message(&[
            encode_vlan_info(RANGE_BEGIN, 10),
            encode_vlan_info(RANGE_END, 20),
        ]);
        for end in 0..message.len() {
            let _ = parse_port_vlan_membership(&message[..end]);
        }
    }
}
