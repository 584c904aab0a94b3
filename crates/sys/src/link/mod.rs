//! Network interfaces: read, create, change, delete (rtnetlink(7), ip-link(8)).

pub mod new_link;
mod parse;

use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    BridgeStpState, InfoData, InfoKind, InfoVeth, LinkAttribute, LinkExtentMask, Prop,
};
use nix::errno::Errno;
use rtnetlink::{LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth};

use crate::netlink::{KernelResult, NetlinkSocket, false_if_not_found};
use netpipe_spec::{
    BridgeOrPortFlag, IfName, Mac, NicSubinterfaceMode, StoreId, VlanId, VlanProtocol,
    link_creation_group_for_owner_mark,
};

pub(crate) use parse::{IFINFOMSG_BYTES, parse_link_message};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// Its alternative names (ip-link(8), `altname`), by which the kernel finds it too.
    pub other_names: Vec<String>,
    /// The kind (`bridge`, `veth`…); none for hardware and the loopback.
    pub kind: Option<String>,
    pub mac: Option<Mac>,
    /// The type of its real or apparent hardware (`ARPHRD_*` in linux/if_arp.h).
    pub hardware: u16,
    pub mtu: u32,
    /// The index of the bridge or other device this is a port of.
    pub master: Option<u32>,
    pub up: bool,
    /// Whether it has carrier and is ready to send.
    pub running: bool,
    /// Whether the kernel has seen a carrier (IFF_LOWER_UP).
    pub carrier: bool,
    /// The alias (IFLA_IFALIAS), where netpipe marks what it owns.
    pub alias: Option<String>,
    /// The index of the link it is stacked on, or of the other end of a veth pair.
    pub peer: Option<u32>,
    /// Whether that one is in another namespace (IFLA_LINK_NETNSID).
    pub peer_elsewhere: bool,
    /// The number by which that namespace is known in this one.
    pub peer_netns: Option<i32>,
    pub group: u32,
    pub stp: bool,
    pub snooping: MulticastSnooping,
    pub nf_call: BridgeNfCallFlags,
    /// Whether the kernel was built with VLAN filtering for bridges.
    pub knows_vlans: bool,
    pub vlan_filtering: bool,
    pub vlan_protocol: VlanProtocol,
    /// The VLAN that new ports of this bridge are in.
    pub default_pvid: Option<VlanId>,
    pub nic_mode: Option<NicSubinterfaceMode>,
    pub sources: Vec<Mac>,
    /// Which VLAN of the link below this is.
    pub vlan: Option<(VlanId, VlanProtocol)>,
    /// Whether what it sends passes a queueing discipline: the kernel's default or another.
    pub queues: bool,
    /// A bridge port's state ([`BR_STATE_FORWARDING`] or less).
    pub port_state: Option<u8>,
    /// The switches that are on.
    pub flags: Vec<BridgeOrPortFlag>,
    /// Whether it has IPv6, if only to have it disabled by a setting.
    pub ipv6: bool,
}

/// A bridge's multicast snooping (net/bridge/br_multicast.c).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MulticastSnooping {
    #[default]
    Off,
    /// The kernel's default: it stops flooding in all VLANs once it hears a querier in any.
    Passive,
    /// It sends queries itself, but only into its own untagged VLAN.
    Querying,
    /// Each VLAN has its own querier (`mcast_vlan_snooping`).
    PerVlan,
}

/// Whether br_netfilter hands a bridge's frames to a family's filters although it does not
/// do so with every bridge's: IFLA_BR_NF_CALL_IPTABLES and IFLA_BR_NF_CALL_IP6TABLES, which
/// count beside the settings for all (`br_nf_pre_routing` in
/// net/bridge/br_netfilter_hooks.c).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BridgeNfCallFlags {
    pub v4: bool,
    pub v6: bool,
}

