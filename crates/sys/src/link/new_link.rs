//! Creates links on top of a host NIC (macvlan, ipvlan, VLAN, IPoIB), and dummy links.
//!
//! A link is created directly in the target's namespace under its final name, with one message to
//! the host's socket that carries `IFLA_NET_NS_FD`. The kernel looks up the parent in the socket's
//! namespace (`rtnl_newlink_create` in `net/core/rtnetlink.c`).
//!
//! The owner mark in the alias takes a second message. If netpipe crashes before that, it
//! recognises the link by the MAC that it has chosen, or else by an interface group that is derived
//! from the mark.

use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    InfoMacVlan, IpVlanMode, LinkAttribute, LinkMessage, MacVlanMacAddr, MacVlanMacAddressMode,
    MacVlanMode,
};
use rtnetlink::{LinkDummy, LinkIpVlan, LinkMacVlan, LinkMessageBuilder, LinkUnspec, LinkVlan};

use crate::netlink::attribute::AttributeWriter;
use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_spec::{
    IfName, IpoibOptions, Mac, NicSubinterfaceMode, VlanId, VlanProtocol,
    link_creation_group_for_owner_mark,
};

/// The number of random indexes that `create` tries. Beside 1,000 links in their range, all are
/// taken less than once in a billion times.
const MAX_INDEX_ATTEMPTS: u8 = 6;

#[derive(Debug, Clone, Copy)]
pub struct NewLinkParams<'a> {
    /// The namespace in which to create the link; `None` means the netlink socket's namespace.
    pub netns: Option<BorrowedFd<'a>>,
    pub name: &'a IfName,
    pub mtu: Option<u32>,
    /// The link's MAC, if it has its own. It is set at creation, because udev would rewrite a
    /// kernel-generated MAC.
    pub mac: Option<Mac>,
    /// The alias (owner mark) that netpipe will give the link later. Until then, the link is
    /// recognisable by the interface group derived from this text. `None` if its MAC already
    /// identifies the link.
    pub future_owner_mark: Option<&'a str>,
}

impl NewLinkParams<'_> {
    fn create_link<T>(
        &self,
        netlink: &mut NetlinkSocket,
        mut builder: LinkMessageBuilder<T>,
    ) -> KernelResult<()> {
        if let Some(mtu) = self.mtu {
            builder = builder.mtu(mtu);
        }
        if let Some(mac) = self.mac {
            builder = builder.address(mac.0.to_vec());
        }
        if let Some(mark) = self.future_owner_mark {
            builder = builder.link_group(link_creation_group_for_owner_mark(mark));
        }

        create(netlink, builder.build(), self.netns)
    }
}

/// Creates a link in `netns`, or else in the socket's namespace.
///
/// Before Linux 6.15, the kernel refuses a name that the socket's namespace has, even for a link in
/// another. If the request has an index, it looks for that instead (`__rtnl_newlink` in
/// net/core/rtnetlink.c), and the link gets that index. A temporary name would need a second
/// message, and a crash could come between the two.
pub(crate) fn create(
    netlink: &mut NetlinkSocket,
    mut message: LinkMessage,
    netns: Option<BorrowedFd<'_>>,
) -> KernelResult<()> {
    message.attributes.splice(..0, netns.map(|netns| LinkAttribute::NetNsFd(netns.as_raw_fd())));
    let mut attempts_left = if netns.is_some() { MAX_INDEX_ATTEMPTS } else { 0 };
    loop {
        let result = netlink.create_object(&RouteNetlinkMessage::NewLink(message.clone()));
        // An index is refused with EEXIST if the socket's namespace has it, and with EBUSY if
        // `netns` has it.
        let may_collide = result.as_ref().is_err_and(|error| {
            error.is_already_exists() || (error.errno == libc::EBUSY && message.header.index != 0)
        });
        if !may_collide || attempts_left == 0 {
            return result;
        }

        attempts_left -= 1;
        // IPv6 multicast routing has only 16 bits for an index (`mif6ctl` in linux/mroute6.h).
        message.header.index = fastrand::u16(1 << 15..).into();
    }
}

