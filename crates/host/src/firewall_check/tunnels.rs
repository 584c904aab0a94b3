//! Makes up the flows between this host and the other end of a tunnel, or another host of its fabric.

use std::net::IpAddr;

use netpipe_base::Result;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{FabricTransport, TunnelEncapParams};
use netpipe_sys::firewall::{
    AllowRuleScope, FilterHook, FirewallBlockerAdvice, FlowProtocol, SimulatedFlow,
};

use super::{FirewallBlockerCollector, build_reverse_flow, sample_external_address};

/// The other end of a tunnel's outer packets: a host, or the members of a multicast group.
struct TunnelFarEnd {
    /// The source address of the simulated packet.
    address: IpAddr,
    /// The host's interface on which the packet arrives.
    link: String,
    /// How a warning refers to the far end, such as "the hosts on `eth0`".
    description: String,
    /// What a suggested rule should match on: the sender's address, or the interface.
    scope: AllowRuleScope,
}

/// The traffic between this host and one other host of its fabric.
struct FabricPath {
    local: IpAddr,
    peer: IpAddr,
    /// The host's interface that leads to the peer.
    link: String,
    /// Whether the suggested rules allow only the peer's address.
    has_fixed_address: bool,
}

impl FabricPath {
    /// Builds the flow of `service` from the peer to this host. `name` describes the service.
    fn inbound_flow(&self, name: &str, service: FlowProtocol) -> SimulatedFlow {
        SimulatedFlow {
            // Do not restrict the rule's destination, because this host's address may change.
            scope: AllowRuleScope {
                source: self.has_fixed_address.then(|| self.peer.into()),
                ..AllowRuleScope::default()
            },
            ..SimulatedFlow::new_to_host(
                self.describe(name, "from"),
                &self.link,
                self.peer,
                self.local,
                service,
            )
        }
    }

    /// Describes the traffic of the service `name`, with "from" or "to" as its `direction`.
    fn describe(&self, name: &str, direction: &str) -> String {
        let peer = self.peer;
        format!("the fabric's {name} {direction} {peer}")
    }
}

