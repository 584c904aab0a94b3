//! Checks that the items of a topology file, each valid by itself, do not contradict each other.
//!
//! The checks use just the file, so mistakes are reported with a line number before the host
//! changes. Files can be very large, so the checks build hash maps rather than compare pairs.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::problem::{FilePosition, FileProblems};
use super::sections::NetworkItem;
use super::{AttachmentItem, Topology};
use crate::{IfName, LinkArg, NetworkName, Target, VlanId};
use netpipe_base::Error;

pub(super) fn check_topology(topology: &Topology, problems: &mut FileProblems) {
    check_attachment_counts(topology, problems);
    check_unique_ifnames(topology, problems);
    check_veths_defined_once(topology, problems);
    check_unique_addresses(topology, problems);
    check_network_bridges_and_subnets(topology, problems);
    check_unique_host_link_names(topology, problems);
    check_ports_have_one_bridge(topology, problems);
    check_link_stacking_cycles(topology, problems);
    check_ovs_peer_counts(topology, problems);
}

/// Applies the lower limit on peers to the tunnels of the file's Open vSwitch bridges.
fn check_ovs_peer_counts(topology: &Topology, problems: &mut FileProblems) {
    let ovs_bridges = topology.bridges.iter().filter(|bridge| bridge.ovs);
    let ovs_bridges: HashSet<&IfName> = ovs_bridges.map(|bridge| &bridge.name).collect();

    for item in &topology.tunnels {
        let spec = &item.spec;
        let is_on_ovs = spec.bridge.as_ref().is_some_and(|name| ovs_bridges.contains(name));
        if let Err(error) = spec.check_peer_count(is_on_ovs) {
            problems.add(item.position, &format!("tunnels.{}", spec.name), error);
        }
    }
}

/// Limits the attachments of one target, because each is planned against all that come before it.
fn check_attachment_counts(topology: &Topology, problems: &mut FileProblems) {
    const MAX_ATTACHMENTS: usize = 4096;

    let mut counts: HashMap<&Target, usize> = HashMap::new();
    for item in &topology.attachments {
        let count = counts.entry(&item.request.target).or_default();
        *count += 1;
        if *count == MAX_ATTACHMENTS + 1 {
            let error =
                Error::usage(format!("the target has more than {MAX_ATTACHMENTS} attachments"))
                    .with_hint("a `trunk` carries many VLANs on one interface");
            problems.add(item.position, &item.path, error);
        }
    }
}

