//! Tells the user which rules of the host's firewall would stop the traffic that netpipe has just
//! been asked to carry.
//!
//! A simulator runs a typical packet, a *flow*, through the rules, and returns each rule or policy
//! that would stop it (a *blocker*) with a suggested fix. The flow's `scope` says how narrow that
//! can be. This module changes no rules. Elsewhere, netpipe overrides only a DROP policy of the
//! iptables FORWARD chain; opening the firewall further is the administrator's decision.

mod tunnels;

use std::io::BufReader;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use ipnetwork::IpNetwork;

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, agent, links};
use netpipe_plan::router::names;
use netpipe_registry::keys;
use netpipe_registry::port::DirectRouteRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::PortProtocol;
use netpipe_sys::firewall::{
    AllowRuleScope, FilterHook, FirewallBlockerAdvice, FirewallSimulator, FlowProtocol,
    SimulatedFlow,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::route::route_get;
use netpipe_sys::{addr, procfile};

const DHCP_SERVER_PORT: u16 = 67;

/// An IPv4 address for simulated packets, from the benchmarking range (RFC 2544).
const SAMPLE_EXTERNAL_IPV4: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);

/// An IPv6 address for simulated packets, from the benchmarking range (RFC 5180).
const SAMPLE_EXTERNAL_IPV6: Ipv6Addr = Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 2);

/// The maximum number of an attachment's ports to check against the firewall. A port range may have
/// thousands.
pub const MAX_CHECKED_PORTS: usize = 16;

/// Runs `run_checks` and warns about every blocking rule that it finds. An unreadable firewall does
/// not fail the command; `doctor` reports that problem.
pub fn warn_of_blocking_rules(
    ctx: &Context,
    run_checks: impl FnOnce(&mut FirewallBlockerCollector<'_>) -> Result<()>,
) {
    if let Ok(mut collector) = FirewallBlockerCollector::new(ctx) {
        let _ = run_checks(&mut collector);
        for blocker in &collector.blockers {
            ctx.warn_once(blocker.to_string());
        }
    }
}

/// The interface name in a flow for which no interface is known.
const UNNAMED_LINK: &str = "";

/// Collects the firewall rules that block the traffic of several objects, without duplicates.
pub struct FirewallBlockerCollector<'a> {
    ctx: &'a Context,
    pub simulator: FirewallSimulator,
    links: Vec<Link>,
    /// The names of the links of the IPv4 and the IPv6 default route. `None` until looked up.
    pub default_route_links: [Option<String>; 2],
    /// The blocking rules found so far, in an order in which their suggested fixes can be run.
    pub blockers: Vec<FirewallBlockerAdvice>,
}

impl<'a> FirewallBlockerCollector<'a> {
    pub fn new(ctx: &'a Context) -> Result<Self> {
        Ok(Self {
            ctx,
            simulator: FirewallSimulator::open()?,
            links: Vec::new(),
            default_route_links: [None, None],
            blockers: Vec::new(),
        })
    }

    fn find_link(&mut self, name: &str) -> Result<Option<Link>> {
        if let Some(cached_link) = self.links.iter().find(|link| link.name == name) {
            return Ok(Some(cached_link.clone()));
        }

        let mut netlink = self.ctx.open_host_netlink()?;
        let link = match name.parse() {
            Ok(name) => links::find(&mut netlink, &name)?,
            // Other programs' links may have any bytes in their names.
            Err(_) => links::list(&mut netlink)?.into_iter().find(|link| link.name == name),
        };

        if let Some(link) = &link {
            self.links.push(link.clone());
        }
        Ok(link)
    }

    /// Returns the link's addresses, except link-scope ones. Empty if `link` is `None`.
    fn link_addresses(&self, link: Option<&Link>) -> Result<Vec<IpNetwork>> {
        let Some(link) = link else {
            return Ok(Vec::new());
        };

        let addresses = addr::list_on_link(&mut self.ctx.open_host_netlink()?, link.index)
            .or_fail_with(|| "cannot read the host's addresses".into())?;
        Ok(addresses
            .iter()
            .filter(|address| !address.link_scope)
            .map(|address| address.ip)
            .collect())
    }

    pub fn find_blocking_rules(
        &mut self,
        flow: &SimulatedFlow,
    ) -> Result<Vec<FirewallBlockerAdvice>> {
        // A bridge can have its own switches that pass bridged frames to the IP firewall
        // (`nf_call`), so the simulator needs those for a packet that stays on the bridge.
        let bridge = if flow.is_bridged { self.find_link(&flow.input)? } else { None };
        let bridge_nf_call = bridge.map_or_default(|bridge| bridge.nf_call);
        self.simulator.find_blockers(flow, bridge_nf_call)
    }

