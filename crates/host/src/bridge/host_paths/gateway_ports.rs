//! Finds the bridge port behind which one of the host's gateways is.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::thread;

use super::interfaces::{FrameHop, FramePath, HostInterfaces, InterfaceRole};
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::Mac;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::raw_ip_config::RawRoute;
use netpipe_sys::segment_probe::{ProbeLinkAndVlanTag, probe_for_arp_reply};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{fdb, neigh};

pub(super) struct GatewayPortReader<'a> {
    pub netlink: &'a mut NetlinkSocket,
    pub host_links: &'a [Link],
    pub interfaces: &'a HostInterfaces,
    /// The MACs that each Linux bridge has learned, with their ports.
    pub ports_by_bridge: HashMap<u32, Vec<(Mac, u32)>>,
}

impl GatewayPortReader<'_> {
    pub fn find_ports(&mut self, link: &Link, routes: &[&RawRoute]) -> Result<Vec<String>> {
        let gateways = Vec::from_iter(routes.iter().filter_map(|route| route.gateway));
        if gateways.is_empty() {
            return Ok(Vec::new());
        }

        let paths = self.interfaces.list_paths(&link.name);
        let ports = self.look_up_ports(link, &gateways, &paths)?;
        if ports.is_empty() {
            // The tables forget an idle gateway, and that of Open vSwitch is not in its database.
            let answering = self.probe_ports(&gateways, &paths);
            // Several answers prove nothing: the userspace datapath also forwards the probes that leave a port.
            return Ok(if answering.len() == 1 {
                answering
            } else {
                ports
            });
        }
        Ok(ports)
    }

    /// Finds the gateways in the neighbour table, and their MACs in the forwarding tables of Linux bridges.
    fn look_up_ports(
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
            let learned = self.read_learned_ports(bridge)?.iter();
            port_indices.extend(
                learned
                    .filter(|(mac, _)| macs.contains(mac))
                    .map(|(_, port)| *port),
            );
        }

        let is_found = |link: &&Link| port_indices.contains(&link.index);
        let ports = host_links.iter().filter(is_found);
        Ok(ports.map(|port| port.name.clone()).collect())
    }

    /// Asks for the IPv4 gateways through each uplink, if there are several. A bond is one uplink.
    fn probe_ports(&self, gateways: &[IpAddr], paths: &[FramePath]) -> Vec<String> {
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
                let outlet = ProbeLinkAndVlanTag {
                    link,
                    tag: tag.map(|(id, _)| *id),
                    protocol: tag.map(|(_, protocol)| *protocol).unwrap_or_default(),
                };
                outlets.insert(&link.name, outlet);
            }
        }
        if outlets.len() < 2 {
            return Vec::new();
        }

        let probe_port = |outlet: ProbeLinkAndVlanTag<'_>| {
            let mut probes = Vec::new();
            for gateway in gateways {
                if let IpAddr::V4(gateway) = gateway {
                    probes.push((outlet, *gateway));
                }
            }
            let has_reply = probe_for_arp_reply(&probes, None, &Interrupt::default())?;
            has_reply.then(|| outlet.link.name.clone())
        };
        thread::scope(|scope| {
            let spawn = |outlet| scope.spawn(move || probe_port(outlet));
            let probes = Vec::from_iter(outlets.into_values().map(spawn));
            probes
                .into_iter()
                .filter_map(|probe| probe.join().ok()?)
                .collect()
        })
    }

    fn read_learned_ports(&mut self, bridge: &Link) -> Result<&[(Mac, u32)]> {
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
