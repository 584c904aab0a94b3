//! Says what the host's firewall has to allow for bridges, tunnels, routes and NAT. netpipe opens
//! nothing there by itself: that is the administrator's decision.

use std::io::BufReader;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use ipnetwork::IpNetwork;

use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_plan::router::names;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::keys;
use netpipe_registry::port::DirectRouteRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{FabricTransport, PortProtocol, TunnelEncapParams};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::{
    AllowRuleLinksAndSubnets, FilterHook, FirewallBlockerAdvice, FirewallSimulator, FlowProtocol,
    SimulatedFlow,
};
use netpipe_sys::link::Link;
use netpipe_sys::procfile;
use netpipe_sys::route::route_get;

const DHCP_SERVER_PORT: u16 = 67;

/// The published ports of an attachment that are looked at. A range may have thousands.
pub const MAX_CHECKED_PORTS: usize = 16;

/// Collects the obstacles to the traffic of several objects, each once.
pub struct FirewallBlockerCollector<'a> {
    ctx: &'a Context,
    pub probe: FirewallSimulator,
    links: Vec<Link>,
    addresses: Vec<InterfaceAddress>,
    /// The links of the default routes of IPv4 and IPv6, once they are known.
    pub exits: [Option<String>; 2],
    /// In the order in which their fixes can be run.
    pub found: Vec<FirewallBlockerAdvice>,
}

/// Warns of all that `look` finds. A firewall that cannot be read fails no command; `doctor` reports it.
pub fn warn_of_blocking_rules(
    ctx: &Context,
    look: impl FnOnce(&mut FirewallBlockerCollector<'_>) -> Result<()>,
) {
    if let Ok(mut survey) = FirewallBlockerCollector::new(ctx) {
        let _ = look(&mut survey);
        let found = survey.found.iter();
        found.for_each(|obstacle| ctx.warn_once(obstacle.to_string()));
    }
}

/// Warns about each bridge with NAT if the host has a route to another host's containers. Such a bridge takes
/// connections only at published ports, and opening it for a route would expose it unasked.
pub fn warn_nat_networks_unreachable_by_route(ctx: &Context) {
    let look = || -> Result<()> {
        let registry = ctx.registry()?;
        let direct =
            registry.list_records::<DirectRouteRecord>(&keys::direct_routes_prefix(&ctx.host))?;
        let direct = direct.into_iter().flatten().map(|route| route.subnet);
        let tunnels = registry.tunnels()?.into_iter();
        let Some(route) = direct.chain(tunnels.flat_map(|it| it.routes)).next() else {
            return Ok(());
        };
        let records = registry.network_record_results()?.into_iter();
        for (name, record) in records {
            if record.is_ok_and(|it| it.spec.nat && !it.is_for_cni()) {
                ctx.warn_once(format!(
                    "network `{name}` has NAT, so other hosts, such as that of {route}, reach only its published \
                     ports; to route to its containers, use a bridge without --nat, or a fabric"
                ));
            }
        }
        Ok(())
    };
    // A warning fails no command.
    let _ = look();
}

/// An address of the subnet for a sample packet; the subnet's own, unless that names no host.
pub fn sample_address_in_subnet(subnet: IpNetwork) -> IpAddr {
    match subnet.ip() {
        IpAddr::V4(ip) if subnet.ip() == subnet.network() && subnet.prefix() < 31 => {
            Ipv4Addr::from_bits(ip.to_bits() | 2).into()
        }
        ip => ip,
    }
}

/// An address that no rule names, from the ranges for benchmarks (RFC 2544, RFC 5180).
pub fn sample_external_address(ipv6: bool) -> IpAddr {
    if ipv6 {
        Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 2).into()
    } else {
        Ipv4Addr::new(198, 18, 0, 2).into()
    }
}

impl<'a> FirewallBlockerCollector<'a> {
    pub fn new(ctx: &'a Context) -> Result<Self> {
        Ok(Self {
            ctx,
            probe: FirewallSimulator::open()?,
            links: Vec::new(),
            addresses: Vec::new(),
            exits: [None, None],
            found: Vec::new(),
        })
    }

