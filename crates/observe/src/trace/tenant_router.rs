//! The part of `netpipe trace` that follows packets through a tenant's router.
//!
//! In a routed network, each container has a veth pair straight to the router, which answers ARP
//! for all neighbours (proxy ARP). Any other network is a VLAN of a bridge, to which the router has
//! a link. Most steps return a blockage as the error of `TraceStepResult`, so that `?` works.

use std::net::{IpAddr, SocketAddr};

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::isolation::attachment_has_address;
use super::{Blockage, PathWalker};
use crate::fabric;
use crate::managed_network::ObservedManagedNetwork;
use netpipe_base::{Result, command};
use netpipe_context::tenant_snat_range;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::{FlowProtocol, SimulatedFlow};
use netpipe_sys::forwarding;
use netpipe_sys::reachability::{self, TcpProbeResult};

/// A ping payload size, in bytes, that fits every MTU.
const SMALL_PING_BYTES: usize = 8;

#[derive(Clone, Copy)]
pub(super) struct TenantAttachment<'a> {
    pub record: &'a AttachmentRecord,
    pub network: &'a ObservedManagedNetwork,
    pub tenant: &'a TenantName,
}

/// The result of one step of the path, or the blockage that stops it.
pub(super) type TraceStepResult<T = ()> = std::result::Result<T, Blockage>;

