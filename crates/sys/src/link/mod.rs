//! Reads, creates, changes and deletes network interfaces (rtnetlink(7), ip-link(8)).
//!
//! Each function acts in the namespace in which its netlink socket was opened.
//!
//! Before netpipe deletes a link, it must know that the link is its own, and a name proves nothing.
//! `Link::matches_mac_or_owner_mark` tries three kinds of evidence, in this order:
//!
//! - The owner mark in the link's alias.
//! - The *creation group*, an interface group whose number is derived from the future mark. A crash
//!   could come before the second message that sets the alias, but the group is set at creation.
//! - The MAC that netpipe has chosen for the link, which is also set at creation.

pub mod addr_gen;
mod deletion;
pub mod new_link;
mod parse;

use std::os::fd::{AsRawFd, BorrowedFd};
use std::rc::Rc;

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    BridgeStpState, InfoData, InfoKind, InfoVeth, LinkAttribute, LinkExtMask,
};
use nix::errno::Errno;
use rtnetlink::{LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth};

use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_spec::{
    BridgeOrPortFlag, IfName, Mac, NicSubinterfaceMode, StoreId, VlanId, VlanProtocol,
    link_creation_group_for_owner_mark,
};

pub use deletion::{
    delete, delete_by_index, delete_links_via_interface_group, find_unused_interface_group_id,
};
pub(crate) use parse::{IFINFOMSG_BYTES, parse_link_message};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    // ---- Every link ----
    pub index: u32,
    pub name: String,
    /// The link's alternative names (`altname` in ip-link(8)), by which it can also be looked up.
    pub altnames: Vec<String>,
    /// The link kind, such as `bridge` or `veth`; `None` for physical NICs and the loopback.
    pub kind: Option<String>,
    pub mac: Option<Mac>,
    /// The link's hardware type (`ARPHRD_*` in linux/if_arp.h).
    pub hardware: u16,
    pub mtu: u32,
    /// The index of the bridge or other master device that this link is a port of.
    pub master: Option<u32>,
    /// Whether the link is administratively up, as after `ip link set up`, with or without a
    /// carrier.
    pub up: bool,
    /// Whether the link has a carrier and is ready to send (IFF_RUNNING).
    pub running: bool,
    /// Whether the link is up and has a carrier (IFF_LOWER_UP).
    pub carrier: bool,
    /// The link's alias (IFLA_IFALIAS). On its own links, netpipe stores a text such as
    /// `netpipe:bridge` there, the owner mark.
    pub alias: Option<String>,
    /// The index of this link's parent link, or of its veth peer.
    pub peer: Option<u32>,
    /// Whether the parent link or veth peer is in another namespace (IFLA_LINK_NETNSID).
    pub peer_in_other_netns: bool,
    /// The number (nsid) by which this namespace refers to the namespace of the parent link or veth
    /// peer.
    pub peer_netns: Option<i32>,
    /// The interface group (IFLA_GROUP); 0 is the default group.
    pub group: u32,
    /// The length of the transmit queue, in packets (`txqueuelen` in ip-link(8)).
    pub tx_queue_len: u32,

    // ---- Bridges ----
    pub stp: bool,
    pub snooping: MulticastSnooping,
    pub nf_call: BridgeNfCallFlags,
    /// For a bridge, whether the kernel was built with VLAN filtering.
    pub supports_vlan_filtering: bool,
    pub vlan_filtering: bool,
    pub vlan_protocol: VlanProtocol,
    /// For a bridge, the VLAN that new ports are put in.
    pub default_pvid: Option<VlanId>,

    // ---- Macvlan, ipvlan and VLAN links ----
    /// The mode of a macvlan or ipvlan; `None` for other links.
    pub nic_mode: Option<NicSubinterfaceMode>,
    /// The sorted source MACs that a macvlan in mode `source` accepts.
    pub sources: Vec<Mac>,
    /// For a VLAN link, its id and protocol.
    pub vlan: Option<(VlanId, VlanProtocol)>,

    // ---- Queueing, port state and flags ----
    /// Whether the link's outgoing packets pass through a queueing discipline, default or not.
    pub has_qdisc: bool,
    /// A bridge port's spanning tree state, such as [`BR_STATE_FORWARDING`]; `None` for other
    /// links.
    pub port_state: Option<u8>,
    pub flags: Vec<BridgeOrPortFlag>,
    /// Whether the link supports IPv6, even if a sysctl has disabled it.
    pub ipv6: bool,
    pub addr_gen_mode: addr_gen::AddrGenMode,
}

