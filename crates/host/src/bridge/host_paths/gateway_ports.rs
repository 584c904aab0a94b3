//! Finds the bridge port behind which one of the host's gateways is.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::{Duration, Instant};

use super::interfaces::{FrameHop, FramePath, HostInterfaces, InterfaceRole};
use super::simulate::HostIpConfigEntry;
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::{Mac, OvsdbRemote};
use netpipe_sys::arp_probe::{self, NeighbourQuery, ProbeSourceInterface};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsBridgeRow};
use netpipe_sys::raw_ip_config::RawRoute;
use netpipe_sys::segment_probe::{ProbeEgress, probe_for_arp_reply};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{fdb, neigh, process};

const NDP_TIMEOUT: Duration = Duration::from_millis(800);

pub(super) struct OvsBridges {
    pub db: OvsdbRemote,
    pub rows: Vec<OvsBridgeRow>,
}

/// Returns whether the gateways of an address were asked for on its link, and none has answered. An answer also makes
/// bridges and tunnels learn the gateway's MAC.
pub(super) fn gateways_fail_to_answer_probe(
    link: &Link,
    address: &HostIpConfigEntry,
    interrupt: &Interrupt,
) -> bool {
    if address.ip.is_ipv4() {
        return probe_ipv4_gateways(link, &address.gateways, interrupt) == Some(false);
    }
    let Some(mac) = link.mac.filter(|_| address.kind.is_address() && !address.gateways.is_empty())
    else {
        return false;
    };

    let source = address.ip.ip();
    let queries = Vec::from_iter(
        address.gateways.iter().map(|&neighbour| NeighbourQuery { neighbour, source }),
    );
    let interface = ProbeSourceInterface::new(link.index, mac);
    let deadline = Instant::now() + NDP_TIMEOUT;
    arp_probe::probe_neighbours_by_arp_or_ndp(interface, &queries, deadline, interrupt).is_ok_and(
        |replies| {
            process::close_sockets_in_background(replies.used_sockets);
            replies.responders.is_empty()
        },
    )
}

fn probe_ipv4_gateways(link: &Link, gateways: &[IpAddr], interrupt: &Interrupt) -> Option<bool> {
    let outlet = ProbeEgress { link, tag: None, protocol: link.vlan_protocol };
    probe_for_arp_reply(&build_arp_probes(outlet, gateways), None, interrupt)
}

fn build_arp_probes<'a>(
    outlet: ProbeEgress<'a>,
    gateways: &[IpAddr],
) -> Vec<(ProbeEgress<'a>, Ipv4Addr)> {
    let mut probes = Vec::new();
    for gateway in gateways {
        if let IpAddr::V4(gateway) = gateway {
            probes.push((outlet, *gateway));
        }
    }
    probes
}

pub(super) struct GatewayPortReader<'a> {
    pub netlink: &'a mut NetlinkSocket,
    pub host_links: &'a [Link],
    pub interfaces: &'a HostInterfaces,
    pub ovs: Option<&'a OvsBridges>,
    /// The MACs that each Linux bridge has learned, with their ports.
    pub ports_by_bridge: HashMap<u32, Vec<(Mac, u32)>>,
}

