//! A model of the tunnels and bridges of all hosts, built from their records, and a simulation of
//! where a broadcast spreads in it.
//!
//! To diagnose a tunnel, `netpipe status` and `netpipe trace` need to know which containers should
//! be able to reach each other. The unit of the model is a segment, one VLAN of one bridge of a
//! host, such as VLAN 10 of `br0` on `h1`. Each container's interface, or attachment, is in one
//! segment. Each host has recorded its own end of a tunnel, and two ends that agree and send to
//! each other connect their segments.
//!
//! `simulate_broadcast` follows those connections as a frame would. If the frame reaches the
//! segment of `db`, then `db` should be reachable. If it comes back to where it started, the
//! tunnels form a loop.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, TunnelKind, VlanId};

/// The VLAN of frames that belong to no other VLAN.
pub const DEFAULT_VLAN: u16 = 1;

/// A segment: a host, one of its bridges, and a VLAN on that bridge. The bridge is `None` for a
/// tunnel whose record names no bridge.
pub type HostBridgeVlan<'a> = (&'a str, Option<&'a IfName>, u16);

pub fn attachment_host_bridge_vlan(record: &AttachmentRecord) -> HostBridgeVlan<'_> {
    let vlan = record.access_vlan().map_or(DEFAULT_VLAN, VlanId::get);
    (&record.owner.host, Some(&record.link), vlan)
}

/// One host's end of a tunnel.
pub struct TunnelEnd {
    pub record: TunnelRecord,
    /// The VLANs of the tunnel's bridge port. They are read from the kernel on this host, and from
    /// the record for other hosts. `None` means that the port may pass all frames unchanged.
    pub vlans: Option<PortVlans>,
}

impl TunnelEnd {
    pub fn host_bridge_vlan(&self, vlan: u16) -> HostBridgeVlan<'_> {
        (&self.record.host, self.record.bridge.as_ref(), vlan)
    }

    pub fn label(&self) -> String {
        format!("`{}` of host `{}`", self.record.name, self.record.host)
    }

    pub fn is_trunk(&self) -> bool {
        self.vlans.iter().any(|vlans| !vlans.tagged.is_empty())
    }

    pub fn local_address(&self) -> Option<IpAddr> {
        self.record.encap.local
    }

    /// Returns the settings on which both ends of a tunnel must agree.
    pub fn kind_key_and_port(&self) -> (TunnelKind, Option<u32>, Option<u16>) {
        let encap = self.record.encap.to_kernel_form();
        (encap.kind, encap.id, encap.port)
    }

    /// Returns whether this end receives packets sent to `ip`, a unicast address or a multicast
    /// group.
    pub fn receives_on(&self, ip: IpAddr) -> bool {
        let is_own_group = ip.is_multicast() && self.record.encap.remote == Some(ip);
        self.local_address() == Some(ip) || is_own_group
    }

    /// Returns whether `other` is on another host, and receives at one of this end's remote
    /// addresses.
    pub fn has_as_remote(&self, other: &Self) -> bool {
        self.record.remotes().any(|ip| other.receives_on(ip))
            && self.record.host != other.record.host
    }

    /// Returns whether the two ends form a tunnel: they agree on kind, key and port, and each sends
    /// to the other.
    pub fn pairs_with(&self, other: &Self) -> bool {
        self.kind_key_and_port() == other.kind_key_and_port()
            && self.has_as_remote(other)
            && other.has_as_remote(self)
    }

    pub fn vlan_ids(&self) -> impl Iterator<Item = u16> {
        self.vlans.iter().flat_map(|vlans| {
            vlans
                .untagged
                .ids()
                .chain(vlans.tagged.ids())
                .map(VlanId::get)
        })
    }

    /// Returns whether the tunnel's port passes frames of `vlan`. A port without VLAN settings
    /// passes all.
    pub fn carries_vlan(&self, vlan: u16) -> bool {
        match (&self.vlans, VlanId::new(vlan)) {
            (Some(vlans), Some(id)) => vlans.contains(id),
            _ => true,
        }
    }

    /// Returns the segment in which a VLAN's frames arrive at the tunnel end `other`, or `None` if
    /// either end drops the frames.
    pub fn arrival_vlan_at<'a>(&self, other: &'a Self, vlan: u16) -> Option<HostBridgeVlan<'a>> {
        let id = VlanId::new(vlan)?;
        if !self.carries_vlan(vlan) {
            return None;
        }

        // A port without VLAN settings passes frames as they are, so those of any VLAN but the
        // default one leave with their tag.
        let is_tagged = self
            .vlans
            .as_ref()
            .map_or(vlan != DEFAULT_VLAN, |vlans| vlans.tagged.contains(id));
        if is_tagged {
            return other
                .carries_vlan(vlan)
                .then(|| other.host_bridge_vlan(vlan));
        }

        // Untagged frames enter the other port's PVID.
        let arrival_vlan = match &other.vlans {
            Some(other_vlans) => other_vlans.pvid?.get(),
            None => DEFAULT_VLAN,
        };
        Some(other.host_bridge_vlan(arrival_vlan))
    }
}