/// A bridge's multicast snooping mode (net/bridge/br_multicast.c).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MulticastSnooping {
    #[default]
    Off,
    /// The kernel's default: the bridge stops flooding multicast in all VLANs once it sees a
    /// querier in any VLAN.
    Passive,
    /// The bridge sends queries itself, but only into its own untagged VLAN.
    Querying,
    /// Each VLAN has its own querier (`mcast_vlan_snooping`).
    PerVlan,
}

/// A bridge's own IFLA_BR_NF_CALL_IPTABLES and IFLA_BR_NF_CALL_IP6TABLES options. Each makes
/// br_netfilter pass the bridge's frames to that family's firewall, even if the global sysctl is
/// off (`br_nf_pre_routing` in net/bridge/br_netfilter_hooks.c).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BridgeNfCallFlags {
    pub v4: bool,
    pub v6: bool,
}

/// The state of a bridge port that is down or has no carrier (`BR_STATE_DISABLED` in
/// linux/if_bridge.h).
pub const BR_STATE_DISABLED: u8 = 0;

/// The state of a bridge port that forwards (`BR_STATE_FORWARDING` in linux/if_bridge.h).
pub const BR_STATE_FORWARDING: u8 = 3;

impl Link {
    /// Alternative names count too.
    pub fn has_name(&self, name: &str) -> bool {
        self.name == name || self.altnames.iter().any(|other| other == name)
    }

    /// Returns whether the routes to this link's subnets belong in the main table. A link with a
    /// master is excluded, because the master may be a VRF with its own table.
    pub fn is_up_without_master(&self) -> bool {
        self.up && self.master.is_none()
    }

    /// Returns whether netpipe created this link, with `mac` or with the owner mark `mark`.
    pub fn matches_mac_or_owner_mark(&self, mac: Option<Mac>, mark: Option<&str>) -> bool {
        // Without the `is_some` test, a link with no alias would match a `mark` of `None`.
        let has_mark = mark.is_some() && self.alias.as_deref() == mark;
        if has_mark || self.is_own_link_still_lacking_alias(mark) {
            return true;
        }

        // The link lacks the expected mark, perhaps after a crash, so its MAC has to decide. But
        // another store on this host may derive the same MAC, so a link that it has marked does not
        // match.
        let has_mac = mac.is_some() && self.mac == mac;
        has_mac && !self.alias_names_other_netpipe_store(mark)
    }

    /// Returns whether the link's alias and `mark` both name a store, and not the same one.
    fn alias_names_other_netpipe_store(&self, mark: Option<&str>) -> bool {
        let actual_store = self.alias.as_deref().and_then(StoreId::from_owner_mark);
        let expected_store = mark.and_then(StoreId::from_owner_mark);
        actual_store.is_some() && expected_store.is_some() && actual_store != expected_store
    }

    /// Returns whether this link was created for the owner `mark`, but has not yet got the mark as
    /// its alias. Such a link is still in the interface group derived from `mark`.
    pub fn is_own_link_still_lacking_alias(&self, mark: Option<&str>) -> bool {
        self.group != 0
            && self.alias.is_none()
            && mark.is_some_and(|mark| link_creation_group_for_owner_mark(mark) == self.group)
    }

    /// Returns whether this link depends on the link with this index: as its port, as its veth
    /// peer, or as a VLAN, macvlan or similar link on top of it.
    pub fn is_port_or_upper_of(&self, index: u32) -> bool {
        // `peer` is an index in the peer's own namespace. If that is another namespace, an equal
        // index means a different link.
        let stacked = self.peer == Some(index) && !self.peer_in_other_netns;
        self.master == Some(index) || stacked
    }

    pub fn is_loopback(&self) -> bool {
        self.hardware == libc::ARPHRD_LOOPBACK
    }

    pub fn is_bridge(&self) -> bool {
        self.kind.as_deref() == Some("bridge")
    }
}

/// Looks up a link by its name or an alternative name. Returns `None` if it does not exist.
pub fn find(netlink: &mut NetlinkSocket, name: &str) -> KernelResult<Option<Link>> {
    query_link(netlink, LinkUnspec::new_with_name(name))
}

