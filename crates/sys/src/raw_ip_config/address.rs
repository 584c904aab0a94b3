//! Reads and restores IP addresses with all their attributes.
//!
//! `bridge port add --take-address` moves addresses that someone else has configured, and none of
//! their attributes may get lost. Those that netpipe need not understand are kept as raw bytes.
//!
//! Adding `10.0.0.2/24` normally makes the kernel add a route to `10.0.0.0/24`, called the
//! address's *prefix route*. The flag `IFA_F_NOPREFIXROUTE` prevents that.
//!
//! Source: `linux/if_addr.h`; `inet_rtm_newaddr` in `net/ipv4/devinet.c`, `inet6_rtm_newaddr` in
//! `net/ipv6/addrconf.c`.

use std::fmt;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use libc::{
    IFA_ADDRESS, IFA_CACHEINFO, IFA_F_NODAD, IFA_F_NOPREFIXROUTE, IFA_FLAGS, IFA_LABEL, IFA_LOCAL,
};
use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use serde::{Deserialize, Serialize};

use super::{PreservedAttribute, RawRoute, preserved_attributes_to_nlas};
use crate::netlink::attribute::{
    AttributeReader, ip_to_bytes, parse_ip, parse_string_lossy, parse_u32,
};
use crate::netlink::{KernelResult, NetlinkSocket};

/// The length of `struct ifaddrmsg`.
const IFADDRMSG_BYTES: usize = 8;

/// The attribute with the metric of the route to the address's subnet.
const IFA_RT_PRIORITY: u16 = 9;
const IFA_BROADCAST: u16 = 4;
const IFA_PROTO: u16 = 11;
/// The attributes that are restored without being interpreted.
const PRESERVED_ATTRIBUTES: [u16; 3] = [IFA_BROADCAST, IFA_RT_PRIORITY, IFA_PROTO];

/// The flag for a temporary IPv6 address. For IPv4, the same bit is IFA_F_SECONDARY.
const IFA_F_TEMPORARY: u32 = 0x01;
const IFA_F_OPTIMISTIC: u32 = 0x04;
const IFA_F_HOMEADDRESS: u32 = 0x10;
const IFA_F_MANAGETEMPADDR: u32 = 0x100;
const IFA_F_MCAUTOJOIN: u32 = 0x400;

// The flags that can be set when adding an address, as opposed to status flags.
const SETTABLE_IPV4_FLAGS: u32 = IFA_F_NOPREFIXROUTE | IFA_F_MCAUTOJOIN;
const SETTABLE_IPV6_FLAGS: u32 =
    SETTABLE_IPV4_FLAGS | IFA_F_NODAD | IFA_F_OPTIMISTIC | IFA_F_HOMEADDRESS | IFA_F_MANAGETEMPADDR;

/// The lifetime value that means forever (`INFINITY_LIFE_TIME` in net/addrconf.h).
const INFINITY_LIFE_TIME: u32 = u32::MAX;

/// An interface index, and one address of that interface.
type RawLinkAddress = (u32, RawAddress);

/// An IP address with everything that is needed to add it again. It is saved as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RawAddress {
    pub ip: IpNetwork,
    /// The address of the other end of a point-to-point link.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub peer: Option<IpAddr>,
    /// How far the address is valid (`RT_SCOPE_*`), such as 0 for global.
    pub scope: u8,
    /// The address's settable flags (IFA_F_*).
    pub flags: u32,
    /// The label of an IPv4 address, which normally starts with the interface's name.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub label: Option<String>,
    /// The remaining preferred and valid lifetimes in seconds; `None` if both are infinite.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub lifetime: Option<(u32, u32)>,
    /// The address's *preserved* attributes: those of `PRESERVED_ATTRIBUTES`, such as its broadcast
    /// address, each as its type and its value in hexadecimal.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub kept: Vec<PreservedAttribute>,
    /// Whether this is a temporary privacy address that the kernel generated (RFC 8981).
    #[serde(skip, default)]
    pub is_privacy_address: bool,
}

impl RawAddress {
    pub fn is_same(&self, other: &Self) -> bool {
        self.ip == other.ip && self.peer == other.peer
    }

