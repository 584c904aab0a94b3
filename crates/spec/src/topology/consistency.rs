//! Checks that the items of a topology file do not contradict each other.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::problem::{FilePosition, FileProblems};
use super::{AttachmentItem, Topology};
use crate::{IfName, LinkArg, NetworkName, Target, VlanId};
use netpipe_base::Error;

/// Adds a problem for each contradiction between two items of the topology.
pub(super) fn check_topology(topology: &Topology, problems: &mut FileProblems) {
    check_unique_ifnames(topology, problems);
    check_veths_defined_once(topology, problems);
    check_unique_addresses(topology, problems);
    check_network_bridges_and_subnets(topology, problems);
    check_unique_host_link_names(topology, problems);
    check_ports_have_one_bridge(topology, problems);
    check_link_stacking_cycles(topology, problems);
}

/// Checks that no interface name is used twice within a target, and no `host-ifname` twice on the
/// host.
fn check_unique_ifnames(topology: &Topology, problems: &mut FileProblems) {
    let mut target_ifnames: HashMap<(&Target, &IfName), &str> = HashMap::new();
    let mut host_ifnames: HashMap<&IfName, &str> = HashMap::new();

    for item in &topology.attachments {
        let request = &item.request;
        let target_end = request.ifname.as_ref().map(|name| (&request.target, name));
        let peer_end = request
            .peer
            .as_ref()
            .map(|peer| &peer.target)
            .zip(request.peer_ifname.as_ref());
        for (target, ifname) in target_end.into_iter().chain(peer_end) {
            if let Some(first_path) = target_ifnames.insert((target, ifname), &item.path) {
                let error = Error::usage(format!(
                    "`{ifname}` of `{target}` is already the interface of {first_path}"
                ))
                .with_hint("give each attachment of a target its own ifname");
                problems.add(item.position, &item.path, error);
            }
        }

        if let Some(name) = &request.host_ifname
            && let Some(first_path) = host_ifnames.insert(name, &item.path)
        {
            let error = Error::usage(format!(
                "`{name}` is already the host's end of {first_path}"
            ))
            .with_hint("give each its own host-ifname, or none");
            problems.add(item.position, &item.path, error);
        }
    }
}

/// Checks that no veth pair is defined at both of its ends. Two targets may each list a veth to the
/// other only if all four interfaces are named.
fn check_veths_defined_once(topology: &Topology, problems: &mut FileProblems) {
    let mut veths: HashMap<(&Target, &Target), &AttachmentItem> = HashMap::new();
    for item in &topology.attachments {
        let Some(peer) = &item.request.peer else {
            continue;
        };
        let names_both_ends = |item: &AttachmentItem| {
            item.request.ifname.is_some() && item.request.peer_ifname.is_some()
        };

        if let Some(other) = veths.get(&(&peer.target, &item.request.target))
            && !(names_both_ends(item) && names_both_ends(other))
        {
            let error = Error::usage(format!(
                "this is the veth pair of {} again, from its other end",
                other.path
            ))
            .with_hint(
                "list a veth pair at one of its ends; for two pairs, specify all four interfaces",
            );
            problems.add(item.position, &item.path, error);
        }
        veths.insert((&item.request.target, &peer.target), item);
    }
}

/// An index of a file's networks by name and by bridge and VLAN. It is built once, because a file
/// may have very many networks.
struct NetworkIndex<'t> {
    names: HashSet<&'t NetworkName>,
    /// The networks on each bridge and VLAN, except those with `vlan: auto`.
    by_bridge_and_vlan: HashMap<(&'t IfName, Option<VlanId>), Vec<&'t NetworkName>>,
}

impl<'t> NetworkIndex<'t> {
    fn new(topology: &'t Topology) -> Self {
        let mut by_bridge_and_vlan: HashMap<_, Vec<_>> = HashMap::new();
        for network in &topology.networks {
            let spec = &network.request.spec;
            if let Some(bridge) = &spec.bridge
                && !network.request.auto_vlan
            {
                let entry = by_bridge_and_vlan.entry((bridge, spec.vlan));
                entry.or_default().push(&network.name);
            }
        }

        let names = topology
            .networks
            .iter()
            .map(|network| &network.name)
            .collect();
        Self {
            names,
            by_bridge_and_vlan,
        }
    }

