//! Reads and changes forwarding database (FDB) entries (bridge(8)): the port on which a bridge has
//! seen each MAC, and the remote hosts to which a VXLAN link sends frames.
//!
//! A *flood entry* is one for the all-zero MAC. Its destinations get the link's broadcast,
//! multicast and unknown unicast frames. An entry for a real MAC leads to a single host.
//!
//! `link`, `port` and `bridge` are interface indexes. A `delete_` function that returns a `bool`
//! returns whether the entry existed.

use std::net::IpAddr;
use std::ops::Range;

use libc::{NDA_CACHEINFO, NDA_DST, NDA_LLADDR, NDA_VLAN};
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::link::{
    InfoBridgePort, InfoPortData, InfoPortKind, LinkAttribute, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::attribute::{find_attribute, parse_u32};
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::tunnel::parse_nonzero_ip;
use netpipe_spec::{Mac, VlanId};

/// The length of `struct ndmsg` (linux/neighbour.h), the header before a neighbour message's
/// attributes.
const NDMSG_BYTES: usize = 12;
const NDM_IFINDEX_FIELD: Range<usize> = 4..8;
const NDM_STATE_FIELD: Range<usize> = 8..10;
const NDA_MASTER: u16 = 9;
const FLOOD_MAC: [u8; 6] = [0; 6];
/// The offset of the entry's age in `struct nda_cacheinfo`. The age is in ticks, `USER_HZ` per
/// second.
const CACHEINFO_UPDATED_OFFSET: usize = 8;
const TICKS_PER_SECOND: u32 = 100;
/// The states of static entries, as opposed to learned entries.
const STATIC_NUD_STATES: u16 = libc::NUD_PERMANENT | libc::NUD_NOARP;

/// The link index, MAC and IP address of a permanent entry.
type PermanentEntry = (u32, Mac, IpAddr);

struct RawNeighbourEntry<'a> {
    link: u32,
    state: u16,
    attributes: &'a [u8],
}

impl<'a> RawNeighbourEntry<'a> {
    fn parse(body: &'a [u8]) -> Option<Self> {
        Some(Self {
            link: parse_u32(body.get(NDM_IFINDEX_FIELD)?)?,
            state: u16::from_ne_bytes(body.get(NDM_STATE_FIELD)?.try_into().ok()?),
            attributes: body.get(NDMSG_BYTES..)?,
        })
    }

    fn is_static(&self) -> bool {
        self.state & STATIC_NUD_STATES != 0
    }

    fn mac(&self) -> Option<Mac> {
        Some(Mac(find_attribute(self.attributes, NDA_LLADDR)?.try_into().ok()?))
    }

    /// Returns the entry's IP address: the remote host in a VXLAN entry, or the neighbour in an ARP
    /// or NDP entry.
    fn destination(&self) -> Option<IpAddr> {
        parse_nonzero_ip(find_attribute(self.attributes, NDA_DST)?)
    }

    /// Returns the index of the bridge whose table has the entry, or `None` if the entry names no
    /// bridge.
    fn bridge(&self) -> Option<u32> {
        parse_u32(find_attribute(self.attributes, NDA_MASTER)?)
    }

    fn vlan(&self) -> Option<VlanId> {
        let id = find_attribute(self.attributes, NDA_VLAN)?.try_into().ok()?;
        VlanId::new(u16::from_ne_bytes(id))
    }

    /// Returns the seconds since a learned entry was updated, or `None` for a static entry.
    fn age_secs(&self) -> Option<u32> {
        if self.is_static() {
            return None;
        }

        let cache_info = find_attribute(self.attributes, NDA_CACHEINFO)?;
        let ticks =
            parse_u32(cache_info.get(CACHEINFO_UPDATED_OFFSET..CACHEINFO_UPDATED_OFFSET + 4)?)?;
        Some(ticks / TICKS_PER_SECOND)
    }
}

fn build_empty_fdb_message() -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.state = NeighbourState::Permanent;
    // `Own` is the kernel's `NTF_SELF`, which selects the link's own table rather than that of its
    // bridge.
    message.header.flags = NeighbourFlags::Own;
    message
}

fn build_dump_request() -> RouteNetlinkMessage {
    RouteNetlinkMessage::GetNeighbour(build_empty_fdb_message())
}

