//! Whether the parts of a file agree with each other.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::problem::{FilePosition, FileProblems};
use super::{AttachmentItem, Topology};
use crate::{IfName, LinkArg, NetworkName, Target, VlanId};
use netpipe_base::Error;

/// Notes whatever two parts of the file contradict each other in.
pub(super) fn check_topology(topology: &Topology, problems: &mut FileProblems) {
    check_unique_ifnames(topology, problems);
    check_veths_defined_once(topology, problems);
    check_unique_addresses(topology, problems);
    check_network_bridges_and_subnets(topology, problems);
    check_host_link_conflicts(topology, problems);
}

/// Each interface of a target is named once, and so is each end on the host.
fn check_unique_ifnames(topology: &Topology, problems: &mut FileProblems) {
    let mut ends: HashMap<(&Target, &IfName), &str> = HashMap::new();
    let mut host: HashMap<&IfName, &str> = HashMap::new();
    for item in &topology.attachments {
        let request = &item.request;
        let near = request.ifname.as_ref().map(|name| (&request.target, name));
        let far = request.peer.as_ref();
        let far = far
            .map(|peer| &peer.target)
            .zip(request.peer_ifname.as_ref());
        for (target, ifname) in near.into_iter().chain(far) {
            if let Some(first) = ends.insert((target, ifname), &item.path) {
                let error = Error::usage(format!(
                    "`{ifname}` of `{target}` is the interface of {first} already"
                ))
                .with_hint("give each attachment of a target its own ifname");
                problems.add(item.spot, &item.path, error);
            }
        }
        if let Some(name) = &request.host_ifname
            && let Some(first) = host.insert(name, &item.path)
        {
            let error = Error::usage(format!("`{name}` is the host's end of {first} already"))
                .with_hint("give each its own host-ifname, or none");
            problems.add(item.spot, &item.path, error);
        }
    }
}

/// A veth pair must be defined at only one of its ends.
fn check_veths_defined_once(topology: &Topology, problems: &mut FileProblems) {
    let mut veths: HashMap<(&Target, &Target), &AttachmentItem> = HashMap::new();
    for item in &topology.attachments {
        let Some(peer) = &item.request.peer else {
            continue;
        };
        let is_named = |item: &AttachmentItem| {
            item.request.ifname.is_some() && item.request.peer_ifname.is_some()
        };
        if let Some(other) = veths.get(&(&peer.target, &item.request.target))
            && !(is_named(item) && is_named(other))
        {
            let error = Error::usage(format!(
                "this is the veth pair of {} again, from its other end",
                other.path
            ))
            .with_hint(
                "list a veth pair at one of its ends; for two pairs, specify all four interfaces",
            );
            problems.add(item.spot, &item.path, error);
        }
        veths.insert((&item.request.target, &peer.target), item);
    }
}

/// The networks of a file by what they are on, looked up once: a file may have very many.
struct NetworkIndex<'t> {
    names: HashSet<&'t NetworkName>,
    on: HashMap<(&'t IfName, Option<VlanId>), (&'t NetworkName, usize)>,
}

impl<'t> NetworkIndex<'t> {
    fn new(topology: &'t Topology) -> Self {
        let mut on = HashMap::new();
        for net in &topology.networks {
            let spec = &net.request.spec;
            if let Some(bridge) = spec.bridge.as_ref().filter(|_| !net.request.auto_vlan) {
                let place = on.entry((bridge, spec.vlan));
                place.or_insert((&net.name, 0)).1 += 1;
            }
        }
        let names = topology.networks.iter().map(|net| &net.name).collect();
        Self { names, on }
    }

    /// The network whose addresses an attachment has, as far as the file tells.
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
        let vlan = item.request.vlan;
        let own = NetworkName::default_for_link(&link.name, vlan);
        Some(match self.on.get(&(&link.name, vlan)) {
            Some((only, 1)) if !self.names.contains(&own) => only.to_string(),
            _ => own.to_string(),
        })
    }
}

/// No address of a network is given to two.
fn check_unique_addresses(topology: &Topology, problems: &mut FileProblems) {
    let mut held: HashMap<(String, IpAddr), &str> = HashMap::new();
    let registered = NetworkIndex::new(topology);
    for item in &topology.attachments {
        let Some(network) = registered.network_of_attachment(item) else {
            continue;
        };
        for address in item.request.static_addresses() {
            let ip = address.ip.ip();
            if let Some(first) = held.insert((network.clone(), ip), &item.path) {
                let error = Error::usage(format!(
                    "{ip} of network `{network}` is the address of {first} already"
                ))
                .with_hint("give each its own, or `auto`");
                problems.add(item.spot, &item.path, error);
            }
        }
    }
}

/// No two networks are on the same VLAN of a bridge by the same subnet.
fn check_network_bridges_and_subnets(topology: &Topology, problems: &mut FileProblems) {
    let tunnels = topology.tunnels.iter().map(|one| &one.spec.name);
    let tunnels: HashSet<&IfName> = tunnels.collect();
    let mut held = HashMap::new();
    for net in &topology.networks {
        let path = || format!("networks.{}", net.name);
        let spec = &net.request.spec;
        let Some(bridge) = &spec.bridge else {
            continue;
        };
        if tunnels.contains(bridge) {
            let error = Error::usage(format!("`{bridge}` is a tunnel, not a bridge"))
                .with_hint("specify the bridge that the tunnel is a port of");
            problems.add(net.spot, &path(), error);
        }
        // A VLAN that netpipe chooses has no other network.
        let subnets = spec.subnets.iter().filter(|_| !net.request.auto_vlan);
        let others = subnets.filter_map(|one| {
            let first = held.entry((bridge, spec.vlan, *one));
            let first = *first.or_insert(&net.name);
            (*first != net.name).then_some(first)
        });
        if let Some(other) = others.collect::<Vec<_>>().first() {
            let error = Error::usage(format!(
                "network `{other}` has the same subnet on the same bridge"
            ))
            .with_hint("let both use one network, or give them VLANs");
            problems.add(net.spot, &path(), error);
        }
    }
}

