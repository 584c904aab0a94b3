//! Builds the nftables table that keeps bridged VLANs out of the host's connection tracking.
//!
//! VLANs are meant to be separate networks, and two of them may well use the same addresses. But
//! br_netfilter passes untagged frames to the host's connection tracking and NAT, whatever their
//! VLAN. Fragments are then reassembled, and not fragmented again if they leave with a tag
//! (`br_nf_post_routing` in net/bridge/br_netfilter_hooks.c). So a large UDP packet from a
//! container in VLAN 10 would reach the trunk as one oversized frame.
//!
//! The table marks such frames as `notrack` before br_netfilter sees them. What is exempt depends
//! on the port where an untagged frame enters:
//! - `All`: every IP frame of the port.
//! - `Fragments`: only fragments. The host is in the port's VLAN, so a bridged packet may be the
//!   reply to a packet that the host has translated.
//!
//! Frames to the bridge's own MAC stay tracked. The table matches ports by name, because
//! `meta ibrpvid` needs `CONFIG_NFT_BRIDGE_META`.

use std::collections::BTreeSet;

use netpipe_lookup::vlan_bridges::{ConntrackExemptionScope, NOTRACK_TABLE, VlanFilteringBridge};
use netpipe_spec::Mac;
use netpipe_sys::firewall::NftExpr::{
    Accept, AnyHeaderBit, Frame, Header, In, Jump, NoTrack, ToMac, ToOwnMac,
};
use netpipe_sys::firewall::{
    IpFamily, NfHook, NftChain, NftDataType, NftExpr, NftFamily, NftSet, NftTable, NftValue,
    PacketSide, SetElement, SetKeyField,
};

/// The chain's priority: before br_netfilter (0), and after the bridge family's own connection
/// tracking (-200), which therefore keeps working.
const CHAIN_PRIORITY: i32 = -100;

const ETHERTYPE_OFFSET: u32 = 12;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];

/// The offset of the flags and the fragment offset in an IPv4 header (RFC 791 section 3.1).
const IPV4_FRAGMENT_FIELD: u32 = 6;
/// The bits of `IPV4_FRAGMENT_FIELD` that mark a fragment: "more fragments", or an offset.
const IPV4_FRAGMENT_BITS: u16 = 0x3fff;

/// The offset of the next header field in an IPv6 header (RFC 8200 section 3).
const IPV6_NEXT_HEADER: u32 = 6;
const IPPROTO_FRAGMENT: u8 = 44;

/// Builds the table that exempts the bridges' VLAN ports from connection tracking. Returns `None`
/// if no port needs it.
pub fn build_notrack_table(bridges: &[VlanFilteringBridge]) -> Option<NftTable> {
    let ExemptPorts { elements, host_macs } = collect_exempt_ports(bridges);
    if elements.is_empty() {
        return None;
    }

    let mut chains = Vec::new();
    let mut sets = Vec::new();
    for family in IpFamily::ALL {
        chains.push(build_family_chain(family, &host_macs));
        for exemption in [ConntrackExemptionScope::All, ConntrackExemptionScope::Fragments] {
            let name = bridge_ports_nft_set_name(exemption, family);
            sets.push(NftSet::new(name, &[NftDataType::Link], &[]));
        }
    }
    chains.push(build_base_chain(bridges));

    Some(NftTable {
        family: NftFamily::Bridge,
        sets,
        elements,
        ..NftTable::new(NOTRACK_TABLE, "bridged VLANs are not tracked".into(), chains)
    })
}

fn family_chain_name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "untagged4",
        IpFamily::V6 => "untagged6",
    }
}

fn bridge_ports_nft_set_name(exemption: ConntrackExemptionScope, family: IpFamily) -> &'static str {
    match (exemption, family) {
        (ConntrackExemptionScope::All, IpFamily::V4) => "ports4",
        (ConntrackExemptionScope::All, IpFamily::V6) => "ports6",
        (ConntrackExemptionScope::Fragments, IpFamily::V4) => "fragments4",
        (ConntrackExemptionScope::Fragments, IpFamily::V6) => "fragments6",
    }
}