    fn find_link(&mut self, name: &str) -> Result<Option<Link>> {
        if let Some(known) = self.links.iter().find(|link| link.name == name) {
            return Ok(Some(known.clone()));
        }
        let mut netlink = self.ctx.open_host_netlink()?;
        let found = match name.parse() {
            Ok(name) => links::find(&mut netlink, &name)?,
            // Other programs' links may have any bytes in their names.
            Err(_) => links::list(&mut netlink)?
                .into_iter()
                .find(|link| link.name == name),
        };
        self.links.extend(found.clone());
        Ok(found)
    }

    fn link_addresses(&mut self, link: Option<&Link>) -> Result<Vec<IpNetwork>> {
        let Some(link) = link else {
            return Ok(Vec::new());
        };
        if self.addresses.is_empty() {
            self.addresses = links::list_addresses(&mut self.ctx.open_host_netlink()?)?;
        }
        let own = self.addresses.iter();
        let own = own.filter(|held| held.link == link.index && !held.link_scope);
        Ok(own.map(|held| held.ip).collect())
    }

    /// What stops a flow.
    pub fn find_blocking_rules(
        &mut self,
        flow: &SimulatedFlow,
    ) -> Result<Vec<FirewallBlockerAdvice>> {
        let bridge = if flow.is_bridged {
            self.find_link(&flow.input)?
        } else {
            None
        };
        let own = bridge.map(|bridge| bridge.nf_call).unwrap_or_default();
        self.probe.find_blockers(flow, own)
    }

    pub fn add_findings(&mut self, obstacles: Vec<FirewallBlockerAdvice>) {
        for obstacle in obstacles {
            if !self.found.iter().any(|known| known.fix == obstacle.fix) {
                let earlier = self.found.iter();
                let earlier = earlier.take_while(|it| !it.would_shift_rule_index_of(&obstacle));
                self.found.insert(earlier.count(), obstacle);
            }
        }
    }

    pub fn check_flow(&mut self, flow: &SimulatedFlow) -> Result<()> {
        self.find_blocking_rules(flow)
            .map(|found| self.add_findings(found))
    }

    /// A bridge, which need not exist yet, with containers in these subnets.
    pub fn check_bridge(&mut self, name: &str, subnets: &[IpNetwork]) -> Result<()> {
        let link = self.find_link(name)?;
        let own = self.link_addresses(link.as_ref())?;
        let mut samples: Vec<_> = subnets
            .iter()
            .chain(&own)
            .copied()
            .map(sample_address_in_subnet)
            .collect();
        samples.sort_by_key(IpAddr::is_ipv6);
        samples.dedup_by_key(|ip| ip.is_ipv6());
        if samples.is_empty() {
            samples.push(sample_external_address(false));
        }
        // Open vSwitch shows netfilter nothing that stays in a bridge.
        for sample in samples
            .into_iter()
            .filter(|_| link.as_ref().is_none_or(Link::is_bridge))
        {
            self.check_flow(&SimulatedFlow::new_bridged(name, sample, sample))?;
        }
        for server in own.iter().map(IpNetwork::ip) {
            let found = self.find_blocking_rules(&build_dns_flow(name, server, server))?;
            if !found.is_empty() && agent_serves_dns(self.ctx) {
                self.add_findings(found);
            }
        }
        Ok(())
    }

    /// netpipe's DNS server on a bridge.
    pub fn check_dns(&mut self, bridge: &str, client: IpAddr, server: IpAddr) -> Result<()> {
        self.check_flow(&build_dns_flow(bridge, client, server))
    }

    /// The ports that the host's list `in` opens, if the record is that of the host as a member.
    pub fn check_host_inbound_ports(&mut self, record: &AttachmentRecord) -> Result<()> {
        let Some(list) = record.inbound.as_ref().filter(|_| record.is_host_target()) else {
            return Ok(());
        };
        let mut services = Vec::new();
        for entry in &list.entries {
            services.extend(entry.ports.is_empty().then_some(FlowProtocol::Any));
            services.extend(entry.ports.iter().map(|ports| match ports.protocol {
                PortProtocol::Tcp => FlowProtocol::Tcp(ports.first),
                PortProtocol::Udp => FlowProtocol::Udp(ports.first),
            }));
        }
        let link = record.owner.ifname.as_str();
        let network = record.link_label();
        for own in &record.addresses {
            let subnet = names::build_ip_network(own.network(), own.prefix());
            for service in services.iter().take(MAX_CHECKED_PORTS) {
                let what = format!("connections from `{network}` that the host's list `in` allows");
                let from = sample_address_in_subnet(subnet);
                let to = own.ip();
                self.check_flow(&SimulatedFlow::new_to_host(what, link, from, to, *service))?;
            }
        }
        Ok(())
    }

