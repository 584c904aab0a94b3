//! The part of `netpipe trace` that follows packets which this host routes between its interfaces.
//!
//! `egress` is the container's own route, and `host_route` the one on which the host sends the
//! packets onward. `inner` is the destination container's interface.

use std::net::IpAddr;

use super::bridged::build_simulated_ping_to_host;
use super::endpoint::EgressRoute;
use super::{Blockage, PathWalker, describe_missing_reply};
use netpipe_base::{Result, command};
use netpipe_host::direct_route;
use netpipe_host::firewall_check::build_reverse_flow;
use netpipe_sys::firewall::{AllowRuleScope, FilterHook, IpFamily, SimulatedFlow};
use netpipe_sys::link::Link;
use netpipe_sys::route::route_get;
use netpipe_sys::{arp_probe, conntrack, forwarding, reachability, sysctl};

/// A ping payload size, in bytes, that fits every MTU.
const SMALL_PING_BYTES: usize = 8;

impl PathWalker<'_> {
    /// Follows the path from the container to its gateway, and onward if the gateway is this host.
    pub(super) fn walk_via_gateway(
        &mut self,
        egress: &EgressRoute,
        gateway: IpAddr,
    ) -> Result<Option<Blockage>> {
        if let Some(blockage) = self.walk_across_bridge(egress, gateway)? {
            return Ok(Some(blockage));
        }

        let has_nat = self.is_nat_gateway(egress, gateway);
        let topology = self.topology;
        let Some(ingress_link) = topology.host.link_by_address(gateway) else {
            // For a `--nat` network, netpipe has put the gateway's address on the bridge, so
            // someone must have removed it. Any other gateway is just another machine.
            if has_nat {
                let reason = format!("the gateway {gateway} is missing on its bridge");
                return Ok(Some(Blockage::new_with_host_repair_hint(&self.ctx.host, reason)));
            }
            self.add_hop("gateway", "", gateway.to_string());
            return Ok(None);
        };

        if let Some(blockage) = self.check_host_forwards(ingress_link, IpFamily::from_ip(gateway)) {
            return Ok(Some(blockage));
        }
        let host_route = match topology.host.look_up_route(self.address, self.to, topology) {
            Ok(host_route) => host_route,
            // The host has no route. If both containers are on one bridge with different subnets,
            // that is the better explanation.
            Err(no_route) => return Ok(Some(self.check_subnet_mismatch().unwrap_or(no_route))),
        };
        self.add_routed_hop(ingress_link, &host_route, has_nat);

        // The checks of `rp_filter` and of the firewall need the packets' source address.
        match egress.source {
            Some(source) => self.walk_through_host(source, ingress_link, host_route),
            None => Ok(self.walk_host_to_container(&host_route)),
        }
    }

    fn is_nat_gateway(&self, egress: &EgressRoute, gateway: IpAddr) -> bool {
        let record = self.topology.attachment_of_link(self.from, &egress.link);
        let network = record.and_then(|record| self.topology.managed_network_of(record));
        network.is_some_and(|network| network.spec.nat && network.spec.gateways.contains(&gateway))
    }

    fn is_destination_this_host(&self) -> bool {
        self.topology.host.link_by_address(self.address).is_some()
    }

    /// Checks that the host forwards packets from `ingress_link`, unless they are for the host itself.
    fn check_host_forwards(&self, ingress_link: &Link, family: IpFamily) -> Option<Blockage> {
        if self.is_destination_this_host() {
            return None;
        }
        let key = forwarding::find_sysctl_blocking_forwarding(family, &ingress_link.name)?;
        let reason = "this host does not forward packets";
        let hint = command!("sysctl -w", format!("{key}=1")).to_string();
        Some(Blockage::new(&self.ctx.host, reason, hint).with_may_need_nat_flag())
    }

    /// Returns the name of the host's link that the packets are routed to. The kernel routes the host's
    /// own addresses over `lo`, so for those it is the link that has the address.
    fn outgoing_link_name(&self, host_route: &EgressRoute) -> String {
        let link_with_address = self.topology.host.link_by_address(self.address);
        link_with_address.unwrap_or(&host_route.link).name.clone()
    }

    fn add_routed_hop(&mut self, ingress_link: &Link, host_route: &EgressRoute, has_nat: bool) {
        let outgoing_name = self.outgoing_link_name(host_route);
        let detail = if outgoing_name == ingress_link.name {
            // The packets stay on the link that they came from, as when the destination is the
            // gateway itself.
            self.address.to_string()
        } else if has_nat && self.to.is_none() {
            format!(
                "routed from {} to {outgoing_name}{}",
                ingress_link.name,
                host_route.format_nat_suffix()
            )
        } else {
            format!("routed from {} to {outgoing_name}", ingress_link.name)
        };
        self.add_hop(&self.ctx.host, &outgoing_name, detail);
    }

    /// Follows packets from `source` that arrive on `ingress_link` through the host's reverse path
    /// filter, along `host_route`, and through the host's firewall.
    fn walk_through_host(
        &mut self,
        source: IpAddr,
        ingress_link: &Link,
        host_route: EgressRoute,
    ) -> Result<Option<Blockage>> {
        // Walk on even if `rp_filter` drops the packets, but report that blockage first.
        let rp_filter_blockage = self.check_rp_filter(source, ingress_link)?;
        let onward_blockage = self.walk_host_to_container(&host_route);
        if let Some(blockage) = rp_filter_blockage.or(onward_blockage) {
            return Ok(Some(blockage));
        }

        let flow = if self.is_destination_this_host() {
            build_simulated_ping_to_host(ingress_link, source, self.address)
        } else {
            self.build_forwarded_flow(
                &ingress_link.name,
                source,
                &self.outgoing_link_name(&host_route),
            )
        };
        // If the packets leave for another machine, later probes continue along this route.
        self.host_egress = self.to.is_none().then_some(host_route);
        let blockage = self.find_host_firewall_ping_blockage(flow)?;
        // NAT opens a firewall that denies by default, but overrides no rule for this traffic.
        Ok(blockage.map(|blockage| Blockage { may_need_nat: blockage.is_certain, ..blockage }))
    }

    /// Describes the packets that the host forwards, for the simulation of its firewall.
    ///
    /// `scope` is what a suggested allow rule would cover. If the destination is behind a route
    /// from `netpipe direct-route`, that is the route's whole subnet.
    fn build_forwarded_flow(
        &self,
        ingress_name: &str,
        source: IpAddr,
        outgoing_name: &str,
    ) -> SimulatedFlow {
        let mut flow = SimulatedFlow::new_routed(ingress_name, source, outgoing_name, self.address);
        let mut routes = direct_route::list_readable_records(self.ctx).into_iter().flatten();
        if let Some(route) = routes.find(|route| route.subnet.contains(self.address)) {
            flow.scope =
                AllowRuleScope { destination: Some(route.subnet), ..AllowRuleScope::default() };
        }
        flow
    }

    /// Detects two containers that share a bridge but are in different subnets.
    fn check_subnet_mismatch(&self) -> Option<Blockage> {
        let bridge_of = |link: &Link| Some(self.topology.find_segment(link)?.link);
        let to = self.to?;
        let destination_address = to.find_address(self.address)?;
        let destination_bridge = bridge_of(to.link_by_address(self.address)?)?;

        let source_link = self
            .from
            .netns_state
            .links
            .iter()
            .find(|link| bridge_of(link).as_ref() == Some(&destination_bridge))?;
        let is_same_family = |ip: IpAddr| ip.is_ipv4() == self.address.is_ipv4();
        let source_address = self
            .from
            .global_addresses()
            .find(|address| address.link == source_link.index && is_same_family(address.ip.ip()))?;

        Some(self.from.subnet_mismatch_blockage(source_address, destination_address, self.topology))
    }

    /// Detects strict `rp_filter`, which drops a packet if the reply would leave by another
    /// interface than the packet arrived on.
    fn check_rp_filter(&self, source: IpAddr, ingress_link: &Link) -> Result<Option<Blockage>> {
        let name = &ingress_link.name;
        let sysctl_key = |name: &str| format!("net/ipv4/conf/{name}/rp_filter");
        let settings = [name.as_str(), "all"]
            .into_iter()
            .map(sysctl_key)
            .filter_map(|sysctl_key| sysctl::get(&sysctl_key)?.parse::<u8>().ok());
        // The kernel uses the larger of the interface's and the `all` value of `rp_filter`: 1 is
        // strict mode, 2 is loose mode.
        let is_strict = settings.max() == Some(1);
        // `rp_filter` exists for IPv4 alone.
        if !is_strict || !source.is_ipv4() {
            return Ok(None);
        }

        let return_route =
            route_get::lookup_route_to_ip(&mut self.ctx.open_host_netlink()?, source, None);
        let returns_by_other_link =
            return_route.is_ok_and(|route| route.link != ingress_link.index);
        if !returns_by_other_link {
            return Ok(None);
        }

        let reason = format!(
            "rp_filter drops packets from {source} that arrive on `{name}`: the return \
             route uses another interface"
        );
        let hint = format!(
            "{}, and the same for `all`",
            command!("sysctl -w", format!("net.ipv4.conf.{name}.rp_filter=2"))
        );
        Ok(Some(Blockage::new(&self.ctx.host, reason, hint)))
    }

    pub(super) fn trace_path_from_host(
        &mut self,
        egress: &EgressRoute,
    ) -> Result<Option<Blockage>> {
        if let Some(blockage) = self.walk_host_to_container(egress) {
            return Ok(Some(blockage));
        }
        let Some(source) = egress.source else {
            return Ok(None);
        };

        // Describe the outgoing traffic as the reverse of a ping from the destination to this host.
        let description = format!("traffic from this host to `{}`", egress.link.name);
        let mut flow = build_reverse_flow(
            build_simulated_ping_to_host(&egress.link, self.address, source),
            description,
            FilterHook::Output,
        );
        flow.scope.destination = Some(self.address.into());
        self.find_host_firewall_ping_blockage(flow)
    }

    /// Follows the path from the host's interface into the destination. Finds no blockage if the
    /// destination is not a local container, or is not behind a veth pair.
    pub(super) fn walk_host_to_container(&mut self, egress: &EgressRoute) -> Option<Blockage> {
        let to = self.to.filter(|to| !to.is_host)?;
        let topology = self.topology;
        let inner = match to.require_usable_link(self.address) {
            Ok(inner) => inner,
            Err(blockage) => return Some(blockage),
        };

        // The host cannot reach a macvlan through the macvlan's own parent NIC. Save that
        // explanation, to report it if no reply arrives.
        let host_link = &egress.link;
        if egress.gateway.is_none()
            && topology.find_parent_nic(inner).is_some_and(|parent| parent.index == host_link.index)
        {
            self.if_unanswered =
                Some(self.host_cannot_reach_macvlan_blockage(to, inner, host_link));
        }

        // The route may lead straight into the container's veth pair.
        if topology.find_host_veth_end(inner)?.index == host_link.index {
            return None;
        }
        let port = match topology.find_bridge_port(inner)? {
            Ok(port) => port,
            Err(blockage) => return Some(blockage),
        };
        // The host's address may be on a VLAN interface of the bridge.
        let is_bridge_or_its_vlan =
            host_link.index == port.bridge.index || host_link.peer == Some(port.bridge.index);
        if is_bridge_or_its_vlan {
            return self.check_port_forwards(&port);
        }

        let reason = format!(
            "packets to {} leave by `{}`, and `{}` is on `{}`",
            self.address, host_link.name, to.name, port.bridge.name
        );
        let hint = to.missing_bridge_address_hint(self.address, topology).unwrap_or_else(|| {
            "ip route show: two interfaces have the same subnet, or a route is wrong".to_owned()
        });
        Some(Blockage::new(&self.ctx.host, reason, hint))
    }

    /// Probes the destination from the host, to find out whether packets are lost beyond the host.
    pub(super) fn probe_destination_from_host(
        &self,
        egress: &EgressRoute,
        host_route: &EgressRoute,
    ) -> Result<Option<Blockage>> {
        let host = &self.ctx.host;
        let destination_ip = self.address;
        let link = &host_route.link;
        // The host itself reaches the destination, so the likely fault is that replies cannot find
        // their way back to the container.
        if reachability::answers_ping(destination_ip, SMALL_PING_BYTES) {
            return Ok(self.check_missing_masquerade(egress, host_route));
        }

        // The host gets no reply either. Asking for the next hop's MAC address shows whether the
        // fault is on the local link or further away.
        let next_hop = host_route.gateway.unwrap_or(destination_ip);
        // A link without a MAC address, such as a WireGuard tunnel, cannot be probed in this way.
        let probe_interface =
            link.mac.map(|mac| arp_probe::ProbeSourceInterface::new(link.index, mac));
        let probe =
            |source| arp_probe::probe_addresses_in_use(source, &[next_hop], &self.ctx.interrupt);
        let probe_result = probe_interface.map(probe).transpose()?;
        let reason = if probe_result.is_some_and(|probe_result| probe_result.responders.is_empty())
        {
            format!("{} on `{}`", describe_missing_reply(next_hop), link.name)
        } else {
            format!(
                "packets leave by `{}`, and {destination_ip} does not respond to this host either",
                link.name
            )
        };
        Ok(Some(
            Blockage::new(host, reason, command!("netpipe trace host", destination_ip).to_string())
                .with_hint_marked_final(),
        ))
    }

    /// Detects a source address that is not masqueraded, so that the destination has no route for
    /// its replies.
    fn check_missing_masquerade(
        &self,
        egress: &EgressRoute,
        host_route: &EgressRoute,
    ) -> Option<Blockage> {
        let destination_ip = self.address;
        let source = egress.source?;
        let link = &host_route.link.name;
        // Connection tracking shows whether the trace's own pings were translated. If they were,
        // masquerading is not the problem.
        if conntrack::is_ping_source_natted(source, destination_ip, reachability::own_echo_id())
            .ok()?
        {
            return None;
        }

        let record = self.topology.attachment_of_link(self.from, &egress.link);
        if record.is_some_and(|record| self.topology.managed_network_of(record).is_some()) {
            // Report nothing for a network that netpipe manages. netpipe installs the NAT rules of
            // such a network itself, and the caller compares them with the records.
            return None;
        }

        let address = self.from.find_address(source)?.ip;
        let subnet = format!("{}/{}", address.network(), address.prefix());
        let reason = format!(
            "{destination_ip} replies to this host, but not to {source}: nothing masquerades {subnet} on \
             `{link}`, and the other side may have no return route"
        );

        let host_source_ip = host_route.source?;
        let program = if destination_ip.is_ipv4() { "iptables" } else { "ip6tables" };
        // For a container on another host, a route back there is the fix. For any other
        // destination, offer masquerading here or a route on the next hop.
        let hint = match self.remote_attachment {
            Some(remote) => format!(
                "on `{}`: {}",
                remote.owner.host,
                command!("netpipe direct-route add", subnet, "via", host_source_ip)
            ),
            None => format!(
                "{} # or on {}: {}",
                command!(program, "-t nat -A POSTROUTING -s", subnet, "-o", link, "-j MASQUERADE"),
                host_route.gateway.unwrap_or(destination_ip),
                command!("ip route add", subnet, "via", host_source_ip)
            ),
        };
        let blockage = Blockage::new(&self.ctx.host, reason, hint);
        Some(blockage.with_hint_marked_final().with_may_need_nat_flag())
    }
}
