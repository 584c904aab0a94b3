//! Traces a connection to a port of this host that leads to a container.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::probing::DropCounters;
use super::tenant_router::OkOrBlockage;
use super::{Blockage, PathWalker};
use netpipe_base::Result;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortMapping, PortProtocol};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_tenants::host_member::host_gateway;

/// A port of the host, and where it leads.
pub(super) struct TracedPortMapping<'a> {
    pub record: &'a AttachmentRecord,
    outer: SocketAddr,
    pub inner: SocketAddr,
}

fn publishes_tcp_port(one: &PortMapping, port: u16) -> bool {
    one.protocol == PortProtocol::Tcp && one.host_ports().contains(&port)
}

/// The container's own address and port, if it publishes this port at this address of its host.
pub(super) fn attachment_dnat_address(
    record: &AttachmentRecord,
    outer: SocketAddr,
) -> Option<SocketAddr> {
    let own = Vec::from_iter(
        record
            .static_and_leased_addresses()
            .iter()
            .map(|held| held.ip()),
    );
    find_dnat_address(&record.publish, &own, outer)
}

/// The same for a container with these ports and addresses.
pub(super) fn find_dnat_address(
    ports: &[PortMapping],
    own: &[IpAddr],
    outer: SocketAddr,
) -> Option<SocketAddr> {
    let ip = outer.ip();
    let port = outer.port();
    let one = ports.iter().find(|one| {
        let is_at = one.address.is_none_or(|at| at == ip || at.is_unspecified());
        publishes_tcp_port(one, port) && is_at && one.covers_ip_family(ip.is_ipv6())
    })?;
    let own = own.iter().find(|held| held.is_ipv4() == ip.is_ipv4())?;
    Some(SocketAddr::new(*own, one.port + (port - one.host)))
}

impl HostTopology<'_> {
    /// Whether an end's connections to this address get to the published ports of this host.
    pub fn address_reaches_this_host(&self, from: &TraceEndpointNetns, ip: IpAddr) -> bool {
        let tenant = self.tenant_on_route_to(from, ip);
        let is_nearer = !from.is_host && from.link_by_address(ip).is_some()
            || tenant.is_some_and(|tenant| self.served.find_by_address(tenant, ip).is_some());
        !is_nearer && ip != Ipv6Addr::LOCALHOST && self.host.link_by_address(ip).is_some()
    }

    /// What an end's connections to this address and port lead to, if that is a published port.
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

    /// The host's address in an end's tenant, if `outer` is one of its open ports at `host-gateway` or at a gateway.
    pub fn find_host_behind_gateway(
        &self,
        from: &TraceEndpointNetns,
        outer: SocketAddr,
    ) -> Result<Option<IpAddr>> {
        let is_routed = !from.is_host && from.look_up_route(outer.ip(), None, self).is_ok();
        let tenant = self
            .tenant_on_route_to(from, outer.ip())
            .filter(|_| is_routed);
        let mut members = self.records.iter().filter(|it| it.is_host_target());
        let member = members.find(|it| it.tenant.as_ref() == tenant);
        member.map_or(Ok(None), |it| {
            host_gateway::find_dnat_destination(self.ctx, it, outer)
        })
    }

    /// The address that `host` means with this port: the usual one, unless the port is only at others.
    pub fn host_address_for_port(
        &self,
        from: &TraceEndpointNetns,
        usual: IpAddr,
        port: u16,
    ) -> IpAddr {
        let ports = self.records.iter().flat_map(|record| &record.publish);
        let named = ports.filter_map(|one| one.address.filter(|_| publishes_tcp_port(one, port)));
        let others = self.host.global_addresses().map(|held| held.ip.ip());
        let mut all = [usual].into_iter().chain(named).chain(others);
        let found = all.find(|ip| {
            self.find_published_port(from, SocketAddr::new(*ip, port))
                .is_some()
        });
        found.unwrap_or(usual)
    }
}

impl<'a> PathWalker<'a> {
    /// Gives the source address, and what stops the connection. `denial` is that of an access list.
    pub(super) fn trace_published_port(
        &mut self,
        port: &TracedPortMapping<'a>,
        denial: Option<Blockage>,
    ) -> Result<(Option<IpAddr>, Option<Blockage>)> {
        let from = self.from;
        let leaving = match from.look_up_route(self.address, None, self.wiring) {
            Ok(leaving) => leaving,
            Err(stop) => return Ok((None, Some(self.blame_missing_router(stop)))),
        };
        let mut expected = None;
        if !from.is_host {
            self.add_first_hop(&leaving);
            expected = match (
                from.check_link_usable(&leaving.link),
                self.source_attachment_via_router(&leaving),
            ) {
                (Some(stop), _) => Some(stop),
                (None, Some(own)) => self
                    .walk_into_router(&leaving, own)?
                    .or_else(|| self.walk_out_of_router(own).err()),
                (None, None) => self.walk_into_bridge(&leaving).err(),
            };
        }
        let to = TraceEndpointNetns::open_target(self.ctx, &port.record.owner.target).ok();
        if expected.is_none() {
            self.router = TraceEndpointNetns::open_tenant_router(self.ctx, port.record)?;
            expected = self.walk_port_to_container(port, to.as_ref()).err();
        }
        let stop = self.probe_published_port(port, to.as_ref(), expected.or(denial))?;
        Ok((leaving.source, stop))
    }

