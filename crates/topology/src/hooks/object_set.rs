//! The objects that a command adds to the host, and arithmetic on lists of them. No I/O.

use netpipe_host::direct_route;
use netpipe_registry::compose_hooks::HookHostObject;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{IfName, NetworkName, NetworkRequest, Topology, TunnelSpec};
use netpipe_tenants::object_claims::NetworkBridgeOrTunnel;

/// A command that adds something to the host.
#[derive(Clone)]
pub enum HostObjectRequest {
    Network(NetworkName, Box<NetworkRequest>),
    Bridge(Box<BridgeItem>),
    Tunnel(Box<TunnelSpec>),
    DirectRoute(direct_route::DirectRouteRequest),
    /// A tunnel's peer, a bridge's port, or a port's VLANs.
    Part(HookHostObject),
}

impl HostObjectRequest {
    /// The command's subject, followed by the other objects that it needs.
    pub fn list_objects(&self) -> Vec<HookHostObject> {
        match self {
            Self::Network(name, _) => vec![HookHostObject::Network(name.clone())],
            Self::Bridge(item) => vec![HookHostObject::Bridge(item.name.clone())],
            Self::Tunnel(spec) => list_tunnel_peers_bridge_and_vlans(spec),
            Self::DirectRoute(request) => vec![HookHostObject::DirectRoute(request.subnet)],
            Self::Part(object) => vec![object.clone()],
        }
    }

    /// The NICs that the command makes ports of a bridge.
    pub(super) fn list_bridge_ports(&self) -> Vec<&IfName> {
        match self {
            Self::Bridge(item) => item.ports.iter().map(|port| &port.name).collect(),
            Self::Part(HookHostObject::Port { nic, .. }) => vec![nic],
            _ => Vec::new(),
        }
    }

    /// The peers, VLANs and ports in a topology file, with its tunnels.
    pub fn list_objects_of_file(topology: &Topology) -> Vec<HookHostObject> {
        let mut objects = Vec::from_iter(
            topology
                .tunnels
                .iter()
                .flat_map(|item| list_tunnel_peers_bridge_and_vlans(&item.spec)),
        );
        objects.extend(topology.vlans.iter().map(|item| HookHostObject::Vlans {
            bridge: item.bridge.clone(),
            port: item.port.clone(),
            ids: item.edits.added.all_vlans(),
        }));
        for item in &topology.bridges {
            objects.extend(item.ports.iter().map(|port| HookHostObject::Port {
                bridge: item.name.clone(),
                nic: port.name.clone(),
            }));
        }
        objects
    }
}

fn list_tunnel_peers_bridge_and_vlans(spec: &TunnelSpec) -> Vec<HookHostObject> {
    let mut objects = vec![HookHostObject::Tunnel(spec.name.clone())];
    objects.extend(spec.remotes().map(|address| HookHostObject::Peer {
        tunnel: spec.name.clone(),
        address,
    }));

    if let Some(bridge) = &spec.bridge {
        objects.push(HookHostObject::Bridge(bridge.clone()));
        if !spec.vlans.added.is_empty() {
            objects.push(HookHostObject::Vlans {
                bridge: bridge.clone(),
                port: spec.name.clone(),
                ids: spec.vlans.added.all_vlans(),
            });
        }
    }
    objects
}

/// None for an object whose own record does not list its users.
pub(super) fn to_network_bridge_or_tunnel(
    object: &HookHostObject,
) -> Option<NetworkBridgeOrTunnel> {
    match object {
        HookHostObject::Network(name) => Some(NetworkBridgeOrTunnel::Network(name.clone())),
        HookHostObject::Bridge(name) => Some(NetworkBridgeOrTunnel::Bridge(name.clone())),
        HookHostObject::Tunnel(name) => Some(NetworkBridgeOrTunnel::Tunnel(name.clone())),
        _ => None,
    }
}

/// An object is removed before those that it needs. A tunnel takes its peers and VLANs along.
pub(super) fn removal_order_rank(object: &HookHostObject) -> u8 {
    match object {
        HookHostObject::DirectRoute(_) => 0,
        HookHostObject::Tunnel(_) => 1,
        HookHostObject::Peer { .. } | HookHostObject::Vlans { .. } => 2,
        HookHostObject::Port { .. } => 3,
        HookHostObject::Network(_) => 4,
        HookHostObject::Bridge(_) => 5,
    }
}

pub(super) fn describe_object(object: &HookHostObject) -> String {
    match object {
        HookHostObject::DirectRoute(subnet) => format!("direct route {subnet}"),
        HookHostObject::Tunnel(name) => format!("tunnel {name}"),
        HookHostObject::Peer { tunnel, address } => format!("peer {address} of {tunnel}"),
        HookHostObject::Vlans { port, ids, .. } => format!("VLANs {ids} of {port}"),
        HookHostObject::Port { bridge, nic } => format!("port {nic} of {bridge}"),
        HookHostObject::Network(name) => format!("network {name}"),
        HookHostObject::Bridge(name) => format!("bridge {name}"),
    }
}

pub(super) fn subtract_objects(
    objects: &[HookHostObject],
    removed: &[HookHostObject],
) -> Vec<HookHostObject> {
    let mut rest = objects.to_vec();
    rest.retain_mut(|object| {
        let HookHostObject::Vlans { bridge, port, ids } = object else {
            return !removed.contains(object);
        };
        for other in removed {
            if let HookHostObject::Vlans {
                bridge: other_bridge,
                port: other_port,
                ids: other_ids,
            } = other
                && other_bridge == bridge
                && other_port == port
            {
                ids.remove_all(other_ids);
            }
        }
        !ids.is_empty()
    });
    rest
}

pub(super) fn intersect_objects(
    objects: &[HookHostObject],
    others: &[HookHostObject],
) -> Vec<HookHostObject> {
    subtract_objects(objects, &subtract_objects(objects, others))
}

#[cfg(test)]
mod tests {
    use super::{HookHostObject, intersect_objects, subtract_objects};

    #[test]
    fn each_vlan_of_a_port_counts_by_itself() {
        let vlans = |port: &str, ids: &str| HookHostObject::Vlans {
            bridge: "br0".parse().unwrap(),
            port: port.parse().unwrap(),
            ids: ids.parse().unwrap(),
        };
        let tunnel = HookHostObject::Tunnel("wan".parse().unwrap());
        let own = [vlans("wan", "10-12"), tunnel.clone()];
        let others = [
            vlans("wan", "10"),
            vlans("eth1", "11"),
            vlans("wan", "12,20"),
            tunnel.clone(),
        ];

        assert_eq!(subtract_objects(&own, &others), [vlans("wan", "11")]);
        assert_eq!(
            intersect_objects(&own, &others),
            [vlans("wan", "10,12"), tunnel]
        );
        assert_eq!(subtract_objects(&own, &own), []);
    }
}
