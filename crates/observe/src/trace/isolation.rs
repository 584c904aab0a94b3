//! Tells in which tenant each end of a trace is, and finds the ends that tenants keep apart.
//!
//! No packet can prove that: the same address may be somebody else's on the near side.

use std::net::IpAddr;

use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::{Blockage, PathWalker};
use crate::managed_network::TenantOrNatNetwork;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, PortProtocol, TenantName};
use netpipe_sys::link::Link;
use netpipe_tenants::lookup::open_router_netns;
use netpipe_tenants::{ConvergeComponentId, mesh};

pub(super) fn attachment_has_address(record: &AttachmentRecord, ip: IpAddr) -> bool {
    record
        .static_and_leased_addresses()
        .iter()
        .any(|held| held.ip() == ip)
}

impl HostTopology<'_> {
    /// The attachment that an end's interface is.
    pub fn attachment_of_link<'s>(
        &'s self,
        end: &'s TraceEndpointNetns,
        link: &Link,
    ) -> Option<&'s AttachmentRecord> {
        let mut all = self.attachments_of(end);
        all.find(|record| record.owner.ifname.as_str() == link.name)
    }

    /// The network of an attachment, if netpipe is its gateway.
    pub fn managed_network_of(&self, record: &AttachmentRecord) -> Option<&TenantOrNatNetwork> {
        self.served.find_by_name(record.network.as_ref()?)
    }

    /// The tenant in which an end's packets to an address travel.
    pub fn tenant_on_route_to<'s>(
        &'s self,
        end: &'s TraceEndpointNetns,
        ip: IpAddr,
    ) -> Option<&'s TenantName> {
        let own = self
            .attachments_of(end)
            .filter_map(|one| one.tenant.as_ref());
        let likely = own.min_by_key(|tenant| self.served.find_by_address(tenant, ip).is_none())?;
        let routed = || Some(end.look_up_route(ip, None, self).ok()?.link);
        match end.link_by_address(ip).cloned().or_else(routed) {
            Some(link) => self.attachment_of_link(end, &link)?.tenant.as_ref(),
            None => Some(likely)
                .filter(|it| !end.is_host || self.served.find_by_address(it, ip).is_some()),
        }
    }

    /// Whether an end outside all tenants may be in the VLAN of a tenant's attachment.
    pub fn may_share_vlan(
        &self,
        end: &TraceEndpointNetns,
        record: &AttachmentRecord,
        ip: IpAddr,
    ) -> bool {
        record.kind != LinkKind::Routed
            && end.link_by_address(ip).is_none()
            && end
                .look_up_route(ip, None, self)
                .is_ok_and(|way| way.gateway.is_none())
    }

    /// Whether an attachment with this address is the one that an end means by it.
    pub fn is_in_same_address_space(
        &self,
        end: &TraceEndpointNetns,
        record: &AttachmentRecord,
        ip: IpAddr,
    ) -> bool {
        match (self.tenant_on_route_to(end, ip), &record.tenant) {
            (Some(ours), Some(theirs)) => ours == theirs,
            (Some(ours), None) => self.served.find_by_address(ours, ip).is_none(),
            (None, Some(_)) => self.may_share_vlan(end, record, ip),
            (None, None) => true,
        }
    }

    /// How the host's NAT or the routers of these attachments differ from the records, if they do.
    pub fn check_router_and_nat_drift<'r>(
        &self,
        of: impl IntoIterator<Item = &'r AttachmentRecord>,
    ) -> Option<Blockage> {
        let served: Vec<_> = of
            .into_iter()
            .filter(|it| self.managed_network_of(it).is_some())
            .collect();
        let lines = |part| {
            Some(
                netpipe_tenants::plan_component_convergence(self.ctx, &part)
                    .ok()?
                    .into_descriptions(),
            )
        };
        let first = |part| lines(part)?.into_iter().next();
        let mut tenants = served.iter().filter_map(|record| record.tenant.as_ref());
        let of_router = tenants.find_map(|tenant| {
            let line = first(ConvergeComponentId::Router(tenant.clone()))?;
            Some(format!(
                "the router of tenant `{tenant}` is not as recorded: {line}"
            ))
        });
        let why = of_router.or_else(|| {
            served.first()?;
            let line = first(ConvergeComponentId::Nat)?;
            Some(format!("the host's NAT is not as recorded: {line}"))
        });
        Some(Blockage::with_repair_hint(&self.ctx.host, why?))
    }

    pub fn check_router_exists(&self, tenant: &TenantName) -> Option<Blockage> {
        matches!(open_router_netns(self.ctx, tenant), Ok(None)).then(|| {
            let why = format!("the router of tenant `{tenant}` is missing");
            Blockage::with_repair_hint(&self.ctx.host, why)
        })
    }
}

