//! Moves wireless radios (wiphys) between network namespaces.
//!
//! A wireless interface cannot leave its radio's namespace (`NETIF_F_NETNS_LOCAL`). So the radio is
//! moved, together with all its interfaces, as `iw phy phy0 set netns` does.

use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};

use crate::netlink::attribute::{AttributeWriter, find_attribute, parse_u32};
use crate::netlink::generic::{GENLMSGHDR_BYTES, open_socket_and_resolve_family};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket};

// The following nl80211 commands and attribute types are from linux/nl80211.h.
const NL80211_CMD_GET_INTERFACE: u8 = 5;
const NL80211_CMD_SET_WIPHY_NETNS: u8 = 49;
const NL80211_ATTR_WIPHY: u16 = 1;
const NL80211_ATTR_IFINDEX: u16 = 3;
const NL80211_ATTR_NETNS_FD: u16 = 219;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WirelessInterface {
    /// The index of the interface's radio, which is the same in every namespace.
    pub radio: u32,
    pub index: u32,
}

pub struct Nl80211Socket {
    netlink: NetlinkSocket,
    /// The number that the kernel has assigned to the generic netlink family `nl80211`. It is the
    /// message type of each request.
    family: u16,
}

impl Nl80211Socket {
    /// Opens an nl80211 socket. Returns `None` if the kernel has no wireless support.
    pub fn open() -> KernelResult<Option<Self>> {
        Ok(open_socket_and_resolve_family("nl80211")?
            .map(|(netlink, family)| Self { netlink, family }))
    }

    pub fn list_interfaces(&mut self) -> KernelResult<Vec<WirelessInterface>> {
        let body = [NL80211_CMD_GET_INTERFACE, 0, 0, 0];
        let request = NetlinkRequest::new(self.family, NLM_F_DUMP, &body);
        self.netlink.send_request(request, |reply| {
            let attributes = reply.get(GENLMSGHDR_BYTES..)?;
            Some(WirelessInterface {
                radio: parse_u32(find_attribute(attributes, NL80211_ATTR_WIPHY)?)?,
                index: parse_u32(find_attribute(attributes, NL80211_ATTR_IFINDEX)?)?,
            })
        })
    }

    /// Moves a radio and all its interfaces to another namespace. An interface whose name is
    /// already in use there is renamed to the first free `wlanN` (`cfg80211_switch_netns` in
    /// net/wireless/core.c).
    pub fn move_radio_to_netns(&mut self, radio: u32, netns: BorrowedFd<'_>) -> KernelResult<()> {
        let mut body = AttributeWriter::with_header(&[NL80211_CMD_SET_WIPHY_NETNS, 0, 0, 0]);
        body.put(NL80211_ATTR_WIPHY, &radio.to_ne_bytes());
        body.put(NL80211_ATTR_NETNS_FD, &netns.as_raw_fd().to_ne_bytes());
        let request = NetlinkRequest::new(self.family, NLM_F_ACK, &body.0);
        self.netlink.send_batch(vec![request])
    }
}