/// Creates a macvlan or ipvlan on the link with index `parent` (`macvlan_common_newlink` in
/// drivers/net/macvlan.c, `ipvlan_link_new` in drivers/net/ipvlan/ipvlan_main.c).
///
/// # Errors
/// EEXIST if the name is in use, EBUSY if another kind of link uses the parent, EINVAL if the MTU
/// exceeds the parent's or a passthru macvlan has exclusive use of the parent, or any other kernel
/// error.
pub fn add_macvlan_or_ipvlan(
    netlink: &mut NetlinkSocket,
    link: &NewLinkParams<'_>,
    parent: u32,
    mode: NicSubinterfaceMode,
    sources: &[Mac],
) -> KernelResult<()> {
    match nic_mode_to_ipvlan_mode(mode) {
        Some(ipvlan_mode) => {
            link.create_link(netlink, LinkIpVlan::new(link.name.as_str(), parent, ipvlan_mode))
        }
        None => {
            let builder = LinkMessageBuilder::<LinkMacVlan>::new(link.name.as_str()).link(parent);
            link.create_link(netlink, builder_with_macvlan_mode(builder, mode, sources))
        }
    }
}

/// Returns the ipvlan mode that `mode` stands for, or `None` if it is a macvlan mode.
fn nic_mode_to_ipvlan_mode(mode: NicSubinterfaceMode) -> Option<IpVlanMode> {
    match mode {
        NicSubinterfaceMode::L2 => Some(IpVlanMode::L2),
        NicSubinterfaceMode::L3 => Some(IpVlanMode::L3),
        NicSubinterfaceMode::L3s => Some(IpVlanMode::L3S),
        _ => None,
    }
}

/// Sets a macvlan's mode. Callers never pass an ipvlan mode, so the ipvlan arms only make the
/// `match` exhaustive.
fn builder_with_macvlan_mode(
    builder: LinkMessageBuilder<LinkMacVlan>,
    mode: NicSubinterfaceMode,
    sources: &[Mac],
) -> LinkMessageBuilder<LinkMacVlan> {
    let macvlan_mode = match mode {
        NicSubinterfaceMode::Private => MacVlanMode::Private,
        NicSubinterfaceMode::Vepa => MacVlanMode::Vepa,
        NicSubinterfaceMode::Passthru => MacVlanMode::Passthrough,
        NicSubinterfaceMode::Source => MacVlanMode::Source,
        NicSubinterfaceMode::Bridge
        | NicSubinterfaceMode::L2
        | NicSubinterfaceMode::L3
        | NicSubinterfaceMode::L3s => MacVlanMode::Bridge,
    };
    let builder = builder.mode(macvlan_mode);
    if mode != NicSubinterfaceMode::Source {
        return builder;
    }

    let macs = sources.iter().map(|mac| MacVlanMacAddr::MacAddr(mac.0));
    builder
        .append_info_data(InfoMacVlan::MacAddrMode(MacVlanMacAddressMode::Set))
        .append_info_data(InfoMacVlan::MacAddrData(macs.collect()))
}

/// Sets the mode of a macvlan or ipvlan, and the MACs that a macvlan in mode `source` accepts. All
/// ipvlans on a NIC share one mode, so they all change (`ipvlan_set_port_mode`).
///
/// # Errors
/// ENODEV if the link does not exist, EINVAL for a change to or from `passthru`, or any other
/// kernel error.
pub fn change_existing_macvlan_or_ipvlan_mode(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    mode: NicSubinterfaceMode,
    sources: &[Mac],
) -> KernelResult<()> {
    let message = match nic_mode_to_ipvlan_mode(mode) {
        Some(ipvlan_mode) => {
            LinkMessageBuilder::<LinkIpVlan>::new(name.as_str()).mode(ipvlan_mode).build()
        }
        None => {
            let builder = LinkMessageBuilder::<LinkMacVlan>::new(name.as_str());
            builder_with_macvlan_mode(builder, mode, sources).build()
        }
    };

    // Use RTM_NEWLINK, because RTM_SETLINK ignores kind-specific attributes (`do_setlink`).
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)
}

