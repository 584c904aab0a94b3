//! Lists the objects that a Compose project's hooks add to the host, and compares such lists.
//!
//! When the user deletes a hook, what it added should go, but not what another hook still needs. So
//! each command is broken down into *objects*: a tunnel yields itself, each of its peers, its
//! bridge and its VLANs. VLANs count one by one, and other objects whole. This file does no I/O.

use netpipe_host::direct_route;
use netpipe_registry::compose_hooks::HookHostObjectId;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{IfName, NetworkName, NetworkRequest, Topology, TunnelSpec};
use netpipe_tenants::object_claims::SharedObjectName;

/// A hook's command that adds an object to the host.
#[derive(Clone)]
pub enum HostObjectRequest {
    Network(NetworkName, Box<NetworkRequest>),
    Bridge(Box<BridgeItem>),
    Tunnel(Box<TunnelSpec>),
    DirectRoute(direct_route::DirectRouteRequest),
    /// A part of another object: a tunnel's peer, a bridge's port, or a port's VLANs. The ID is a
    /// `Peer`, a `Port` or a `Vlans`.
    Part(HookHostObjectId),
}

impl HostObjectRequest {
    /// Returns the command's main object, followed by the other objects that the command needs.
    pub fn list_objects(&self) -> Vec<HookHostObjectId> {
        match self {
            Self::Network(name, _) => vec![HookHostObjectId::Network(name.clone())],
            Self::Bridge(item) => vec![HookHostObjectId::Bridge(item.name.clone())],
            Self::Tunnel(spec) => list_objects_of_tunnel(spec),
            Self::DirectRoute(request) => vec![HookHostObjectId::DirectRoute(request.subnet)],
            Self::Part(object) => vec![object.clone()],
        }
    }

    pub(super) fn list_bridge_ports(&self) -> Vec<&IfName> {
        match self {
            Self::Bridge(item) => item.ports.iter().map(|port| &port.name).collect(),
            Self::Part(HookHostObjectId::Port { nic, .. }) => vec![nic],
            _ => Vec::new(),
        }
    }

    /// Returns the tunnels of a topology file with their peers and bridges, and the file's VLANs
    /// and bridge ports.
    pub fn list_objects_of_file(topology: &Topology) -> Vec<HookHostObjectId> {
        let mut objects = Vec::from_iter(
            topology.tunnels.iter().flat_map(|item| list_objects_of_tunnel(&item.spec)),
        );

        objects.extend(topology.vlans.iter().map(|item| HookHostObjectId::Vlans {
            bridge: item.bridge.clone(),
            port: item.port.clone(),
            ids: item.edits.added.all_vlans(),
        }));

        for item in &topology.bridges {
            objects.extend(item.ports.iter().map(|port| HookHostObjectId::Port {
                bridge: item.name.clone(),
                nic: port.name.clone(),
            }));
        }
        objects
    }
}

/// Returns the tunnel itself, followed by its peers, its bridge and its VLANs.
fn list_objects_of_tunnel(spec: &TunnelSpec) -> Vec<HookHostObjectId> {
    let mut objects = vec![HookHostObjectId::Tunnel(spec.name.clone())];
    objects.extend(
        spec.remotes().map(|address| HookHostObjectId::Peer { tunnel: spec.name.clone(), address }),
    );

    if let Some(bridge) = &spec.bridge {
        objects.push(HookHostObjectId::Bridge(bridge.clone()));
        if !spec.vlans.added.is_empty() {
            objects.push(HookHostObjectId::Vlans {
                bridge: bridge.clone(),
                port: spec.name.clone(),
                ids: spec.vlans.added.all_vlans(),
            });
        }
    }
    objects
}

/// Converts the ID of a network, bridge or tunnel into the name type that `object_claims` uses to
/// record an object's users. Returns `None` for other objects, whose records do not list their
/// users.
pub(super) fn to_network_bridge_or_tunnel(object: &HookHostObjectId) -> Option<SharedObjectName> {
    match object {
        HookHostObjectId::Network(name) => Some(SharedObjectName::Network(name.clone())),
        HookHostObjectId::Bridge(name) => Some(SharedObjectName::Bridge(name.clone())),
        HookHostObjectId::Tunnel(name) => Some(SharedObjectName::Tunnel(name.clone())),
        _ => None,
    }
}

/// Returns an object's position in the removal order. An object is removed before the objects that
/// it depends on. Removing a tunnel also removes its peers and VLANs.
pub(super) fn removal_order_rank(object: &HookHostObjectId) -> u8 {
    match object {
        HookHostObjectId::DirectRoute(_) => 0,
        HookHostObjectId::Tunnel(_) => 1,
        HookHostObjectId::Peer { .. } | HookHostObjectId::Vlans { .. } => 2,
        HookHostObjectId::Port { .. } => 3,
        HookHostObjectId::Network(_) => 4,
        HookHostObjectId::Bridge(_) => 5,
    }
}

pub(super) fn subtract_objects(
    objects: &[HookHostObjectId],
    removed: &[HookHostObjectId],
) -> Vec<HookHostObjectId> {
    objects.iter().filter_map(|object| object_minus_removed_parts(object, removed)).collect()
}

/// Returns what remains of `object` without `removed`. A set of VLANs may remain in part, while any
/// other object remains whole or not at all.
fn object_minus_removed_parts(
    object: &HookHostObjectId,
    removed: &[HookHostObjectId],
) -> Option<HookHostObjectId> {
    let HookHostObjectId::Vlans { bridge, port, ids } = object else {
        return (!removed.contains(object)).then(|| object.clone());
    };

    let mut remaining_ids = ids.clone();
    for other in removed {
        if let HookHostObjectId::Vlans { bridge: other_bridge, port: other_port, ids: other_ids } =
            other
            && other_bridge == bridge
            && other_port == port
        {
            remaining_ids.remove_all(other_ids);
        }
    }
    if remaining_ids.is_empty() {
        return None;
    }

    Some(HookHostObjectId::Vlans { bridge: bridge.clone(), port: port.clone(), ids: remaining_ids })
}

/// Returns the parts of `objects` that are also in `others`.
pub(super) fn intersect_objects(
    objects: &[HookHostObjectId],
    others: &[HookHostObjectId],
) -> Vec<HookHostObjectId> {
    // Subtracting twice also handles sets of VLANs that overlap only in part.
    let only_in_objects = subtract_objects(objects, others);
    subtract_objects(objects, &only_in_objects)
}

#[cfg(test)]
mod tests {
    use super::{HookHostObjectId, intersect_objects, subtract_objects};

    #[test]
    fn each_vlan_of_a_port_counts_by_itself() {
        let vlans = |port: &str, ids: &str| HookHostObjectId::Vlans {
            bridge: "br0".parse().unwrap(),
            port: port.parse().unwrap(),
            ids: ids.parse().unwrap(),
        };
        let tunnel = HookHostObjectId::Tunnel("wan".parse().unwrap());
        let objects = [vlans("wan", "10-12"), tunnel.clone()];
        let others =
            [vlans("wan", "10"), vlans("eth1", "11"), vlans("wan", "12,20"), tunnel.clone()];

        assert_eq!(subtract_objects(&objects, &others), [vlans("wan", "11")]);
        assert_eq!(intersect_objects(&objects, &others), [vlans("wan", "10,12"), tunnel]);
        assert_eq!(subtract_objects(&objects, &objects), []);
    }
}
