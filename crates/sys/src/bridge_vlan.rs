//! The VLANs of bridges and their ports (bridge(8), net/bridge/br_vlan.c).

use netlink_packet_route::link::{
    BridgeVlanInfoFlags as Flags, LinkAttribute, LinkExtentMask, LinkMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{LinkBridge, LinkBridgeVlan, LinkMessageBuilder, LinkUnspec};

use crate::link::{self, IFINFOMSG_BYTES};
use crate::netlink::attribute::{AttributeReader, parse_string_lossy, parse_u32};
use crate::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_spec::{IfName, PortVlans, VlanId, VlanProtocol, VlanSet};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgePortWithVlans {
    pub index: u32,
    pub name: String,
    /// The bridge's index, which is the port's own if this is the bridge itself.
    pub bridge: u32,
    pub vlans: PortVlans,
}

impl BridgePortWithVlans {
    pub fn is_bridge_itself(&self) -> bool {
        self.index == self.bridge
    }
}

/// The VLANs of all bridges and ports of the namespace. A kernel without VLAN filtering
/// tells of none.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<BridgePortWithVlans>> {
    let mask = LinkAttribute::ExtMask(vec![LinkExtentMask::BrvlanCompressed]);
    let mut message: LinkMessage = LinkMessageBuilder::<LinkUnspec>::new()
        .append_extra_attribute(mask)
        .build();
    message.header.interface_family = AddressFamily::Bridge;
    netlink.dump_with_parser(
        &RouteNetlinkMessage::GetLink(message),
        parse_port_with_vlans,
    )
}

/// The VLANs of the port or bridge with that index. The kernel tells them of all or none
/// (`rtnl_bridge_getlink` in net/core/rtnetlink.c has no other question).
pub fn get_port_vlans(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<PortVlans> {
    let all = list(netlink)?;
    let found = all.into_iter().find(|one| one.index == index);
    Ok(found.map(|one| one.vlans).unwrap_or_default())
}

/// Turns the telling apart of VLANs on or off, and reads it back, for a kernel without it
/// takes the wish and does nothing (`br_changelink` in net/bridge/br_netlink.c).
pub fn set_filtering(netlink: &mut NetlinkSocket, bridge: &IfName, on: bool) -> KernelResult<()> {
    let message = LinkBridge::new(bridge.as_str()).vlan_filtering(on).build();
    set_bridge_option_and_verify(netlink, bridge, message, |link| link.vlan_filtering == on)
}

pub fn set_protocol(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    to: VlanProtocol,
) -> KernelResult<()> {
    let builder = LinkBridge::new(bridge.as_str()).vlan_protocol(to.ethertype().into());
    let is_set = |link: &link::Link| link.vlan_protocol == to;
    set_bridge_option_and_verify(netlink, bridge, builder.build(), is_set)
}

fn set_bridge_option_and_verify(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    message: LinkMessage,
    is: impl Fn(&link::Link) -> bool,
) -> KernelResult<()> {
    // RTM_SETLINK would ignore the attributes that only bridges have (`do_setlink` in net/core/rtnetlink.c).
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)?;
    let errno = match link::find(netlink, bridge.as_str())? {
        Some(link) if is(&link) => return Ok(()),
        Some(_) => libc::EOPNOTSUPP,
        None => libc::ENODEV,
    };
    Err(KernelError { errno, text: None })
}

/// A port of a bridge, or the bridge itself.
#[derive(Debug, Clone, Copy)]
pub struct PortOrBridgeIndex {
    pub index: u32,
    pub is_bridge: bool,
}

/// Puts the port or bridge into these VLANs, all alike: with or without
/// tags, one of them for frames without a tag if `pvid`. VLANs that it is in already get
/// these traits (`nbp_vlan_add` in net/bridge/br_vlan.c).
///
/// # Errors
/// EOPNOTSUPP if it is no port, or the kernel cannot; or another refusal.
pub fn add(
    netlink: &mut NetlinkSocket,
    holder: PortOrBridgeIndex,
    ids: &VlanSet,
    untagged: bool,
    pvid: Option<VlanId>,
) -> KernelResult<()> {
    let mut flags = Flags::empty();
    flags.set(Flags::Untagged, untagged);
    // A range must not have a VLAN for untagged frames (`br_vlan_valid_range` in
    // net/bridge/br_private.h).
    let alone = pvid.filter(|id| ids.contains(*id));
    let mut others = ids.clone();
    if let Some(id) = alone {
        others.remove(id);
    }
    let mut builder = vlan_message_builder(holder, &others, flags);
    if let Some(id) = alone {
        builder = builder.vlan(id.get(), flags | Flags::Pvid);
    }
    if ids.is_empty() {
        Ok(())
    } else {
        netlink.send_change(&RouteNetlinkMessage::SetLink(builder.build()), 0)
    }
}