impl FirewallBlockerCollector<'_> {
    /// Checks a tunnel's outer packets to and from its remote address and each of `peers`.
    pub fn check_tunnel(
        &mut self,
        name: &str,
        encap: &TunnelEncapParams,
        peers: &[IpAddr],
    ) -> Result<()> {
        // VXLAN and the like run over a UDP port. A tunnel without a port uses GRE.
        let service = encap.port.map_or(FlowProtocol::Gre, FlowProtocol::Udp);
        for &peer in encap.remote.iter().chain(peers) {
            let (route_link, route_source) = self.look_up_route(peer)?;
            let Some(far_end) = self.find_tunnel_far_end(name, peer, route_link)? else {
                continue;
            };

            // Simulate a packet from the peer, and one in the opposite direction. If the tunnel has
            // no local address and there is no route to the peer, the far end's address stands in
            // for the local one.
            let local = encap.local.or(route_source).unwrap_or(far_end.address);
            let peer_description = far_end.description;
            let describe = |direction: &str| {
                format!("the traffic of tunnel `{name}` {direction} {peer_description}")
            };
            let flow = SimulatedFlow {
                scope: far_end.scope,
                ..SimulatedFlow::new_to_host(
                    describe("from"),
                    &far_end.link,
                    far_end.address,
                    local,
                    service,
                )
            };
            self.collect_rules_blocking_flow(&flow)?;
            self.collect_rules_blocking_flow(&build_reverse_flow(
                flow,
                describe("to"),
                FilterHook::Output,
            ))?;
        }
        Ok(())
    }

    /// Describes the sender of the packets that the tunnel `name` gets from `peer`. Returns `None`
    /// for a multicast group if the tunnel has no recorded underlay device.
    fn find_tunnel_far_end(
        &self,
        name: &str,
        peer: IpAddr,
        route_link: String,
    ) -> Result<Option<TunnelFarEnd>> {
        if !peer.is_multicast() {
            return Ok(Some(TunnelFarEnd {
                address: peer,
                link: route_link,
                description: peer.to_string(),
                scope: AllowRuleScope { source: Some(peer.into()), ..AllowRuleScope::default() },
            }));
        }

        // The members of a multicast group are unknown, so match on the underlay device instead.
        let Some(link) = self.find_tunnel_underlay_device(name)? else {
            return Ok(None);
        };
        Ok(Some(TunnelFarEnd {
            address: sample_external_address(peer.is_ipv6()),
            description: format!("the hosts on `{link}`"),
            scope: AllowRuleScope { input: Some(link.clone()), ..AllowRuleScope::default() },
            link,
        }))
    }

    fn find_tunnel_underlay_device(&self, name: &str) -> Result<Option<String>> {
        let tunnels = self.ctx.registry()?.tunnels()?;
        let record = tunnels.into_iter().find(|record| record.name.as_str() == name);
        Ok(record.and_then(|record| record.dev).map(|dev| dev.to_string()))
    }

    pub fn collect_rules_blocking_fabric_hosts(&mut self, hosts: FabricHosts) -> Result<()> {
        let FabricHosts(records_by_host) = hosts;
        for (name, (_node, tunnel_endpoint)) in records_by_host {
            if name != self.ctx.host {
                // A host behind NAT sends from its router's address, so a rule cannot rely on the
                // address that the host has recorded.
                let has_fixed_address = !tunnel_endpoint.behind_nat;
                self.collect_rules_blocking_fabric_peer(
                    tunnel_endpoint.address,
                    has_fixed_address,
                )?;
            }
        }
        Ok(())
    }

    /// Checks whether the firewall blocks the fabric's ports to and from one peer. Returns true if
    /// the overlay's tunnel traffic is blocked. Checks nothing if this host is behind NAT or in no
    /// fabric.
    ///
    /// Unless the fabric uses an external etcd, the managers' port is checked too, because any host
    /// that is not behind NAT may become a manager. If `has_fixed_address`, the suggested rules
    /// allow only the peer's address, because VXLAN and GRE do not authenticate senders.
    pub fn collect_rules_blocking_fabric_peer(
        &mut self,
        peer: IpAddr,
        has_fixed_address: bool,
    ) -> Result<bool> {
        let Some(membership) = &self.ctx.membership else {
            return Ok(false);
        };
        if membership.behind_nat {
            return Ok(false);
        }

        // The hosts that keep the fabric's database, its managers, listen on the two ports after
        // the control port: one for clients and one for Raft peers. With an external etcd, those
        // ports are not used.
        let fabric = &membership.fabric;
        let last_tcp_port = if membership.etcd.is_some() {
            fabric.control_port
        } else {
            fabric.store_raft_peer_port()
        };
        // The overlay's tunnels use a UDP port, except with GRE.
        let transport =
            membership.overlay_config().port.map_or(FlowProtocol::Gre, FlowProtocol::Udp);
        let (link, _source) = self.look_up_route(peer)?;
        let path = FabricPath { local: membership.local, peer, link, has_fixed_address };

        for port in fabric.control_port..=last_tcp_port {
            let service_name = format!("TCP port {port}");
            let flow = path.inbound_flow(&service_name, FlowProtocol::Tcp(port));
            let blockers =
                self.find_blockers_both_ways(flow, path.describe(&service_name, "to"))?;
            self.add_blocking_rules_to_report(blockers);
        }

        let service_name = fabric.transport.to_string();
        let mut flow = path.inbound_flow(&service_name, transport);
        // netpipe exempts the tunnel traffic from connection tracking, except with WireGuard.
        flow.is_untracked = fabric.transport != FabricTransport::Wireguard;
        let blockers = self.find_blockers_both_ways(flow, path.describe(&service_name, "to"))?;
        let is_tunnel_blocked = !blockers.is_empty();
        self.add_blocking_rules_to_report(blockers);
        Ok(is_tunnel_blocked)
    }

    /// Returns the rules that would block a flow to this host, or the same flow in the opposite
    /// direction.
    fn find_blockers_both_ways(
        &mut self,
        inbound: SimulatedFlow,
        outbound_description: String,
    ) -> Result<Vec<FirewallBlockerAdvice>> {
        let mut blockers = self.find_blocking_rules(&inbound)?;
        let outbound = build_reverse_flow(inbound, outbound_description, FilterHook::Output);
        blockers.extend(self.find_blocking_rules(&outbound)?);
        Ok(blockers)
    }
}
