//! The part of `netpipe trace` that recognises endpoints which are kept apart because they are in
//! different tenants.
//!
//! Two tenants can use the same addresses, so a ping might well be answered, but by another
//! container. The isolation is therefore worked out from the records. For a container in several
//! tenants, its route to the address decides which one counts.

use std::net::IpAddr;

use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::{Blockage, PathWalker};
use crate::managed_network::ObservedManagedNetwork;
use netpipe_base::command;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, PortProtocol, TenantName};
use netpipe_sys::link::Link;
use netpipe_tenants::lookup::open_router_netns;
use netpipe_tenants::{ConvergeComponentId, mesh};

pub(super) fn attachment_has_address(record: &AttachmentRecord, ip: IpAddr) -> bool {
    record.static_and_leased_addresses().iter().any(|address| address.ip() == ip)
}

impl HostTopology<'_> {
    pub fn attachment_of_link<'s>(
        &'s self,
        endpoint: &'s TraceEndpointNetns,
        link: &Link,
    ) -> Option<&'s AttachmentRecord> {
        self.attachments_of(endpoint).find(|record| record.owner.ifname.as_str() == link.name)
    }

    pub fn managed_network_of(&self, record: &AttachmentRecord) -> Option<&ObservedManagedNetwork> {
        self.managed_networks.find_by_name(record.network.as_ref()?)
    }

    /// Returns the tenant through which an endpoint's packets to `ip` travel. Without a route,
    /// guesses one of the endpoint's tenants, preferably one that has a network with `ip`.
    pub fn tenant_on_route_to<'s>(
        &'s self,
        endpoint: &'s TraceEndpointNetns,
        ip: IpAddr,
    ) -> Option<&'s TenantName> {
        let tenants: Vec<_> =
            self.attachments_of(endpoint).filter_map(|record| record.tenant.as_ref()).collect();
        let first_tenant = *tenants.first()?;

        // The link that has `ip`, or else the link that the route uses, decides. If that link is in
        // no tenant, neither are the packets.
        if let Some(link) = endpoint.link_by_address(ip) {
            return self.attachment_of_link(endpoint, link)?.tenant.as_ref();
        }
        if let Ok(egress) = endpoint.look_up_route(ip, None, self) {
            return self.attachment_of_link(endpoint, &egress.link)?.tenant.as_ref();
        }

        // There is no route, so guess: prefer a tenant that has a network with `ip`. A container
        // falls back on its first tenant. The host does not, because it sends through a tenant only
        // to that tenant's own networks.
        let tenant_with_ip = tenants
            .into_iter()
            .find(|tenant| self.managed_networks.find_by_address(tenant, ip).is_some());
        if endpoint.is_host { tenant_with_ip } else { tenant_with_ip.or(Some(first_tenant)) }
    }

    /// Returns whether an endpoint outside all tenants may be in the same VLAN as a tenant's
    /// attachment. That requires an attachment to a bridge rather than to a router, and that the
    /// endpoint sends packets for `ip` to a neighbour directly.
    pub fn may_share_vlan_with_tenant(
        &self,
        endpoint: &TraceEndpointNetns,
        record: &AttachmentRecord,
        ip: IpAddr,
    ) -> bool {
        record.kind != LinkKind::Routed
            && endpoint.link_by_address(ip).is_none()
            && endpoint.look_up_route(ip, None, self).is_ok_and(|egress| egress.gateway.is_none())
    }

    /// Returns whether `ip`, as seen from `endpoint`, refers to the attachment `record` rather than
    /// to an attachment of another tenant.
    pub fn is_in_same_address_space(
        &self,
        endpoint: &TraceEndpointNetns,
        record: &AttachmentRecord,
        ip: IpAddr,
    ) -> bool {
        match (self.tenant_on_route_to(endpoint, ip), &record.tenant) {
            (Some(source_tenant), Some(destination_tenant)) => source_tenant == destination_tenant,
            // A tenant's own networks hide the same addresses outside the tenant.
            (Some(source_tenant), None) => {
                self.managed_networks.find_by_address(source_tenant, ip).is_none()
            }
            // From outside, a tenant's container is reachable only within its VLAN.
            (None, Some(_)) => self.may_share_vlan_with_tenant(endpoint, record, ip),
            (None, None) => true,
        }
    }

    /// Returns a blockage if the host's NAT, or the router of one of these attachments, differs
    /// from the records.
    pub fn check_router_and_nat_drift<'r>(
        &self,
        attachments: impl IntoIterator<Item = &'r AttachmentRecord>,
    ) -> Option<Blockage> {
        let managed_attachments: Vec<_> = attachments
            .into_iter()
            .filter(|record| self.managed_network_of(record).is_some())
            .collect();

        // The plan lists the changes that would make the component match the records, so an empty
        // plan means no drift.
        let first_difference = |component| {
            let plan = netpipe_tenants::plan_component_convergence(self.ctx, &component).ok()?;
            plan.into_descriptions().into_iter().next()
        };

        for tenant in managed_attachments.iter().filter_map(|record| record.tenant.as_ref()) {
            if let Some(difference) = first_difference(ConvergeComponentId::Router(tenant.clone()))
            {
                let reason = format!(
                    "the router of tenant `{tenant}` differs from the records: {difference}"
                );
                return Some(Blockage::new_with_host_repair_hint(&self.ctx.host, reason));
            }
        }

        // The host's NAT matters only to networks whose gateway netpipe provides.
        if managed_attachments.is_empty() {
            return None;
        }
        let difference = first_difference(ConvergeComponentId::Nat)?;
        let reason = format!("the host's NAT differs from the records: {difference}");
        Some(Blockage::new_with_host_repair_hint(&self.ctx.host, reason))
    }

    /// Returns a blockage if the namespace of the tenant's router is certainly missing. A failure
    /// to look for it does not count.
    pub fn check_router_exists(&self, tenant: &TenantName) -> Option<Blockage> {
        matches!(open_router_netns(self.ctx, tenant), Ok(None)).then(|| {
            let reason = format!("the router of tenant `{tenant}` is missing");
            Blockage::new_with_host_repair_hint(&self.ctx.host, reason)
        })
    }
}

