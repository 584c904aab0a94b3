//! Finds the bridge ports whose frames should bypass the host's connection tracking, because they
//! are in one of netpipe's VLANs.
//!
//! br_netfilter passes untagged frames to the host's connection tracking and NAT, whatever their
//! VLAN. Suppose a container on an access port in VLAN 10 sends a large UDP packet. Its fragments
//! are reassembled, and are not fragmented again if they leave the bridge with a tag, so the trunk
//! gets one oversized frame.
//!
//! An nftables table therefore exempts such ports from tracking (`notrack`), and this file decides
//! which ports it lists. A VLAN is *netpipe's* if a port that netpipe has created is in it, or if
//! netpipe owns the bridge. For a port whose untagged frames belong to such a VLAN:
//! - If the host itself is not in the VLAN, all frames are exempt.
//! - If the host is in it and some port carries it tagged, just fragments are exempt, because the
//!   host's NAT may need the rest tracked.
//! - If the host is in it and no port carries it tagged, nothing is exempt.
//!
//! Nor is anything exempt for an IP family in which the host's firewall needs tracking on that
//! bridge.

use std::collections::{BTreeMap, BTreeSet};

use crate::attach_point::is_mark_of_netpipe_created_bridge;
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::{Mac, OWNER_MARK_PREFIX, VlanId, VlanSet};
use netpipe_sys::bridge_vlan::{self, PortVlanMembership};
use netpipe_sys::firewall::{
    FirewallSimulator, IpFamily, NftExpr, NftFamily, NftReadScope, NftTableSnapshot,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

/// The nftables table that exempts VLAN ports from connection tracking.
pub const NOTRACK_TABLE: &str = "netpipe-vlans";

/// A snapshot of the host's VLAN-filtering bridges and of the current notrack table.
pub struct VlanBridgeNotrackSnapshot {
    pub links: Vec<Link>,
    pub bridges: Vec<VlanFilteringBridge>,
    /// The table as it is in the kernel now; `None` if it does not exist.
    pub table: Option<NftTableSnapshot>,
}

impl VlanBridgeNotrackSnapshot {
    pub fn read(host: &mut NetlinkSocket) -> Result<Self> {
        let table =
            NftTableSnapshot::read(NftFamily::Bridge, NOTRACK_TABLE, NftReadScope::ChainsAndSets)
                .or_fail_with(|| format!("cannot read the table `{NOTRACK_TABLE}`"))?;
        let links = link::list(host).or_fail_with(|| "cannot list the host's links".into())?;
        let bridges = read_bridges_and_notrack_ports(host, &links)?;
        Ok(Self { links, bridges, table })
    }
}

/// Returns the bridges that carry netpipe's VLANs, each with the ports that are exempt from
/// connection tracking and the IP families that have to stay tracked.
fn read_bridges_and_notrack_ports(
    host: &mut NetlinkSocket,
    links: &[Link],
) -> Result<Vec<VlanFilteringBridge>> {
    let filtering_bridges = Vec::from_iter(links.iter().filter(|link| link.vlan_filtering));
    if filtering_bridges.is_empty() {
        return Ok(Vec::new());
    }

    // The list has an entry for each bridge port, and one for each bridge itself.
    let memberships =
        bridge_vlan::list(host).or_fail_with(|| "cannot read the VLANs of bridges".into())?;
    let mut bridges =
        Vec::from_iter(filtering_bridges.into_iter().filter_map(|link| {
            VlanFilteringBridge::from_vlan_memberships(link, links, &memberships)
        }));

    // Exempting ports from tracking would break a firewall that relies on connection states for
    // this bridge's traffic.
    let mut firewall = FirewallSimulator::open()?;
    for bridge in bridges.iter_mut().filter(|bridge| !bridge.ports.is_empty()) {
        for family in IpFamily::ALL {
            if is_br_netfilter_on_for_vlans()
                || firewall.is_conntrack_needed_by_bridge_rules(&bridge.link.name, family)?
            {
                bridge.tracked.push(family);
            }
        }
    }
    Ok(bridges)
}

/// Which of a port's untagged frames are exempt from connection tracking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConntrackExemptionScope {
    All,
    /// Only fragments are exempt. The host is in this VLAN, so a bridged packet may be the reply to
    /// a packet that the host has translated.
    Fragments,
}

