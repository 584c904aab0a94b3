//! Creates and reads tunnel links (gre, gretap, ip6gre, ip6gretap, vxlan and geneve) over
//! rtnetlink.
//!
//! All kinds share one description, `TunnelEncapParams`:
//!
//! - GRE runs directly on IP, so it has no `port`. Its `id` is an optional key.
//! - VXLAN runs on UDP, and its `id` is the VNI. The kernel calls its remote address `GROUP`, even
//!   if that is not a multicast address.
//! - Geneve also has a UDP port and a VNI, but no local address, and cannot be bound to a link.
//!
//! The constants come from `linux/if_tunnel.h` and `linux/if_link.h`. The attributes are encoded by
//! hand, because the rtnetlink crate's builders lack some attributes and add unwanted ones.

use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::rc::Rc;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};

use crate::link::{self, IFINFOMSG_BYTES, Link};
use crate::netlink::attribute::{
    self, AttributeReader, AttributeWriter, find_attribute, ip_to_bytes, parse_u32,
    strip_trailing_nul,
};
use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_spec::{IfName, Mac, TunnelEncapParams, TunnelKind};

/// The netlink attribute types (IFLA_GRE_*) and flags of a GRE link, from linux/if_tunnel.h.
mod ifla_gre {
    pub const LINK: u16 = 1;
    pub const IFLAGS: u16 = 2;
    pub const OFLAGS: u16 = 3;
    pub const IKEY: u16 = 4;
    pub const OKEY: u16 = 5;
    pub const LOCAL: u16 = 6;
    pub const REMOTE: u16 = 7;
    pub const TTL: u16 = 8;
    pub const TOS: u16 = 9;
    pub const PMTUDISC: u16 = 10;
    pub const FLOWINFO: u16 = 12;
    pub const FLAGS: u16 = 13;
    pub const IGNORE_DF: u16 = 19;
    /// GRE_KEY: the GRE header flag that indicates that a key is present.
    pub const GRE_KEY_FLAG: u16 = 0x2000;
    /// Omits the tunnel encapsulation limit option (RFC 2473), which would add 8 bytes to each
    /// packet and which some networks drop.
    pub const IP6_TNL_F_IGN_ENCAP_LIMIT: u32 = 1;
    /// Copies the traffic class from the inner packet to the outer header.
    pub const IP6_TNL_F_USE_ORIG_TCLASS: u32 = 2;
}

/// The netlink attribute types of a VXLAN link (IFLA_VXLAN_* in linux/if_link.h).
mod ifla_vxlan {
    pub const ID: u16 = 1;
    pub const GROUP: u16 = 2;
    pub const LINK: u16 = 3;
    pub const LOCAL: u16 = 4;
    pub const TTL: u16 = 5;
    pub const TOS: u16 = 6;
    pub const LEARNING: u16 = 7;
    pub const PORT: u16 = 15;
    pub const GROUP6: u16 = 16;
    pub const LOCAL6: u16 = 17;
    pub const TTL_INHERIT: u16 = 28;
}

/// The netlink attribute types of a Geneve link (IFLA_GENEVE_* in linux/if_link.h).
mod ifla_geneve {
    pub const ID: u16 = 1;
    pub const REMOTE: u16 = 2;
    pub const TTL: u16 = 3;
    pub const TOS: u16 = 4;
    pub const PORT: u16 = 5;
    pub const REMOTE6: u16 = 7;
    pub const TTL_INHERIT: u16 = 12;
}

/// The TOS value that makes the outer header inherit the inner packet's traffic class.
const TOS_INHERIT: u8 = 1;

/// The position of the traffic class in an IPv6 header's first word (RFC 8200 section 3).
const TRAFFIC_CLASS_SHIFT: u32 = 20;

#[derive(Debug)]
pub struct NewTunnelParams<'a> {
    pub name: &'a IfName,
    pub encap: &'a TunnelEncapParams,
    /// The index of the link through which the encapsulated packets are sent; `None` leaves the
    /// choice to routing.
    pub dev: Option<u32>,
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// Whether a GRE tunnel over IPv4 fragments large packets (`nopmtudisc ignore-df`).
    pub fragments: bool,
    /// The interface group that the link is in until netpipe gives it an owner mark.
    pub group: u32,
    /// The namespace in which to create the link, if it differs from the namespace that carries the
    /// encapsulated packets.
    pub netns: Option<BorrowedFd<'a>>,
}

