//! The neighbour entries that an administrator has added. The kernel drops them with a link's last address, and when
//! the link goes down, changes its MAC or leaves its namespace (`neigh_ifdown` in net/core/neighbour.c).

use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage};

use crate::neigh;
use crate::netlink::attribute::{find_attribute, parse_u32};
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::tunnel::parse_nonzero_ip;
use netpipe_spec::Mac;

/// The length of `struct ndmsg` (linux/neighbour.h), whose bytes 4 to 7 are the link's index.
const NDMSG_BYTES: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StaticNeighbour {
    pub ip: IpAddr,
    /// The MAC of a permanent entry. `None` for a proxy entry, with which the host answers for `ip`.
    pub mac: Option<Mac>,
}

impl StaticNeighbour {
    /// Returns whether both are the same entry of a link, whatever their MACs.
    pub fn is_same(&self, other: &Self) -> bool {
        self.ip == other.ip && self.mac.is_some() == other.mac.is_some()
    }
}

/// Lists the permanent and the proxy entries, each with its link's index.
pub fn list_static_neighbours(
    netlink: &mut NetlinkSocket,
) -> KernelResult<Vec<(u32, StaticNeighbour)>> {
    let mut request = NeighbourMessage::default();
    request.header.flags = NeighbourFlags::Proxy;
    let mut entries =
        netlink.dump_with_parser(&RouteNetlinkMessage::GetNeighbour(request), parse_proxy_entry)?;

    for (link, ip, mac) in neigh::list_permanent(netlink)? {
        entries.push((link, StaticNeighbour { ip, mac: Some(mac) }));
    }
    Ok(entries)
}

fn parse_proxy_entry(body: &[u8]) -> Option<(u32, StaticNeighbour)> {
    let link = parse_u32(body.get(4..8)?)?;
    let ip = parse_nonzero_ip(find_attribute(body.get(NDMSG_BYTES..)?, libc::NDA_DST)?)?;
    Some((link, StaticNeighbour { ip, mac: None }))
}

/// Adds an entry, in place of any that the kernel has learned.
pub fn add_neighbour(
    netlink: &mut NetlinkSocket,
    link: u32,
    neighbour: &StaticNeighbour,
) -> KernelResult<()> {
    if let Some(mac) = neighbour.mac {
        return neigh::set_permanent(netlink, link, neighbour.ip, mac);
    }
    let message = RouteNetlinkMessage::NewNeighbour(build_proxy_message(link, neighbour.ip));
    netlink.send_change(&message, NLM_F_CREATE)
}

/// Returns whether the entry existed.
pub fn delete_neighbour(
    netlink: &mut NetlinkSocket,
    link: u32,
    neighbour: &StaticNeighbour,
) -> KernelResult<bool> {
    if neighbour.mac.is_some() {
        return neigh::delete(netlink, link, neighbour.ip);
    }
    netlink
        .delete_object(&RouteNetlinkMessage::DelNeighbour(build_proxy_message(link, neighbour.ip)))
}

fn build_proxy_message(link: u32, ip: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.ifindex = link;
    message.header.family = ip.into();
    message.header.flags = NeighbourFlags::Proxy;
    message.attributes = vec![NeighbourAttribute::Destination(ip.into())];
    message
}
