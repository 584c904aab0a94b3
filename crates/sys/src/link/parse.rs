//! Parses a link from an rtnetlink message. The constants come from `linux/if_link.h`.
//!
//! The kernel describes an interface with a fixed header and a list of attributes, which is what
//! `ip -d link show` prints. One of these, `IFLA_LINKINFO`, nests two further lists. The first
//! depends on the link's kind, such as a bridge's options or a VLAN's id. The second depends on the
//! kind of the link's master, such as the state of a bridge port. Attribute numbers repeat between
//! kinds, so a list is read only once its kind is known.
//!
//! The message is parsed by hand because netpipe needs only a fifth of the attributes, and parsing
//! all of them takes longer than the kernel takes to write them.

use super::addr_gen::{AddrGenMode, IFLA_INET6_ADDR_GEN_MODE};
use super::{BridgeNfCallFlags, Link, MulticastSnooping};
use crate::netlink::attribute::{
    AttributeReader, find_attribute, parse_string_lossy, parse_u32, strip_trailing_nul,
};
use crate::procfile::escape_invalid_utf8;
use netpipe_spec::{BridgeOrPortFlag, Mac, NicSubinterfaceMode, VlanId, VlanProtocol};

/// The length of `struct ifinfomsg` (linux/rtnetlink.h), the header before a link message's
/// attributes.
pub(crate) const IFINFOMSG_BYTES: usize = 16;

/// The operational state of an interface that has not reported a state yet (linux/if.h).
const IF_OPER_UNKNOWN: u8 = 0;
const AF_INET6: u16 = libc::AF_INET6 as u16;
const IFLA_BR_STP_STATE: u16 = 5;
const IFLA_BR_VLAN_FILTERING: u16 = 7;
const IFLA_BR_VLAN_PROTOCOL: u16 = 8;
const IFLA_BR_MCAST_SNOOPING: u16 = 23;
const IFLA_BR_MCAST_QUERIER: u16 = 25;
const IFLA_BR_NF_CALL_IPTABLES: u16 = 36;
const IFLA_BR_NF_CALL_IP6TABLES: u16 = 37;
const IFLA_BR_VLAN_DEFAULT_PVID: u16 = 39;
const IFLA_BR_MULTI_BOOLOPT: u16 = 46;
const BR_BOOLOPT_MCAST_VLAN_SNOOPING: u32 = 1;
const IFLA_MACVLAN_MODE: u16 = 1;
const IFLA_MACVLAN_MACADDR: u16 = 4;
const IFLA_MACVLAN_MACADDR_DATA: u16 = 5;
const IFLA_IPVLAN_MODE: u16 = 1;
const IFLA_VLAN_ID: u16 = 1;
const IFLA_VLAN_PROTOCOL: u16 = 5;
const IFLA_BRPORT_STATE: u16 = 1;
const IFLA_BRPORT_MODE: u16 = 4;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const BRIDGE_LINK_KIND: &[u8] = b"bridge";

const IPVLAN_MODE_L2: u16 = 0;
const IPVLAN_MODE_L3: u16 = 1;
const IPVLAN_MODE_L3S: u16 = 2;
const MACVLAN_MODE_PRIVATE: u32 = 1;
const MACVLAN_MODE_VEPA: u32 = 2;
const MACVLAN_MODE_BRIDGE: u32 = 4;
const MACVLAN_MODE_PASSTHRU: u32 = 8;
const MACVLAN_MODE_SOURCE: u32 = 16;