    /// Returns whether this is an IPv6 link-local address (fe80::/10), of which each interface has
    /// its own.
    pub fn is_ipv6_link_local(&self) -> bool {
        matches!(self.ip.ip(), IpAddr::V6(v6) if v6.is_unicast_link_local())
    }

    /// Returns whether adding this address makes the kernel add the route to `subnet`.
    pub fn implies_prefix_route(&self, subnet: IpNetwork) -> bool {
        // For a point-to-point address, the kernel adds the route to the peer's subnet instead of
        // the local one.
        let peer_or_local = self.peer.unwrap_or(self.ip.ip());
        let address_subnet = IpNetwork::new(peer_or_local, self.ip.prefix());
        let is_same_subnet = address_subnet.is_ok_and(|address_subnet| {
            address_subnet.network() == subnet.network()
                && address_subnet.prefix() == subnet.prefix()
        });
        is_same_subnet && self.flags & IFA_F_NOPREFIXROUTE == 0
    }

    /// Returns the subnet route that the kernel added with this address, but does not remove when
    /// the address is deleted. This happens for an IPv6 address with a limited lifetime
    /// (`check_cleanup_prefix_route` in net/ipv6/addrconf.c).
    pub fn prefix_route_left_on_delete(&self) -> Option<RawRoute> {
        /// The default metric of an IPv6 subnet route (net/ip6_route.h).
        const IP6_RT_PRIO_ADDRCONF: u32 = 256;
        let has_prefix_route = self.flags & IFA_F_NOPREFIXROUTE == 0;
        let is_left_behind = self.ip.is_ipv6() && has_prefix_route && self.lifetime.is_some();
        if !is_left_behind {
            return None;
        }

        let subnet = IpNetwork::new(self.ip.network(), self.ip.prefix()).ok()?;
        let metric = self.prefix_route_metric().unwrap_or(IP6_RT_PRIO_ADDRCONF);
        Some(RawRoute::new_connected(subnet, metric))
    }

    fn prefix_route_metric(&self) -> Option<u32> {
        let (_, hex) = self.kept.iter().find(|(kind, _)| *kind == IFA_RT_PRIORITY)?;
        parse_u32(&hex::decode(hex).ok()?)
    }

    /// Returns a copy of this address for another interface, with the interface name in its label
    /// replaced. The label's suffix is dropped if it no longer fits, and the whole label if it does
    /// not start with `old_link`.
    #[must_use]
    pub fn with_label_renamed_for_new_link(&self, old_link: &str, new_link: &str) -> Self {
        Self { label: self.label_for_link(old_link, new_link), ..self.clone() }
    }

    /// Returns the label for the new link, such as `br0:1` for `eth0:1`.
    fn label_for_link(&self, old_link: &str, new_link: &str) -> Option<String> {
        /// The maximum length of a label: IFNAMSIZ without the NUL.
        const MAX_LABEL_BYTES: usize = 15;

        let suffix = self.label.as_deref()?.strip_prefix(old_link)?;
        let label = format!("{new_link}{suffix}");
        if label.len() > MAX_LABEL_BYTES {
            return Some(new_link.to_owned());
        }
        Some(label)
    }
}

impl fmt::Display for RawAddress {
    /// Formats the address as arguments for `ip address add`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.peer {
            Some(peer) => write!(f, "{} peer {peer}/{}", self.ip.ip(), self.ip.prefix())?,
            None => write!(f, "{}", self.ip)?,
        }
        for (kind, value) in &self.kept {
            let value = hex::decode(value).unwrap_or_default();
            if *kind == IFA_BROADCAST
                && let Some(broadcast) = parse_ip(&value)
            {
                write!(f, " brd {broadcast}")?;
            }
            if *kind == IFA_RT_PRIORITY
                && let Some(metric) = parse_u32(&value)
            {
                write!(f, " metric {metric}")?;
            }
        }
        if let Some(label) = &self.label {
            write!(f, " label {label}")?;
        }
        if let Some((preferred, valid)) = self.lifetime {
            write!(f, " valid_lft {valid} preferred_lft {preferred}")?;
        }
        // Print `nodad` for each IPv6 address, to match what `build_address_message` sends.
        if self.ip.is_ipv6() {
            f.write_str(" nodad")?;
        }
        if self.flags & IFA_F_NOPREFIXROUTE != 0 {
            f.write_str(" noprefixroute")?;
        }
        Ok(())
    }
}