/// An existing tunnel link, with its settings as the kernel reports them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelTunnel {
    pub link: Link,
    pub encap: TunnelEncapParams,
    /// The index of the link through which the encapsulated packets are sent; `None` leaves the
    /// choice to routing.
    pub dev: Option<u32>,
    /// Whether a GRE tunnel fragments large packets (`ignore-df`).
    pub fragments: bool,
}

/// Creates a tunnel link in the down state, like `ip link add NAME type KIND …`.
///
/// # Errors
/// EEXIST (or EBUSY for Geneve) if the name or an identical tunnel exists, EOPNOTSUPP if the kernel
/// lacks this link kind, or any other kernel error.
pub fn add(netlink: &mut NetlinkSocket, tunnel: &NewTunnelParams<'_>) -> KernelResult<()> {
    let mut builder = LinkMessageBuilder::<LinkUnspec>::new()
        .name(tunnel.name.as_str())
        .mtu(tunnel.mtu)
        .link_group(tunnel.group);
    if let Some(mac) = tunnel.mac {
        builder = builder.address(mac.0.to_vec());
    }

    let mut info_data = encode_info_data(tunnel.encap, tunnel.dev);
    if tunnel.fragments {
        put_fragmentation_attributes(&mut info_data, true);
    }

    let mut message: LinkMessage = builder.build();
    message.attributes.push(build_link_info(tunnel.encap, info_data));
    link::new_link::create(netlink, message, tunnel.netns)
}

/// Changes a tunnel's remote address, and keeps its other settings. For GRE, the other settings are
/// taken from `tunnel`.
pub fn set_remote_ip(
    netlink: &mut NetlinkSocket,
    tunnel: &KernelTunnel,
    remote: IpAddr,
) -> KernelResult<()> {
    let encap = TunnelEncapParams { remote: Some(remote), ..tunnel.encap.clone() };

    let mut data = AttributeWriter::default();
    // VXLAN and Geneve keep the settings that a message omits, so they get just the new address.
    // Only Geneve's MTU is reset (`geneve_changelink` in drivers/net/geneve.c).
    match encap.kind {
        TunnelKind::Vxlan => {
            put_ip_attribute(&mut data, ifla_vxlan::GROUP, ifla_vxlan::GROUP6, encap.remote);
        }
        TunnelKind::Geneve => {
            put_ip_attribute(&mut data, ifla_geneve::REMOTE, ifla_geneve::REMOTE6, encap.remote);
        }
        _ => {
            put_gre_attributes(&mut data, &encap, tunnel.dev);
            if tunnel.fragments {
                put_fragmentation_attributes(&mut data, true);
            }
        }
    }
    send_info_data(netlink, tunnel, data)
}

/// Chooses whether a GRE link over IPv4 fragments large packets. Its other settings are taken from
/// `gre`.
pub fn set_fragments(
    netlink: &mut NetlinkSocket,
    gre: &KernelTunnel,
    on: bool,
) -> KernelResult<()> {
    let mut data = encode_info_data(&gre.encap, gre.dev);
    put_fragmentation_attributes(&mut data, on);
    send_info_data(netlink, gre, data)?;
    if on {
        return Ok(());
    }

    // The kernel accepts path MTU discovery only once the link has stopped ignoring DF.
    send_info_data(netlink, gre, encode_info_data(&gre.encap, gre.dev))
}

/// Changes the settings that are specific to the tunnel's kind. GRE needs all of them and the MTU,
/// because it resets any that the message omits (`ipgre_netlink_parms` in net/ipv4/ip_gre.c).
fn send_info_data(
    netlink: &mut NetlinkSocket,
    tunnel: &KernelTunnel,
    data: AttributeWriter,
) -> KernelResult<()> {
    let mut builder = LinkUnspec::new_with_ifindex(tunnel.link.index);
    if tunnel.encap.kind.is_gre() {
        builder = builder.mtu(tunnel.link.mtu);
    }

    let mut message: LinkMessage = builder.build();
    message.attributes.push(build_link_info(&tunnel.encap, data));
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)
}

