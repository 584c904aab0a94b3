//! Traces the path through a tenant's router: to its networks, and out by both translations.

use std::net::{IpAddr, SocketAddr};

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::isolation::attachment_has_address;
use super::{Blockage, PathWalker};
use crate::fabric as hosts;
use crate::managed_network::TenantOrNatNetwork;
use netpipe_base::Result;
use netpipe_context::tenant_snat_range;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::firewall::{FlowProtocol, SimulatedFlow};
use netpipe_sys::forwarding;
use netpipe_sys::reachability::{self, TcpProbeResult};

/// A container's attachment to a tenant.
#[derive(Clone, Copy)]
pub(super) struct TenantAttachment<'a> {
    pub record: &'a AttachmentRecord,
    pub network: &'a TenantOrNatNetwork,
    pub tenant: &'a TenantName,
}

/// A step of the path, or what stops it.
pub(super) type OkOrBlockage<T = ()> = std::result::Result<T, Blockage>;

impl<'a> PathWalker<'a> {
    pub(super) fn to_tenant_attachment(
        &self,
        record: &'a AttachmentRecord,
    ) -> Option<TenantAttachment<'a>> {
        Some(TenantAttachment {
            record,
            network: self.wiring.managed_network_of(record)?,
            tenant: record.tenant.as_ref()?,
        })
    }

    /// The source's attachment, if its packets go to a tenant's router.
    pub(super) fn source_attachment_via_router(
        &self,
        egress: &EgressRoute,
    ) -> Option<TenantAttachment<'a>> {
        let own =
            self.to_tenant_attachment(self.wiring.attachment_of_link(self.from, &egress.link)?)?;
        let spec = &own.network.spec;
        let next = egress.gateway.unwrap_or(self.address);
        (spec.is_routed() || spec.gateways.contains(&next)).then_some(own)
    }

    /// Follows the path from the source into its router, and keeps that for its counters.
    pub(super) fn walk_into_router(
        &mut self,
        egress: &EgressRoute,
        own: TenantAttachment<'a>,
    ) -> Result<Option<Blockage>> {
        self.is_proxied = own.network.spec.is_routed();
        if !self.is_proxied
            && let Err(stop) = self.walk_into_bridge(egress)
        {
            return Ok(Some(stop));
        }
        self.router = TraceEndpointNetns::open_tenant_router(self.ctx, own.record)?;
        Ok(self.require_router_link_to(own).err())
    }

    /// Follows the path from the source to wherever its router sends the packets.
    pub(super) fn walk_through_router(
        &mut self,
        egress: &EgressRoute,
        own: TenantAttachment<'a>,
    ) -> Result<Option<Blockage>> {
        if let Some(stop) = self.walk_into_router(egress, own)? {
            return Ok(Some(stop));
        }
        let wiring = self.wiring;
        let ip = self.address;
        let Some(network) = wiring.served.find_by_address(own.tenant, ip) else {
            return self.walk_to_external_address(own);
        };
        if network.spec.gateways.contains(&ip) {
            self.add_hop(&own.router_label(), "", ip.to_string());
            return Ok(None);
        }
        if let Err(stop) = self.walk_into_tenant_network(own, network) {
            return Ok(Some(stop));
        }
        self.add_destination_hop();
        let stop = self.check_return_route(egress);
        Ok(stop.or_else(|| self.check_destination_firewall(egress, FlowProtocol::Ping)))
    }

    /// The router's link to an attachment: its port, or the leg into its VLAN.
    pub(super) fn require_router_link_to(
        &self,
        member: TenantAttachment<'_>,
    ) -> OkOrBlockage<IfName> {
        let port = member.record.router_port.clone();
        let name = port.unwrap_or_else(|| names::vlan_link_ifname(&member.network.name));
        self.check_router_link_up(member, name.as_str())
            .map(|()| name)
    }

    /// Checks that a link of the router is there and works.
    fn check_router_link_up(&self, member: TenantAttachment<'_>, name: &str) -> OkOrBlockage {
        let Some(router) = &self.router else {
            let why = format!("the router of tenant `{}` is missing", member.tenant);
            return Err(Blockage::with_repair_hint(&self.ctx.host, why));
        };
        let state = match router.link_by_name(name) {
            None => "is missing",
            Some(link) if !link.up => "is down",
            Some(link) if !link.carrier => "has no carrier: its other end is down",
            Some(_) => return Ok(()),
        };
        Err(Blockage::with_repair_hint(
            &router.name,
            format!("`{name}` {state}"),
        ))
    }

    /// Checks that the router sends packets for an address by this link.
    pub(super) fn check_router_route(&self, ip: IpAddr, link: &str) -> OkOrBlockage {
        let Some(router) = &self.router else {
            return Ok(());
        };
        let way = router.look_up_route(ip, None, self.wiring);
        if way.is_ok_and(|way| way.link.name == link) {
            return Ok(());
        }
        let why = format!("its route to {ip} by `{link}` is missing");
        Err(Blockage::with_repair_hint(&router.name, why))
    }

    /// The router's bridge for a network, if it has one.
    fn router_bridge_or_link(&self, network: &TenantOrNatNetwork, link: IfName) -> IfName {
        let is_there = |name: &IfName| {
            self.router
                .as_ref()
                .is_some_and(|it| it.link_by_name(name.as_str()).is_some())
        };
        Some(names::layer2_bridge_ifname(&network.name))
            .filter(is_there)
            .unwrap_or(link)
    }

    /// The fault of the fabric's tunnel to the destination's host, if packets have to pass that.
    pub(super) fn probe_fabric_tunnel(&self) -> Result<Option<Blockage>> {
        let far = self.far.filter(|far| far.tenant.is_some());
        let Some((far, overlay)) = far.zip(self.ctx.fabric_overlay()) else {
            return Ok(None);
        };
        let is_its = |host: &hosts::FabricHostStatus| host.name == far.owner.host;
        let all = hosts::list_and_probe_hosts(self.ctx, true, is_its)?;
        let fault = all
            .into_iter()
            .find(is_its)
            .and_then(|host| hosts::explain_fault_in_host_status(&overlay, &host));
        let place = format!("fabric to {}", far.owner.host);
        Ok(fault
            .map(|it| Blockage::new(place, &it.detail, it.fix_hint()).without_drift_repair_hint()))
    }

    /// Explains the silence of another host's container, once the tunnel to that host has proved to work.
    pub(super) fn silent_remote_target_blockage(&self) -> Option<Blockage> {
        self.ctx.fabric_overlay()?;
        let far = &self.far.filter(|far| far.tenant.is_some())?.owner;
        let host = &far.host;
        let target = &far.target;
        let why = format!("the tunnel works, but `{target}` does not answer: it may have stopped");
        Some(
            Blockage::new(host, why, format!("on {host}: netpipe check {target}"))
                .without_drift_repair_hint(),
        )
    }

    /// Follows the path from the router into one of its networks.
    fn walk_into_tenant_network(
        &mut self,
        own: TenantAttachment<'a>,
        network: &'a TenantOrNatNetwork,
    ) -> OkOrBlockage {
        let ip = self.address;
        let wiring = self.wiring;
        let name = &network.name;
        let detail = if own.network.name == *name {
            format!("routed within {name}")
        } else {
            format!("routed from {} to {name}", own.network.name)
        };
        let holder = self.to.and_then(|to| {
            wiring
                .attachments_of(to)
                .find(|it| attachment_has_address(it, ip))
        });
        let Some((to, holder)) = self
            .to
            .zip(holder.and_then(|it| self.to_tenant_attachment(it)))
        else {
            if let Some((far, overlay)) = self.far.zip(self.ctx.fabric_overlay()) {
                let link = names::routed_vxlan_ifname();
                self.check_router_link_up(own, link.as_str())?;
                self.check_router_route(ip, link.as_str())?;
                let detail = format!("{detail}, over {} to {}", overlay.transport, far.owner.host);
                self.add_hop(&own.router_label(), link.as_str(), detail);
                return Ok(());
            }
            if !network.spec.is_routed() || network.spec.layer2 {
                // Machines behind the trunk have no record.
                self.add_hop(
                    &own.router_label(),
                    self.router_bridge_or_link(network, names::vlan_link_ifname(name))
                        .as_str(),
                    detail,
                );
                return Ok(());
            }
            let why = match self.far {
                Some(far) => format!(
                    "{ip} is on host `{}`, to which it has no link",
                    far.owner.host
                ),
                None => format!("no running container of network `{name}` has {ip}"),
            };
            let hint = format!("netpipe list --tenant {}", own.tenant);
            return Err(Blockage::new(own.router_label(), why, hint).without_drift_repair_hint());
        };
        let inner = to.require_usable_link(ip)?;
        let door = self.require_router_link_to(holder)?;
        self.check_router_route(
            ip,
            self.router_bridge_or_link(network, door.clone()).as_str(),
        )?;
        self.add_hop(&own.router_label(), door.as_str(), detail);
        match wiring
            .find_bridge_port(inner)
            .filter(|_| !network.spec.is_routed())
        {
            Some(port) => self.check_port_forwards(&port?).map_or(Ok(()), Err),
            None => Ok(()),
        }
    }

    /// Follows the path out of the router. Gives the host's end, and the source that the host sees.
    pub(super) fn walk_out_of_router(
        &mut self,
        own: TenantAttachment<'_>,
    ) -> OkOrBlockage<(IfName, IpAddr)> {
        let network = own.network;
        let ip = self.address;
        let (Some(uplink), Some(number)) = (network.uplink_name(), network.router) else {
            let why = format!(
                "network `{}` is internal: it has no outbound access",
                network.name
            );
            let hint = format!(
                "nothing is broken; for outbound access, also attach {} to a network without \
                 --internal",
                self.from.name
            );
            return Err(self.mark_intended_blockage(own.router_label(), why, hint));
        };
        self.check_uplink(own, &uplink)?;
        self.check_router_route(ip, names::ROUTER_UPLINK_IFNAME)?;
        let source =
            tenant_snat_range::read_or_default(self.ctx).tenant_address(number, ip.is_ipv6());
        let detail = format!("routed from {}, NAT to {source}", network.name);
        self.add_hop(&own.router_label(), names::ROUTER_UPLINK_IFNAME, detail);
        Ok((uplink, source))
    }

    /// Checks both ends of the router's uplink.
    pub(super) fn check_uplink(&self, member: TenantAttachment<'_>, name: &IfName) -> OkOrBlockage {
        let state = match self.wiring.host.link_by_name(name.as_str()) {
            None => "missing",
            Some(link) if !link.up => "down",
            Some(_) => return self.check_router_link_up(member, names::ROUTER_UPLINK_IFNAME),
        };
        let why = format!(
            "`{name}`, the uplink of tenant `{}`, is {state}",
            member.tenant
        );
        Err(Blockage::with_repair_hint(&self.ctx.host, why))
    }

    /// Follows the path to an address that is not the tenant's.
    fn walk_to_external_address(&mut self, own: TenantAttachment<'a>) -> Result<Option<Blockage>> {
        let ip = self.address;
        let wiring = self.wiring;
        let here = self.ctx.host.as_str();
        let is_link_local = match ip {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        let is_hosts = wiring.host.link_by_address(ip).is_some();
        if is_link_local && !is_hosts {
            let why = format!("{ip} is link-local, and tenants are blocked from such addresses");
            let hint =
                "nothing is broken: for example, only the host may use a cloud's metadata service";
            return Ok(Some(self.mark_intended_blockage(
                own.router_label(),
                why,
                hint.into(),
            )));
        }
        let (uplink, source) = match self.walk_out_of_router(own) {
            Ok(left) => left,
            Err(stop) => return Ok(Some(stop)),
        };
        if is_hosts {
            let why = format!("{ip} is this host, and tenants are blocked from its own services");
            let hint = format!(
                "nothing is broken; for host.docker.internal: netpipe attach host net:{} --in 'PORT from NAME'",
                own.network.name
            );
            return Ok(Some(self.mark_intended_blockage(
                here.to_owned(),
                why,
                hint,
            )));
        }
        if forwarding::find_disabled_sysctl(ip.is_ipv6(), uplink.as_str()).is_some() {
            return Ok(Some(Blockage::with_repair_hint(
                here,
                "this host does not forward packets",
            )));
        }
        if let Some(outbound) = self.find_tenant_exit(own.tenant)? {
            return self.walk_through_exit(&outbound);
        }
        let on = match wiring.host.look_up_route(ip, self.to, wiring) {
            Ok(on) => on,
            Err(stop) => return Ok(Some(stop.without_drift_repair_hint())),
        };
        let exit = on.link.name.clone();
        self.add_hop(
            here,
            &exit,
            format!("routed from {uplink} to {exit}{}", on.format_nat_suffix()),
        );
        if let Some(stop) = self.walk_host_to_container(&on) {
            return Ok(Some(stop));
        }
        self.exit = self.to.is_none().then_some(on);
        self.check_host_firewall(SimulatedFlow::new_routed(
            uplink.as_str(),
            source,
            &exit,
            ip,
        ))
    }

    /// A stop that is meant.
    fn mark_intended_blockage(&mut self, at: String, why: String, hint: String) -> Blockage {
        self.is_barred = true;
        Blockage::new(at, why, hint).without_drift_repair_hint()
    }

    /// Tries a way that is meant to be closed. No counter would say more than the reason does.
    pub(super) fn probe_intended_blockage(
        &self,
        stop: Blockage,
        port: Option<u16>,
    ) -> Result<Option<Blockage>> {
        let ip = self.address;
        let passes = self.from.netns.run_inside(|| match port {
            Some(port) => {
                reachability::probe_tcp_port(SocketAddr::new(ip, port)) == TcpProbeResult::Accepted
            }
            None => reachability::answers_ping(ip, 8),
        })?;
        let proof = match port {
            Some(_) => "the connection was not accepted".to_owned(),
            None => format!(
                "{} packets from {} were not answered",
                reachability::ECHO_ATTEMPTS,
                self.from.name
            ),
        };
        Ok((!passes).then(|| stop.with_proof(proof)))
    }
}

impl TenantAttachment<'_> {
    /// The router's name among the hops.
    pub fn router_label(&self) -> String {
        format!("router of {}", self.tenant)
    }
}

impl EgressRoute {
    /// The end of a hop's text, where the host masquerades what leaves this way.
    pub fn format_nat_suffix(&self) -> String {
        let to = self.source.map(|source| format!(", NAT to {source}"));
        to.unwrap_or_default()
    }
}
