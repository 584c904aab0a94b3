//! The part of `netpipe trace` that follows a connection to a published port of this host.
//!
//! A ping would only reach the host, so this path is tested with a TCP connection.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::drop_counters::DropCounters;
use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::host_topology::HostTopology;
use super::tenant_router::TraceStepResult;
use super::{Blockage, PathWalker};
use netpipe_base::{Result, command};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortMapping, PortProtocol};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_tenants::host_member::host_gateway;

const NOT_ACCEPTED_PROOF: &str = "the connection was not accepted";

/// A published port of the host, and the container's address and port behind it.
pub(super) struct TracedPortMapping<'a> {
    pub record: &'a AttachmentRecord,
    /// The host's address and port, to which the client connects.
    outer: SocketAddr,
    /// The container's address and port, to which NAT forwards the connection.
    pub inner: SocketAddr,
}

fn publishes_tcp_port(mapping: &PortMapping, port: u16) -> bool {
    mapping.protocol == PortProtocol::Tcp && mapping.host_ports().contains(&port)
}

/// Returns the container's address and port to which TCP connections to `outer` are forwarded, or
/// `None` if the attachment does not publish `outer`. `outer` is an address and port of the
/// attachment's host.
pub(super) fn attachment_dnat_address(
    record: &AttachmentRecord,
    outer: SocketAddr,
) -> Option<SocketAddr> {
    let addresses =
        Vec::from_iter(record.static_and_leased_addresses().iter().map(|address| address.ip()));
    find_dnat_address(&record.publish, &addresses, outer)
}

/// Returns the address and port to which `outer` is translated, for a container with these
/// published ports and addresses.
pub(super) fn find_dnat_address(
    ports: &[PortMapping],
    addresses: &[IpAddr],
    outer: SocketAddr,
) -> Option<SocketAddr> {
    let ip = outer.ip();
    let port = outer.port();
    let mapping = ports.iter().find(|mapping| {
        // A port that is published without an address, or on the unspecified one, is reachable at
        // any address of the host.
        let matches_address =
            mapping.address.is_none_or(|bound| bound == ip || bound.is_unspecified());
        publishes_tcp_port(mapping, port)
            && matches_address
            && mapping.covers_ip_family(ip.is_ipv6())
    })?;
    let container_ip =
        addresses.iter().find(|container_ip| container_ip.is_ipv4() == ip.is_ipv4())?;
    Some(SocketAddr::new(
        *container_ip,
        // A mapping can cover a range of ports, in which each port keeps its offset.
        mapping.container_port + (port - mapping.host_port),
    ))
}

impl HostTopology<'_> {
    /// Returns whether an endpoint's connections to `ip` reach this host's published ports.
    pub fn address_reaches_this_host(&self, from: &TraceEndpointNetns, ip: IpAddr) -> bool {
        let tenant = self.tenant_on_route_to(from, ip);
        // A container's own addresses, and the networks of its tenant, hide the host's addresses.
        let is_local_to_source = !from.is_host && from.link_by_address(ip).is_some();
        let is_in_tenant = tenant
            .is_some_and(|tenant| self.managed_networks.find_by_address(tenant, ip).is_some());
        if is_local_to_source || is_in_tenant {
            return false;
        }
        // Unlike 127.0.0.1, the IPv6 loopback address leads to no published port.
        ip != Ipv6Addr::LOCALHOST && self.host.link_by_address(ip).is_some()
    }

    /// Returns the published port that an endpoint's connections to `outer` reach, if any.
    pub fn find_published_port(
        &self,
        from: &TraceEndpointNetns,
        outer: SocketAddr,
    ) -> Option<TracedPortMapping<'_>> {
        if !self.address_reaches_this_host(from, outer.ip()) {
            return None;
        }
        self.records.iter().find_map(|record| {
            Some(TracedPortMapping {
                record,
                outer,
                inner: attachment_dnat_address(record, outer)?,
            })
        })
    }

    /// Returns the host's address in the source's tenant, if the tenant's router forwards `outer`
    /// to the host. The router does so for ports that the host has opened at a gateway address or
    /// at the address of `host-gateway`.
    pub fn find_host_ip_forwarded_from_gateway(
        &self,
        from: &TraceEndpointNetns,
        outer: SocketAddr,
    ) -> Result<Option<IpAddr>> {
        // The forwarding applies to a container that has a route to `outer`, and in the tenant of
        // that route.
        let is_routed_container =
            !from.is_host && from.look_up_route(outer.ip(), None, self).is_ok();
        let tenant_on_route = self.tenant_on_route_to(from, outer.ip());
        let tenant = if is_routed_container { tenant_on_route } else { None };

        // The host has an address in a tenant only if it is attached to that tenant itself.
        let host_attachment = self
            .records
            .iter()
            .find(|record| record.is_host_target() && record.tenant.as_ref() == tenant);
        match host_attachment {
            Some(record) => host_gateway::find_host_ip_if_router_redirects(self.ctx, record, outer),
            None => Ok(None),
        }
    }

    /// Returns the address to trace for `host:PORT`: the host's `default_address`, unless the port
    /// is published only on other addresses.
    pub fn choose_host_ip_for_published_port(
        &self,
        from: &TraceEndpointNetns,
        default_address: IpAddr,
        port: u16,
    ) -> IpAddr {
        let ports = self.records.iter().flat_map(|record| &record.publish);
        let bound_addresses = ports
            .filter(|mapping| publishes_tcp_port(mapping, port))
            .filter_map(|mapping| mapping.address);
        let other_addresses = self.host.global_addresses().map(|address| address.ip.ip());
        let mut candidates =
            [default_address].into_iter().chain(bound_addresses).chain(other_addresses);
        let address_with_port = candidates
            .find(|ip| self.find_published_port(from, SocketAddr::new(*ip, port)).is_some());
        address_with_port.unwrap_or(default_address)
    }
}