pub fn get_by_index(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<Option<Link>> {
    query_link(netlink, LinkUnspec::new_with_ifindex(index))
}

/// Returns the index of the named interface, or ENODEV if it does not exist.
pub fn require_index_by_name(netlink: &mut NetlinkSocket, name: &str) -> KernelResult<u32> {
    find(netlink, name)?.map(|link| link.index).ok_or_else(|| Errno::ENODEV.into())
}

pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<Link>> {
    list_shared(netlink).map(Rc::unwrap_or_clone)
}

/// Works like [`list`], but does not copy a snapshot's links.
pub fn list_shared(netlink: &mut NetlinkSocket) -> KernelResult<Rc<Vec<Link>>> {
    netlink.dump_or_reuse_thread_snapshot("links", |netlink| {
        let message = with_skip_stats_flag(LinkMessageBuilder::<LinkUnspec>::new()).build();
        netlink.dump_with_parser(&RouteNetlinkMessage::GetLink(message), parse_link_message)
    })
}

/// Lists the namespace's bridges. The kernel filters by kind only if the bridge module is loaded,
/// so the result is filtered again.
pub fn list_bridges(netlink: &mut NetlinkSocket) -> KernelResult<Vec<Link>> {
    let kind = InfoKind::Bridge;
    let message = with_skip_stats_flag(LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind));
    let links = netlink
        .dump_with_parser(&RouteNetlinkMessage::GetLink(message.build()), parse_link_message)?;
    Ok(links.into_iter().filter(Link::is_bridge).collect())
}

pub fn list_bridge_ports(
    netlink: &mut NetlinkSocket,
    bridge_index: u32,
) -> KernelResult<Vec<Link>> {
    let is_port = |link: &Link| link.master == Some(bridge_index);
    if crate::snapshot::is_active() {
        let links = list_shared(netlink)?;
        return Ok(links.iter().filter(|link| is_port(link)).cloned().collect());
    }

    let message = with_skip_stats_flag(LinkMessageBuilder::<LinkUnspec>::new())
        .controller(bridge_index)
        .build();
    let mut links =
        netlink.dump_with_parser(&RouteNetlinkMessage::GetLink(message), parse_link_message)?;
    links.retain(is_port);
    Ok(links)
}

fn query_link(
    netlink: &mut NetlinkSocket,
    builder: LinkMessageBuilder<LinkUnspec>,
) -> KernelResult<Option<Link>> {
    let message = with_skip_stats_flag(builder).build();
    netlink.find_object(&RouteNetlinkMessage::GetLink(message), parse_link_message)
}

/// Asks the kernel to omit statistics, because summing them over all CPUs takes longer than
/// building the rest of the reply (RTEXT_FILTER_SKIP_STATS in linux/rtnetlink.h).
fn with_skip_stats_flag(builder: LinkMessageBuilder<LinkUnspec>) -> LinkMessageBuilder<LinkUnspec> {
    builder.append_attribute(LinkAttribute::ExtMask(LinkExtMask::SkipStats))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewBridgeParams<'a> {
    pub name: &'a IfName,
    pub mac: Mac,
    pub mtu: Option<u32>,
    pub stp: bool,
    /// The alias (owner mark) that netpipe will give the bridge later. The bridge is created in the
    /// interface group derived from this text, so that it is recognisable after a crash in between.
    pub future_owner_mark: Option<&'a str>,
}

/// Creates a bridge that is up, with multicast snooping off, like
/// `ip link add NAME up … type bridge`.
pub fn add_bridge(netlink: &mut NetlinkSocket, bridge: &NewBridgeParams<'_>) -> KernelResult<()> {
    let mut builder = LinkBridge::new(bridge.name.as_str())
        .up()
        .address(bridge.mac.0.to_vec())
        .mcast_snooping(false);
    if let Some(mtu) = bridge.mtu {
        builder = builder.mtu(mtu);
    }
    if bridge.stp {
        builder = builder.stp_state(BridgeStpState::KernelStp);
    }
    if let Some(mark) = bridge.future_owner_mark {
        builder = builder.link_group(link_creation_group_for_owner_mark(mark));
    }

    netlink.create_object(&RouteNetlinkMessage::NewLink(builder.build()))
}