    /// Adds blocking rules to the list, skipping those whose suggested fix is already listed. Each
    /// is inserted before any listed fix that would change its rule number, so that the fixes can
    /// be run in order.
    pub fn add_blocking_rules_to_report(&mut self, blockers: Vec<FirewallBlockerAdvice>) {
        for blocker in blockers {
            if self.blockers.iter().any(|listed| listed.fix == blocker.fix) {
                continue;
            }
            // Inserting a rule renumbers the rules after it, and some fixes name a rule by its
            // number.
            let first_renumbering_fix = self
                .blockers
                .iter()
                .position(|listed| listed.would_fix_renumber_rule_of_other_fix(&blocker));
            let position = first_renumbering_fix.unwrap_or(self.blockers.len());
            self.blockers.insert(position, blocker);
        }
    }

    pub fn collect_rules_blocking_flow(&mut self, flow: &SimulatedFlow) -> Result<()> {
        let blockers = self.find_blocking_rules(flow)?;
        self.add_blocking_rules_to_report(blockers);
        Ok(())
    }

    /// Checks the traffic of a bridge whose containers are in `subnets`. The bridge need not exist
    /// yet.
    pub fn check_bridge(&mut self, name: &str, subnets: &[IpNetwork]) -> Result<()> {
        let link = self.find_link(name)?;
        let bridge_addresses = self.link_addresses(link.as_ref())?;

        // One simulated packet for IPv4 and one for IPv6 are enough, so keep one sample address of
        // each family. If no subnet or address is known, a made-up IPv4 address stands in.
        let mut samples: Vec<_> = subnets
            .iter()
            .chain(&bridge_addresses)
            .copied()
            .map(sample_address_in_subnet)
            .collect();
        samples.sort_by_key(IpAddr::is_ipv6);
        samples.dedup_by_key(|ip| ip.is_ipv6());
        if samples.is_empty() {
            samples.push(SAMPLE_EXTERNAL_IPV4.into());
        }

        // Check bridged traffic only for a Linux bridge: netfilter does not see the traffic that
        // Open vSwitch bridges.
        if link.as_ref().is_none_or(Link::is_bridge) {
            // A packet between two containers on the bridge. One sample address serves as both its
            // source and its destination.
            for sample in samples {
                self.collect_rules_blocking_flow(&SimulatedFlow::new_bridged(
                    name, sample, sample,
                ))?;
            }
        }

        // A rule that blocks DNS queries to the bridge's addresses matters only if the agent serves
        // DNS.
        for server in bridge_addresses.iter().map(IpNetwork::ip) {
            // The bridge's own address stands in for that of a client.
            let blockers = self.find_blocking_rules(&build_dns_flow(name, server, server))?;
            if !blockers.is_empty() && agent_serves_dns(self.ctx) {
                self.add_blocking_rules_to_report(blockers);
            }
        }
        Ok(())
    }

    pub fn collect_rules_blocking_dns(
        &mut self,
        bridge: &str,
        client: IpAddr,
        server: IpAddr,
    ) -> Result<()> {
        self.collect_rules_blocking_flow(&build_dns_flow(bridge, client, server))
    }

    /// If `record` attaches the host itself to a network, checks the ports that its inbound access
    /// list (the option `in`) allows. Checks only the first port of each range, and at most
    /// `MAX_CHECKED_PORTS` ranges.
    pub fn collect_rules_blocking_host_inbound_ports(
        &mut self,
        record: &AttachmentRecord,
    ) -> Result<()> {
        let Some(inbound_list) = &record.inbound else {
            return Ok(());
        };
        if !record.is_host_target() {
            return Ok(());
        }

        let mut services = Vec::new();
        for entry in &inbound_list.entries {
            // An entry that names no ports allows every kind of traffic.
            if entry.ports.is_empty() {
                services.push(FlowProtocol::Any);
            }
            services.extend(entry.ports.iter().map(|ports| match ports.protocol {
                PortProtocol::Tcp => FlowProtocol::Tcp(ports.first),
                PortProtocol::Udp => FlowProtocol::Udp(ports.first),
            }));
        }

        let link = record.owner.ifname.as_str();
        let network = record.link_name_for_display();
        for address in &record.addresses {
            let subnet = names::build_ip_network(address.network(), address.prefix());
            for service in services.iter().take(MAX_CHECKED_PORTS) {
                let description =
                    format!("connections from `{network}` that the host's list `in` allows");
                let from = sample_address_in_subnet(subnet);
                let to = address.ip();
                self.collect_rules_blocking_flow(&SimulatedFlow::new_to_host(
                    description,
                    link,
                    from,
                    to,
                    *service,
                ))?;
            }
        }
        Ok(())
    }