/// Lists all addresses in the namespace, each with its interface index. The kernel's order is kept,
/// so the first address of a subnet is the primary address.
pub fn list_addresses_of_all_links(
    netlink: &mut NetlinkSocket,
) -> KernelResult<Vec<RawLinkAddress>> {
    let request = AddressMessage::default();
    netlink.dump_with_parser(&RouteNetlinkMessage::GetAddress(request), parse_address_message)
}

/// Parses one message of an address dump into the link's index and the address. Returns `None` if
/// the message is malformed.
pub(super) fn parse_address_message(body: &[u8]) -> Option<RawLinkAddress> {
    // The fields of `struct ifaddrmsg`.
    let [_family, prefix, header_flags, scope] = *body.first_chunk::<4>()?;
    let link = parse_u32(body.get(4..IFADDRMSG_BYTES)?)?;

    // The kernel has two address attributes. An ordinary address is in `IFA_ADDRESS`, and for IPv4
    // also in `IFA_LOCAL`. A point-to-point address is in `IFA_LOCAL`, and its peer in
    // `IFA_ADDRESS`.
    let mut peer_or_local = None;
    let mut local = None;
    let mut flags = u32::from(header_flags);
    let mut label = None;
    let mut lifetime = None;
    let mut preserved = Vec::new();

    for (kind, value) in AttributeReader(body.get(IFADDRMSG_BYTES..)?) {
        match kind {
            IFA_ADDRESS => peer_or_local = parse_ip(value),
            IFA_LOCAL => local = parse_ip(value),
            // The header has room for just eight flags. This attribute has all of them.
            IFA_FLAGS => flags = parse_u32(value)?,
            IFA_LABEL => label = Some(parse_string_lossy(value)),
            IFA_CACHEINFO => {
                let preferred = parse_u32(value.get(..4)?)?;
                let valid = parse_u32(value.get(4..8)?)?;
                lifetime = (valid != INFINITY_LIFE_TIME || preferred != INFINITY_LIFE_TIME)
                    .then_some((preferred, valid));
            }
            kind if PRESERVED_ATTRIBUTES.contains(&kind) => {
                preserved.push((kind, hex::encode(value)));
            }
            _ => {}
        }
    }

    let local_ip = local.or(peer_or_local)?;
    // Drop the status flags, such as "tentative", which the kernel sets by itself.
    let settable_flags = if local_ip.is_ipv4() { SETTABLE_IPV4_FLAGS } else { SETTABLE_IPV6_FLAGS };
    let address = RawAddress {
        ip: IpNetwork::new(local_ip, prefix).ok()?,
        peer: peer_or_local.filter(|peer| *peer != local_ip),
        scope,
        flags: flags & settable_flags,
        label,
        lifetime,
        kept: preserved,
        is_privacy_address: local_ip.is_ipv6() && flags & IFA_F_TEMPORARY != 0,
    };
    Some((link, address))
}

pub(super) fn build_address_message(link: u32, address: &RawAddress) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = address.ip.ip().into();
    message.header.prefix_len = address.ip.prefix();
    message.header.scope = address.scope.into();
    message.header.index = link;

    let local_ip = address.ip.ip();
    // Skip duplicate address detection (RFC 4862 section 5.4): it would make the address unusable
    // for a second or two, and this host already owns the address.
    let flags = if local_ip.is_ipv4() {
        address.flags & SETTABLE_IPV4_FLAGS
    } else {
        address.flags & SETTABLE_IPV6_FLAGS | IFA_F_NODAD
    };

    let mut put = |kind, value: Vec<u8>| {
        let attribute = AddressAttribute::Other(DefaultNla::new(kind, value));
        message.attributes.push(attribute);
    };
    put(IFA_LOCAL, ip_to_bytes(local_ip));
    put(IFA_ADDRESS, ip_to_bytes(address.peer.unwrap_or(local_ip)));
    put(IFA_FLAGS, flags.to_ne_bytes().to_vec());
    if let Some(label) = &address.label {
        put(IFA_LABEL, [label.as_bytes(), &[0]].concat());
    }
    if let Some((preferred, valid)) = address.lifetime {
        // The last two fields are the creation and update times, which the kernel ignores.
        let times = [preferred, valid, 0, 0].map(u32::to_ne_bytes);
        put(IFA_CACHEINFO, times.concat());
    }

    let preserved = preserved_attributes_to_nlas(&address.kept, &PRESERVED_ATTRIBUTES)
        .map(AddressAttribute::Other);
    message.attributes.extend(preserved);
    message
}