/// The state of a bridge port without a carrier (`BR_STATE_DISABLED` in linux/if_bridge.h).
pub const BR_STATE_DISABLED: u8 = 0;

/// The state of a bridge port that forwards (`BR_STATE_FORWARDING` in linux/if_bridge.h).
pub const BR_STATE_FORWARDING: u8 = 3;

impl Link {
    /// Whether the routes to its subnets belong in the main table. A master may be a VRF, which has its
    /// own.
    pub fn uses_main_route_table(&self) -> bool {
        self.up && self.master.is_none()
    }

    /// Whether it is the link that was made with that MAC, or marked with that alias. MACs
    /// depend on the owner alone, so another store may give the same one: of a link that is
    /// marked as another store's it is no proof.
    pub fn matches_mac_or_owner_mark(&self, mac: Option<Mac>, mark: Option<&str>) -> bool {
        let same_mac = mac.is_some() && self.mac == mac;
        let same_mark = mark.is_some() && self.alias.as_deref() == mark;
        let store = |text: Option<&str>| text.and_then(StoreId::from_owner_mark);
        let named = store(self.alias.as_deref());
        let made = store(mark);
        let anothers = named.is_some() && made.is_some() && named != made;
        same_mark || same_mac && !anothers || self.is_unmarked_in_creation_group(mark)
    }

    /// Whether it was made to be marked so, and has not been yet.
    pub fn is_unmarked_in_creation_group(&self, mark: Option<&str>) -> bool {
        self.group != 0
            && self.alias.is_none()
            && mark.is_some_and(|mark| link_creation_group_for_owner_mark(mark) == self.group)
    }

    /// Whether it would suffer if the link with that index went: as its port, or as a
    /// VLAN, macvlan or the like on top of it, which the kernel would delete as well.
    pub fn is_port_or_upper_of(&self, index: u32) -> bool {
        let stacked = self.peer == Some(index) && !self.peer_elsewhere;
        self.master == Some(index) || stacked
    }

    pub fn is_loopback(&self) -> bool {
        self.hardware == libc::ARPHRD_LOOPBACK
    }

    pub fn is_bridge(&self) -> bool {
        self.kind.as_deref() == Some("bridge")
    }
}

/// Asks for no counters: to add them up over all processors takes the kernel longer than
/// the rest of the answer (RTEXT_FILTER_SKIP_STATS in linux/rtnetlink.h).
fn with_skip_stats_flag(builder: LinkMessageBuilder<LinkUnspec>) -> LinkMessageBuilder<LinkUnspec> {
    builder.append_extra_attribute(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]))
}

pub fn find(netlink: &mut NetlinkSocket, name: &str) -> KernelResult<Option<Link>> {
    query_link(netlink, LinkUnspec::new_with_name(name))
}

fn query_link(
    netlink: &mut NetlinkSocket,
    wanted: LinkMessageBuilder<LinkUnspec>,
) -> KernelResult<Option<Link>> {
    let message = with_skip_stats_flag(wanted).build();
    netlink.find_object(&RouteNetlinkMessage::GetLink(message), parse_link_message)
}