/// Creates a VLAN link on the link with index `parent` (`vlan_newlink` in
/// net/8021q/vlan_netlink.c).
///
/// # Errors
/// EEXIST if the name or the VLAN id is in use, EOPNOTSUPP if the kernel lacks VLAN support, or any
/// other kernel error.
pub fn add_vlan(
    netlink: &mut NetlinkSocket,
    link: &NewLinkParams<'_>,
    parent: u32,
    id: VlanId,
    protocol: VlanProtocol,
) -> KernelResult<()> {
    let builder = LinkVlan::new(link.name.as_str(), parent, id.get());
    link.create_link(netlink, builder.protocol(protocol.ethertype().into()))
}

pub fn add_dummy(netlink: &mut NetlinkSocket, link: &NewLinkParams<'_>) -> KernelResult<()> {
    link.create_link(netlink, LinkDummy::new(link.name.as_str()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkChange {
    Set,
    Clear,
}

/// Stores the owner mark in a link's alias, and removes the link from the interface group that
/// identified its owner until then. `MarkChange::Clear` does the reverse. Both changes are made in
/// one message, so that a crash cannot separate them.
pub fn set_or_clear_owner_alias_and_group(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    mark: &str,
    change: MarkChange,
) -> KernelResult<()> {
    let (alias, group) = match change {
        MarkChange::Set => (mark, 0),
        MarkChange::Clear => ("", link_creation_group_for_owner_mark(mark)),
    };

    let message: LinkMessage =
        LinkUnspec::new_with_name(name.as_str()).alias(alias).link_group(group).build();
    netlink.send_change(&RouteNetlinkMessage::SetLink(message), 0)
}

// The following IPoIB attribute types are from linux/if_link.h.
const IFLA_IPOIB_PKEY: u16 = 1;
const IFLA_IPOIB_MODE: u16 = 2;

/// Creates a child link of the InfiniBand NIC with index `parent`, using the same message as
/// iproute2 (`ipoib_new_child_link` in drivers/infiniband/ulp/ipoib/ipoib_netlink.c). The NIC
/// assigns the 20-byte hardware address. `link.mac` and `link.future_owner_mark` are ignored.
///
/// # Errors
/// EEXIST if the name is in use, ENODEV if the parent is not an InfiniBand NIC, ENOTUNIQ if the NIC
/// already has a child for that partition, or any other kernel error.
pub fn add_ipoib(
    netlink: &mut NetlinkSocket,
    link: &NewLinkParams<'_>,
    parent: u32,
    ipoib: IpoibOptions,
) -> KernelResult<()> {
    let mut data = AttributeWriter::default();
    if let Some(pkey) = ipoib.pkey {
        data.put(IFLA_IPOIB_PKEY, &pkey.number().to_ne_bytes());
    }
    if let Some(mode) = ipoib.mode {
        data.put(IFLA_IPOIB_MODE, &mode.kernel_value().to_ne_bytes());
    }

    let mut info = AttributeWriter::default();
    info.put(libc::IFLA_INFO_KIND, b"ipoib");
    if !data.0.is_empty() {
        info.put(libc::IFLA_INFO_DATA, &data.0);
    }

    let mut message = LinkMessage::default();
    message.attributes.extend(link.mtu.map(LinkAttribute::Mtu));
    message.attributes.extend([
        LinkAttribute::Link(parent),
        LinkAttribute::IfName(link.name.to_string()),
        LinkAttribute::Other(DefaultNla::new(libc::IFLA_LINKINFO, info.0)),
    ]);
    create(netlink, message, link.netns)
}