/// A VLAN-filtering bridge that belongs to netpipe, or that has a port which belongs to netpipe.
#[derive(Debug)]
pub struct VlanFilteringBridge {
    pub link: Link,
    /// The ports that are exempt from connection tracking, by name.
    pub ports: BTreeMap<String, ConntrackExemptionScope>,
    /// Whether one of netpipe's VLANs is untagged on one port of the bridge and tagged on some
    /// port.
    pub has_trunk: bool,
    /// The IP families that stay tracked, because the host's firewall needs connection tracking for
    /// them. `read_bridges_and_notrack_ports` fills this in.
    pub tracked: Vec<IpFamily>,
    /// The exempt ports that are GRE tunnels over IPv6. The nftables test for frames addressed to
    /// the host, [`NftExpr::ToOwnMac`], wrongly matches every frame on them (`__ip6_tnl_rcv` in
    /// net/ipv6/ip6_tunnel.c).
    pub gre6_ports: BTreeSet<String>,
    /// The host's MACs on the bridge that the rules must match explicitly, because
    /// [`NftExpr::ToOwnMac`] does not recognise frames to them as addressed to the host.
    pub host_macs: BTreeSet<Mac>,
}

/// The VLANs of one bridge, by who uses them.
#[derive(Default)]
struct BridgeVlanUsage {
    /// The VLANs that the bridge itself, and so the host, is in.
    host: VlanSet,
    /// The VLANs of netpipe's ports, or of all ports if netpipe owns the bridge.
    netpipe: VlanSet,
    /// The VLANs that some port sends with a tag.
    tagged: VlanSet,
}

impl BridgeVlanUsage {
    /// Sorts the VLANs of `bridge` by user. `members` are the bridge's ports, and the bridge
    /// itself.
    fn collect(bridge: &Link, links: &[Link], members: &[&PortVlanMembership]) -> Self {
        let has_netpipe_mark = |link: &&Link| {
            link.alias.as_ref().is_some_and(|alias| alias.starts_with(OWNER_MARK_PREFIX))
        };
        let netpipe_link_indexes =
            BTreeSet::from_iter(links.iter().filter(has_netpipe_mark).map(|link| link.index));
        let owns_bridge = bridge.alias.as_deref().is_some_and(is_mark_of_netpipe_created_bridge);

        let mut usage = Self::default();
        for member in members {
            if member.is_bridge_itself() {
                usage.host = member.vlans.all_vlans();
                continue;
            }
            usage.tagged.insert_all(&member.vlans.tagged);
            if owns_bridge || netpipe_link_indexes.contains(&member.index) {
                usage.netpipe.insert_all(&member.vlans.all_vlans());
            }
        }
        usage
    }

    /// Returns which frames are exempt on a port whose untagged frames belong to `vlan`, if any.
    fn choose_conntrack_exemption_for_vlan(&self, vlan: VlanId) -> Option<ConntrackExemptionScope> {
        if !self.host.contains(vlan) {
            return Some(ConntrackExemptionScope::All);
        }
        // The host is in this VLAN, so unfragmented frames stay tracked. Fragments need an
        // exemption only if some port sends them on with a tag.
        self.tagged.contains(vlan).then_some(ConntrackExemptionScope::Fragments)
    }
}

