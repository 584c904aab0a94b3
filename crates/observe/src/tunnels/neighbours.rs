//! Asks for the machines that may be behind a tunnel, when no record names one and the remote host is silent.
//! A firewall that admits only the tunnel lets their answers through.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread;

use ipnetwork::IpNetwork;

use super::probe::{TunnelProber, as_ipv4};
use super::remote_host::{DISCARD_PORT, answers_ping_or_tcp};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{TunnelKind, VlanId};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::{Netns, other_netns};
use netpipe_sys::segment_probe::{ProbeEgress, probe_for_arp_reply};
use netpipe_sys::{link, neigh};

const MAX_SEARCHED_CONTAINERS: usize = 16;
const MAX_ARP_TARGETS: usize = 64;
/// Each takes two threads.
const MAX_ROUTED_TARGETS: usize = 4;

impl TunnelProber<'_> {
    /// Returns whether a machine answers ARP through the tunnel. The answers through `gre`, which has no ARP, show
    /// only in its link's counters.
    pub(super) fn probe_neighbours_through_tunnel(&self) -> bool {
        if self.local_end.record.encap.kind == TunnelKind::Gre {
            self.send_probes_through_routed_tunnel();
            return false;
        }
        self.probe_tunnel_neighbours_by_arp() == Some(true)
    }

    fn send_probes_through_routed_tunnel(&self) {
        let record = &self.local_end.record;
        let far_addresses = self.remote_end.iter().flat_map(|end| &end.record.addresses);
        let subnets = record.addresses.iter().chain(&record.routes);
        let targets = far_addresses
            .map(IpNetwork::ip)
            .chain(subnets.flat_map(first_two_host_ips_of_subnet))
            .filter(|ip| record.addresses.iter().all(|address| address.ip() != *ip));
        thread::scope(|scope| {
            for ip in targets.take(MAX_ROUTED_TARGETS) {
                scope.spawn(move || answers_ping_or_tcp(ip, DISCARD_PORT));
            }
        });
    }

    fn probe_tunnel_neighbours_by_arp(&self) -> Option<bool> {
        let netlink = &mut NetlinkSocket::open().ok()?;
        let host_link = match self.port {
            Some((bridge, _)) => bridge.link.clone(),
            None => link::find(netlink, self.link_name()).ok()??,
        };

        let mut targets = self.list_containers_neighbours();
        for (index, ip) in neigh::list_dynamic(netlink).ok()? {
            if index == host_link.index {
                targets.insert((None, ip));
            }
        }
        for record in self.list_attachments_on_tunnel_bridge() {
            for address in record.static_and_leased_addresses() {
                targets.remove(&(record.access_vlan(), address.ip()));
            }
        }

        let outlet_for = |vlan| match self.port {
            Some((bridge, port)) => bridge.choose_link_and_tag_for_probe(port, vlan),
            None => ProbeEgress { link: &host_link, tag: None, protocol: host_link.vlan_protocol },
        };
        let targets = [(None, self.remote)].into_iter().chain(targets);
        let probes = targets.filter_map(|(vlan, ip)| Some((outlet_for(vlan), as_ipv4(ip)?)));
        probe_for_arp_reply(&Vec::from_iter(probes.take(MAX_ARP_TARGETS)), None, self.interrupt)
    }

    fn list_attachments_on_tunnel_bridge(&self) -> impl Iterator<Item = &AttachmentRecord> {
        let tunnel = &self.local_end.record;
        let attachments = self.topology.attachments.iter();
        attachments.filter(|record| {
            record.owner.host == tunnel.host && Some(&record.link) == tunnel.bridge.as_ref()
        })
    }

    /// Lists the gateways of the containers that use the tunnel, and whom they have talked to or tried to.
    fn list_containers_neighbours(&self) -> BTreeSet<(Option<VlanId>, IpAddr)> {
        let uses_tunnel = |record: &&AttachmentRecord| {
            self.local_end.carries_vlan(record.access_vlan().unwrap_or(VlanId::DEFAULT).get())
        };
        let mut neighbours = BTreeSet::new();
        for record in self
            .list_attachments_on_tunnel_bridge()
            .filter(uses_tunnel)
            .take(MAX_SEARCHED_CONTAINERS)
        {
            let subnets = record.static_and_leased_addresses();
            let cached = self.read_neighbour_table(record).into_iter().flatten();
            for ip in cached.map(|(_, ip)| ip).chain(record.gateways.iter().copied()) {
                if subnets.is_empty() || subnets.iter().any(|subnet| subnet.contains(ip)) {
                    neighbours.insert((record.access_vlan(), ip));
                }
            }
        }
        neighbours
    }

    fn read_neighbour_table(&self, record: &AttachmentRecord) -> Option<Vec<(u32, IpAddr)>> {
        let path = other_netns::find_path_by_cookie(record.netns_cookie, self.started_at)?;
        let netns = Netns::open(&path).ok()?;
        let netlink = other_netns::run_on_helper_thread(|| netns.run_inside(NetlinkSocket::open));
        neigh::list_dynamic(&mut netlink.ok()?.ok()?).ok()
    }
}

/// Lists a subnet's first two addresses for hosts, which routers and the ends of a tunnel usually have.
fn first_two_host_ips_of_subnet(subnet: &IpNetwork) -> impl Iterator<Item = IpAddr> {
    let has_network_address = subnet.iter().nth(2).is_some();
    subnet.iter().skip(usize::from(has_network_address)).take(2)
}