/// Lists the FDB entries of one link, for which `parse` returns a value.
fn dump_entries_of_link<T>(
    netlink: &mut NetlinkSocket,
    link: u32,
    parse: impl Fn(RawNeighbourEntry<'_>) -> Option<T>,
) -> KernelResult<Vec<T>> {
    // The kernel reads the index only with strict checking, which allows no state and no flags
    // (`valid_fdb_dump_strict` in net/core/rtnetlink.c).
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;

    netlink.set_strict_check(true);
    let entries = netlink.dump_with_parser(&RouteNetlinkMessage::GetNeighbour(message), |body| {
        parse(RawNeighbourEntry::parse(body).filter(|entry| entry.link == link)?)
    });
    netlink.set_strict_check(false);
    entries
}

/// Builds the permanent entry by which `link` sends frames for `mac` to `remote`.
fn build_vxlan_fdb_message(link: u32, mac: Mac, remote: IpAddr) -> NeighbourMessage {
    let mut message = build_empty_fdb_message();
    message.header.ifindex = link;
    message.attributes = vec![
        NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()),
        NeighbourAttribute::Destination(remote.into()),
    ];
    message
}

pub fn add_flood_entry(netlink: &mut NetlinkSocket, link: u32, remote: IpAddr) -> KernelResult<()> {
    set_vxlan_remote_for_mac(netlink, link, Mac(FLOOD_MAC), remote)
}

pub fn delete_flood_entry(
    netlink: &mut NetlinkSocket,
    link: u32,
    remote: IpAddr,
) -> KernelResult<bool> {
    delete_vxlan_remote_for_mac(netlink, link, Mac(FLOOD_MAC), remote)
}

pub fn list_flood_remotes(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<Vec<IpAddr>> {
    dump_entries_of_link(netlink, link, |entry| {
        if entry.mac()? != Mac(FLOOD_MAC) {
            return None;
        }
        entry.destination()
    })
}

/// Adds a second flood entry for `remote`, so that flooding continues while a change of the link's
/// default remote deletes the regular entry. While both entries exist, the host receives flooded
/// frames twice.
pub fn add_duplicate_flood_entry(
    netlink: &mut NetlinkSocket,
    link: u32,
    remote: IpAddr,
) -> KernelResult<()> {
    let message = RouteNetlinkMessage::NewNeighbour(build_duplicate_flood_entry(link, remote));
    netlink.send_change(&message, NLM_F_CREATE | NLM_F_APPEND)
}

pub fn delete_duplicate_flood_entry(
    netlink: &mut NetlinkSocket,
    link: u32,
    remote: IpAddr,
) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelNeighbour(build_duplicate_flood_entry(
        link, remote,
    )))
}

/// Builds a second flood entry for the same remote host, with UDP port 0. The kernel distinguishes
/// entries by port, and treats port 0 as the link's default port (`vxlan_xmit_one` in
/// drivers/net/vxlan/vxlan_core.c).
fn build_duplicate_flood_entry(link: u32, remote: IpAddr) -> NeighbourMessage {
    let mut entry = build_vxlan_fdb_message(link, Mac(FLOOD_MAC), remote);
    entry.attributes.push(NeighbourAttribute::Port(0));
    entry
}

/// Makes a VXLAN link send frames for `mac` to `remote`. For the all-zero MAC, adds `remote` to the
/// flood list.
pub fn set_vxlan_remote_for_mac(
    netlink: &mut NetlinkSocket,
    link: u32,
    mac: Mac,
    remote: IpAddr,
) -> KernelResult<()> {
    // The all-zero MAC has one destination for each peer, so a new one joins the others. A real MAC
    // is on one host, so a new destination replaces the old one.
    let mode = if mac.0 == FLOOD_MAC { NLM_F_APPEND } else { NLM_F_REPLACE };
    let message = RouteNetlinkMessage::NewNeighbour(build_vxlan_fdb_message(link, mac, remote));
    netlink.send_change(&message, NLM_F_CREATE | mode)
}

pub fn delete_vxlan_remote_for_mac(
    netlink: &mut NetlinkSocket,
    link: u32,
    mac: Mac,
    remote: IpAddr,
) -> KernelResult<bool> {
    let message = build_vxlan_fdb_message(link, mac, remote);
    netlink.delete_object(&RouteNetlinkMessage::DelNeighbour(message))
}

/// Deletes the FDB entries that a VXLAN link has learned from `remote`. Otherwise that host would
/// keep receiving frames for those MACs until the entries expire, by default after five minutes.
pub fn delete_learned_from_remote(
    netlink: &mut NetlinkSocket,
    link: u32,
    remote: IpAddr,
) -> KernelResult<()> {
    let learned_macs = dump_entries_of_link(netlink, link, |entry| {
        let is_learned_from_remote = !entry.is_static() && entry.destination() == Some(remote);
        if is_learned_from_remote { entry.mac() } else { None }
    })?;

    for mac in learned_macs {
        delete_vxlan_remote_for_mac(netlink, link, mac, remote)?;
    }
    Ok(())
}