    /// A DHCP server on the host itself, if there is one and the bridge has an address for it.
    pub fn check_dhcp(&mut self, bridge: &str) -> Result<()> {
        let link = self.find_link(bridge)?;
        let sockets = procfile::read("/proc/thread-self/net/udp").unwrap_or_default();
        let port = format!(":{DHCP_SERVER_PORT:04X}");
        let mut locals = sockets
            .lines()
            .filter_map(|line| line.split_whitespace().nth(1));
        let has_address = self
            .link_addresses(link.as_ref())?
            .iter()
            .any(IpNetwork::is_ipv4);
        if !has_address || !locals.any(|local| local.ends_with(&port)) {
            return Ok(());
        }
        let what = format!("DHCP from `{bridge}` to this host's server");
        let from = Ipv4Addr::UNSPECIFIED.into();
        let to = Ipv4Addr::BROADCAST.into();
        let mut flow =
            SimulatedFlow::new_to_host(what, bridge, from, to, FlowProtocol::Udp(DHCP_SERVER_PORT));
        flow.scope.destination = None;
        self.check_flow(&flow)
    }

    /// The interface and the own address by which the host reaches another.
    pub fn look_up_route(&self, to: IpAddr) -> Result<(String, Option<IpAddr>)> {
        let mut netlink = self.ctx.open_host_netlink()?;
        let Ok(way) = route_get::lookup_route_to_ip(&mut netlink, to, None) else {
            return Ok((String::new(), None));
        };
        let mut all = links::list(&mut netlink)?.into_iter();
        let link = all.find(|link| link.index == way.link);
        Ok((link.map(|link| link.name).unwrap_or_default(), way.source))
    }

    /// The outer packets of a tunnel, in both directions. Without a peer there are none.
    pub fn check_tunnel(
        &mut self,
        name: &str,
        encap: &TunnelEncapParams,
        peers: &[IpAddr],
    ) -> Result<()> {
        let service = encap.port.map_or(FlowProtocol::Gre, FlowProtocol::Udp);
        for &end in encap.remote.iter().chain(peers) {
            let (mut link, source) = self.look_up_route(end)?;
            let mut scope = AllowRuleLinksAndSubnets::default();
            // The members of a group are not known, but the interface that they are behind is.
            let (remote, whom) = if end.is_multicast() {
                let mut all = self.ctx.registry()?.tunnels()?.into_iter();
                let record = all.find(|record| record.name.as_str() == name);
                let Some(dev) = record.and_then(|record| record.dev) else {
                    continue;
                };
                link = dev.to_string();
                scope.input = Some(link.clone());
                (
                    sample_external_address(end.is_ipv6()),
                    format!("the hosts on `{link}`"),
                )
            } else {
                scope.source = Some(end.into());
                (end, end.to_string())
            };
            let local = encap.local.or(source).unwrap_or(remote);
            let what = |way: &str| format!("the traffic of tunnel `{name}` {way} {whom}");
            let flow = SimulatedFlow {
                scope,
                ..SimulatedFlow::new_to_host(what("from"), &link, remote, local, service)
            };
            self.check_flow(&flow)?;
            self.check_flow(&build_reverse_flow(flow, what("to"), FilterHook::Output))?;
        }
        Ok(())
    }

    /// The ports of a fabric, from and to each of its other hosts.
    pub fn check_fabric(&mut self, hosts: FabricHosts) -> Result<()> {
        for (name, (_, vtep)) in hosts.0 {
            if name != self.ctx.host {
                self.check_fabric_peer(vtep.address, !vtep.behind_nat)?;
            }
        }
        Ok(())
    }

