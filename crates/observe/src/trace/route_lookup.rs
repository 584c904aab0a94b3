//! The route that an end has to an address, or why it has none.

use std::net::IpAddr;

use super::Blockage;
use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::host_topology::{HostTopology, free_address_placeholder};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;

impl TraceEndpointNetns {
    /// The outgoing interface for an address, or the reason why there is none.
    ///
    /// The kernel does the lookup, so policy rules, multipath routes and VRFs are honoured.
    pub fn look_up_route(
        &self,
        to: IpAddr,
        other: Option<&Self>,
        topology: &HostTopology<'_>,
    ) -> Result<EgressRoute, Blockage> {
        let ask = || route_get::lookup_route_to_ip(&mut NetlinkSocket::open()?, to, None);
        let way = self.netns.run_inside(ask).ok().and_then(Result::ok);
        let way = way.ok_or_else(|| self.diagnose_missing_route(to, other, topology))?;
        let link = self.link_by_index(way.link);
        let link = link.ok_or_else(|| self.diagnose_missing_route(to, other, topology))?;
        let own = self.inside.addresses_on_link(link.index);
        let mut own = own.filter(|held| held.ip.is_ipv4() == to.is_ipv4() && !held.link_scope);
        Ok(EgressRoute {
            source: way.source.or_else(|| own.next().map(|held| held.ip.ip())),
            gateway: way.gateway,
            link: link.clone(),
        })
    }

    /// The hint for a host that is not in the subnet of this container's address.
    pub fn missing_bridge_address_hint(
        &self,
        ip: IpAddr,
        topology: &HostTopology<'_>,
    ) -> Option<String> {
        let held = self.find_address(ip)?;
        let port = topology.find_bridge_port(self.link_by_address(ip)?)?.ok()?;
        let mut own = topology.host.inside.addresses_on_link(port.bridge.index);
        let bridge = &port.bridge.name;
        let free = free_address_placeholder(&held.ip);
        let is_missing = !own.any(|own| own.ip.contains(ip));
        is_missing.then(|| format!("netpipe bridge add {bridge} --address {free}"))
    }

    fn diagnose_missing_route(
        &self,
        to: IpAddr,
        other: Option<&Self>,
        topology: &HostTopology<'_>,
    ) -> Blockage {
        let name = &self.name;
        if self.is_host {
            let hint = other.and_then(|other| other.missing_bridge_address_hint(to, topology));
            let hint = hint.unwrap_or_else(|| format!("ip route add {to} via ROUTER"));
            return Blockage::new(name, format!("this host has no route to {to}"), hint);
        }
        let Some(link) = self.non_builtin_links().next() else {
            let hint = topology.attach_command_hint(name, other);
            return Blockage::new(name, "it has no network interface", hint);
        };
        if let Some(link) = self
            .find_down_link_in_subnet(to)
            .or(Some(link).filter(|link| !link.up))
        {
            return self.link_down_blockage(link);
        }
        let mut own = self.global_addresses();
        let Some(held) = own.find(|held| held.ip.is_ipv4() == to.is_ipv4()) else {
            let why = format!("`{}` has no address of the family of {to}", link.name);
            let hint = match topology.attachment_of_link(self, link) {
                Some(record) => format!(
                    "netpipe attach {name} {} ADDRESS --ifname {}",
                    record.link_label(),
                    link.name
                ),
                None => topology.attach_command_hint(name, other),
            };
            return Blockage::new(name, why, hint);
        };
        let meets = other.and_then(|other| other.find_address(to));
        if let Some(near) = self.global_addresses().find(|held| held.ip.contains(to)) {
            let subnet = format!("{}/{}", near.ip.network(), near.ip.prefix());
            let why = format!("its route to its own subnet {subnet} is missing");
            let dev = self.inside.link_name(near.link).unwrap_or("INTERFACE");
            let hint = self.format_command_in_netns(&format!("ip route add {subnet} dev {dev}"));
            return Blockage::new(name, why, hint).without_drift_repair_hint();
        }
        if let Some(theirs) = meets {
            return self.subnet_mismatch_blockage(held, theirs, topology);
        }
        let hint = self.missing_route_hint("default", held, topology);
        Blockage::new(name, format!("it has no route to {to}"), hint)
    }

    /// The interface in that subnet, if it is down: the kernel has then removed its routes.
    fn find_down_link_in_subnet(&self, to: IpAddr) -> Option<&Link> {
        let held = self.global_addresses().find(|held| held.ip.contains(to))?;
        self.link_by_index(held.link).filter(|link| !link.up)
    }

    pub fn subnet_mismatch_blockage(
        &self,
        ours: &InterfaceAddress,
        theirs: &InterfaceAddress,
        topology: &HostTopology<'_>,
    ) -> Blockage {
        let own = ours.ip;
        let far = theirs.ip;
        let name = &self.name;
        let why = format!("{own} and {far} are in different subnets, and no route connects them");
        let subnet = format!("{}/{}", far.network(), far.prefix());
        let route = self.missing_route_hint(&subnet, ours, topology);
        let hint = format!("give both addresses of one subnet, or add a route: {route}");
        Blockage::new(name, why, hint)
    }

    fn missing_route_hint(
        &self,
        destination: &str,
        held: &InterfaceAddress,
        topology: &HostTopology<'_>,
    ) -> String {
        let router = topology.guess_gateway(self, held);
        let router = router.map_or_else(|| "ROUTER".to_owned(), |ip| ip.to_string());
        format!("netpipe route {} add {destination} via {router}", self.name)
    }
}
