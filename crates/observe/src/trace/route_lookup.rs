//! Looks up the route from a container or the host to an address for `netpipe trace`, and explains
//! a missing route.

use std::net::IpAddr;

use super::Blockage;
use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::host_topology::{HostTopology, format_address_placeholder_hint};
use netpipe_base::command;
use netpipe_host::bridge::bridge_record;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::route_get;

impl TraceEndpointNetns {
    /// Returns the route to an address, or a blockage that explains why there is none. `other` is
    /// the endpoint that has the address, if it is on this host, and serves only to improve the
    /// explanation.
    ///
    /// The kernel does the lookup, so policy rules, multipath routes and VRFs are honoured.
    pub fn look_up_route(
        &self,
        to: IpAddr,
        other: Option<&Self>,
        topology: &HostTopology<'_>,
    ) -> Result<EgressRoute, Blockage> {
        let look_up = || route_get::lookup_route_to_ip(&mut NetlinkSocket::open()?, to, None);
        let route = self.netns.run_inside(look_up).ok().and_then(Result::ok);
        let route = route.ok_or_else(|| self.diagnose_missing_route(to, other, topology))?;
        let link = self.link_by_index(route.link);
        let link = link.ok_or_else(|| self.diagnose_missing_route(to, other, topology))?;

        let mut link_addresses = self
            .netns_state
            .addresses_on_link(link.index)
            .filter(|address| address.ip.is_ipv4() == to.is_ipv4() && !address.link_scope);
        Ok(EgressRoute {
            source: route.source.or_else(|| link_addresses.next().map(|address| address.ip.ip())),
            gateway: route.gateway,
            link: link.clone(),
        })
    }

    /// Returns a hint to add an address to the bridge, if the host has none in the subnet of this
    /// container's `ip`.
    pub fn missing_bridge_address_hint(
        &self,
        ip: IpAddr,
        topology: &HostTopology<'_>,
    ) -> Option<String> {
        let address = self.find_address(ip)?;
        let port = topology.find_bridge_port(self.link_by_address(ip)?)?.ok()?;
        let mut bridge_addresses = topology.host.netns_state.addresses_on_link(port.bridge.index);
        let bridge = &port.bridge.name;
        if bridge_addresses.any(|bridge_address| bridge_address.ip.contains(ip)) {
            return None;
        }

        // `--address` replaces the recorded addresses, so the command repeats them.
        let name = bridge.parse().ok();
        let record = name.and_then(|name| bridge_record::find(topology.ctx, &name).ok()?);
        let config = record.and_then(|record| record.config);
        let mut command = command!("netpipe bridge add", bridge);
        for recorded in config.iter().flat_map(|config| &config.addresses) {
            command = command.literal("--address").word(recorded);
        }
        let placeholder = format_address_placeholder_hint(&address.ip);
        Some(command.literal("--address").words(placeholder).to_string())
    }

    /// Explains why there is no route to `to`, by trying the most basic causes first.
    fn diagnose_missing_route(
        &self,
        to: IpAddr,
        other: Option<&Self>,
        topology: &HostTopology<'_>,
    ) -> Blockage {
        let name = &self.name;
        if self.is_host {
            let hint = other.and_then(|other| other.missing_bridge_address_hint(to, topology));
            let hint =
                hint.unwrap_or_else(|| command!("ip route add", to, "via ROUTER").to_string());
            return Blockage::new(name, format!("this host has no route to {to}"), hint);
        }

        let Some(link) = self.links_except_lo_and_fallback_tunnels().next() else {
            let hint = topology.format_attach_command_hint(name, other);
            return Blockage::new(name, "it has no network interface", hint);
        };
        let down_link = self.find_down_link_in_subnet(to).or((!link.up).then_some(link));
        if let Some(link) = down_link {
            return self.link_down_blockage(link);
        }

        let mut addresses = self.global_addresses();
        let Some(address) = addresses.find(|address| address.ip.is_ipv4() == to.is_ipv4()) else {
            let reason = format!("`{}` has no address in the family of {to}", link.name);
            let hint = match topology.attachment_of_link(self, link) {
                Some(record) => command!(
                    "netpipe attach",
                    name,
                    record.link_name_for_display(),
                    "ADDRESS --ifname",
                    link.name
                )
                .to_string(),
                None => topology.format_attach_command_hint(name, other),
            };
            return Blockage::new(name, reason, hint);
        };

        // The addresses are in place, so a route is missing.
        let destination_address = other.and_then(|other| other.find_address(to));
        if let Some(on_link) = self.global_addresses().find(|address| address.ip.contains(to)) {
            let subnet = format!("{}/{}", on_link.ip.network(), on_link.ip.prefix());
            let reason = format!("its route to its own subnet {subnet} is missing");
            let dev = self.netns_state.link_name(on_link.link).unwrap_or("INTERFACE");
            let hint = self
                .format_command_in_netns(&command!("ip route add", subnet, "dev", dev).to_string());
            return Blockage::new(name, reason, hint).with_hint_marked_final();
        }
        if let Some(destination) = destination_address {
            return self.subnet_mismatch_blockage(address, destination, topology);
        }

        let hint = self.missing_route_hint("default", address, topology);
        Blockage::new(name, format!("it has no route to {to}"), hint).with_may_need_nat_flag()
    }

    /// Returns the interface in the subnet of `to` if it is down, in which case the kernel has
    /// removed its routes.
    fn find_down_link_in_subnet(&self, to: IpAddr) -> Option<&Link> {
        let address = self.global_addresses().find(|address| address.ip.contains(to))?;
        self.link_by_index(address.link).filter(|link| !link.up)
    }

    pub fn subnet_mismatch_blockage(
        &self,
        source: &InterfaceAddress,
        destination: &InterfaceAddress,
        topology: &HostTopology<'_>,
    ) -> Blockage {
        let source_ip = source.ip;
        let destination_ip = destination.ip;
        let name = &self.name;
        let reason = format!(
            "{source_ip} and {destination_ip} are in different subnets, and no route connects them"
        );
        let subnet = format!("{}/{}", destination_ip.network(), destination_ip.prefix());
        let route = self.missing_route_hint(&subnet, source, topology);
        let hint = format!("give both addresses of one subnet, or add a route: {route}");
        Blockage::new(name, reason, hint)
    }

    /// Returns the command that adds a route to `destination`, through a guessed gateway in the
    /// subnet of `address`, or else the placeholder `ROUTER`.
    fn missing_route_hint(
        &self,
        destination: &str,
        address: &InterfaceAddress,
        topology: &HostTopology<'_>,
    ) -> String {
        let router = topology.guess_gateway(self, address);
        let router = router.map_or_else(|| "ROUTER".to_owned(), |ip| ip.to_string());
        let comment = format_persistent_route_shell_comment(destination, &router);
        let add = command!("netpipe route", self.name, "add", destination, "via", router);
        format!("{add} {comment}")
    }
}

/// Returns a shell comment for a `netpipe route` command, whose route ends when the container stops.
pub(super) fn format_persistent_route_shell_comment(destination: &str, router: &str) -> String {
    let option = match destination {
        "default" => format!("--gateway {router}"),
        _ => format!("--route {destination},via={router}"),
    };
    format!("# until a restart; to keep the route, repeat its attach with {option} --exact")
}