    /// The ports of a fabric, from and to one host. Any host may become a manager, unless it is behind NAT. The rules admit
    /// only that host's address if it `is_fixed`, because VXLAN and GRE trust their senders. Returns whether the
    /// transport itself is blocked.
    pub fn check_fabric_peer(&mut self, peer: IpAddr, is_fixed: bool) -> Result<bool> {
        let Some(own) = self.ctx.membership.as_ref().filter(|own| !own.behind_nat) else {
            return Ok(false);
        };
        let fabric = &own.fabric;
        let last = own
            .etcd
            .as_ref()
            .map_or(fabric.peer_port(), |_| fabric.control_port);
        let control = (fabric.control_port..=last)
            .map(|port| (FlowProtocol::Tcp(port), format!("TCP port {port}")));
        let transport = own
            .overlay_config()
            .port
            .map_or(FlowProtocol::Gre, FlowProtocol::Udp);
        let (link, _) = self.look_up_route(peer)?;
        let mut is_blocked = false;
        for (service, name) in control.chain([(transport, fabric.transport.to_string())]) {
            let what = |way: &str| format!("the fabric's {name} {way} {peer}");
            let mut flow =
                SimulatedFlow::new_to_host(what("from"), &link, peer, own.local, service);
            flow.is_untracked =
                service == transport && fabric.transport != FabricTransport::Wireguard;
            // The host's own address may change.
            flow.scope = AllowRuleLinksAndSubnets {
                source: is_fixed.then(|| peer.into()),
                ..AllowRuleLinksAndSubnets::default()
            };
            let mut found = self.find_blocking_rules(&flow)?;
            found.extend(self.find_blocking_rules(&build_reverse_flow(
                flow,
                what("to"),
                FilterHook::Output,
            ))?);
            is_blocked = !found.is_empty();
            self.add_findings(found);
        }
        Ok(is_blocked)
    }

    /// Traffic between the containers of this host and a subnet behind `link`.
    pub fn check_routed_subnet(&mut self, link: &str, subnet: IpNetwork) -> Result<()> {
        let mut near = Vec::new();
        for bridge in links::list(&mut self.ctx.open_host_netlink()?)? {
            if bridge.is_bridge() && links::has_owner_mark(&bridge) {
                let own = self.link_addresses(Some(&bridge))?;
                let own = own.iter().find(|own| own.is_ipv6() == subnet.is_ipv6());
                near.extend(own.map(|own| (bridge.name, own.ip())));
            }
        }
        if near.is_empty() {
            near.push((String::new(), sample_external_address(subnet.is_ipv6())));
        }
        let what = |way: &str| format!("traffic that is routed {way} {subnet}");
        for (bridge, address) in near {
            let flow = SimulatedFlow {
                what: what("from"),
                scope: AllowRuleLinksAndSubnets {
                    source: Some(subnet),
                    ..AllowRuleLinksAndSubnets::default()
                },
                gets_rule: true,
                ..SimulatedFlow::new_routed(
                    link,
                    sample_address_in_subnet(subnet),
                    &bridge,
                    address,
                )
            };
            self.check_flow(&flow)?;
            self.check_flow(&build_reverse_flow(flow, what("to"), FilterHook::Forward))?;
        }
        Ok(())
    }
}

/// An agent that systemd has yet to start, perhaps after this very command, counts as serving.
fn agent_serves_dns(ctx: &Context) -> bool {
    UnixStream::connect(agent::socket_path(&ctx.state_dir)).is_ok_and(|stream| {
        let _ = stream.set_read_timeout(Some(Duration::from_millis(200)));
        let answers = serde_json::Deserializer::from_reader(BufReader::new(stream));
        let status = answers.into_iter::<agent::AgentStatus>().next();
        status
            .and_then(std::result::Result::ok)
            .is_none_or(|status| status.dns)
    })
}

fn build_dns_flow(bridge: &str, client: IpAddr, server: IpAddr) -> SimulatedFlow {
    let what = format!("DNS from `{bridge}` to the agent at {server}");
    SimulatedFlow::new_to_host(what, bridge, client, server, FlowProtocol::Dns)
}

/// The same traffic in the other direction.
pub fn build_reverse_flow(flow: SimulatedFlow, what: String, hook: FilterHook) -> SimulatedFlow {
    SimulatedFlow {
        what,
        hook,
        input: flow.output,
        output: flow.input,
        source: flow.destination,
        destination: flow.source,
        scope: AllowRuleLinksAndSubnets {
            output: flow.scope.input,
            destination: flow.scope.source,
            ..AllowRuleLinksAndSubnets::default()
        },
        ..flow
    }
}