/// Returns the tunnel link called `name`, or `None` if there is no such link or it is of another
/// kind.
pub fn find(netlink: &mut NetlinkSocket, name: &str) -> KernelResult<Option<KernelTunnel>> {
    let message = LinkUnspec::new_with_name(name).build();
    netlink.find_object(&RouteNetlinkMessage::GetLink(message), parse_tunnel_message)
}

/// Returns whether `name` is a fallback device: a link that a tunnel module creates in every
/// namespace, and that cannot be deleted (`fb_tunnels_only_for_init_net` in the kernel's
/// sysctl/net.rst).
pub fn is_fallback_device(name: &str) -> bool {
    let fallback_names = "gre0 gretap0 erspan0 ip6gre0 ip6tnl0 tunl0 sit0 ip_vti0 ip6_vti0";
    fallback_names.split(' ').any(|fallback| fallback == name)
}

/// Lists the namespace's tunnels, except GRE tunnels without endpoints, such as the kernel's
/// fallback devices gre0, gretap0 and ip6gre0.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<KernelTunnel>> {
    list_shared(netlink).map(Rc::unwrap_or_clone)
}

/// Works like [`list`], but does not copy a snapshot's tunnels.
pub fn list_shared(netlink: &mut NetlinkSocket) -> KernelResult<Rc<Vec<KernelTunnel>>> {
    netlink.dump_or_reuse_thread_snapshot("tunnel links", dump)
}

fn dump(netlink: &mut NetlinkSocket) -> KernelResult<Vec<KernelTunnel>> {
    let message = LinkMessageBuilder::<LinkUnspec>::new().build();
    let mut tunnels =
        netlink.dump_with_parser(&RouteNetlinkMessage::GetLink(message), parse_tunnel_message)?;

    let has_no_endpoints =
        |encap: &TunnelEncapParams| encap.local.is_none() && encap.remote.is_none();
    tunnels.retain(|tunnel| !(tunnel.encap.kind.is_gre() && has_no_endpoints(&tunnel.encap)));
    Ok(tunnels)
}

/// Writes what `ip link` calls `nopmtudisc`, with `ignore-df` or `noignore-df`.
fn put_fragmentation_attributes(attrs: &mut AttributeWriter, ignores_df: bool) {
    attrs.put(ifla_gre::PMTUDISC, &[0]);
    attrs.put(ifla_gre::IGNORE_DF, &[u8::from(ignores_df)]);
}

fn build_link_info(encap: &TunnelEncapParams, attrs: AttributeWriter) -> LinkAttribute {
    LinkAttribute::LinkInfo(vec![
        LinkInfo::Kind(InfoKind::Other(encap.link_kind().into())),
        LinkInfo::Data(InfoData::Other(attrs.0)),
    ])
}

fn put_ip_attribute(attrs: &mut AttributeWriter, v4_type: u16, v6_type: u16, ip: Option<IpAddr>) {
    if let Some(ip) = ip {
        attrs.put(if ip.is_ipv4() { v4_type } else { v6_type }, &ip_to_bytes(ip));
    }
}

/// Encodes the attributes that are specific to the tunnel's kind (`IFLA_INFO_DATA`). `dev` is the
/// index of the link to send through.
pub(super) fn encode_info_data(encap: &TunnelEncapParams, dev: Option<u32>) -> AttributeWriter {
    let mut data = AttributeWriter::default();
    match encap.kind {
        TunnelKind::Vxlan => put_vxlan_attributes(&mut data, encap, dev),
        TunnelKind::Geneve => put_geneve_attributes(&mut data, encap),
        _ => put_gre_attributes(&mut data, encap, dev),
    }
    data
}