    /// Checks DHCP requests from a bridge to a server on this host, if one is listening and the
    /// bridge has an IPv4 address.
    pub fn check_dhcp(&mut self, bridge: &str) -> Result<()> {
        let link = self.find_link(bridge)?;
        let has_server = is_dhcp_server_listening();
        let has_address = self.link_addresses(link.as_ref())?.iter().any(IpNetwork::is_ipv4);
        if !has_address || !has_server {
            return Ok(());
        }

        let description = format!("DHCP from `{bridge}` to this host's server");
        // A DHCP client has no address yet, so it broadcasts from `0.0.0.0`.
        let from = Ipv4Addr::UNSPECIFIED.into();
        let to = Ipv4Addr::BROADCAST.into();
        let mut flow = SimulatedFlow::new_to_host(
            description,
            bridge,
            from,
            to,
            FlowProtocol::Udp(DHCP_SERVER_PORT),
        );
        // The suggested rule matches DHCP requests to any address, not only broadcasts.
        flow.scope.destination = None;
        self.collect_rules_blocking_flow(&flow)
    }

    /// Returns the name of the outgoing interface and the source address of the host's route to
    /// `destination`. The name is empty if there is no route.
    pub fn look_up_route(&self, destination: IpAddr) -> Result<(String, Option<IpAddr>)> {
        let mut netlink = self.ctx.open_host_netlink()?;
        let via_link = None;
        let Ok(route) = route_get::lookup_route_to_ip(&mut netlink, destination, via_link) else {
            return Ok((UNNAMED_LINK.to_owned(), None));
        };

        let link = link::get_by_index(&mut netlink, route.link)
            .or_fail_with(|| format!("cannot look up the route to {destination}"))?;
        Ok((link.map_or_default(|link| link.name), route.source))
    }

    /// Lists the names of netpipe's bridges that have an address in the IP family of `subnet`, each
    /// with its first such address.
    fn list_own_bridges_with_first_ip(
        &mut self,
        subnet: IpNetwork,
    ) -> Result<Vec<(String, IpAddr)>> {
        let mut endpoints = Vec::new();
        for bridge in links::list(&mut self.ctx.open_host_netlink()?)? {
            if !bridge.is_bridge() || !links::has_owner_mark(&bridge) {
                continue;
            }
            let addresses = self.link_addresses(Some(&bridge))?;
            if let Some(address) =
                addresses.iter().find(|address| address.is_ipv6() == subnet.is_ipv6())
            {
                endpoints.push((bridge.name, address.ip()));
            }
        }
        Ok(endpoints)
    }

    /// Checks traffic in both directions between this host's containers and a subnet behind `link`.
    pub fn collect_rules_blocking_routed_subnet(
        &mut self,
        link: &str,
        subnet: IpNetwork,
    ) -> Result<()> {
        let mut local_endpoints = self.list_own_bridges_with_first_ip(subnet)?;
        // Without a bridge that has an address, simulate a container behind an unnamed link.
        if local_endpoints.is_empty() {
            local_endpoints
                .push((UNNAMED_LINK.to_owned(), sample_external_address(subnet.is_ipv6())));
        }

        let describe = |direction: &str| format!("traffic that is routed {direction} {subnet}");
        for (bridge, address) in local_endpoints {
            let flow = SimulatedFlow {
                description: describe("from"),
                scope: AllowRuleScope { source: Some(subnet), ..AllowRuleScope::default() },
                // netpipe itself accepts this flow if the iptables FORWARD policy is DROP.
                gets_rule: true,
                ..SimulatedFlow::new_routed(
                    link,
                    sample_address_in_subnet(subnet),
                    &bridge,
                    address,
                )
            };
            self.collect_rules_blocking_flow(&flow)?;
            self.collect_rules_blocking_flow(&build_reverse_flow(
                flow,
                describe("to"),
                FilterHook::Forward,
            ))?;
        }
        Ok(())
    }
}