/// Parses the body of a link message. Returns `None` if it is malformed.
pub(crate) fn parse_link_message(body: &[u8]) -> Option<Link> {
    // Read `ifi_type`, `ifi_index` and `ifi_flags` from `struct ifinfomsg`.
    let hardware = u16::from_ne_bytes([*body.get(2)?, *body.get(3)?]);
    let index = parse_u32(body.get(4..8)?)?;
    let flags = parse_u32(body.get(8..12)?)?;
    let has_flag = |flag: i32| flags & flag.cast_unsigned() != 0;

    let mut link = Link {
        index,
        hardware,
        up: has_flag(libc::IFF_UP),
        carrier: has_flag(libc::IFF_LOWER_UP),
        ..Link::default()
    };
    if has_flag(libc::IFF_PROMISC) {
        link.flags.push(BridgeOrPortFlag::Promiscuous);
    }

    let mut oper_state = IF_OPER_UNKNOWN;
    for (kind, value) in AttributeReader(body.get(IFINFOMSG_BYTES..)?) {
        match kind {
            libc::IFLA_IFNAME => link.name = escape_invalid_utf8(strip_trailing_nul(value)),
            libc::IFLA_PROP_LIST => link.altnames = parse_altnames(value),
            libc::IFLA_ADDRESS => link.mac = value.try_into().ok().map(Mac),
            libc::IFLA_MTU => link.mtu = parse_u32(value)?,
            libc::IFLA_MASTER => link.master = parse_u32(value),
            libc::IFLA_IFALIAS => link.alias = Some(parse_string_lossy(value)),
            // A tunnel that is not bound to a link reports index 0.
            libc::IFLA_LINK => link.peer = parse_u32(value).filter(|index| *index != 0),
            libc::IFLA_LINK_NETNSID => {
                link.peer_in_other_netns = true;
                link.peer_netns = value.try_into().ok().map(i32::from_ne_bytes);
            }
            libc::IFLA_OPERSTATE => oper_state = value.first().copied().unwrap_or_default(),
            libc::IFLA_QDISC => {
                link.has_qdisc = !matches!(strip_trailing_nul(value), b"noqueue" | b"noop");
            }
            libc::IFLA_GROUP => link.group = parse_u32(value)?,
            libc::IFLA_TXQLEN => link.tx_queue_len = parse_u32(value)?,
            libc::IFLA_LINKINFO => fill_from_linkinfo(&mut link, value),
            libc::IFLA_AF_SPEC => fill_ipv6_fields(&mut link, value),
            _ => {}
        }
    }

    // A veth whose operational state is still unknown does not count as running: it reports a state
    // shortly after creation (`rfc2863_policy` in net/core/link_watch.c). Some other link kinds
    // never report a state, so this check is only for veths.
    let is_unsettled_veth = oper_state == IF_OPER_UNKNOWN && link.kind.as_deref() == Some("veth");
    link.running = has_flag(libc::IFF_RUNNING) && !is_unsettled_veth;
    Some(link)
}

fn fill_ipv6_fields(link: &mut Link, families: &[u8]) {
    let Some(ipv6) = find_attribute(families, AF_INET6) else {
        return;
    };
    link.ipv6 = true;
    if let Some(&[mode]) = find_attribute(ipv6, IFLA_INET6_ADDR_GEN_MODE) {
        link.addr_gen_mode = AddrGenMode(mode);
    }
}

fn parse_altnames(properties: &[u8]) -> Vec<String> {
    AttributeReader(properties)
        .filter(|(kind, _)| *kind == libc::IFLA_ALT_IFNAME)
        .map(|(_, name)| escape_invalid_utf8(strip_trailing_nul(name)))
        .collect()
}

fn fill_from_linkinfo(link: &mut Link, info: &[u8]) {
    let kind = find_attribute(info, libc::IFLA_INFO_KIND).map(strip_trailing_nul);
    let data = AttributeReader(find_attribute(info, libc::IFLA_INFO_DATA).unwrap_or_default());
    link.kind = kind.map(parse_string_lossy);

    match kind {
        Some(BRIDGE_LINK_KIND) => fill_bridge_fields(link, data),
        Some(b"macvlan" | b"macvtap") => fill_macvlan_fields(link, data),
        Some(b"ipvlan" | b"ipvtap") => link.nic_mode = parse_ipvlan_mode(data),
        Some(b"vlan") => {
            let id = find_two_byte_attribute(data, IFLA_VLAN_ID).map(u16::from_ne_bytes);
            let protocol = parse_vlan_protocol(find_two_byte_attribute(data, IFLA_VLAN_PROTOCOL));
            link.vlan = id.and_then(VlanId::new).map(|id| (id, protocol));
        }
        _ => {}
    }

    let master_kind = find_attribute(info, libc::IFLA_INFO_SLAVE_KIND).map(strip_trailing_nul);
    if master_kind == Some(BRIDGE_LINK_KIND) {
        let port = find_attribute(info, libc::IFLA_INFO_SLAVE_DATA).unwrap_or_default();
        fill_bridge_port_fields(link, AttributeReader(port));
    }
}