/// Builds a message about the entry for `mac` in `vlan`, in the table of the bridge of `port`.
fn build_bridge_fdb_message(port: u32, vlan: VlanId, mac: Mac) -> NeighbourMessage {
    let mut message = build_empty_fdb_message();
    message.header.ifindex = port;
    message.header.state = NeighbourState::empty();
    message.header.flags = NeighbourFlags::Controller;
    message.attributes = vec![
        NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()),
        NeighbourAttribute::Vlan(vlan.get()),
    ];
    message
}

/// Makes the bridge send frames for `mac` to `port`, also after it has seen that MAC on another port.
pub fn pin_mac(netlink: &mut NetlinkSocket, port: u32, vlan: VlanId, mac: Mac) -> KernelResult<()> {
    let mut message = build_bridge_fdb_message(port, vlan, mac);
    message.header.state = NeighbourState::NoArp;
    message.header.flags |= NeighbourFlags::Sticky;
    let message = RouteNetlinkMessage::NewNeighbour(message);
    netlink.send_change(&message, NLM_F_CREATE | NLM_F_REPLACE)
}

pub fn has_static_fdb_entry_for_mac(
    netlink: &mut NetlinkSocket,
    port: u32,
    vlan: VlanId,
    mac: Mac,
) -> KernelResult<bool> {
    let message = RouteNetlinkMessage::GetNeighbour(build_bridge_fdb_message(port, vlan, mac));
    let is_pinned = netlink.find_object(&message, |body| {
        RawNeighbourEntry::parse(body).map(|entry| entry.link == port && entry.is_static())
    })?;
    Ok(is_pinned == Some(true))
}

pub fn flush_macs_learned_on_port(netlink: &mut NetlinkSocket, port: u32) -> KernelResult<()> {
    let mut message = LinkMessage::default();
    message.header.index = port;
    // Flushing is requested as a change to the port's bridge settings, and not by deleting entries.
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(vec![InfoBridgePort::Flush])),
    ]));
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)
}

/// Lists the permanent FDB entries of all VXLAN links, as link index, MAC and remote host.
pub fn list_permanent_vxlan_entries(
    netlink: &mut NetlinkSocket,
) -> KernelResult<Vec<PermanentEntry>> {
    netlink.dump_with_parser(&build_dump_request(), parse_permanent_entry)
}

/// Lists the MACs that a VXLAN link sends to one remote host each, with that host.
pub fn list_vxlan_mac_to_remote_ip_entries(
    netlink: &mut NetlinkSocket,
    link: u32,
) -> KernelResult<Vec<(Mac, IpAddr)>> {
    dump_entries_of_link(netlink, link, |entry| {
        let mac = entry.mac().filter(|mac| mac.0 != FLOOD_MAC)?;
        Some((mac, entry.destination()?))
    })
}

/// Parses a permanent FDB or neighbour entry. Returns `None` for other entries.
pub(super) fn parse_permanent_entry(body: &[u8]) -> Option<PermanentEntry> {
    let entry = RawNeighbourEntry::parse(body)?;
    if entry.state & libc::NUD_PERMANENT == 0 {
        return None;
    }
    Some((entry.link, entry.mac()?, entry.destination()?))
}

/// Parses the link and the address of a neighbour entry. Returns `None` for a static entry.
pub(super) fn parse_non_static_neighbour(body: &[u8]) -> Option<(u32, IpAddr)> {
    let entry = RawNeighbourEntry::parse(body).filter(|entry| !entry.is_static())?;
    Some((entry.link, entry.destination()?))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BridgeFdbEntry {
    pub mac: Mac,
    /// The interface index of the port, or of the bridge itself.
    pub port: u32,
    /// The entry's VLAN; `None` if the entry is not tied to a VLAN, as on a bridge without VLAN
    /// filtering.
    pub vlan: Option<VlanId>,
    /// Seconds since a frame from this MAC was received; `None` for a static entry.
    pub age_secs: Option<u32>,
}

pub fn list_bridge_entries(
    netlink: &mut NetlinkSocket,
    bridge: u32,
) -> KernelResult<Vec<BridgeFdbEntry>> {
    netlink.dump_with_parser(&build_dump_request(), |body| {
        let entry = RawNeighbourEntry::parse(body)?;
        // An entry counts if it names the bridge as its master, or if it is on the bridge's own
        // interface.
        let belongs_to_bridge = entry.bridge() == Some(bridge) || entry.link == bridge;
        if !belongs_to_bridge {
            return None;
        }

        Some(BridgeFdbEntry {
            mac: entry.mac()?,
            port: entry.link,
            vlan: entry.vlan(),
            age_secs: entry.age_secs(),
        })
    })
}