/// How well a tunnel end matches a local end. The greatest value is the best, and earlier fields count
/// more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MatchQuality {
    is_paired: bool,
    sends_to_local_end: bool,
    has_same_name: bool,
    has_same_vlans: bool,
}

#[derive(Default)]
pub struct TunnelTopology {
    pub ends: Vec<TunnelEnd>,
    /// The attachments to bridges, except trunks.
    pub attachments: Vec<AttachmentRecord>,
}

impl TunnelTopology {
    pub fn attachments_in_vlan(&self, segment: HostBridgeVlan<'_>) -> Vec<&AttachmentRecord> {
        Vec::from_iter(
            self.attachments
                .iter()
                .filter(|record| attachment_host_bridge_vlan(record) == segment),
        )
    }

    /// Returns the VLANs that have containers on a tunnel's bridge.
    pub fn used_vlans(&self, end: &TunnelEnd) -> BTreeSet<u16> {
        let mut vlans = BTreeSet::new();
        for record in &self.attachments {
            let (host, bridge, vlan) = attachment_host_bridge_vlan(record);
            if host == end.record.host && bridge == end.record.bridge.as_ref() {
                vlans.insert(vlan);
            }
        }
        vlans
    }

    /// Returns the largest MTU of the containers whose frames a tunnel carries.
    pub fn max_container_mtu(&self, end: &TunnelEnd) -> Option<u32> {
        self.used_vlans(end)
            .into_iter()
            .filter(|id| end.carries_vlan(*id))
            .flat_map(|id| self.attachments_in_vlan(end.host_bridge_vlan(id)))
            .map(|record| record.mtu)
            .max()
    }

    pub fn ends_at_address(&self, ip: IpAddr) -> impl Iterator<Item = &TunnelEnd> {
        self.ends.iter().filter(move |end| end.receives_on(ip))
    }

    /// Finds the tunnel end at `remote` that best matches `local_end`. An end with a different
    /// kind, key or port counts only if it sends to `local_end`, and no other tunnel of the local
    /// host pairs with it.
    pub fn find_remote_end(&self, local_end: &TunnelEnd, remote: IpAddr) -> Option<&TunnelEnd> {
        self.ends_at_address(remote)
            .filter(|end| self.may_be_counterpart(local_end, end, remote))
            .max_by_key(|end| MatchQuality {
                is_paired: local_end.pairs_with(end),
                sends_to_local_end: end.has_as_remote(local_end),
                has_same_name: end.record.name == local_end.record.name,
                has_same_vlans: end.vlans == local_end.vlans,
            })
    }

    /// Returns whether `end`, which receives at `remote`, may be meant as the other end of `local_end`.
    fn may_be_counterpart(&self, local_end: &TunnelEnd, end: &TunnelEnd, remote: IpAddr) -> bool {
        let local_host = &local_end.record.host;
        if end.record.host == *local_host {
            return false;
        }
        if end.kind_key_and_port() == local_end.kind_key_and_port() {
            return true;
        }

        // The kind, key or port differs, which may be the user's mistake. With a multicast remote,
        // assume so only if the tunnels have the same name, because unrelated tunnels may share the
        // group.
        if remote.is_multicast() && end.record.name != local_end.record.name {
            return false;
        }
        let has_local_partner = self
            .ends
            .iter()
            .any(|other| other.record.host == *local_host && other.pairs_with(end));
        end.has_as_remote(local_end) && !has_local_partner
    }