fn fill_bridge_fields(link: &mut Link, attrs: AttributeReader<'_>) {
    let state = attrs.find(IFLA_BR_STP_STATE).and_then(parse_u32);
    link.stp = state.is_some_and(|state| state != 0);

    link.snooping = parse_snooping(attrs);
    link.nf_call = BridgeNfCallFlags {
        v4: is_u8_attribute_set_to_one(attrs, IFLA_BR_NF_CALL_IPTABLES),
        v6: is_u8_attribute_set_to_one(attrs, IFLA_BR_NF_CALL_IP6TABLES),
    };
    link.vlan_filtering = is_u8_attribute_set_to_one(attrs, IFLA_BR_VLAN_FILTERING);

    // A kernel without VLAN filtering omits the VLAN protocol and default PVID (`br_fill_info` in
    // net/bridge/br_netlink.c).
    let protocol = find_two_byte_attribute(attrs, IFLA_BR_VLAN_PROTOCOL);
    link.supports_vlan_filtering = protocol.is_some();
    link.vlan_protocol = parse_vlan_protocol(protocol);
    let pvid = find_two_byte_attribute(attrs, IFLA_BR_VLAN_DEFAULT_PVID).map(u16::from_ne_bytes);
    link.default_pvid = pvid.and_then(VlanId::new);
}

fn parse_snooping(attrs: AttributeReader<'_>) -> MulticastSnooping {
    if !is_u8_attribute_set_to_one(attrs, IFLA_BR_MCAST_SNOOPING) {
        return MulticastSnooping::Off;
    }

    // `struct br_boolopt_multi` starts with one bit for the value of each boolean option.
    let option_bits =
        attrs.find(IFLA_BR_MULTI_BOOLOPT).and_then(|value| parse_u32(value.get(..4)?)).unwrap_or(0);
    let per_vlan_bit = 1 << BR_BOOLOPT_MCAST_VLAN_SNOOPING;
    if option_bits & per_vlan_bit != 0 {
        MulticastSnooping::PerVlan
    } else if is_u8_attribute_set_to_one(attrs, IFLA_BR_MCAST_QUERIER) {
        MulticastSnooping::Querying
    } else {
        MulticastSnooping::Passive
    }
}

fn is_u8_attribute_set_to_one(attrs: AttributeReader<'_>, kind: u16) -> bool {
    attrs.find(kind) == Some(&[1])
}

fn fill_macvlan_fields(link: &mut Link, attrs: AttributeReader<'_>) {
    link.nic_mode = match attrs.find(IFLA_MACVLAN_MODE).and_then(parse_u32) {
        Some(MACVLAN_MODE_PRIVATE) => Some(NicSubinterfaceMode::Private),
        Some(MACVLAN_MODE_VEPA) => Some(NicSubinterfaceMode::Vepa),
        Some(MACVLAN_MODE_BRIDGE) => Some(NicSubinterfaceMode::Bridge),
        Some(MACVLAN_MODE_PASSTHRU) => Some(NicSubinterfaceMode::Passthru),
        Some(MACVLAN_MODE_SOURCE) => Some(NicSubinterfaceMode::Source),
        _ => None,
    };

    link.sources = attrs
        .find_nested(IFLA_MACVLAN_MACADDR_DATA)
        .into_iter()
        .flatten()
        .filter(|(kind, _)| *kind == IFLA_MACVLAN_MACADDR)
        .filter_map(|(_, mac)| mac.try_into().ok().map(Mac))
        .collect();
    link.sources.sort_unstable();
}

fn fill_bridge_port_fields(link: &mut Link, attrs: AttributeReader<'_>) {
    let state = attrs.find(IFLA_BRPORT_STATE);
    link.port_state = state.and_then(|state| state.first().copied());
    for (kind, value) in attrs {
        match (kind, value) {
            (IFLA_BRPORT_MODE, [1]) => link.flags.push(BridgeOrPortFlag::Hairpin),
            (IFLA_BRPORT_ISOLATED, [1]) => link.flags.push(BridgeOrPortFlag::Isolated),
            _ => {}
        }
    }
}

