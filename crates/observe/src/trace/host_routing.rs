//! Traces the part of the path that this host routes between its interfaces.

use std::net::IpAddr;

use super::bridged::build_ping_flow_to_host;
use super::endpoint::EgressRoute;
use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_host::direct_route;
use netpipe_host::firewall_check::build_reverse_flow;
use netpipe_sys::firewall::{AllowRuleLinksAndSubnets, FilterHook, SimulatedFlow};
use netpipe_sys::link::Link;
use netpipe_sys::route::route_get;
use netpipe_sys::{arp_probe, conntrack, forwarding, reachability, sysctl};

impl PathWalker<'_> {
    /// Follows the path from the container to its gateway, and onward if the gateway is this host.
    pub(super) fn walk_via_gateway(
        &mut self,
        egress: &EgressRoute,
        gateway: IpAddr,
    ) -> Result<Option<Blockage>> {
        if let Some(stop) = self.walk_across_bridge(egress, gateway)? {
            return Ok(Some(stop));
        }
        let host = &self.wiring.host;
        let record = self.wiring.attachment_of_link(self.from, &egress.link);
        let network = record.and_then(|record| self.wiring.managed_network_of(record));
        let has_nat = network.is_some_and(|it| it.spec.nat && it.spec.gateways.contains(&gateway));
        let Some(entry) = host.link_by_address(gateway).cloned() else {
            if has_nat {
                let why = format!("the gateway {gateway} is missing on its bridge");
                return Ok(Some(Blockage::with_repair_hint(&self.ctx.host, why)));
            }
            self.add_hop("gateway", "", gateway.to_string());
            return Ok(None);
        };
        let own = self.ctx.host.clone();
        let is_own = host.link_by_address(self.address).is_some();
        if !is_own
            && let Some(key) = forwarding::find_disabled_sysctl(gateway.is_ipv6(), &entry.name)
        {
            let why = "this host does not forward packets";
            return Ok(Some(Blockage::new(own, why, format!("sysctl -w {key}=1"))));
        }
        let on = match host.look_up_route(self.address, self.to, self.wiring) {
            Ok(on) => on,
            Err(stop) => return Ok(Some(self.check_subnet_mismatch().unwrap_or(stop))),
        };
        // The kernel routes the host's own addresses over `lo`; show the link that has the address.
        let exit = &host
            .link_by_address(self.address)
            .unwrap_or(&on.link)
            .name
            .clone();
        let detail = match *exit == entry.name {
            true => self.address.to_string(),
            false if has_nat && self.to.is_none() => {
                format!(
                    "routed from {} to {exit}{}",
                    entry.name,
                    on.format_nat_suffix()
                )
            }
            false => format!("routed from {} to {exit}", entry.name),
        };
        self.add_hop(&own, exit, detail);
        let Some(source) = egress.source else {
            return Ok(self.walk_host_to_container(&on));
        };
        if let Some(stop) = self
            .check_rp_filter(source, &entry)?
            .or(self.walk_host_to_container(&on))
        {
            return Ok(Some(stop));
        }
        self.exit = self.to.is_none().then_some(on);
        if is_own {
            self.check_host_firewall(build_ping_flow_to_host(&entry, source, self.address))
        } else {
            self.check_host_firewall(self.build_forwarded_flow(&entry.name, source, exit))
        }
    }

    /// The flow of routed packets. Those of a direct route are allowed by its subnet.
    fn build_forwarded_flow(&self, entry: &str, source: IpAddr, exit: &str) -> SimulatedFlow {
        let mut flow = SimulatedFlow::new_routed(entry, source, exit, self.address);
        let mut routes = direct_route::list_readable_records(self.ctx)
            .into_iter()
            .flatten();
        if let Some(route) = routes.find(|route| route.subnet.contains(self.address)) {
            flow.scope = AllowRuleLinksAndSubnets {
                destination: Some(route.subnet),
                ..AllowRuleLinksAndSubnets::default()
            };
        }
        flow
    }

    /// Detects two containers that share a bridge but are in different subnets.
    fn check_subnet_mismatch(&self) -> Option<Blockage> {
        let bridge = |link: &Link| Some(self.wiring.find_segment(link)?.link);
        let to = self.to?;
        let theirs = to.find_address(self.address)?;
        let there = bridge(to.link_by_address(self.address)?)?;
        let mut own = self.from.inside.links.iter();
        let own = own.find(|link| bridge(link).as_ref() == Some(&there))?;
        let is_alike = |ip: IpAddr| ip.is_ipv4() == self.address.is_ipv4();
        let mut ours = self.from.global_addresses();
        let ours = ours.find(|held| held.link == own.index && is_alike(held.ip.ip()))?;
        Some(
            self.from
                .subnet_mismatch_blockage(ours, theirs, self.wiring),
        )
    }

    /// Strict `rp_filter` drops packets that arrive on another interface than the replies would
    /// use.
    fn check_rp_filter(&self, source: IpAddr, entry: &Link) -> Result<Option<Blockage>> {
        let name = &entry.name;
        let key = |name: &str| format!("net/ipv4/conf/{name}/rp_filter");
        let settings = [name.as_str(), "all"].into_iter().map(key);
        let settings = settings.filter_map(|key| sysctl::get(&key)?.parse::<u8>().ok());
        // The kernel uses the larger value; 2 is loose mode.
        let is_strict = settings.max() == Some(1);
        if !is_strict || !source.is_ipv4() {
            return Ok(None);
        }
        let back = route_get::lookup_route_to_ip(&mut self.ctx.open_host_netlink()?, source, None);
        Ok(back.is_ok_and(|back| back.link != entry.index).then(|| {
            let why = format!(
                "rp_filter drops packets of {source} that come by `{name}`: the return route uses \
                 another interface"
            );
            let hint = format!("sysctl -w net.ipv4.conf.{name}.rp_filter=2, and the same of `all`");
            Blockage::new(&self.ctx.host, why, hint)
        }))
    }

    /// Follows a path that starts on this host.
    pub(super) fn walk_from_host(&mut self, egress: &EgressRoute) -> Result<Option<Blockage>> {
        let stop = self.walk_host_to_container(egress);
        let Some(source) = egress.source.filter(|_| stop.is_none()) else {
            return Ok(stop);
        };
        let what = format!("traffic from this host to `{}`", egress.link.name);
        let mut flow = build_reverse_flow(
            build_ping_flow_to_host(&egress.link, self.address, source),
            what,
            FilterHook::Output,
        );
        flow.scope.destination = Some(self.address.into());
        self.check_host_firewall(flow)
    }

    /// Follows the path from the host's interface into the container.
    pub(super) fn walk_host_to_container(&mut self, egress: &EgressRoute) -> Option<Blockage> {
        let to = self.to.filter(|to| !to.is_host)?;
        let wiring = self.wiring;
        let inner = match to.require_usable_link(self.address) {
            Ok(inner) => inner,
            Err(stop) => return Some(stop),
        };
        let exit = &egress.link;
        if egress.gateway.is_none()
            && wiring
                .find_parent_nic(inner)
                .is_some_and(|it| it.index == exit.index)
        {
            self.if_unanswered = Some(self.missing_host_shim_blockage(to, inner, exit));
        }
        if wiring.find_host_veth_end(inner)?.index == exit.index {
            return None;
        }
        let port = match wiring.find_bridge_port(inner)? {
            Ok(port) => port,
            Err(stop) => return Some(stop),
        };
        // The host may have its address on a VLAN of the bridge.
        if [Some(exit.index), exit.peer].contains(&Some(port.bridge.index)) {
            return self.check_port_forwards(&port);
        }
        let why = format!(
            "packets to {} leave by `{}`, and `{}` is on `{}`",
            self.address, exit.name, to.name, port.bridge.name
        );
        let hint = to
            .missing_bridge_address_hint(self.address, wiring)
            .unwrap_or_else(|| {
                "ip route show: two interfaces have the same subnet, or a route is wrong".to_owned()
            });
        Some(Blockage::new(&self.ctx.host, why, hint))
    }

    /// `leaving` is the container's way, and `exit` the host's.
    pub(super) fn probe_beyond_host(
        &self,
        egress: &EgressRoute,
        exit: &EgressRoute,
    ) -> Result<Option<Blockage>> {
        let own = &self.ctx.host;
        let to = self.address;
        let link = &exit.link;
        if reachability::answers_ping(to, 8) {
            return Ok(self.check_missing_masquerade(egress, exit));
        }
        let next = exit.gateway.unwrap_or(to);
        let by = link
            .mac
            .map(|mac| arp_probe::ProbeSourceInterface::new(link.index, mac));
        let ask = |by| arp_probe::probe_addresses_in_use(by, &[next], &self.ctx.interrupt);
        let answers = by.map(ask).transpose()?;
        let why = if answers.is_some_and(|answers| answers.from.is_empty()) {
            format!("nobody on `{}` answers for {next}", link.name)
        } else {
            format!(
                "packets leave by `{}`, and {to} does not answer this host either",
                link.name
            )
        };
        Ok(Some(
            Blockage::new(own, why, format!("netpipe trace host {to}")).without_drift_repair_hint(),
        ))
    }

    /// Detects a source address that the other side cannot answer to.
    fn check_missing_masquerade(
        &self,
        egress: &EgressRoute,
        exit: &EgressRoute,
    ) -> Option<Blockage> {
        let to = self.address;
        let source = egress.source?;
        let link = &exit.link.name;
        if conntrack::is_ping_source_natted(source, to, reachability::own_echo_id()).ok()? {
            return None;
        }
        let record = self.wiring.attachment_of_link(self.from, &egress.link);
        if record.is_some_and(|record| self.wiring.managed_network_of(record).is_some()) {
            // netpipe has its own rules for these, which the caller compares with the records.
            return None;
        }
        let held = self.from.find_address(source)?.ip;
        let subnet = format!("{}/{}", held.network(), held.prefix());
        let why = format!(
            "{to} answers this host, but not {source}: nothing masquerades {subnet} on `{link}`, and \
             the other side may have no route back"
        );
        let via = exit.source?;
        let program = if to.is_ipv4() {
            "iptables"
        } else {
            "ip6tables"
        };
        let hint = match self.far {
            Some(far) => format!(
                "on `{}`: netpipe direct-route add {subnet} via {via}",
                far.owner.host
            ),
            None => format!(
                "{program} -t nat -A POSTROUTING -s {subnet} -o {link} -j MASQUERADE # or on {}: \
                 ip route add {subnet} via {via}",
                exit.gateway.unwrap_or(to)
            ),
        };
        Some(Blockage::new(&self.ctx.host, why, hint).without_drift_repair_hint())
    }
}
