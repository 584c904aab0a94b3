//! The table that keeps bridged VLANs out of the host's connection tracking.
//!
//! br_netfilter shows untagged frames to the host's connection tracking and NAT, whatever their VLAN. Fragments are
//! then reassembled, and not split again if they leave with a tag (`br_nf_post_routing` in
//! net/bridge/br_netfilter_hooks.c). The table names ports, because `meta ibrpvid` needs CONFIG_NFT_BRIDGE_META.

use std::collections::{BTreeMap, BTreeSet};

use crate::kind::bridge::is_ours;
use netpipe_spec::{MARK, Mac, VlanSet};
use netpipe_sys::bridge_vlan::Membership;
use netpipe_sys::firewall::Term::{
    Accept, AnyHeaderBit, Frame, Header, In, Jump, NoTrack, ToMac, ToOwnMac,
};
use netpipe_sys::firewall::{
    At, Element, End, Family, Field, Layer, NftChain, NftTable, Set, Term, Type, Value,
};
use netpipe_sys::link::Link;

pub const TABLE: &str = "netpipe-vlans";

/// Before br_netfilter (0). Behind the bridge family's own connection tracking (-200), which therefore keeps working.
const PRIORITY: i32 = -100;

/// Which of a port's untagged frames the host does not track.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UntrackedFrames {
    All,
    /// The host is in this VLAN, so a bridged packet may be the answer to one that it has translated.
    Fragments,
}

impl UntrackedFrames {
    fn name_set(self, family: Family) -> &'static str {
        match (self, family) {
            (Self::All, Family::V4) => "ports4",
            (Self::All, Family::V6) => "ports6",
            (Self::Fragments, Family::V4) => "fragments4",
            (Self::Fragments, Family::V6) => "fragments6",
        }
    }
}

/// A bridge that filters VLANs, and is netpipe's or has one of its ports.
#[derive(Debug)]
pub struct VlanBridge {
    pub link: Link,
    pub ports: BTreeMap<String, UntrackedFrames>,
    /// Whether the frames of any of these ports may leave with a tag.
    pub has_trunk: bool,
    /// The families in which the host's firewall needs the tracking, so that it stays.
    pub tracked: Vec<Family>,
    /// The ports of GRE over IPv6, where [`ToOwnMac`] matches every frame (`__ip6_tnl_rcv` in net/ipv6/ip6_tunnel.c).
    gre6_ports: BTreeSet<String>,
    /// The host's MACs on the bridge that [`ToOwnMac`] does not cover.
    host_macs: BTreeSet<Mac>,
}

impl VlanBridge {
    pub fn find(bridge: &Link, links: &[Link], members: &[Membership]) -> Option<Self> {
        let is_marked = |link: &&Link| link.alias.as_ref().is_some_and(|it| it.starts_with(MARK));
        let marked = BTreeSet::from_iter(links.iter().filter(is_marked).map(|link| link.index));
        let members = members.iter().filter(|it| it.bridge == bridge.index);

        let [mut of_host, mut of_netpipe, mut tagged] = <[VlanSet; 3]>::default();
        for member in members.clone() {
            if member.is_own() {
                of_host = member.vlans.all();
                continue;
            }
            tagged.insert_all(&member.vlans.tagged);
            if is_ours(bridge) || marked.contains(&member.index) {
                of_netpipe.insert_all(&member.vlans.all());
            }
        }
        if !bridge.vlan_filtering || of_netpipe.is_empty() {
            return None;
        }

        // Foreign ports in these VLANs count too: a connection that is tracked in only one direction is invalid.
        let mut ports = BTreeMap::new();
        let mut has_trunk = false;
        for port in members.filter(|it| !it.is_own() && is_loadable(&it.name)) {
            let Some(vlan) = port.vlans.pvid.filter(|id| of_netpipe.contains(*id)) else {
                continue;
            };
            has_trunk |= tagged.contains(vlan);
            if !of_host.contains(vlan) {
                ports.insert(port.name.clone(), UntrackedFrames::All);
            } else if tagged.contains(vlan) {
                ports.insert(port.name.clone(), UntrackedFrames::Fragments);
            }
        }

        let mut host_macs = list_upper_macs(bridge, links);
        host_macs.retain(|mac| Some(*mac) != bridge.mac);
        let gre6 = links
            .iter()
            .filter(|it| it.kind.as_deref() == Some("ip6gretap") && ports.contains_key(&it.name));
        let gre6_ports = BTreeSet::from_iter(gre6.map(|it| it.name.clone()));
        host_macs.extend(bridge.mac.filter(|_| !gre6_ports.is_empty()));
        Some(Self {
            link: bridge.clone(),
            ports,
            has_trunk,
            tracked: Vec::new(),
            gre6_ports,
            host_macs,
        })
    }
}

/// Whether nft can read this name back from a saved ruleset.
fn is_loadable(name: &str) -> bool {
    !name.contains(['"', '*', '\\', char::REPLACEMENT_CHARACTER])
}

fn list_upper_macs(lower: &Link, links: &[Link]) -> BTreeSet<Mac> {
    let uppers = links
        .iter()
        .filter(|it| it.peer == Some(lower.index) && !it.peer_elsewhere);
    uppers
        .flat_map(|upper| list_upper_macs(upper, links).into_iter().chain(upper.mac))
        .collect()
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
                    frames.name_set(family),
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
        let all = UntrackedFrames::All.name_set(family);
        let fragments = UntrackedFrames::Fragments.name_set(family);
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

#[cfg(test)]
mod tests {
    use super::UntrackedFrames::{All, Fragments};
    use super::*;
    use netpipe_spec::{PortVlans, VlanId};

    /// A foreign bridge with the host in VLAN 1, access ports in VLANs 1, 10 and 20, and a trunk of netpipe's.
    fn list_untracked(trunk: &str) -> Vec<(String, UntrackedFrames)> {
        let bridge = Link {
            index: 1,
            vlan_filtering: true,
            ..Link::default()
        };
        let tunnel = Link {
            index: 5,
            alias: Some(MARK.into()),
            ..Link::default()
        };
        let access = [1, 1, 10, 20].map(|id| PortVlans::access(VlanId::new(id).unwrap()));
        let trunk = PortVlans {
            tagged: trunk.parse().unwrap(),
            ..PortVlans::default()
        };
        let members = access
            .into_iter()
            .chain([trunk])
            .zip(1..)
            .map(|(vlans, index)| Membership {
                index,
                name: format!("p{index}"),
                bridge: 1,
                vlans,
            });

        let found = VlanBridge::find(&bridge, &[tunnel], &Vec::from_iter(members));
        found.unwrap().ports.into_iter().collect()
    }

    #[test]
    fn foreign_vlans_stay_tracked_and_so_do_the_hosts_but_for_fragments() {
        assert_eq!(list_untracked("10"), [("p3".into(), All)]);
        assert_eq!(
            list_untracked("1,20"),
            [("p2".into(), Fragments), ("p4".into(), All)]
        );
    }
}
