//! Builds the nftables table that keeps bridged VLANs out of the host's connection tracking.
//!
//! br_netfilter passes untagged frames to the host's connection tracking and NAT, whatever their
//! VLAN. Fragments are then reassembled, and not fragmented again if they leave with a tag
//! (`br_nf_post_routing` in net/bridge/br_netfilter_hooks.c). The table matches ports by name,
//! because `meta ibrpvid` needs `CONFIG_NFT_BRIDGE_META`.

use std::collections::BTreeSet;

use netpipe_lookup::vlan_bridges::{NOTRACK_TABLE, NotrackAllOrFragments, VlanFilteringBridge};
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

fn bridge_ports_nft_set_name(frames: NotrackAllOrFragments, family: IpFamily) -> &'static str {
    match (frames, family) {
        (NotrackAllOrFragments::All, IpFamily::V4) => "ports4",
        (NotrackAllOrFragments::All, IpFamily::V6) => "ports6",
        (NotrackAllOrFragments::Fragments, IpFamily::V4) => "fragments4",
        (NotrackAllOrFragments::Fragments, IpFamily::V6) => "fragments6",
    }
}

/// Returns the set elements for the ports to exempt, and the host's MACs on the bridges where only
/// fragments are exempt.
fn collect_exempt_ports(bridges: &[VlanFilteringBridge]) -> (BTreeSet<SetElement>, BTreeSet<Mac>) {
    let mut elements = BTreeSet::new();
    let mut host_macs = BTreeSet::new();
    for bridge in bridges {
        let untracked_families = IpFamily::ALL
            .into_iter()
            .filter(|family| !bridge.tracked.contains(family));
        for family in untracked_families {
            for (port, frames) in &bridge.ports {
                let set = bridge_ports_nft_set_name(*frames, family);
                elements.insert(SetElement::new(set, &[NftValue::Link(port.clone())], &[]));
                if *frames == NotrackAllOrFragments::Fragments {
                    host_macs.extend(bridge.host_macs.iter().copied());
                }
            }
        }
    }
    (elements, host_macs)
}

/// Builds the table that exempts the bridges' VLAN ports from connection tracking. Returns `None`
/// if no port needs it.
pub fn build_notrack_table(bridges: &[VlanFilteringBridge]) -> Option<NftTable> {
    let (elements, host_macs) = collect_exempt_ports(bridges);
    if elements.is_empty() {
        return None;
    }

    let mut base_rules = vec![vec![ToOwnMac, Accept]];
    let mut chains = Vec::new();
    let mut sets = Vec::new();
    // Detect fragments as in RFC 791 section 3.1 and RFC 8200 section 4.5. VLAN-tagged frames never
    // reach these tests, because they have neither the IPv4 nor the IPv6 EtherType.
    let is_ipv4_fragment = AnyHeaderBit(6, 0x3fff); // "More fragments", or an offset.
    let is_ipv6_fragment = Header(6, vec![44]); // The next header is a fragment header.
    for (family, chain, ether_type, is_fragment) in [
        (IpFamily::V4, "untagged4", [0x08, 0x00], is_ipv4_fragment),
        (IpFamily::V6, "untagged6", [0x86, 0xdd], is_ipv6_fragment),
    ] {
        let all_frames_set = bridge_ports_nft_set_name(NotrackAllOrFragments::All, family);
        let fragments_set = bridge_ports_nft_set_name(NotrackAllOrFragments::Fragments, family);
        let port_in = |set: &str| In(set.into(), vec![SetKeyField::Link(PacketSide::Source)]);

        let mut rules = vec![vec![port_in(all_frames_set), NoTrack, Accept]];
        rules.extend(host_macs.iter().map(|mac| vec![ToMac(*mac), Accept]));
        rules.push(vec![is_fragment, port_in(fragments_set), NoTrack]);

        // Jump to this IP family's chain by the EtherType at byte 12. For ports that are GRE
        // tunnels over IPv6, put the jump first, ahead of the rule for the host's own MAC.
        for port in bridges.iter().flat_map(|bridge| &bridge.gre6_ports) {
            let from_port = NftExpr::Link(PacketSide::Source, port.clone());
            base_rules.insert(
                0,
                vec![from_port, Frame(12, ether_type.into()), Jump(chain)],
            );
        }
        base_rules.push(vec![Frame(12, ether_type.into()), Jump(chain)]);
        chains.push(NftChain::new_regular(chain, rules));
        sets.extend(
            [all_frames_set, fragments_set]
                .map(|name| NftSet::new(name, &[NftDataType::Link], &[])),
        );
    }
    chains.push(NftChain::new_base(
        "prerouting",
        NfHook::Prerouting,
        CHAIN_PRIORITY,
        base_rules,
    ));

    Some(NftTable {
        family: NftFamily::Bridge,
        sets,
        elements,
        ..NftTable::new(
            NOTRACK_TABLE,
            "bridged VLANs are not tracked".into(),
            chains,
        )
    })
}