    /// Follows the path from the host's port to the container.
    fn walk_port_to_container(
        &mut self,
        port: &TracedPortMapping<'a>,
        to: Option<&TraceEndpointNetns>,
    ) -> OkOrBlockage {
        let record = port.record;
        let inner = port.inner;
        let here = self.ctx.host.as_str();
        let name = record.owner.target.to_string();
        let outer = port.outer.port();
        let nat = format!("port {outer} is published: NAT to {inner}");
        match self.to_tenant_attachment(record) {
            None => self.add_hop(here, record.link.as_str(), nat),
            Some(member) => {
                self.wiring
                    .check_router_exists(member.tenant)
                    .map_or(Ok(()), Err)?;
                if let Some(uplink) = member.network.uplink_name() {
                    self.check_uplink(member, &uplink)?;
                    let detail = format!("port {outer} is published: NAT to the router");
                    self.add_hop(here, uplink.as_str(), detail);
                }
                if to.is_some() {
                    let door = self.require_router_link_to(member)?;
                    self.check_router_route(inner.ip(), door.as_str())?;
                    self.add_hop(
                        &member.router_label(),
                        door.as_str(),
                        format!("NAT to {inner}"),
                    );
                }
            }
        }
        let to = to.ok_or_else(|| {
            let why = format!("port {outer} leads to `{name}`, which does not run");
            let hint = format!("start it, or free the port: netpipe detach {name}");
            Blockage::new(here, why, hint).without_drift_repair_hint()
        })?;
        let link = to.require_usable_link(inner.ip())?;
        self.add_hop(&name, &link.name, inner.to_string());
        Ok(())
    }

    /// Connects to the host's port. If that fails, a connection from the container's gateway tells on
    /// which side the cause is.
    fn probe_published_port(
        &self,
        port: &TracedPortMapping<'_>,
        to: Option<&TraceEndpointNetns>,
        expected: Option<Blockage>,
    ) -> Result<Option<Blockage>> {
        let from = self.from;
        let outer = port.outer;
        let inner = port.inner;
        let connect = || {
            from.netns
                .run_inside(|| reachability::probe_tcp_port(outer))
        };
        let before = DropCounters::read_along_path(self)?;
        if connect()? == TcpProbeResult::Accepted {
            return Ok(None);
        }
        let proof = "the connection was not accepted";
        let (None, Some(to)) = (&expected, to) else {
            return Ok(expected.map(|stop| stop.with_proof(proof)));
        };
        let gateway = self.router.as_ref().unwrap_or(&self.wiring.host);
        let name = &to.name;
        let number = inner.port();
        let why = match gateway
            .netns
            .run_inside(|| reachability::probe_tcp_port(inner))?
        {
            TcpProbeResult::Refused => {
                format!("nothing listens on port {number} of {}", inner.ip())
            }
            TcpProbeResult::Silence => {
                format!("connections to port {number} get no answer, also from its gateway")
            }
            TcpProbeResult::Accepted => {
                let counted =
                    before.confirm_drop_cause(self, reachability::TCP_PROBE_SYN_COUNT, &|| {
                        connect().map(drop)
                    })?;
                let why = format!(
                    "`{name}` listens on port {number}, but connections to {outer} do not get there"
                );
                let own = self.wiring.attachments_of(from).chain([port.record]);
                let lost = || {
                    let hint = "look for a rule that drops them: nft list ruleset; netpipe doctor";
                    let lost =
                        || Blockage::new(&self.ctx.host, why, hint).without_drift_repair_hint();
                    self.wiring
                        .check_router_and_nat_drift(own)
                        .unwrap_or_else(lost)
                        .with_proof(proof)
                };
                return Ok(Some(counted.unwrap_or_else(lost)));
            }
        };
        let hint = format!(
            "see what listens there: {}",
            to.format_command_in_netns("ss -ltn")
        );
        Ok(Some(
            Blockage::new(name, why, hint)
                .with_proof(proof)
                .without_drift_repair_hint(),
        ))
    }
}