fn put_gre_attributes(attrs: &mut AttributeWriter, encap: &TunnelEncapParams, dev: Option<u32>) {
    if let Some(dev) = dev {
        attrs.put(ifla_gre::LINK, &dev.to_ne_bytes());
    }
    // GRE uses the same attribute types for IPv4 and IPv6 addresses.
    put_ip_attribute(attrs, ifla_gre::LOCAL, ifla_gre::LOCAL, encap.local);
    put_ip_attribute(attrs, ifla_gre::REMOTE, ifla_gre::REMOTE, encap.remote);
    attrs.put(ifla_gre::TTL, &[encap.ttl]);

    // GRE has separate keys for incoming and outgoing packets, and netpipe uses the same key for
    // both.
    if let Some(key) = encap.id {
        for (flags_attribute, key_attribute) in
            [(ifla_gre::IFLAGS, ifla_gre::IKEY), (ifla_gre::OFLAGS, ifla_gre::OKEY)]
        {
            attrs.put(flags_attribute, &ifla_gre::GRE_KEY_FLAG.to_be_bytes());
            attrs.put(key_attribute, &key.to_be_bytes());
        }
    }

    if !encap.is_over_ipv6() {
        attrs.put(ifla_gre::TOS, &[encap.tos]);
        return;
    }

    // Over IPv6, the traffic class is part of the flow information, and inheriting it is a flag.
    let (traffic_class, inherit_flag) = match encap.tos {
        TOS_INHERIT => (0, ifla_gre::IP6_TNL_F_USE_ORIG_TCLASS),
        tos => (tos, 0),
    };
    attrs.put(ifla_gre::FLOWINFO, &(u32::from(traffic_class) << TRAFFIC_CLASS_SHIFT).to_be_bytes());
    attrs.put(ifla_gre::FLAGS, &(ifla_gre::IP6_TNL_F_IGN_ENCAP_LIMIT | inherit_flag).to_ne_bytes());
}

fn put_vxlan_attributes(attrs: &mut AttributeWriter, encap: &TunnelEncapParams, dev: Option<u32>) {
    attrs.put(ifla_vxlan::ID, &encap.id.unwrap_or_default().to_ne_bytes());
    put_ip_attribute(attrs, ifla_vxlan::GROUP, ifla_vxlan::GROUP6, encap.remote);
    put_ip_attribute(attrs, ifla_vxlan::LOCAL, ifla_vxlan::LOCAL6, encap.local);
    if let Some(dev) = dev {
        attrs.put(ifla_vxlan::LINK, &dev.to_ne_bytes());
    }

    // A TTL of 0 means that the inner packet's TTL is inherited.
    match encap.ttl {
        // TTL_INHERIT is a flag attribute, so it has no value.
        0 => attrs.put(ifla_vxlan::TTL_INHERIT, &[]),
        ttl => attrs.put(ifla_vxlan::TTL, &[ttl]),
    }
    attrs.put(ifla_vxlan::TOS, &[encap.tos]);
    attrs.put(ifla_vxlan::LEARNING, &[u8::from(encap.learning)]);
    // Always set the port: the kernel defaults to 8472, which predates the IANA assignment.
    attrs.put(ifla_vxlan::PORT, &encap.port.unwrap_or_default().to_be_bytes());
}

fn put_geneve_attributes(attrs: &mut AttributeWriter, encap: &TunnelEncapParams) {
    attrs.put(ifla_geneve::ID, &encap.id.unwrap_or_default().to_ne_bytes());
    put_ip_attribute(attrs, ifla_geneve::REMOTE, ifla_geneve::REMOTE6, encap.remote);
    // A TTL of 0 means that the inner packet's TTL is inherited. Geneve's `TTL_INHERIT` attribute
    // needs a value, unlike VXLAN's.
    match encap.ttl {
        0 => attrs.put(ifla_geneve::TTL_INHERIT, &[1]),
        ttl => attrs.put(ifla_geneve::TTL, &[ttl]),
    }
    attrs.put(ifla_geneve::TOS, &[encap.tos]);
    attrs.put(ifla_geneve::PORT, &encap.port.unwrap_or_default().to_be_bytes());
}