/// Adds a saved address to an interface. An IPv6 address is usable immediately.
pub fn add_address(
    netlink: &mut NetlinkSocket,
    link: u32,
    address: &RawAddress,
) -> KernelResult<()> {
    netlink.create_object(&RouteNetlinkMessage::NewAddress(build_address_message(link, address)))
}

/// Updates an existing address's lifetimes, without disturbing its routes. Adds the address if it
/// is missing.
pub fn replace_address(
    netlink: &mut NetlinkSocket,
    link: u32,
    address: &RawAddress,
) -> KernelResult<()> {
    let message = RouteNetlinkMessage::NewAddress(build_address_message(link, address));
    netlink.send_change(&message, NLM_F_CREATE | NLM_F_REPLACE)
}

/// Deletes an address. Returns whether it existed.
pub fn delete_address(
    netlink: &mut NetlinkSocket,
    link: u32,
    address: &RawAddress,
) -> KernelResult<bool> {
    let mut message = build_address_message(link, address);
    // Keep only the attributes that identify the address. If a label were sent, the kernel would
    // needlessly require it to match too (`inet_rtm_deladdr`).
    let identifies_address = |attribute: &AddressAttribute| match attribute {
        AddressAttribute::Other(nla) => {
            [IFA_LOCAL, IFA_ADDRESS].contains(&netlink_packet_core::Nla::kind(nla))
        }
        _ => false,
    };
    message.attributes.retain(identifies_address);
    netlink.delete_object(&RouteNetlinkMessage::DelAddress(message))
}

#[cfg(test)]
mod tests {
    use super::{RawAddress, build_address_message, parse_address_message};
    use netlink_packet_core::Emitable;

    const SAMPLE_LINK: u32 = 7;

    /// Returns an address with IFA_F_NOPREFIXROUTE, a broadcast address (attribute 4), a metric (9),
    /// and an attribute that is not preserved (1).
    fn sample_ipv4_address() -> RawAddress {
        let text = r#"{"ip":"10.0.0.2/24","scope":0,"flags":512,"label":"eth0:1",
                "lifetime":[60,120],"kept":[[4,"0a0000ff"],[9,"64000000"],[1,"00"]]}"#;
        serde_json::from_str(text).unwrap()
    }

    fn address_to_message_bytes(address: &RawAddress) -> Vec<u8> {
        let message = build_address_message(SAMPLE_LINK, address);
        let mut bytes = Vec::new();
        message.emit(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn an_address_round_trips_through_a_message() {
        let address = sample_ipv4_address();
        let bytes = address_to_message_bytes(&address);

        let (link, mut parsed) = parse_address_message(&bytes).unwrap();
        assert_eq!(link, SAMPLE_LINK);
        // The attribute of type 1 is not a preserved type, so it was not sent.
        parsed.kept.push((1, "00".into()));
        assert_eq!(parsed, address);
        assert_eq!(
            address.to_string(),
            "10.0.0.2/24 brd 10.0.0.255 metric 100 label eth0:1 valid_lft 120 \
             preferred_lft 60 noprefixroute"
        );
    }

    #[test]
    fn a_label_follows_its_interface() {
        let address = sample_ipv4_address();
        let label_on =
            |link: &str| address.with_label_renamed_for_new_link("eth0", link).label.unwrap();
        assert_eq!(label_on("br0"), "br0:1");
        assert_eq!(label_on("abcdefghijklmno"), "abcdefghijklmno");
    }

    #[test]
    fn what_is_cut_off_never_panics() {
        let text = r#"{"ip":"fd00::2/64","scope":0,"flags":0}"#;
        let address: RawAddress = serde_json::from_str(text).unwrap();
        let bytes = address_to_message_bytes(&address);

        for end in 0..bytes.len() {
            let _ = parse_address_message(&bytes[..end]);
        }
    }
}