impl PathWalker<'_> {
    /// Detects a destination that is not in the tenant in which the packets travel.
    pub(super) fn check_tenant_isolation(&self, name: &str, port: Option<u16>) -> Option<Blockage> {
        let wiring = self.wiring;
        let from = self.from;
        let ip = self.address;
        let holder = match self.to {
            Some(to) if to.netns.is_same(&from.netns) => return None,
            Some(to) => wiring
                .attachments_of(to)
                .find(|record| attachment_has_address(record, ip)),
            None => Some(self.far?),
        };
        let ours = wiring.tenant_on_route_to(from, ip);
        let Some((holder, theirs)) = holder.and_then(|it| Some((it, it.tenant.as_ref()?))) else {
            let (ours, network) = (ours?, &wiring.served.find_by_address(ours?, ip)?.name);
            let why = format!(
                "`{name}` is in no tenant, and for tenant `{ours}`, {ip} is in its own network \
                 `{network}`"
            );
            let hint = format!("if they are meant to meet: netpipe attach {name} net:{network}");
            return Some(Blockage::new(&from.name, why, hint).without_drift_repair_hint());
        };
        if wiring.is_in_same_address_space(from, holder, ip) {
            return None;
        }
        let mut own = wiring.attachments_of(from);
        if let Some(own) = own.find(|own| own.tenant == holder.tenant) {
            return wiring
                .check_router_exists(theirs)
                .or_else(|| Some(self.wrong_egress_link_blockage(own, theirs)));
        }
        let why = match ours {
            Some(ours) => format!(
                "`{}` is in tenant `{ours}` and `{name}` in `{theirs}`, and tenants are kept apart{}",
                from.name,
                self.describe_address_owner(|tenant| tenant == ours)
                    .unwrap_or_default()
            ),
            None => {
                format!(
                    "`{name}` is in tenant `{theirs}`, which is reachable only at published ports"
                )
            }
        };
        Some(
            Blockage::new(&from.name, why, self.cross_tenant_access_hint(holder, port))
                .without_drift_repair_hint(),
        )
    }

    /// Explains the silence of another host of the fabric towards a tenant. That host drops the packets, so no
    /// counter here shows it.
    pub(super) fn check_fabric_host_isolation(&self) -> Option<Blockage> {
        let ctx = self.ctx;
        let ip = self.address;
        let tenant = self.wiring.tenant_on_route_to(self.from, ip);
        tenant.filter(|it| {
            ctx.fabric_overlay().is_some() && self.wiring.served.find_by_address(it, ip).is_none()
        })?;
        let mut hosts = mesh::read_hosts_and_container_locations(ctx, &[])
            .ok()?
            .mesh
            .hosts
            .0
            .into_iter();
        let (name, _) = hosts.find(|(name, (_, vtep))| {
            *name != ctx.host && (vtep.address == ip || vtep.addresses.contains(&ip))
        })?;
        let why = format!("{ip} is a host of the fabric, where tenants reach only published ports");
        let hint = "see the ports that are published there: netpipe ls --all-hosts";
        Some(Blockage::new(name, why, hint).without_drift_repair_hint())
    }

    /// Explains packets that do not take the source's link into the destination's tenant.
    fn wrong_egress_link_blockage(&self, own: &AttachmentRecord, tenant: &TenantName) -> Blockage {
        let from = self.from;
        let ip = self.address;
        let ifname = &own.owner.ifname;
        let link = from.link_by_name(ifname.as_str());
        link.and_then(|link| from.check_link_usable(link))
            .unwrap_or_else(|| {
                let why = format!(
                    "packets to {ip} do not leave by `{ifname}`, its link into tenant `{tenant}`"
                );
                let gateways = self
                    .wiring
                    .managed_network_of(own)
                    .map(|it| &it.spec.gateways);
                let mut gateways = gateways.into_iter().flatten();
                let via = gateways.find(|gateway| gateway.is_ipv4() == ip.is_ipv4());
                let via = via.map_or_else(|| "GATEWAY".to_owned(), ToString::to_string);
                let hint = format!(
                    "netpipe route {} add {ip} via {via} dev {ifname}",
                    from.name
                );
                Blockage::new(&from.name, why, hint)
            })
    }

    /// The end of a sentence that names the holder of the address in one of these tenants.
    pub(super) fn describe_address_owner(
        &self,
        among: impl Fn(&TenantName) -> bool,
    ) -> Option<String> {
        let ip = self.address;
        self.wiring.records.iter().find_map(|record| {
            let tenant = record.tenant.as_ref().filter(|tenant| among(tenant))?;
            let target = &record.owner.target;
            attachment_has_address(record, ip)
                .then(|| format!("; in tenant `{tenant}`, {ip} is the address of `{target}`"))
        })
    }

    /// The hint for a way into another tenant's container.
    fn cross_tenant_access_hint(&self, holder: &AttachmentRecord, port: Option<u16>) -> String {
        let all = holder.publish.iter();
        let mut all = all.filter(|one| one.protocol == PortProtocol::Tcp);
        let found = all.find_map(|one| {
            let nth = port.map_or(Some(0), |port| port.checked_sub(one.port))?;
            (nth < one.count).then(|| (one.port + nth, one.host + nth))
        });
        let network = holder.network.as_ref().filter(|_| self.from.is_host);
        match found {
            None if let Some(network) = network.filter(|_| holder.kind == LinkKind::Routed) => {
                format!(
                    "nothing is broken; publish a port with -p, or make the host a member: netpipe attach host net:{network}"
                )
            }
            Some((inner, outer)) => format!(
                "its port {inner} is published: netpipe trace {} host {outer}",
                self.from.name
            ),
            None => {
                "nothing is broken; to let others in, publish a port, with --publish or -p".into()
            }
        }
    }
}