impl GatewayPortReader<'_> {
    pub fn find_or_probe_ports_leading_to_gateways(
        &mut self,
        link: &Link,
        routes: &[&RawRoute],
    ) -> Result<Vec<String>> {
        let gateways = Vec::from_iter(routes.iter().filter_map(|route| route.gateway));
        if gateways.is_empty() {
            return Ok(Vec::new());
        }

        let paths = self.interfaces.list_frame_paths_from_link(&link.name);
        let mut ports = self.look_up_gateway_ports_in_fdb(link, &gateways, &paths)?;
        // The tables forget an idle gateway. No probe can be sent through a single tunnel of Open vSwitch.
        let answers_through_ovs = ports.is_empty()
            && self.list_ovs_bridges_on_frame_paths(&paths).next().is_some()
            && probe_ipv4_gateways(link, &gateways, &Interrupt::default()) == Some(true);
        if answers_through_ovs {
            ports = self.look_up_gateway_ports_in_fdb(link, &gateways, &paths)?;
        }
        if !ports.is_empty() {
            return Ok(ports);
        }

        let is_tunnel = |name: &&String| {
            self.interfaces.get(name).is_some_and(|exit| exit.role == InterfaceRole::Tunnel)
        };
        let exits = paths.iter().map(|path| &path.exit.link);
        let tunnels =
            Vec::from_iter(exits.filter(is_tunnel).filter(|_| answers_through_ovs).cloned());
        let answering =
            self.probe_which_uplinks_reach_gateways(&gateways, &paths, !tunnels.is_empty());
        Ok(match answering.len() {
            // Open vSwitch learns late from the frames of a cached flow.
            0 => tunnels,
            1 => answering,
            // Several answers prove nothing: the userspace datapath also forwards the probes that leave a port.
            _ => Vec::new(),
        })
    }

    /// Finds the gateways in the neighbour table, and their MACs in the bridges' forwarding tables.
    fn look_up_gateway_ports_in_fdb(
        &mut self,
        link: &Link,
        gateways: &[IpAddr],
        paths: &[FramePath],
    ) -> Result<Vec<String>> {
        let find_mac = |gateway: &IpAddr| neigh::find_mac(self.netlink, link.index, *gateway);
        let macs = Vec::from_iter(gateways.iter().filter_map(find_mac));
        if macs.is_empty() {
            return Ok(Vec::new());
        }

        let is_bridge_below =
            |link: &&Link| link.is_bridge() && paths.iter().any(|path| path.passes(&link.name));
        let host_links = self.host_links;
        let mut port_indices = BTreeSet::new();
        for bridge in host_links.iter().filter(is_bridge_below) {
            let learned = self.read_cached_bridge_fdb(bridge)?.iter();
            port_indices
                .extend(learned.filter(|(mac, _)| macs.contains(mac)).map(|(_, port)| *port));
        }

        let is_found = |link: &&Link| port_indices.contains(&link.index);
        let ports = host_links.iter().filter(is_found);
        let mut names = Vec::from_iter(ports.map(|port| port.name.clone()));
        for (db, bridge) in self.list_ovs_bridges_on_frame_paths(paths) {
            let learned = ovsdb::list_learned_macs(db, bridge, &Interrupt::default());
            let of_gateways = learned.into_iter().flatten().filter(|(mac, _)| macs.contains(mac));
            names.extend(of_gateways.map(|(_, port)| port));
        }
        Ok(names)
    }

    fn list_ovs_bridges_on_frame_paths(
        &self,
        paths: &[FramePath],
    ) -> impl Iterator<Item = (&OvsdbRemote, &OvsBridgeRow)> {
        let bridges = self.ovs.iter().flat_map(|ovs| ovs.rows.iter().map(|row| (&ovs.db, row)));
        bridges.filter(|(_, bridge)| paths.iter().any(|path| path.passes(&bridge.name)))
    }

    /// Asks for the IPv4 gateways through each uplink, if there are several. A bond is one uplink.
    fn probe_which_uplinks_reach_gateways(
        &self,
        gateways: &[IpAddr],
        paths: &[FramePath],
        has_ovs_tunnel: bool,
    ) -> Vec<String> {
        let find_link = |hop: &FrameHop| self.host_links.iter().find(|link| link.name == hop.link);
        let is_bond = |hop: &&FrameHop| {
            find_link(hop).is_some_and(|link| matches!(link.kind.as_deref(), Some("bond" | "team")))
        };
        let is_uplink = |path: &&FramePath| {
            let exit = self.interfaces.get(&path.exit.link);
            exit.is_some_and(|exit| exit.role != InterfaceRole::Guest && exit.has_carrier)
        };

        let mut outlets = BTreeMap::new();
        for path in paths.iter().filter(is_uplink) {
            let hop = path.via.iter().find(is_bond).unwrap_or(&path.exit);
            if let Some(link) = find_link(hop) {
                let tag = hop.tags.first();
                let outlet = ProbeEgress {
                    link,
                    tag: tag.map(|(id, _)| *id),
                    protocol: tag.map_or_default(|(_, protocol)| *protocol),
                };
                outlets.insert(&link.name, outlet);
            }
        }
        let is_unplugged = |path: &FramePath| {
            let exit = self.interfaces.get(&path.exit.link);
            exit.is_some_and(|exit| exit.role == InterfaceRole::Nic && !exit.has_carrier)
        };
        if outlets.len() < 2 && !has_ovs_tunnel && !paths.iter().any(is_unplugged) {
            return Vec::new();
        }

        let probe_port = |outlet: ProbeEgress<'_>| {
            let probes = build_arp_probes(outlet, gateways);
            let has_reply = probe_for_arp_reply(&probes, None, &Interrupt::default())?;
            has_reply.then(|| outlet.link.name.clone())
        };
        thread::scope(|scope| {
            let spawn = |outlet| scope.spawn(move || probe_port(outlet));
            let probes = Vec::from_iter(outlets.into_values().map(spawn));
            probes.into_iter().filter_map(|probe| probe.join().ok()?).collect()
        })
    }

    fn read_cached_bridge_fdb(&mut self, bridge: &Link) -> Result<&[(Mac, u32)]> {
        Ok(match self.ports_by_bridge.entry(bridge.index) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let entries = fdb::list_bridge_entries(self.netlink, bridge.index)
                    .or_fail_with(|| format!("cannot read the MACs of `{}`", bridge.name))?;
                let learned = entries.iter().filter(|entry| entry.age_secs.is_some());
                unknown.insert(learned.map(|entry| (entry.mac, entry.port)).collect())
            }
        })
    }
}