fn parse_ipvlan_mode(attrs: AttributeReader<'_>) -> Option<NicSubinterfaceMode> {
    match u16::from_ne_bytes(find_two_byte_attribute(attrs, IFLA_IPVLAN_MODE)?) {
        IPVLAN_MODE_L2 => Some(NicSubinterfaceMode::L2),
        IPVLAN_MODE_L3 => Some(NicSubinterfaceMode::L3),
        IPVLAN_MODE_L3S => Some(NicSubinterfaceMode::L3s),
        _ => None,
    }
}

fn find_two_byte_attribute(attrs: AttributeReader<'_>, kind: u16) -> Option<[u8; 2]> {
    attrs.find(kind)?.try_into().ok()
}

fn parse_vlan_protocol(value: Option<[u8; 2]>) -> VlanProtocol {
    value.map(u16::from_be_bytes).and_then(VlanProtocol::from_ethertype).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use libc::{
        IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_ALT_IFNAME, IFLA_IFALIAS, IFLA_IFNAME, IFLA_INFO_DATA,
        IFLA_INFO_KIND, IFLA_INFO_SLAVE_DATA, IFLA_INFO_SLAVE_KIND, IFLA_LINK, IFLA_LINK_NETNSID,
        IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU, IFLA_OPERSTATE, IFLA_PROP_LIST,
    };

    use super::{AF_INET6, IF_OPER_UNKNOWN, Link, parse_link_message};
    use crate::netlink::attribute::encode_attribute;

    // These repeat the parser's constants, so that the tests also check those.
    const BR_STP_STATE: u16 = 5;
    const BR_VLAN_FILTERING: u16 = 7;
    const BR_VLAN_PROTOCOL: u16 = 8;
    const BR_VLAN_DEFAULT_PVID: u16 = 39;
    const BRPORT_STATE: u16 = 1;

    const NESTED: u16 = 1 << 15;
    const IF_OPER_UP: u8 = 6;
    const UP_WITH_CARRIER: i32 = libc::IFF_UP | libc::IFF_LOWER_UP;

    /// Builds the message of an Ethernet link with index 7, which is up and has a carrier.
    fn build_link_message(parts: &[Vec<u8>]) -> Vec<u8> {
        let mut body = vec![0, 0, 1, 0];
        body.extend(7u32.to_ne_bytes());
        body.extend(UP_WITH_CARRIER.to_ne_bytes());
        body.extend([0; 4]);
        body.extend(parts.concat());
        body
    }

    #[test]
    fn a_bridge_is_read() {
        let stp = encode_attribute(BR_STP_STATE, &1u32.to_ne_bytes());
        let info = [
            encode_attribute(IFLA_INFO_KIND, b"bridge\0"),
            encode_attribute(IFLA_INFO_DATA | NESTED, &stp),
        ]
        .concat();

        let link = parse_link_message(&build_link_message(&[
            encode_attribute(IFLA_IFNAME, b"br0\0"),
            encode_attribute(99, b"what is not known"),
            encode_attribute(IFLA_MTU, &1400u32.to_ne_bytes()),
            encode_attribute(IFLA_ADDRESS, &[2, 0, 0, 0, 0, 1]),
            encode_attribute(IFLA_IFALIAS, b"a\xffb\0"),
            encode_attribute(IFLA_LINKINFO | NESTED, &info),
            encode_attribute(IFLA_AF_SPEC | NESTED, &encode_attribute(AF_INET6, &[])),
        ]));

        let expected = Link {
            index: 7,
            hardware: 1,
            name: "br0".into(),
            kind: Some("bridge".into()),
            mac: Some("02:00:00:00:00:01".parse().unwrap()),
            mtu: 1400,
            up: true,
            carrier: true,
            alias: Some("a\u{fffd}b".into()),
            stp: true,
            ipv6: true,
            ..Link::default()
        };
        assert_eq!(link, Some(expected));
    }

    #[test]
    fn a_bridge_that_tells_vlans_apart_is_read() {
        let data = [
            encode_attribute(BR_VLAN_FILTERING, &[1]),
            encode_attribute(BR_VLAN_PROTOCOL, &[0x88, 0xa8]),
            encode_attribute(BR_VLAN_DEFAULT_PVID, &7u16.to_ne_bytes()),
        ];
        let info = [
            encode_attribute(IFLA_INFO_KIND, b"bridge\0"),
            encode_attribute(IFLA_INFO_DATA, &data.concat()),
        ];

        let link = parse_link_message(&build_link_message(&[encode_attribute(
            IFLA_LINKINFO,
            &info.concat(),
        )]))
        .unwrap();

        assert!(link.vlan_filtering && link.supports_vlan_filtering);
        assert_eq!(link.vlan_protocol, netpipe_spec::VlanProtocol::Dot1ad);
        assert_eq!(link.default_pvid, netpipe_spec::VlanId::new(7));
    }

    #[test]
    fn alternative_names_are_read() {
        let names = [
            encode_attribute(IFLA_ALT_IFNAME, b"brlan\0"),
            encode_attribute(IFLA_ALT_IFNAME, b"uplink\0"),
        ];
        let link = parse_link_message(&build_link_message(&[
            encode_attribute(IFLA_IFNAME, b"br0\0"),
            encode_attribute(IFLA_PROP_LIST | NESTED, &names.concat()),
        ]));
        let link = link.unwrap();

        assert_eq!(link.name, "br0");
        assert_eq!(link.altnames, ["brlan", "uplink"]);
    }

    #[test]
    fn parent_index_zero_means_no_parent() {
        let link_with_parent = |index: u32| {
            parse_link_message(&build_link_message(&[encode_attribute(
                IFLA_LINK,
                &index.to_ne_bytes(),
            )]))
            .unwrap()
        };
        assert_eq!((link_with_parent(0).peer, link_with_parent(3).peer), (None, Some(3)));
    }

    #[test]
    fn a_veth_counts_as_running_only_with_a_known_state() {
        let info =
            |kind: &[u8]| encode_attribute(IFLA_LINKINFO, &encode_attribute(IFLA_INFO_KIND, kind));
        let is_running = |kind: &[u8], state: u8| {
            let mut body =
                build_link_message(&[info(kind), encode_attribute(IFLA_OPERSTATE, &[state])]);
            let flags = UP_WITH_CARRIER | libc::IFF_RUNNING;
            body[8..12].copy_from_slice(&flags.to_ne_bytes());
            parse_link_message(&body).unwrap().running
        };
        assert!(!is_running(b"veth\0", IF_OPER_UNKNOWN));
        assert!(is_running(b"veth\0", IF_OPER_UP));
        assert!(is_running(b"dummy\0", IF_OPER_UNKNOWN));
    }

    #[test]
    fn a_port_is_read() {
        let port = encode_attribute(BRPORT_STATE, &[3]);
        let info = [
            encode_attribute(IFLA_INFO_KIND, b"veth\0"),
            encode_attribute(IFLA_INFO_SLAVE_KIND, b"bridge\0"),
            encode_attribute(IFLA_INFO_SLAVE_DATA, &port),
        ];

        let link = parse_link_message(&build_link_message(&[
            encode_attribute(IFLA_MASTER, &9u32.to_ne_bytes()),
            encode_attribute(IFLA_LINK, &2u32.to_ne_bytes()),
            encode_attribute(IFLA_LINK_NETNSID, &0u32.to_ne_bytes()),
            encode_attribute(IFLA_LINKINFO, &info.concat()),
        ]))
        .unwrap();

        assert_eq!((link.master, link.peer), (Some(9), Some(2)));
        assert!(link.peer_in_other_netns && !link.stp && !link.ipv6);
        assert_eq!(link.port_state, Some(crate::link::BR_STATE_FORWARDING));
    }

    #[test]
    fn what_is_cut_off_never_panics() {
        let message = build_link_message(&[encode_attribute(
            IFLA_LINKINFO,
            &encode_attribute(IFLA_INFO_KIND, b"bridge\0"),
        )]);
        for end in 0..message.len() {
            let _ = parse_link_message(&message[..end]);
        }
    }
}