#[derive(Debug)]
pub struct NewVethParams<'a> {
    pub name: &'a IfName,
    /// The interface index for the local end; `None` lets the kernel choose.
    pub index: Option<u32>,
    /// The index of the bridge that the local end becomes a port of.
    pub master: Option<u32>,
    /// Whether to set the local end up. The peer stays down.
    pub up: bool,
    /// The local end's MAC. It is set at creation, because udev would rewrite a kernel-generated
    /// MAC.
    pub mac: Mac,
    pub mtu: u32,
    pub peer_mtu: u32,
    pub peer_name: &'a IfName,
    pub peer_mac: Mac,
    pub peer_netns: BorrowedFd<'a>,
}

/// For each end of a veth pair. With the default number of queues, the kernel waits for an RCU grace
/// period when it creates the pair.
pub(crate) const ONE_QUEUE: [LinkAttribute; 2] =
    [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];

/// Creates a veth pair between two namespaces with a single RTM_NEWLINK, which can also set the
/// local end up and add it to its bridge (`veth_newlink` in drivers/net/veth.c). The peer cannot be
/// set up in the same message (ENOTCONN).
///
/// Returns the peer's index if the kernel echoes new links, which it does since Linux 6.2
/// (`rtnl_newlink_create` in net/core/rtnetlink.c).
pub fn add_veth(
    netlink: &mut NetlinkSocket,
    veth: &NewVethParams<'_>,
) -> KernelResult<Option<u32>> {
    let mut peer = message_builder_for_name(veth.peer_name)
        .mtu(veth.peer_mtu)
        .address(veth.peer_mac.0.to_vec())
        .setns_by_fd(veth.peer_netns.as_raw_fd())
        .build();
    peer.attributes.extend(ONE_QUEUE);

    // The peer's description travels inside the message that creates the local end.
    let mut local_end = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(veth.name.as_str())
        .mtu(veth.mtu)
        .address(veth.mac.0.to_vec())
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));
    if let Some(master) = veth.master {
        local_end = local_end.controller(master);
    }
    if veth.up {
        local_end = local_end.up();
    }

    let mut message = local_end.build();
    // The index 0 lets the kernel choose.
    message.header.index = veth.index.unwrap_or_default();
    message.attributes.extend(ONE_QUEUE);

    let mut peer_index = None;
    netlink.create_object_with_echo(&RouteNetlinkMessage::NewLink(message), |echo| {
        peer_index = parse_echoed_peer_index(echo);
    })?;
    Ok(peer_index)
}

/// Reads the peer's index from an echoed veth, whose IFLA_LINK is its peer (`veth_get_iflink` in
/// drivers/net/veth.c). An unparsable echo is not an error, because the pair has been created anyway.
fn parse_echoed_peer_index(echo: &[u8]) -> Option<u32> {
    parse_link_message(echo)?.peer.filter(|index| *index != 0)
}

/// Sends an `RTM_SETLINK`, which changes attributes that all kinds of link have, such as the MTU.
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

/// Sets an interface's alias, or clears it if `alias` is empty. No trailing NUL is sent: it would
/// count towards the 255-byte limit, which another program's alias may use in full.
pub fn set_alias(netlink: &mut NetlinkSocket, name: &IfName, alias: &str) -> KernelResult<()> {
    let alias = DefaultNla::new(libc::IFLA_IFALIAS, alias.as_bytes().to_vec());
    let attribute = LinkAttribute::Other(alias);
    send_setlink(netlink, message_builder_for_name(name).append_attribute(attribute))
}

pub fn set_interface_group(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    group: u32,
) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).link_group(group))
}

pub fn set_master(netlink: &mut NetlinkSocket, name: &IfName, master: u32) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).controller(master))
}

/// Sets an interface's MTU, in bytes.
pub fn set_mtu(netlink: &mut NetlinkSocket, name: &IfName, mtu: u32) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).mtu(mtu))
}