    /// Returns the network in which an attachment's addresses will be registered, or `None` if the
    /// file does not determine a network.
    fn network_of_attachment(&self, item: &AttachmentItem) -> Option<String> {
        if item.request.no_register {
            return None;
        }
        if let Some(name) = &item.request.network {
            return Some(name.to_string());
        }
        let (LinkArg::Link(link), None) = (&item.link, item.request.svlan) else {
            return None;
        };

        // If the file declares exactly one network on this bridge and VLAN, use that network. Use
        // the link's default network (such as `br0.10`) in all other cases, or if the file declares
        // a network with that default name.
        let vlan = item.request.vlan;
        let default_network = NetworkName::default_for_link(&link.name, vlan);
        let networks_on_link = self.by_bridge_and_vlan.get(&(&link.name, vlan));
        match networks_on_link.map(Vec::as_slice) {
            Some([only_network]) if !self.names.contains(&default_network) => {
                Some(only_network.to_string())
            }
            _ => Some(default_network.to_string()),
        }
    }
}

/// Checks that no static address of a network is assigned to two attachments.
fn check_unique_addresses(topology: &Topology, problems: &mut FileProblems) {
    let mut address_owners: HashMap<(String, IpAddr), &str> = HashMap::new();
    let networks = NetworkIndex::new(topology);
    for item in &topology.attachments {
        let Some(network) = networks.network_of_attachment(item) else {
            continue;
        };
        for address in item.request.static_addresses() {
            let ip = address.ip.ip();
            if let Some(first_path) = address_owners.insert((network.clone(), ip), &item.path) {
                let error = Error::usage(format!(
                    "{ip} of network `{network}` is already the address of {first_path}"
                ))
                .with_hint("give each its own, or `auto`");
                problems.add(item.position, &item.path, error);
            }
        }
    }
}

/// Checks that no network names a tunnel as its bridge, and that no two networks have the same
/// subnet on the same VLAN of a bridge.
fn check_network_bridges_and_subnets(topology: &Topology, problems: &mut FileProblems) {
    let tunnels: HashSet<&IfName> = topology
        .tunnels
        .iter()
        .map(|tunnel| &tunnel.spec.name)
        .collect();

    let mut subnet_owners = HashMap::new();
    for network in &topology.networks {
        let path = || format!("networks.{}", network.name);
        let spec = &network.request.spec;
        let Some(bridge) = &spec.bridge else {
            continue;
        };
        if tunnels.contains(bridge) {
            let error = Error::usage(format!("`{bridge}` is a tunnel, not a bridge"))
                .with_hint("specify the bridge that the tunnel is a port of");
            problems.add(network.position, &path(), error);
        }

        // With `vlan: auto`, netpipe chooses a VLAN that no other network is on.
        if network.request.auto_vlan {
            continue;
        }

        let mut conflicting_network = None;
        for subnet in &spec.subnets {
            let owner = *subnet_owners
                .entry((bridge, spec.vlan, *subnet))
                .or_insert(&network.name);
            if *owner != network.name {
                conflicting_network.get_or_insert(owner);
            }
        }
        if let Some(other) = conflicting_network {
            let error = Error::usage(format!(
                "network `{other}` has the same subnet on the same bridge"
            ))
            .with_hint("let both use one network, or give them VLANs");
            problems.add(network.position, &path(), error);
        }
    }
}

/// Returns the name, file position and section of each bridge and tunnel that the file declares.
fn declared_host_links(
    topology: &Topology,
) -> impl Iterator<Item = (&IfName, FilePosition, &'static str)> {
    let bridges = topology
        .bridges
        .iter()
        .map(|bridge| (&bridge.name, bridge.position, "bridges"));
    let tunnels = topology
        .tunnels
        .iter()
        .map(|tunnel| (&tunnel.spec.name, tunnel.position, "tunnels"));
    bridges.chain(tunnels)
}

/// Checks that bridges and tunnels have distinct names.
fn check_unique_host_link_names(topology: &Topology, problems: &mut FileProblems) {
    let mut sections: HashMap<&IfName, &str> = HashMap::new();
    for (name, position, section) in declared_host_links(topology) {
        let Some(first_section) = sections.get(name) else {
            sections.insert(name, section);
            continue;
        };
        let error = Error::usage(format!(
            "`{name}` is already the name of {first_section}.{name}"
        ))
        .with_hint("give each link of the host its own name");
        problems.add(position, &format!("{section}.{name}"), error);
    }
}

