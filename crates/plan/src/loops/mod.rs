//! Decides from the records of all hosts whether a VLAN has a second path between hosts, in which
//! broadcasts would circle forever. It follows a broadcast through tunnels and the fabric, so it
//! also knows of hosts that are off. Where a cable leads, no record says; only a probe finds out.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use crate::tunnel_end::TunnelEnd;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, PortVlans, VlanId};

#[cfg(test)]
mod properties;

/// All that carries frames between the hosts' bridges, as recorded.
#[derive(Clone, Default)]
pub struct RecordedLayer2Topology {
    /// The tunnels that have a bridge, by host and name.
    tunnels: BTreeMap<(String, IfName), TunnelEnd>,
    /// The fabric's hosts. One behind NAT has no address, because that is its router's.
    pub fabric_hosts: BTreeMap<String, Option<IpAddr>>,
    /// The networks whose VLAN the fabric carries.
    pub fabric_vlans: BTreeMap<NetworkName, (IfName, VlanId)>,
    /// The hosts' bridges that run STP, which breaks a loop of tunnels. Beside the fabric it would
    /// block a gateway or a whole trunk, so it excuses nothing there.
    pub stp_bridges: BTreeSet<(String, IfName)>,
}

/// Two ports of one bridge that lead to each other in `vlan`.
#[derive(Debug)]
pub struct Loop<'a> {
    pub bridge: &'a IfName,
    pub vlan: VlanId,
    /// The tunnel by which a broadcast returns.
    pub tunnel: &'a TunnelRecord,
    /// The path by which it has left.
    pub other: Path<'a>,
}

/// A bridge's way to other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Path<'a> {
    Tunnel(&'a IfName),
    Fabric(&'a NetworkName),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tunnel(name) => write!(f, "the tunnel `{name}`"),
            Self::Fabric(network) => write!(f, "the fabric (network `{network}`)"),
        }
    }
}

impl fmt::Display for Loop<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.vlan != VlanId::DEFAULT {
            write!(f, "VLAN {} of ", self.vlan)?;
        }
        write!(
            f,
            "`{}` on host `{}` has two paths to other hosts, {} and {}",
            self.bridge,
            self.tunnel.host,
            Path::Tunnel(&self.tunnel.name),
            self.other
        )
    }
}

/// Returns the bridge and VLAN of a network that the fabric carries.
pub fn fabric_vlan_of(spec: &NetworkSpec) -> Option<(IfName, VlanId)> {
    let place = spec.bridge.clone().zip(spec.vlan);
    place.filter(|_| spec.is_carried_by_fabric())
}

/// Returns whether two records of one tunnel agree in all that decides where its frames go.
pub fn tunnel_records_forward_alike(a: &TunnelRecord, b: &TunnelRecord) -> bool {
    (&a.bridge, a.ovs, a.vlan, &a.vlans) == (&b.bridge, b.ovs, b.vlan, &b.vlans)
        && (&a.encap, &a.peers) == (&b.encap, &b.peers)
}

impl RecordedLayer2Topology {
    pub fn set_tunnel(&mut self, record: TunnelRecord) {
        let key = (record.host.clone(), record.name.clone());
        if record.bridge.is_none() {
            self.tunnels.remove(&key);
            return;
        }
        // Without VLANs of its own, a port of Linux is in the default VLAN, and one of Open vSwitch
        // is in all.
        let vlans = if record.ovs {
            let has_list = record.vlan.is_some() || record.vlans.no_default;
            record.port_vlans().filter(|_| has_list)
        } else {
            let default = || PortVlans::for_access_port(VlanId::DEFAULT);
            Some(record.port_vlans().unwrap_or_else(default))
        };
        self.tunnels.insert(key, TunnelEnd { record, vlans });
    }

    /// Returns whether the fabric joins the hosts' `bridge` in several VLANs.
    pub fn has_several_fabric_vlans_on_bridge(&self, bridge: &IfName) -> bool {
        let vlans = self.fabric_vlans.values();
        self.fabric_hosts.len() > 1 && vlans.filter(|(name, _)| name == bridge).count() > 1
    }