/// Takes the port or bridge out of these VLANs. Those that it is not in
/// count as done.
///
/// # Errors
/// EOPNOTSUPP if it is no port, or the kernel cannot; or another refusal.
pub fn delete(
    netlink: &mut NetlinkSocket,
    holder: PortOrBridgeIndex,
    ids: &VlanSet,
) -> KernelResult<()> {
    let builder = vlan_message_builder(holder, ids, Flags::empty());
    if ids.is_empty() {
        Ok(())
    } else {
        netlink.send_change(&RouteNetlinkMessage::DelLink(builder.build()), 0)
    }
}

fn vlan_message_builder(
    holder: PortOrBridgeIndex,
    ids: &VlanSet,
    flags: Flags,
) -> LinkMessageBuilder<LinkBridgeVlan> {
    let mut builder = LinkBridgeVlan::new(holder.index);
    if holder.is_bridge {
        builder = builder.bridge_self();
    }
    for (first, last) in ids.ranges() {
        builder = if first == last {
            builder.vlan(first.get(), flags)
        } else {
            builder
                .vlan_range_start(first.get(), flags)
                .vlan_range_end(last.get(), flags)
        };
    }
    builder
}

/// Reads a message of the dump. A NIC that switches by itself has a second one, with the
/// NIC's own flags, which is ignored.
pub(super) fn parse_port_with_vlans(body: &[u8]) -> Option<BridgePortWithVlans> {
    const IFLA_BRIDGE_FLAGS: u16 = 0;
    const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
    let mut found = BridgePortWithVlans {
        index: parse_u32(body.get(4..8)?)?,
        name: String::new(),
        bridge: 0,
        vlans: PortVlans::default(),
    };
    for (kind, value) in AttributeReader(body.get(IFINFOMSG_BYTES..)?) {
        match kind {
            libc::IFLA_IFNAME => found.name = parse_string_lossy(value),
            libc::IFLA_MASTER => found.bridge = parse_u32(value)?,
            libc::IFLA_AF_SPEC => {
                let mut first = 0;
                for (kind, value) in AttributeReader(value) {
                    match kind {
                        IFLA_BRIDGE_FLAGS => return None,
                        IFLA_BRIDGE_VLAN_INFO => {
                            parse_vlan_info_into(&mut found.vlans, &mut first, value);
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    (found.bridge != 0).then_some(found)
}

/// `struct bridge_vlan_info` (linux/if_bridge.h): a VLAN, or one end of a range of them.
fn parse_vlan_info_into(vlans: &mut PortVlans, first: &mut u16, value: &[u8]) {
    let number = |at: usize| Some(u16::from_ne_bytes(value.get(at..at + 2)?.try_into().ok()?));
    let (Some(flags), Some(id)) = (number(0), number(2)) else {
        return;
    };
    let flags = Flags::from_bits_retain(flags);
    if flags.contains(Flags::RangeBegin) {
        *first = id;
        return;
    }
    let from = if flags.contains(Flags::RangeEnd) {
        *first
    } else {
        id
    };
    let ids: VlanSet = (from..=id).filter_map(VlanId::new).collect();
    vlans.add(&ids, flags.contains(Flags::Untagged));
    if flags.contains(Flags::Pvid) {
        vlans.pvid = VlanId::new(id);
    }
}

#[cfg(test)]
mod tests {
    use super::parse_port_with_vlans;
    use crate::netlink::attribute::encode_attribute;

    fn encode_vlan_info(flags: u16, id: u16) -> Vec<u8> {
        encode_attribute(2, &[flags.to_ne_bytes(), id.to_ne_bytes()].concat())
    }

    fn build_port_message(spec: &[Vec<u8>]) -> Vec<u8> {
        let mut body = vec![7, 0, 1, 0];
        body.extend(5u32.to_ne_bytes());
        body.extend([0; 8]);
        body.extend(encode_attribute(3, b"port0\0"));
        body.extend(encode_attribute(10, &9u32.to_ne_bytes()));
        body.extend(encode_attribute(26, &spec.concat()));
        body
    }

    #[test]
    fn ranges_and_flags_are_read() {
        let read = parse_port_with_vlans(&build_port_message(&[
            encode_vlan_info(2 | 4, 1),
            encode_vlan_info(8, 10),
            encode_vlan_info(16, 20),
            encode_vlan_info(4, 30),
        ]))
        .unwrap();
        assert_eq!(
            (read.index, read.bridge, read.is_bridge_itself()),
            (5, 9, false)
        );
        assert_eq!(read.name, "port0");
        assert_eq!(read.vlans.tagged.to_string(), "10-20");
        assert_eq!(read.vlans.untagged.to_string(), "1,30");
        assert_eq!(read.vlans.pvid, netpipe_spec::VlanId::new(1));
    }

    #[test]
    fn a_nics_own_words_are_left_out_and_what_is_cut_off_never_panics() {
        assert_eq!(
            parse_port_with_vlans(&build_port_message(&[encode_attribute(0, &[2, 0])])),
            None
        );
        let whole = build_port_message(&[encode_vlan_info(8, 10), encode_vlan_info(16, 20)]);
        for end in 0..whole.len() {
            let _ = parse_port_with_vlans(&whole[..end]);
        }
    }
}