impl PathWalker<'_> {
    /// Detects a destination that is outside the tenant through which the packets travel.
    pub(super) fn check_tenant_isolation(
        &self,
        destination_name: &str,
        port: Option<u16>,
    ) -> Option<Blockage> {
        let topology = self.topology;
        let from = self.from;
        let ip = self.address;
        let destination_record = match self.to {
            Some(to) if to.netns.is_same(&from.netns) => return None,
            Some(to) => {
                topology.attachments_of(to).find(|record| attachment_has_address(record, ip))
            }
            // Only the destination's address is known, so there is no record that could show
            // another tenant.
            None if self.remote_attachment.is_none() => return None,
            None => self.remote_attachment,
        };
        let source_tenant = topology.tenant_on_route_to(from, ip);

        if let Some(destination_record) = destination_record
            && let Some(destination_tenant) = &destination_record.tenant
        {
            if topology.is_in_same_address_space(from, destination_record, ip) {
                return None;
            }
            if let Some(blockage) = self.diagnose_unused_link_into_tenant(destination_tenant) {
                return Some(blockage);
            }
            let reason =
                self.describe_tenant_isolation(destination_name, source_tenant, destination_tenant);
            let hint = self.cross_tenant_access_hint(destination_record, port);
            return Some(Blockage::new(&from.name, reason, hint).with_hint_marked_final());
        }

        // The destination is in no tenant, so only the source's tenant can be in the way.
        let source_tenant = source_tenant?;
        self.diagnose_ip_shadowed_by_tenant_subnet(destination_name, source_tenant)
    }

    /// Returns a blockage if the source has a link into the destination's `tenant`, although its packets
    /// leave by another link. A missing router of the tenant is reported in preference to that.
    fn diagnose_unused_link_into_tenant(&self, tenant: &TenantName) -> Option<Blockage> {
        let source = self
            .topology
            .attachments_of(self.from)
            .find(|source| source.tenant.as_ref() == Some(tenant))?;
        self.topology
            .check_router_exists(tenant)
            .or_else(|| Some(self.wrong_egress_link_blockage(source, tenant)))
    }

    fn describe_tenant_isolation(
        &self,
        name: &str,
        source_tenant: Option<&TenantName>,
        destination_tenant: &TenantName,
    ) -> String {
        let Some(source_tenant) = source_tenant else {
            return format!(
                "`{name}` is in tenant `{destination_tenant}`, which is reachable only at published ports"
            );
        };
        // If the source's own tenant uses the same address, say whose it is there, because that
        // container may answer instead.
        let owner_clause = self.describe_address_owner(|tenant| tenant == source_tenant);
        format!(
            "`{}` is in tenant `{source_tenant}` and `{name}` in `{destination_tenant}`, and \
                     tenants are kept apart{}",
            self.from.name,
            owner_clause.unwrap_or_default()
        )
    }

    /// Detects that the destination `name`, which is in no tenant, has an address that the source's
    /// tenant uses for one of its own networks.
    fn diagnose_ip_shadowed_by_tenant_subnet(
        &self,
        name: &str,
        source_tenant: &TenantName,
    ) -> Option<Blockage> {
        let ip = self.address;
        let networks = &self.topology.managed_networks;
        let network = &networks.find_by_address(source_tenant, ip)?.name;
        let reason = format!(
            "`{name}` is in no tenant, and for tenant `{source_tenant}`, {ip} is in its own \
             network `{network}`"
        );
        // Its present network has the same subnet, so it cannot be in both.
        let hint = format!(
            "if they should communicate, disconnect it from its network, and run: {}",
            command!("netpipe attach", name, format!("net:{network}"))
        );
        Some(Blockage::new(&self.from.name, reason, hint).with_hint_marked_final())
    }

    /// Explains why another host of the fabric does not respond to a tenant's container. The other
    /// host drops the packets, so no local counter shows the drops.
    pub(super) fn check_fabric_host_isolation(&self) -> Option<Blockage> {
        let ctx = self.ctx;
        let ip = self.address;
        let tenant = self.topology.tenant_on_route_to(self.from, ip)?;
        let networks = &self.topology.managed_networks;
        if ctx.local_fabric_overlay_config().is_none()
            || networks.find_by_address(tenant, ip).is_some()
        {
            return None;
        }

        let locations = mesh::read_hosts_and_container_locations(ctx, &[]).ok()?;
        let FabricHosts(hosts) = locations.mesh.hosts;
        let (name, _) = hosts.into_iter().find(|(name, (_, tunnel_endpoint))| {
            let has_address =
                tunnel_endpoint.address == ip || tunnel_endpoint.addresses.contains(&ip);
            *name != ctx.host && has_address
        })?;

        let reason =
            format!("{ip} is a host of the fabric, where tenants reach only published ports");
        let hint = "see the ports that are published there: netpipe ls --all-hosts";
        Some(Blockage::new(name, reason, hint).with_hint_marked_final())
    }

    /// Returns the blockage for a source that has a link into the destination's tenant, but sends
    /// the packets out of another link. The cause is either that link's state or a missing route.
    fn wrong_egress_link_blockage(
        &self,
        source: &AttachmentRecord,
        tenant: &TenantName,
    ) -> Blockage {
        let from = self.from;
        let ip = self.address;
        let ifname = &source.owner.ifname;
        let link = from.link_by_name(ifname.as_str());
        link.and_then(|link| from.check_link_usable(link)).unwrap_or_else(|| {
            let reason = format!(
                "packets to {ip} do not leave by `{ifname}`, its link into tenant `{tenant}`"
            );
            // The link works, so a route is missing. Suggest one through the network's gateway
            // of the destination's IP family.
            let gateways =
                self.topology.managed_network_of(source).map(|network| &network.spec.gateways);
            let mut gateways = gateways.into_iter().flatten();
            let via = gateways.find(|gateway| gateway.is_ipv4() == ip.is_ipv4());
            let via = via.map_or_else(|| "GATEWAY".to_owned(), ToString::to_string);
            // The route that leads elsewhere may be one to this very address.
            let hint =
                command!("netpipe route", from.name, "replace", ip, "via", via, "dev", ifname)
                    .to_string();
            Blockage::new(&from.name, reason, hint)
        })
    }

    /// Returns a clause that names the container on this host that has the destination address. The
    /// clause starts with a semicolon, so that it can be appended to a message. Only tenants for
    /// which `is_searched_tenant` returns true are searched.
    pub(super) fn describe_address_owner(
        &self,
        is_searched_tenant: impl Fn(&TenantName) -> bool,
    ) -> Option<String> {
        let ip = self.address;
        self.topology.records.iter().find_map(|record| {
            let tenant = record.tenant.as_ref().filter(|tenant| is_searched_tenant(tenant))?;
            let target = &record.owner.target;
            attachment_has_address(record, ip)
                .then(|| format!("; in tenant `{tenant}`, {ip} is the address of `{target}`"))
        })
    }

    fn cross_tenant_access_hint(
        &self,
        destination: &AttachmentRecord,
        port: Option<u16>,
    ) -> String {
        for mapping in &destination.publish {
            let container_port = port.unwrap_or(mapping.container_port);
            if mapping.protocol == PortProtocol::Tcp
                && let Some(host_port) = mapping.host_port_for(container_port)
            {
                return format!(
                    "its port {container_port} is published: {}",
                    command!("netpipe trace", self.from.name, "host", host_port)
                );
            }
        }

        if self.from.is_host
            && destination.kind == LinkKind::Routed
            && let Some(network) = &destination.network
        {
            return format!(
                "this is by design; publish a port with -p, or make the host a member: {}",
                command!("netpipe attach host", format!("net:{network}"))
            );
        }
        "this is by design; to let others in, publish a port, with --publish or -p".into()
    }
}