impl VlanFilteringBridge {
    /// Finds the ports of `bridge` that are exempt from connection tracking. Returns `None` if the
    /// bridge does not filter VLANs, or carries none of netpipe's VLANs.
    fn from_vlan_memberships(
        bridge: &Link,
        links: &[Link],
        members: &[PortVlanMembership],
    ) -> Option<Self> {
        let members = Vec::from_iter(members.iter().filter(|member| member.bridge == bridge.index));
        let usage = BridgeVlanUsage::collect(bridge, links, &members);
        if !bridge.vlan_filtering || usage.netpipe.is_empty() {
            return None;
        }

        // Exempt the ports in netpipe's VLANs from connection tracking, including other programs'
        // ports: a connection that is tracked in only one direction is invalid.
        let mut ports = BTreeMap::new();
        let mut has_trunk = false;
        for port in members {
            if port.is_bridge_itself() || !is_nft_safe_name(&port.name) {
                continue;
            }
            let Some(vlan) = port.vlans.pvid.filter(|id| usage.netpipe.contains(*id)) else {
                continue;
            };

            has_trunk |= usage.tagged.contains(vlan);
            if let Some(exemption) = usage.choose_conntrack_exemption_for_vlan(vlan) {
                ports.insert(port.name.clone(), exemption);
            }
        }

        let gre6_links = links.iter().filter(|link| {
            link.kind.as_deref() == Some("ip6gretap") && ports.contains_key(&link.name)
        });
        let gre6_ports = BTreeSet::from_iter(gre6_links.map(|link| link.name.clone()));
        let host_macs = list_macs_needing_explicit_nft_match(bridge, links, &gre6_ports);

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

/// Returns the MACs of the links that are stacked on the bridge. The bridge's own MAC is included only
/// if there are `gre6_ports`, because `NftExpr::ToOwnMac` covers it on other ports.
fn list_macs_needing_explicit_nft_match(
    bridge: &Link,
    links: &[Link],
    gre6_ports: &BTreeSet<String>,
) -> BTreeSet<Mac> {
    let mut macs = list_upper_macs(bridge, links);
    if let Some(bridge_mac) = bridge.mac {
        if gre6_ports.is_empty() {
            macs.remove(&bridge_mac);
        } else {
            macs.insert(bridge_mac);
        }
    }
    macs
}

/// Returns whether `nft` can read this interface name back from a saved ruleset.
fn is_nft_safe_name(name: &str) -> bool {
    !name.contains(['"', '*', '\\', char::REPLACEMENT_CHARACTER])
}

/// Returns the MACs of all links that are stacked on `lower`, directly or not.
fn list_upper_macs(lower: &Link, links: &[Link]) -> BTreeSet<Mac> {
    // For a stacked link, such as a VLAN link or a macvlan, `peer` is the index of the link
    // underneath. A `peer` in another namespace is skipped, because its index could equal that of
    // `lower` by chance.
    let uppers =
        links.iter().filter(|link| link.peer == Some(lower.index) && !link.peer_in_other_netns);
    uppers.flat_map(|upper| list_upper_macs(upper, links).into_iter().chain(upper.mac)).collect()
}

/// Returns whether br_netfilter also handles tagged frames. If so, the administrator wants VLAN
/// traffic to pass the host's firewall rules.
pub fn is_br_netfilter_on_for_vlans() -> bool {
    sysctl::get("net/bridge/bridge-nf-filter-vlan-tagged").is_some_and(|value| value != "0")
}

/// Returns whether the kernel supports `notrack` in the bridge family. The check takes about 15 ms.
pub fn is_bridge_notrack_supported() -> bool {
    NftFamily::Bridge.supports_exprs(&[NftExpr::NoTrack])
}

#[cfg(test)]
mod tests {
    use super::ConntrackExemptionScope::{All, Fragments};
    use super::*;
    use netpipe_spec::{PortVlans, VlanId};

    /// Returns the untracked ports of a foreign bridge with these members, named after their indices:
    ///
    /// - `p1`: the bridge itself, and so the host, in VLAN 1.
    /// - `p2`, `p3` and `p4`: foreign access ports in VLANs 1, 10 and 20.
    /// - `p5`: netpipe's tunnel, a trunk with the VLANs `trunk`.
    fn list_untracked(trunk: &str) -> Vec<(String, ConntrackExemptionScope)> {
        let bridge = Link { index: 1, vlan_filtering: true, ..Link::default() };
        let tunnel = Link { index: 5, alias: Some(OWNER_MARK_PREFIX.into()), ..Link::default() };
        let access = [1, 1, 10, 20].map(|id| PortVlans::for_access_port(VlanId::new(id).unwrap()));
        let trunk = PortVlans { tagged: trunk.parse().unwrap(), ..PortVlans::default() };
        let members = access.into_iter().chain([trunk]).zip(1..).map(|(vlans, index)| {
            PortVlanMembership { index, name: format!("p{index}"), bridge: 1, vlans }
        });

        let filtering_bridge = VlanFilteringBridge::from_vlan_memberships(
            &bridge,
            &[tunnel],
            &Vec::from_iter(members),
        );
        filtering_bridge.unwrap().ports.into_iter().collect()
    }

    #[test]
    fn only_netpipes_vlans_are_exempt_and_in_the_hosts_vlan_only_fragments() {
        assert_eq!(list_untracked("10"), [("p3".into(), All)]);
        assert_eq!(list_untracked("1,20"), [("p2".into(), Fragments), ("p4".into(), All)]);
    }
}