pub fn get_by_index(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<Option<Link>> {
    query_link(netlink, LinkUnspec::new_with_index(index))
}

pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<Link>> {
    let message = with_skip_stats_flag(LinkMessageBuilder::<LinkUnspec>::new()).build();
    netlink.dump_with_parser(&RouteNetlinkMessage::GetLink(message), parse_link_message)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewBridgeParams<'a> {
    pub name: &'a IfName,
    pub mac: Mac,
    pub mtu: Option<u32>,
    pub stp: bool,
    /// Its later mark: it is created in the group of that mark.
    pub birth: Option<&'a str>,
}

/// Makes a bridge, down, and without ports or multicast snooping: `ip link add NAME … type bridge`.
pub fn add_bridge(netlink: &mut NetlinkSocket, bridge: &NewBridgeParams<'_>) -> KernelResult<()> {
    let mut builder = LinkBridge::new(bridge.name.as_str())
        .address(bridge.mac.0.to_vec())
        .mcast_snooping(false);
    if let Some(mtu) = bridge.mtu {
        builder = builder.mtu(mtu);
    }
    if bridge.stp {
        builder = builder.stp_state(BridgeStpState::KernelStp);
    }
    if let Some(mark) = bridge.birth {
        builder = builder.link_group(link_creation_group_for_owner_mark(mark));
    }
    netlink.create_object(&RouteNetlinkMessage::NewLink(builder.build()))
}

#[derive(Debug)]
pub struct NewVethParams<'a> {
    pub name: &'a IfName,
    /// The near end's index, if the kernel is not to choose it.
    pub index: Option<u32>,
    pub master: Option<u32>,
    pub up: bool,
    /// Its hardware address: set at creation, for udev rewrites one that is not.
    pub mac: Mac,
    pub mtu: u32,
    pub peer_mtu: u32,
    pub peer_name: &'a IfName,
    pub peer_mac: Mac,
    pub peer_netns: BorrowedFd<'a>,
}

/// Makes a veth pair between two namespaces, the near end up and in its bridge, in
/// one RTM_NEWLINK (`veth_newlink` in drivers/net/veth.c). One queue on both ends:
/// with the default number the kernel waits for an RCU grace period. The far end
/// cannot be set up in this message (ENOTCONN). Gives the far end's index, if the kernel
/// echoes a new link (`rtnl_newlink_create` in net/core/rtnetlink.c; since Linux 6.2).
pub fn add_veth(
    netlink: &mut NetlinkSocket,
    veth: &NewVethParams<'_>,
) -> KernelResult<Option<u32>> {
    let one_queue = || [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];
    let mut peer = message_builder_for_name(veth.peer_name)
        .mtu(veth.peer_mtu)
        .address(veth.peer_mac.0.to_vec())
        .setns_by_fd(veth.peer_netns.as_raw_fd())
        .build();
    peer.attributes.extend(one_queue());
    let mut near = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(veth.name.as_str())
        .mtu(veth.mtu)
        .address(veth.mac.0.to_vec())
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
    if let Some(master) = veth.master {
        near = near.controller(master);
    }
    if veth.up {
        near = near.up();
    }
    let mut message = near.build();
    message.header.index = veth.index.unwrap_or_default();
    message.attributes.extend(one_queue());
    let mut peer = None;
    netlink.create_object_with_echo(
        &RouteNetlinkMessage::NewLink(message),
        // An unreadable answer is not an error, because the pair exists. The link of a veth is the
        // other end (`veth_get_iflink` in drivers/net/veth.c).
        |echo| {
            peer = parse_link_message(echo).and_then(|link| link.peer.filter(|index| *index != 0));
        },
    )?;
    Ok(peer)
}

fn send_setlink(
    netlink: &mut NetlinkSocket,
    builder: LinkMessageBuilder<LinkUnspec>,
) -> KernelResult<()> {
    netlink.send_change(&RouteNetlinkMessage::SetLink(builder.build()), 0)
}

fn message_builder_for_name(name: &IfName) -> LinkMessageBuilder<LinkUnspec> {
    LinkUnspec::new_with_name(name.as_str())
}

pub fn set_up(netlink: &mut NetlinkSocket, name: &IfName) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).up())
}

pub fn set_down(netlink: &mut NetlinkSocket, name: &IfName) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).down())
}

/// Sets or, with an empty text, clears the alias of an interface. It is sent without a NUL at its
/// end, which would count: others' may have all of the 255 bytes.
pub fn set_alias(netlink: &mut NetlinkSocket, name: &IfName, alias: &str) -> KernelResult<()> {
    let alias = DefaultNla::new(libc::IFLA_IFALIAS, alias.as_bytes().to_vec());
    let attribute = LinkAttribute::Other(alias);
    send_setlink(
        netlink,
        message_builder_for_name(name).append_extra_attribute(attribute),
    )
}