    /// Returns two hosts whose STP would block a router's port of `bridge`. Routers forward BPDUs,
    /// and STP ignores VLANs. A bridge without STP keeps each BPDU in its VLAN, so one host may run it.
    pub fn find_host_pair_that_stp_would_cut_off(&self, bridge: &IfName) -> Option<[&str; 2]> {
        let mut hosts = self.stp_bridges.iter().filter_map(|(host, name)| {
            (name == bridge && self.fabric_hosts.contains_key(host)).then_some(host.as_str())
        });
        let pair = [hosts.next()?, hosts.next()?];
        self.has_several_fabric_vlans_on_bridge(bridge).then_some(pair)
    }

    pub fn remove_tunnel(&mut self, host: &str, name: &IfName) {
        self.tunnels.remove(&(host.to_owned(), name.clone()));
    }

    pub fn update_network_fabric_vlan(&mut self, name: &NetworkName, spec: &NetworkSpec) {
        match fabric_vlan_of(spec) {
            Some(place) => self.fabric_vlans.insert(name.clone(), place),
            None => self.fabric_vlans.remove(name),
        };
    }

    pub fn set_fabric_hosts(&mut self, hosts: &FabricHosts) {
        for (name, (_, vtep)) in &hosts.0 {
            let address = (!vtep.behind_nat).then_some(vtep.address);
            self.fabric_hosts.insert(name.clone(), address);
        }
    }

    pub fn has_tunnel_in_fabric_vlan(&self) -> bool {
        !Graph::new(self).list_fabric_ports_in_tunnel_vlans().is_empty()
    }

    /// Returns the loops through the fabric, and those of tunnels that pass `host`. A wide trunk
    /// has one for each run of VLANs that fare alike.
    pub fn find_loops(&self, host: &str) -> Vec<Loop<'_>> {
        let graph = Graph::new(self);
        let exits = graph.list_loop_candidate_ports(host).into_iter();
        exits.filter_map(|exit| graph.find_loop(exit)).collect()
    }

    /// Returns a loop that a change on `host` has closed. One that existed `before` does not count,
    /// so that it can be taken apart step by step.
    pub fn find_new_loop(&self, before: &Self, host: &str) -> Option<Loop<'_>> {
        let (graph, old_graph) = (Graph::new(self), Graph::new(before));
        graph.list_loop_candidate_ports(host).into_iter().find_map(|exit| {
            let found = graph.find_loop(exit)?;
            old_graph.find_loop(exit).is_none().then_some(found)
        })
    }
}

/// A path of one VLAN of one host's bridge, by which a frame leaves or arrives.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Port<'a> {
    host: &'a str,
    bridge: &'a IfName,
    vlan: VlanId,
    path: Path<'a>,
}

/// [`RecordedLayer2Topology`], indexed for following frames.
struct Graph<'a> {
    paths: &'a RecordedLayer2Topology,
    by_bridge: BTreeMap<(&'a str, &'a IfName), BTreeMap<&'a IfName, &'a TunnelEnd>>,
    by_key: BTreeMap<Option<u32>, Vec<&'a TunnelEnd>>,
    networks: BTreeMap<(&'a IfName, VlanId), &'a NetworkName>,
}

impl<'a> Graph<'a> {
    fn new(paths: &'a RecordedLayer2Topology) -> Self {
        let networks = paths.fabric_vlans.iter();
        let mut graph = Self {
            paths,
            by_bridge: BTreeMap::new(),
            by_key: BTreeMap::new(),
            networks: networks.map(|(name, (bridge, vlan))| ((bridge, *vlan), name)).collect(),
        };
        for ((host, name), end) in &paths.tunnels {
            if let Some(bridge) = &end.record.bridge {
                let ends = graph.by_bridge.entry((host, bridge)).or_default();
                ends.insert(name, end);
                let (_, key, _) = end.kind_key_and_port();
                graph.by_key.entry(key).or_default().push(end);
            }
        }
        graph
    }