/// Warns that other hosts cannot reach networks with NAT, if this host has a route to another
/// host's containers. Skips CNI networks. A NAT network accepts connections only at published
/// ports, and netpipe does not open it further without the user's request.
pub fn warn_nat_networks_unreachable_by_route(ctx: &Context) {
    // This is only a warning, so a failure must not fail the command.
    let _ = try_warn_nat_networks_unreachable_by_route(ctx);
}

fn try_warn_nat_networks_unreachable_by_route(ctx: &Context) -> Result<()> {
    let registry = ctx.registry()?;
    let direct_routes =
        registry.list_records::<DirectRouteRecord>(&keys::direct_routes_prefix(&ctx.host))?;
    let direct_subnets = direct_routes.into_iter().flatten().map(|route| route.subnet);
    let tunnel_subnets = registry.tunnels()?.into_iter().flat_map(|tunnel| tunnel.routes);
    // One subnet of another host is enough, as an example for the warning. It may come from a
    // direct route or from a tunnel.
    let Some(remote_subnet) = direct_subnets.chain(tunnel_subnets).next() else {
        return Ok(());
    };

    for (name, record) in registry.list_networks_with_decode_errors()? {
        if record.is_ok_and(|network| network.spec.nat && !network.is_network_used_by_cni()) {
            ctx.warn_once(format!(
                "network `{name}` has NAT, so other hosts, such as that of {remote_subnet}, reach \
                     only its published ports; to route to its containers, use a bridge without \
                     --nat, or a fabric"
            ));
        }
    }
    Ok(())
}

/// Returns an address in the subnet for a simulated packet: the address as written, unless that is
/// an IPv4 network address.
pub fn sample_address_in_subnet(subnet: IpNetwork) -> IpAddr {
    match subnet.ip() {
        // Use the subnet's second host address. A /31 or /32 has no network address (RFC 3021).
        IpAddr::V4(ip) if subnet.ip() == subnet.network() && subnet.prefix() < 31 => {
            Ipv4Addr::from_bits(ip.to_bits() | 2).into()
        }
        ip => ip,
    }
}

/// Returns an address that no firewall rule is likely to name.
pub fn sample_external_address(ipv6: bool) -> IpAddr {
    if ipv6 { SAMPLE_EXTERNAL_IPV6.into() } else { SAMPLE_EXTERNAL_IPV4.into() }
}

/// Returns whether the agent serves DNS. An agent whose socket gives no valid reply within 200 ms
/// counts as serving: systemd may not have started it yet, perhaps because it waits for this
/// command.
fn agent_serves_dns(ctx: &Context) -> bool {
    let Ok(stream) = UnixStream::connect(agent::socket_path(&ctx.state_dir)) else {
        return false;
    };
    let _ = stream.set_read_timeout(Some(Duration::from_millis(200)));

    // The agent sends its status as JSON, without being asked.
    let replies = serde_json::Deserializer::from_reader(BufReader::new(stream));
    let first_reply = replies.into_iter::<agent::AgentStatus>().next();
    match first_reply {
        Some(Ok(status)) => status.dns,
        Some(Err(_)) | None => true,
    }
}

fn is_dhcp_server_listening() -> bool {
    let sockets = procfile::read("/proc/thread-self/net/udp").unwrap_or_default();

    // The second column is the local endpoint, as hexadecimal `ADDRESS:PORT`.
    let port_suffix = format!(":{DHCP_SERVER_PORT:04X}");
    sockets
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1))
        .any(|local| local.ends_with(&port_suffix))
}

fn build_dns_flow(bridge: &str, client: IpAddr, server: IpAddr) -> SimulatedFlow {
    let description = format!("DNS from `{bridge}` to the agent at {server}");
    SimulatedFlow::new_to_host(description, bridge, client, server, FlowProtocol::Dns)
}

/// Returns the same flow in the opposite direction, passing the netfilter `hook`.
///
/// What the suggested rule matched as the source or the input interface becomes its destination or
/// output interface.
pub fn build_reverse_flow(
    flow: SimulatedFlow,
    description: String,
    hook: FilterHook,
) -> SimulatedFlow {
    SimulatedFlow {
        description,
        hook,
        input: flow.output,
        output: flow.input,
        source: flow.destination,
        destination: flow.source,
        scope: AllowRuleScope {
            output: flow.scope.input,
            destination: flow.scope.source,
            ..AllowRuleScope::default()
        },
        ..flow
    }
}
