//! The objects that a command adds to the host, and arithmetic on lists of them. No I/O.

use netpipe_host::direct_route;
use netpipe_registry::hooks::HostObject;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{IfName, NetworkName, NetworkRequest, Topology, TunnelSpec};
use netpipe_tenants::users::SharedObject;

/// A command that adds something to the host.
#[derive(Clone)]
pub enum ObjectRequest {
    Network(NetworkName, Box<NetworkRequest>),
    Bridge(Box<BridgeItem>),
    Tunnel(Box<TunnelSpec>),
    DirectRoute(direct_route::Request),
    /// A tunnel's peer, a bridge's port, or a port's VLANs.
    Part(HostObject),
}

impl ObjectRequest {
    /// The command's subject, followed by the other objects that it needs.
    pub fn list_objects(&self) -> Vec<HostObject> {
        match self {
            Self::Network(name, _) => vec![HostObject::Network(name.clone())],
            Self::Bridge(item) => vec![HostObject::Bridge(item.name.clone())],
            Self::Tunnel(spec) => list_tunnel_objects(spec),
            Self::DirectRoute(request) => vec![HostObject::DirectRoute(request.subnet)],
            Self::Part(object) => vec![object.clone()],
        }
    }

    /// The NICs that the command makes ports of a bridge.
    pub(super) fn list_ports(&self) -> Vec<&IfName> {
        match self {
            Self::Bridge(item) => item.ports.iter().map(|port| &port.name).collect(),
            Self::Part(HostObject::Port { nic, .. }) => vec![nic],
            _ => Vec::new(),
        }
    }

    /// The peers, VLANs and ports in a topology file, with its tunnels.
    pub fn list_objects_of_file(topology: &Topology) -> Vec<HostObject> {
        let mut objects = Vec::from_iter(
            topology
                .tunnels
                .iter()
                .flat_map(|item| list_tunnel_objects(&item.spec)),
        );
        objects.extend(topology.vlans.iter().map(|item| HostObject::Vlans {
            bridge: item.bridge.clone(),
            port: item.port.clone(),
            ids: item.edits.added.all(),
        }));
        for item in &topology.bridges {
            objects.extend(item.ports.iter().map(|port| HostObject::Port {
                bridge: item.name.clone(),
                nic: port.name.clone(),
            }));
        }
        objects
    }
}

fn list_tunnel_objects(spec: &TunnelSpec) -> Vec<HostObject> {
    let mut objects = vec![HostObject::Tunnel(spec.name.clone())];
    objects.extend(spec.remotes().map(|address| HostObject::Peer {
        tunnel: spec.name.clone(),
        address,
    }));

    if let Some(bridge) = &spec.bridge {
        objects.push(HostObject::Bridge(bridge.clone()));
        if !spec.vlans.added.is_empty() {
            objects.push(HostObject::Vlans {
                bridge: bridge.clone(),
                port: spec.name.clone(),
                ids: spec.vlans.added.all(),
            });
        }
    }
    objects
}

/// None for an object whose own record does not list its users.
pub(super) fn to_shared(object: &HostObject) -> Option<SharedObject> {
    match object {
        HostObject::Network(name) => Some(SharedObject::Network(name.clone())),
        HostObject::Bridge(name) => Some(SharedObject::Bridge(name.clone())),
        HostObject::Tunnel(name) => Some(SharedObject::Tunnel(name.clone())),
        _ => None,
    }
}

/// An object is removed before those that it needs. A tunnel takes its peers and VLANs along.
pub(super) fn rank_removal(object: &HostObject) -> u8 {
    match object {
        HostObject::DirectRoute(_) => 0,
        HostObject::Tunnel(_) => 1,
        HostObject::Peer { .. } | HostObject::Vlans { .. } => 2,
        HostObject::Port { .. } => 3,
        HostObject::Network(_) => 4,
        HostObject::Bridge(_) => 5,
    }
}

pub(super) fn describe_object(object: &HostObject) -> String {
    match object {
        HostObject::DirectRoute(subnet) => format!("direct route {subnet}"),
        HostObject::Tunnel(name) => format!("tunnel {name}"),
        HostObject::Peer { tunnel, address } => format!("peer {address} of {tunnel}"),
        HostObject::Vlans { port, ids, .. } => format!("VLANs {ids} of {port}"),
        HostObject::Port { bridge, nic } => format!("port {nic} of {bridge}"),
        HostObject::Network(name) => format!("network {name}"),
        HostObject::Bridge(name) => format!("bridge {name}"),
    }
}

pub(super) fn subtract_objects(objects: &[HostObject], removed: &[HostObject]) -> Vec<HostObject> {
    let mut rest = objects.to_vec();
    rest.retain_mut(|object| {
        let HostObject::Vlans { bridge, port, ids } = object else {
            return !removed.contains(object);
        };
        for other in removed {
            if let HostObject::Vlans {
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

pub(super) fn intersect_objects(objects: &[HostObject], others: &[HostObject]) -> Vec<HostObject> {
    subtract_objects(objects, &subtract_objects(objects, others))
}

#[cfg(test)]
mod tests {
    use super::{HostObject, intersect_objects, subtract_objects};

    #[test]
    fn each_vlan_of_a_port_counts_by_itself() {
        let vlans = |port: &str, ids: &str| HostObject::Vlans {
            bridge: "br0".parse().unwrap(),
            port: port.parse().unwrap(),
            ids: ids.parse().unwrap(),
        };
        let tunnel = HostObject::Tunnel("wan".parse().unwrap());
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