    fn list_loop_candidate_ports(&self, host: &str) -> Vec<Port<'a>> {
        [self.list_fabric_ports_in_tunnel_vlans(), self.list_tunnel_ports_sharing_bridge(host)]
            .concat()
    }

    /// Lists the fabric's ports that share their VLAN with a tunnel.
    fn list_fabric_ports_in_tunnel_vlans(&self) -> Vec<Port<'a>> {
        let mut exits = Vec::new();
        for (&(host, bridge), ends) in &self.by_bridge {
            for (&(network_bridge, vlan), &network) in &self.networks {
                if network_bridge == bridge
                    && self.paths.fabric_hosts.contains_key(host)
                    && ends.values().any(|end| end.carries_vlan(vlan.get()))
                {
                    let path = Path::Fabric(network);
                    exits.push(Port { host, bridge, vlan, path });
                }
            }
        }
        exits
    }

    /// Lists the ports of the tunnels of `host` that share their bridge with another.
    fn list_tunnel_ports_sharing_bridge(&self, own_host: &str) -> Vec<Port<'a>> {
        let vlans = std::cell::LazyCell::new(|| self.list_representative_vlans());
        let mut exits = Vec::new();
        for (&(host, bridge), ends) in &self.by_bridge {
            if host != own_host || ends.len() < 2 {
                continue;
            }
            for (&name, end) in ends {
                let path = Path::Tunnel(name);
                let carried = vlans.iter().filter(|vlan| end.carries_vlan(vlan.get()));
                exits.extend(carried.map(|&vlan| Port { host, bridge, vlan, path }));
            }
        }
        exits
    }

    /// Returns the first VLAN of each run that all tunnels treat alike.
    fn list_representative_vlans(&self) -> BTreeSet<VlanId> {
        let mut ranges = vec![(VlanId::DEFAULT, VlanId::DEFAULT)];
        for vlans in self.paths.tunnels.values().flat_map(|end| &end.vlans) {
            ranges.extend(vlans.tagged.ranges());
            ranges.extend(vlans.untagged.ids().chain(vlans.pvid).map(|id| (id, id)));
        }
        let bounds =
            ranges.into_iter().flat_map(|(first, last)| [Some(first), VlanId::new(last.get() + 1)]);
        bounds.flatten().collect()
    }

    fn tunnels_on_same_bridge_vlan(&self, port: Port<'a>) -> impl Iterator<Item = &'a TunnelEnd> {
        let ends = self.by_bridge.get(&(port.host, port.bridge)).into_iter();
        let ends = ends.flat_map(BTreeMap::values).copied();
        ends.filter(move |end| end.carries_vlan(port.vlan.get()))
    }

    fn tunnel_end_of_port(&self, port: Port<'a>) -> Option<&'a TunnelEnd> {
        let Path::Tunnel(name) = port.path else {
            return None;
        };
        let ends = self.by_bridge.get(&(port.host, port.bridge))?;
        ends.get(name).copied()
    }

    fn fabric_port_on_same_bridge_vlan(&self, port: Port<'a>) -> Option<Port<'a>> {
        let path = Path::Fabric(self.networks.get(&(port.bridge, port.vlan))?);
        let is_member = self.paths.fabric_hosts.contains_key(port.host);
        is_member.then_some(Port { path, ..port })
    }

    /// Returns where a frame arrives that leaves by `exit`.
    fn list_remote_ports_receiving_frame(&self, exit: Port<'a>) -> Vec<Port<'a>> {
        if let Path::Fabric(_) = exit.path {
            let hosts = self.paths.fabric_hosts.keys();
            let others = hosts.filter(|host| *host != exit.host);
            return others.map(|host| Port { host, ..exit }).collect();
        }
        let Some(end) = self.tunnel_end_of_port(exit) else {
            return Vec::new();
        };
        let (_, key, _) = end.kind_key_and_port();
        let arrive = |other: &&'a TunnelEnd| {
            let (host, bridge, vlan) = end.arrival_vlan_at(other, exit.vlan.get())?;
            Some(Port {
                host,
                bridge: bridge?,
                vlan: VlanId::new(vlan)?,
                path: Path::Tunnel(&other.record.name),
            })
        };
        let others = self.by_key.get(&key).into_iter().flatten();
        let pairs = others.filter(|other| end.pairs_with(other));
        pairs.filter_map(arrive).collect()
    }

    /// Returns the ports to which a bridge floods a frame. The ports of meshes are isolated from
    /// each other.
    fn list_ports_frame_is_flooded_to(&self, arrival: Port<'a>) -> Vec<Port<'a>> {
        let is_mesh = |end: &TunnelEnd| end.record.has_bridge_port_per_remote_host();
        let is_from_mesh = self.tunnel_end_of_port(arrival).is_some_and(is_mesh);
        let tunnels = self.tunnels_on_same_bridge_vlan(arrival);
        tunnels
            .filter(|end| !(is_from_mesh && is_mesh(end)))
            .map(|end| Port { path: Path::Tunnel(&end.record.name), ..arrival })
            .chain(self.fabric_port_on_same_bridge_vlan(arrival))
            .filter(|exit| *exit != arrival)
            .collect()
    }

    fn find_loop(&self, start: Port<'a>) -> Option<Loop<'a>> {
        let end = match start.path {
            Path::Fabric(_) if self.fabric_port_on_same_bridge_vlan(start) != Some(start) => None,
            Path::Fabric(_) => self
                .find_tunnel_looping_broadcast_back(start, |_| true)
                .or_else(|| self.find_tunnel_lacking_remote_end(start)),
            // A loop that includes the fabric is found from the fabric's port.
            Path::Tunnel(_) => self.find_tunnel_looping_broadcast_back(start, |exit| {
                let place = (exit.host.to_owned(), exit.bridge.clone());
                matches!(exit.path, Path::Tunnel(_)) && !self.paths.stp_bridges.contains(&place)
            }),
        }?;
        Some(Loop {
            bridge: start.bridge,
            vlan: start.vlan,
            tunnel: &end.record,
            other: start.path,
        })
    }

    /// Returns the tunnel from which a broadcast is flooded to `start` again, after it has left there.
    fn find_tunnel_looping_broadcast_back(
        &self,
        start: Port<'a>,
        is_open: impl Fn(&Port<'a>) -> bool,
    ) -> Option<&'a TunnelEnd> {
        let mut seen = BTreeSet::new();
        let mut exits = vec![start];
        while let Some(exit) = exits.pop() {
            for arrival in self.list_remote_ports_receiving_frame(exit) {
                if !seen.insert(arrival) {
                    continue;
                }
                for next in
                    self.list_ports_frame_is_flooded_to(arrival).into_iter().filter(&is_open)
                {
                    if next == start {
                        return self.tunnel_end_of_port(arrival);
                    }
                    exits.push(next);
                }
            }
        }
        None
    }

    /// Returns a tunnel that takes the VLAN of the fabric's `port` to another host of the fabric,
    /// where no recorded end accepts it. That counts as a loop, because a host without its store
    /// sees no other end, and must judge as the others do.
    fn find_tunnel_lacking_remote_end(&self, port: Port<'a>) -> Option<&'a TunnelEnd> {
        self.tunnels_on_same_bridge_vlan(port).find(|end| {
            let path = Path::Tunnel(&end.record.name);
            let arrivals = self.list_remote_ports_receiving_frame(Port { path, ..port });
            self.paths.fabric_hosts.iter().any(|(host, address)| {
                host != port.host
                    && address.is_some_and(|ip| end.record.has_remote(ip))
                    && arrivals.iter().all(|arrival| arrival.host != host)
            })
        })
    }
}