/// Parses a link message. Returns `None` unless the link is a tunnel of a kind that netpipe knows.
pub(super) fn parse_tunnel_message(body: &[u8]) -> Option<KernelTunnel> {
    let link = link::parse_link_message(body)?;
    let info = find_attribute(body.get(IFINFOMSG_BYTES..)?, libc::IFLA_LINKINFO)?;
    let kind = find_attribute(info, libc::IFLA_INFO_KIND)?;
    let data = find_attribute(info, libc::IFLA_INFO_DATA).unwrap_or_default();

    let (encap, dev) = match strip_trailing_nul(kind) {
        // `TunnelKind::Gre` covers both IP versions. The tunnel's addresses tell which one is in
        // use.
        b"gre" | b"ip6gre" => parse_gre_attributes(TunnelKind::Gre, data),
        b"gretap" => parse_gre_attributes(TunnelKind::Gretap, data),
        b"ip6gretap" => parse_gre_attributes(TunnelKind::Ip6gretap, data),
        b"vxlan" => parse_vxlan_attributes(data),
        b"geneve" => parse_geneve_attributes(data),
        _ => return None,
    };

    // The interface index 0 means that the tunnel is not bound to a link.
    let dev = dev.filter(|index| *index != 0);
    let fragments = encap.kind.is_gre() && find_attribute(data, ifla_gre::IGNORE_DF) == Some(&[1]);
    Some(KernelTunnel { link, encap, dev, fragments })
}

pub const fn empty_encap_params(kind: TunnelKind) -> TunnelEncapParams {
    TunnelEncapParams {
        kind,
        local: None,
        remote: None,
        id: None,
        ttl: 0,
        tos: 0,
        port: None,
        learning: false,
    }
}

/// Parses a GRE link's settings, and the index of the link that it is bound to.
fn parse_gre_attributes(kind: TunnelKind, data: &[u8]) -> (TunnelEncapParams, Option<u32>) {
    let mut encap = empty_encap_params(kind);
    let mut dev = None;
    let mut has_key = false;
    let mut flow_info = None;
    let mut flags = 0;

    for (attribute_type, value) in AttributeReader(data) {
        match attribute_type {
            ifla_gre::LINK => dev = parse_u32(value),
            ifla_gre::LOCAL => encap.local = parse_nonzero_ip(value),
            ifla_gre::REMOTE => encap.remote = parse_nonzero_ip(value),
            ifla_gre::TTL => encap.ttl = parse_u8(value),
            ifla_gre::TOS => encap.tos = parse_u8(value),
            ifla_gre::IFLAGS => {
                has_key = parse_be16(value).is_some_and(|bits| bits & ifla_gre::GRE_KEY_FLAG != 0);
            }
            // The key and the flow information are in network byte order.
            ifla_gre::IKEY => encap.id = parse_u32(value).map(u32::from_be),
            ifla_gre::FLOWINFO => flow_info = parse_u32(value).map(u32::from_be),
            ifla_gre::FLAGS => flags = parse_u32(value).unwrap_or_default(),
            _ => {}
        }
    }

    // Only tunnels over IPv6 report flow information, which holds their traffic class.
    if let Some(flow_info) = flow_info {
        let inherits_class = flags & ifla_gre::IP6_TNL_F_USE_ORIG_TCLASS != 0;
        encap.tos =
            if inherits_class { TOS_INHERIT } else { (flow_info >> TRAFFIC_CLASS_SHIFT) as u8 };
    }
    // The kernel reports a key attribute even for a tunnel without a key, so the flag decides
    // whether there is one.
    if !has_key {
        encap.id = None;
    }
    (encap, dev)
}