/// Checks that no link is a port of two bridges.
fn check_ports_have_one_bridge(topology: &Topology, problems: &mut FileProblems) {
    let mut bridge_by_port: HashMap<&IfName, &IfName> = HashMap::new();
    for bridge in &topology.bridges {
        for port in &bridge.ports {
            let path = format!("bridges.{}.port", bridge.name);
            if let Some(other) = bridge_by_port.insert(&port.name, &bridge.name) {
                let error = Error::usage(format!("`{}` is already a port of `{other}`", port.name))
                    .with_hint("a link is a port of one bridge");
                problems.add(bridge.position, &path, error);
            }
        }
    }

    for tunnel in &topology.tunnels {
        let name = &tunnel.spec.name;
        if let Some(bridge) = &tunnel.spec.bridge
            && let Some(listing_bridge) = bridge_by_port.get(name)
            && *listing_bridge != bridge
        {
            let error = Error::usage(format!("`{name}` is a port of another bridge in this file"));
            let path = format!("tunnels.{name}.bridge");
            problems.add(tunnel.position, &path, error);
        }
    }
}

/// Maps each link to the links directly below it. A bridge is above its ports, and a tunnel is
/// above its `dev`.
fn collect_lower_links(topology: &Topology) -> HashMap<&IfName, Vec<&IfName>> {
    let mut lower_links: HashMap<&IfName, Vec<&IfName>> = HashMap::new();
    for bridge in &topology.bridges {
        let ports = bridge.ports.iter().map(|port| &port.name);
        lower_links.entry(&bridge.name).or_default().extend(ports);
    }

    for tunnel in &topology.tunnels {
        let spec = &tunnel.spec;
        lower_links.entry(&spec.name).or_default().extend(&spec.dev);
        if let Some(bridge) = &spec.bridge {
            lower_links.entry(bridge).or_default().push(&spec.name);
        }
    }
    lower_links
}

/// Reports the cycles in which a link would be stacked on itself, directly or through other links.
fn check_link_stacking_cycles(topology: &Topology, problems: &mut FileProblems) {
    let lower_links = collect_lower_links(topology);
    let declarations: HashMap<&IfName, (FilePosition, &str)> = declared_host_links(topology)
        .map(|(name, position, section)| (name, (position, section)))
        .collect();

    let mut visited = HashSet::new();
    for (name, ..) in declared_host_links(topology) {
        for mut cycle in find_link_stacking_cycles(name, &lower_links, &mut visited) {
            // Start the cycle at a link that the file declares, so that the problem has a position
            // to point at.
            let first_declared = cycle
                .iter()
                .position(|name| declarations.contains_key(name));
            cycle.rotate_left(first_declared.unwrap_or_default());
            let Some((top, others)) = cycle.split_first() else {
                continue;
            };

            if let Some((position, section)) = declarations.get(top) {
                let error = stacking_cycle_error(top, others);
                problems.add(*position, &format!("{section}.{top}"), error);
            }
        }
    }
}

/// Builds the error for the link `top`, which is stacked on itself through the links `others`.
fn stacking_cycle_error(top: &IfName, others: &[&IfName]) -> Error {
    let via = if others.is_empty() {
        String::new()
    } else {
        let names = crate::join_with_commas(others.iter().take(CYCLE_REPORT_LIMIT));
        format!(", by way of {names}")
    };
    Error::usage(format!("`{top}` would be on top of itself{via}"))
        .with_hint("change the parent or the bridge of one of them")
}

/// The maximum number of links named in a cycle's message, and of cycles reported from one starting
/// link.
const CYCLE_REPORT_LIMIT: usize = 8;

/// Finds cycles reachable from `start` by a depth-first search of the lower links. Each cycle
/// begins at the link that the search reached first. `visited` is shared between calls, so each
/// link is searched only once and the time is linear in the file's size.
fn find_link_stacking_cycles<'t>(
    start: &'t IfName,
    lower_links: &HashMap<&'t IfName, Vec<&'t IfName>>,
    visited: &mut HashSet<&'t IfName>,
) -> Vec<Vec<&'t IfName>> {
    let mut cycles = Vec::new();
    if !visited.insert(start) {
        return cycles;
    }

    // The stack holds the current path, with the index of each link's next child to visit.
    // `stack_indexes` maps each link on the path to its position.
    let mut stack: Vec<(&IfName, usize)> = vec![(start, 0)];
    let mut stack_indexes = HashMap::from([(start, 0)]);
    while let Some((name, next_child)) = stack.last_mut() {
        let child = lower_links
            .get(*name)
            .and_then(|children| children.get(*next_child));
        *next_child += 1;
        let Some(&child) = child else {
            stack_indexes.remove(*name);
            stack.pop();
            continue;
        };

        if let Some(&index) = stack_indexes.get(child) {
            // The child is already on the path, so it closes a cycle.
            if cycles.len() < CYCLE_REPORT_LIMIT {
                cycles.push(stack[index..].iter().map(|(name, _)| *name).collect());
            }
        } else if visited.insert(child) {
            stack_indexes.insert(child, stack.len());
            stack.push((child, 0));
        }
    }
    cycles
}