impl<'a> PathWalker<'a> {
    /// Traces a connection to a published port. Returns the source address and the blockage, if
    /// any. `denial` is the blockage by an access list.
    pub(super) fn trace_published_port(
        &mut self,
        published: &TracedPortMapping<'a>,
        denial: Option<Blockage>,
    ) -> Result<(Option<IpAddr>, Option<Blockage>)> {
        let from = self.from;
        let egress = match from.look_up_route(self.address, None, self.topology) {
            Ok(egress) => egress,
            Err(blockage) => {
                return Ok((None, Some(self.replace_blockage_if_router_missing(blockage))));
            }
        };

        // The walk has two halves. The first, from the source to the host, is empty if the host
        // itself is the source.
        let mut predicted = if from.is_host { None } else { self.walk_container_to_host(&egress)? };

        let to = TraceEndpointNetns::open_target(self.ctx, &published.record.owner.target).ok();
        if predicted.is_none() {
            self.router = TraceEndpointNetns::open_tenant_router(self.ctx, published.record)?;
            predicted = self.walk_published_port_to_container(published, to.as_ref()).err();
        }
        // A fault on the path is reported in preference to an access list's denial.
        let blockage = self.probe_published_port(published, to.as_ref(), predicted.or(denial))?;
        Ok((egress.source, blockage))
    }

    /// Follows the path from a source container to this host, through its router or its bridge.
    fn walk_container_to_host(&mut self, egress: &EgressRoute) -> Result<Option<Blockage>> {
        self.append_source_hop_to_trace(egress);
        if let Some(blockage) = self.from.check_link_usable(&egress.link) {
            return Ok(Some(blockage));
        }

        let Some(attachment) = self.source_attachment_via_router(egress) else {
            return Ok(self.walk_into_bridge(egress).err());
        };
        if let Some(blockage) = self.walk_into_router(egress, attachment)? {
            return Ok(Some(blockage));
        }
        Ok(self.walk_out_of_router(attachment).err())
    }

