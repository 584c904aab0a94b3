//! The table that keeps bridged VLANs out of the host's connection tracking.
//!
//! br_netfilter shows untagged frames to the host's connection tracking and NAT, whatever their VLAN. Fragments are
//! then reassembled, and not split again if they leave with a tag (`br_nf_post_routing` in
//! net/bridge/br_netfilter_hooks.c). The table names ports, because `meta ibrpvid` needs CONFIG_NFT_BRIDGE_META.

use std::collections::BTreeSet;

use netpipe_resolve::vlan_bridges::{TABLE, UntrackedFrames, VlanBridge};
use netpipe_sys::firewall::Term::{
    Accept, AnyHeaderBit, Frame, Header, In, Jump, NoTrack, ToMac, ToOwnMac,
};
use netpipe_sys::firewall::{
    At, Element, End, Family, Field, Layer, NftChain, NftTable, Set, Term, Type, Value,
};

/// Before br_netfilter (0). Behind the bridge family's own connection tracking (-200), which therefore keeps working.
const PRIORITY: i32 = -100;

fn name_set(frames: UntrackedFrames, family: Family) -> &'static str {
    match (frames, family) {
        (UntrackedFrames::All, Family::V4) => "ports4",
        (UntrackedFrames::All, Family::V6) => "ports6",
        (UntrackedFrames::Fragments, Family::V4) => "fragments4",
        (UntrackedFrames::Fragments, Family::V6) => "fragments6",
    }
}

/// None if no port needs the table.
pub fn build_table(bridges: &[VlanBridge]) -> Option<NftTable> {
    let mut elements = BTreeSet::new();
    let mut host_macs = BTreeSet::new();
    for bridge in bridges {
        for family in Family::ALL
            .into_iter()
            .filter(|it| !bridge.tracked.contains(it))
        {
            for (port, frames) in &bridge.ports {
                elements.insert(Element::new(
                    name_set(*frames, family),
                    &[Value::Link(port.clone())],
                    &[],
                ));
                if *frames == UntrackedFrames::Fragments {
                    host_macs.extend(bridge.host_macs.iter().copied());
                }
            }
        }
    }
    if elements.is_empty() {
        return None;
    }

    let mut base = vec![vec![ToOwnMac, Accept]];
    let mut chains = Vec::new();
    let mut sets = Vec::new();
    // RFC 791 section 3.1, RFC 8200 section 4.5. A tagged frame has neither EtherType.
    for (family, chain, ether_type, is_fragment) in [
        (
            Family::V4,
            "untagged4",
            [0x08, 0x00],
            AnyHeaderBit(6, 0x3fff),
        ),
        (Family::V6, "untagged6", [0x86, 0xdd], Header(6, vec![44])),
    ] {
        let all = name_set(UntrackedFrames::All, family);
        let fragments = name_set(UntrackedFrames::Fragments, family);
        let port_in = |set: &str| In(set.into(), vec![Field::Link(End::Source)]);

        let mut rules = vec![vec![port_in(all), NoTrack, Accept]];
        rules.extend(host_macs.iter().map(|mac| vec![ToMac(*mac), Accept]));
        rules.push(vec![is_fragment, port_in(fragments), NoTrack]);

        for port in bridges.iter().flat_map(|it| &it.gre6_ports) {
            let from = Term::Link(End::Source, port.clone());
            base.insert(0, vec![from, Frame(12, ether_type.into()), Jump(chain)]);
        }
        base.push(vec![Frame(12, ether_type.into()), Jump(chain)]);
        chains.push(NftChain::branch(chain, rules));
        sets.extend([all, fragments].map(|name| Set::new(name, &[Type::Link], &[])));
    }
    chains.push(NftChain::base("prerouting", At::Prerouting, PRIORITY, base));

    Some(NftTable {
        layer: Layer::Bridge,
        sets,
        elements,
        ..NftTable::new(TABLE, "bridged VLANs are not tracked".into(), chains)
    })
}