/// Turns a bridge's spanning tree protocol on or off. Uses RTM_NEWLINK, because RTM_SETLINK ignores
/// bridge-specific attributes (`do_setlink` in net/core/rtnetlink.c).
pub fn set_stp(netlink: &mut NetlinkSocket, bridge: &IfName, on: bool) -> KernelResult<()> {
    let state = if on { BridgeStpState::KernelStp } else { BridgeStpState::Disabled };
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

/// Renames a link, and keeps its old name as an alternative name.
pub fn rename_keeping_altname(
    netlink: &mut NetlinkSocket,
    old: &IfName,
    new: &IfName,
) -> KernelResult<()> {
    let link = find(netlink, old.as_str())?.ok_or(Errno::ENODEV)?;

    // The link may have had the new name before, and still carry it as an alternative name. That
    // would make the kernel refuse the rename.
    if link.altnames.iter().any(|name| name == new.as_str()) {
        del_altname(netlink, link.index, new.as_str())?;
    }
    // Rename first: the old name can become an alternative name only after the rename has freed it.
    set_name(netlink, link.index, new)?;
    let message = LinkUnspec::new_with_ifindex(link.index).alt_ifname([old.as_str()]).build();
    netlink.create_object(&RouteNetlinkMessage::NewLinkProp(message))
}

pub fn del_altname(netlink: &mut NetlinkSocket, index: u32, name: &str) -> KernelResult<()> {
    let message = LinkUnspec::new_with_ifindex(index).alt_ifname([name]).build();
    netlink.send_change(&RouteNetlinkMessage::DelLinkProp(message), 0)
}

pub fn set_hairpin_isolated_or_promisc(
    netlink: &mut NetlinkSocket,
    index: u32,
    flag: BridgeOrPortFlag,
    on: bool,
) -> KernelResult<()> {
    // Hairpin and isolation are options of a bridge port. Promiscuous mode is a flag of the link
    // itself, and so takes another kind of message.
    let port = match flag {
        BridgeOrPortFlag::Hairpin => LinkBridgePort::new(index).hairpin(on),
        BridgeOrPortFlag::Isolated => LinkBridgePort::new(index).isolated(on),
        BridgeOrPortFlag::Promiscuous => {
            return send_setlink(netlink, LinkUnspec::new_with_ifindex(index).promiscuous(on));
        }
    };
    netlink.send_change(&RouteNetlinkMessage::NewLink(port.build()), 0)
}

pub fn set_mac(netlink: &mut NetlinkSocket, name: &IfName, mac: Mac) -> KernelResult<()> {
    send_setlink(netlink, message_builder_for_name(name).address(mac.0.to_vec()))
}

/// Renames the interface with this index.
///
/// # Errors
/// EEXIST if the name is in use, EBUSY if the interface is up and the kernel is older than 6.2.
pub fn set_name(netlink: &mut NetlinkSocket, index: u32, name: &IfName) -> KernelResult<()> {
    send_setlink(netlink, LinkUnspec::new_with_ifindex(index).name(name.as_str()))
}

/// Sets an interface's name, alias and MAC in one message, so that a crash of this process cannot
/// leave only some of them applied.
///
/// # Errors
/// The same errors as [`set_name`].
pub fn set_name_alias_and_mac(
    netlink: &mut NetlinkSocket,
    index: u32,
    name: &IfName,
    alias: &str,
    mac: Option<Mac>,
) -> KernelResult<()> {
    let alias = DefaultNla::new(libc::IFLA_IFALIAS, alias.as_bytes().to_vec());
    let mut builder = LinkUnspec::new_with_ifindex(index)
        .name(name.as_str())
        .append_attribute(LinkAttribute::Other(alias));
    if let Some(mac) = mac {
        builder = builder.address(mac.0.to_vec());
    }
    send_setlink(netlink, builder)
}

pub fn set_down_by_index(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<()> {
    send_setlink(netlink, LinkUnspec::new_with_ifindex(index).down())
}

/// Moves an interface to another namespace and renames it, which leaves it down. The kernel moves
/// before it renames (`do_setlink` in net/core/rtnetlink.c), so if `name` is in use there, the
/// interface ends up in that namespace under its old name.
///
/// # Errors
/// EEXIST if the name is in use in that namespace, EINVAL if this kind of link cannot be moved.
pub fn move_to_netns_and_rename(
    netlink: &mut NetlinkSocket,
    index: u32,
    netns: BorrowedFd<'_>,
    name: &IfName,
) -> KernelResult<()> {
    let message =
        LinkUnspec::new_with_ifindex(index).setns_by_fd(netns.as_raw_fd()).name(name.as_str());
    send_setlink(netlink, message)
}
