//! One host's end of a tunnel: which ends belong together, and in which VLAN a frame arrives.

use std::net::IpAddr;

use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, PortVlans, TunnelKind, VlanId};

/// The VLAN of frames that belong to no other VLAN.
pub const DEFAULT_VLAN: u16 = 1;

/// A segment: a host, one of its bridges, and a VLAN on that bridge. The bridge is `None` for a
/// tunnel whose record names no bridge.
pub type HostBridgeVlan<'a> = (&'a str, Option<&'a IfName>, u16);

#[derive(Clone)]
pub struct TunnelEnd {
    pub record: TunnelRecord,
    /// The VLANs of the tunnel's bridge port. `None` if it may pass all frames unchanged.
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
        self.vlans
            .iter()
            .flat_map(|vlans| vlans.untagged.ids().chain(vlans.tagged.ids()).map(VlanId::get))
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
        let is_tagged =
            self.vlans.as_ref().map_or(vlan != DEFAULT_VLAN, |vlans| vlans.tagged.contains(id));
        if is_tagged {
            return other.carries_vlan(vlan).then(|| other.host_bridge_vlan(vlan));
        }

        // Untagged frames enter the other port's PVID.
        let arrival_vlan = match &other.vlans {
            Some(other_vlans) => other_vlans.pvid?.get(),
            None => DEFAULT_VLAN,
        };
        Some(other.host_bridge_vlan(arrival_vlan))
    }
}