pub fn set_master(netlink: &mut NetlinkSocket, name: &IfName, master: u32) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).controller(master))
}

/// Sets the MTU in bytes.
pub fn set_mtu(netlink: &mut NetlinkSocket, name: &IfName, mtu: u32) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).mtu(mtu))
}

/// As any change of what only bridges have: RTM_SETLINK would not read it (`do_setlink` in
/// net/core/rtnetlink.c).
pub fn set_stp(netlink: &mut NetlinkSocket, bridge: &IfName, on: bool) -> KernelResult<()> {
    let state = if on {
        BridgeStpState::KernelStp
    } else {
        BridgeStpState::Disabled
    };
    let message = LinkBridge::new(bridge.as_str()).stp_state(state).build();
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)
}

pub fn set_multicast_snooping(
    netlink: &mut NetlinkSocket,
    bridge: &IfName,
    on: bool,
) -> KernelResult<()> {
    let message = LinkBridge::new(bridge.as_str()).mcast_snooping(on).build();
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)
}

/// Renames a link, and keeps its old name as an alternative one.
pub fn rename_keeping_altname(
    netlink: &mut NetlinkSocket,
    old: &IfName,
    new: &IfName,
) -> KernelResult<()> {
    let link = find(netlink, old.as_str())?.ok_or(Errno::ENODEV)?;
    let it = || LinkUnspec::new_with_index(link.index);
    let other = |name: &IfName| {
        let names = LinkAttribute::PropList(vec![Prop::AltIfName(name.to_string())]);
        it().append_extra_attribute(names).build()
    };
    if link.other_names.iter().any(|name| name == new.as_str()) {
        netlink.send_change(&RouteNetlinkMessage::DelLinkProp(other(new)), 0)?;
    }
    send_setlink(netlink, it().name(new.as_str()))?;
    netlink.create_object(&RouteNetlinkMessage::NewLinkProp(other(old)))
}

pub fn set_hairpin_isolated_or_promisc(
    netlink: &mut NetlinkSocket,
    index: u32,
    flag: BridgeOrPortFlag,
    on: bool,
) -> KernelResult<()> {
    let port = match flag {
        BridgeOrPortFlag::Hairpin => LinkBridgePort::new(index).hairpin(on),
        BridgeOrPortFlag::Isolated => LinkBridgePort::new(index).isolated(on),
        BridgeOrPortFlag::Promiscuous => {
            return send_setlink(netlink, LinkUnspec::new_with_index(index).promiscuous(on));
        }
    };
    netlink.send_change(&RouteNetlinkMessage::NewLink(port.build()), 0)
}

pub fn set_mac(netlink: &mut NetlinkSocket, name: &IfName, mac: Mac) -> KernelResult<()> {
    send_setlink(
        netlink,
        message_builder_for_name(name).address(mac.0.to_vec()),
    )
}

/// Gives an interface another name.
///
/// # Errors
/// EEXIST if that is taken, EBUSY if it is up and the kernel is older than 6.2.
pub fn set_name(netlink: &mut NetlinkSocket, index: u32, name: &IfName) -> KernelResult<()> {
    send_setlink(
        netlink,
        LinkUnspec::new_with_index(index).name(name.as_str()),
    )
}

/// Sets the name, the alias and the MAC in one message, so that no crash separates them.
///
/// # Errors
/// As [`set_name`].
pub fn set_name_alias_and_mac(
    netlink: &mut NetlinkSocket,
    index: u32,
    name: &IfName,
    alias: &str,
    mac: Option<Mac>,
) -> KernelResult<()> {
    let alias = DefaultNla::new(libc::IFLA_IFALIAS, alias.as_bytes().to_vec());
    let mut builder = LinkUnspec::new_with_index(index)
        .name(name.as_str())
        .append_extra_attribute(LinkAttribute::Other(alias));
    if let Some(mac) = mac {
        builder = builder.address(mac.0.to_vec());
    }
    send_setlink(netlink, builder)
}