struct ExemptPorts {
    /// Each port, in the set for its address family and kind of exemption.
    elements: BTreeSet<SetElement>,
    /// The host's MACs on the bridges where only fragments are exempt.
    host_macs: BTreeSet<Mac>,
}

fn collect_exempt_ports(bridges: &[VlanFilteringBridge]) -> ExemptPorts {
    let mut elements = BTreeSet::new();
    let mut host_macs = BTreeSet::new();
    for bridge in bridges {
        // `bridge.tracked` lists the IP families that the host's firewall needs tracked. Those get
        // no exemption.
        let untracked_families =
            IpFamily::ALL.into_iter().filter(|family| !bridge.tracked.contains(family));
        for family in untracked_families {
            for (port, exemption) in &bridge.ports {
                let set_name = bridge_ports_nft_set_name(*exemption, family);
                elements.insert(SetElement::new(set_name, &[NftValue::Link(port.clone())], &[]));
                if *exemption == ConntrackExemptionScope::Fragments {
                    host_macs.extend(bridge.host_macs.iter().copied());
                }
            }
        }
    }
    ExemptPorts { elements, host_macs }
}

/// Builds the chain that sends untagged IP frames to their family's chain. Frames to the host's own
/// MAC stay tracked. A VLAN-tagged frame has another EtherType, and so matches no jump.
fn build_base_chain(bridges: &[VlanFilteringBridge]) -> NftChain {
    let mut rules = vec![vec![ToOwnMac, Accept]];
    for family in IpFamily::ALL {
        let ether_type = match family {
            IpFamily::V4 => ETHERTYPE_IPV4,
            IpFamily::V6 => ETHERTYPE_IPV6,
        };
        let is_of_family = || Frame(ETHERTYPE_OFFSET, ether_type.into());
        let chain = family_chain_name(family);

        // On a GRE tunnel over IPv6, `ToOwnMac` matches every frame. So for such ports the jump
        // goes ahead of that rule.
        for port in bridges.iter().flat_map(|bridge| &bridge.gre6_ports) {
            let from_port = NftExpr::Link(PacketSide::Source, port.clone());
            rules.insert(0, vec![from_port, is_of_family(), Jump(chain)]);
        }
        rules.push(vec![is_of_family(), Jump(chain)]);
    }
    NftChain::new_filter_base_chain("prerouting", NfHook::Prerouting, CHAIN_PRIORITY, rules)
}

/// Builds the chain of one IP family. It exempts all frames of some ports, and of other ports only
/// the fragments that are not addressed to the host.
fn build_family_chain(family: IpFamily, host_macs: &BTreeSet<Mac>) -> NftChain {
    let is_from_port_with = |exemption| {
        let set_name = bridge_ports_nft_set_name(exemption, family);
        In(set_name.into(), vec![SetKeyField::Link(PacketSide::Source)])
    };
    let is_fragment = match family {
        IpFamily::V4 => AnyHeaderBit(IPV4_FRAGMENT_FIELD, IPV4_FRAGMENT_BITS),
        IpFamily::V6 => Header(IPV6_NEXT_HEADER, vec![IPPROTO_FRAGMENT]),
    };

    // Frames from a fully exempt port are untracked.
    let mut rules = vec![vec![is_from_port_with(ConntrackExemptionScope::All), NoTrack, Accept]];
    // On the other ports, frames to the host stay tracked. `host_macs` has the host's MACs that the
    // base chain's `ToOwnMac` does not cover.
    rules.extend(host_macs.iter().map(|mac| vec![ToMac(*mac), Accept]));
    rules.push(vec![is_fragment, is_from_port_with(ConntrackExemptionScope::Fragments), NoTrack]);
    NftChain::new_chain_without_hook(family_chain_name(family), rules)
}
