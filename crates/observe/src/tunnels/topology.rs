//! The tunnels and containers of all hosts in the store, and where a broadcast gets among them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, TunnelKind, VlanId};

/// The VLAN of the frames that are in no other one.
pub const DEFAULT_VLAN: u16 = 1;

/// A host, its bridge, and a VLAN there.
pub type HostBridgeVlan<'a> = (&'a str, Option<&'a IfName>, u16);

pub fn attachment_host_bridge_vlan(record: &AttachmentRecord) -> HostBridgeVlan<'_> {
    let vlan = record.access_vlan().map_or(DEFAULT_VLAN, VlanId::get);
    (&record.owner.host, Some(&record.link), vlan)
}

pub struct TunnelEnd {
    pub record: TunnelRecord,
    /// On this host the kernel's, and elsewhere the recorded ones. With none, it may pass all frames as they are.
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
        self.vlans.iter().any(|it| !it.tagged.is_empty())
    }

    pub fn local_address(&self) -> Option<IpAddr> {
        self.record.encap.local
    }

    /// The settings in which both ends must agree.
    pub fn kind_key_and_port(&self) -> (TunnelKind, Option<u32>, Option<u16>) {
        let kept = self.record.encap.to_kernel_form();
        (kept.kind, kept.id, kept.port)
    }

    /// Whether it gets the packets to an address or group.
    pub fn receives_on(&self, ip: IpAddr) -> bool {
        self.local_address() == Some(ip)
            || ip.is_multicast() && self.record.encap.remote == Some(ip)
    }

    pub fn has_as_remote(&self, other: &Self) -> bool {
        self.record.remotes().any(|ip| other.receives_on(ip))
            && self.record.host != other.record.host
    }

    pub fn pairs_with(&self, other: &Self) -> bool {
        self.kind_key_and_port() == other.kind_key_and_port()
            && self.has_as_remote(other)
            && other.has_as_remote(self)
    }

    pub fn vlan_ids(&self) -> impl Iterator<Item = u16> {
        let all = self.vlans.iter();
        all.flat_map(|it| it.untagged.ids().chain(it.tagged.ids()).map(VlanId::get))
    }

    pub fn carries_vlan(&self, vlan: u16) -> bool {
        let both = self.vlans.as_ref().zip(VlanId::new(vlan));
        both.is_none_or(|(own, id)| own.contains(id))
    }

    /// Where the frames of a VLAN arrive at the other end, unless one of the two drops them.
    pub fn arrival_vlan_at<'a>(&self, other: &'a Self, vlan: u16) -> Option<HostBridgeVlan<'a>> {
        let id = VlanId::new(vlan).filter(|_| self.carries_vlan(vlan))?;
        let own = self.vlans.as_ref();
        let is_tagged = own.map_or(vlan != DEFAULT_VLAN, |it| it.tagged.contains(id));
        match &other.vlans {
            _ if is_tagged => other
                .carries_vlan(vlan)
                .then(|| other.host_bridge_vlan(vlan)),
            Some(theirs) => Some(other.host_bridge_vlan(theirs.pvid?.get())),
            None => Some(other.host_bridge_vlan(DEFAULT_VLAN)),
        }
    }
}

#[derive(Default)]
pub struct TunnelTopology {
    pub ends: Vec<TunnelEnd>,
    /// The attachments to bridges, except trunks.
    pub attachments: Vec<AttachmentRecord>,
}

impl TunnelTopology {
    pub fn attachments_in_vlan(&self, place: HostBridgeVlan<'_>) -> Vec<&AttachmentRecord> {
        Vec::from_iter(
            self.attachments
                .iter()
                .filter(|it| attachment_host_bridge_vlan(it) == place),
        )
    }

    /// The VLANs that have containers on a tunnel's bridge.
    pub fn used_vlans(&self, end: &TunnelEnd) -> BTreeSet<u16> {
        let all = self.attachments.iter().map(attachment_host_bridge_vlan);
        BTreeSet::from_iter(
            all.filter(|it| *it == end.host_bridge_vlan(it.2))
                .map(|it| it.2),
        )
    }

    /// The largest MTU of the containers whose frames a tunnel carries.
    pub fn max_container_mtu(&self, end: &TunnelEnd) -> Option<u32> {
        let vlans = self
            .used_vlans(end)
            .into_iter()
            .filter(|id| end.carries_vlan(*id));
        let all = vlans.flat_map(|id| self.attachments_in_vlan(end.host_bridge_vlan(id)));
        all.map(|it| it.mtu).max()
    }