/// Parses a VXLAN link's settings, and the index of the link that it is bound to.
fn parse_vxlan_attributes(data: &[u8]) -> (TunnelEncapParams, Option<u32>) {
    let mut encap = empty_encap_params(TunnelKind::Vxlan);
    let mut dev = None;
    for (kind, value) in AttributeReader(data) {
        match kind {
            ifla_vxlan::ID => encap.id = parse_u32(value),
            ifla_vxlan::GROUP | ifla_vxlan::GROUP6 => encap.remote = parse_nonzero_ip(value),
            ifla_vxlan::LOCAL | ifla_vxlan::LOCAL6 => encap.local = parse_nonzero_ip(value),
            ifla_vxlan::LINK => dev = parse_u32(value),
            ifla_vxlan::TTL => encap.ttl = parse_u8(value),
            ifla_vxlan::TOS => encap.tos = parse_u8(value),
            ifla_vxlan::LEARNING => encap.learning = parse_u8(value) != 0,
            ifla_vxlan::PORT => encap.port = parse_be16(value),
            _ => {}
        }
    }

    (encap, dev)
}

/// Parses a Geneve link's settings. The link index is always `None`, since Geneve has no such
/// binding.
fn parse_geneve_attributes(data: &[u8]) -> (TunnelEncapParams, Option<u32>) {
    let mut encap = empty_encap_params(TunnelKind::Geneve);
    for (kind, value) in AttributeReader(data) {
        match kind {
            ifla_geneve::ID => encap.id = parse_u32(value),
            ifla_geneve::REMOTE | ifla_geneve::REMOTE6 => encap.remote = parse_nonzero_ip(value),
            ifla_geneve::TTL => encap.ttl = parse_u8(value),
            ifla_geneve::TOS => encap.tos = parse_u8(value),
            ifla_geneve::PORT => encap.port = parse_be16(value),
            _ => {}
        }
    }

    (encap, None)
}

fn parse_u8(value: &[u8]) -> u8 {
    value.first().copied().unwrap_or_default()
}

fn parse_be16(value: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(value.try_into().ok()?))
}

/// Parses an IP address attribute. Returns `None` for the unspecified address.
pub(super) fn parse_nonzero_ip(value: &[u8]) -> Option<IpAddr> {
    attribute::parse_ip(value).filter(|ip| !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::{
        encode_info_data, parse_geneve_attributes, parse_gre_attributes, parse_vxlan_attributes,
    };
    use netpipe_spec::{TunnelEncapParams, TunnelKind};

    fn sample_encap(kind: TunnelKind, local: &str, remote: &str) -> TunnelEncapParams {
        let udp = !kind.is_gre();
        TunnelEncapParams {
            kind,
            local: local.parse().ok(),
            remote: remote.parse().ok(),
            id: Some(0x0001_0203),
            ttl: 64,
            tos: 0x10,
            port: udp.then_some(4789),
            learning: kind == TunnelKind::Vxlan,
        }
    }

    #[test]
    fn encoded_attributes_parse_to_the_same_settings() {
        for (local, remote) in [("10.0.0.1", "10.0.0.2"), ("fd00::1", "fd00::2")] {
            for kind in [TunnelKind::Gre, TunnelKind::Vxlan, TunnelKind::Geneve] {
                let encap = sample_encap(kind, local, remote).to_kernel_form();
                let written = encode_info_data(&encap, Some(7)).0;
                let (parsed, dev) = match kind {
                    TunnelKind::Vxlan => parse_vxlan_attributes(&written),
                    TunnelKind::Geneve => parse_geneve_attributes(&written),
                    kind => parse_gre_attributes(kind, &written),
                };
                assert_eq!(parsed, encap, "{kind} {local}");
                assert_eq!(dev, (kind != TunnelKind::Geneve).then_some(7));
            }
        }

        let mut inherits = sample_encap(TunnelKind::Gre, "fd00::1", "fd00::2");
        (inherits.tos, inherits.id) = (1, None);
        let (parsed, _) =
            parse_gre_attributes(TunnelKind::Gre, &encode_info_data(&inherits, None).0);
        assert_eq!(parsed, inherits);
    }

    #[test]
    fn truncated_attributes_never_panic() {
        let encoded =
            encode_info_data(&sample_encap(TunnelKind::Vxlan, "fd00::1", "fd00::2"), Some(7)).0;

        for end in 0..encoded.len() {
            let _ =
                (parse_vxlan_attributes(&encoded[..end]), parse_geneve_attributes(&encoded[..end]));
            let _ = parse_gre_attributes(TunnelKind::Gre, &encoded[..end]);
        }
    }
}
