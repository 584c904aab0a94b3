//! A model of the tunnels and bridges of all hosts, built from their records, and a simulation of
//! where a broadcast spreads in it.
//!
//! The unit of the model is a segment, one VLAN of one bridge of a host. Two tunnel ends that agree
//! and send to each other connect their segments.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

pub use netpipe_plan::tunnel_end::{DEFAULT_VLAN, HostBridgeVlan, TunnelEnd};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, VlanId, VlanSet};

pub fn attachment_host_bridge_vlan(record: &AttachmentRecord) -> HostBridgeVlan<'_> {
    let vlan = record.access_vlan().map_or(DEFAULT_VLAN, VlanId::get);
    (&record.owner.host, Some(&record.link), vlan)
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
    /// The VLANs in use on this host's bridges that the fabric carries, or a port that is no tunnel.
    pub vlans_with_other_path: BTreeMap<IfName, VlanSet>,
}

impl TunnelTopology {
    pub fn attachments_in_vlan(&self, segment: HostBridgeVlan<'_>) -> Vec<&AttachmentRecord> {
        Vec::from_iter(
            self.attachments.iter().filter(|record| attachment_host_bridge_vlan(record) == segment),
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
            .filter(|end| self.may_be_other_tunnel_end(local_end, end, remote))
            .max_by_key(|end| MatchQuality {
                is_paired: local_end.pairs_with(end),
                sends_to_local_end: end.has_as_remote(local_end),
                has_same_name: end.record.name == local_end.record.name,
                has_same_vlans: end.vlans == local_end.vlans,
            })
    }

    /// Returns whether `end`, which receives at `remote`, may be meant as the other end of `local_end`.
    fn may_be_other_tunnel_end(
        &self,
        local_end: &TunnelEnd,
        end: &TunnelEnd,
        remote: IpAddr,
    ) -> bool {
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
        let has_local_partner =
            self.ends.iter().any(|other| other.record.host == *local_host && other.pairs_with(end));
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
                let are_both_isolated = ingress.has_bridge_port_per_remote_host()
                    && record.has_bridge_port_per_remote_host();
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
        TunnelTopology { ends: ends.collect(), ..TunnelTopology::default() }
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
            assert!(hint.contains("on `h3`") && hint.contains("with key 7"), "{hint}");
        }
    }
}