pub fn set_down_by_index(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<()> {
    send_setlink(netlink, LinkUnspec::new_with_index(index).down())
}

/// Moves an interface to another namespace, where it has this name and is down. The kernel
/// moves first and names then (`do_setlink` in net/core/rtnetlink.c), so a name that is taken
/// there leaves it there under its old one.
///
/// # Errors
/// EEXIST if the name is taken there, EINVAL if it is of a kind that cannot move.
pub fn move_to_netns_and_rename(
    netlink: &mut NetlinkSocket,
    index: u32,
    netns: BorrowedFd<'_>,
    name: &IfName,
) -> KernelResult<()> {
    let message = LinkUnspec::new_with_index(index)
        .setns_by_fd(netns.as_raw_fd())
        .name(name.as_str());
    send_setlink(netlink, message)
}

pub fn delete(netlink: &mut NetlinkSocket, name: &IfName) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelLink(
        message_builder_for_name(name).build(),
    ))
}

pub fn delete_by_index(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<bool> {
    let message = LinkUnspec::new_with_index(index).build();
    netlink.delete_object(&RouteNetlinkMessage::DelLink(message))
}

pub fn find_unused_group(netlink: &mut NetlinkSocket) -> KernelResult<u32> {
    let used: Vec<u32> = list(netlink)?.into_iter().map(|link| link.group).collect();
    // Above those that people write into /etc/iproute2/group, and never the default 0.
    let free = (0x6e70_0000..u32::MAX).find(|group| !used.contains(group));
    free.ok_or_else(|| Errno::ENOSPC.into())
}

/// Deletes all interfaces of those names in one go: they join a group of their own,
/// and the group is deleted, so that the kernel waits for its RCU barrier once and
/// not once a link (`rtnl_group_dellink` in net/core/rtnetlink.c). Absent names are
/// left out. `group` must be used by no other interface.
pub fn delete_batch(netlink: &mut NetlinkSocket, names: &[IfName], group: u32) -> KernelResult<()> {
    let mut any = false;
    for name in names {
        any |= false_if_not_found(send_setlink(
            netlink,
            message_builder_for_name(name).link_group(group),
        ))?;
    }
    if !any {
        return Ok(());
    }
    let message = LinkMessageBuilder::<LinkUnspec>::new()
        .link_group(group)
        .build();
    netlink
        .delete_object(&RouteNetlinkMessage::DelLink(message))
        .map(drop)
}

pub fn list_bridge_ports(netlink: &mut NetlinkSocket, bridge: u32) -> KernelResult<Vec<Link>> {
    let message = with_skip_stats_flag(LinkMessageBuilder::<LinkUnspec>::new())
        .controller(bridge)
        .build();
    let mut links =
        netlink.dump_with_parser(&RouteNetlinkMessage::GetLink(message), parse_link_message)?;
    links.retain(|link| link.master == Some(bridge));
    Ok(links)
}

/// The kernel sends no other links, unless it has not loaded the module for bridges.
pub fn list_bridges(netlink: &mut NetlinkSocket) -> KernelResult<Vec<Link>> {
    let kind = InfoKind::Bridge;
    let message = with_skip_stats_flag(LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind));
    let links = netlink.dump_with_parser(
        &RouteNetlinkMessage::GetLink(message.build()),
        parse_link_message,
    )?;
    Ok(links.into_iter().filter(Link::is_bridge).collect())
}

/// The index of an interface that must be there.
pub fn require_index_by_name(netlink: &mut NetlinkSocket, name: &str) -> KernelResult<u32> {
    find(netlink, name)?
        .map(|link| link.index)
        .ok_or_else(|| Errno::ENODEV.into())
}