    pub fn ends_at_address(&self, ip: IpAddr) -> impl Iterator<Item = &TunnelEnd> {
        self.ends.iter().filter(move |it| it.receives_on(ip))
    }

    /// The tunnel at an address that belongs best to `ours`, unless it is the other end of another one.
    pub fn find_remote_end(&self, ours: &TunnelEnd, remote: IpAddr) -> Option<&TunnelEnd> {
        let is_here = |it: &&TunnelEnd| it.record.host == ours.record.host;
        let is_free = |it: &TunnelEnd| {
            !self
                .ends
                .iter()
                .filter(is_here)
                .any(|own| own.pairs_with(it))
        };
        let has_name = |it: &TunnelEnd| it.record.name == ours.record.name;
        // Tunnels that have nothing in common may share a group.
        let is_meant = |it| is_free(it) && (!remote.is_multicast() || has_name(it));
        self.ends_at_address(remote)
            .filter(|it| !is_here(it))
            .filter(|&it| {
                it.kind_key_and_port() == ours.kind_key_and_port()
                    || it.has_as_remote(ours) && is_meant(it)
            })
            .max_by_key(|it| {
                let has_vlans = it.vlans == ours.vlans;
                (
                    ours.pairs_with(it),
                    it.has_as_remote(ours),
                    has_name(it),
                    has_vlans,
                )
            })
    }

    /// Where a broadcast arrives. That includes its start only if there is a cycle.
    pub fn simulate_broadcast<'a>(
        &'a self,
        start: HostBridgeVlan<'a>,
    ) -> BTreeSet<HostBridgeVlan<'a>> {
        let mut seen = BTreeSet::new();
        let mut left = vec![(start, None::<&TunnelRecord>)];
        while let Some((place, came)) = left.pop() {
            // A bridge sends nothing back by the same port, or from one isolated port to another.
            let is_barred = |it: &TunnelRecord| {
                came.is_some_and(|by| by.name == it.name || by.is_mesh() && it.is_mesh())
            };
            let outs = self
                .ends
                .iter()
                .filter(|it| it.host_bridge_vlan(place.2) == place);
            for out in outs.filter(|it| place.1.is_some() && !is_barred(&it.record)) {
                for far in self.ends.iter().filter(|far| out.pairs_with(far)) {
                    let next = out
                        .arrival_vlan_at(far, place.2)
                        .filter(|it| seen.insert((*it, &far.record.name)));
                    left.extend(next.map(|it| (it, Some(&far.record))));
                }
            }
        }
        seen.into_iter().map(|(place, _)| place).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
    use serde_json::json;

    /// Tunnels by their host, key and remote hosts.
    fn build_topology(all: &[(u8, u32, &[u8])]) -> TunnelTopology {
        let ip = |host: &u8| format!("192.0.2.{host}");
        let ends = all.iter().map(|(host, key, remotes)| {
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

    fn hosts_reached_by_broadcast(all: &[(u8, u32, &[u8])]) -> String {
        let site = build_topology(all);
        site.simulate_broadcast(site.ends[0].host_bridge_vlan(DEFAULT_VLAN))
            .iter()
            .map(|it| it.0)
            .collect()
    }

    #[test]
    fn a_hub_passes_broadcasts_on_and_a_member_of_a_mesh_does_not() {
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2]), (2, 7, &[1]), (2, 7, &[3]), (3, 7, &[2])]),
            "h2h3"
        );
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2]), (2, 7, &[1, 3]), (3, 7, &[2])]),
            "h2"
        );
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2, 3]), (2, 7, &[1, 3]), (3, 7, &[1, 2])]),
            "h2h3"
        );
        assert_eq!(
            hosts_reached_by_broadcast(&[(1, 7, &[2]), (2, 7, &[1]), (1, 8, &[2]), (2, 8, &[1])]),
            "h1h2"
        );
    }

    #[test]
    fn the_member_with_the_odd_key_is_told_to_change() {
        let site = build_topology(&[(1, 7, &[2, 3]), (2, 7, &[1, 3]), (3, 8, &[1, 2])]);
        let of = |nth: usize, to: u8| {
            site.find_config_mismatches(&site.ends[nth], [192, 0, 2, to].into())
        };
        assert!(of(0, 2).is_empty());
        for faults in [of(0, 3), of(2, 1)] {
            let hint = &faults[0].hint;
            assert!(
                hint.contains("on `h3`") && hint.contains("with key 7"),
                "{hint}"
            );
        }
    }
}