/// The links of the host that a file tells of: the name of each, its place and its section.
fn declared_host_links(
    topology: &Topology,
) -> impl Iterator<Item = (&IfName, FilePosition, &'static str)> {
    let bridges = topology.bridges.iter();
    let bridges = bridges.map(|one| (&one.name, one.spot, "bridges"));
    let tunnels = topology.tunnels.iter();
    bridges.chain(tunnels.map(|one| (&one.spec.name, one.spot, "tunnels")))
}

/// Bridges and tunnels have names of their own, and none is below itself.
fn check_host_link_conflicts(topology: &Topology, problems: &mut FileProblems) {
    let mut sections: HashMap<&IfName, &str> = HashMap::new();
    for (name, spot, section) in declared_host_links(topology) {
        let Some(first) = sections.get(name) else {
            sections.insert(name, section);
            continue;
        };
        let error = Error::usage(format!("`{name}` is the name of {first}.{name} already"))
            .with_hint("give each link of the host its own name");
        problems.add(spot, &format!("{section}.{name}"), error);
    }
    let mut ports: HashMap<&IfName, &IfName> = HashMap::new();
    for bridge in &topology.bridges {
        for port in &bridge.ports {
            let path = format!("bridges.{}.port", bridge.name);
            if let Some(other) = ports.insert(&port.name, &bridge.name) {
                let error = Error::usage(format!("`{}` is a port of `{other}` already", port.name))
                    .with_hint("a link is a port of one bridge");
                problems.add(bridge.spot, &path, error);
            }
        }
    }
    for tunnel in &topology.tunnels {
        if let (Some(bridge), name) = (&tunnel.spec.bridge, &tunnel.spec.name)
            && ports.get(name).is_some_and(|other| *other != bridge)
        {
            let error = Error::usage(format!("`{name}` is a port of another bridge in this file"));
            let path = format!("tunnels.{name}.bridge");
            problems.add(tunnel.spot, &path, error);
        }
    }
    check_link_stacking_cycles(topology, problems);
}

/// The links below each link of the host, by the file.
fn check_link_stacking_cycles(topology: &Topology, problems: &mut FileProblems) {
    let mut below: HashMap<&IfName, Vec<&IfName>> = HashMap::new();
    for bridge in &topology.bridges {
        let ports = bridge.ports.iter().map(|port| &port.name);
        below.entry(&bridge.name).or_default().extend(ports);
    }
    for tunnel in &topology.tunnels {
        let spec = &tunnel.spec;
        below.entry(&spec.name).or_default().extend(&spec.dev);
        if let Some(bridge) = &spec.bridge {
            below.entry(bridge).or_default().push(&spec.name);
        }
    }
    let places: HashMap<&IfName, (FilePosition, &str)> = declared_host_links(topology)
        .map(|(name, spot, section)| (name, (spot, section)))
        .collect();
    let mut done = HashSet::new();
    for (name, ..) in declared_host_links(topology) {
        for mut way in find_link_stacking_cycles(name, &below, &mut done) {
            // From one that the file says more of than that it is there.
            let told = way.iter().position(|one| places.contains_key(one));
            way.rotate_left(told.unwrap_or_default());
            let Some((top, others)) = way.split_first() else {
                continue;
            };
            let others: Vec<_> = others
                .iter()
                .take(CYCLE_REPORT_LIMIT)
                .map(|one| one.as_str())
                .collect();
            let by = if others.is_empty() {
                String::new()
            } else {
                format!(", by way of {}", others.join(", "))
            };
            let error = Error::usage(format!("`{top}` would be on top of itself{by}"))
                .with_hint("change the parent or the bridge of one of them");
            if let Some((spot, section)) = places.get(top) {
                problems.add(*spot, &format!("{section}.{top}"), error);
            }
        }
    }
}

/// How many links of a cycle are named.
const CYCLE_REPORT_LIMIT: usize = 8;

/// The cycles found on the way down from a link, each from the first of its links that was
/// come to. Each link is gone through once, so that the time is that of the file's length.
fn find_link_stacking_cycles<'t>(
    start: &'t IfName,
    below: &HashMap<&'t IfName, Vec<&'t IfName>>,
    done: &mut HashSet<&'t IfName>,
) -> Vec<Vec<&'t IfName>> {
    let mut found = Vec::new();
    if !done.insert(start) {
        return found;
    }
    // The way down with the place of each link on it, and the next of what is below each.
    let mut way: Vec<(&IfName, usize)> = vec![(start, 0)];
    let mut places = HashMap::from([(start, 0)]);
    while let Some((name, next)) = way.last_mut() {
        let child = below.get(*name).and_then(|all| all.get(*next));
        *next += 1;
        match child.copied() {
            None => {
                places.remove(*name);
                way.pop();
            }
            Some(child) => match places.get(child) {
                Some(at) if found.len() < CYCLE_REPORT_LIMIT => {
                    found.push(way[*at..].iter().map(|(name, _)| *name).collect());
                }
                Some(_) => {}
                None if done.insert(child) => {
                    places.insert(child, way.len());
                    way.push((child, 0));
                }
                None => {}
            },
        }
    }
    found
}