/// Checks that no interface name is used twice within a target, and no `host-ifname` twice on the
/// host.
fn check_unique_ifnames(topology: &Topology, problems: &mut FileProblems) {
    // Each map leads from a name to the key path of the attachment that uses it, such as
    // `attachments.web[0]`. So `insert` returns a path exactly when the name was taken before.
    let mut target_ifnames: HashMap<TargetIfName<'_>, &str> = HashMap::new();
    let mut host_ifnames: HashMap<&IfName, &str> = HashMap::new();

    for item in &topology.attachments {
        for target_ifname in ifnames_in_target_and_veth_peer(item) {
            let TargetIfName { target, ifname } = target_ifname;
            if let Some(first_path) = target_ifnames.insert(target_ifname, &item.path) {
                let error = Error::usage(format!(
                    "`{ifname}` of `{target}` is already the interface of {first_path}"
                ))
                .with_hint("give each attachment of a target its own ifname");
                problems.add(item.position, &item.path, error);
            }
        }

        if let Some(name) = &item.request.host_ifname
            && let Some(first_path) = host_ifnames.insert(name, &item.path)
        {
            let error = Error::usage(format!("`{name}` is already the host's end of {first_path}"))
                .with_hint("give each its own host-ifname, or none");
            problems.add(item.position, &item.path, error);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct TargetIfName<'t> {
    target: &'t Target,
    ifname: &'t IfName,
}

/// Returns the interfaces that an attachment names: in its target, and in its veth peer.
fn ifnames_in_target_and_veth_peer(item: &AttachmentItem) -> Vec<TargetIfName<'_>> {
    let request = &item.request;
    let mut interfaces = Vec::new();
    if let Some(ifname) = &request.ifname {
        interfaces.push(TargetIfName { target: &request.target, ifname });
    }
    if let Some(peer) = &request.peer
        && let Some(ifname) = &request.peer_ifname
    {
        interfaces.push(TargetIfName { target: &peer.target, ifname });
    }
    interfaces
}

/// Checks that no veth pair is defined at both of its ends.
///
/// If `web` lists `veth:db` and `db` lists `veth:web`, the user has probably described one pair
/// twice. The file may mean two pairs, but then it has to name all four interfaces.
fn check_veths_defined_once(topology: &Topology, problems: &mut FileProblems) {
    let mut veths: HashMap<(&Target, &Target), &AttachmentItem> = HashMap::new();
    for item in &topology.attachments {
        let Some(peer) = &item.request.peer else {
            continue;
        };
        let names_both_ends = |item: &AttachmentItem| {
            item.request.ifname.is_some() && item.request.peer_ifname.is_some()
        };

        if let Some(reverse_item) = veths.get(&(&peer.target, &item.request.target))
            && !(names_both_ends(item) && names_both_ends(reverse_item))
        {
            let error = Error::usage(format!(
                "this is the veth pair of {} again, from its other end",
                reverse_item.path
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
            if let Some(bridge) = spec.host_link()
                && !network.request.auto_vlan
            {
                let entry = by_bridge_and_vlan.entry((bridge, spec.vlan));
                entry.or_default().push(&network.name);
            }
        }

        let names = topology.networks.iter().map(|network| &network.name).collect();
        Self { names, by_bridge_and_vlan }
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
        let LinkArg::Link(link) = &item.link else {
            return None;
        };
        // With `svlan`, the attachment's VLAN is nested in an outer one. The index knows just plain
        // VLANs, so it cannot tell the network.
        if item.request.svlan.is_some() {
            return None;
        }

        // If the file declares exactly one network on this bridge and VLAN, use that network. Use
        // the link's default network (such as `br0.10`) in all other cases, or if the file declares
        // a network with that default name.
        let vlan = item.request.vlan;
        let default_network = NetworkName::default_network_name_for_link(&link.name, vlan);
        let networks_on_link = self.by_bridge_and_vlan.get(&(&link.name, vlan));
        match networks_on_link.map(Vec::as_slice) {
            Some([only_network]) if !self.names.contains(&default_network) => {
                Some(only_network.to_string())
            }
            _ => Some(default_network.to_string()),
        }
    }
}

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
    let tunnels: HashSet<&IfName> =
        topology.tunnels.iter().map(|tunnel| &tunnel.spec.name).collect();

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

        if let Some(other) =
            record_subnet_owner_and_find_duplicate(&mut subnet_owners, network, bridge)
        {
            let error =
                Error::usage(format!("network `{other}` has the same subnet on the same bridge"))
                    .with_hint("let both use one network, or give them VLANs");
            problems.add(network.position, &path(), error);
        }
    }
}

/// The network that first declared each subnet on a bridge and VLAN.
type SubnetOwners<'t> = HashMap<(&'t IfName, Option<VlanId>, IpNetwork), &'t NetworkName>;

/// Records `network` as the owner of its subnets that have no owner yet. Returns the first other
/// network that owns one of its subnets.
fn record_subnet_owner_and_find_duplicate<'t>(
    owners: &mut SubnetOwners<'t>,
    network: &'t NetworkItem,
    bridge: &'t IfName,
) -> Option<&'t NetworkName> {
    let spec = &network.request.spec;
    let mut first_other_owner = None;
    for subnet in &spec.subnets {
        let owner = *owners.entry((bridge, spec.vlan, *subnet)).or_insert(&network.name);
        if *owner != network.name && first_other_owner.is_none() {
            first_other_owner = Some(owner);
        }
    }
    first_other_owner
}

struct DeclaredLink<'t> {
    name: &'t IfName,
    position: FilePosition,
    section: &'static str,
}

fn declared_host_links(topology: &Topology) -> impl Iterator<Item = DeclaredLink<'_>> {
    let bridges = topology.bridges.iter().map(|bridge| DeclaredLink {
        name: &bridge.name,
        position: bridge.position,
        section: "bridges",
    });
    let tunnels = topology.tunnels.iter().map(|tunnel| DeclaredLink {
        name: &tunnel.spec.name,
        position: tunnel.position,
        section: "tunnels",
    });
    bridges.chain(tunnels)
}

