//! The bridges that carry netpipe's VLANs, and the ports whose frames the host need not track.

use std::collections::{BTreeMap, BTreeSet};

use crate::attach_point::is_bridge_owner_mark;
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::{Mac, OWNER_MARK_PREFIX, VlanSet};
use netpipe_sys::bridge_vlan::{self, BridgePortWithVlans};
use netpipe_sys::firewall::{FirewallSimulator, IpFamily, NftExpr, NftFamily, NftTableSnapshot};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

/// The table that exempts those ports from connection tracking.
pub const NOTRACK_TABLE: &str = "netpipe-vlans";

/// Which of a port's untagged frames the host does not track.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotrackAllOrFragments {
    All,
    /// The host is in this VLAN, so a bridged packet may be the answer to one that it has translated.
    Fragments,
}

/// A bridge that filters VLANs, and is netpipe's or has one of its ports.
#[derive(Debug)]
pub struct VlanFilteringBridge {
    pub link: Link,
    pub ports: BTreeMap<String, NotrackAllOrFragments>,
    /// Whether the frames of any of these ports may leave with a tag.
    pub has_trunk: bool,
    /// The families in which the host's firewall needs the tracking, so that it stays.
    pub tracked: Vec<IpFamily>,
    /// The ports of GRE over IPv6, where [`NftExpr::ToOwnMac`] matches every frame (`__ip6_tnl_rcv` in
    /// net/ipv6/ip6_tunnel.c).
    pub gre6_ports: BTreeSet<String>,
    /// The host's MACs on the bridge that [`NftExpr::ToOwnMac`] does not cover.
    pub host_macs: BTreeSet<Mac>,
}

impl VlanFilteringBridge {
    fn from_vlan_memberships(
        bridge: &Link,
        links: &[Link],
        members: &[BridgePortWithVlans],
    ) -> Option<Self> {
        let is_marked = |link: &&Link| {
            link.alias
                .as_ref()
                .is_some_and(|it| it.starts_with(OWNER_MARK_PREFIX))
        };
        let marked = BTreeSet::from_iter(links.iter().filter(is_marked).map(|link| link.index));
        let members = members.iter().filter(|it| it.bridge == bridge.index);

        let [mut of_host, mut of_netpipe, mut tagged] = <[VlanSet; 3]>::default();
        for member in members.clone() {
            if member.is_bridge_itself() {
                of_host = member.vlans.all_vlans();
                continue;
            }
            tagged.insert_all(&member.vlans.tagged);
            if bridge.alias.as_deref().is_some_and(is_bridge_owner_mark)
                || marked.contains(&member.index)
            {
                of_netpipe.insert_all(&member.vlans.all_vlans());
            }
        }
        if !bridge.vlan_filtering || of_netpipe.is_empty() {
            return None;
        }

        // Foreign ports in these VLANs count too: a connection that is tracked in only one direction is invalid.
        let mut ports = BTreeMap::new();
        let mut has_trunk = false;
        for port in members.filter(|it| !it.is_bridge_itself() && is_nft_safe_name(&it.name)) {
            let Some(vlan) = port.vlans.pvid.filter(|id| of_netpipe.contains(*id)) else {
                continue;
            };
            has_trunk |= tagged.contains(vlan);
            if !of_host.contains(vlan) {
                ports.insert(port.name.clone(), NotrackAllOrFragments::All);
            } else if tagged.contains(vlan) {
                ports.insert(port.name.clone(), NotrackAllOrFragments::Fragments);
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
fn is_nft_safe_name(name: &str) -> bool {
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

/// Whether br_netfilter handles tagged frames too. The administrator then wants VLANs to pass the host's rules.
pub fn is_br_netfilter_on_for_vlans() -> bool {
    sysctl::get("net/bridge/bridge-nf-filter-vlan-tagged").is_some_and(|value| value != "0")
}

/// Whether the kernel can have the table. The answer takes some 15 ms.
pub fn is_bridge_notrack_supported() -> bool {
    NftFamily::Bridge.supports_exprs(&[NftExpr::NoTrack])
}

/// The host's bridges with VLANs, and the table as it is.
pub struct VlanBridgeNotrackSnapshot {
    pub links: Vec<Link>,
    pub bridges: Vec<VlanFilteringBridge>,
    pub table: Option<NftTableSnapshot>,
}

impl VlanBridgeNotrackSnapshot {
    pub fn read(host: &mut NetlinkSocket) -> Result<Self> {
        let table = NftTableSnapshot::read(NftFamily::Bridge, NOTRACK_TABLE, true)
            .or_fail_with(|| format!("cannot read the table `{NOTRACK_TABLE}`"))?;
        let links = link::list(host).or_fail_with(|| "cannot list the host's links".into())?;
        let bridges = read_bridges_and_notrack_ports(host, &links)?;
        Ok(Self {
            links,
            bridges,
            table,
        })
    }
}

fn read_bridges_and_notrack_ports(
    host: &mut NetlinkSocket,
    links: &[Link],
) -> Result<Vec<VlanFilteringBridge>> {
    let filtering = Vec::from_iter(links.iter().filter(|link| link.vlan_filtering));
    if filtering.is_empty() {
        return Ok(Vec::new());
    }
    let members =
        bridge_vlan::list(host).or_fail_with(|| "cannot read the VLANs of bridges".into())?;
    let mut bridges = Vec::from_iter(
        filtering
            .into_iter()
            .filter_map(|link| VlanFilteringBridge::from_vlan_memberships(link, links, &members)),
    );

    let mut probe = FirewallSimulator::open()?;
    for bridge in bridges.iter_mut().filter(|it| !it.ports.is_empty()) {
        for family in IpFamily::ALL {
            if is_br_netfilter_on_for_vlans()
                || probe.has_stateful_rules(&bridge.link.name, family)?
            {
                bridge.tracked.push(family);
            }
        }
    }
    Ok(bridges)
}

#[cfg(test)]
mod tests {
    use super::NotrackAllOrFragments::{All, Fragments};
    use super::*;
    use netpipe_spec::{PortVlans, VlanId};

    /// A foreign bridge with the host in VLAN 1, access ports in VLANs 1, 10 and 20, and a trunk of netpipe's.
    fn list_untracked(trunk: &str) -> Vec<(String, NotrackAllOrFragments)> {
        let bridge = Link {
            index: 1,
            vlan_filtering: true,
            ..Link::default()
        };
        let tunnel = Link {
            index: 5,
            alias: Some(OWNER_MARK_PREFIX.into()),
            ..Link::default()
        };
        let access = [1, 1, 10, 20].map(|id| PortVlans::for_access_port(VlanId::new(id).unwrap()));
        let trunk = PortVlans {
            tagged: trunk.parse().unwrap(),
            ..PortVlans::default()
        };
        let members = access
            .into_iter()
            .chain([trunk])
            .zip(1..)
            .map(|(vlans, index)| BridgePortWithVlans {
                index,
                name: format!("p{index}"),
                bridge: 1,
                vlans,
            });

        let found = VlanFilteringBridge::from_vlan_memberships(
            &bridge,
            &[tunnel],
            &Vec::from_iter(members),
        );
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