impl<'a> PathWalker<'a> {
    pub(super) fn to_tenant_attachment(
        &self,
        record: &'a AttachmentRecord,
    ) -> Option<TenantAttachment<'a>> {
        Some(TenantAttachment {
            record,
            network: self.topology.managed_network_of(record)?,
            tenant: record.tenant.as_ref()?,
        })
    }

    /// Returns the source's attachment if its packets go to a tenant's router.
    pub(super) fn source_attachment_via_router(
        &self,
        egress: &EgressRoute,
    ) -> Option<TenantAttachment<'a>> {
        let attachment =
            self.to_tenant_attachment(self.topology.attachment_of_link(self.from, &egress.link)?)?;
        let spec = &attachment.network.spec;
        let next_hop = egress.gateway.unwrap_or(self.address);
        // In a routed network, every packet passes the router. In a VLAN, only packets for the
        // gateway do.
        (spec.is_routed() || spec.gateways.contains(&next_hop)).then_some(attachment)
    }

    /// Follows the path from the source into its router, and saves the router so that its counters
    /// can be read later.
    pub(super) fn walk_into_router(
        &mut self,
        egress: &EgressRoute,
        attachment: TenantAttachment<'a>,
    ) -> Result<Option<Blockage>> {
        self.is_proxied = attachment.network.spec.is_routed();
        // A source in a VLAN reaches the router through a bridge, so that bridge comes first.
        if !self.is_proxied
            && let Err(blockage) = self.walk_into_bridge(egress)
        {
            return Ok(Some(blockage));
        }
        self.router = TraceEndpointNetns::open_tenant_router(self.ctx, attachment.record)?;
        Ok(self.find_working_router_link_to_attachment(attachment).err())
    }

    pub(super) fn walk_through_router(
        &mut self,
        egress: &EgressRoute,
        attachment: TenantAttachment<'a>,
    ) -> Result<Option<Blockage>> {
        if let Some(blockage) = self.walk_into_router(egress, attachment)? {
            return Ok(Some(blockage));
        }

        let topology = self.topology;
        let ip = self.address;
        // An address in none of the tenant's networks is reached through the uplink.
        let Some(network) = topology.managed_networks.find_by_address(attachment.tenant, ip) else {
            return self.walk_to_external_address(attachment);
        };

        // The destination is a gateway address, which belongs to the router itself.
        if network.spec.gateways.contains(&ip) {
            self.add_hop(&attachment.router_label(), "", ip.to_string());
            return Ok(None);
        }
        if let Err(blockage) = self.walk_into_tenant_network(attachment, network) {
            return Ok(Some(blockage));
        }

        // The packets arrive. The replies still need a route back, and the destination's firewall
        // must let a ping in.
        self.add_destination_hop();
        let blockage = self.check_return_route(egress);
        Ok(blockage.or_else(|| self.check_destination_firewall(egress, FlowProtocol::Ping)))
    }

    /// Returns the router's link toward an attachment (the attachment's router port, or the link
    /// into its VLAN), or a blockage if that link does not work.
    pub(super) fn find_working_router_link_to_attachment(
        &self,
        attachment: TenantAttachment<'_>,
    ) -> TraceStepResult<IfName> {
        let port = attachment.record.router_port.clone();
        let name = port.unwrap_or_else(|| names::vlan_link_ifname(&attachment.network.name));
        self.check_router_link_up(attachment, name.as_str()).map(|()| name)
    }

    pub(super) fn check_router_link_up(
        &self,
        attachment: TenantAttachment<'_>,
        name: &str,
    ) -> TraceStepResult {
        let Some(router) = &self.router else {
            let reason = format!("the router of tenant `{}` is missing", attachment.tenant);
            return Err(Blockage::new_with_host_repair_hint(&self.ctx.host, reason));
        };
        let state = match router.link_by_name(name) {
            None => "is missing",
            Some(link) if !link.up => "is down",
            Some(link) if !link.carrier => "has no carrier: its other end is down",
            Some(_) => return Ok(()),
        };
        Err(Blockage::new_with_host_repair_hint(&router.name, format!("`{name}` {state}")))
    }

    pub(super) fn check_router_route(&self, ip: IpAddr, link: &str) -> TraceStepResult {
        let Some(router) = &self.router else {
            return Ok(());
        };
        let route = router.look_up_route(ip, None, self.topology);
        if route.is_ok_and(|route| route.link.name == link) {
            return Ok(());
        }
        let reason = format!("its route to {ip} by `{link}` is missing");
        Err(Blockage::new_with_host_repair_hint(&router.name, reason))
    }

    fn router_bridge_name_or_fallback_link(
        &self,
        network: &ObservedManagedNetwork,
        link: IfName,
    ) -> IfName {
        let bridge = names::layer2_bridge_ifname(&network.name);
        match &self.router {
            Some(router) if router.link_by_name(bridge.as_str()).is_some() => bridge,
            _ => link,
        }
    }

    /// Probes the fabric's tunnel to the destination's host, if the destination is a tenant's
    /// container on another host. Returns a blockage if that host or its tunnel has a fault.
    pub(super) fn probe_fabric_tunnel(&self) -> Result<Option<Blockage>> {
        let remote = self.remote_attachment.filter(|remote| remote.tenant.is_some());
        let Some((remote, overlay)) = remote.zip(self.ctx.local_fabric_overlay_config()) else {
            return Ok(None);
        };

        let is_destination_host = |host: &fabric::FabricHostStatus| host.name == remote.owner.host;
        let measure_loss_and_mtu = true;
        let statuses =
            fabric::list_and_probe_hosts(self.ctx, measure_loss_and_mtu, is_destination_host)?;
        let fault = statuses
            .into_iter()
            .find(is_destination_host)
            .and_then(|host| fabric::explain_fault_in_host_status(&overlay, &host));
        let location = format!("fabric to {}", remote.owner.host);
        Ok(fault.map(|finding| {
            Blockage::new(location, &finding.detail, finding.fix_hint()).with_hint_marked_final()
        }))
    }

    /// Explains why a container on another host does not respond, although the tunnel to that host
    /// works.
    pub(super) fn silent_remote_target_blockage(&self) -> Option<Blockage> {
        let is_in_fabric = self.ctx.local_fabric_overlay_config().is_some();
        let attachment = self.remote_attachment?;
        if !is_in_fabric || attachment.tenant.is_none() {
            return None;
        }

        let remote = &attachment.owner;
        let host = &remote.host;
        let target = &remote.target;
        let reason =
            format!("the tunnel works, but `{target}` does not respond: it may have stopped");
        Some(
            Blockage::new(
                host,
                reason,
                format!("on {host}: {}", command!("netpipe check", target)),
            )
            .with_hint_marked_final(),
        )
    }

    /// Follows the path from the router into `network`, the tenant's network that contains the
    /// destination address.
    fn walk_into_tenant_network(
        &mut self,
        source_attachment: TenantAttachment<'a>,
        network: &'a ObservedManagedNetwork,
    ) -> TraceStepResult {
        let ip = self.address;
        let topology = self.topology;
        let name = &network.name;
        let detail = if source_attachment.network.name == *name {
            format!("routed within {name}")
        } else {
            format!("routed from {} to {name}", source_attachment.network.name)
        };

        let (Some(destination_netns), Some(destination_attachment)) =
            (self.to, self.local_destination_attachment())
        else {
            return self.walk_to_address_without_local_attachment(
                source_attachment,
                network,
                detail,
            );
        };

        let destination_link = destination_netns.require_usable_link(ip)?;
        let router_link = self.find_working_router_link_to_attachment(destination_attachment)?;
        self.check_router_route(
            ip,
            self.router_bridge_name_or_fallback_link(network, router_link.clone()).as_str(),
        )?;
        self.add_hop(&source_attachment.router_label(), router_link.as_str(), detail);

        // Only a network in a VLAN has a bridge between the router and the destination.
        if let Some(port_lookup) = topology.find_bridge_port(destination_link)
            && !network.spec.is_routed()
        {
            let port = port_lookup?;
            if let Some(blockage) = self.check_port_forwards(&port) {
                return Err(blockage);
            }
        }
        Ok(())
    }

    fn local_destination_attachment(&self) -> Option<TenantAttachment<'a>> {
        let topology = self.topology;
        let record = topology
            .attachments_of(self.to?)
            .find(|record| attachment_has_address(record, self.address))?;
        self.to_tenant_attachment(record)
    }

    /// Follows the path from the router to an address of `network` that is not attached on this
    /// host. `detail` describes the router's hop.
    fn walk_to_address_without_local_attachment(
        &mut self,
        attachment: TenantAttachment<'a>,
        network: &'a ObservedManagedNetwork,
        detail: String,
    ) -> TraceStepResult {
        let ip = self.address;
        let name = &network.name;

        let stays_in_segment = network.spec.layer2 && attachment.network.name == *name;
        if stays_in_segment && self.remote_attachment.is_some() {
            return self.walk_through_segment_tunnel(attachment);
        }

        // The destination is on another host of the fabric, so the router must send the packets
        // into its VXLAN link.
        if let Some((remote, overlay)) =
            self.remote_attachment.zip(self.ctx.local_fabric_overlay_config())
        {
            let link = names::routed_vxlan_ifname();
            self.check_router_link_up(attachment, link.as_str())?;
            self.check_router_route(ip, link.as_str())?;
            let detail = format!("{detail}, over {} to {}", overlay.transport, remote.owner.host);
            self.add_hop(&attachment.router_label(), link.as_str(), detail);
            return Ok(());
        }

        if !network.spec.is_routed() || network.spec.layer2 {
            // Other machines on the network's layer 2 segment have no records, so an address
            // without a record may still exist.
            let link =
                self.router_bridge_name_or_fallback_link(network, names::vlan_link_ifname(name));
            self.add_hop(&attachment.router_label(), link.as_str(), detail);
            return Ok(());
        }

        // In a routed network, the router needs a link that leads to the address, and has none.
        let reason = match self.remote_attachment {
            Some(remote) => {
                format!("{ip} is on host `{}`, to which it has no link", remote.owner.host)
            }
            None => format!("no running container of network `{name}` has {ip}"),
        };
        let hint = command!("netpipe list --tenant", attachment.tenant).to_string();
        Err(Blockage::new(attachment.router_label(), reason, hint).with_hint_marked_final())
    }

    /// Follows the path out of the router. Returns the uplink's host end, and the source address
    /// that the host sees.
    pub(super) fn walk_out_of_router(
        &mut self,
        attachment: TenantAttachment<'_>,
    ) -> TraceStepResult<(IfName, IpAddr)> {
        let network = attachment.network;
        let ip = self.address;
        // A network created with `--internal` has no uplink.
        let (Some(uplink), Some(number)) = (network.uplink_name(), network.tenant_number) else {
            let reason =
                format!("network `{}` is internal: it has no outbound access", network.name);
            let hint = format!(
                "this is by design; for outbound access, also attach {} to a network without \
                 --internal",
                self.from.name
            );
            return Err(self.record_blocked_by_design(attachment.router_label(), reason, hint));
        };

        self.check_router_uplink_is_up(attachment, &uplink)?;
        self.check_router_route(ip, names::ROUTER_UPLINK_IFNAME)?;

        // The router replaces the source address with one that is derived from the tenant's number.
        let source = tenant_snat_range::read_or_default(self.ctx)
            .tenant_address(number, IpFamily::from_ip(ip));
        let detail = format!("routed from {}, NAT to {source}", network.name);
        self.add_hop(&attachment.router_label(), names::ROUTER_UPLINK_IFNAME, detail);
        Ok((uplink, source))
    }

    pub(super) fn check_router_uplink_is_up(
        &self,
        attachment: TenantAttachment<'_>,
        name: &IfName,
    ) -> TraceStepResult {
        let state = match self.topology.host.link_by_name(name.as_str()) {
            None => "missing",
            Some(link) if !link.up => "down",
            Some(_) => return self.check_router_link_up(attachment, names::ROUTER_UPLINK_IFNAME),
        };
        let reason = format!("`{name}`, the uplink of tenant `{}`, is {state}", attachment.tenant);
        Err(Blockage::new_with_host_repair_hint(&self.ctx.host, reason))
    }

    fn walk_to_external_address(
        &mut self,
        attachment: TenantAttachment<'a>,
    ) -> Result<Option<Blockage>> {
        match self.walk_from_router_to_host(attachment) {
            Ok((uplink, source)) => {
                self.walk_from_uplink_through_host(attachment.tenant, &uplink, source)
            }
            Err(blockage) => Ok(Some(blockage)),
        }
    }

    /// Like `walk_out_of_router`, but also returns a blockage for the destinations that tenants may
    /// not reach: link-local addresses, and the host's own addresses.
    fn walk_from_router_to_host(
        &mut self,
        attachment: TenantAttachment<'a>,
    ) -> TraceStepResult<(IfName, IpAddr)> {
        let ip = self.address;
        let is_link_local = match ip {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        let is_host_address = self.topology.host.link_by_address(ip).is_some();
        // A link-local address of another machine is blocked in the router.
        if is_link_local && !is_host_address {
            let reason = format!("{ip} is link-local, and tenants are blocked from such addresses");
            let hint =
                "this is by design: for example, only the host may use a cloud's metadata service";
            return Err(self.record_blocked_by_design(
                attachment.router_label(),
                reason,
                hint.into(),
            ));
        }

        let uplink_and_source = self.walk_out_of_router(attachment)?;
        // Packets for the host's own address get through the uplink, and are blocked on the host.
        if is_host_address {
            let reason =
                format!("{ip} is this host, and tenants are blocked from its own services");
            let hint = format!(
                "this is by design; for host.docker.internal: {}",
                command!(
                    "netpipe attach host",
                    format!("net:{}", attachment.network.name),
                    "--in 'PORT from NAME'"
                )
            );
            return Err(self.record_blocked_by_design(self.ctx.host.clone(), reason, hint));
        }
        Ok(uplink_and_source)
    }

    /// Follows packets that arrive on `uplink` from `source` through the host, which forwards them by the
    /// tenant's exit or by its own routes.
    fn walk_from_uplink_through_host(
        &mut self,
        tenant: &'a TenantName,
        uplink: &IfName,
        source: IpAddr,
    ) -> Result<Option<Blockage>> {
        let ip = self.address;
        let topology = self.topology;
        let host = self.ctx.host.as_str();
        if forwarding::find_sysctl_blocking_forwarding(IpFamily::from_ip(ip), uplink.as_str())
            .is_some()
        {
            return Ok(Some(Blockage::new_with_host_repair_hint(
                host,
                "this host does not forward packets",
            )));
        }
        if let Some(tenant_exit) = self.find_tenant_exit(tenant)? {
            return self.walk_through_exit(&tenant_exit);
        }

        let onward_route = match topology.host.look_up_route(ip, self.to, topology) {
            Ok(onward_route) => onward_route,
            Err(blockage) => return Ok(Some(blockage.with_hint_marked_final())),
        };
        let egress_name = onward_route.link.name.clone();
        self.add_hop(
            host,
            &egress_name,
            format!("routed from {uplink} to {egress_name}{}", onward_route.format_nat_suffix()),
        );

        if let Some(blockage) = self.walk_host_to_container(&onward_route) {
            return Ok(Some(blockage));
        }
        // If the destination is another machine, keep the host's route for the later probes.
        self.host_egress = self.to.is_none().then_some(onward_route);
        self.find_host_firewall_ping_blockage(SimulatedFlow::new_routed(
            uplink.as_str(),
            source,
            &egress_name,
            ip,
        ))
    }

    fn record_blocked_by_design(
        &mut self,
        location: String,
        reason: String,
        hint: String,
    ) -> Blockage {
        self.is_blocked_by_design = true;
        Blockage::new(location, reason, hint).with_hint_marked_final()
    }

    /// Probes a path that is blocked by design, and returns the blockage only if the probe fails
    /// too. Drop counters are not read, because they would add nothing to the known reason.
    pub(super) fn confirm_intended_blockage_by_probe(
        &self,
        blockage: Blockage,
        port: Option<u16>,
    ) -> Result<Option<Blockage>> {
        let ip = self.address;
        let passes = self.from.netns.run_inside(|| match port {
            Some(port) => {
                reachability::probe_tcp_port(SocketAddr::new(ip, port)) == TcpProbeResult::Accepted
            }
            None => reachability::answers_ping(ip, SMALL_PING_BYTES),
        })?;

        let proof = match port {
            Some(_) => "the connection was not accepted".to_owned(),
            None => format!(
                "{} packets from {} were not answered",
                reachability::ECHO_ATTEMPTS,
                self.from.name
            ),
        };
        Ok((!passes).then(|| blockage.with_proof(proof)))
    }
}

impl TenantAttachment<'_> {
    pub fn router_label(&self) -> String {
        format!("router of {}", self.tenant)
    }
}

impl EgressRoute {
    /// Returns the suffix for a hop's text that names the address to which the host masquerades
    /// packets on this route.
    pub fn format_nat_suffix(&self) -> String {
        self.source.map_or_default(|source| format!(", NAT to {source}"))
    }
}