fn check_unique_host_link_names(topology: &Topology, problems: &mut FileProblems) {
    let mut sections: HashMap<&IfName, &str> = HashMap::new();
    for DeclaredLink { name, position, section } in declared_host_links(topology) {
        let Some(first_section) = sections.get(name) else {
            sections.insert(name, section);
            continue;
        };
        let error = Error::usage(format!("`{name}` is already the name of {first_section}.{name}"))
            .with_hint("give each link of the host its own name");
        problems.add(position, &format!("{section}.{name}"), error);
    }
}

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

    // A tunnel can also name its bridge itself. A bridge that lists the tunnel as a port must then
    // be that same bridge.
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

fn check_link_stacking_cycles(topology: &Topology, problems: &mut FileProblems) {
    let lower_links = collect_lower_links(topology);
    let declarations: HashMap<&IfName, DeclaredLink<'_>> =
        declared_host_links(topology).map(|link| (link.name, link)).collect();

    let mut visited = HashSet::new();
    for link in declared_host_links(topology) {
        for cycle in find_link_stacking_cycles(link.name, &lower_links, &mut visited) {
            report_cycle(&cycle, &declarations, problems);
        }
    }
}

/// Reports `cycle` at the first of its links that the file declares, because only those links have
/// a position to point at.
fn report_cycle(
    cycle: &[&IfName],
    declarations: &HashMap<&IfName, DeclaredLink<'_>>,
    problems: &mut FileProblems,
) {
    for (index, top) in cycle.iter().enumerate() {
        if let Some(DeclaredLink { position, section, .. }) = declarations.get(top) {
            let others = [&cycle[index + 1..], &cycle[..index]].concat();
            let error = stacking_cycle_error(top, &others);
            problems.add(*position, &format!("{section}.{top}"), error);
            return;
        }
    }
}

fn stacking_cycle_error(top: &IfName, others: &[&IfName]) -> Error {
    let via = if others.is_empty() {
        String::new()
    } else {
        let names = crate::join_with_commas(others.iter().take(MAX_LINKS_NAMED_PER_CYCLE));
        format!(", by way of {names}")
    };
    Error::usage(format!("`{top}` would be on top of itself{via}"))
        .with_hint("change the parent or the bridge of one of them")
}

const MAX_LINKS_NAMED_PER_CYCLE: usize = 8;
const MAX_CYCLES_PER_STARTING_LINK: usize = 8;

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

    let mut path = SearchPath::default();
    path.push(start);
    while let Some(step) = path.steps.last_mut() {
        let Some(child) = step.take_next_child(lower_links) else {
            path.pop();
            continue;
        };

        if let Some(&index) = path.index_by_link.get(child) {
            if cycles.len() < MAX_CYCLES_PER_STARTING_LINK {
                cycles.push(path.steps[index..].iter().map(|step| step.link).collect());
            }
        } else if visited.insert(child) {
            path.push(child);
        }
    }
    cycles
}

/// The links from the start of the search down to the current link.
#[derive(Default)]
struct SearchPath<'t> {
    steps: Vec<SearchStep<'t>>,
    /// The position of each link in `steps`, to test in constant time whether it is on the path.
    index_by_link: HashMap<&'t IfName, usize>,
}

impl<'t> SearchPath<'t> {
    fn push(&mut self, link: &'t IfName) {
        self.index_by_link.insert(link, self.steps.len());
        self.steps.push(SearchStep { link, next_child: 0 });
    }

    fn pop(&mut self) {
        if let Some(step) = self.steps.pop() {
            self.index_by_link.remove(step.link);
        }
    }
}

/// A link on the search path, with the index of the lower link to visit next.
struct SearchStep<'t> {
    link: &'t IfName,
    next_child: usize,
}

impl<'t> SearchStep<'t> {
    fn take_next_child(
        &mut self,
        lower_links: &HashMap<&'t IfName, Vec<&'t IfName>>,
    ) -> Option<&'t IfName> {
        let child = *lower_links.get(self.link)?.get(self.next_child)?;
        self.next_child += 1;
        Some(child)
    }
}