    /// Follows the path from the host's port to the container. `to` is the container's namespace,
    /// or `None` if the container is not running.
    fn walk_published_port_to_container(
        &mut self,
        published: &TracedPortMapping<'a>,
        to: Option<&TraceEndpointNetns>,
    ) -> TraceStepResult {
        let record = published.record;
        let inner = published.inner;
        let host = self.ctx.host.as_str();
        let name = record.owner.target.to_string();
        let host_port = published.outer.port();
        let nat_detail = format!("port {host_port} is published: NAT to {inner}");

        match self.to_tenant_attachment(record) {
            // Outside a tenant, the host translates straight to the container's address.
            None => self.add_hop(host, record.link.as_str(), nat_detail),
            // In a tenant, there are two steps: the host translates to the router, over the link
            // between them (the uplink), and the router to the container.
            Some(attachment) => {
                if let Some(blockage) = self.topology.check_router_exists(attachment.tenant) {
                    return Err(blockage);
                }
                if let Some(uplink) = attachment.network.uplink_name() {
                    self.check_router_uplink_is_up(attachment, &uplink)?;
                    let detail = format!("port {host_port} is published: NAT to the router");
                    self.add_hop(host, uplink.as_str(), detail);
                }
                if to.is_some() {
                    let router_link = self.find_working_router_link_to_attachment(attachment)?;
                    self.check_router_route(inner.ip(), router_link.as_str())?;
                    self.add_hop(
                        &attachment.router_label(),
                        router_link.as_str(),
                        format!("NAT to {inner}"),
                    );
                }
            }
        }

        let to = to.ok_or_else(|| {
            let reason = format!("port {host_port} is forwarded to `{name}`, which is not running");
            let hint = format!("start it, or free the port: {}", command!("netpipe detach", name));
            Blockage::new(host, reason, hint).with_hint_marked_final()
        })?;
        let link = to.require_usable_link(inner.ip())?;
        self.add_hop(&name, &link.name, inner.to_string());
        Ok(())
    }

    /// Connects to the published port, and returns a blockage if that fails. If the cause is
    /// unknown, also connects to the container directly from its gateway. This shows whether the
    /// fault lies before or behind the gateway.
    fn probe_published_port(
        &self,
        published: &TracedPortMapping<'_>,
        to: Option<&TraceEndpointNetns>,
        predicted: Option<Blockage>,
    ) -> Result<Option<Blockage>> {
        let counters_before = DropCounters::read_along_path(self)?;
        if probe_tcp_port_from_endpoint(self.from, published.outer)? == TcpProbeResult::Accepted {
            return Ok(None);
        }
        if let Some(blockage) = predicted {
            return Ok(Some(blockage.with_proof(NOT_ACCEPTED_PROOF)));
        }
        let Some(to) = to else {
            return Ok(None);
        };

        // The container's gateway is its tenant's router, or else the host.
        let gateway_netns = self.router.as_ref().unwrap_or(&self.topology.host);
        let inner = published.inner;
        let inner_port = inner.port();
        let reason = match probe_tcp_port_from_endpoint(gateway_netns, inner)? {
            TcpProbeResult::Accepted => {
                return self
                    .explain_loss_before_gateway(published, &to.name, counters_before)
                    .map(Some);
            }
            TcpProbeResult::Refused => {
                format!("nothing listens on port {inner_port} of {}", inner.ip())
            }
            TcpProbeResult::NoReply => format!(
                "connections to port {inner_port} get no response, not even from its gateway"
            ),
        };

        let hint = format!("see what listens there: {}", to.format_command_in_netns("ss -ltn"));
        let blockage = Blockage::new(&to.name, reason, hint);
        Ok(Some(blockage.with_proof(NOT_ACCEPTED_PROOF).with_hint_marked_final()))
    }

    /// Explains why the container `name` accepts connections from its gateway, but not at its published
    /// port. `before` was read before the failed connection.
    fn explain_loss_before_gateway(
        &self,
        published: &TracedPortMapping<'_>,
        name: &str,
        before: DropCounters,
    ) -> Result<Blockage> {
        let outer = published.outer;
        let connect_again = || probe_tcp_port_from_endpoint(self.from, outer).map(drop);
        if let Some(blockage) = before.resend_probes_to_confirm_drop_cause(
            self,
            reachability::TCP_PROBE_SYN_COUNT,
            &connect_again,
        )? {
            return Ok(blockage);
        }

        // No rule has counted the packets, so see whether the NAT or a router at either end differs
        // from the records.
        let attachments = self.topology.attachments_of(self.from).chain([published.record]);
        if let Some(blockage) = self.topology.check_router_and_nat_drift(attachments) {
            return Ok(blockage.with_proof(NOT_ACCEPTED_PROOF));
        }

        let inner_port = published.inner.port();
        let reason = format!(
            "`{name}` listens on port {inner_port}, but connections to {outer} do not get there"
        );
        let hint = "look for a rule that drops them: nft list ruleset; netpipe doctor";
        let blockage = Blockage::new(&self.ctx.host, reason, hint);
        Ok(blockage.with_hint_marked_final().with_proof(NOT_ACCEPTED_PROOF))
    }
}

fn probe_tcp_port_from_endpoint(
    from: &TraceEndpointNetns,
    to: SocketAddr,
) -> Result<TcpProbeResult> {
    from.netns.run_inside(|| reachability::probe_tcp_port(to))
}