    /// Returns the segments (VLANs of bridges) that a broadcast from `start` reaches through
    /// tunnels. The result includes `start` only if there is a loop.
    pub fn simulate_broadcast<'a>(
        &'a self,
        start: HostBridgeVlan<'a>,
    ) -> BTreeSet<HostBridgeVlan<'a>> {
        let mut seen = BTreeSet::new();
        let mut pending = vec![(start, None::<&TunnelRecord>)];
        while let Some((segment, ingress)) = pending.pop() {
            let (_, bridge, vlan) = segment;
            if bridge.is_none() {
                continue;
            }

            // A bridge never forwards a frame back out of its ingress port, or between two isolated
            // ports. The tunnel ports of a full mesh are isolated.
            let is_blocked = |record: &TunnelRecord| {
                let Some(ingress) = ingress else {
                    return false;
                };
                let are_both_isolated = ingress.is_mesh() && record.is_mesh();
                ingress.name == record.name || are_both_isolated
            };
            let egress_ends = self
                .ends
                .iter()
                .filter(|end| end.host_bridge_vlan(vlan) == segment && !is_blocked(&end.record));
            for egress in egress_ends {
                for remote_end in self.ends.iter().filter(|end| egress.pairs_with(end)) {
                    let Some(arrival) = egress.arrival_vlan_at(remote_end, vlan) else {
                        continue;
                    };
                    let is_new = seen.insert((arrival, &remote_end.record.name));
                    if is_new {
                        pending.push((arrival, Some(&remote_end.record)));
                    }
                }
            }
        }
        seen.into_iter().map(|(segment, _)| segment).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
    use serde_json::json;

    /// Builds a topology from tunnels given as (host, key, remote hosts).
    fn build_topology(tunnels: &[(u8, u32, &[u8])]) -> TunnelTopology {
        let ip = |host: &u8| format!("192.0.2.{host}");
        let ends = tunnels.iter().map(|(host, key, remotes)| {
            let record = json!({
                "version": 1, "host": format!("h{host}"), "name": format!("to{}-{key}", remotes[0]), "state": "active",
                "boot_id": "b", "store": "00112233", "kind": "gretap", "local": ip(host), "remote": ip(&remotes[0]),
                "peers": Vec::from_iter(remotes[1..].iter().map(ip)), "id": key, "ttl": 0, "tos": 0, "mtu": 1450,
                "bridge": "br0",
            });
            TunnelEnd { record: serde_json::from_value(record).unwrap(), vlans: None }
        });
        TunnelTopology {
            ends: ends.collect(),
            attachments: Vec::new(),
        }
    }

    /// Returns the concatenated names of the hosts that a broadcast from the first tunnel reaches.
    fn hosts_reached_by_broadcast(tunnels: &[(u8, u32, &[u8])]) -> String {
        let topology = build_topology(tunnels);
        topology
            .simulate_broadcast(topology.ends[0].host_bridge_vlan(DEFAULT_VLAN))
            .iter()
            .map(|&(host, ..)| host)
            .collect()
    }

    #[test]
    fn a_hub_passes_broadcasts_on_and_a_member_of_a_mesh_does_not() {
        // h2 is a hub with a separate tunnel to each of h1 and h3.
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2]), (2, 7, &[1]), (2, 7, &[3]), (3, 7, &[2])]),
            "h2h3"
        );
        // h2 has one mesh tunnel to both, and does not forward between its peers.
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2]), (2, 7, &[1, 3]), (3, 7, &[2])]),
            "h2"
        );
        // In a full mesh, h1 reaches both hosts directly.
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2, 3]), (2, 7, &[1, 3]), (3, 7, &[1, 2])]),
            "h2h3"
        );
        // Two parallel tunnels form a loop back to h1.
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2]), (2, 7, &[1]), (1, 8, &[2]), (2, 8, &[1])]),
            "h1h2"
        );
    }

    #[test]
    fn the_member_with_the_odd_key_is_told_to_change() {
        let topology = build_topology(&[(1, 7, &[2, 3]), (2, 7, &[1, 3]), (3, 8, &[1, 2])]);
        let faults_of = |index: usize, to: u8| {
            topology.find_config_mismatches(&topology.ends[index], [192, 0, 2, to].into())
        };
        assert!(faults_of(0, 2).is_empty());
        for faults in [faults_of(0, 3), faults_of(2, 1)] {
            let hint = &faults[0].hint;
            assert!(
                hint.contains("on `h3`") && hint.contains("with key 7"),
                "{hint}"
            );
        }
    }
}
